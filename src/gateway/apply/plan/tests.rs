//! Tests of the planner's decisions. `warren-admin` tests how plans are carried out.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use warren_alerting::sender::WebhookSender;
use warren_api::v1::{AppliedChange, ExternalValue};
use warren_core::{
    id::UserId,
    settings::config_reader::{ProblemCollector, parse_yaml},
};
use warren_gateway_config::config::GatewayConfig;
use warren_identity::KeyRing;
use warren_store::{Scope, SetupOwner, UserRecord, UserRole, UserToken};

use super::{CurrentState, GroupSetup, Operation, Planner, SetupPlan, Step};
use crate::{
    conflicts::{Conflicts, Section},
    document::SetupDocument,
    patch::ConfigTree,
};

/// A time in 2030.
const START_S: u64 = 1_900_000_000;
const DAY_S: u64 = 86_400;
/// The port that a request for any free port gets.
const FREE_PORT: u16 = 29_999;
const NONE: [&str; 0] = [];

const DB: &str = "db: {target: 'db:1'}";
const NOTHING: &str = "groups: {}";

/// A gateway's state and settings, with the user and the options of the next run.
struct TestGateway {
    current: CurrentState,
    config: GatewayConfig,
    sender: WebhookSender,
    user: UserRecord,
    owner: Option<&'static str>,
    prune: bool,
    now_s: u64,
}

/// A plan, with its errors as `PATH: MESSAGE`.
struct Outcome {
    plan: SetupPlan,
    problems: Vec<String>,
    conflicts: Vec<String>,
    skipped: BTreeSet<Section>,
}

impl TestGateway {
    /// Creates an empty gateway, at which a global admin applies the file `git`.
    fn new() -> Self {
        let config = GatewayConfig::default();
        let key_ring = KeyRing::generate().unwrap();
        let sender = WebhookSender::new(config.webhooks.clone(), &key_ring, "https://gateway");
        let user = UserRecord {
            id: UserId::from_random(1),
            name: "admin".parse().unwrap(),
            sso_name: None,
            role: UserRole::Admin,
            scope: Scope::All,
            created_s: START_S,
            token: UserToken {
                hash: [1; 32],
                created_s: START_S,
                expires_s: None,
            },
            previous_token: None,
            creator: None,
        };

        Self {
            current: CurrentState::default(),
            config,
            sender,
            user,
            owner: Some("git"),
            prune: false,
            now_s: START_S,
        }
    }

    /// Creates a gateway that has applied `text`.
    fn with(text: &str) -> Self {
        let mut gateway = Self::new();
        gateway.apply(text);
        gateway
    }

    /// Plans a document, which may refer to the variables `TOKEN`, `NEW_TOKEN` and `SECRET`.
    fn plan(&self, text: &str) -> Outcome {
        let values = [
            variable("TOKEN", format!("wrn_{}", "a".repeat(32))),
            variable("NEW_TOKEN", format!("wrn_{}", "b".repeat(32))),
            variable("SECRET", format!("whsec_{}", "A".repeat(32))),
        ];
        let problems = ProblemCollector::default();
        let tree = parse_yaml("test", text).unwrap();
        let document = SetupDocument::read(tree, &values, &problems);

        let conflicts = Conflicts::new(Section::Global);
        let owner = self.owner.map(|name| SetupOwner {
            customer: None,
            name: name.to_owned(),
        });
        let planner = Planner {
            current: &self.current,
            user: &self.user,
            denial_reason: &|_| None,
            config: &self.config,
            sender: &self.sender,
            owner: owner.as_ref(),
            take_over: false,
            prune: self.prune,
            now_s: self.now_s,
            problems: &problems,
            conflicts: &conflicts,
        };
        let plan = planner.plan(&document);

        let error = problems.into_result("test", ()).err();
        let problems = error
            .into_iter()
            .flat_map(|error| error.problems)
            .map(|problem| format!("{}: {}", problem.path, problem.message))
            .collect();
        let found = conflicts.into_found();
        let conflicts = found
            .values()
            .flatten()
            .map(|conflict| format!("{}: {}", conflict.path, conflict.message))
            .collect();

        Outcome {
            plan,
            problems,
            conflicts,
            skipped: found.into_keys().collect(),
        }
    }

    /// Plans a document that must have no errors.
    #[track_caller]
    fn plan_valid(&self, text: &str) -> SetupPlan {
        let outcome = self.plan(text);
        assert_eq!(outcome.problems, NONE, "{text}");
        assert_eq!(outcome.conflicts, NONE, "{text}");
        outcome.plan
    }

