//! Checks for leaks of memory, file descriptors and sessions.

use std::{
    fs,
    time::{Duration, Instant},
};

use warren_testkit::{Process, http, within};

use super::world::World;

/// How soon the processes must release what they used during the faults.
const BACK_WITHIN: Duration = Duration::from_secs(60);
/// Growth allowed beyond 10%, for bounded data that fills slowly (session records, the revision history) and
/// memory that the allocator retains.
const RESIDENT_SLACK: u64 = 12 << 20;
const FILES_SLACK: usize = 12;

/// The usage of each process, by its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Usage(pub(super) Vec<(String, Held)>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Held {
    /// Anonymous resident memory, in bytes.
    pub(super) resident: u64,
    pub(super) files: usize,
}

impl Usage {
    pub(super) fn of(world: &mut World) -> Self {
        let agents = world.site.agents.iter().map(|agent| (agent.name.clone(), Held::of(&agent.process)));
        Self([("gateway".to_owned(), Held::of(&world.site.gateway))].into_iter().chain(agents).collect())
    }

    /// Describes the processes whose usage exceeds the baseline by more than 10% plus the slack.
    fn beyond(&self, before: &Self) -> Option<String> {
        let grown = self.0.iter().zip(&before.0).filter(|((_, now), (_, then))| {
            now.resident > then.resident * 11 / 10 + RESIDENT_SLACK
                || now.files > then.files * 11 / 10 + FILES_SLACK
        });
        let told: Vec<_> = grown
            .map(|((name, now), (_, then))| {
                format!(
                    "{name} holds {} MiB and {} files after {} MiB and {} before",
                    now.resident >> 20,
                    now.files,
                    then.resident >> 20,
                    then.files
                )
            })
            .collect();
        (!told.is_empty()).then(|| told.join(", "))
    }
}

impl Held {
    fn of(process: &Process) -> Self {
        let files = fs::read_dir(format!("/proc/{}/fd", process.id())).map_or(0, Iterator::count);
        Self { resident: process.held_bytes(), files }
    }
}

/// Waits, still under load, until usage returns to the baseline. Returns the usage and any remaining excess.
pub(super) fn wait_for(world: &mut World, before: &Usage) -> (Usage, Option<String>) {
    let fits = within(BACK_WITHIN, || {
        let usage = Usage::of(world);
        usage.beyond(before).is_none().then_some(usage)
    });
    match fits {
        Some((usage, _)) => (usage, None),
        None => {
            let usage = Usage::of(world);
            let beyond =
                usage.beyond(before).map(|beyond| format!("not released within {BACK_WITHIN:?}: {beyond}"));
            (usage, beyond)
        }
    }
}

/// Waits until the gateway reports no open sessions. Returns an error message on timeout.
pub(super) fn wait_for_silence(world: &mut World) -> Option<String> {
    let address = world.site.gateway.address("metrics");
    let sessions = || {
        let (_, text) = http::get(address, "/metrics").ok()?;
        Some(http::sum(&text, "warren_gateway_sessions", ""))
    };
    let begun = Instant::now();
    let silent = within(BACK_WITHIN, || sessions().filter(|open| *open == 0.0));
    silent
        .is_none()
        .then(|| format!("sessions are left {:?} after the last caller: {:?}", begun.elapsed(), sessions()))
}
