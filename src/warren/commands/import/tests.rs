//! Tests of the Workato importer.

use std::{fs, path::Path};

use clap::Parser;
use proptest::prelude::*;
use serde_json::json;
use warren_agent::{AgentConfig, ConfigOverrides};
use warren_core::{config::GroupDocument, settings::config_reader::parse_yaml};

use super::{
    plan::{AgentOs, ImportPlan},
    workato::translate,
};
use crate::cli::Cli;

const EVERY_PROFILE: &str = include_str!("every_profile.yml");

fn import(text: &str) -> ImportPlan {
    translate(
        "config.yml",
        &text.replace("$PW", "swordfish"),
        AgentOs::Unix,
    )
    .unwrap()
}

fn commands(plan: &ImportPlan) -> Vec<String> {
    plan.commands("g", "k", Path::new("r.yaml"))
}

/// Returns everything that an import of `text` writes or prints.
fn all_output(text: &str) -> String {
    match translate("config.yml", text, AgentOs::Unix) {
        Ok(plan) => format!(
            "{plan:?}{}{}{:?}",
            plan.resources_yaml(),
            plan.agent_yaml(),
            commands(&plan)
        ),
        Err(error) => error.to_string(),
    }
}

#[test]
fn every_profile_type_becomes_a_valid_resource() {
    let plan = import(EVERY_PROFILE);
    let describe = plan.resources.iter().map(|resource| {
        format!(
            "{} {} {}",
            resource.name,
            resource.r#type,
            resource.target.as_deref().unwrap_or("-")
        )
    });
    let expected = [
        "orders postgres pg.plant.example:5432",
        "orders-2 postgres pg-copy.plant.example:5432",
        "ledger postgres pg-a.plant.example:5432",
        "stock mysql localhost:3306",
        "parts mysql my.plant.example:3307",
        "marts postgres marts.plant.example:5439",
        "payroll sqlserver sql.plant.example:1444",
        "crm sqlserver sql.plant.example:1433",
        "erp_sid tcp ora.plant.example:1521",
        "erp_service tcp ora.plant.example:1522",
        "erp_rac tcp rac-a:1523",
        "host_db tcp db2.plant.example:50000",
        "lake tcp lake.plant.example:8080",
        "staff ldap dc1.plant.example:389",
        "intranet http intranet.plant.example:443",
        "reports http reports.plant.example:8080",
        "drawings folder -",
        "maintenance commands -",
        "labels tcp ftp.plant.example:21",
        "edi tcp edi.plant.example:2222",
        "archive tcp nas.plant.example:445",
        "direct tcp sap.plant.example:3307",
        "balanced tcp sapms.plant.example:3607",
        "line_events tcp mq-a.plant.example:61616",
        "bus tcp bus.plant.example:5671",
        "telemetry tcp k1.plant.example:9093",
        "telemetry-2 tcp k2.plant.example:9093",
    ];
    assert_eq!(
        describe.collect::<Vec<_>>(),
        expected,
        "{:#?}",
        plan.untranslated
    );
    GroupDocument::parse("resources.yaml", &plan.resources_yaml()).unwrap();
    let document = parse_yaml("resources.yaml", &plan.resources_yaml()).unwrap();
    for (pointer, value) in [
        ("orders/postgres/database", json!("0042")),
        (
            "orders/postgres/tls",
            json!({"mode": "verify", "ca": {"secret": "orders-ca"}}),
        ),
        ("ledger/fallback_targets", json!(["[fd00::2]:5433"])),
        ("payroll/sqlserver/database", json!("pay")),
        ("erp_rac/fallback_targets", json!(["rac-b:1521"])),
        ("staff/fallback_targets", json!(["dc2.plant.example:636"])),
        ("intranet/http/auth/ntlm/user", json!(r"PLANT\web")),
        ("edi/callers", json!("token")),
    ] {
        assert_eq!(
            document.pointer(&format!("/resources/{pointer}")),
            Some(&value),
            "{pointer}"
        );
    }
}

