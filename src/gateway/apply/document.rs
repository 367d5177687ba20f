//! Reads a declarative setup document. [`crate::schema`] describes the same keys to editors.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use warren_alerting::check_secret;
use warren_api::v1::ExternalValue;
use warren_core::{
    config::{GroupDocument, ListenAddress},
    id::{Name, NameError},
    metadata::{
        LABEL_KEY_PATTERN, MAX_DISPLAY_NAME_CHARS, MAX_LABELS, MAX_VALUE_CHARS, MetadataUpdate,
    },
    settings::config_reader::{ProblemCollector, SectionReader, keys_of},
    status::MAX_EXPECTED_AGENTS,
};
use warren_enroll::service_account_rule::{RemoteCluster, ServiceAccountRule};
use warren_identity::{bearer_secret, service_account_token::parse_cluster_keys};
use warren_net::kubernetes::is_object_name;
use warren_problem::Problem;
use warren_protocols::postgres::SCRAM_USER_PREFIX;
use warren_store::UserRole;

use crate::{
    external_values::ExternalSource,
    patch::ConfigTree,
    rules::{MAX_GRANTS, parse_description, parse_event_types},
};

const DEFAULT_AUDIENCE: &str = "warren";
/// Maximum number of ServiceAccount rules per group. Every enrollment may be checked against all
/// rules.
pub(crate) const MAX_SERVICE_ACCOUNTS: usize = 16;

/// The top-level keys that declare objects.
const OBJECT_KEYS: [&str; 5] = ["customers", "groups", "callers", "users", "webhooks"];
/// Maximum number of objects of each kind in one document.
const MAX_OBJECTS: usize = 20_000;
/// Maximum total size of the values that a document refers to, in bytes. Each reference counts.
const MAX_RESOLVED_BYTES: usize = 32 << 20;

/// The files and variables that came with a document.
struct ExternalValues<'a> {
    by_source: BTreeMap<&'a str, &'a ExternalValue>,
    resolved_bytes: Cell<usize>,
}

/// `NAME` or `CUSTOMER/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScopedName {
    pub customer: Option<Name>,
    pub name: Name,
}

/// A value, and the path in the document at which errors about it are reported.
pub struct Located<T> {
    pub path: String,
    pub value: T,
}

/// The valid parts of a document. Each has the `path` at which further errors are reported.
#[derive(Default)]
pub struct SetupDocument {
    /// The name under which the document owns its objects, if it has one.
    pub owner: Option<String>,
    pub customers: Vec<DeclaredCustomer>,
    pub groups: Vec<DeclaredGroup>,
    pub callers: Vec<DeclaredCaller>,
    pub users: Vec<DeclaredUser>,
    pub webhooks: Vec<DeclaredWebhook>,
}

/// The metadata keys of one object. A key that is absent is `None`.
#[derive(Default, Deserialize, JsonSchema)]
pub struct DeclaredMetadata {
    /// A name to show to users.
    #[schemars(length(max = MAX_DISPLAY_NAME_CHARS))]
    pub display_name: Option<String>,
    /// The object's ID in your own system.
    #[schemars(length(max = MAX_VALUE_CHARS))]
    pub external_id: Option<String>,
    /// Your own key-value pairs. They never affect routing.
    #[schemars(extend(
        "maxProperties" = MAX_LABELS,
        "propertyNames" = {"pattern": LABEL_KEY_PATTERN},
        "additionalProperties" = {"type": "string", "maxLength": MAX_VALUE_CHARS},
    ))]
    pub labels: Option<BTreeMap<String, String>>,
}

pub struct DeclaredCustomer {
    pub path: String,
    pub name: Name,
    pub metadata: DeclaredMetadata,
}

pub struct DeclaredGroup {
    pub path: String,
    pub name: ScopedName,
    pub config: ConfigTree,
    pub listen: BTreeMap<Name, ListenAddress>,
    pub metadata: DeclaredMetadata,
    pub expected_agents: Option<u32>,
    /// Has an entry for each declared resource.
    pub resource_metadata: BTreeMap<Name, DeclaredMetadata>,
    /// `None` if the key is absent.
    pub service_accounts: Option<Vec<Located<ServiceAccountRule>>>,
}

