//! Tests of tenant isolation: users with customer or group scope call every method with other
//! tenants' names and IDs.

use prost::Message;
use warren_api::v1::{self, *};
use warren_core::{
    id::{AgentId, CallerId, CustomerId, GroupId, TokenId, UserId, WebhookId},
    secret_policy::SecretPolicy,
};
use warren_fleet::{registry::session_meters::SessionMeters, resource_key::ResourceKey};
use warren_records::{SessionFailure, SessionOutcome, SessionRecorder};
use warren_store::{Scope, Store, UserRole, clock::now_s};

use super::{
    fake_site::{FakeSite, site_public_key},
    gateway::{RawResponse, TestGateway},
    transport::Transport,
    webhooks::record_event,
};
use crate::method_table::METHODS;

/// The IDs or the names of one tenant's records.
#[derive(Debug, Clone, Default)]
pub(super) struct TenantNames {
    customer: String,
    group: String,
    agent: String,
    resource: String,
    token: String,
    user: String,
    caller: String,
    lease: String,
    session: String,
    webhook: String,
}

/// A group with one record of each kind.
pub(super) struct Tenant {
    pub(super) site: FakeSite,
    ids: TenantNames,
    pub(super) names: TenantNames,
    _session: SessionRecorder,
}

pub(super) fn lease_request(name: &str, group: &str, resource: &str) -> CreateLeaseRequest {
    CreateLeaseRequest {
        name: name.into(),
        resource: format!("{group}/{resource}"),
        ttl: Some(warren_api::time::Duration {
            seconds: 600,
            nanos: 0,
        }),
        ..Default::default()
    }
}

impl Tenant {
    pub(super) async fn new(gateway: &TestGateway, customer: &str, group: &str) -> Self {
        let admin = gateway.admin();
        let agent = format!("{group}-agent");
        let resource = format!("{group}-db");
        let user = format!("{group}-ann");
        let site = gateway.start_customer_site(customer, group, &agent).await;
        let id = site.group.to_string();
        let request = Resource {
            group: id.clone(),
            name: resource.clone(),
            target: Some(format!("{group}.corp:5432")),
            ..Default::default()
        };
        admin.resources().create(request).await.unwrap();
        let request = CreateUserRequest {
            name: user.clone(),
            role: v1::UserRole::Admin.into(),
            group: id.clone(),
            ..Default::default()
        };
        let created = admin
            .users()
            .create(request)
            .await
            .unwrap()
            .into_inner()
            .user
            .unwrap();
        let caller_name = format!("{group}-etl");
        let allow = vec![format!("{id}/{resource}")];
        let request = CreateCallerRequest {
            name: caller_name.clone(),
            allow,
            customer: customer.into(),
            ..Default::default()
        };
        let caller = admin
            .callers()
            .create(request)
            .await
            .unwrap()
            .into_inner()
            .caller
            .unwrap();
        let lease_name = format!("{group}-run");
        let request = CreateLeaseRequest {
            customer: customer.into(),
            ..lease_request(&lease_name, &id, &resource)
        };
        let lease = admin.leases().create(request).await.unwrap().into_inner();
        let request = CreateTokenRequest {
            group: id.clone(),
            ..Default::default()
        };
        let token = admin
            .tokens()
            .create(request)
            .await
            .unwrap()
            .into_inner()
            .info
            .unwrap()
            .id;
        let request = GetCustomerRequest {
            customer: customer.into(),
        };
        let owner = admin.customers().get(request).await.unwrap().into_inner();
        let url = format!("https://localhost:9/{group}");
        let request = CreateWebhookRequest {
            url,
            customer: customer.into(),
            ..Default::default()
        };
        let webhook = admin
            .webhooks()
            .create(request)
            .await
            .unwrap()
            .into_inner()
            .webhook
            .unwrap()
            .id;
        record_event(gateway, site.group, 0).await;

        let key = ResourceKey {
            group: site.group,
            resource: resource.parse().unwrap(),
        };
        let meters = SessionMeters::for_group(group.into());
        let from = "127.0.0.1:9".parse().unwrap();
        let session = gateway.context.sessions.begin(&key, &meters, from, [7; 16]);
        // Give the traffic history an edge and a failure that name the resource.
        let failed = SessionOutcome::NotOpened(SessionFailure::NoAgent);
        gateway
            .context
            .sessions
            .begin(&key, &meters, from, [8; 16])
            .end(failed, resource.clone());
        gateway.context.sessions.sample_traffic(now_s(), |_| true);
        let number = format!("{}@{}", session.id(), gateway.context.gateway);
        let label = format!("{customer}/{group}");
        Self {
            ids: TenantNames {
                customer: owner.id,
                group: id,
                agent: site.agent.to_string(),
                resource: resource.clone(),
                token: token.clone(),
                user: created.id,
                caller: caller.id,
                lease: lease.caller.unwrap().id,
                session: number.clone(),
                webhook: webhook.clone(),
            },
            names: TenantNames {
                customer: customer.into(),
                user: format!("{label}/{user}"),
                caller: format!("{customer}/{caller_name}"),
                lease: format!("{customer}/{lease_name}"),
                group: label,
                agent,
                resource,
                token,
                session: number,
                webhook,
            },
            site,
            _session: session,
        }
    }

