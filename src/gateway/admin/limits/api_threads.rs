//! Runs API requests on threads of their own, so that no request can block the threads that move
//! data.
//!
//! Only the polling moves. Sockets, timers and spawned tasks still belong to the gateway's runtime,
//! so a listener that a request opens is served by the threads that move data.

use std::{future::poll_fn, io, pin::pin, sync::Arc};

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::{JoinError, JoinHandle},
};
use tokio_util::task::AbortOnDropHandle;

use crate::limits::request_account::RequestAccount;

const THREADS: usize = 2;

/// Cheap to clone. The threads exit when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct ApiThreads(Arc<Executor>);

/// The runtime is `None` only while it is dropped.
#[derive(Debug)]
struct Executor(Option<Runtime>, Handle);

impl ApiThreads {
    /// Starts the threads.
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("warren-api")
            .build()?;
        let handle = runtime.handle().clone();
        Ok(Self(Arc::new(Executor(Some(runtime), handle))))
    }

    /// Runs `work` on these threads, at the expense of `account`. Dropping the returned future
    /// cancels it.
    async fn run<T: Send + 'static>(
        &self,
        account: RequestAccount,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, JoinError> {
        let gateway = Handle::current();
        AbortOnDropHandle::new(self.0.1.spawn(async move {
            let mut work = pin!(work);
            poll_fn(|context| {
                let _entered = gateway.enter();
                account.run(|| work.as_mut().poll(context))
            })
            .await
        }))
        .await
    }

    /// Runs `work` on these threads, at the expense of `account`. Only the shutdown of the
    /// gateway's runtime cancels it.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        account: RequestAccount,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let threads = self.clone();
        tokio::spawn(async move { resume_panic(threads.run(account, work).await) })
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which async code must not do.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Middleware that starts a request on the API's threads, with an account of its own.
pub(crate) async fn middleware(
    State(threads): State<ApiThreads>,
    mut request: Request,
    next: Next,
) -> Response {
    let account = RequestAccount::default();
    request.extensions_mut().insert(account.clone());
    resume_panic(threads.run(account, next.run(request)).await)
}

/// A task that is being awaited has not been canceled, and its threads are alive, so it can only
/// have failed by a panic.
fn resume_panic<T>(result: Result<T, JoinError>) -> T {
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// The test's runtime has one thread, so this would never end if the work ran there, or if its
    /// task did not.
    #[tokio::test]
    async fn work_that_blocks_leaves_the_gateways_threads_running() {
        let gateway_thread = std::thread::current().id();
        let work = async {
            let (sender, receiver) = mpsc::channel();
            tokio::spawn(async move { sender.send(std::thread::current().id()) });
            receiver.recv().unwrap()
        };
        assert_eq!(
            ApiThreads::start()
                .unwrap()
                .spawn(RequestAccount::default(), work)
                .await
                .unwrap(),
            gateway_thread
        );
    }
}
