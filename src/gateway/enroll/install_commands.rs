//! Builds the commands that install an agent. The API returns them, and the CLI and the console
//! only show them.
//!
//! Every local user can read a process's arguments, so secrets go in its environment or its
//! standard input.

use std::net::IpAddr;

use warren_api::v1::{InstallCommand, InstallCommands};
use warren_gateway_config::config::{AgentUrl, GatewayConfig, InstallConfig, PublicUrl};
use warren_store::TokenRecord;

use super::downloads::Download;

/// Stands for the site key, which the client fills in because the gateway must never see it.
const SITE_KEY_PLACEHOLDER: &str = "<SITE_KEY>";
/// Expands to the site's egress allow list. A shell refuses to run the command until the site has
/// set it.
const EGRESS_CHOICE: &str =
    "${WARREN_EGRESS_ALLOW:?set it to the destinations that the agent may connect to}";
const EGRESS_INSTRUCTIONS: &str = " First set WARREN_EGRESS_ALLOW to the destinations that the agent may connect to, such as db.corp:5432,10.20.0.0/16.";
const LOOPBACK_WARNING: &str =
    " The gateway's URL is a loopback address, which other hosts and containers cannot reach.";
/// The site cannot verify the gateway yet, so the checksum replaces TLS verification.
const CURL_OPTIONS: &str = "-sSk --connect-timeout 10 --retry 2 -w '%{http_code}'";
const WRONG_CHECKSUM: &str =
    "the download was changed on its way; exempt the gateway from TLS inspection";
/// The name of the image in a release's archives, and the charts' default.
const LOCAL_IMAGE: &str = "warren";
const LOCAL_CHART: &str = "./helm/warren-agent";
/// The default and the maximum of the agent chart's `replicas`.
const DEFAULT_REPLICAS: u32 = 3;
const MAX_REPLICAS: u32 = 100;

/// A new registration token, and how its agents are to be installed.
pub struct InstallRequest<'a> {
    pub token: &'a str,
    pub record: &'a TokenRecord,
    /// The group's expected number of agents, or 0.
    pub expected_agents: u32,
    pub has_site_key: bool,
    pub downloads: &'a [Download],
    /// The path below which the gateway serves them.
    pub download_path: &'a str,
}

impl std::fmt::Debug for InstallRequest<'_> {
    /// Omits the token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InstallRequest").finish_non_exhaustive()
    }
}

/// Returns the install command for each platform. No command contains text that a customer can
/// choose.
pub fn build_install_commands(
    config: &GatewayConfig,
    request: &InstallRequest<'_>,
) -> InstallCommands {
    let url = config
        .install
        .gateway_url
        .clone()
        .unwrap_or_else(|| AgentUrl {
            url: config
                .public_url
                .clone()
                .unwrap_or_else(|| PublicUrl::from_listen_address(config.listen)),
            is_websocket: config.websocket_transport,
        });
    let host = url.url.host();
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());

    let builder = CommandBuilder {
        config: &config.install,
        request,
        url: url.to_string(),
        address: format!("{host} on port {}", url.url.port()),
        download_url: format!("{}{}", url.url, request.download_path),
        version: config.install.version(),
    };

    let commands = [
        builder.linux(),
        builder.docker(),
        builder.helm(),
        builder.windows(),
    ];
    let [linux, docker, helm, windows] = commands.map(|mut command| {
        if is_loopback {
            command.instructions += LOOPBACK_WARNING;
        }
        Some(command)
    });
    InstallCommands {
        linux,
        docker,
        helm,
        windows,
        gateway_url: builder.url,
    }
}

/// Each platform's method returns its command and its instructions.
struct CommandBuilder<'a> {
    config: &'a InstallConfig,
    request: &'a InstallRequest<'a>,
    url: String,
    /// The gateway's host and port, in words.
    address: String,
    download_url: String,
    version: &'a str,
}

