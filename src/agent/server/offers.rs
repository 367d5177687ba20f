//! What the agent's own file offers to callers: commands and folders.
//!
//! ```text
//! request ─▶ exchange ─┬▶ POST /reindex, POST /mcp ─▶ values checked ─▶ program ─▶ its output and exit code
//!                      └▶ GET, PUT, PROPFIND …     ─▶ files below one folder
//! ```
//! An offer is an HTTP application within the agent. A resource of type `folder` or `commands` refers to it by name, and
//! no port is opened. So the group's config can say who may call, and never what is run or read.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    error::Error,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{DuplexStream, duplex},
    sync::watch,
    task::spawn_blocking,
    time::timeout,
};
use warren_core::{config::Offer, id::Name};
use warren_protocols::commands::Command;

use crate::config::Live;

mod allowance;
mod answer;
mod folder;
mod program;
mod resident;
mod running;
pub(crate) mod user;

use folder::Common;
pub(crate) use folder::{Bounds, Folder, ProtectedPath};
use resident::Residents;

/// Bytes between the exchange and the offer.
const BUFFER: usize = 256 << 10;

/// Commands that callers reach through one resource.
pub(crate) type Set = BTreeMap<Name, Command>;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Offers {
    live: watch::Receiver<Arc<Live>>,
    /// How often each program runs at this moment.
    running: Arc<Mutex<BTreeMap<String, usize>>>,
    /// Programs that stay.
    residents: Residents,
    /// By name.
    folders: Arc<Mutex<BTreeMap<String, Arc<Common>>>>,
}

/// Held for as long as a program runs.
#[derive(Debug)]
struct Turn {
    offers: Offers,
    of: String,
}

impl Offers {
    pub(crate) fn new(live: watch::Receiver<Arc<Live>>) -> Self {
        Self { live, running: Arc::default(), residents: Residents::default(), folders: Arc::default() }
    }

    /// Whether callers can use the offer here; if not, why.
    pub(crate) async fn look(&self, offer: Offer<'_>, within: Duration) -> Result<(), String> {
        match offer {
            Offer::Commands(set) => can_run(&self.commands(set)?.1),
            Offer::Folder(name) => {
                let read = |folder: &Folder, _| folder.open()?.entries()?.next().transpose().map(drop);
                self.with_folder(name, within, read).await
            }
        }
    }

    /// A connection to the offer.
    pub(crate) async fn connect(&self, offer: Offer<'_>, within: Duration) -> Result<DuplexStream, String> {
        match offer {
            Offer::Commands(set) => {
                let (offers, found) = (self.clone(), self.commands(set)?);
                can_run(&found.1)?;
                Ok(serve(move |request| {
                    let (offers, found) = (offers.clone(), found.clone());
                    async move { answer::answer(&offers, found, request).await }
                }))
            }
            Offer::Folder(name) => {
                let handler = self.with_folder(name, within, Folder::handler).await?;
                let name: Arc<str> = name.into();
                Ok(serve(move |request| {
                    let (handler, name) = (handler.clone(), name.clone());
                    async move { handler.answer(&name, request).await }
                }))
            }
        }
    }

    fn commands(&self, set: &str) -> Result<(Name, Set), String> {
        let live = self.live.borrow();
        let found = live.commands.iter().find(|(name, _)| name.as_str() == set);
        let found = found.map(|(name, set)| (name.clone(), set.clone()));
        found.ok_or_else(|| format!("command set `{set}` is not defined in this agent's config file"))
    }

    async fn with_folder<T: Send + 'static>(
        &self,
        name: &str,
        within: Duration,
        work: impl FnOnce(&Folder, Arc<Common>) -> io::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let folder = {
            let live = self.live.borrow();
            live.folders.iter().find(|(found, _)| found.as_str() == name).map(|(_, folder)| folder.clone())
        };
        let folder =
            folder.ok_or_else(|| format!("folder `{name}` is not defined in this agent's config file"))?;
        let path = folder.path.display().to_string();
        let hangs = || format!("timed out opening {path}");
        let common = {
            let mut folders = self.folders.lock().unwrap_or_else(PoisonError::into_inner);
            folders.entry(name.to_owned()).or_default().clone()
        };
        let opening = async {
            let turn = common.opening.clone().acquire_owned().await.map_err(io::Error::other)?;
            let opened = spawn_blocking(move || {
                let done = work(&folder, common);
                drop(turn);
                done
            });
            opened.await.map_err(io::Error::other)?
        };
        let done = timeout(within, opening).await.map_err(|_| hangs())?;
        done.map_err(|error| format!("failed to open {path}: {error}"))
    }

    /// `None` while it runs as often as it may.
    fn take_turn(&self, of: String, at_once: usize) -> Option<Turn> {
        let mut running = self.lock();
        let count = running.entry(of.clone()).or_default();
        let has_room = *count < at_once;
        *count += usize::from(has_room);
        has_room.then(|| Turn { offers: self.clone(), of })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Answers requests on the other side of the connection until that is dropped.
fn serve<F, B>(answer: impl Fn(Request<Incoming>) -> F + Send + 'static) -> DuplexStream
where
    F: Future<Output = Response<B>> + Send + 'static,
    B: hyper::body::Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let (near, far) = duplex(BUFFER);
    let service = service_fn(move |request| {
        let answered = answer(request);
        async move { Ok::<_, Infallible>(answered.await) }
    });
    tokio::spawn(
        async move { drop(http1::Builder::new().serve_connection(TokioIo::new(far), service).await) },
    );
    near
}

fn can_run(commands: &Set) -> Result<(), String> {
    for (name, command) in commands {
        if !is_program(command.program()) {
            return Err(format!(
                "command `{name}`: {} does not exist or is not executable",
                command.program()
            ));
        }
        if let Some(user) = &command.limits.user {
            user::may_become(user).map_err(|error| format!("command `{name}`: {error}"))?;
        }
    }
    Ok(())
}

fn is_program(path: &str) -> bool {
    #[cfg(unix)]
    let may_run = |found: &std::fs::Metadata| {
        std::os::unix::fs::PermissionsExt::mode(&found.permissions()) & 0o111 != 0
    };
    #[cfg(not(unix))]
    let may_run = |_: &std::fs::Metadata| true;
    std::fs::metadata(path).is_ok_and(|found| found.is_file() && may_run(&found))
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut running = self.offers.lock();
        if let Some(count) = running.get_mut(&self.of) {
            *count -= 1;
        }
    }
}
