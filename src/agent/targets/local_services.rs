//! Connects sessions to the folders and command sets that the agent's config file defines.
//!
//! Each one is an HTTP service inside the agent, reached through an in-memory stream instead of a
//! port. A resource of type `folder` or `commands` refers to it by name. The group's config
//! therefore controls who may call it, but never what is run or read.

use std::{error::Error, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{DuplexStream, duplex},
    sync::watch,
};
use warren_agent_config::ReloadableConfig;
use warren_core::id::Name;
use warren_exec::{CommandSet, Executor, NotRunnableError};
use warren_files::{FolderAccess, FolderConfig, FolderRegistry};
use warren_group::Group;
use warren_net::offload;

use crate::folders::{FolderError, FolderRequest, publish_claim};

/// Capacity of the in-memory stream in each direction, in bytes.
const BUFFER_SIZE: usize = 256 << 10;

/// The agent's folders and command sets. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LocalServices {
    config: watch::Receiver<Arc<ReloadableConfig>>,
    pub executor: Executor,
    folders: FolderRegistry,
    group: Group,
}

/// A folder or command set, by its name in the agent's config file.
#[derive(Debug, Clone)]
pub enum LocalService {
    Commands(Name),
    Folder { name: Name, resource: Name },
}

/// This agent cannot serve a folder or command set.
#[derive(Debug, thiserror::Error)]
pub enum LocalServiceError {
    #[error("command set `{0}` is not defined in this agent's config file")]
    UnknownCommandSet(Name),
    #[error("folder `{0}` is not defined in this agent's config file")]
    UnknownFolder(Name),
    #[error(transparent)]
    Command(#[from] NotRunnableError),
    #[error(transparent)]
    Folder(#[from] FolderError),
}

impl LocalServices {
    pub fn new(
        config: watch::Receiver<Arc<ReloadableConfig>>,
        data_dir: &Path,
        group: Group,
    ) -> Self {
        Self {
            config,
            executor: Executor::default(),
            folders: FolderRegistry::new(data_dir),
            group,
        }
    }

    /// Checks that this agent can serve `service`, without running a command.
    pub async fn probe(
        &self,
        service: &LocalService,
        timeout: Duration,
    ) -> Result<(), LocalServiceError> {
        match service {
            LocalService::Commands(name) => self.find_runnable_command_set(name).await.map(drop),
            LocalService::Folder { name, resource } => {
                let config = &self.find_folder_config(name).await?;
                Ok(self
                    .folder_request(resource, name, config, timeout)
                    .probe()
                    .await?)
            }
        }
    }

    /// Opens an HTTP/1.1 connection to `service`.
    pub async fn connect(
        &self,
        service: &LocalService,
        timeout: Duration,
    ) -> Result<DuplexStream, LocalServiceError> {
        match service {
            LocalService::Commands(name) => {
                let executor = self.executor.clone();
                let name = name.clone();
                let set = Arc::new(self.find_runnable_command_set(&name).await?);

                Ok(serve_in_memory(move |request| {
                    let executor = executor.clone();
                    let name = name.clone();
                    let set = set.clone();
                    async move { executor.handle(&name, &set, request).await }
                }))
            }
            LocalService::Folder { name, resource } => {
                let config = &self.find_folder_config(name).await?;
                let handler = self
                    .folder_request(resource, name, config, timeout)
                    .open()
                    .await?;

                let name = name.clone();
                Ok(serve_in_memory(move |request| {
                    let handler = handler.clone();
                    let name = name.clone();
                    async move { handler.handle(name.as_str(), request).await }
                }))
            }
        }
    }

    async fn find_runnable_command_set(
        &self,
        name: &Name,
    ) -> Result<CommandSet, LocalServiceError> {
        let commands = self.config.borrow().commands.get(name).cloned();
        let commands =
            commands.ok_or_else(|| LocalServiceError::UnknownCommandSet(name.clone()))?;
        Ok(offload!(warren_exec::check_runnable(&commands).map(|()| commands)).await?)
    }

    fn folder_request<'a>(
        &'a self,
        resource: &'a Name,
        name: &'a Name,
        config: &'a FolderConfig,
        limit: Duration,
    ) -> FolderRequest<'a> {
        FolderRequest {
            group: &self.group,
            resource,
            folder: FolderAccess {
                registry: &self.folders,
                name,
                config,
                limit,
            },
        }
    }

    async fn find_folder_config(&self, name: &Name) -> Result<FolderConfig, LocalServiceError> {
        let folder = self.config.borrow().folders.get(name).cloned();
        if folder.is_none() {
            // The next health check tries again.
            let _ = publish_claim(&self.group, name, None).await;
        }
        folder.ok_or_else(|| LocalServiceError::UnknownFolder(name.clone()))
    }
}

/// Spawns an HTTP/1.1 server on an in-memory stream, and returns the client's end. The server stops
/// when that is dropped.
fn serve_in_memory<F, B>(handle: impl Fn(Request<Incoming>) -> F + Send + 'static) -> DuplexStream
where
    F: Future<Output = Response<B>> + Send + 'static,
    B: hyper::body::Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let (client_io, server_io) = duplex(BUFFER_SIZE);
    let service = service_fn(move |request| {
        let response = handle(request);
        async move { Ok::<_, !>(response.await) }
    });
    tokio::spawn(async move {
        drop(
            http1::Builder::new()
                .serve_connection(TokioIo::new(server_io), service)
                .await,
        )
    });
    client_io
}
