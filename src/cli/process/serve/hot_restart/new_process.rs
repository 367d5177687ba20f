//! The side of a hot restart that takes over. Its standard input is the channel to the old process.

use std::{
    env,
    fs::File,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::process::CommandExt,
    },
    path::{Path, PathBuf},
    pin::pin,
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, anyhow, bail, ensure};
use tokio::time::{sleep, timeout};
use warren_net::{
    handover::{Generation, ReleasedState},
    listener::{ListenerTable, Sharing, SocketKey},
};

use super::{
    Predecessors, Server,
    channel::{self, Channel, FromSuccessor, ToSuccessor},
};
use crate::serve::data_dir_lock::DataDirLock;

/// Marks a process that a hot restart has started.
pub(in crate::serve) const ENVIRONMENT_VARIABLE: &str = "WARREN_HOT_RESTART";
/// Its value in the old process's child, and in the child of that one, which is the successor.
pub(super) const DETACH: &str = "detach";
const TAKE_OVER: &str = "take-over";
/// How long the system may take to release the other files of a process whose channel has closed.
const EXIT_DELAY: Duration = Duration::from_millis(200);
/// How long the sockets that the old process has bound last wait for this one to learn of them.
const UNCLAIMED_SOCKET_TIMEOUT: Duration = Duration::from_secs(5);

/// A hot restart in progress.
#[derive(Debug)]
pub(super) struct Takeover {
    channel: Channel,
    predecessors: Arc<Predecessors>,
    listeners: ListenerTable,
    pub(super) generation: Generation,
    pub(super) released: ReleasedState,
}

/// Loads the config and runs the server. In a hot restart, reports an error of either to the old
/// process.
///
/// The old process's child only checks the config and starts another process, which the service
/// manager adopts. systemd would not notice the exit of a main process that is not its own child.
pub(in crate::serve) fn run_detached<C>(
    load_config: impl FnOnce() -> anyhow::Result<C>,
    run: impl FnOnce(C) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let Ok(stage) = env::var(ENVIRONMENT_VARIABLE) else {
        return run(load_config()?);
    };
    let result = load_config().and_then(|config| {
        if stage == DETACH {
            detach()
        } else {
            run(config)
        }
    });
    if let Err(error) = &result {
        // After the handover, nothing reads this.
        drop(send_blocking(&FromSuccessor::Failed {
            reason: format!("{error:#}"),
        }));
    }
    result
}

fn detach() -> anyhow::Result<()> {
    let mut arguments = env::args_os();
    let mut command =
        Command::new(env::current_exe().context("failed to locate the warren binary")?);
    command
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .env(ENVIRONMENT_VARIABLE, TAKE_OVER);
    let pid = command
        .spawn()
        .context("failed to start the new process")?
        .id();
    Ok(send_blocking(&FromSuccessor::Started {
        pid,
        version: warren_core::release::version().to_owned(),
    })?)
}

fn send_blocking(message: &FromSuccessor) -> io::Result<()> {
    io::Write::write_all(
        &mut File::from(io::stdin().as_fd().try_clone_to_owned()?),
        &channel::encode(message)?,
    )
}

impl Takeover {
    /// Receives the old process's offer, with the path of the binary and the first generation's
    /// standard input. Returns `None` if there is no old process, or if it has died before it made
    /// one.
    pub(super) async fn receive(
        data_dir: &Path,
        own_store: &str,
        predecessors: &Arc<Predecessors>,
        listeners: &ListenerTable,
    ) -> anyhow::Result<Option<(Self, PathBuf, Option<File>)>> {
        if env::var_os(ENVIRONMENT_VARIABLE).is_none() {
            return Ok(None);
        }

        let channel = Channel::from(channel::into_stream(
            io::stdin().as_fd().try_clone_to_owned()?,
        )?);
        let offer = channel
            .receive()
            .await
            .context("failed to read from the old process")?;
        let Some((
            ToSuccessor::Offer {
                generation,
                program,
                store,
            },
            descriptors,
        )) = offer
        else {
            sleep(EXIT_DELAY).await;
            return Ok(None);
        };

        // Both processes must see the same revocations, and a typo must not create a new CA.
        ensure!(
            store == own_store,
            "the running process uses the store {store}; changing it needs a restart"
        );

        let mut files = descriptors.into_iter().map(File::from);
        DataDirLock::inherit(
            files.next().context("the old process sent no lock")?,
            data_dir,
        )?
        .hold_until_exit();

        // This comes before any socket is inherited. The old process may still kill this one, and
        // any connection that it had accepted would be lost.
        listeners.set_sharing(Sharing::Standby);

        let takeover = Self {
            channel,
            predecessors: predecessors.clone(),
            listeners: listeners.clone(),
            generation,
            released: ReleasedState::default(),
        };
        takeover.receive_step().await?;
        tracing::info!(
            generation = generation.number,
            "received the old process's sockets"
        );
        Ok(Some((takeover, program, files.next())))
    }

