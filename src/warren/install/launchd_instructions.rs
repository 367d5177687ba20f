//! Prints manual installation steps for launchd on macOS, where Warren has no installer.

use std::fmt::Write;

use super::{
    describe,
    paths::{BINARY_PATH, InstallPaths},
};

/// Returns the commands to run and the files to write, in order.
pub(super) fn instructions(paths: &InstallPaths, settings: &str) -> String {
    let label = job_label(paths);
    let config = paths.config();
    let config = config.display();
    let plist = format!("/Library/LaunchDaemons/{label}.plist");
    let data = paths.data_dir();
    let log = log_path(paths);
    let data = data.display();
    let user = service_user(paths);
    // macOS reserves UIDs 200 to 400 for role accounts.
    let uid = if paths.instance.is_none() {
        "350"
    } else {
        "<unused UID from 200 to 400>"
    };
    let mut text = format!(
        "# Manual installation steps for macOS. Warren is not tested on macOS.\n\
         # run sysadminctl -addUser {user} -UID {uid} -roleAccount\n\
         # copy the binary to {BINARY_PATH} (mode 0755)\n\
         # run install -d -m 700 -o {user} {data}\n\
         # run install -m 600 -o {user} /dev/null {log}\n\
         # write {config} (mode 0600, owner {user}) and any files that it refers to\n"
    );
    for line in describe::redact_secrets(settings) {
        let _ = writeln!(text, "    {line}");
    }
    let _ = writeln!(
        text,
        "# write {plist} (mode 0644, owner root)\n{}# run launchctl bootstrap system {plist}",
        self::plist(paths)
    );
    text
}

fn job_label(paths: &InstallPaths) -> String {
    paths
        .unit()
        .trim_end_matches(".service")
        .replacen('-', ".", 1)
}

/// Returns the name of the service user. Each instance has its own, as on Linux.
fn service_user(paths: &InstallPaths) -> String {
    format!("_{}", paths.user())
}

fn log_path(paths: &InstallPaths) -> String {
    format!("/var/log/{}.log", job_label(paths))
}

/// Renders the launchd job. Unlike the systemd unit, it restarts the agent regardless of the exit
/// code.
fn plist(paths: &InstallPaths) -> String {
    let text = |value: &str| format!("<string>{}</string>", escape_xml(value));
    let config = paths.config().display().to_string();
    let argv: String = [BINARY_PATH, "agent", "--config", &config]
        .iter()
        .map(|word| format!("\n        {}", text(word)))
        .collect();
    let keys = [
        ("Label", text(&job_label(paths))),
        ("ProgramArguments", format!("<array>{argv}\n    </array>")),
        ("UserName", text(&service_user(paths))),
        ("RunAtLoad", "<true/>".to_owned()),
        ("KeepAlive", "<true/>".to_owned()),
        ("ThrottleInterval", "<integer>10</integer>".to_owned()),
        // Covers the drain plus a margin.
        ("ExitTimeOut", "<integer>45</integer>".to_owned()),
        // Octal 0077.
        ("Umask", "<integer>63</integer>".to_owned()),
        ("ProcessType", text("Interactive")),
        ("StandardErrorPath", text(&log_path(paths))),
        // Each session needs a file descriptor.
        (
            "SoftResourceLimits",
            "<dict>\n        <key>NumberOfFiles</key>\n        <integer>65536</integer>\n    </dict>"
                .to_owned(),
        ),
    ];
    let body: String = keys
        .iter()
        .map(|(key, value)| format!("    <key>{key}</key>\n    {value}\n"))
        .collect();
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <!DOCTYPE plist PUBLIC \"-//Apple//DTD PLIST 1.0//EN\" \"http://www.apple.com/DTDs/PropertyList-1.0.dtd\">\n\
         <plist version=\"1.0\">\n<dict>\n{body}</dict>\n</plist>\n"
    )
}

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_omit_secrets() {
        let paths = InstallPaths::agent(Some("acme".parse().unwrap()));
        let instructions = instructions(&paths, "gateways: [https://g]\nproxy: http://u:hush@p\n");
        assert!(
            instructions.contains("https://g") && !instructions.contains("hush"),
            "{instructions}"
        );
        assert!(
            instructions.contains("<string>/etc/warren/agent-acme.yaml</string>"),
            "{instructions}"
        );
        assert!(
            instructions.contains(
                "launchctl bootstrap system /Library/LaunchDaemons/warren.agent-acme.plist"
            ),
            "{instructions}"
        );
    }

    #[test]
    fn xml_special_characters_are_escaped() {
        assert_eq!(escape_xml("a<b>&"), "a&lt;b&gt;&amp;");
    }
}