    #[track_caller]
    fn apply(&mut self, text: &str) {
        let plan = self.plan_valid(text);
        for step in plan.steps {
            self.carry_out(step.operation);
        }
    }

    /// Supports only the operations that build up a state.
    fn carry_out(&mut self, operation: Operation) {
        let current = &mut self.current;
        match operation {
            Operation::Claim(owner, keys) => {
                let records = keys.into_iter().map(|key| (key, owner.clone()));
                current.owners.extend(records);
            }
            Operation::CreateCustomer(customer) => current.customers.push(customer),
            Operation::CreateGroup(record) => current.groups.push(GroupSetup {
                record,
                config: ConfigTree::new(),
                listen: BTreeMap::new(),
                service_accounts: Vec::new(),
                agent_count: 0,
                is_offline: true,
            }),
            Operation::SetConfig {
                group,
                patch,
                listen,
            } => {
                let mut groups = current.groups.iter_mut();
                let setup = groups.find(|setup| setup.record.id == group.id).unwrap();
                setup.config = patch.apply_to(mem::take(&mut setup.config));

                for (name, mut address) in listen {
                    if address.port() == 0 {
                        address.set_port(FREE_PORT);
                    }
                    setup.listen.insert(name, address);
                }
            }
            Operation::CreateCaller(caller, _) => current.callers.push(caller),
            Operation::CreateUser(user) => current.users.push(user),
            Operation::CreateWebhook(webhook) => current.webhooks.push(webhook),
            other => panic!("the test gateway does not support {}", other.method()),
        }
    }
}

fn variable(name: &str, value: String) -> ExternalValue {
    ExternalValue {
        source: format!("env:{name}"),
        value,
        error: String::new(),
    }
}

/// Returns a document with the group `site` and these resources. More keys can be appended.
fn site(resources: &str) -> String {
    format!("groups:\n  site:\n    resources: {{{resources}}}\n")
}

/// Returns each change as `ACTION KIND NAME`, in order.
fn changes<'a>(steps: impl IntoIterator<Item = &'a Step>) -> Vec<String> {
    let all = steps.into_iter().flat_map(|step| &step.changes);
    all.map(describe_change).collect()
}

fn describe_change(change: &AppliedChange) -> String {
    format!("{:?} {:?} {}", change.action(), change.kind(), change.name).to_lowercase()
}

/// Returns the changes that run even if their customer is skipped.
fn removals(plan: &SetupPlan) -> Vec<String> {
    changes(plan.steps.iter().filter(|step| step.removes_access))
}

/// Returns the diff lines of all changes to the object `name`, in order.
fn diff_of(plan: &SetupPlan, name: &str) -> Vec<String> {
    let all = plan.steps.iter().flat_map(|step| &step.changes);
    all.filter(|change| change.name == name)
        .flat_map(|change| change.diff.clone())
        .collect()
}

/// Returns each claim as `RESOURCE PORT`, followed by `from RESOURCE` if the port is handed over.
fn port_claims(plan: &SetupPlan) -> Vec<String> {
    let mut claims = Vec::new();
    for claim in &plan.ports {
        let resource = &claim.owner.resource;
        let port = claim.address.port();
        claims.push(match &claim.previous_owner {
            Some((_, previous)) => format!("{resource} {port} from {previous}"),
            None => format!("{resource} {port}"),
        });
    }
    claims
}

#[track_caller]
fn assert_reported(errors: &[String], path: &str, text: &str) {
    let prefix = format!("{path}: ");
    let is_reported = errors
        .iter()
        .any(|error| error.starts_with(&prefix) && error.contains(text));
    assert!(is_reported, "no `{text}` at {path} in {errors:#?}");
}

#[test]
fn objects_are_created_in_dependency_order_and_only_once() {
    let document = "
webhooks: {acme/ops: {url: 'https://hooks.example.com/a', secret: {env: SECRET}}}
users: {acme/ann: {role: viewer, token: {env: NEW_TOKEN}}}
callers: {acme/etl: {allow: [site/db], token: {env: TOKEN}}}
groups: {acme/site: {resources: {db: {target: 'db:1', listen: 0}}}}
customers: [acme]
";
    let mut gateway = TestGateway::new();

    let plan = gateway.plan_valid(document);
    assert_eq!(
        changes(&plan.steps),
        [
            "create customer acme",
            "create group acme/site",
            "create resource acme/site/db",
            "create caller acme/etl",
            "create user acme/ann",
            "create webhook acme/ops",
        ]
    );

    gateway.apply(document);
    let again = gateway.plan_valid(document);
    assert!(again.steps.is_empty(), "{:?}", changes(&again.steps));
    assert_eq!(port_claims(&again), NONE);
}

