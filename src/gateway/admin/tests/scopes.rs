//! Tests of tenant isolation: users with customer or group scope call every method with other tenants' names
//! and IDs.

use prost::Message;
use warren_api::v1::{self, *};
use warren_core::{
    id::{AgentId, CallerId, CustomerId, GroupId, TokenId, UserId},
    secret_policy::SecretPolicy,
};
use warren_proxy::sessions::{Entry, SessionMeters, Wanted};
use warren_store::{Store, UserRole};

use super::{
    doors::By,
    site::{Site, site_public_key},
    world::{Answer, World},
};
use crate::methods::VERBS;

/// The IDs or the names of one tenant's records.
#[derive(Debug, Clone, Default)]
struct Names {
    customer: String,
    group: String,
    agent: String,
    resource: String,
    token: String,
    user: String,
    caller: String,
    session: String,
}

/// A group with one record of each kind.
struct Estate {
    site: Site,
    ids: Names,
    names: Names,
    _session: Entry,
}

impl Estate {
    async fn new(world: &World, customer: &str, group: &str) -> Self {
        let admin = world.admin();
        let (agent, resource, user) =
            (format!("{group}-agent"), format!("{group}-db"), format!("{group}-ann"));
        let site = world.site_of(customer, group, &agent).await;
        let id = site.group.to_string();
        let asked = CreateResourceRequest {
            group: id.clone(),
            name: resource.clone(),
            target: format!("{group}.corp:5432"),
            ..Default::default()
        };
        admin.resources().create(asked).await.unwrap();
        let asked = CreateUserRequest {
            name: user.clone(),
            role: v1::UserRole::Admin.into(),
            group: id.clone(),
            ..Default::default()
        };
        let made = admin.users().create(asked).await.unwrap().into_inner().user.unwrap();
        let called = format!("{group}-etl");
        let allow = vec![format!("{id}/{resource}")];
        let asked = CreateCallerRequest {
            name: called.clone(),
            allow,
            customer: customer.into(),
            ..Default::default()
        };
        let caller = admin.callers().create(asked).await.unwrap().into_inner().caller.unwrap();
        let asked = CreateTokenRequest { group: id.clone(), ..Default::default() };
        let token = admin.tokens().create(asked).await.unwrap().into_inner().info.unwrap().id;
        let asked = GetCustomerRequest { customer: customer.into() };
        let owner = admin.customers().get(asked).await.unwrap().into_inner();

        let wanted = Wanted { group: site.group, resource: resource.parse().unwrap() };
        let meters = SessionMeters::of(group.into());
        let from = "127.0.0.1:9".parse().unwrap();
        let session = world.context.sessions.begin(&wanted, &meters, from, [7; 16]);
        let number = format!("{}@{}", session.id(), world.context.gateway);
        let label = format!("{customer}/{group}");
        Self {
            ids: Names {
                customer: owner.id,
                group: id,
                agent: site.agent.to_string(),
                resource: resource.clone(),
                token: token.clone(),
                user: made.id,
                caller: caller.id,
                session: number.clone(),
            },
            names: Names {
                customer: customer.into(),
                user: format!("{label}/{user}"),
                caller: format!("{customer}/{called}"),
                group: label,
                agent,
                resource,
                token,
                session: number,
            },
            site,
            _session: session,
        }
    }

    /// Returns strings that must never appear in a response to another tenant.
    fn secrets(&self) -> Vec<&str> {
        let Names { group, agent, resource, token, user, caller, .. } = &self.ids;
        let (_, name) = self.names.group.split_once('/').unwrap();
        vec![group, agent, resource, token, user, caller, name]
    }

    /// Dumps everything that the store and the group hold about this tenant.
    async fn kept(&self, store: &Store) -> String {
        let mut tokens = store.tokens().list().await.unwrap();
        tokens.retain(|token| token.group == self.site.group);
        let own = (store.agents().list_in_group(self.site.group).await.unwrap(), tokens);
        let all = (
            store.customers().list().await.unwrap(),
            store.groups().list().await.unwrap(),
            store.listeners().list().await.unwrap(),
        );
        let people = (store.users().list().await.unwrap(), store.callers().list().await.unwrap());
        format!("{own:?}{all:?}{people:?}{:?}", self.site.authors())
    }
}

