//! Tests of outbound proxy selection.

use std::fs;

use crate::AgentConfig;

use super::*;

fn write_config(text: &str) -> (tempfile::TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("agent.yaml");
    fs::write(&path, text).unwrap();
    (folder, path)
}

fn load(file: &str, overrides: ConfigOverrides) -> Result<AgentConfig, String> {
    let (_folder, path) = write_config(&format!(
        "gateways: [https://gw.corp, https://10.1.2.3]\n{file}"
    ));
    AgentConfig::load(Some(&path), overrides).map_err(|error| error.to_string())
}

fn proxy_url(source: &'static str, url: &str) -> Option<ProxyUrl> {
    Some(ProxyUrl {
        source,
        url: url.to_owned(),
    })
}

fn proxy_env_overrides(url: &str, no_proxy: &str) -> ConfigOverrides {
    ConfigOverrides {
        environment_proxy: proxy_url("HTTPS_PROXY", url),
        environment_no_proxy: Some(no_proxy.to_owned()),
        ..ConfigOverrides::default()
    }
}

/// Returns the selected proxy, its source, and the first hop toward each of the two gateways.
fn selected_proxy(
    file: &str,
    overrides: ConfigOverrides,
) -> (Option<String>, Option<String>, [String; 2]) {
    let config = load(file, overrides).unwrap();
    let hop = |index: usize| config.proxy.first_hop(&config.gateways[index]).0.to_owned();
    (
        config.proxy.proxy.as_ref().map(ToString::to_string),
        config.proxy.source.clone(),
        [hop(0), hop(1)],
    )
}

fn expect_proxy(
    url: &str,
    from: &str,
    hops: [&str; 2],
) -> (Option<String>, Option<String>, [String; 2]) {
    (
        Some(url.to_owned()),
        Some(from.to_owned()),
        hops.map(str::to_owned),
    )
}

#[test]
fn explicit_proxy_overrides_environment() {
    let file = "proxy: {url: 'http://file:1', no_proxy: [.corp]}\n";
    let env = || proxy_env_overrides("env:3", "10.0.0.0/8, 127.*");
    assert_eq!(
        selected_proxy("", env()),
        expect_proxy("http://env:3", "HTTPS_PROXY", ["env", "10.1.2.3"])
    );
    assert_eq!(
        selected_proxy(file, env()),
        expect_proxy("http://file:1", "config file", ["gw.corp", "file"])
    );
    let flag = || ConfigOverrides {
        proxy: proxy_url("--proxy", "socks5://flag:2"),
        ..env()
    };
    assert_eq!(
        selected_proxy("", flag()),
        expect_proxy("socks5://flag:2", "--proxy", ["flag", "flag"])
    );
    assert_eq!(
        selected_proxy(file, flag()),
        expect_proxy("socks5://flag:2", "--proxy", ["gw.corp", "flag"])
    );
    // The file's `no_proxy` also applies to the environment's proxy, and replaces `NO_PROXY`.
    let exceptions = "proxy: {no_proxy: ['*.corp:443']}\n";
    assert_eq!(
        selected_proxy(exceptions, env()),
        expect_proxy("http://env:3", "HTTPS_PROXY", ["gw.corp", "env"])
    );
    assert_eq!(
        selected_proxy("proxy: file:1\n", env()),
        expect_proxy("http://file:1", "config file", ["file", "file"])
    );
    let ignored = load("", env()).unwrap().proxy.ignored;
    assert_eq!(ignored, ["127.*"]);
}

#[test]
fn proxy_none_disables_environment_proxy() {
    let gw = "gw.corp".to_owned();
    let ip = "10.1.2.3".to_owned();
    let direct = |from: Option<&str>| (None, from.map(str::to_owned), [gw.clone(), ip.clone()]);
    let env = || proxy_env_overrides("env:3", "");
    assert_eq!(selected_proxy("", ConfigOverrides::default()), direct(None));
    assert_eq!(
        selected_proxy("proxy: none\n", env()),
        direct(Some("config file"))
    );
    assert_eq!(
        selected_proxy("proxy: {url: none}\n", env()),
        direct(Some("config file"))
    );
    let flag = ConfigOverrides {
        proxy: proxy_url("WARREN_PROXY", "none"),
        ..env()
    };
    assert_eq!(
        selected_proxy("proxy: file:1\n", flag),
        direct(Some("WARREN_PROXY"))
    );
}

#[test]
fn no_proxy_follows_common_conventions() {
    for (list, bypasses) in [
        ("gw.corp", [true, false]),
        ("GW.corp:443", [true, false]),
        ("gw.corp:80", [false, false]),
        (".corp", [true, false]),
        ("*.corp", [true, false]),
        ("corp", [true, false]),
        ("corp:443", [true, false]),
        (".gw.corp", [true, false]),
        ("*.gw.corp", [false, false]),
        ("orp,w.corp,.,.*,.10.1.2.3", [false, false]),
        ("10.1.2.3", [false, true]),
        ("10.1.0.0/16:443", [false, true]),
        ("*", [true, true]),
        ("localhost 10.0.0.0/8,gw.corp", [true, true]),
        ("", [false, false]),
    ] {
        let config = load("", proxy_env_overrides("env:3", list)).unwrap();
        let found = [0, 1].map(|index| {
            config
                .proxy
                .proxy_for(config.gateways[index].target())
                .is_none()
        });
        assert_eq!(found, bypasses, "{list}");
    }
}

