//! A gateway process: the product's controller, and the I/O that `warren_control::runtime` does for
//! it.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use rand::RngExt;
use warren_balance::routing_inputs::RoutingInputs;
use warren_control::{
    AgentContact, AgentReport, Contacts, GroupController, InstallResult, Now, StoredState,
    Surroundings, Task,
};
use warren_core::{
    condition::ConditionKind,
    group::signed_config::{ConfigUpdate, SignedConfig, testing::TestKey},
    id::AgentId,
};

use crate::{
    clients::EditRun,
    isolation::StoreAccess,
    store::{CONTACTS_LIFETIME_MS, Heartbeat, REGISTRATION_LIFETIME_MS},
    world::{GROUP, World},
};

/// How long a tunnel that has gone silent counts as responding, and as connected.
pub(crate) const SUSPECT_TIMEOUT_MS: u64 = 4_000;
pub(crate) const DEAD_TIMEOUT_MS: u64 = 8_000;
const SYNC_INTERVAL_MS: u64 = 500;
const AGENT_TIMEOUT_MS: u64 = 10_000;
const START_UNIX_MS: u64 = 1_800_000_000_000;

pub(crate) struct Gateway {
    pub(crate) controller: GroupController,
    pub(crate) decision: RoutingInputs,
    pub(crate) tunnels: BTreeMap<AgentId, Tunnel>,
    pub(crate) waiting_edits: Vec<EditRun>,
    pub(crate) is_running: bool,
    /// It cannot reach the store.
    pub(crate) is_cut_off: bool,
    pub(crate) access: StoreAccess,
    /// The row as the change feed last showed it.
    pub(crate) view: Option<StoredState>,
    pub(crate) clock_skew_ms: i64,
    pub(crate) boot: u64,
    seen_change_id: Option<u64>,
    next_poll_ms: Option<u64>,
}

/// One boot of one gateway.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct GatewayRef {
    pub(crate) index: usize,
    boot: u64,
}

/// The gateway's end of the tunnel of one agent.
pub(crate) struct Tunnel {
    /// The index of the agent's process, or `None` for a rogue agent.
    pub(crate) process: Option<usize>,
    pub(crate) opened_ms: u64,
    pub(crate) silent_since_ms: Option<u64>,
    pub(crate) report: Option<AgentReport>,
    /// The config that the agent served from when it connected.
    pub(crate) first_config: Arc<SignedConfig>,
}

impl Gateway {
    pub(crate) fn new(boot: u64) -> Self {
        Self {
            controller: GroupController::new(GROUP, Arc::new(TestKey)),
            decision: RoutingInputs::default(),
            tunnels: BTreeMap::new(),
            waiting_edits: Vec::new(),
            is_running: true,
            is_cut_off: false,
            access: StoreAccess::new(),
            view: None,
            clock_skew_ms: 0,
            boot,
            seen_change_id: None,
            next_poll_ms: None,
        }
    }
}

impl World {
    pub(crate) fn gateway_ref(&self, index: usize) -> GatewayRef {
        GatewayRef {
            index,
            boot: self.gateways[index].boot,
        }
    }

    pub(crate) fn is_running(&self, gateway: GatewayRef) -> bool {
        self.gateway_ref(gateway.index) == gateway && self.gateways[gateway.index].is_running
    }

    pub(crate) fn clock(&mut self, gateway: GatewayRef) -> Now {
        let unix_ms = (START_UNIX_MS + self.now)
            .saturating_add_signed(self.gateways[gateway.index].clock_skew_ms);
        Now {
            ms: self.now,
            unix_ms,
            random: self.rng.random(),
        }
    }

    /// Runs `event` after a delay, unless the gateway has crashed by then.
    pub(crate) fn respond(
        &mut self,
        to: GatewayRef,
        delay_ms: Range<u64>,
        event: impl FnOnce(&mut Self) + 'static,
    ) {
        self.after(delay_ms, move |world| {
            if world.is_running(to) {
                event(world);
            }
        });
    }

