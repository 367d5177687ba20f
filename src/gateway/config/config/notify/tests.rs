use super::*;
use crate::config::{GatewayConfig, GatewayOverrides};

fn parse(text: &str) -> Result<Vec<ReceiverConfig>, String> {
    let config = GatewayConfig::parse("gateway.yaml", text, &GatewayOverrides::default());
    config
        .map(|config| config.notify)
        .map_err(|error| error.to_string())
}

#[test]
fn dumped_receivers_round_trip() {
    let text = "notify:\n\
        - {name: ops, webhook: {url: 'https://h/x?y', secret_file: /s}}\n\
        - {name: chat, groups: [acme/site-1, site-2], webhook: {url_file: /u, format: slack}}\n\
        - {name: night, customers: [acme], email: {server: 'smtps://w@x.org@mail', password_file: /p, from: w@x, to: [a@x, b@x]}}\n\
        - {name: plain, email: {server: 'smtp://[::1]:25', tls: false, from: w@x, to: a@x}}\n";
    let receivers = parse(text).unwrap();
    let config = GatewayConfig::parse("f", text, &GatewayOverrides::default()).unwrap();
    assert_eq!(
        parse(&config.dump()).unwrap(),
        receivers,
        "{}",
        config.dump()
    );
    let ReceiverTransport::Email(mail) = &receivers[2].transport else {
        panic!()
    };
    assert_eq!(
        (mail.server.user.as_deref(), mail.server.host.as_str()),
        (Some("w@x.org"), "mail")
    );
    assert_eq!(
        (mail.server.port, mail.server.tls),
        (465, SmtpTlsMode::Implicit)
    );
}

#[test]
fn unsigned_webhook_url_is_redacted() {
    let text = "notify: [{name: chat, webhook: {url: 'https://chat/T1/hush'}}]";
    let config = GatewayConfig::parse("f", text, &GatewayOverrides::default()).unwrap();
    assert_eq!(config.notify.len(), 1);
    assert!(
        !format!("{config:?} {}", config.dump()).contains("hush"),
        "{config:?}"
    );
}

#[test]
fn receiver_errors_name_the_key_and_omit_secrets() {
    for (text, expected) in [
        ("{name: a}", "exactly one of `webhook` and `email`"),
        ("{webhook: {url: 'https://h'}}", "notify[0].name"),
        (
            "{name: a, webhook: {url: 'ftp://u:hush@h'}}",
            "notify[0].webhook.url",
        ),
        (
            "{name: a, webhook: {url: 'https://u:hush@h'}}",
            "without credentials",
        ),
        (
            "{name: a, customers: [], webhook: {url: 'https://h'}}",
            "notify[0].customers: must not be empty",
        ),
        (
            "{name: a, groups: , webhook: {url: 'https://h'}}",
            "notify[0].groups: must not be empty",
        ),
        ("{name: a, webhook: {}}", "required unless url_file"),
        (
            "{name: a, webhook: {url: 'https://h', format: xml}}",
            "expected one of: cloudevents, slack",
        ),
        (
            "{name: a, webhook: {url: 'https://h', secret_fil: x}}",
            "did you mean `secret_file`",
        ),
        (
            "{name: a, email: {server: 'smtps://u:hush@h', from: a@b, to: a@b}}",
            "put the password in password_file",
        ),
        (
            "{name: a, email: {server: 'smtps://u@h', from: a@b, to: a@b}}",
            "password_file: required",
        ),
        (
            "{name: a, email: {server: 'smtps://h', from: a@b}}",
            "notify[0].email.to",
        ),
        (
            "{name: a, email: {server: 'smtps://h', from: a@b, to: []}}",
            "email.to: must not be empty",
        ),
        (
            "{name: a, email: {server: 'smtps://h', from: 'a <a@b>', to: a@b}}",
            "invalid email address",
        ),
        (
            "{name: a, email: {server: 'smtps://h', from: a@b, to: [a@b, a@gw_1.corp]}}",
            "invalid email address `a@gw_1.corp`",
        ),
        (
            "{name: a, email: {server: 'smtps://h', from: a..b@c, to: a@b}}",
            "invalid email address `a..b@c`",
        ),
        (
            "{name: a, email: {server: 'smtp://u@h', tls: false, password_file: p, from: a@b, to: a@b}}",
            "TLS is required",
        ),
        (
            "{name: a, ca: /no/such, webhook: {url: 'https://h'}}",
            "notify[0].ca",
        ),
        (
            "{name: a, webhook: {url: 'https://h'}}, {name: a, webhook: {url: 'https://h'}}",
            "duplicate receiver name",
        ),
    ] {
        let error = parse(&format!("notify: [{text}]")).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
        assert!(!error.contains("hush"), "{error}");
    }
}