/// Returns names or IDs of the same form as `names` that do not exist.
fn nothing_like(names: &Names) -> Names {
    let is_id = names.group.starts_with(GroupId::PREFIX);
    let pick = |id: String, name: &str| if is_id { id } else { name.to_owned() };
    Names {
        customer: pick(CustomerId::from_random(99).to_string(), "nowhere"),
        group: pick(GroupId::from_random(99).to_string(), "nowhere/nothing"),
        agent: pick(AgentId::from_random(99).to_string(), "nobody"),
        resource: "nothing".into(),
        token: TokenId::from_random(99).to_string(),
        user: pick(UserId::from_random(99).to_string(), "nowhere/nothing/nobody"),
        caller: pick(CallerId::from_random(99).to_string(), "nowhere/nobody"),
        session: format!("99{}", names.session.trim_start_matches(|c| c != '@')),
    }
}

/// Builds a request for `method` that refers to the records in `names`.
fn request(method: &str, names: &Names) -> Vec<u8> {
    let Names { customer, group, agent, resource, token, user, caller, session } = names.clone();
    match method {
        // A name that is not in use.
        "Customers/Create" => CreateCustomerRequest { name: format!("{customer}-2") }.encode_to_vec(),
        "Customers/List" => ListCustomersRequest::default().encode_to_vec(),
        "Customers/Get" => GetCustomerRequest { customer }.encode_to_vec(),
        "Customers/Delete" => DeleteCustomerRequest { customer }.encode_to_vec(),
        "Groups/Create" => {
            CreateGroupRequest { name: "second".into(), customer: or(customer, "-") }.encode_to_vec()
        }
        "Groups/List" => ListGroupsRequest { customer, ..Default::default() }.encode_to_vec(),
        "Groups/Get" => GetGroupRequest { group }.encode_to_vec(),
        "Groups/Delete" => DeleteGroupRequest { group, force: true }.encode_to_vec(),
        "Groups/GetStatus" => GetGroupStatusRequest { group }.encode_to_vec(),
        "Agents/List" => ListAgentsRequest { group, ..Default::default() }.encode_to_vec(),
        "Agents/Get" => GetAgentRequest { agent }.encode_to_vec(),
        "Agents/SetAdminState" => {
            SetAgentAdminStateRequest { agent, admin_state: AdminState::Draining.into(), force: true }
                .encode_to_vec()
        }
        "Agents/SetWeight" => SetAgentWeightRequest { agent, weight: 7 }.encode_to_vec(),
        "Agents/SetTier" => SetAgentTierRequest { agent, tier: 1 }.encode_to_vec(),
        "Agents/GetLog" => GetAgentLogRequest { agent, ..Default::default() }.encode_to_vec(),
        // Only stop a drill, since starting one on a group's only agent is rejected.
        "Agents/Drill" => DrillAgentRequest { agent, duration: None, disconnect: false }.encode_to_vec(),
        "Agents/Approve" => ApproveAgentRequest { agent }.encode_to_vec(),
        "Agents/Revoke" => RevokeAgentRequest { agent, force: true }.encode_to_vec(),
        "Resources/Create" => {
            let target = "evil.corp:1".into();
            CreateResourceRequest { group, name: "second".into(), target, ..Default::default() }
                .encode_to_vec()
        }
        "Resources/List" => ListResourcesRequest { group, ..Default::default() }.encode_to_vec(),
        "Resources/Get" => GetResourceRequest { group, name: resource }.encode_to_vec(),
        "Resources/Update" => {
            let description = Some("changed".into());
            UpdateResourceRequest { group, name: resource, description, ..Default::default() }.encode_to_vec()
        }
        "Resources/Delete" => {
            DeleteResourceRequest { group, name: resource, expected_revision: None }.encode_to_vec()
        }
        "Resources/Test" => TestResourceRequest { group, name: resource }.encode_to_vec(),
        "Tokens/Create" => CreateTokenRequest { group, ..Default::default() }.encode_to_vec(),
        "Tokens/List" => ListTokensRequest { group, ..Default::default() }.encode_to_vec(),
        "Tokens/Rotate" => RotateTokensRequest { group }.encode_to_vec(),
        "Tokens/Revoke" => RevokeTokenRequest { id: token }.encode_to_vec(),
        "Config/Get" => GetConfigRequest { group, revision: None }.encode_to_vec(),
        "Config/Set" => SetConfigRequest { group, document: "resources: {}".into(), expected_revision: None }
            .encode_to_vec(),
        "Config/GetHistory" => GetConfigHistoryRequest { group, limit: 0 }.encode_to_vec(),
        "Config/Rollback" => {
            RollbackConfigRequest { group, revision: 1, expected_revision: None }.encode_to_vec()
        }
        "Sessions/List" => {
            ListSessionsRequest { group, include_closed: true, ..Default::default() }.encode_to_vec()
        }
        "Sessions/Get" => GetSessionRequest { id: session }.encode_to_vec(),
        "Sessions/Terminate" => TerminateSessionRequest { id: session }.encode_to_vec(),
        "Users/Create" => {
            let (name, role) = ("eve".into(), v1::UserRole::Admin.into());
            CreateUserRequest { name, role, group: or(group, "-"), ..Default::default() }.encode_to_vec()
        }
        "Users/List" => ListUsersRequest::default().encode_to_vec(),
        "Users/Get" => GetUserRequest { user }.encode_to_vec(),
        "Users/Renew" => RenewUserRequest { user, ..Default::default() }.encode_to_vec(),
        "Users/Delete" => DeleteUserRequest { user, revoke_tokens: true }.encode_to_vec(),
        "Users/Whoami" => WhoamiRequest {}.encode_to_vec(),
        "Users/SignOut" => SignOutRequest {}.encode_to_vec(),
        "Callers/Create" => {
            let allow = vec![format!("{group}/{resource}")];
            CreateCallerRequest { name: "eve".into(), allow, ..Default::default() }.encode_to_vec()
        }
        "Callers/List" => ListCallersRequest::default().encode_to_vec(),
        "Callers/Get" => GetCallerRequest { caller }.encode_to_vec(),
        "Callers/Update" => {
            UpdateCallerRequest { caller, allow: vec![format!("{group}/{resource}")] }.encode_to_vec()
        }
        "Callers/Rotate" => RotateCallerRequest { caller, ttl: None }.encode_to_vec(),
        "Callers/Delete" => DeleteCallerRequest { caller }.encode_to_vec(),
        "Secrets/Set" => {
            let policy = SecretPolicy::from_json(br#"{"for":["db:5432"],"use":["database"]}"#).unwrap();
            // Only an agent can detect that the secret was sealed for another group.
            let sealed_value = site_public_key().seal("any/password", b"value", &policy).unwrap();
            SetSecretRequest { group, name: "password".into(), sealed_value }.encode_to_vec()
        }
        "Secrets/List" => ListSecretsRequest { group }.encode_to_vec(),
        "Secrets/Delete" => DeleteSecretRequest { group, name: "password".into() }.encode_to_vec(),
        "Notifications/List" => ListReceiversRequest {}.encode_to_vec(),
        "Notifications/Test" => TestReceiverRequest { receiver: "ops".into() }.encode_to_vec(),
        "Audit/List" => ListAuditRequest { group, ..Default::default() }.encode_to_vec(),
        _ => panic!("add a request for {method} that refers to another tenant's records"),
    }
}

/// Avoids an empty name in fields where it would mean the user's own customer or group.
fn or(text: String, other: &str) -> String {
    if text.is_empty() { other.to_owned() } else { text }
}

async fn user(world: &World, role: UserRole, customer: &str, group: &str) -> String {
    let asked = CreateUserRequest {
        name: role.to_string(),
        role: v1::UserRole::from_str_name(&format!("USER_ROLE_{}", role.as_str().to_uppercase()))
            .unwrap()
            .into(),
        customer: customer.into(),
        group: group.into(),
        ttl: None,
    };
    world.admin().users().create(asked).await.unwrap().into_inner().token
}

#[tokio::test]
async fn scopes_hold_by_grpc() {
    Box::pin(what_is_outside_of_a_scope_does_not_exist_for_its_users(By::Grpc)).await;
}

#[tokio::test]
async fn scopes_hold_by_rest() {
    Box::pin(what_is_outside_of_a_scope_does_not_exist_for_its_users(By::Rest)).await;
}

#[tokio::test]
async fn scopes_hold_in_the_console() {
    Box::pin(what_is_outside_of_a_scope_does_not_exist_for_its_users(By::Console)).await;
}

async fn what_is_outside_of_a_scope_does_not_exist_for_its_users(by: By) {
    let there = World::new().await;
    // A second gateway, which has no tunnels and forwards requests.
    let here = there.beside().await;
    for customer in ["acme", "zulu"] {
        there.admin().customers().create(CreateCustomerRequest { name: customer.into() }).await.unwrap();
    }
    let _own = Estate::new(&there, "acme", "site").await;
    let (sibling, stranger) =
        (Estate::new(&there, "acme", "annex").await, Estate::new(&there, "zulu", "vault").await);
    let mut users = vec![(user(&there, UserRole::Admin, "", "acme/site").await, vec![&sibling, &stranger])];
    for role in UserRole::ALL {
        users.push((user(&there, role, "acme", "").await, vec![&stranger]));
    }
    // Use each token once before the failing requests begin.
    for (token, _) in &users {
        for world in [&there, &here] {
            assert_eq!(by.call(world, token, "Groups/List", Vec::new()).await.reason, "");
        }
    }
    let before = [sibling.kept(&there.context.store).await, stranger.kept(&there.context.store).await];

    // Runs before the names were used in calls, since the audit would then contain them.
    for world in [&there, &here] {
        for ((token, outside), verb) in
            users.iter().flat_map(|user| VERBS.iter().map(move |verb| (user, verb)))
        {
            let all = by.call(world, token, verb.method, request(verb.method, &Names::default())).await;
            for secret in outside.iter().flat_map(|estate| estate.secrets()) {
                assert!(!all.told.contains(secret), "{} leaks `{secret}`: {all:?}", verb.method);
            }
        }
    }
    for world in [&there, &here] {
        for (token, outside) in &users {
            for (estate, verb) in
                outside.iter().flat_map(|estate| VERBS.iter().map(move |verb| (estate, verb)))
            {
                let ask = |names: &Names| by.call(world, token, verb.method, request(verb.method, names));
                for names in [&estate.ids, &estate.names] {
                    let nothing = nothing_like(names);
                    let answer = ask(names).await;
                    let expected = named_as(ask(&nothing).await, &nothing, names);
                    assert_eq!(answer, expected, "{} reveals whether a record exists", verb.method);
                }
            }
        }
    }
    let after = [sibling.kept(&there.context.store).await, stranger.kept(&there.context.store).await];
    assert_eq!(after, before, "nothing was changed");

    // With the same requests, a user without a scope can do everything.
    let ends = |method: &str| method.ends_with("/Delete") || method.ends_with("/Revoke");
    let (last, first): (Vec<&str>, Vec<&str>) =
        VERBS.iter().map(|verb| verb.method).partition(|method| ends(method));
    for method in first.into_iter().chain(last.into_iter().rev()) {
        let done = by.call(&there, there.admin_token(), method, request(method, &stranger.names)).await;
        // Expected errors: the customer still has a group, the agent needs no approval, no agent carries the
        // session, and no receiver is configured.
        assert!(
            ["", "customer_in_use", "not_pending_approval", "unknown_session", "unknown_receiver"]
                .contains(&&*done.reason),
            "{method}: {done:?}"
        );
    }
}

/// Rewrites a response as if the request had contained the `other` names.
fn named_as(answer: Answer, typed: &Names, other: &Names) -> Answer {
    let pairs = [
        (&typed.user, &other.user),
        (&typed.caller, &other.caller),
        (&typed.group, &other.group),
        (&typed.customer, &other.customer),
        (&typed.agent, &other.agent),
        (&typed.token, &other.token),
        (&typed.session, &other.session),
    ];
    let told = pairs.iter().fold(answer.told, |told, (typed, other)| told.replace(*typed, other));
    Answer { told, ..answer }
}
