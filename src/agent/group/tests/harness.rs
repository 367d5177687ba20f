//! A test cluster whose members connect over plain TCP. The `user-agent` header identifies the
//! caller in place of a certificate.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinHandle,
    time,
};
use tonic::{
    Request, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint, Server, server::TcpIncoming},
};
use warren_core::{
    config::Resource,
    group::{
        membership::MemberRemoval,
        signed::Signed,
        signed_config::{RevisionInput, Setting, SignedConfig, testing},
        state::{GroupCommand, ProposalRejection, ProposalResult, RequestId, Revision},
        view::{GroupView, MembershipRole},
    },
    id::{AgentId, GroupId, Name},
};
use warren_identity::KeyRing;

use crate::{
    Group, Options, PeerCaller, PeerDialer, ProposeError, RaftProfile, options::Tuning,
    store::LogLocation,
};

/// Timeout for anything that must eventually happen. Generous, because other tests share the
/// machine.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn agent(number: u64) -> AgentId {
    AgentId::from_random(number)
}

/// Numbered members on a network that can be partitioned.
pub(super) struct TestCluster {
    /// The Warren version of the members that start from now on.
    pub(super) version: &'static str,
    /// Unique per cluster, so that members of two tests reject each other if a port is reused.
    pub(super) id: GroupId,
    pub(super) running: BTreeMap<u64, RunningMember>,
    pub(super) tuning: Tuning,
    /// The flag of the members that start from now on.
    pub(super) may_roll_back: Arc<std::sync::atomic::AtomicBool>,
    /// The gateways' key, and the config in their store.
    pub(super) key: KeyRing,
    stored: Mutex<SignedConfig>,
    /// Whether members get the key when they start.
    pub(super) has_gateway: bool,
    /// Whether peers send to the members that start from now on at only 100 kB/s.
    pub(super) has_thin_links: bool,
    /// Members that are isolated in both directions.
    isolated: Arc<Mutex<BTreeSet<AgentId>>>,
    /// One-way partitions, as (from, to).
    blocked_links: Arc<Mutex<BTreeSet<(AgentId, AgentId)>>>,
    /// Bound sockets that keep the kernel from assigning a stopped member's port to another test.
    reserved_ports: Vec<TcpSocket>,
    dirs: TempDir,
}

pub(super) struct RunningMember {
    pub(super) group: Group,
    pub(super) address: SocketAddr,
    server: JoinHandle<()>,
}

#[derive(Debug)]
pub(super) struct PlaintextDialer(pub(super) String);

impl PeerDialer for PlaintextDialer {
    fn channel(&self, _: AgentId, address: &str) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        endpoint
            .user_agent(self.0.clone())
            .unwrap()
            .connect_timeout(Duration::from_secs(1))
            .connect_lazy()
    }
}

/// Returns an address that forwards to `to` at 100 kB/s per connection, and back at full speed.
async fn start_thin_link(to: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let forward = move |mut client: TcpStream| async move {
        let mut server = TcpStream::connect(to).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();
        let send = async {
            let mut chunk = vec![0; 4_096];
            while let count @ 1.. = from_client.read(&mut chunk).await? {
                time::sleep(Duration::from_micros(10 * count as u64)).await;
                to_server.write_all(&chunk[..count]).await?;
            }
            to_server.shutdown().await
        };
        tokio::try_join!(send, tokio::io::copy(&mut from_server, &mut to_client))
    };
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client));
        }
    });
    address
}

impl TestCluster {
    pub(super) fn new() -> Self {
        Self {
            version: "1.0",
            id: GroupId::from_random(rand::random()),
            running: BTreeMap::new(),
            tuning: Tuning::default(),
            may_roll_back: Arc::default(),
            key: KeyRing::generate().unwrap(),
            stored: Mutex::default(),
            has_gateway: true,
            has_thin_links: false,
            isolated: Arc::default(),
            blocked_links: Arc::default(),
            reserved_ports: Vec::new(),
            // These members run on real timers, so a stall of a shared disk would cost them their
            // quorum.
            dirs: tempfile::tempdir_in("/dev/shm")
                .or_else(|_| tempfile::tempdir())
                .unwrap(),
        }
    }

    /// Starts a bootstrapped group of `size` voters.
    pub(super) async fn with_voters(size: u64) -> Self {
        let mut cluster = Self::new();
        cluster.start(1).await.bootstrap().await.unwrap();
        for number in 2..=size {
            cluster.join(number).await;
        }
        cluster.wait_for_voters(size.try_into().unwrap()).await;
        cluster
    }

