//! Output of `warren secrets`, which never includes a secret's value.

use warren_api::v1;

use super::or;
use crate::{
    output::{TableRow, TextPage, View, cells},
    timestamp::short_time,
};

impl TableRow for v1::Secret {
    const COLUMNS: &'static [&'static str] = &[
        "SECRET", "FOR", "USE", "OPTIONS", "UPDATED", "AUTHOR", "SITE KEY",
    ];

    fn cells(&self) -> Vec<String> {
        let policy = self.policy.clone().unwrap_or_default();
        cells![
            self.name,
            policy.servers.join(", "),
            policy.uses.join(", "),
            non_default_options(&policy).join(", "),
            short_time(self.update_time),
            self.author,
            self.site_key_fingerprint
        ]
    }
}

impl View for v1::Secret {
    fn render(&self, page: &mut TextPage) {
        const DEFAULT_TLS: &str =
            "verify for methods that send the value, and for all with a CA or a pin";

        let policy = self.policy.clone().unwrap_or_default();
        let weak_auth = if policy.allow_weak_auth {
            "allowed"
        } else {
            "refused"
        };

        page.field("secret", &self.name);
        page.field("group", &self.group);
        page.field("site key", &self.site_key_fingerprint);
        page.field("for", policy.servers.join(", "));
        page.field("use", policy.uses.join(", "));
        page.field(
            "virtual hosts",
            or(&policy.virtual_hosts.join(", "), "the target's own host"),
        );

        page.field("token URL", &policy.token_url);
        page.field("minimum TLS", or(&policy.min_tls, DEFAULT_TLS));
        page.field(
            "trust anchors",
            or(&trust_anchors(&policy).join(", "), "system CA certificates"),
        );
        page.field("weak auth", weak_auth);

        page.field("users", policy.users.join("; "));
        page.field("methods", policy.methods.join("; "));
        page.field("paths", policy.paths.join("; "));
        if let Some(count) = policy.max_failed_logins {
            page.field("failed logins", format!("at most {count} in a row"));
        }
        if policy.no_lockout {
            page.field("failed logins", "unlimited");
        }
        if policy.read_only {
            page.field("writes", "refused");
        }
    }
}

fn trust_anchors(policy: &v1::SecretPolicy) -> Vec<String> {
    let mut anchors = policy.server_pins.clone();
    match policy.server_ca_count {
        0 => {}
        1 => anchors.push("1 CA certificate".to_owned()),
        count => anchors.push(format!("{count} CA certificates")),
    }
    anchors
}

/// Lists the policy settings that differ from their defaults, by the names of their flags.
fn non_default_options(policy: &v1::SecretPolicy) -> Vec<String> {
    let mut options: Vec<_> = policy
        .virtual_hosts
        .iter()
        .map(|host| format!("virtual-host={host}"))
        .collect();
    for (flag, value) in [
        ("token-url", &policy.token_url),
        ("min-tls", &policy.min_tls),
    ] {
        if !value.is_empty() {
            options.push(format!("{flag}={value}"));
        }
    }

    for (flag, is_set) in [
        ("server-ca", policy.server_ca_count > 0),
        ("server-pin", !policy.server_pins.is_empty()),
        ("allow-weak-auth", policy.allow_weak_auth),
        ("max-failed-logins", policy.max_failed_logins.is_some()),
        ("no-lockout", policy.no_lockout),
        ("users", !policy.users.is_empty()),
        ("methods", !policy.methods.is_empty()),
        ("paths", !policy.paths.is_empty()),
        ("read-only", policy.read_only),
    ] {
        if is_set {
            options.push(flag.to_owned());
        }
    }
    options
}