pub struct DeclaredCaller {
    pub path: String,
    pub name: ScopedName,
    pub allow: Vec<Located<String>>,
    pub token: Option<String>,
    pub expires_s: Option<u64>,
}

pub struct DeclaredUser {
    pub path: String,
    pub name: ScopedName,
    pub role: UserRole,
    /// The group that the user is limited to.
    pub group: Option<String>,
    pub token: String,
    pub expires_s: Option<u64>,
}

pub struct DeclaredWebhook {
    pub path: String,
    pub name: ScopedName,
    pub url: String,
    pub secret: String,
    /// Empty for all types.
    pub event_types: Vec<String>,
    pub description: String,
}

/// An item of `service_accounts`, without its `keys`.
#[derive(Deserialize, JsonSchema)]
#[serde(expecting = "a ServiceAccount, such as {namespace: site, name: agent, cluster: local}")]
pub(crate) struct ServiceAccountKeys {
    namespace: String,
    name: String,
    /// The audience that tokens must have.
    #[schemars(extend("default" = DEFAULT_AUDIENCE))]
    audience: Option<String>,
    /// The cluster that the gateway runs in.
    #[schemars(extend("const" = "local"))]
    cluster: Option<String>,
    /// The issuer of another cluster's tokens.
    issuer: Option<String>,
    /// Lets the agents join through the gateway's relay without approval.
    #[serde(default)]
    allow_relay: bool,
}

/// A caller's keys, without its `token`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct CallerKeys {
    /// `GROUP/RESOURCE` or `GROUP/*`.
    #[serde(default)]
    #[schemars(length(min = 1, max = MAX_GRANTS))]
    allow: Vec<String>,
    /// When the token expires, such as 2030-01-31T00:00:00Z.
    expires_at: Option<String>,
}

/// A user's keys, without its `token`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct UserKeys {
    #[schemars(extend("enum" = UserRole::ALL))]
    role: UserRole,
    /// The group that the user is limited to.
    group: Option<String>,
    /// When the token expires, such as 2030-01-31T00:00:00Z.
    expires_at: Option<String>,
}

/// A webhook's keys, without its `url` and `secret`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct WebhookKeys {
    /// The event types to send. The default is all.
    #[serde(default)]
    event_types: Vec<String>,
    #[serde(default)]
    description: String,
}

impl SetupDocument {
    /// Returns the path of each group, caller, user and webhook.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        let groups = self.groups.iter().map(|it| &it.path);
        let callers = self.callers.iter().map(|it| &it.path);
        let users = self.users.iter().map(|it| &it.path);
        let webhooks = self.webhooks.iter().map(|it| &it.path);
        groups
            .chain(callers)
            .chain(users)
            .chain(webhooks)
            .map(String::as_str)
    }

    /// Returns the labels of the groups that grants name, and that users are limited to.
    pub fn referenced_groups(&self) -> impl Iterator<Item = &str> {
        let granted = self
            .callers
            .iter()
            .flat_map(|caller| &caller.allow)
            .filter_map(|grant| group_in_grant(&grant.value));
        granted.chain(self.users.iter().filter_map(|user| user.group.as_deref()))
    }

    /// Returns the customers that the document declares, or that qualify a name in it.
    pub fn referenced_customers(&self) -> BTreeSet<Name> {
        let mut names = BTreeSet::new();
        names.extend(self.customers.iter().map(|it| it.name.clone()));
        names.extend(self.groups.iter().filter_map(|it| it.name.customer.clone()));
        names.extend(
            self.callers
                .iter()
                .filter_map(|it| it.name.customer.clone()),
        );
        names.extend(self.users.iter().filter_map(|it| it.name.customer.clone()));
        names.extend(
            self.webhooks
                .iter()
                .filter_map(|it| it.name.customer.clone()),
        );

        // A reference to a group that no longer exists is a conflict of that group's customer.
        names.extend(self.referenced_groups().filter_map(customer_in_label));
        names
    }

    /// Reads `tree`, and reports the errors that do not depend on the gateway's state to
    /// `problems`.
    pub fn read(tree: Value, values: &[ExternalValue], problems: &ProblemCollector) -> Self {
        for key in OBJECT_KEYS {
            let count = match &tree[key] {
                Value::Object(entries) => entries.len(),
                Value::Array(entries) => entries.len(),
                _ => 0,
            };
            if count > MAX_OBJECTS {
                problems.report(
                    key,
                    format!("too many entries: {count} (the limit is {MAX_OBJECTS} per document)"),
                );
                return Self::default();
            }
        }

        let by_source = values
            .iter()
            .map(|value| (value.source.as_str(), value))
            .collect();
        let values = &ExternalValues {
            by_source,
            resolved_bytes: Cell::new(0),
        };

        let mut root = SectionReader::root(tree, problems);
        root.reject_null("owner");
        let owner = root.read_key("owner");
        let customers = read_customers(&mut root);
        let groups = read_all(&mut root, "groups", values, read_group);
        let callers = read_all(&mut root, "callers", values, read_caller);
        let users = read_all(&mut root, "users", values, read_user);
        let webhooks = read_all(&mut root, "webhooks", values, read_webhook);
        root.finish();

        Self {
            owner,
            customers,
            groups,
            callers,
            users,
            webhooks,
        }
    }
}

