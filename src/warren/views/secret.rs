//! Output of `warren secrets`, which never includes a secret's value.

use serde::Serialize;
use warren_api::v1;

use super::DisplayTime;
use crate::output::{TableRow, TextPage, View};

#[derive(Debug, Serialize)]
pub(crate) struct SecretView {
    name: String,
    group: String,
    author: String,
    updated: DisplayTime,
    /// Fingerprint of the site key that decrypts the secret.
    site_key_fingerprint: String,
    policy: SecretPolicyView,
}

#[derive(Debug, Serialize)]
struct SecretPolicyView {
    servers: Vec<String>,
    uses: Vec<String>,
    virtual_hosts: Vec<String>,
    token_url: Option<String>,
    min_tls: Option<String>,
    server_ca_count: u32,
    server_pins: Vec<String>,
    allow_weak_auth: bool,
    users: Vec<String>,
    methods: Vec<String>,
    paths: Vec<String>,
    read_only: bool,
}

impl From<v1::Secret> for SecretView {
    fn from(secret: v1::Secret) -> Self {
        let v1::Secret {
            name,
            group,
            author,
            update_time,
            site_key_fingerprint,
            policy,
        } = secret;
        let policy = SecretPolicyView::from(policy.unwrap_or_default());
        Self {
            name,
            group,
            author,
            updated: DisplayTime::from(update_time),
            site_key_fingerprint,
            policy,
        }
    }
}

impl From<v1::SecretPolicy> for SecretPolicyView {
    fn from(policy: v1::SecretPolicy) -> Self {
        Self {
            servers: policy.servers,
            uses: policy.uses,
            virtual_hosts: policy.virtual_hosts,
            token_url: Some(policy.token_url).filter(|url| !url.is_empty()),
            min_tls: Some(policy.min_tls).filter(|mode| !mode.is_empty()),
            server_ca_count: policy.server_ca_count,
            server_pins: policy.server_pins,
            allow_weak_auth: policy.allow_weak_auth,
            users: policy.users,
            methods: policy.methods,
            paths: policy.paths,
            read_only: policy.read_only,
        }
    }
}

impl SecretPolicyView {
    fn trust_anchors(&self) -> String {
        let mut anchors = self.server_pins.clone();
        match self.server_ca_count {
            0 => {}
            1 => anchors.push("1 CA certificate".to_owned()),
            count => anchors.push(format!("{count} CA certificates")),
        }
        join_or_default(&anchors, "system CA certificates")
    }

    /// Lists the policy settings that differ from their defaults, by the names of their CLI flags.
    fn non_default_options(&self) -> String {
        let mut options: Vec<_> = self
            .virtual_hosts
            .iter()
            .map(|host| format!("virtual-host={host}"))
            .collect();
        options.extend(self.token_url.iter().map(|url| format!("token-url={url}")));
        options.extend(self.min_tls.iter().map(|mode| format!("min-tls={mode}")));
        let flags = [
            ("server-ca", self.server_ca_count > 0),
            ("server-pin", !self.server_pins.is_empty()),
            ("allow-weak-auth", self.allow_weak_auth),
            ("users", !self.users.is_empty()),
            ("methods", !self.methods.is_empty()),
            ("paths", !self.paths.is_empty()),
            ("read-only", self.read_only),
        ];
        options.extend(
            flags
                .into_iter()
                .filter(|(_, is_set)| *is_set)
                .map(|(flag, _)| flag.to_owned()),
        );
        join_or_default(&options, "-")
    }
}

fn join_or_default(items: &[String], default: &str) -> String {
    if items.is_empty() {
        default.to_owned()
    } else {
        items.join(", ")
    }
}

impl TableRow for SecretView {
    const COLUMNS: &'static [&'static str] = &[
        "SECRET", "FOR", "USE", "OPTIONS", "UPDATED", "AUTHOR", "SITE KEY",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.policy.servers.join(", "),
            self.policy.uses.join(", "),
            self.policy.non_default_options(),
            self.updated.relative(),
            self.author.clone(),
            self.site_key_fingerprint.clone(),
        ]
    }
}

impl View for SecretView {
    fn render(&self, page: &mut TextPage) {
        const DEFAULT_TLS: &str =
            "verify for methods that send the value, none for challenge-response";
        let policy = &self.policy;
        page.field("secret", &self.name);
        page.field("group", &self.group);
        page.field("site key", &self.site_key_fingerprint);
        page.field("for", policy.servers.join(", "));
        page.field("use", policy.uses.join(", "));
        page.field(
            "virtual hosts",
            join_or_default(&policy.virtual_hosts, "the target's own host"),
        );
        if let Some(url) = &policy.token_url {
            page.field("token URL", url);
        }
        page.field(
            "minimum TLS",
            policy.min_tls.as_deref().unwrap_or(DEFAULT_TLS),
        );
        page.field("trust anchors", policy.trust_anchors());
        page.field(
            "weak auth",
            if policy.allow_weak_auth {
                "allowed"
            } else {
                "refused"
            },
        );
        for (name, list) in [
            ("users", &policy.users),
            ("methods", &policy.methods),
            ("paths", &policy.paths),
        ] {
            if !list.is_empty() {
                page.field(name, list.join("; "));
            }
        }
        if policy.read_only {
            page.field("writes", "refused");
        }
    }
}