#[test]
fn proxy_errors_are_reported_without_passwords() {
    let flag = || ConfigOverrides {
        proxy: proxy_url("--proxy", "http://u:secret@wpad.corp/proxy.pac"),
        ..ConfigOverrides::default()
    };
    let cases = [
        (
            "proxy: {url: 'ftp://u:secret@p', no_proxy: [a b]}\n",
            ConfigOverrides::default(),
            vec![
                "2 errors",
                "proxy.url: invalid proxy URL: expected http://[USER:PASSWORD@]HOST:PORT",
                "proxy.no_proxy[0]: invalid pattern `a b`",
            ],
        ),
        (
            "proxy: {urls: 'http://u:secret@p'}\n",
            ConfigOverrides::default(),
            vec!["proxy.urls: unknown key, did you mean `url`?"],
        ),
        (
            "proxy: 'socks5://u@p'\n",
            ConfigOverrides::default(),
            vec![
                "1 error",
                "line 2: proxy.url: SOCKS5 authentication requires both a username",
            ],
        ),
        (
            "proxy: [a]\n",
            ConfigOverrides::default(),
            vec!["proxy: expected a mapping, found a list"],
        ),
        ("", flag(), vec!["1 error", "PAC) files are not supported"]),
        (
            "",
            proxy_env_overrides("http://u:secret@", ""),
            vec!["1 error", "HTTPS_PROXY: invalid proxy URL"],
        ),
        (
            "proxy: {url: 'http://u:secret@p', password_file: /x}\n",
            ConfigOverrides::default(),
            vec!["both in the URL and in a password file"],
        ),
        (
            "proxy: {url: 'http://u@p', password_file: /nowhere/p}\n",
            ConfigOverrides::default(),
            vec!["proxy.password_file: failed to read `/nowhere/p`"],
        ),
        (
            "proxy: {password_file: /x}\n",
            ConfigOverrides::default(),
            vec!["proxy.password_file: requires proxy.url"],
        ),
        (
            "proxy: {url: 'http://u:secret@p'\n",
            ConfigOverrides::default(),
            vec!["1 error"],
        ),
        (
            "extra_ca: [/nowhere/ca]\n",
            ConfigOverrides::default(),
            vec!["extra_ca[0]: failed to read `/nowhere/ca`"],
        ),
    ];
    for (file, overrides, parts) in cases {
        let error = load(file, overrides).unwrap_err();
        for part in parts {
            assert!(error.contains(part), "{part} in {error}");
        }
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn password_file_applies_only_to_url_without_password() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    fs::write(&secret, "secret\n").unwrap();
    let file = |url: &str| {
        format!(
            "proxy: {{url: '{url}', password_file: '{}'}}\n",
            secret.display()
        )
    };
    let used = |file: &str, overrides: ConfigOverrides| {
        load(file, overrides)
            .unwrap()
            .proxy
            .proxy
            .unwrap()
            .password_file()
            .map(PathBuf::as_path)
            == Some(&*secret)
    };
    let flag = |url: &str| ConfigOverrides {
        proxy: proxy_url("--proxy", url),
        ..ConfigOverrides::default()
    };
    assert!(used(&file("http://u@p"), ConfigOverrides::default()));
    assert!(used(&file("socks5://u@p"), ConfigOverrides::default()));
    assert!(used(&file("http://u@p"), flag("socks5://v@q")));
    assert!(!used(&file("http://u@p"), flag("http://v:w@q")));
    assert!(!used(&file("http://u@p"), flag("http://q")));
}

#[test]
fn dump_round_trips_and_omits_proxy_password() {
    let file = "proxy: {url: 'http://u:hunter2@p:3128', no_proxy: [.corp, 10.0.0.0/8]}\n";
    let config = load(file, proxy_env_overrides("http://e:secret@e", "")).unwrap();
    let dump = config.dump();
    assert!(!format!("{dump}{config:?}").contains("hunter2"), "{dump}");
    let reload_dump = |dump: &str| {
        let (_folder, path) = write_config(dump);
        AgentConfig::load(Some(&path), proxy_env_overrides("env:3", ""))
            .unwrap()
            .dump()
    };
    assert_eq!(reload_dump(&dump), dump);
    let none = load("proxy: none\n", ConfigOverrides::default())
        .unwrap()
        .dump();
    assert!(none.contains("proxy:\n  url: none"), "{none}");
    assert_eq!(reload_dump(&none), none);
}

#[test]
fn proxy_change_requires_restart() {
    let (_folder, path) = write_config("gateways: [https://gw]\n");
    let config = AgentConfig::load(Some(&path), proxy_env_overrides("env:3", "")).unwrap();
    assert!(config.reload().unwrap().needs_restart.is_empty());
    fs::write(&path, "gateways: [https://gw]\nproxy: http://env:3\n").unwrap();
    assert!(
        config.reload().unwrap().needs_restart.is_empty(),
        "the same proxy from another source is not a change"
    );
    fs::write(&path, "gateways: [https://gw]\nproxy: http://other:3\n").unwrap();
    assert_eq!(config.reload().unwrap().needs_restart, ["proxy"]);
}

#[test]
fn reload_keeps_running_proxy_for_vault() {
    let file = |proxy: &str| {
        format!(
            "gateways: [https://gw]\nproxy: {proxy}\nvault: {{address: 'https://vault', credential: 'env:TOKEN'}}\n"
        )
    };
    let (_folder, path) = write_config(&file("http://old:3"));
    let config = AgentConfig::load(Some(&path), ConfigOverrides::default()).unwrap();
    for proxy in ["http://new:3", "none"] {
        fs::write(&path, file(proxy)).unwrap();
        let reload = config.reload().unwrap();
        assert_eq!(reload.needs_restart, ["proxy"]);
        assert_eq!(reload.reloadable, config.reloadable);
    }
}
