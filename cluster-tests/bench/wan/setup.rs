//! Builds the link and the processes at its two ends.

use std::{fmt, net::SocketAddr};

use clap::ValueEnum;
use warren_testkit::{
    GROUP, Site,
    faults::netns::{Bbr, LinkProfile, Wan, run_isolated},
};

use super::traffic::CountingTarget;

/// How callers reach the resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Entry {
    /// At its port on the gateway; the agents are behind the link
    Port,
    /// Through `warren connect`, which is behind the link
    Connect,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WanSetup {
    pub(super) link: LinkProfile,
    /// `None` for direct TCP.
    pub(super) warren: Option<WarrenSetup>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WarrenSetup {
    pub(super) entry: Entry,
    pub(super) agents: usize,
    pub(super) bbr: Bbr,
    /// The group's bandwidth cap in percent of the link, or 0.
    pub(super) cap_percent: u32,
}

/// The path from the callers to the target.
#[derive(Debug)]
pub(super) struct CallerPath<'a> {
    pub(super) wan: &'a Wan,
    pub(super) target: &'a CountingTarget,
    /// Where callers connect.
    pub(super) address: SocketAddr,
    callers_are_remote: bool,
}

impl CallerPath<'_> {
    /// Runs `work` at the callers' end of the link.
    pub(super) fn as_caller<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        if self.callers_are_remote {
            self.wan.run_remotely(work)
        } else {
            work()
        }
    }
}

impl WanSetup {
    /// Starts the setup in new namespaces, runs `work`, and stops everything.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce(&CallerPath) -> T + Send) -> T {
        run_isolated(|| {
            let wan = Wan::new(
                self.link,
                self.warren.map_or(Bbr::Unavailable, |warren| warren.bbr),
            );
            let callers_are_remote = self
                .warren
                .is_some_and(|warren| warren.entry == Entry::Connect);
            let target = if callers_are_remote {
                CountingTarget::start()
            } else {
                wan.run_remotely(CountingTarget::start)
            };
            let path = |address| CallerPath {
                wan: &wan,
                target: &target,
                address,
                callers_are_remote,
            };
            let Some(warren) = self.warren else {
                return work(&path(target.address));
            };

            let mut site = Site::builder().start();
            for number in 1..=warren.agents {
                let name = format!("agent-{number}");
                if callers_are_remote {
                    site.add_agent(&name, &[]);
                } else {
                    site.add_agent_in(&wan.launch_env(), &name, &[]);
                }
            }
            site.wait_for_members(warren.agents);
            let port = site.create_resource("bench", target.address);
            if warren.cap_percent > 0 {
                let cap = format!(
                    "{:.0}kbit",
                    self.link.megabits * 10.0 * f64::from(warren.cap_percent)
                );
                site.run(&["groups", "update", GROUP, "--bandwidth", &cap])
                    .assert_success();
            }
            if !callers_are_remote {
                return work(&path(port));
            }
            let resource = format!("{GROUP}/bench");
            let token = site.create_caller("bench", &[&resource]);
            let mut connect = site.start_connect(
                &wan.launch_env(),
                "connect",
                &site.url(),
                &token,
                &[&resource],
            );
            work(&path(connect.endpoint(0)))
        })
    }
}

impl fmt::Display for WanSetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(WarrenSetup {
            entry,
            agents,
            bbr,
            cap_percent,
        }) = self.warren
        else {
            return f.write_str("direct");
        };
        let entry = if entry == Entry::Port {
            "port"
        } else {
            "connect"
        };
        let bbr = if bbr == Bbr::Available {
            "BBR"
        } else {
            "no BBR"
        };
        write!(
            f,
            "{entry}, {agents} agent{}, {bbr}",
            if agents == 1 { "" } else { "s" }
        )?;
        if cap_percent > 0 {
            write!(f, ", cap {cap_percent}%")
        } else {
            Ok(())
        }
    }
}
