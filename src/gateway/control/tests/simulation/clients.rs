//! Clients that edit the config through any gateway, and the I/O of their edits.

use std::sync::Arc;

use rand::{RngExt, seq::IteratorRandom};
use warren_control::{Edit, EditError, EditMode, EditOutcome, EditStep};
use warren_core::{
    config::{ListenAddress, Resource},
    group::signed_config::{Setting, SignedConfig},
};

use crate::{gateway::GatewayRef, oracle::Outcome, world::World};

/// An edit in progress.
pub(crate) struct EditRun {
    gateway: GatewayRef,
    edit: Edit,
    /// The oracle's number for a client's edit. `None` for an automatic edit.
    number: Option<usize>,
}

impl World {
    pub(crate) fn run_client(&mut self) {
        if !self.has_clients {
            return;
        }
        let index = self.rng.random_range(0..self.gateways.len());
        let mode = if self.rng.random_bool(0.15) {
            EditMode::Deferred
        } else {
            EditMode::Direct
        };
        if self.gateways[index].is_running {
            self.start_edit(self.gateway_ref(index), mode);
        }
        let pause_ms = if self.rng.random_bool(0.3) {
            0..10
        } else {
            10..2_500
        };
        self.after(pause_ms, Self::run_client);
    }

    /// Makes one edit, and fails unless it is soon acknowledged.
    pub(crate) fn try_edit(&mut self) -> Result<(), String> {
        let index = self
            .gateways
            .iter()
            .position(|gateway| !gateway.tunnels.is_empty())
            .unwrap_or(0);
        let number = self.start_edit(self.gateway_ref(index), EditMode::Direct);
        self.run_for(3_000);
        self.oracle.check_acknowledged(number)
    }

    pub(crate) fn start_automatic_edit(&mut self, gateway: GatewayRef) {
        let edit = Edit::new(EditMode::Deferred, self.clock(gateway));
        self.resume_edit(EditRun {
            gateway,
            edit,
            number: None,
        });
    }

    pub(crate) fn resume_edit(&mut self, mut run: EditRun) {
        let gateway = run.gateway;
        let now = self.clock(gateway);
        match run.edit.next(&self.gateways[gateway.index].controller, now) {
            EditStep::Load => self.call_store(
                gateway,
                |world| world.store.row.clone(),
                move |world, stored| {
                    if stored.is_none() && run.edit.is_uncommitted() {
                        return world.finish_edit(&run, Outcome::Refused);
                    }
                    run.edit
                        .on_loaded(stored.as_ref().map(|stored| &*stored.config));
                    world.update(gateway, |controller, _| {
                        stored
                            .into_iter()
                            .for_each(|stored| controller.on_loaded(stored))
                    });
                    world.resume_edit(run);
                },
            ),
            EditStep::Prepare(base) => self.commit_edit(run, &base),
            EditStep::Wait => {
                self.gateways[gateway.index].waiting_edits.push(run);
                self.schedule_poll(gateway, now);
            }
            EditStep::Done(Ok(EditOutcome {
                config,
                is_pending: false,
            })) => self.finish_edit(&run, Outcome::Acknowledged(config.version())),
            EditStep::Done(Ok(_)) => self.finish_edit(&run, Outcome::Pending),
            EditStep::Done(Err(EditError::Unconfirmed { .. })) => {
                self.finish_edit(&run, Outcome::Unconfirmed)
            }
            EditStep::Done(Err(error)) => {
                self.record(error.reason(), format_args!("{error}"));
                self.finish_edit(&run, Outcome::Refused);
            }
        }
    }

    fn start_edit(&mut self, gateway: GatewayRef, mode: EditMode) -> usize {
        let number = self.oracle.begin_edit(gateway.index);
        let edit = Edit::new(mode, self.clock(gateway));
        self.resume_edit(EditRun {
            gateway,
            edit,
            number: Some(number),
        });
        number
    }

    fn commit_edit(&mut self, mut run: EditRun, base: &Arc<SignedConfig>) {
        let gateway = run.gateway;
        let settings = if run.number.is_some() {
            vec![self.choose_change(base)]
        } else {
            self.assign_ports(gateway)
        };
        self.oracle.on_prepared(run.number, base, &settings);
        let now = self.clock(gateway);
        let Some(write) = run.edit.propose(
            &mut self.gateways[gateway.index].controller,
            base,
            settings,
            "test",
            now,
        ) else {
            return self.resume_edit(run);
        };
        self.write_store(
            gateway,
            |world| (world.commit_config(&write), write),
            move |world, response| {
                let Some((result, write)) = response else {
                    world.update(gateway, |controller, _| controller.on_store_changed());
                    return world.finish_edit(&run, Outcome::Unconfirmed);
                };
                world.update(gateway, |controller, _| {
                    run.edit.on_saved(controller, &write, &result)
                });
                world.resume_edit(run);
            },
        );
    }

    /// Creates, changes or deletes a resource. Each value is unique, and no name is used again
    /// after its deletion.
    fn choose_change(&mut self, base: &SignedConfig) -> Setting {
        let unique = self.oracle.next_value();
        let resource = Resource::new(format!("db:{unique}").parse().unwrap());

        let mut existing = base.resources().choose(&mut self.rng);
        if existing.is_some() && base.resources().count() <= 3 && !self.rng.random_bool(0.5) {
            existing = None;
        }
        let Some((name, known)) = existing else {
            let port = if self.rng.random_bool(0.2) { 0 } else { unique };
            return Setting::resource(
                format!("r{unique}").parse().unwrap(),
                resource,
                ListenAddress { host: None, port },
            );
        };
        if self.rng.random_bool(0.3) {
            Setting::Resource(name.clone(), None)
        } else {
            Setting::resource(name.clone(), resource, known.listen)
        }
    }

    fn assign_ports(&mut self, gateway: GatewayRef) -> Vec<Setting> {
        let edit = self.gateways[gateway.index].controller.automatic_edit();
        let portless = edit
            .iter()
            .flat_map(|edit| &edit.settings)
            .filter_map(Setting::as_resource);
        let with_port = portless.map(|(name, known)| {
            Setting::resource(
                name.clone(),
                known.resource.clone(),
                ListenAddress {
                    host: None,
                    port: self.oracle.next_value(),
                },
            )
        });
        with_port.collect()
    }

    fn finish_edit(&mut self, run: &EditRun, outcome: Outcome) {
        let gateway = run.gateway;
        let Some(number) = run.number else {
            return self.respond(gateway, 0..1, move |world| {
                world.update(gateway, |controller, now| {
                    controller.finish_automatic_edit(outcome == Outcome::Pending, now)
                });
            });
        };
        self.record(
            outcome.as_str(),
            format_args!("{number} at gateway {}: {outcome:?}", gateway.index),
        );
        let result = self.oracle.finish_edit(number, outcome);
        self.check(result);
        self.excuse_edits_without_copy();
    }
}