    pub(super) async fn wait_for_release(&mut self) -> anyhow::Result<()> {
        self.send(FromSuccessor::Prepared).await;
        if let Some(ToSuccessor::Released(state)) = self.receive_step().await? {
            self.released = state;
        }
        Ok(())
    }

    /// Waits until `server` can replace the old process, and that process has committed.
    pub(super) async fn complete(&self, server: &Server) -> anyhow::Result<()> {
        if matches!(server, Server::Agent(_)) {
            // Its peers must reach it now.
            self.listeners.set_sharing(Sharing::Shared);
        }

        let committed = self.receive_step();
        let reporting = async {
            match server.wait_until_ready_to_replace(&self.released).await {
                Ok(()) => self.send(FromSuccessor::Ready).await,
                Err(conditions) => return anyhow!(conditions),
            }
            // Being ready is not enough to take over. Only the old process's commit or its exit may
            // end the wait.
            std::future::pending().await
        };

        tokio::select! {
            // If the old process dies, this one is better than none, ready or not.
            committed = committed => drop(committed?),
            error = reporting => bail!(error),
        }

        // Other threads accept connections at once, and their sessions need the inherited state.
        server.take_over(&self.released).await;
        self.listeners.set_sharing(Sharing::Exclusive);
        Ok(())
    }

    /// Keeps the sockets that the old process binds after the handover, until that process exits.
    ///
    /// Closes those that this process does not ask for. They still listen, so their callers would
    /// hang instead of being refused.
    pub(super) async fn inherit_late_sockets(self) {
        loop {
            let mut receiving = pin!(self.channel.receive());
            let received = match timeout(UNCLAIMED_SOCKET_TIMEOUT, &mut receiving).await {
                Ok(received) => received,
                Err(_) => {
                    self.listeners.close_unclaimed();
                    receiving.await
                }
            };

            let Ok(Some((ToSuccessor::Sockets(keys), sockets))) = received else {
                break;
            };
            if let Err(error) = self.inherit(keys, sockets) {
                tracing::warn!(%error, "failed to inherit a new port");
            }
        }

        sleep(UNCLAIMED_SOCKET_TIMEOUT).await;
        self.listeners.close_unclaimed();
    }

    fn inherit(&self, keys: Vec<SocketKey>, sockets: Vec<OwnedFd>) -> anyhow::Result<()> {
        // The kernel drops the descriptors that exceed the open file limit, and `zip` would hide
        // that.
        ensure!(
            keys.len() == sockets.len(),
            "failed to receive the listening sockets; raise the open file limit"
        );

        for (key, socket) in keys.into_iter().zip(sockets) {
            self.listeners.inherit(key, socket.into());
        }
        Ok(())
    }

    /// Ignores a failure, because the next read shows that the old process has died.
    pub(super) async fn send(&self, message: FromSuccessor) {
        drop(self.channel.send(&message, &[]).await);
    }

    /// Returns the old process's next step, and keeps the sockets and channels that come before it.
    /// Returns `None` if that process has died.
    async fn receive_step(&self) -> anyhow::Result<Option<ToSuccessor>> {
        loop {
            match self
                .channel
                .receive()
                .await
                .context("failed to read from the old process")?
            {
                Some((ToSuccessor::Sockets(keys), sockets)) => self.inherit(keys, sockets)?,
                Some((ToSuccessor::Predecessor(info), descriptors)) => {
                    let socket: OwnedFd = descriptors
                        .into_iter()
                        .next()
                        .context("the old process sent no channel")?;
                    self.predecessors
                        .add(info, channel::into_stream(socket)?.into());
                }
                Some((step, _)) => return Ok(Some(step)),
                None => {
                    tracing::warn!(
                        "the old process has exited during the hot restart, continuing without it"
                    );
                    sleep(EXIT_DELAY).await;
                    return Ok(None);
                }
            }
        }
    }
}
