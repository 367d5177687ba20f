//! Keeps a busy task from polling the futures that it merely watches.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc,
        atomic::{
            AtomicBool,
            Ordering::{AcqRel, Acquire, Release},
        },
    },
    task::{Context, Poll, Wake, Waker},
};

struct WakeFlag {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Release);
        self.task.wake_by_ref();
    }
}

/// Polls `future` only after it has asked for that, instead of at every wakeup of its task.
///
/// Use it for a rare event in a `select!` whose other branch moves data.
pub fn poll_on_wake<F: Future>(mut future: Pin<&mut F>) -> impl Future<Output = F::Output> + Unpin {
    let mut flag: Option<Arc<WakeFlag>> = None;
    poll_fn(move |cx| {
        // The future may have moved to another task.
        flag.take_if(|flag| !flag.task.will_wake(cx.waker()));
        let flag = flag.get_or_insert_with(|| {
            Arc::new(WakeFlag {
                is_woken: AtomicBool::new(true),
                task: cx.waker().clone(),
            })
        });

        if !flag.is_woken.load(Acquire) {
            return Poll::Pending;
        }

        // A swap also acquires what a second wakeup has published since the load.
        flag.is_woken.swap(false, AcqRel);
        future
            .as_mut()
            .poll(&mut Context::from_waker(&flag.clone().into()))
    })
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, time::Duration};

    use futures_util::FutureExt;
    use tokio::{task::yield_now, time::sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn future_is_polled_only_for_its_own_wakeup_or_a_new_task() {
        let task = tokio::spawn(async {
            let mut polls = 0;
            let mut timer = pin!(sleep(Duration::from_secs(1)));
            let counted = pin!(poll_fn(move |cx| {
                polls += 1;
                timer.as_mut().poll(cx).map(|()| polls)
            }));
            let mut watched = poll_on_wake(counted);
            assert_eq!((&mut watched).now_or_never(), None);
            let busy = async {
                for _ in 0..20 {
                    yield_now().await;
                }
            };
            tokio::join!(watched, busy).0
        });
        assert_eq!(task.await.unwrap(), 3);
    }
}
