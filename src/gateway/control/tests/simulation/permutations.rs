//! Every combination of a few faults, for the cases in which the outcome is known in advance.

use rand::{SeedableRng, rngs::StdRng};

use crate::{site::Disk, world::World};

/// Longer than every timeout of a recovery, in milliseconds.
const OBSERVATION_MS: u64 = 40_000;
const EDITING_MS: u64 = 4_000;

/// Which links of a pair are cut. The peer link is both the direct path and the gateway's relay.
#[derive(Debug, Clone, Copy)]
struct Partition {
    peer_link: bool,
    uplinks: [bool; 2],
}

#[derive(Debug, Clone, Copy)]
enum AgentFate {
    Untouched,
    Restored,
    Wiped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StoreFate {
    Untouched,
    Restored,
    /// The gateways restart too, so that they have no copy of the config in memory.
    RestoredWithGateways,
}

#[test]
fn pair_gets_a_new_epoch_only_if_one_agent_is_cut_off_from_everything() {
    for gateways in [1, 2] {
        for bits in 0..8 {
            let partition = Partition {
                peer_link: bits & 1 != 0,
                uplinks: [bits & 2 != 0, bits & 4 != 0],
            };
            check_partition(start(bits, gateways, 2), partition);
        }
    }
}

#[test]
fn every_combination_of_restores_converges_without_losing_a_surviving_change() {
    let mut sites = vec![Vec::new()];
    let mut seed = 0;
    for size in 1..=3 {
        let fates = [AgentFate::Untouched, AgentFate::Restored, AgentFate::Wiped];
        sites = sites
            .iter()
            .flat_map(|site| fates.map(|fate| [&site[..], &[fate]].concat()))
            .collect();
        for agents in &sites {
            for store in [
                StoreFate::Untouched,
                StoreFate::Restored,
                StoreFate::RestoredWithGateways,
            ] {
                for gateways in [1, 2] {
                    seed += 1;
                    check_restore(start(seed, gateways, size), agents, store);
                }
            }
        }
    }
}

fn check_partition(mut world: World, partition: Partition) {
    let case = format!("{partition:?} with {} gateways", world.gateways.len());
    let grant = world.store.row.site.grant.clone();
    world.agents[1].partition = partition.peer_link.into();
    for process in (0..2).filter(|process| partition.uplinks[*process]) {
        world.close_tunnels(process, true);
        world.agents[process].uplinks.clear();
    }
    world.run_for(OBSERVATION_MS);
    let connected = partition.uplinks.iter().filter(|is_cut| !**is_cut).count();
    let is_tie = partition.peer_link && connected == 1;
    assert_eq!(world.store.row.site.grant != grant, is_tie, "{case}");
    let is_writable = is_tie || !partition.peer_link && connected > 0;
    assert_eq!(world.try_edit().is_ok(), is_writable, "{case}");
    assert_eq!(world.finish().violation, None, "{case}");
}

fn check_restore(mut world: World, agents: &[AgentFate], store: StoreFate) {
    let case = format!(
        "{agents:?} and {store:?} with {} gateways",
        world.gateways.len()
    );
    world.has_clients = true;
    world.run_client();
    world.run_for(EDITING_MS);
    world.store.backup = world.store.row.clone();
    let backups: Vec<_> = world
        .agents
        .iter()
        .map(|agent| agent.disk.clone())
        .collect();
    assert_eq!(world.try_edit(), Ok(()), "{case}");
    for (process, backup) in backups.into_iter().enumerate() {
        match agents[process] {
            AgentFate::Untouched => {}
            AgentFate::Restored => world.replace_disk(process, backup),
            AgentFate::Wiped => world.replace_disk(process, Disk::default()),
        }
    }
    if store == StoreFate::RestoredWithGateways {
        (0..world.gateways.len()).for_each(|gateway| world.crash_gateway(gateway));
    }
    if store != StoreFate::Untouched {
        world.restore_store();
    }
    world.excuse_edits_without_copy();
    world.heal();
    world.run_for(EDITING_MS);
    assert_eq!(world.finish().violation, None, "{case}");
}

/// Returns a group that has formed. Each agent has one uplink, and they take turns among the
/// gateways.
fn start(seed: u64, gateways: usize, size: usize) -> World {
    let mut world = World::with_shape(StdRng::seed_from_u64(seed), gateways, size);
    world.bootstrap();
    for process in 0..size {
        world.close_tunnels(process, false);
        world.agents[process].uplinks = [process % gateways].into();
    }
    world.converge("form");
    world
}