#[test]
fn agent_accepts_the_generated_config() {
    let plan = import(EVERY_PROFILE);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("agent.yaml");
    let password = dir.path().join("proxy.password");
    fs::write(&password, "x").unwrap();
    let text = plan
        .agent_yaml()
        .replace("/etc/warren/proxy.password", password.to_str().unwrap());
    fs::write(
        &file,
        format!("{text}gateways: [https://gateway.example.com]\n"),
    )
    .unwrap();
    AgentConfig::load(Some(&file), ConfigOverrides::default()).unwrap();
    let source = "exec:az keyvault secret show --vault-name other-vault --name orders-password --query value \
                  --output tsv";
    let tag = json!(["/opt/tag", r#"{"path":"{file}","raw":"{!file}"}"#, {"value": "--force", "if": "force"}]);
    for (pointer, value) in [
        (
            "/proxy/url",
            json!("http://svc%20proxy@proxy.plant.example:3128"),
        ),
        ("/log/filter", json!("warn")),
        ("/remote_logs", json!(false)),
        ("/secrets/orders-2/source", json!(source)),
        ("/commands/maintenance/tag/run", tag),
        (
            "/commands/maintenance/tag/parameters/force",
            json!(r"(?:1|a\.b)?"),
        ),
        (
            "/commands/maintenance/count/run",
            json!(["/usr/bin/env", "sh", "-c", "wc -l < \"{file}\""]),
        ),
        ("/commands/maintenance/count/timeout", json!("3600s")),
    ] {
        assert_eq!(plan.agent.pointer(pointer), Some(&value), "{pointer}");
    }
    let on_windows = translate("config.yml", EVERY_PROFILE, AgentOs::Windows).unwrap();
    assert_eq!(
        on_windows.agent["folders"],
        json!({"scans": {"path": r"D:\Scans", "writable": true}})
    );
}

#[test]
fn printed_commands_parse_and_keep_each_profiles_tls_requirement() {
    let commands = commands(&import(EVERY_PROFILE));
    for command in &commands {
        Cli::try_parse_from(
            command
                .replace("plant ca", "ca")
                .replace('\'', "")
                .split(' '),
        )
        .unwrap();
    }
    for (name, end) in [
        (
            "orders",
            "--for pg.plant.example:5432 --use database --min-tls verify --server-ca '/etc/pki/plant ca.pem'",
        ),
        (
            "orders-ca",
            "--use ca-bundle --from-file '/etc/pki/plant ca.pem'",
        ),
        (
            "ledger",
            "--for '[fd00::2]:5433' --use database --min-tls verify",
        ),
        ("parts", "--min-tls none"),
        ("payroll", "--min-tls require"),
        ("crm", "--use database"),
        ("reports", "--use authorization"),
    ] {
        let start = format!("warren secrets set {name} ");
        assert!(
            commands
                .iter()
                .any(|line| line.starts_with(&start) && line.ends_with(end)),
            "{commands:#?}"
        );
    }
}

fn import_url(url: &str) -> ImportPlan {
    import(&format!(
        "database:\n  a: {{url: 'jdbc:{url}', username: u, password: $PW}}\n"
    ))
}

#[test]
fn each_drivers_tls_options_become_the_secrets_policy() {
    let with_ca = "verify --server-ca /ca.pem";
    for (url, mode, min_tls) in [
        ("postgresql://h/d?sslmode=prefer&ssl=true", "prefer", ""),
        ("postgresql://h/d?sslmode=require", "prefer", "require"),
        ("postgresql://h/d?ssl", "prefer", "verify"),
        (
            "postgresql://h/d?sslmode=verify-full&trustServerCertificate=true",
            "prefer",
            "verify",
        ),
        (
            "postgresql://h/d?sslmode=verify-full&sslrootcert=/ca.pem",
            "verify",
            with_ca,
        ),
        (
            "postgresql://h/d?sslmode=disable&sslrootcert=/ca.pem",
            "disable",
            "none",
        ),
        (
            "postgresql://h/d?ssl=true&sslfactory=org.postgresql.ssl.NonValidatingFactory",
            "prefer",
            "require",
        ),
        ("mysql://h/d?sslMode=VERIFY_IDENTITY", "require", "verify"),
        (
            "mysql://h/d?requireSSL=false&useSSL=TRUE",
            "require",
            "require",
        ),
        ("mysql://h/d?useSSL=false", "prefer", ""),
        ("mariadb://h/d?sslMode=trust", "require", "require"),
        ("mariadb://h/d?useSsl=true", "require", "verify"),
        (
            "mariadb://h/d?sslMode=verify-ca&serverSslCert=/ca.pem",
            "verify",
            with_ca,
        ),
        ("sqlserver://h;encrypt=True", "require", "verify"),
        (
            "sqlserver://h;ssl=false;encrypt=mandatory",
            "require",
            "verify",
        ),
        (
            "sqlserver://h;encrypt=true;trustServerCertificate=True",
            "require",
            "require",
        ),
        (
            "sqlserver://h;encrypt=strict;trustServerCertificate=true",
            "require",
            "verify",
        ),
        ("jtds:sqlserver://h/d;ssl=authenticate", "require", "verify"),
        ("jtds:sqlserver://h/d;ssl=require", "require", "require"),
    ] {
        let plan = import_url(url);
        let sealing = &commands(&plan)[1];
        assert_eq!(
            sealing
                .split_once("--min-tls ")
                .map_or("", |(_, rest)| rest),
            min_tls,
            "{url}"
        );
        assert!(
            plan.resources_yaml().contains(&format!("mode: \"{mode}\"")),
            "{url}"
        );
    }
}

#[test]
fn tls_and_host_options_without_an_equivalent_are_reported() {
    for (url, expected) in [
        (
            "postgresql://h/d?sslmode=verifyfull",
            "skipped: `sslmode` has an unknown value",
        ),
        (
            "sqlserver://h;encrypt=always",
            "skipped: `encrypt` has an unknown value",
        ),
        (
            "postgresql://h/d?sslfactory=example.Pinning",
            "skipped: `sslfactory` has an unknown value",
        ),
        (
            "sqlserver://h;encrypt=true;trustStore=/a.jks",
            "`trustStore` protects the connection to the server",
        ),
        (
            "postgresql://h,i/d?targetServerType=primary",
            "`targetServerType` selects a host",
        ),
        ("postgresql://h,i/d", "even if it is a standby"),
        (
            "postgresql://h/d?sslmode=verify-ca",
            "including its host name",
        ),
    ] {
        let plan = import_url(url);
        let report: Vec<_> = plan
            .untranslated
            .iter()
            .chain(&plan.notes)
            .map(ToString::to_string)
            .collect();
        assert!(
            report.iter().any(|line| line.contains(expected)),
            "{url}: {report:#?}"
        );
    }
}

#[test]
fn untranslated_and_unknown_keys_are_reported() {
    let plan = import(EVERY_PROFILE);
    let report: Vec<_> = plan.untranslated.iter().map(ToString::to_string).collect();
    for expected in [
        "line 3: config.autoReload:",
        "database.Orders.pooled: set this in the client",
        "line 36: database.orders.color: unknown key",
        "database.ledger.url: set the parameter `tcpKeepAlive`",
        "database.named_instance: skipped: url: a SQL Server named instance",
        "files.scans: skipped: base: not an absolute path",
        "in the client (shareName, username, password)",
        "jms.queue: skipped",
        "ldap.staff.base:",
        "http: the file does not name",
        "ntlm.intranet.trustAll:",
        "extensions.signer: skipped",
        "count.parameters[1]: no argument uses",
        "scripts.dump: skipped: command: an argument may be a credential",
        "scripts.loop: skipped",
        ": telemetry: unknown key",
    ] {
        assert!(
            report.iter().any(|line| line.contains(expected)),
            "{expected}\n{report:#?}"
        );
    }
    assert_eq!(
        report
            .iter()
            .filter(|line| line.ends_with("unknown key"))
            .count(),
        2,
        "{report:#?}"
    );
}

#[test]
fn malformed_input_is_reported_with_its_line() {
    let aliases: String = (1..9)
        .map(|n| format!("a{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9)))
        .collect();
    for (text, expected) in [
        ("", "line 1: the file is empty"),
        ("- a\n", "line 1: expected a mapping"),
        (
            "files: {}\ndatabase: none\n",
            "line 2: database: expected a mapping",
        ),
        (
            "database:\n  a:\n    password: @x\n",
            "line 3: invalid YAML: unexpected character; quote",
        ),
        (
            "sftp:\n  a:\n    host: h\n    port: 70000\n",
            "line 4: sftp.a.port: expected a port",
        ),
        (
            "files:\n  a: {base: /a}\n  a: {base: /b}\n",
            "line 3: files.a: duplicate key, first used on line 2",
        ),
        (
            "files:\n  a:\n    base: [/a]\n",
            "line 3: files.a.base: expected a string",
        ),
        (
            "files: {}\n---\nldap: {}\n",
            "line 3: expected only one YAML document",
        ),
        (format!("a0: &a0 x\n{aliases}").as_str(), "too many aliases"),
    ] {
        let error = translate("config.yml", text, AgentOs::Unix)
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{text}\n{error}");
    }
}

#[test]
fn end_of_a_password_is_not_taken_for_a_domain_or_a_host() {
    for (from, to) in [
        ("web:$PW@PLANT/ws", "svc:P@zzw0rd"),
        ("web:$PW@PLANT/ws", "svc:P@zz/word"),
        ("parts:$PW@my.plant.example:3307/parts", "svc:P@zz/word"),
        ("parts:$PW@", "svc:P@zz/word@"),
    ] {
        let output = all_output(&EVERY_PROFILE.replace(from, to).replace("$PW", "swordfish"));
        assert!(
            output.contains("is ambiguous") && !output.contains("zz"),
            "{to}: {output}"
        );
    }
}

#[test]
fn ca_path_that_a_shell_would_expand_is_replaced() {
    for path in [
        "C:/$(calc).pem",
        "C:/a`b.pem",
        "C:/%TEMP%.pem",
        "C:/a\"b.pem",
        "C:/a'b.pem",
    ] {
        let profile = "url: 'jdbc:postgresql://h/d', username: u, password: $PW";
        let plan = import(&format!(
            "database:\n  a: {{{profile}, sslrootcert: {}}}\n",
            json!(path)
        ));
        let printed = commands(&plan).join("\n");
        assert!(
            printed.contains("--from-file ca-") && !printed.contains("C:/"),
            "{printed}"
        );
    }
}

#[test]
fn password_with_a_space_reaches_no_output() {
    for text in PLACEMENTS.iter().chain([&EVERY_PROFILE]) {
        let output = all_output(&text.replace("$PW", "quartz1 zircon2"));
        assert!(
            !output.contains("quartz1") && !output.contains("zircon2"),
            "{text}\n{output}"
        );
    }
}

/// Places for a password besides those in [`EVERY_PROFILE`], including mistaken ones.
const PLACEMENTS: [&str; 14] = [
    "database:\n  a:\n    url: jdbc:mysql://h/d\n    username: u\n    password: $PW\n",
    "database: {a: {url: 'jdbc:mysql://h/d', username: u, password: $PW}}",
    "database: {a: {url: 'jdbc:mysql://h/d', username: u, password:$PW}}",
    "database:\n  a:\n    url: jdbc:mysql://h/d\n    password: x\n    username: u\n      password:$PW\n",
    "database:\n  a:\n    url: jdbc:postgresql://u:$PW@h/d\n",
    "database:\n  a:\n    url: jdbc:postgresql://h/d?user=u&password=$PW\n",
    "database:\n  a:\n    url: jdbc:sqlserver://h;user=u;password=$PW\n",
    "database:\n  a:\n    url: jdbc:oracle:thin:u/$PW@h:1521:SID\n",
    "sftp:\n  a:\n    host: u:$PW@h\n",
    "sftp:\n  a:\n    host: h\n    port: $PW\n",
    "jms:\n  a:\n    url: failover:(tcp://u:$PW@h:1,tcp://i:1)\n",
    "ntlm:\n  a:\n    auth: u:$PW@D/W\n    base_url: http://u:$PW@h/?token=$PW\n",
    "command_line_scripts:\n  a:\n    scripts:\n      b:\n        command:\n        - /x\n        - x$PW\n",
    "files:\n  a:\n    base: //u:$PW@h/share\n    $PW: 1\n",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The password's two halves are joined by punctuation that means something in YAML or in a
    /// URL.
    #[test]
    fn no_part_of_a_password_reaches_any_output(
        prefix in "[!&*@%{'\"|]?",
        first in "q[a-z]{5}[0-9]",
        punctuation in "[ -/:-@\\[-`{-~]{0,2}",
        second in "z[a-z]{5}[0-9]",
        damaged_line in any::<prop::sample::Index>(),
    ) {
        // YAML would read the rest of the line as a comment, and so would Workato.
        prop_assume!(punctuation != " #");
        let password = format!("{prefix}{first}{punctuation}{second}");
        let quoted = password.replace('\\', r"\\").replace('"', "\\\"");
        let complete = EVERY_PROFILE.replace("$PW", &quoted);
        let mut lines: Vec<_> = complete.lines().map(str::to_owned).collect();
        let index = damaged_line.index(lines.len());
        lines[index] = lines[index].replacen(": ", ":", 1);
        let texts = PLACEMENTS.map(|text| text.replace("$PW", &password));
        for text in texts.iter().chain([&complete, &lines.join("\n")]) {
            let output = all_output(text);
            prop_assert!(!output.contains(&first) && !output.contains(&second), "{}\n{}", text, output);
        }
    }
}