    /// Gives the controller an input, and carries out what it decides.
    pub(crate) fn update(
        &mut self,
        gateway: GatewayRef,
        input: impl FnOnce(&mut GroupController, Now),
    ) {
        let now = self.clock(gateway);
        let surroundings = self.surroundings(gateway.index);
        let controller = &mut self.gateways[gateway.index].controller;
        input(controller, now);
        controller.observe(surroundings, now);
        let tasks = controller.poll(now);
        controller.take_notices();
        self.apply_decision(gateway, now);
        for task in tasks {
            self.carry_out(gateway, task);
        }
        for edit in std::mem::take(&mut self.gateways[gateway.index].waiting_edits) {
            self.resume_edit(edit);
        }
        self.schedule_poll(gateway, now);
    }

    pub(crate) fn schedule_poll(&mut self, gateway: GatewayRef, now: Now) {
        let own = &mut self.gateways[gateway.index];
        let delay_ms = if own.waiting_edits.is_empty() {
            own.controller.next_poll_ms(now)
        } else {
            Some(250)
        };
        let Some(at_ms) = delay_ms.map(|delay_ms| now.ms + delay_ms) else {
            return;
        };
        if own
            .next_poll_ms
            .is_some_and(|next_ms| now.ms < next_ms && next_ms <= at_ms)
        {
            return;
        }
        own.next_poll_ms = Some(at_ms);
        self.at(at_ms, move |world| {
            if world.is_running(gateway)
                && world.gateways[gateway.index].next_poll_ms == Some(at_ms)
            {
                world.update(gateway, |_, _| ());
            }
        });
    }

    /// Polls the store and exchanges contacts until the gateway crashes.
    pub(crate) fn run_sync_loop(&mut self, gateway: GatewayRef) {
        let now = self.clock(gateway);
        self.check(
            self.oracle
                .check_conditions(&self.gateways[gateway.index], now),
        );
        self.follow_store(gateway);
        if self.gateways.len() > 1 {
            self.update_isolation(gateway);
            self.exchange_contacts(gateway);
        }
        self.respond(
            gateway,
            SYNC_INTERVAL_MS..SYNC_INTERVAL_MS + 1,
            move |world| world.run_sync_loop(gateway),
        );
    }

    pub(crate) fn follow_store(&mut self, gateway: GatewayRef) {
        let started_ms = self.now;
        self.call_store(
            gateway,
            |world| (world.store.change_id, world.store.row.clone()),
            move |world, response| {
                let Some((change_id, row)) = response else {
                    return;
                };
                let own = &mut world.gateways[gateway.index];
                own.access.feed_read_ms = own.access.feed_read_ms.max(Some(started_ms));
                own.view = Some(row);
                if own.seen_change_id.replace(change_id) != Some(change_id) {
                    world.update(gateway, |controller, _| controller.on_store_changed());
                }
            },
        );
    }

    pub(crate) fn check_gateway_settled(&self, index: usize) -> Result<(), String> {
        let Gateway {
            controller,
            decision,
            tunnels,
            ..
        } = &self.gateways[index];
        let now = Now {
            ms: self.now,
            unix_ms: START_UNIX_MS + self.now,
            random: 0,
        };
        let conditions = controller.conditions(now);
        let is_raised = conditions
            .iter()
            .any(|(kind, detail)| *kind != ConditionKind::ConfigConflict && detail.is_some());
        let config = &self.store.row.config;
        // A resource that has lost its port in a merge gets another only when an operator saves it.
        let mut serving = config.entries().filter(|entry| !entry.is_in_conflict);
        let has_ports = serving.all(|entry| {
            let resource = entry.setting.as_resource();
            resource.is_none_or(|(_, known)| known.listen.port != 0)
        });

        let is_settled = decision.config.version() == config.version()
            && !self.gateways[index].access.is_isolated
            && !self.store.row.awaits_report
            && decision.installed_revision == config.revision()
            && decision.voters.voters == self.store.row.site.membership.set.voters
            && decision.routable.keys().eq(tunnels.keys())
            && has_ports
            && controller
                .next_poll_ms(now)
                .is_none_or(|delay_ms| delay_ms > 60_000);
        if is_settled && !is_raised {
            return Ok(());
        }
        let RoutingInputs {
            installed_revision,
            voters,
            routable,
            ..
        } = decision;
        let version = decision.config.version();
        Err(format!(
            "gateway {index} has {version:?}, {installed_revision} installed, {voters:?}, {routable:?}, {conditions:?}"
        ))
    }