#[test]
fn access_is_removed_first_and_tokens_are_generated_last() {
    let before = site("db: {target: 'db:1'}, web: {target: 'web:1'}")
        + "callers: {etl: {allow: [site/db, site/web]}, old: {allow: [site/db]}}";
    let after = site("api: {target: 'api:1'}, db: {target: 'db:1'}, web: {target: 'web:1'}")
        + "callers: {added: {allow: [site/db]}, etl: {allow: [site/db, site/api]}}";

    let plan = TestGateway::with(&before).plan_valid(&after);

    assert_eq!(
        changes(&plan.steps),
        [
            "delete caller old",
            "update caller etl",
            "create resource site/api",
            "update caller etl",
            "create caller added",
        ]
    );
    assert_eq!(removals(&plan), ["delete caller old", "update caller etl"]);
    assert_eq!(
        diff_of(&plan, "etl"),
        ["- allow site/web", "+ allow site/api"]
    );
}

#[test]
fn prune_removes_only_resources_without_an_owner() {
    let mut gateway = TestGateway::with(&site(DB));
    gateway.owner = None;
    gateway.apply(&site("manual: {target: 'manual:1'}"));
    gateway.owner = Some("other");
    gateway.apply(&site("theirs: {target: 'theirs:1'}"));
    gateway.owner = Some("git");

    let plan = gateway.plan_valid(&site(DB));
    assert_eq!(changes(&plan.steps), NONE);

    gateway.prune = true;
    let plan = gateway.plan_valid(&site(DB));
    assert_eq!(changes(&plan.steps), ["delete resource site/manual"]);
}

#[test]
fn file_adopts_an_existing_resource_but_not_its_group() {
    let mut gateway = TestGateway::new();
    gateway.owner = None;
    gateway.apply(&site(DB));
    gateway.owner = Some("git");

    let plan = gateway.plan_valid(&site(DB));
    assert_eq!(changes(&plan.steps), ["update resource site/db"]);
    assert_eq!(diff_of(&plan, "site/db"), ["+ owner git"]);

    gateway.apply(&site(DB));
    let plan = gateway.plan_valid(NOTHING);
    assert_eq!(changes(&plan.steps), ["delete resource site/db"]);
}

#[test]
fn undeclared_group_with_agents_is_released_instead_of_deleted() {
    let mut gateway = TestGateway::with(&site(DB));

    let plan = gateway.plan_valid(NOTHING);
    assert_eq!(
        changes(&plan.steps),
        ["delete group site", "delete resource site/db"]
    );

    gateway.current.groups[0].agent_count = 1;
    let plan = gateway.plan_valid(NOTHING);
    assert_eq!(
        changes(&plan.steps),
        ["delete resource site/db", "update group site"]
    );
    assert_eq!(diff_of(&plan, "site"), ["- owner git"]);
    assert!(plan.warnings[0].contains("group `site` is no longer declared"));
}

#[test]
fn two_resources_cannot_share_an_address_in_any_notation() {
    let document = "
groups:
  one: {resources: {db: {target: 'db:1', listen: '127.0.0.1:20001'}}}
  two: {resources: {db: {target: 'db:1', listen: '[::ffff:127.0.0.1]:20001'}}}
";

    let outcome = TestGateway::new().plan(document);

    assert_reported(
        &outcome.conflicts,
        "groups.two.resources.db.listen",
        "127.0.0.1:20001 is also used by resource `one/db`",
    );
    assert_eq!(port_claims(&outcome.plan), NONE);
}

#[test]
fn port_of_a_resource_outside_the_file_cannot_be_claimed() {
    let mut gateway = TestGateway::new();
    gateway.owner = None;
    gateway.apply("groups: {other: {resources: {web: {target: 'web:1', listen: 20001}}}}");
    gateway.owner = Some("git");

    let outcome = gateway.plan(&site("db: {target: 'db:1', listen: 20001}"));

    assert_reported(
        &outcome.conflicts,
        "groups.site.resources.db.listen",
        "also used by resource `other/web`",
    );
}