    /// Waits until every running member knows `count` voters. A promotion can commit without a
    /// follower, which then rejects the new voter until the leader or a gateway vouches for it.
    pub(super) async fn wait_for_voters(&self, count: usize) {
        for number in self.running.keys() {
            self.wait_for_view(*number, "all vote", |view| voter_count(view) == count)
                .await;
        }
    }

    pub(super) fn dir(&self, number: u64) -> PathBuf {
        self.dirs.path().join(number.to_string())
    }

    pub(super) async fn start(&mut self, number: u64) -> Group {
        let reservation = TcpSocket::new_v4().unwrap();
        reservation.set_reuseaddr(true).unwrap();
        reservation.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = reservation.local_addr().unwrap();
        self.reserved_ports.push(reservation);
        self.start_at(number, address).await
    }

    /// Starts a member on `address`. The member must not be running.
    pub(super) async fn start_at(&mut self, number: u64, address: SocketAddr) -> Group {
        let listener = TcpListener::bind(address).await.unwrap();
        let options = if self.has_thin_links {
            self.options(number, start_thin_link(address).await)
        } else {
            self.options(number, address)
        };
        let dialer = Arc::new(PlaintextDialer(agent(number).to_string()));
        let group = Group::open_at(
            LogLocation::Directory(self.dir(number)),
            options,
            dialer,
            self.tuning,
        )
        .await
        .unwrap();
        if self.has_gateway {
            group.set_gateway_keys(&[*self.key.public_key()]);
        }
        let cut = self.isolated.clone();
        let cut_ways = self.blocked_links.clone();
        let id = self.id;
        let admit = move |mut request: Request<()>| {
            let caller = caller_from_user_agent(&request, id)
                .ok_or_else(|| Status::unauthenticated("nobody"))?;
            let cut = cut.lock();
            let is_blocked = cut_ways.lock().contains(&(caller.agent, agent(number)));
            if is_blocked || cut.contains(&caller.agent) || cut.contains(&agent(number)) {
                return Err(Status::unavailable("cut off"));
            }
            request.extensions_mut().insert(caller);
            Ok(request)
        };
        let service = InterceptedService::new(group.peer_service(), admit);
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let server = tokio::spawn(async move {
            Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
        self.isolated.lock().remove(&agent(number));
        self.running.insert(
            number,
            RunningMember {
                group: group.clone(),
                address,
                server,
            },
        );
        group
    }

    pub(super) fn options(&self, number: u64, address: SocketAddr) -> Options {
        Options {
            group: self.id,
            me: agent(number),
            name: format!("member-{number}"),
            peer_address: address.to_string(),
            version: self.version.into(),
            data_dir: self.dir(number),
            profile: RaftProfile::Lan,
            may_roll_back: self.may_roll_back.clone(),
        }
    }

    pub(super) async fn join(&mut self, number: u64) -> Group {
        let group = self.start(number).await;
        group.join(&self.peers(), TEST_TIMEOUT).await.unwrap();
        group
    }

    pub(super) fn peers(&self) -> Vec<(AgentId, String)> {
        self.running
            .iter()
            .map(|(number, running)| (agent(*number), running.address.to_string()))
            .collect()
    }

    pub(super) fn group(&self, number: u64) -> &Group {
        &self.running[&number].group
    }

    pub(super) fn isolate(&self, number: u64) {
        self.isolated.lock().insert(agent(number));
    }

    pub(super) fn reconnect(&self, number: u64) {
        self.isolated.lock().remove(&agent(number));
    }

    /// Blocks RPCs from `from` to `to`, but not in the other direction.
    pub(super) fn block_link(&self, from: u64, to: u64) {
        self.blocked_links.lock().insert((agent(from), agent(to)));
    }

    pub(super) fn unblock_links(&self) {
        self.blocked_links.lock().clear();
    }

    /// Stops a member and closes all its connections. Returns the address where it listened.
    pub(super) async fn stop(&mut self, number: u64) -> SocketAddr {
        self.isolate(number);
        let running = self.running.remove(&number).unwrap();
        running.server.abort();
        // The listener stays open until the aborted task has been dropped.
        running.server.await.ok();
        running.group.shutdown().await;
        running.address
    }

    pub(super) async fn wait_for_view(
        &self,
        number: u64,
        what: &str,
        condition: impl Fn(&GroupView) -> bool,
    ) -> Arc<GroupView> {
        let mut view = self.group(number).watch_view();
        let found = time::timeout(TEST_TIMEOUT, view.wait_for(|view| condition(view)))
            .await
            .map(|found| found.unwrap().clone());
        found.unwrap_or_else(|_| panic!("member {number}: not {what}: {:#?}", view.borrow()))
    }

    /// Waits for a leader with quorum, and returns its number.
    pub(super) async fn leader(&self) -> u64 {
        let deadline = time::Instant::now() + TEST_TIMEOUT;
        while time::Instant::now() < deadline {
            for (number, running) in &self.running {
                let view = running.group.watch_view().borrow().clone();
                if view.is_leader() && view.quorum {
                    return *number;
                }
            }
            time::sleep(Duration::from_millis(10)).await;
        }
        panic!("nobody leads");
    }

    pub(super) async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self
            .running
            .keys()
            .find(|number| **number != leader)
            .unwrap()
    }

    /// Commits a setting as a gateway would, and returns the command that installs the whole
    /// config.
    pub(super) fn commit(&self, setting: Setting) -> GroupCommand {
        let mut stored = self.stored.lock();
        let input = RevisionInput {
            group: self.id,
            key: &self.key,
            ..testing::input_at(stored.revision() + 1)
        };
        if let Some(next) = stored.edit(vec![setting], input) {
            *stored = next;
        }
        GroupCommand::Install {
            update: stored.update_since(0).unwrap(),
        }
    }

    pub(super) fn commit_resource(&self, name: &str) -> GroupCommand {
        self.commit(testing::resource(
            name.parse().unwrap(),
            Resource::new("db:5432".parse().unwrap()),
        ))
    }

    /// Creates a resource through member `number`, and waits out a temporary loss of quorum.
    pub(super) async fn put_resource(
        &self,
        number: u64,
        request: u128,
        name: &str,
    ) -> Result<Result<Revision, ProposalRejection>, ProposeError> {
        retry_without_quorum(|| self.put_resource_once(number, request, name)).await
    }

    pub(super) async fn put_resource_once(
        &self,
        number: u64,
        request: u128,
        name: &str,
    ) -> Result<Result<Revision, ProposalRejection>, ProposeError> {
        let result = self
            .group(number)
            .propose(RequestId(request), self.commit_resource(name), TEST_TIMEOUT)
            .await?;
        Ok(result.map(|applied| applied.config.revision))
    }

    /// Asks member `number` to remove `leaver` permanently.
    pub(super) async fn remove(
        &self,
        number: u64,
        leaver: AgentId,
    ) -> Result<ProposalResult, ProposeError> {
        let removal = Signed::new(
            MemberRemoval {
                group: self.id,
                member: leaver,
            },
            &self.key,
        );
        retry_without_quorum(|| {
            self.group(number)
                .remove_member(removal.clone(), TEST_TIMEOUT)
        })
        .await
    }

    pub(super) async fn shutdown(mut self) {
        for number in self.running.keys().copied().collect::<Vec<_>>() {
            self.stop(number).await;
        }
    }
}

/// Repeats a request while the group has no quorum, which is how a stall of two seconds looks to
/// it.
async fn retry_without_quorum<T, F>(request: impl Fn() -> F) -> Result<T, ProposeError>
where
    F: Future<Output = Result<T, ProposeError>>,
{
    let deadline = time::Instant::now() + TEST_TIMEOUT;
    loop {
        match request().await {
            Err(ProposeError::NoQuorum { .. }) if time::Instant::now() < deadline => {}
            result => return result,
        }
    }
}

pub(super) fn caller_from_user_agent(request: &Request<()>, group: GroupId) -> Option<PeerCaller> {
    let name = request.metadata().get("user-agent")?.to_str().ok()?;
    let agent = name.split(' ').next()?.parse().ok()?;
    Some(PeerCaller { group, agent })
}

pub(super) fn has_resource(view: &GroupView, name: &str) -> bool {
    view.state
        .config
        .resources
        .contains_key(&name.parse::<Name>().unwrap())
}

pub(super) fn voter_count(view: &GroupView) -> usize {
    view.roles
        .values()
        .filter(|role| **role == MembershipRole::Voter)
        .count()
}
