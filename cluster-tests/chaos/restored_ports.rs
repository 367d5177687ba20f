//! Two more tenants, whose ports a restore of the gateway could reopen or give away.
//!
//! The owner keeps replacing one port, and closing and opening another, so that backups lack such
//! changes. The rival asks for the first port whenever it does not respond. The owner's only agent
//! is never restored, so no session can succeed before a copy of every change has reconnected.

use std::{net::SocketAddr, time::Duration};

use warren_api::v1;
use warren_testkit::{
    AgentProcess, Site, caller, eventually,
    rpc::{RpcClient, admin::EmptyResponse},
    target,
    thread_group::{StopFlag, ThreadGroup},
    wait::{sleep, uptime},
};

use crate::oracle::InvariantResult;

const OWNER: &str = "owner";
const RIVAL: &str = "rival";
/// The resource that is closed and opened.
const TOGGLED: &str = "toggled";
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const CHANGE_INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(30);

struct Neighbors {
    admin: RpcClient,
    rival: RpcClient,
    target: SocketAddr,
    /// Unique, because the gateways of other tests use the same ports.
    greeting: &'static str,
}

pub(super) struct PortWatch {
    thread: ThreadGroup<InvariantResult>,
    _agent: AgentProcess,
}

impl Neighbors {
    fn new(site: &Site) -> Self {
        for group in [OWNER, RIVAL] {
            site.run_json(&["groups", "create", group]);
        }
        let user = site.run_json(&[
            "users", "create", RIVAL, "--role", "operator", "--group", RIVAL,
        ]);
        let token = user["token"].as_str().expect("a new user has a token");
        let greeting: &str = site.url().leak();
        Self {
            admin: site.admin_client(),
            rival: site.client_with_token(token),
            target: target::greeter(greeting),
            greeting,
        }
    }

    fn responds(&self, port: SocketAddr) -> bool {
        caller::read_text(port).is_ok_and(|text| text == self.greeting)
    }

    fn watch(&self, toggled: SocketAddr, stop: &StopFlag) -> InvariantResult {
        let mut violations = Vec::new();
        let mut newest: Option<(String, SocketAddr)> = None;
        let mut is_closed = false;
        let mut next_change = uptime();
        let mut changes = 0;
        let mut claims = 0;
        while !stop.is_set() && violations.is_empty() {
            sleep(PROBE_INTERVAL);
            if is_closed && self.responds(toggled) {
                violations.push(format!("{:.3?}: {toggled} admitted a client", uptime()));
            }
            if let Some((_, port)) = newest.as_ref().filter(|(_, port)| !self.responds(*port)) {
                claims += 1;
                if self.claim_as_rival(*port) {
                    violations.push(format!("{:.3?}: {port} went to the rival", uptime()));
                }
            } else if uptime() >= next_change {
                changes += 1;
                // A request that has failed may have opened the port.
                is_closed = self.set_closed(!is_closed) && !is_closed;
                let name = format!("port-{changes}");
                if let Some(port) = self.create(&name)
                    && let Some((older, _)) = newest.replace((name, port))
                {
                    self.delete(older);
                }
                next_change = uptime() + CHANGE_INTERVAL;
            }
        }
        InvariantResult::new(
            "no port reopens, or goes to another tenant",
            format!("{changes} changes, {claims} claims by another tenant"),
            violations,
        )
    }

    fn resource(&self, group: &str, name: &str) -> v1::Resource {
        v1::Resource {
            group: group.into(),
            name: name.into(),
            target: Some(self.target.to_string()),
            ..Default::default()
        }
    }

    fn create(&self, name: &str) -> Option<SocketAddr> {
        let request = self.resource(OWNER, name);
        let created: v1::Resource = self.admin.call("Resources/Create", request, TIMEOUT).ok()?;
        created.listen().parse().ok()
    }

    fn delete(&self, name: String) {
        let request = v1::DeleteResourceRequest {
            group: OWNER.into(),
            name,
            ..Default::default()
        };
        // A resource that is left over does no harm.
        let _: Result<EmptyResponse, _> = self.admin.call("Resources/Delete", request, TIMEOUT);
    }

    fn set_closed(&self, is_closed: bool) -> bool {
        let callers = if is_closed {
            v1::CallerAccess::Token
        } else {
            v1::CallerAccess::Open
        };
        let request = v1::Resource {
            callers: callers.into(),
            ..self.resource(OWNER, TOGGLED)
        };
        self.admin
            .call::<_, EmptyResponse>("Resources/Update", request, TIMEOUT)
            .is_ok()
    }

    fn claim_as_rival(&self, port: SocketAddr) -> bool {
        let request = v1::Resource {
            listen: Some(port.to_string()),
            ..self.resource(RIVAL, "taken")
        };
        self.rival
            .call::<_, EmptyResponse>("Resources/Create", request, TIMEOUT)
            .is_ok()
    }
}

impl PortWatch {
    /// Call this before the first backup.
    pub(super) fn start(site: &Site) -> Self {
        let neighbors = Neighbors::new(site);
        let toggled = neighbors
            .create(TOGGLED)
            .expect("a new group accepts a resource");
        let agent = site.start_agent(OWNER, &site.create_token_for(OWNER, &[]), &[]);
        eventually("the owner's port responds", TIMEOUT, || {
            neighbors.responds(toggled).then_some(())
        });
        let mut thread = ThreadGroup::default();
        thread.spawn(move |stop| neighbors.watch(toggled, stop));
        Self {
            thread,
            _agent: agent,
        }
    }

    pub(super) fn finish(self) -> InvariantResult {
        let result = self.thread.stop_and_join().remove(0);
        result.expect("the watch does not panic")
    }
}