#[test]
fn only_a_global_user_can_swap_the_ports_of_two_resources() {
    let before = "
customers: [acme]
groups:
  acme/site:
    resources: {a: {target: 'a:1', listen: 20001}, b: {target: 'b:1', listen: 20002}}
";
    let after = "
customers: [acme]
groups:
  acme/site:
    resources: {a: {target: 'a:1', listen: 20002}, b: {target: 'b:1', listen: 20001}}
";
    let mut gateway = TestGateway::with(before);

    let plan = gateway.plan_valid(after);
    assert_eq!(port_claims(&plan), ["a 20002 from b", "b 20001 from a"]);

    // Without a handover, the ports are reserved like any others, which fails.
    gateway.user.scope = Scope::Customer(gateway.current.customers[0].clone().into());
    let plan = gateway.plan_valid(after);
    assert_eq!(port_claims(&plan), ["a 20002", "b 20001"]);
}

#[test]
fn named_ports_are_claimed_before_free_ones() {
    let document = site("a: {target: 'a:1', listen: 0}, b: {target: 'b:1', listen: 20001}");

    let plan = TestGateway::new().plan_valid(&document);

    assert_eq!(port_claims(&plan), ["b 20001", "a 0"]);
}

#[test]
fn resource_that_changes_its_type_cannot_keep_its_port() {
    let gateway = TestGateway::with(&site("web: {target: 'web:1', listen: 20001}"));

    let outcome = gateway.plan(&site("web: {type: http, target: 'web:1', listen: 20001}"));
    assert_reported(
        &outcome.conflicts,
        "groups.site.resources.web.listen",
        "retires its address 127.0.0.1:20001",
    );

    let moved = gateway.plan_valid(&site("web: {type: http, target: 'web:1', listen: 0}"));
    assert_eq!(port_claims(&moved), ["web 0"]);

    let closed = gateway.plan_valid(&site("web: {type: http, target: 'web:1'}"));
    let diff = diff_of(&closed, "site/web");
    assert_eq!(diff.last().unwrap(), "- listen 127.0.0.1:20001");
}

#[test]
fn resource_loses_its_token_requirement_only_on_request() {
    let gateway = TestGateway::with(&site("db: {target: 'db:1', callers: token}"));

    let outcome = gateway.plan(&site(DB));
    assert_reported(
        &outcome.conflicts,
        "groups.site.resources.db",
        "would allow connections without a token",
    );

    let plan = gateway.plan_valid(&site("db: {target: 'db:1', callers: open}"));
    assert_eq!(changes(&plan.steps), ["update resource site/db"]);
}

#[test]
fn port_on_the_network_needs_an_access_choice() {
    let gateway = TestGateway::new();

    let outcome = gateway.plan(&site("db: {target: 'db:1', listen: '0.0.0.0:0'}"));
    assert_reported(
        &outcome.conflicts,
        "groups.site.resources.db",
        "without authentication",
    );

    for choice in [
        "callers: open",
        "callers: token",
        "allowed_networks: [192.0.2.0/24]",
    ] {
        let resource = format!("db: {{target: 'db:1', listen: '0.0.0.0:0', {choice}}}");
        gateway.plan_valid(&site(&resource));
    }
}

#[test]
fn token_is_replaced_before_its_caller_gains_access() {
    let before = site(DB) + "callers: {etl: {allow: [site/db], token: {env: TOKEN}}}";
    let after = site(DB) + "callers: {etl: {allow: [site/db, 'site/*'], token: {env: NEW_TOKEN}}}";

    let plan = TestGateway::with(&before).plan_valid(&after);

    assert_eq!(removals(&plan), ["update caller etl"]);
    assert_eq!(diff_of(&plan, "etl"), ["+ new token", "+ allow site/*"]);
}

#[test]
fn token_cannot_have_two_holders() {
    let document = site(DB)
        + "
callers:
  first: {allow: [site/db], token: {env: TOKEN}}
  second: {allow: [site/db], token: {env: TOKEN}}
users:
  ann: {role: viewer, token: {env: TOKEN}}
";

    let outcome = TestGateway::new().plan(&document);

    for path in ["callers.second.token", "users.ann.token"] {
        assert_reported(&outcome.conflicts, path, "has the same token");
    }
}

