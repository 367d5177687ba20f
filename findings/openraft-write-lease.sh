#!/usr/bin/env bash
# openraft 0.10.2: a leader rejects every write if its followers respond later than `election_timeout_max`.
#
# One would expect slow followers to make writes slow. But the leader accepts a write only while a quorum has acknowledged a
# request that was *sent* within `election_timeout_max`, so a late acknowledgment has expired when it arrives. The leader stays
# the leader, every request succeeds, and its first entry commits. The error is `ForwardToLeader` without a leader.
#
# It affects applications that turn off `enable_elect` and tolerate slow peers with their own election timer.
# Seen, with a timeout of 300 ms: with responses after 10 ms, 20 of 20 writes commit. After 400 ms, 20 of 20 fail with the
# reason `LeaseExpired`.
# Fails when either count changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "write-lease"
version = "0.0.0"
edition = "2024"
[dependencies]
futures-util = "0.3"
openraft = { version = "=0.10.2", default-features = false, features = ["tokio-rt"] }
tokio = { version = "1", features = ["macros", "rt", "test-util", "time"] }
[profile.dev]
debug = false
[workspace]
TOML
cat >src/main.rs <<'RUST'
use std::{collections::BTreeMap, fmt::Debug, io, ops::RangeBounds, sync::{Arc, Mutex}, time::Duration};

use futures_util::{Stream, TryStreamExt};
use openraft::{errors::*, network::RPCOption, raft::*, storage::*, type_config::alias::*, *};
use tokio::time::sleep;

declare_raft_types!(C: D = u64, R = ());

/// A log in memory, and a state machine without state. The run is too short for a snapshot.
#[derive(Clone, Default)]
struct Store(Arc<Mutex<(Option<VoteOf<C>>, BTreeMap<u64, EntryOf<C>>)>>);

impl RaftLogReader<C> for Store {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(&mut self, range: R) -> io::Result<Vec<EntryOf<C>>> {
        Ok(self.0.lock().unwrap().1.range(range).map(|(_, entry)| entry.clone()).collect())
    }
    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> { Ok(self.0.lock().unwrap().0) }
}

impl RaftLogStorage<C> for Store {
    type LogReader = Self;
    async fn get_log_state(&mut self) -> io::Result<LogState<C>> { Ok(LogState::default()) }
    async fn get_log_reader(&mut self) -> Self { self.clone() }
    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        self.0.lock().unwrap().0 = Some(*vote);
        Ok(())
    }
    async fn append<I: IntoIterator<Item = EntryOf<C>> + Send>(&mut self, entries: I, flushed: IOFlushed<C>) -> io::Result<()> {
        self.0.lock().unwrap().1.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
        flushed.io_completed(Ok(()));
        Ok(())
    }
    async fn truncate_after(&mut self, _: Option<LogIdOf<C>>) -> io::Result<()> { unreachable!() }
    async fn purge(&mut self, _: LogIdOf<C>) -> io::Result<()> { unreachable!() }
}

impl RaftStateMachine<C> for Store {
    type SnapshotData = ();
    type SnapshotBuilder = Self;
    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> { Ok(Default::default()) }
    async fn apply<S: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + Send>(&mut self, mut entries: S) -> io::Result<()> {
        while let Some((_, responder)) = entries.try_next().await? {
            responder.into_iter().for_each(|responder| responder.send(()));
        }
        Ok(())
    }
    async fn get_snapshot_builder(&mut self) -> Self { unreachable!() }
    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<C>, (): ()) -> io::Result<()> { unreachable!() }
    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, ()>>> { Ok(None) }
}

impl RaftSnapshotBuilder<C> for Store {
    type SnapshotData = ();
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, ()>> { unreachable!() }
}

/// Followers that agree to everything, after a delay.
#[derive(Clone)]
struct Followers(Duration);

impl RaftNetworkFactory<C> for Followers {
    type Network = Self;
    async fn new_client(&mut self, _: u64, _: &BasicNode) -> Self { self.clone() }
}

impl RaftNetworkV2<C> for Followers {
    type SnapshotData = ();
    async fn append_entries(&mut self, rpc: AppendEntriesRequest<C>, _: RPCOption) -> Result<AppendResult<C>, RPCError<C>> {
        sleep(self.0).await;
        Ok(Ok(rpc.last_log_id()))
    }
    async fn vote(&mut self, rpc: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        sleep(self.0).await;
        Ok(VoteResponse::new(rpc.vote, None, true))
    }
    async fn full_snapshot(
        &mut self, _: VoteOf<C>, _: SnapshotOf<C, ()>, _: impl Future<Output = ReplicationClosed> + Send + 'static, _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> { unreachable!() }
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() {
    for delay_ms in [10, 400] {
        let config = Config { election_timeout_max: 300, enable_elect: false, ..Config::default() };
        let followers = Followers(Duration::from_millis(delay_ms));
        let store = Store::default();
        let raft = Raft::<C, Store>::new(1, Arc::new(config.validate().unwrap()), followers, store.clone(), store).await.unwrap();
        raft.initialize(BTreeMap::from([1, 2, 3].map(|id| (id, BasicNode::default())))).await.unwrap();
        raft.wait(Some(Duration::from_secs(60))).applied_index(Some(1), "first entry").await.unwrap();
        let mut committed = 0;
        let mut expired = 0;
        for value in 0..20 {
            sleep(Duration::from_millis(70)).await;
            match raft.client_write(value).await {
                Ok(_) => committed += 1,
                Err(error) if error.forward_to_leader().is_some_and(|to| to.reason == ForwardReason::LeaseExpired) => expired += 1,
                Err(error) => panic!("{error}"),
            }
        }
        print!("{delay_ms} ms: leader={} committed={committed} expired={expired}; ", raft.is_leader());
    }
}
RUST
got=$(cargo run --quiet)
echo "$got"
[ "$got" = '10 ms: leader=true committed=20 expired=0; 400 ms: leader=true committed=0 expired=20; ' ] || { echo CHANGED >&2; exit 1; }