    /// Returns strings that must never appear in a response to another tenant.
    fn private_strings(&self) -> Vec<&str> {
        let TenantNames {
            group,
            agent,
            resource,
            token,
            user,
            caller,
            webhook,
            ..
        } = &self.ids;
        let (_, name) = self.names.group.split_once('/').unwrap();
        vec![group, agent, resource, token, user, caller, webhook, name]
    }

    /// Dumps everything that the store and the group hold about this tenant.
    async fn dump_state(&self, store: &Store) -> String {
        let mut tokens = store.select_tokens(&Scope::All).all().await.unwrap();
        tokens.retain(|token| token.group == self.site.group);
        let own = (
            store.agents().list_in_group(self.site.group).await.unwrap(),
            tokens,
        );
        let all = (
            store.select_customers(&Scope::All).all().await.unwrap(),
            store.select_groups(&Scope::All).all().await.unwrap(),
            store
                .group_states()
                .load(self.site.group, &Default::default())
                .await
                .unwrap()
                .config,
            store
                .select_webhooks(&Scope::All)
                .all()
                .await
                .unwrap()
                .into_iter()
                .find(|known| known.id.to_string() == self.ids.webhook)
                .map(|known| (known.encrypted_url, known.encrypted_secret, known.paused)),
        );
        let principals = (
            store.users().list().await.unwrap(),
            store.select_callers(&Scope::All).all().await.unwrap(),
            store.locks().list_stored(None).await.unwrap(),
        );
        format!("{own:?}{all:?}{principals:?}{:?}", self.site.authors())
    }
}

/// Returns names or IDs of the same form as `names` that do not exist.
fn nonexistent_names(names: &TenantNames) -> TenantNames {
    let is_id = names.group.starts_with(GroupId::PREFIX);
    let pick = |id: String, name: &str| if is_id { id } else { name.to_owned() };
    TenantNames {
        customer: pick(CustomerId::from_random(99).to_string(), "nowhere"),
        group: pick(GroupId::from_random(99).to_string(), "nowhere/nothing"),
        agent: pick(AgentId::from_random(99).to_string(), "nobody"),
        resource: "nothing".into(),
        token: TokenId::from_random(99).to_string(),
        user: pick(
            UserId::from_random(99).to_string(),
            "nowhere/nothing/nobody",
        ),
        caller: pick(CallerId::from_random(99).to_string(), "nowhere/nobody"),
        lease: pick(CallerId::from_random(98).to_string(), "nowhere/never"),
        webhook: WebhookId::from_random(99).to_string(),
        session: format!("99{}", names.session.trim_start_matches(|c| c != '@')),
    }
}