#[test]
fn only_a_new_token_restarts_the_maximum_lifetime() {
    let document = site(DB) + "callers: {etl: {allow: [site/db], token: {env: TOKEN}}}";
    let mut gateway = TestGateway::new();
    gateway.config.max_caller_lifetime = Some(Duration::from_secs(DAY_S));

    gateway.apply(&document);
    assert_eq!(gateway.current.callers[0].expires_s, Some(START_S + DAY_S));

    gateway.now_s += 60;
    let again = gateway.plan_valid(&document);
    assert_eq!(changes(&again.steps), NONE);

    let rotated = gateway.plan_valid(&document.replace("TOKEN", "NEW_TOKEN"));
    let Operation::UpdateCaller(caller, _) = &rotated.steps[0].operation else {
        panic!("{:?}", changes(&rotated.steps));
    };
    assert_eq!(caller.expires_s, Some(START_S + 60 + DAY_S));
}

#[test]
fn expiration_beyond_the_maximum_lifetime_is_an_error() {
    let document =
        site(DB) + "callers: {etl: {allow: [site/db], expires_at: '2040-01-01T00:00:00Z'}}";
    let mut gateway = TestGateway::new();
    gateway.config.max_caller_lifetime = Some(Duration::from_secs(DAY_S));

    let outcome = gateway.plan(&document);

    assert_reported(
        &outcome.problems,
        "callers.etl.expires_at",
        "must be within 1d",
    );
}

#[test]
fn expired_caller_is_not_created() {
    let document =
        site(DB) + "callers: {etl: {allow: [site/db], expires_at: '2020-01-01T00:00:00Z'}}";

    let plan = TestGateway::with(&site(DB)).plan_valid(&document);

    assert_eq!(changes(&plan.steps), NONE);
}

#[test]
fn user_update_comes_first_only_if_it_removes_access() {
    let gateway = TestGateway::with("users: {ann: {role: operator, token: {env: TOKEN}}}");

    for (settings, removes_access) in [
        ("role: viewer, token: {env: TOKEN}", true),
        ("role: operator, token: {env: NEW_TOKEN}", true),
        (
            "role: operator, token: {env: TOKEN}, expires_at: '2040-01-01T00:00:00Z'",
            true,
        ),
        ("role: admin, token: {env: TOKEN}", false),
    ] {
        let plan = gateway.plan_valid(&format!("users: {{ann: {{{settings}}}}}"));

        assert_eq!(changes(&plan.steps), ["update user ann"], "{settings}");
        assert_eq!(plan.steps[0].removes_access, removes_access, "{settings}");
    }
}

#[test]
fn new_webhook_url_counts_as_a_removal_and_shows_only_its_origin() {
    let document =
        "webhooks: {ops: {url: 'https://old.example.com/private', secret: {env: SECRET}}}";
    let gateway = TestGateway::with(document);

    let moved = gateway.plan_valid(&document.replace("old.", "new."));
    assert_eq!(removals(&moved), ["update webhook ops"]);
    assert_eq!(
        diff_of(&moved, "ops"),
        ["+ new URL at https://new.example.com"]
    );

    let described = gateway.plan_valid(&document.replace("url:", "description: pager, url:"));
    assert_eq!(removals(&described), NONE);
    assert_eq!(diff_of(&described, "ops"), ["+ description pager"]);
}

#[test]
fn skipped_customer_is_left_out_of_steps_claims_and_shared_callers() {
    let document = "
customers: [acme, globex]
groups:
  acme/site: {resources: {db: {target: 'db:1', listen: '0.0.0.0:0'}}}
  globex/site: {resources: {db: {target: 'db:1'}}}
callers: {etl: {allow: [acme/site/db, globex/site/db]}}
";
    let mut gateway = TestGateway::new();

    let outcome = gateway.plan(document);
    let acme = Section::Customer("acme".parse().unwrap());
    assert_eq!(outcome.skipped, BTreeSet::from([acme]));

    for step in outcome.plan.steps {
        if let Some(step) = outcome.plan.sections.narrow(step, &outcome.skipped) {
            gateway.carry_out(step.operation);
        }
    }

    let current = &gateway.current;
    assert_eq!(current.customers.len(), 1);
    assert_eq!(current.groups.len(), 1);
    assert_eq!(current.groups[0].record.label(), "globex/site");
    assert_eq!(current.callers[0].allow.len(), 1);
    assert_eq!(
        current.owners.len(),
        4,
        "globex, its group and resource, and the caller"
    );
}
