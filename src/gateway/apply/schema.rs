//! The layout of a setup file, from which `docs/reference/apply.schema.json` is generated.
//!
//! [`SetupDocument::read`](crate::document::SetupDocument::read) reads each mapping into several
//! types, so that it can report every error at once. The types here put those back together, and
//! their doc comments are what an editor shows.

#![expect(dead_code, reason = "these types exist only for their schemas")]

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde_json::Value;
use warren_core::{
    config::ResourceSpec, net::destination::EgressRules, settings::config_schema::OrShortForm,
    status::MAX_EXPECTED_AGENTS,
};

use crate::document::{
    CallerKeys, DeclaredMetadata, MAX_SERVICE_ACCOUNTS, ServiceAccountKeys, UserKeys, WebhookKeys,
};

const NAME: &str = "^[a-z0-9][a-z0-9._-]{0,62}$";
const SCOPED_NAME: &str = "^([a-z0-9][a-z0-9._-]{0,62}/)?[a-z0-9][a-z0-9._-]{0,62}$";

/// A file for `warren apply`.
#[derive(JsonSchema)]
#[schemars(title = "Warren declarative setup")]
pub struct SetupFile {
    /// The name under which this file owns its objects.
    #[schemars(length(min = 1, max = 255))]
    owner: Option<String>,
    /// The names of the customers, or the customers by name.
    customers: Option<OrShortForm<ByName<Customer>, CustomerNames>>,
    /// The groups, by `NAME` or `CUSTOMER/NAME`.
    groups: Option<ByScopedName<Group>>,
    /// The callers, by `NAME` or `CUSTOMER/NAME`.
    callers: Option<ByScopedName<Caller>>,
    /// The users of the admin API, by `NAME` or `CUSTOMER/NAME`.
    users: Option<ByScopedName<User>>,
    /// The webhooks, by `NAME` or `CUSTOMER/NAME`.
    webhooks: Option<ByScopedName<Webhook>>,
}

#[derive(JsonSchema)]
#[schemars(extend("propertyNames" = {"pattern": NAME}, "x-may-be-empty" = true))]
struct ByName<T>(BTreeMap<String, T>);

#[derive(JsonSchema)]
#[schemars(extend("propertyNames" = {"pattern": SCOPED_NAME}, "x-may-be-empty" = true))]
struct ByScopedName<T>(BTreeMap<String, T>);

type CustomerNames = Vec<String>;

#[derive(JsonSchema)]
#[schemars(extend("x-may-be-empty" = true))]
struct Customer {
    #[serde(flatten)]
    metadata: DeclaredMetadata,
}

#[derive(JsonSchema)]
#[schemars(extend("x-may-be-empty" = true))]
struct Group {
    #[serde(flatten)]
    metadata: DeclaredMetadata,
    /// The number of agents that the group should have.
    #[schemars(range(max = MAX_EXPECTED_AGENTS))]
    expected_agents: Option<u32>,
    /// The group's resources, by name.
    resources: Option<ByName<Resource>>,
    destinations: Option<EgressRules>,
    /// Bandwidth limit of the whole group, such as 90Mbit.
    bandwidth: Option<String>,
    /// The Kubernetes ServiceAccounts whose pods may enroll in the group.
    #[schemars(length(max = MAX_SERVICE_ACCOUNTS), extend("x-may-be-empty" = true))]
    service_accounts: Option<Vec<ServiceAccount>>,
}

#[derive(JsonSchema)]
struct Resource {
    #[serde(flatten)]
    settings: ResourceSpec,
    /// `PORT` or `IP:PORT` on the gateway.
    #[schemars(extend("type" = ["integer", "string"]))]
    listen: Option<String>,
    #[serde(flatten)]
    metadata: DeclaredMetadata,
}

#[derive(JsonSchema)]
#[schemars(extend("anyOf" = [{"required": ["cluster"]}, {"required": ["issuer", "keys"]}]))]
#[schemars(extend("not" = {"required": ["cluster", "issuer", "keys"]}))]
struct ServiceAccount {
    #[serde(flatten)]
    rule: ServiceAccountKeys,
    /// That cluster's public keys, as a JWK set or PEM.
    keys: Option<ClusterKeys>,
}

#[derive(JsonSchema)]
#[serde(untagged)]
enum ClusterKeys {
    Text(String),
    External(External),
    Set(#[schemars(extend("required" = ["keys"]))] BTreeMap<String, Value>),
}

#[derive(JsonSchema)]
#[schemars(extend("required" = ["allow"]))]
struct Caller {
    #[serde(flatten)]
    keys: CallerKeys,
    token: Option<External>,
}

#[derive(JsonSchema)]
struct User {
    #[serde(flatten)]
    keys: UserKeys,
    token: External,
}

#[derive(JsonSchema)]
struct Webhook {
    url: OrShortForm<External, String>,
    secret: External,
    #[serde(flatten)]
    keys: WebhookKeys,
}

#[derive(JsonSchema)]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
struct External {
    /// A file that has the value.
    file: Option<String>,
    /// An environment variable that has the value.
    env: Option<String>,
}