impl ExternalValues<'_> {
    /// Counts one use of `value`, and returns whether the total is within the limit.
    fn try_charge(&self, value: &ExternalValue) -> bool {
        self.resolved_bytes.set(
            self.resolved_bytes
                .get()
                .saturating_add(value.value.len() + value.error.len()),
        );
        self.resolved_bytes.get() <= MAX_RESOLVED_BYTES
    }
}

impl DeclaredGroup {
    /// Stands for a group that has left the document.
    pub fn empty(name: ScopedName) -> Self {
        Self {
            path: "groups".to_owned(),
            name,
            config: ConfigTree::new(),
            listen: BTreeMap::new(),
            metadata: DeclaredMetadata::default(),
            expected_agents: None,
            resource_metadata: BTreeMap::new(),
            service_accounts: None,
        }
    }
}

impl DeclaredMetadata {
    fn read(fields: &mut SectionReader<'_>) -> Self {
        let Self {
            display_name,
            external_id,
            labels,
        } = fields.read().unwrap_or_default();

        let update = MetadataUpdate::new(
            display_name.as_deref(),
            external_id.as_deref(),
            labels.iter().flatten(),
        );
        match update.to_metadata() {
            Ok(valid) => Self {
                display_name,
                external_id,
                labels: labels.map(|_| valid.labels),
            },
            Err(error) => {
                fields.report(&error.field, error.message);
                Self::default()
            }
        }
    }
}