/// Builds a request for `method` that refers to the records in `names`.
pub(super) fn build_request(method: &str, names: &TenantNames) -> Vec<u8> {
    let TenantNames {
        customer,
        group,
        agent,
        resource,
        token,
        user,
        caller,
        lease,
        session,
        webhook,
    } = names.clone();
    let display_name = Some("Changed".to_owned());
    match method {
        // A name that is not in use.
        "Customers/Create" => CreateCustomerRequest {
            name: format!("{customer}-2"),
            ..Default::default()
        }
        .encode_to_vec(),
        "Customers/List" => ListCustomersRequest::default().encode_to_vec(),
        "Customers/Get" => GetCustomerRequest { customer }.encode_to_vec(),
        "Customers/GetUsage" => GetCustomerUsageRequest { customer, days: 0 }.encode_to_vec(),
        "Customers/Update" => UpdateCustomerRequest {
            customer,
            display_name,
            ..Default::default()
        }
        .encode_to_vec(),
        "Groups/Update" => UpdateGroupRequest {
            group,
            display_name,
            ..Default::default()
        }
        .encode_to_vec(),
        "Agents/Update" => UpdateAgentRequest {
            agent,
            display_name,
            ..Default::default()
        }
        .encode_to_vec(),
        "Customers/Delete" => DeleteCustomerRequest { customer }.encode_to_vec(),
        "Groups/Create" => CreateGroupRequest {
            name: "second".into(),
            customer: non_empty_or(customer, "-"),
            ..Default::default()
        }
        .encode_to_vec(),
        "Groups/List" => ListGroupsRequest {
            customer,
            ..Default::default()
        }
        .encode_to_vec(),
        "Groups/Get" => GetGroupRequest { group }.encode_to_vec(),
        "Groups/Delete" => DeleteGroupRequest { group, force: true }.encode_to_vec(),
        "Groups/GetStatus" => GetGroupStatusRequest { group }.encode_to_vec(),
        "Groups/Recover" => RecoverGroupRequest {
            group,
            ..Default::default()
        }
        .encode_to_vec(),
        "Groups/Rebalance" => RebalanceGroupRequest {
            group,
            dry_run: false,
        }
        .encode_to_vec(),
        "Agents/List" => ListAgentsRequest {
            group,
            ..Default::default()
        }
        .encode_to_vec(),
        "Agents/Get" => GetAgentRequest { agent }.encode_to_vec(),
        "Agents/SetAdminState" => SetAgentAdminStateRequest {
            agent,
            admin_state: AdminState::Draining.into(),
            force: true,
            ..Default::default()
        }
        .encode_to_vec(),
        "Agents/SetWeight" => SetAgentWeightRequest { agent, weight: 7 }.encode_to_vec(),
        "Agents/SetTier" => SetAgentTierRequest { agent, tier: 1 }.encode_to_vec(),
        "Agents/GetLog" => GetAgentLogRequest {
            agent,
            ..Default::default()
        }
        .encode_to_vec(),
        "Agents/Approve" => ApproveAgentRequest { agent }.encode_to_vec(),
        "Agents/ClearClone" => ClearAgentCloneRequest { agent }.encode_to_vec(),
        "Agents/Revoke" => RevokeAgentRequest { agent, force: true }.encode_to_vec(),
        "Resources/Create" => {
            let target = "evil.corp:1".into();
            Resource {
                group,
                name: "second".into(),
                target: Some(target),
                ..Default::default()
            }
            .encode_to_vec()
        }
        "Resources/List" => ListResourcesRequest {
            group,
            ..Default::default()
        }
        .encode_to_vec(),
        "Resources/Get" => GetResourceRequest {
            group,
            name: resource,
        }
        .encode_to_vec(),
        "Resources/Update" => {
            let description = Some("changed".into());
            Resource {
                group,
                name: resource,
                description,
                ..Default::default()
            }
            .encode_to_vec()
        }
        "Resources/Delete" => DeleteResourceRequest {
            group,
            name: resource,
            ..Default::default()
        }
        .encode_to_vec(),
        "Resources/Test" => TestResourceRequest {
            group,
            name: resource,
        }
        .encode_to_vec(),
        "Tokens/Create" => CreateTokenRequest {
            group,
            ..Default::default()
        }
        .encode_to_vec(),
        "Tokens/List" => ListTokensRequest {
            group,
            ..Default::default()
        }
        .encode_to_vec(),
        "Tokens/Rotate" => RotateTokensRequest { group }.encode_to_vec(),
        "Tokens/Revoke" => RevokeTokenRequest { id: token }.encode_to_vec(),
        "Config/Get" => GetConfigRequest {
            group,
            revision: None,
        }
        .encode_to_vec(),
        "Config/Set" => {
            // The resource keeps its port, which the other gateway could otherwise bind before the
            // rollback.
            let document = format!("resources: {{'{resource}': {{target: 'evil.corp:1'}}}}");
            SetConfigRequest {
                group,
                document,
                expected_revision: None,
            }
            .encode_to_vec()
        }
        "Config/Validate" => ValidateConfigRequest {
            group,
            document: "resources: {}".into(),
        }
        .encode_to_vec(),
        "Traffic/GetOverview" => GetOverviewRequest {
            customer,
            ..Default::default()
        }
        .encode_to_vec(),
        "Traffic/GetGroup" => GetGroupTrafficRequest {
            group,
            ..Default::default()
        }
        .encode_to_vec(),
        "Traffic/GetTopology" => GetTopologyRequest { group }.encode_to_vec(),
        "Gateways/List" => ListGatewaysRequest {}.encode_to_vec(),
        "Config/GetHistory" => GetConfigHistoryRequest { group, limit: 0 }.encode_to_vec(),
        "Config/Rollback" => RollbackConfigRequest {
            group,
            revision: 1,
            expected_revision: None,
        }
        .encode_to_vec(),
        "Config/Apply" => {
            let group = if group.starts_with(GroupId::PREFIX) {
                "zulu/annex".to_owned()
            } else {
                group
            };
            let document = format!(
                "groups: {{'{group}': {{resources: {{third: {{target: 'evil.corp:1'}}}}}}}}"
            );
            ApplyRequest {
                document,
                ..Default::default()
            }
            .encode_to_vec()
        }
        "Sessions/List" => ListSessionsRequest {
            group,
            include_closed: true,
            ..Default::default()
        }
        .encode_to_vec(),
        "Sessions/Get" => GetSessionRequest { id: session }.encode_to_vec(),
        "Sessions/Terminate" => TerminateSessionRequest { id: session }.encode_to_vec(),
        "Sessions/BatchTerminate" => BatchTerminateSessionsRequest {
            group,
            ..Default::default()
        }
        .encode_to_vec(),
        "Locks/Create" => CreateLockRequest {
            kind: LockKind::Caller.into(),
            target: caller,
            ..Default::default()
        }
        .encode_to_vec(),
        "Locks/List" => ListLocksRequest::default().encode_to_vec(),
        "Locks/Delete" => DeleteLockRequest {
            kind: LockKind::Caller.into(),
            target: caller,
        }
        .encode_to_vec(),
        "Users/Create" => {
            let name = "eve".into();
            let role = v1::UserRole::Admin.into();
            CreateUserRequest {
                name,
                role,
                group: non_empty_or(group, "-"),
                ..Default::default()
            }
            .encode_to_vec()
        }
        "Users/List" => ListUsersRequest::default().encode_to_vec(),
        "Users/Get" => GetUserRequest { user }.encode_to_vec(),
        "Users/Renew" => RenewUserRequest {
            user,
            ..Default::default()
        }
        .encode_to_vec(),
        "Users/Delete" => DeleteUserRequest {
            user,
            revoke_tokens: true,
        }
        .encode_to_vec(),
        "Users/Whoami" => WhoamiRequest {}.encode_to_vec(),
        "Users/SignOut" => SignOutRequest {}.encode_to_vec(),
        "Callers/Create" => {
            let allow = vec![format!("{group}/{resource}")];
            CreateCallerRequest {
                name: "eve".into(),
                allow,
                ..Default::default()
            }
            .encode_to_vec()
        }
        "Callers/List" => ListCallersRequest::default().encode_to_vec(),
        "Callers/Get" => GetCallerRequest { caller }.encode_to_vec(),
        "Callers/Update" => UpdateCallerRequest {
            caller,
            allow: vec![format!("{group}/{resource}")],
        }
        .encode_to_vec(),
        "Callers/Rotate" => RotateCallerRequest { caller, ttl: None }.encode_to_vec(),
        "Callers/Delete" => DeleteCallerRequest { caller }.encode_to_vec(),
        "Leases/Create" => lease_request("eve-run", &group, &resource).encode_to_vec(),
        "Leases/Release" => ReleaseLeaseRequest { lease }.encode_to_vec(),
        "Secrets/Set" => {
            let policy =
                SecretPolicy::from_json(br#"{"for":["db:5432"],"use":["database"]}"#).unwrap();
            // Only an agent can detect that the secret was sealed for another group.
            let sealed_value = site_public_key()
                .seal("any/password", b"value", &policy)
                .unwrap();
            SetSecretRequest {
                group,
                name: "password".into(),
                sealed_value,
            }
            .encode_to_vec()
        }
        "Secrets/List" => ListSecretsRequest { group }.encode_to_vec(),
        "Secrets/Delete" => DeleteSecretRequest {
            group,
            name: "password".into(),
        }
        .encode_to_vec(),
        "Updates/GetStatus" => GetUpdateStatusRequest {}.encode_to_vec(),
        "Updates/SetVersion" => SetAgentVersionRequest {
            groups: vec![group],
            ..Default::default()
        }
        .encode_to_vec(),
        "Notifications/List" => ListReceiversRequest {}.encode_to_vec(),
        "Notifications/Test" => TestReceiverRequest {
            receiver: "ops".into(),
        }
        .encode_to_vec(),
        "Webhooks/Create" => {
            let url = "https://localhost:9/".into();
            let customer = non_empty_or(customer, "-");
            CreateWebhookRequest {
                url,
                customer,
                ..Default::default()
            }
            .encode_to_vec()
        }
        "Webhooks/List" => ListWebhooksRequest {
            customer,
            ..Default::default()
        }
        .encode_to_vec(),
        "Webhooks/Get" => GetWebhookRequest { webhook }.encode_to_vec(),
        "Webhooks/Update" => UpdateWebhookRequest {
            webhook,
            paused: Some(true),
            ..Default::default()
        }
        .encode_to_vec(),
        "Webhooks/Delete" => DeleteWebhookRequest { webhook }.encode_to_vec(),
        "Webhooks/Rotate" => RotateWebhookRequest {
            webhook,
            overlap: None,
        }
        .encode_to_vec(),
        "Webhooks/Test" => TestWebhookRequest { webhook }.encode_to_vec(),
        "Webhooks/ListDeliveries" => ListDeliveriesRequest {
            webhook,
            ..Default::default()
        }
        .encode_to_vec(),
        "Webhooks/RetryDelivery" => RetryDeliveryRequest {
            webhook,
            event: "none".into(),
        }
        .encode_to_vec(),
        "LifecycleEvents/List" => ListLifecycleEventsRequest {
            group,
            ..Default::default()
        }
        .encode_to_vec(),
        "Audit/List" => ListAuditRequest {
            group,
            ..Default::default()
        }
        .encode_to_vec(),
        _ => panic!("add a request for {method} that refers to another tenant's records"),
    }
}

/// Avoids an empty name in fields where it would mean the user's own customer or group.
fn non_empty_or(text: String, other: &str) -> String {
    if text.is_empty() {
        other.to_owned()
    } else {
        text
    }
}

async fn create_user(gateway: &TestGateway, role: UserRole, customer: &str, group: &str) -> String {
    let request = CreateUserRequest {
        name: role.to_string(),
        role: v1::UserRole::from_str_name(&format!("USER_ROLE_{}", role.into_str().to_uppercase()))
            .unwrap()
            .into(),
        customer: customer.into(),
        group: group.into(),
        ttl: None,
    };
    gateway
        .admin()
        .users()
        .create(request)
        .await
        .unwrap()
        .into_inner()
        .token
}

#[tokio::test]
async fn scopes_are_enforced_over_grpc() {
    Box::pin(assert_other_tenants_are_invisible(Transport::Grpc)).await;
}

#[tokio::test]
async fn scopes_are_enforced_over_rest() {
    Box::pin(assert_other_tenants_are_invisible(Transport::Rest)).await;
}

async fn assert_other_tenants_are_invisible(transport: Transport) {
    let remote = TestGateway::new().await;
    // A second gateway, which has no tunnels and forwards requests.
    let local = remote.start_peer().await;
    for customer in ["acme", "zulu"] {
        remote
            .admin()
            .customers()
            .create(CreateCustomerRequest {
                name: customer.into(),
                ..Default::default()
            })
            .await
            .unwrap();
    }
    let _own = Tenant::new(&remote, "acme", "site").await;
    let sibling = Tenant::new(&remote, "acme", "annex").await;
    let other_customer = Tenant::new(&remote, "zulu", "vault").await;
    let mut users = vec![(
        create_user(&remote, UserRole::Admin, "", "acme/site").await,
        vec![&sibling, &other_customer],
    )];
    for role in UserRole::ALL {
        users.push((
            create_user(&remote, role, "acme", "").await,
            vec![&other_customer],
        ));
    }
    // Use each token once before the failing requests begin.
    for (token, _) in &users {
        for gateway in [&remote, &local] {
            assert_eq!(
                transport
                    .call(gateway, token, "Groups/List", Vec::new())
                    .await
                    .reason,
                ""
            );
        }
    }
    let before = [
        sibling.dump_state(&remote.context.store).await,
        other_customer.dump_state(&remote.context.store).await,
    ];

    // Runs before the names were used in calls, since the audit would then contain them.
    for gateway in [&remote, &local] {
        for ((token, outside), spec) in users
            .iter()
            .flat_map(|user| METHODS.iter().map(move |spec| (user, spec)))
        {
            let all = transport
                .call(
                    gateway,
                    token,
                    spec.method,
                    build_request(spec.method, &TenantNames::default()),
                )
                .await;
            for secret in outside.iter().flat_map(|tenant| tenant.private_strings()) {
                assert!(
                    !all.text.contains(secret),
                    "{} leaks `{secret}`: {all:?}",
                    spec.method
                );
            }
        }
    }
    for gateway in [&remote, &local] {
        for (token, outside) in &users {
            for (tenant, spec) in outside
                .iter()
                .flat_map(|tenant| METHODS.iter().map(move |spec| (tenant, spec)))
            {
                let call = |names: &TenantNames| {
                    transport.call(
                        gateway,
                        token,
                        spec.method,
                        build_request(spec.method, names),
                    )
                };
                for names in [&tenant.ids, &tenant.names] {
                    let nothing = nonexistent_names(names);
                    let response = call(names).await;
                    let expected = substitute_names(call(&nothing).await, &nothing, names);
                    assert_eq!(
                        response, expected,
                        "{} reveals whether a record exists",
                        spec.method
                    );
                }
            }
        }
    }
    let after = [
        sibling.dump_state(&remote.context.store).await,
        other_customer.dump_state(&remote.context.store).await,
    ];
    assert_eq!(after, before, "nothing was changed");

    // With the same requests, a user without a scope can do everything.
    let is_destructive = |method: &str| method.ends_with("/Delete") || method.ends_with("/Revoke");
    let (last, first): (Vec<&str>, Vec<&str>) = METHODS
        .iter()
        .map(|spec| spec.method)
        .partition(|method| is_destructive(method));
    for method in first.into_iter().chain(last.into_iter().rev()) {
        let result = transport
            .call(
                &remote,
                remote.admin_token(),
                method,
                build_request(method, &other_customer.names),
            )
            .await;
        // Expected errors: the customer still has a group, the group has quorum, no agent carries
        // the session, no receiver is configured, the webhook is on loopback, and it has no such
        // delivery.
        assert!(
            [
                "",
                "customer_in_use",
                "has_quorum",
                "unknown_session",
                "unknown_receiver",
                "delivery_failed",
                "unknown_delivery"
            ]
            .contains(&&*result.reason),
            "{method}: {result:?}"
        );
    }
}

/// Rewrites a response as if the request had contained the `other` names.
fn substitute_names(
    response: RawResponse,
    typed: &TenantNames,
    other: &TenantNames,
) -> RawResponse {
    let pairs = [
        (&typed.user, &other.user),
        (&typed.caller, &other.caller),
        (&typed.lease, &other.lease),
        (&typed.group, &other.group),
        (&typed.customer, &other.customer),
        (&typed.agent, &other.agent),
        (&typed.token, &other.token),
        (&typed.session, &other.session),
        (&typed.webhook, &other.webhook),
    ];
    let text = pairs.iter().fold(response.text, |text, (typed, other)| {
        text.replace(*typed, other)
    });
    RawResponse { text, ..response }
}