    fn surroundings(&mut self, index: usize) -> Surroundings {
        let now = self.now;
        let is_silent = |tunnel: &Tunnel, for_ms| {
            tunnel
                .silent_since_ms
                .is_some_and(|since_ms| now >= since_ms + for_ms)
        };
        self.gateways[index]
            .tunnels
            .retain(|_, tunnel| !is_silent(tunnel, DEAD_TIMEOUT_MS));
        let contact = |tunnel: &Tunnel| AgentContact {
            responding_ms: (!is_silent(tunnel, SUSPECT_TIMEOUT_MS)).then(|| now - tunnel.opened_ms),
            arrival: tunnel.opened_ms,
            is_stopping: false,
            report: tunnel.report.clone(),
        };
        let mut peers = self
            .gateways
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != index);
        Surroundings {
            local: self.gateways[index]
                .tunnels
                .iter()
                .map(|(id, tunnel)| (*id, contact(tunnel)))
                .collect(),
            is_standalone: self.gateways.len() == 1,
            has_member_at_peer: peers
                .any(|(_, peer)| peer.tunnels.values().any(|tunnel| tunnel.process.is_some())),
            ..Surroundings::default()
        }
    }

    fn apply_decision(&mut self, gateway: GatewayRef, now: Now) {
        let own = &mut self.gateways[gateway.index];
        let decision = own.controller.decision(now);
        if decision != own.decision {
            let old = std::mem::replace(&mut own.decision, decision);
            let result = crate::oracle::check_decision(&old, own);
            self.check(result);
            self.send_trust_updates(gateway);
        }
    }

    fn exchange_contacts(&mut self, gateway: GatewayRef) {
        let read = move |world: &mut Self| {
            let is_live = |(index, beat): &(&usize, &Heartbeat)| {
                **index != gateway.index && world.now < beat.at_ms + REGISTRATION_LIFETIME_MS
            };
            let expire = |(_, beat): (_, &Heartbeat)| {
                if world.now < beat.at_ms + CONTACTS_LIFETIME_MS {
                    beat.clone()
                } else {
                    Heartbeat {
                        is_inquiry: false,
                        contacts: None,
                        ..*beat
                    }
                }
            };
            world
                .store
                .heartbeats
                .iter()
                .filter(is_live)
                .map(expire)
                .collect::<Vec<_>>()
        };
        self.call_store(gateway, read, move |world, peers| {
            let Some(peers) = peers else { return };
            let is_inquiry = world.gateways[gateway.index]
                .controller
                .needs_peer_contacts();
            let mut contacts = None;
            if is_inquiry || peers.iter().any(|peer| peer.is_inquiry) {
                let remote = peers
                    .iter()
                    .filter_map(|peer| peer.contacts.clone())
                    .flatten()
                    .collect();
                let is_complete = peers.iter().all(|peer| peer.contacts.is_some());
                world.update(gateway, |controller, now| {
                    controller.on_peer_contacts(remote, is_complete, now)
                });
                // Serialization leaves out what other gateways do not get.
                let json =
                    serde_json::to_vec(&world.gateways[gateway.index].controller.local_contacts())
                        .unwrap();
                contacts = Some(serde_json::from_slice::<Contacts>(&json).unwrap());
            }
            let publish = move |world: &mut Self| {
                world.store.heartbeats.insert(
                    gateway.index,
                    Heartbeat {
                        at_ms: world.now,
                        is_inquiry,
                        contacts,
                    },
                )
            };
            world.write_store(gateway, publish, |_, _| ());
        });
    }

    fn carry_out(&mut self, gateway: GatewayRef, task: Task) {
        match task {
            Task::Load => self.run_store_task(
                gateway,
                false,
                |world| world.store.row.clone(),
                GroupController::on_loaded,
            ),
            Task::SaveConfig(write) => {
                let commit = |world: &mut Self| (world.commit_config(&write), write);
                self.run_store_task(gateway, true, commit, |controller, (result, write)| {
                    controller.on_config_saved(&write, &result)
                });
            }
            Task::SaveSite(write) => {
                let commit = |world: &mut Self| (world.commit_site(&write), write);
                self.run_store_task(gateway, true, commit, |controller, (was_saved, write)| {
                    controller.on_site_saved(&write, was_saved)
                });
            }
            Task::Fetch { agent, version } => {
                self.record(
                    "fetch",
                    format_args!("gateway {} from {agent}", gateway.index),
                );
                let export =
                    move |world: &mut Self, process: usize| world.agents[process].export(version);
                self.call_agent(gateway, agent, export, move |controller, config, now| {
                    controller.finish_fetch(agent, config, now)
                });
            }
            Task::Install {
                agent,
                update,
                is_catch_up,
            } => self.install(gateway, agent, update, is_catch_up),
            Task::Edit => self.start_automatic_edit(gateway),
            Task::ListReplacements => self.respond(gateway, 1..6, move |world| {
                world.update(gateway, |controller, now| {
                    controller.finish_listing_replacements(Default::default(), now)
                });
            }),
        }
    }

    fn install(
        &mut self,
        gateway: GatewayRef,
        agent: AgentId,
        update: ConfigUpdate,
        is_catch_up: bool,
    ) {
        let event = if is_catch_up { "catch-up" } else { "install" };
        self.record(
            event,
            format_args!(
                "{:?} from gateway {} to {agent}",
                update.head.version, gateway.index
            ),
        );
        let installed = self.gateways[gateway.index].controller.installed_revision();
        let request =
            move |world: &mut Self, process| world.receive_update(process, update, is_catch_up);
        self.call_agent(gateway, agent, request, move |controller, result, now| {
            controller.finish_install(
                agent,
                &result.unwrap_or(InstallResult::Failed),
                installed,
                now,
            );
        });
    }

    fn run_store_task<T: 'static>(
        &mut self,
        gateway: GatewayRef,
        is_write: bool,
        request: impl FnOnce(&mut Self) -> T + 'static,
        on_success: impl FnOnce(&mut GroupController, T) + 'static,
    ) {
        let call = if is_write {
            Self::write_store
        } else {
            Self::call_store
        };
        call(
            self,
            gateway,
            request,
            move |world: &mut Self, response: Option<T>| {
                world.update(gateway, |controller, now| {
                    let has_succeeded = response
                        .map(|response| on_success(controller, response))
                        .is_some();
                    controller.finish_store_task(has_succeeded, now);
                });
            },
        );
    }

    fn call_agent<T: 'static>(
        &mut self,
        gateway: GatewayRef,
        agent: AgentId,
        request: impl FnOnce(&mut Self, usize) -> T + 'static,
        finish: impl FnOnce(&mut GroupController, Option<T>, Now) + 'static,
    ) {
        self.respond(gateway, 1..40, move |world| {
            let tunnel = world.gateways[gateway.index].tunnels.get(&agent);
            let is_silent = tunnel.is_some_and(|tunnel| tunnel.silent_since_ms.is_some());
            let process = match tunnel {
                Some(tunnel) if !is_silent => tunnel.process,
                _ => None,
            };

            let response = process.map(|process| request(world, process));
            let delay_ms = if is_silent {
                AGENT_TIMEOUT_MS..AGENT_TIMEOUT_MS + 1
            } else {
                1..40
            };
            world.respond(gateway, delay_ms, move |world| {
                world.update(gateway, |controller, now| finish(controller, response, now))
            });
        });
    }
}