/// Reads the valid entries of the mapping at `key`.
fn read_all<T>(
    root: &mut SectionReader<'_>,
    key: &'static str,
    values: &ExternalValues<'_>,
    read: fn(&str, Value, &ExternalValues<'_>, &ProblemCollector) -> Option<T>,
) -> Vec<T> {
    let problems = root.problems();
    root.entries(key)
        .into_iter()
        .filter_map(|(name, value)| read(&name, value, values, problems))
        .collect()
}

/// Parses the name of the object at `path`, or reports why it is invalid.
fn parse_name<T: FromStr<Err = NameError>>(
    name: &str,
    path: &str,
    problems: &ProblemCollector,
) -> Option<T> {
    name.parse()
        .map_err(|error: NameError| problems.report(path, error))
        .ok()
}

/// Reads `customers`, which is a list of names or a mapping from names to metadata.
fn read_customers(root: &mut SectionReader<'_>) -> Vec<DeclaredCustomer> {
    if !root.get("customers").is_some_and(Value::is_object) {
        let names: Vec<Name> = root.read_key("customers").unwrap_or_default();
        return names
            .into_iter()
            .enumerate()
            .map(|(index, name)| DeclaredCustomer {
                path: format!("customers[{index}]"),
                name,
                metadata: DeclaredMetadata::default(),
            })
            .collect();
    }

    let problems = root.problems();
    root.entries("customers")
        .into_iter()
        .filter_map(|(name, value)| read_customer(&name, value, problems))
        .collect()
}

fn read_customer(
    name: &str,
    value: Value,
    problems: &ProblemCollector,
) -> Option<DeclaredCustomer> {
    let path = format!("customers.{name}");
    let mut fields = SectionReader::at_path(path.clone(), value, problems);
    let metadata = DeclaredMetadata::read(&mut fields);
    fields.finish();

    let name = parse_name(name, &path, problems)?;
    Some(DeclaredCustomer {
        path,
        name,
        metadata,
    })
}

fn read_group(
    name: &str,
    value: Value,
    values: &ExternalValues<'_>,
    problems: &ProblemCollector,
) -> Option<DeclaredGroup> {
    let path = format!("groups.{name}");
    let config = extract_config(&value);

    let mut fields = SectionReader::at_path(path.clone(), value, problems);
    let service_accounts = read_service_accounts(&mut fields, &path, values);

    let metadata = DeclaredMetadata::read(&mut fields);
    let expected_agents = fields.read_key("expected_agents");
    if expected_agents.is_some_and(|count| count > MAX_EXPECTED_AGENTS) {
        fields.report(
            "expected_agents",
            format!("expected an integer from 0 to {MAX_EXPECTED_AGENTS}"),
        );
    }

    let mut resource_metadata = BTreeMap::new();
    let listen = GroupDocument::read(fields, &mut |name: &str, fields: &mut SectionReader<'_>| {
        let declared = DeclaredMetadata::read(fields);
        if let Ok(name) = name.parse::<Name>() {
            resource_metadata.insert(name, declared);
        }
    })
    .listen;

    let name = parse_name(name, &path, problems)?;
    Some(DeclaredGroup {
        path,
        name,
        config,
        listen,
        metadata,
        expected_agents,
        resource_metadata,
        service_accounts,
    })
}

/// Returns a declared group without the keys that the gateway keeps, which are not part of the
/// group's config.
fn extract_config(group: &Value) -> ConfigTree {
    let metadata_keys = keys_of::<DeclaredMetadata>();
    let mut config = group.as_object().cloned().unwrap_or_default();
    config.retain(|key, _| {
        !metadata_keys.contains(&key.as_str())
            && key != "service_accounts"
            && key != "expected_agents"
    });

    if let Some(Value::Object(resources)) = config.get_mut("resources") {
        for resource in resources.values_mut().filter_map(Value::as_object_mut) {
            resource.retain(|key, _| !metadata_keys.contains(&key.as_str()));
        }
    }
    config
}

/// Reads the rules of the group at `path`.
fn read_service_accounts(
    fields: &mut SectionReader<'_>,
    path: &str,
    values: &ExternalValues<'_>,
) -> Option<Vec<Located<ServiceAccountRule>>> {
    // Deleting the last entry of a YAML list leaves a null.
    let has_key = fields.get("service_accounts").is_some();
    let entries = match fields.value("service_accounts") {
        None if has_key => Vec::new(),
        None => return None,
        Some(Value::Array(entries)) if entries.len() <= MAX_SERVICE_ACCOUNTS => entries,
        Some(_) => {
            fields.report(
                "service_accounts",
                format!("expected a list of at most {MAX_SERVICE_ACCOUNTS} entries"),
            );
            return None;
        }
    };

    let mut rules = Vec::new();
    for (index, entry) in entries.into_iter().enumerate() {
        let path = format!("{path}.service_accounts[{index}]");
        let entry = SectionReader::at_path(path.clone(), entry, fields.problems());
        if let Some(rule) = read_service_account(entry, values) {
            rules.push(Located { path, value: rule });
        }
    }
    Some(rules)
}

