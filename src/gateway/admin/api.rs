//! The operations that the gRPC services share, restricted to the scope of one user.

use std::sync::{Arc, OnceLock};

use tonic::{Request, Status};
use warren_alerting::{Receivers, sender::WebhookSender};
use warren_control::runtime::Control;
use warren_core::id::GatewayId;
use warren_fleet::{client::info::ClientInfo, peering::PeerGateways, registry::Registry};
use warren_gateway_config::{config::GatewayConfig, setup::Ca};
use warren_identity::KeyRing;
use warren_ports::Ingress;
use warren_problem::missing_address_error;
use warren_store::{UserRecord, audit_writer::AuditRecorder};

use crate::{
    audit::{OUTCOME_OK, user_entry},
    auth::Actor,
    context::AdminContext,
    dry_run,
    keyed_change::{ChangeKind, KeyedChange},
    limits::request_account::RequestAccount,
    method_table::MethodSpec,
    timeouts::MethodTimeouts,
};
use fanout::FanoutContext;
use scoped_store::ScopedStore;

pub(crate) mod config_editor;
pub(crate) mod fanout;
pub(crate) mod group_agent_status;
pub(crate) mod group_summary;
mod lookup;
pub(crate) mod owner_warning;
pub(crate) mod pagination;
mod quotas;
pub(crate) mod resource_metadata;
pub(crate) mod revoke_issued_credentials;
pub(crate) mod scoped_store;
pub(crate) mod scoped_traffic;

/// The admin API as seen by one user, for one request.
#[derive(Debug, Clone)]
pub(crate) struct ScopedApi {
    /// The user who makes the request.
    pub(crate) user: UserRecord,
    pub(crate) context: GatewayHandles,
    pub(crate) store: ScopedStore,
    /// Collects details for the request's audit entry.
    pub(crate) audit: AuditRecorder,
    /// The warning that goes with the response to a successful change.
    pub(crate) warning: Arc<OnceLock<String>>,
    /// Set if the request may query peer gateways.
    pub(crate) fanout: Option<FanoutContext>,
    /// What the request's CPU time is charged to.
    pub(crate) account: RequestAccount,
    /// Set if the request has an idempotency key.
    pub(crate) keyed: Option<KeyedChange>,
    /// See [`crate::dry_run`].
    pub(crate) is_dry_run: bool,
}

/// The gateway components that handlers may use directly. The store and the session log are missing
/// on purpose: they are reachable only through [`ScopedStore`].
#[derive(Debug, Clone)]
pub(crate) struct GatewayHandles {
    pub(crate) registry: Registry,
    pub(crate) ingress: Arc<Ingress>,
    pub(crate) control: Control,
    pub(crate) peers: PeerGateways,
    pub(crate) gateway: GatewayId,
    pub(crate) ca: Ca,
    pub(crate) key_ring: Arc<KeyRing>,
    pub(crate) config: Arc<GatewayConfig>,
    pub(crate) receivers: Receivers,
    pub(crate) webhooks: WebhookSender,
    pub(crate) timeouts: MethodTimeouts,
}

impl ScopedApi {
    /// Returns the API for work that no client has requested, or that changes nothing.
    pub(crate) fn new(context: &AdminContext, user: &UserRecord) -> Self {
        let AdminContext {
            registry,
            ingress,
            control,
            peers,
            gateway,
            ca,
            key_ring,
            config,
            receivers,
            webhooks,
            ..
        } = context.clone();
        Self {
            user: user.clone(),
            context: GatewayHandles {
                registry,
                ingress,
                control,
                peers,
                gateway,
                ca,
                key_ring,
                config,
                receivers,
                webhooks,
                timeouts: MethodTimeouts::DEFAULT,
            },
            store: ScopedStore::new(context, user.scope.clone()),
            audit: AuditRecorder::default(),
            warning: Arc::default(),
            fanout: None,
            account: RequestAccount::default(),
            keyed: None,
            is_dry_run: false,
        }
    }

    /// Returns the API for a request that the auth middleware has passed.
    pub(crate) fn for_request<T>(
        context: &AdminContext,
        request: &Request<T>,
    ) -> Result<Self, Status> {
        let Actor(user) = Actor::from_request(request)?;
        let extensions = request.extensions();
        let client = extensions
            .get::<ClientInfo>()
            .ok_or_else(missing_address_error)?;
        let keyed = KeyedChange::from_request(request, user.id);
        let is_dry_run = dry_run::is_requested(request)?;

        let api = Self::new(context, &user);
        let store = api.store.map(|store| {
            let mut store = store.for_client(client.address);
            if let Some(tenant) = user.scope.tenant() {
                store = store.charged_to(tenant);
            }
            if let Some(keyed) = &keyed {
                store = store.claiming(&keyed.claim);
            }
            if extensions
                .get::<MethodSpec>()
                .is_some_and(|spec| spec.removes_access)
            {
                store = store.removing_access();
            }
            if is_dry_run {
                store = store.dry_run();
            }
            store
        });

        Ok(Self {
            store,
            fanout: extensions.get().cloned(),
            account: RequestAccount::of(extensions),
            keyed,
            is_dry_run,
            ..api
        })
    }

    /// Returns the API for one action of the request, which has its own audit entry and quota
    /// checks. Run the action with `ApiState::run_audited`.
    pub(crate) fn for_action(&self, action: &str, subject: &str) -> Self {
        let audit = AuditRecorder::new(user_entry(&self.user, action, subject, OUTCOME_OK));
        let store = self.store.map(|store| match self.user.scope.tenant() {
            Some(tenant) => store.recorded_by(&audit).charged_to(tenant),
            None => store.recorded_by(&audit),
        });

        Self {
            store,
            audit,
            warning: Arc::default(),
            ..self.clone()
        }
    }

    /// Makes the request's next commit save `message` as its response, if it has an idempotency key.
    /// Every response with a new secret needs this, because nobody can read the secret later.
    pub(crate) fn stage_response(&self, message: &impl prost::Message, kind: ChangeKind) {
        if let Some(keyed) = &self.keyed {
            keyed.stage_response(message, kind);
        }
    }
}
