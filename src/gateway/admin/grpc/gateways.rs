//! The `Gateways` service: lists the gateways that share the store.

use std::collections::BTreeMap;

use tonic::{Request, Response};
use warren_api::{
    convert::{self, string_or_empty},
    time,
    v1::{
        Gateway, GatewayState, ListGatewaysRequest, ListGatewaysResponse, ServiceState, Severity,
        gateways_server::Gateways,
    },
};
use warren_core::{
    condition::{Condition, ConditionKind, ConditionSet},
    status::assess_deployment,
};
use warren_problem::{Problem, RpcResult};
use warren_store::{GatewayRecord, clock::now_s};

use super::AdminServices;
use crate::api::{ScopedApi, fanout::PeerFailures};

impl Gateways for AdminServices {
    async fn list(&self, request: Request<ListGatewaysRequest>) -> RpcResult<ListGatewaysResponse> {
        let api = self.scoped_api(&request)?;

        let mut gateways = BTreeMap::from([(api.context.gateway, describe_own_gateway(&api))]);
        if let Some(fanout) = &api.fanout {
            let failures = api
                .query_all_peers(
                    fanout,
                    request.get_ref(),
                    |id, response: ListGatewaysResponse| {
                        if let Some(mut peer) = response
                            .gateways
                            .into_iter()
                            .find(|gateway| gateway.current)
                        {
                            peer.current = false;
                            gateways.insert(id, peer);
                        }
                    },
                )
                .await?;

            for record in api.store.gateways().await.map_err(Problem::from)? {
                gateways
                    .entry(record.id)
                    .or_insert_with(|| describe_silent_gateway(record, &failures));
            }
        }

        let conditions: Vec<_> = gateways.values().map(known_conditions).collect();
        let reason = assess_deployment(&conditions);
        Ok(Response::new(ListGatewaysResponse {
            state: ServiceState::from(reason.state()).into(),
            severity: Severity::from(reason.severity()).into(),
            message: reason.to_string(),
            gateways: gateways.into_values().collect(),
        }))
    }
}

/// Returns a gateway's conditions, or `None` if it did not respond.
fn known_conditions(gateway: &Gateway) -> Option<ConditionSet> {
    let kinds = gateway
        .conditions
        .iter()
        .filter_map(|one| ConditionKind::from_code(&one.code));
    (gateway.state() == GatewayState::Online)
        .then(|| kinds.map(|kind| Condition::new(kind, "")).collect())
}

fn describe_own_gateway(api: &ScopedApi) -> Gateway {
    let config = &api.context.config;
    let registry = &api.context.registry;
    let url = config.public_url.as_ref();
    let address = config.internal_url.as_ref();
    let sessions = api.store.open_session_count().unwrap_or_default();

    Gateway {
        id: api.context.gateway.to_string(),
        url: string_or_empty(url),
        address: address.or(url).map(ToString::to_string).unwrap_or_default(),
        version: warren_core::release::version().to_owned(),
        state: GatewayState::Online.into(),
        current: true,
        agents: u32::try_from(registry.connected_agent_count()).unwrap_or(u32::MAX),
        sessions: u32::try_from(sessions).unwrap_or(u32::MAX),
        conditions: convert::conditions_to_proto(&registry.health().gateway_conditions().current()),
        ..Default::default()
    }
}

/// Describes a gateway that is in the store but did not respond.
fn describe_silent_gateway(record: GatewayRecord, failures: &PeerFailures) -> Gateway {
    let (state, message) = match failures.get(&record.id) {
        _ if !record.is_alive() => (
            GatewayState::Offline,
            "stopped writing heartbeats to the store",
        ),
        failure => (
            GatewayState::Unreachable,
            failure.map_or("not connected", |failure| failure.message.as_str()),
        ),
    };
    Gateway {
        id: record.id.to_string(),
        state: state.into(),
        message: message.to_owned(),
        last_seen_time: time::from_seconds(now_s().saturating_sub(record.heartbeat_age_s)),
        url: record.url,
        address: record.address,
        version: record.version,
        ..Default::default()
    }
}