fn read_service_account(
    mut fields: SectionReader<'_>,
    values: &ExternalValues<'_>,
) -> Option<ServiceAccountRule> {
    let rule = fields.read::<ServiceAccountKeys>();
    let keys = fields.value("keys");
    fields.finish();

    let rule = rule?;
    for (key, name) in [("namespace", &rule.namespace), ("name", &rule.name)] {
        if !is_object_name(name) {
            fields.report(key, "expected a Kubernetes name, without wildcards");
            return None;
        }
    }
    for (key, text) in [("audience", &rule.audience), ("issuer", &rule.issuer)] {
        if text.as_deref() == Some("") {
            fields.report(key, "must not be empty");
        }
    }

    let cluster = match (rule.cluster.as_deref(), rule.issuer, keys) {
        (Some("local"), None, None) => None,
        (None, Some(issuer), Some(keys)) => Some(RemoteCluster {
            issuer,
            keys: read_keys(&fields, &keys, values)?,
        }),
        _ => {
            fields.report(
                "cluster",
                "expected either `cluster: local`, or both `issuer` and `keys`",
            );
            return None;
        }
    };

    Some(ServiceAccountRule {
        account: format!("{}/{}", rule.namespace, rule.name),
        audience: rule.audience.unwrap_or_else(|| DEFAULT_AUDIENCE.to_owned()),
        cluster,
        allow_relay: rule.allow_relay,
    })
}

fn read_keys(
    fields: &SectionReader<'_>,
    keys: &Value,
    values: &ExternalValues<'_>,
) -> Option<String> {
    let text = match keys {
        Value::String(text) => text.trim().to_owned(),
        // A JWK set that was pasted without quotes.
        set if set["keys"].is_array() => set.to_string(),
        reference => resolve(fields, "keys", reference, values)?,
    };
    parse_cluster_keys(&text)
        .map_err(|error| fields.report("keys", error))
        .ok()
        .map(|_| text)
}

fn read_caller(
    name: &str,
    value: Value,
    values: &ExternalValues<'_>,
    problems: &ProblemCollector,
) -> Option<DeclaredCaller> {
    let path = format!("callers.{name}");
    let mut fields = SectionReader::at_path(path.clone(), value, problems);
    let caller = fields.read::<CallerKeys>();
    fields.reject_null("token");
    fields.reject_null("expires_at");
    let token = fields
        .value("token")
        .and_then(|reference| read_token(&fields, &reference, values));
    fields.finish();

    let CallerKeys { allow, expires_at } = caller?;
    if !(1..=MAX_GRANTS).contains(&allow.len()) {
        fields.report(
            "allow",
            format!("must have between 1 and {MAX_GRANTS} entries"),
        );
    }
    let expires_s = expires_at.and_then(|text| parse_expiry(&fields, &text));

    let name: ScopedName = parse_name(name, &path, problems)?;
    if name.name.as_str().starts_with(SCRAM_USER_PREFIX) {
        problems.report(
            &path,
            format!("must not start with `{SCRAM_USER_PREFIX}`, which is reserved"),
        );
    }

    let allow = allow
        .into_iter()
        .enumerate()
        .map(|(index, grant)| Located {
            path: format!("{path}.allow[{index}]"),
            value: grant,
        })
        .collect();
    Some(DeclaredCaller {
        path,
        name,
        allow,
        token,
        expires_s,
    })
}

fn read_user(
    name: &str,
    value: Value,
    values: &ExternalValues<'_>,
    problems: &ProblemCollector,
) -> Option<DeclaredUser> {
    let path = format!("users.{name}");
    let mut fields = SectionReader::at_path(path.clone(), value, problems);
    let user = fields.read::<UserKeys>();
    // An unset variable in a template must not widen the user's access.
    fields.reject_null("group");
    fields.reject_null("expires_at");
    let token = fields.value("token").unwrap_or_default();
    let token = read_token(&fields, &token, values);
    fields.finish();

    let user = user?;
    let expires_s = user
        .expires_at
        .and_then(|text| parse_expiry(&fields, &text));
    let name = parse_name(name, &path, problems)?;

    Some(DeclaredUser {
        name,
        role: user.role,
        group: user.group,
        token: token?,
        expires_s,
        path,
    })
}