impl CommandBuilder<'_> {
    /// Uses neither sudo, which would log the token, nor a pipe, which would skip the prompt for an
    /// egress policy. The site can append flags to the function's arguments. The download goes
    /// next to the installed binary, because /tmp may be `noexec`.
    fn linux(&self) -> InstallCommand {
        // If the command is saved as a script, `$@` has its flags. At a prompt, it is empty.
        let arguments = format!(r#"--gateway {} "$@""#, quote_posix(&self.url));
        let secrets = self.posix_secrets();

        let cases: Vec<_> = self
            .request
            .downloads
            .iter()
            .filter_map(|Download { name, sha256 }| {
                let architecture = name.platform.strip_prefix("linux/")?;
                Some(format!("{architecture}) sum={sha256};;"))
            })
            .collect();
        if cases.is_empty() {
            let instructions = "Copy the warren binary to /usr/local/bin on a host with systemd, then run this in a root shell.";
            return InstallCommand {
                command: format!("{secrets} warren agent install {arguments}"),
                instructions: instructions.to_owned(),
            };
        }

        let cases = cases.join(" ");
        let url = quote_posix(&format!(
            "{}/warren-{}-linux-",
            self.download_url, self.version
        ));
        let unreachable =
            quote_posix(&self.unreachable_message("set https_proxy to a proxy that works"));
        let steps = [
            r#"fail() { printf 'error: %s\n' "$1" >&2; exit 1; }"#,
            &format!(
                r#"case $(uname -m) in {cases} *) fail "the gateway has no agent for $(uname -m)";; esac"#
            ),
            "command -v curl >/dev/null || fail 'install curl first'",
            "file=$(mktemp /usr/local/bin/.warren.XXXXXX) || fail 'run this as root, with free space in /usr/local/bin'",
            r#"trap 'rm -f "$file"' EXIT"#,
            // With -f, curl would discard the gateway's explanation. Its code 23 is a write error.
            &format!(
                r#"code=$(curl {CURL_OPTIONS} -o "$file" {url}"$(uname -m)") || case $? in 23) fail 'free some disk space in /usr/local/bin';; *) fail {unreachable};; esac"#
            ),
            // The server is not verified, so its text must not control the terminal.
            r#"[ "$code" = 200 ] || fail "HTTP $code: $(head -c 300 "$file" | tr -cd ' -~')""#,
            &format!(r#"echo "$sum  $file" | sha256sum -c >/dev/null || fail '{WRONG_CHECKSUM}'"#),
            r#"chmod 700 "$file""#,
            &format!(r#"{secrets} "$file" agent install "$@""#),
        ];

        let steps = steps.join("; ");
        let instructions = "Run this in a root shell on a host with systemd and curl. It downloads the agent from the gateway, and verifies its checksum.";
        InstallCommand {
            command: format!("install_warren() ({steps}); install_warren {arguments}"),
            instructions: instructions.to_owned(),
        }
    }

    fn docker(&self) -> InstallCommand {
        let name = self.deployment_name();
        let version = self.version;
        let secrets = self.posix_secrets();

        let mut command = format!(
            "{secrets} docker run --detach --name {name} --restart unless-stopped --stop-timeout 45 --read-only --cap-drop ALL \
             --volume {name}:/var/lib/warren --env \"NAME=$(uname -n)\" --env \"WARREN_EGRESS_ALLOW={EGRESS_CHOICE}\""
        );
        command += &format!(
            " --env {}",
            quote_posix(&format!("WARREN_URL={}", self.url))
        );
        for (variable, _) in self.secrets() {
            command += &format!(" --env {variable}");
        }

        let (image, mut instructions) = match &self.config.image {
            Some(image) => (
                quote_posix(&format!("{image}:{version}")),
                "Run this on a Docker host.".to_owned(),
            ),
            // Docker would otherwise look for this name on Docker Hub.
            None => (
                format!("--pull never {LOCAL_IMAGE}:{version}"),
                format!(
                    "Load or build the image {LOCAL_IMAGE}:{version} on a Docker host, then run this."
                ),
            ),
        };
        instructions += EGRESS_INSTRUCTIONS;
        if !self.request.record.allow_relay {
            instructions += " The container publishes no port, so a second agent needs approval to join through the gateway's relay.";
        }

        InstallCommand {
            command: format!("{command} {image} agent"),
            instructions,
        }
    }

    fn helm(&self) -> InstallCommand {
        let InstallRequest {
            token,
            record,
            expected_agents,
            ..
        } = *self.request;

        let wanted = if expected_agents == 0 {
            DEFAULT_REPLICAS
        } else {
            expected_agents
        };
        let replicas = wanted
            .min(record.max_uses.unwrap_or(u32::MAX))
            .min(MAX_REPLICAS);

        let chart = match &self.config.helm_chart {
            Some(chart) => format!("{} --version {}", quote_posix(chart), self.version),
            None => LOCAL_CHART.to_owned(),
        };

        // `printf` is built into the shell.
        let site_key = quote_posix(self.site_key().unwrap_or_default());
        let secrets = format!(
            r#"printf '{{"token":{{"value":"%s"}},"siteKey":{{"value":"%s"}}}}' {} {site_key}"#,
            quote_posix(token)
        );

        // Unlike --set, --set-json does not interpret the brackets of an IPv6 address.
        let mut command = format!(
            "{secrets} | helm upgrade --install {} {chart} --values - --namespace warren --create-namespace --set replicas={replicas} --set-json {}",
            self.deployment_name(),
            quote_posix(&format!("gateways={}", serde_json::json!([self.url]))),
        );
        if let Some(image) = &self.config.image {
            command += &format!(
                " --set-string {}",
                quote_posix(&format!("image.repository={image}"))
            );
        }
        command += &format!(
            " --set-string {}",
            quote_posix(&format!("image.tag={}", self.version))
        );
        command += &format!(r#" --set-string "config.egress.allow={{{EGRESS_CHOICE}}}""#);

        let mut instructions = match self.config.helm_chart {
            Some(_) => "Run this with access to a Kubernetes cluster.".to_owned(),
            None => {
                "Run this in a clone of the Warren repository, with access to a Kubernetes cluster."
                    .to_owned()
            }
        };
        if self.config.image.is_none() {
            instructions += &format!(
                " Its nodes must have the image {LOCAL_IMAGE}:{}.",
                self.version
            );
        }
        instructions += EGRESS_INSTRUCTIONS;

        InstallCommand {
            command,
            instructions,
        }
    }

    /// PowerShell parses an appended `a,b` as an array, which must become one argument again.
    fn windows(&self) -> InstallCommand {
        let arguments = format!("--gateway {}", quote_powershell(&self.url));
        let mut set = String::new();
        let mut unset = String::new();
        for (variable, value) in self.secrets() {
            set += &format!("$env:{variable} = {}; ", quote_powershell(value));
            unset += &format!("$env:{variable} = $null; ");
        }
        let install = "agent install @($args | ForEach-Object { $_ -join ',' })";

        let mut downloads = self.request.downloads.iter();
        let Some(Download { name, sha256 }) =
            downloads.find(|download| download.name.platform == "windows/x86_64")
        else {
            let instructions = "Copy warren.exe to the host, then run this in its folder, in PowerShell as an administrator.";
            return InstallCommand {
                command: format!(
                    r"& {{ try {{ {set}.\warren.exe {install} }} finally {{ {unset}}} }} {arguments}"
                ),
                instructions: instructions.to_owned(),
            };
        };

        let url = quote_powershell(&format!("{}/{name}", self.download_url));
        let unreachable = quote_powershell(
            &self.unreachable_message("set $env:https_proxy to a proxy that works"),
        );
        let command = format!(
            "& {{ $ErrorActionPreference = 'Stop'; \
             $dir = (New-Item -ItemType Directory (Join-Path $env:TEMP (New-Guid))).FullName; \
             try {{ $file = Join-Path $dir warren.exe; $code = curl.exe {CURL_OPTIONS} -o $file {url}; \
             if ($LASTEXITCODE) {{ throw {unreachable} }}; \
             if ($code -ne '200') {{ throw ('HTTP ' + $code + ': ' + ((Get-Content -TotalCount 1 $file) -replace '[^ -~]')) }}; \
             if ((Get-FileHash $file).Hash -ne '{sha256}') {{ throw '{WRONG_CHECKSUM}' }}; \
             {set}& $file {install} }} \
             finally {{ {unset}Remove-Item -Recurse $dir }} }} {arguments}"
        );

        InstallCommand {
            command,
            instructions: "Run this in PowerShell as an administrator.".to_owned(),
        }
    }

    fn unreachable_message(&self, set_proxy: &str) -> String {
        format!(
            "cannot download the agent; allow connections to {} in the firewall, or {set_proxy}",
            self.address
        )
    }

    /// Returns each secret's environment variable and value.
    fn secrets(&self) -> Vec<(&'static str, &str)> {
        let mut secrets = vec![("REGISTRATION_JWT", self.request.token)];
        secrets.extend(self.site_key().map(|key| ("WARREN_SITE_KEY", key)));
        secrets
    }

    /// Returns the assignments that put the secrets in one command's environment.
    fn posix_secrets(&self) -> String {
        let assignments: Vec<_> = self
            .secrets()
            .into_iter()
            .map(|(variable, value)| format!("{variable}={}", quote_posix(value)))
            .collect();
        assignments.join(" ")
    }

    fn site_key(&self) -> Option<&'static str> {
        self.request.has_site_key.then_some(SITE_KEY_PLACEHOLDER)
    }

    /// The name of the container, volume or Helm release. A group's name may be invalid there, and
    /// a new group of the same name must not inherit a volume with the old one's identity.
    fn deployment_name(&self) -> String {
        format!("warren-{}", self.request.record.group)
    }
}

/// Quotes one word for a POSIX shell, unless it needs no quotes.
fn quote_posix(word: &str) -> String {
    let is_plain = word
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_./:=".contains(&byte));
    if is_plain && word.starts_with(|first| first != '=') {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Quotes one ASCII word for PowerShell.
fn quote_powershell(word: &str) -> String {
    format!("'{}'", word.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use warren_core::id::{GroupId, TokenId};

    use super::*;

    fn commands(config: &str, expected_agents: u32, max_uses: Option<u32>) -> InstallCommands {
        let record = TokenRecord {
            id: TokenId::from_random(1),
            group: GroupId::from_random(1),
            customer: None,
            created_s: 0,
            expires_s: 1,
            max_uses,
            uses: 0,
            generation: 1,
            revoked_s: None,
            require_approval: false,
            ephemeral: false,
            allow_relay: false,
            members_offline: false,
            creator: None,
            agent_metadata: Default::default(),
        };
        let request = InstallRequest {
            token: "a.b.c",
            record: &record,
            expected_agents,
            has_site_key: true,
            downloads: &[],
            download_path: "",
        };
        build_install_commands(
            &GatewayConfig::parse("test", config, &Default::default()).unwrap(),
            &request,
        )
    }

    fn all(commands: InstallCommands) -> [InstallCommand; 4] {
        [
            commands.linux,
            commands.docker,
            commands.helm,
            commands.windows,
        ]
        .map(Option::unwrap)
    }

    #[test]
    fn commands_use_the_url_that_agents_can_connect_to() {
        for (config, url) in [
            ("{public_url: 'https://gw.example'}", "https://gw.example"),
            (
                "{public_url: 'https://gw.example:8443', websocket_transport: true}",
                "wss://gw.example:8443",
            ),
            (
                "{websocket_transport: true, install: {gateway_url: 'https://direct.example'}}",
                "https://direct.example",
            ),
            ("{listen: '[::]:8443'}", "https://localhost:8443"),
        ] {
            let commands = commands(config, 0, None);
            assert_eq!(commands.gateway_url, url);
            for InstallCommand {
                command,
                instructions,
            } in all(commands)
            {
                // Without an `install` section, the gateway is the only host that a command names.
                assert!(
                    command.contains(url) && command.matches("://").count() == 1,
                    "{command}"
                );
                assert_eq!(
                    instructions.contains("loopback"),
                    url.contains("localhost"),
                    "{instructions}"
                );
                assert_eq!(command.matches("<SITE_KEY>'").count(), 1, "{command}");
            }
        }
    }

    #[test]
    fn helm_starts_no_more_agents_than_are_expected_or_can_enroll() {
        for (expected, max_uses, replicas) in [
            (0, None, 3),
            (1, None, 1),
            (5, Some(2), 2),
            (0, Some(1), 1),
            (500, None, 100),
        ] {
            let command = commands("", expected, max_uses).helm.unwrap().command;
            assert!(
                command.contains(&format!(" replicas={replicas} ")),
                "{command}"
            );
        }
    }

    #[test]
    fn shell_passes_each_value_to_docker_unchanged() {
        let config = "{public_url: 'https://[2001:db8::1]', install: {image: 'registry.example:5000/warren', version: '2.0'}}";
        let command = commands(config, 0, None).docker.unwrap().command;
        let script = format!(r#"docker() {{ printf '%s\n' "$@"; }}; {command}"#);
        let run = |egress| {
            Command::new("sh")
                .args(["-c", &script])
                .env("WARREN_EGRESS_ALLOW", egress)
                .output()
                .unwrap()
        };
        assert!(
            run("").stdout.is_empty(),
            "the command runs without an egress policy"
        );
        let output = String::from_utf8(run("*").stdout).unwrap();
        assert!(output.contains("\nWARREN_EGRESS_ALLOW=*\n"), "{output}");
        let end = "WARREN_URL=https://[2001:db8::1]\n--env\nREGISTRATION_JWT\n--env\nWARREN_SITE_KEY\n\
                   registry.example:5000/warren:2.0\nagent\n";
        assert!(output.ends_with(end), "{output}");
    }

    #[test]
    fn secrets_reach_each_program_but_not_in_its_arguments() {
        let [linux, docker, helm, _] = all(commands("", 0, None));
        for (program, install) in [("warren", linux), ("docker", docker), ("helm", helm)] {
            let command = install.command;
            let script = format!(r#"{program}() {{ echo "$@" >&2; env; cat; }}; {command}"#);
            let mut shell = Command::new("bash");
            shell.args(["-c", &script]).env("WARREN_EGRESS_ALLOW", "*");
            let output = shell.output().unwrap();
            for secret in ["a.b.c", SITE_KEY_PLACEHOLDER] {
                let has_secret = |text| String::from_utf8_lossy(text).contains(secret);
                assert!(has_secret(&output.stdout), "{command}");
                assert!(!has_secret(&output.stderr), "{command}");
            }
        }
    }

    #[test]
    fn linux_command_takes_appended_flags_and_those_of_its_script() {
        let config = "{public_url: 'https://gw.example:8443'}";
        let command = commands(config, 0, None).linux.unwrap().command;
        let script = format!(r#"warren() {{ printf '<%s>' "$@"; }}; {command} --appended"#);

        for (flags, end) in [
            (&[][..], "443><--appended>"),
            (&["--name", "a b"], "443><--name><a b><--appended>"),
        ] {
            let mut shell = Command::new("sh");
            shell.args(["-c", &script, "install-agent.sh"]).args(flags);
            let output = String::from_utf8(shell.output().unwrap().stdout).unwrap();
            assert!(output.ends_with(end), "{output}");
        }
    }

    #[test]
    fn quoted_words_are_not_interpreted() {
        for word in [
            "",
            "plain",
            "it's",
            "$(echo x)`echo y`",
            "a;b&c",
            "~",
            "*",
            "\\",
        ] {
            let output = Command::new("sh")
                .args(["-c", &format!("printf '<%s>' {}", quote_posix(word))])
                .output();
            assert_eq!(
                String::from_utf8(output.unwrap().stdout).unwrap(),
                format!("<{word}>")
            );
        }
        assert_eq!(quote_powershell("it's $x"), "'it''s $x'");
    }
}