fn read_webhook(
    name: &str,
    value: Value,
    values: &ExternalValues<'_>,
    problems: &ProblemCollector,
) -> Option<DeclaredWebhook> {
    let path = format!("webhooks.{name}");
    let mut fields = SectionReader::at_path(path.clone(), value, problems);
    let webhook = fields.read::<WebhookKeys>();

    let url = match fields.value("url").unwrap_or_default() {
        Value::String(url) => Some(url),
        Value::Null => {
            fields.report("url", "required");
            None
        }
        reference => resolve(&fields, "url", &reference, values),
    };

    let secret = fields.value("secret").unwrap_or_default();
    let secret = resolve(&fields, "secret", &secret, values);
    fields.finish();

    if let Some(Err(error)) = secret.as_deref().map(check_secret) {
        fields.report("secret", error);
    }

    let webhook = webhook?;
    let event_types =
        parse_event_types(webhook.event_types).map_err(|problem| report_problem(&fields, problem));
    let description =
        parse_description(webhook.description).map_err(|problem| report_problem(&fields, problem));
    let name = parse_name(name, &path, problems)?;

    Some(DeclaredWebhook {
        name,
        url: url?,
        secret: secret?,
        event_types: event_types.ok()?,
        description: description.ok()?,
        path,
    })
}

/// Reports `problem` at the field that it names.
fn report_problem(fields: &SectionReader<'_>, problem: Problem) {
    let field = problem.field.unwrap_or_default();
    let message = problem.message.trim_start_matches(&format!("{field}: "));
    fields.report(&field, message);
}

fn read_token(
    fields: &SectionReader<'_>,
    reference: &Value,
    values: &ExternalValues<'_>,
) -> Option<String> {
    let token = resolve(fields, "token", reference, values)?;
    if !bearer_secret::is_well_formed(&token) {
        fields.report(
            "token",
            format!("the token must be {}", bearer_secret::FORMAT),
        );
    }
    Some(token)
}

/// Parses `expires_at` to Unix seconds.
fn parse_expiry(fields: &SectionReader<'_>, text: &str) -> Option<u64> {
    let time = text.parse::<Timestamp>().ok();
    let seconds = time.and_then(|time| u64::try_from(time.as_second()).ok());
    if seconds.is_none() {
        fields.report(
            "expires_at",
            format!("invalid time `{text}`: expected a value such as 2030-01-31T00:00:00Z"),
        );
    }
    seconds
}

/// Returns the value that `reference` stands for. No error quotes either, because both may be
/// secrets.
fn resolve(
    fields: &SectionReader<'_>,
    key: &str,
    reference: &Value,
    values: &ExternalValues<'_>,
) -> Option<String> {
    let error = match ExternalSource::from_reference(reference) {
        None => "expected {file: PATH} or {env: NAME}".to_owned(),
        Some(source) => match values.by_source.get(source.to_string().as_str()) {
            Some(found) if !values.try_charge(found) => {
                format!(
                    "the document's references exceed {} MiB in total",
                    MAX_RESOLVED_BYTES >> 20
                )
            }
            Some(found) if found.error.is_empty() => return Some(found.value.trim().to_owned()),
            Some(found) => format!("failed to read `{source}`: {}", found.error),
            None => format!("the request has no value for `{source}`"),
        },
    };
    fields.report(key, error);
    None
}

/// Returns the label of the group `text`. Without a slash, it is a group of `customer`.
pub fn qualify_group(customer: Option<String>, text: &str) -> String {
    match customer {
        Some(customer) if !text.contains('/') => format!("{customer}/{text}"),
        _ => text.to_owned(),
    }
}

/// Returns the group's label in a grant of the form `[CUSTOMER/]GROUP/RESOURCE`.
fn group_in_grant(grant: &str) -> Option<&str> {
    let (label, _resource) = grant.rsplit_once('/')?;
    Some(label)
}

/// Returns the customer in a label of the form `CUSTOMER/GROUP`.
fn customer_in_label(label: &str) -> Option<Name> {
    let (customer, _group) = label.split_once('/')?;
    customer.parse().ok()
}

impl FromStr for ScopedName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        Ok(match text.split_once('/') {
            Some((customer, name)) => Self {
                customer: Some(customer.parse()?),
                name: name.parse()?,
            },
            None => Self {
                customer: None,
                name: text.parse()?,
            },
        })
    }
}

impl fmt::Display for ScopedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.customer {
            Some(customer) => write!(f, "{customer}/{}", self.name),
            None => write!(f, "{}", self.name),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use serde_json::json;

    use super::*;

    /// Returns what the reader says about `value` at `path`, where `*` is any name and `[]` a
    /// list's item.
    fn errors_at(path: &[&str], value: Value) -> String {
        let tree = path.iter().rev().fold(value, |inner, key| match *key {
            "[]" => json!([inner]),
            "*" => json!({"a": inner}),
            key => json!({key: inner}),
        });
        let problems = ProblemCollector::default();
        SetupDocument::read(tree, &[], &problems);
        problems
            .into_result("test", ())
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    }

    /// Compares the keys and keywords of `node`, and of all below it, with those that the reader
    /// lists in its errors.
    fn compare(node: &Value, path: &[&str], mismatches: &mut Vec<String>) {
        // A reference to a file or variable, and a key set, are read as a whole.
        if node["properties"]["env"].is_object() || node["required"] == json!(["keys"]) {
            return;
        }

        for form in node["anyOf"].as_array().into_iter().flatten() {
            compare(form, path, mismatches);
        }
        for (key, child) in node["properties"].as_object().into_iter().flatten() {
            compare(child, &[path, &[key]].concat(), mismatches);
        }
        for (keyword, key) in [("additionalProperties", "*"), ("items", "[]")] {
            if let Some(child) = node.get(keyword) {
                compare(child, &[path, &[key]].concat(), mismatches);
            }
        }

        let (declared, accepted): (BTreeSet<&str>, _) = match (&node["properties"], &node["enum"]) {
            (Value::Object(keys), _) => (
                keys.keys().map(String::as_str).collect(),
                suggestions(path, json!({"qqqq": 1}), "valid keys here: "),
            ),
            (_, Value::Array(words)) => (
                words.iter().filter_map(Value::as_str).collect(),
                suggestions(path, json!("qqqq"), "expected "),
            ),
            _ => return,
        };
        if !accepted.iter().eq(&declared) {
            mismatches.push(format!(
                "{}: the schema has {declared:?}, but the reader accepts {accepted:?}",
                path.join(".")
            ));
        }
    }

    /// Returns the words after `marker` in the error for a `mistake` that contains `qqqq`.
    fn suggestions(path: &[&str], mistake: Value, marker: &str) -> BTreeSet<String> {
        let errors = errors_at(path, mistake);
        let line = errors.lines().find(|line| line.contains("qqqq"));
        let (_, list) = line
            .and_then(|line| line.split_once(marker))
            .unwrap_or_default();

        list.split([' ', ',', ')', '`', ':'])
            .filter(|word| !["", "one", "of", "or"].contains(word))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn json_schema_has_exactly_the_keys_and_keywords_that_are_read() {
        let file =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/apply.schema.json");
        let schema: Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();

        let mut mismatches = Vec::new();
        compare(&schema, &[], &mut mismatches);
        assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    }

    #[test]
    fn service_accounts_without_entries_are_an_empty_list() {
        let count_rules = |group: Value| {
            let document = SetupDocument::read(
                json!({"groups": {"site": group}}),
                &[],
                &ProblemCollector::default(),
            );
            document.groups[0].service_accounts.as_ref().map(Vec::len)
        };
        assert_eq!(count_rules(json!({"service_accounts": null})), Some(0));
        assert_eq!(count_rules(json!({})), None);
    }

    #[test]
    fn inline_token_is_rejected_without_being_quoted() {
        let errors = errors_at(&["callers", "*", "token"], json!("wrn_secret"));
        assert!(
            errors.contains("expected {file: PATH}") && !errors.contains("secret"),
            "{errors}"
        );
    }
}
