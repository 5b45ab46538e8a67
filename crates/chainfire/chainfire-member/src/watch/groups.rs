//! Runs all watch sessions of one connection in one task, so that their events are written to the socket in
//! batches.
//!
//! With one task per session, the connection would run right after each session and write every event
//! separately. The connection's own task cannot be used, because it stops polling a stream whose client does
//! not read.
//!
//! A *session* serves one gRPC watch stream.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use hearth_service::tasks::{Kind, Tasks};
use tokio::sync::Notify;

/// A client's address. All connections without an address share one task.
type RemoteAddr = Option<SocketAddr>;

#[derive(Default)]
struct Group {
    /// Sessions that the task has not picked up yet. The connection's stream limit bounds their number.
    added: Vec<BoxFuture<'static, ()>>,
    wake: Arc<Notify>,
}

/// The session groups by connection. A group is in the map exactly while its task runs.
#[derive(Clone, Default)]
pub(super) struct SessionGroups(Arc<Mutex<HashMap<RemoteAddr, Group>>>);

impl SessionGroups {
    fn lock(&self) -> MutexGuard<'_, HashMap<RemoteAddr, Group>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, tasks: &Tasks, remote: RemoteAddr, session: BoxFuture<'static, ()>) {
        let mut groups = self.lock();
        let group = groups.entry(remote).or_insert_with(|| {
            let groups = self.clone();
            tasks.spawn("watch streams", Kind::Background, async move {
                groups.run(remote).await;
                Ok(())
            });
            Group::default()
        });
        group.added.push(session);
        group.wake.notify_one();
    }

    async fn run(&self, remote: RemoteAddr) {
        let mut running = FuturesUnordered::new();
        loop {
            let wake = {
                let mut groups = self.lock();
                let group = groups.entry(remote).or_default();
                running.extend(group.added.drain(..));
                if running.is_empty() {
                    groups.remove(&remote);
                    return;
                }
                group.wake.clone()
            };
            tokio::select! {
                () = wake.notified() => {}
                _ = running.next() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn waiting_session_does_not_block_others_and_empty_group_is_removed() {
        let groups = SessionGroups::default();
        let tasks = Tasks::new();
        // The first session waits for the second. Round two checks that a removed group can start again.
        for _ in 0..2 {
            let (release, released) = oneshot::channel::<()>();
            let (finish, finished) = oneshot::channel();
            groups.add(&tasks, None, released.map(|_| finish.send(()).unwrap()).boxed());
            tokio::task::yield_now().await;
            groups.add(&tasks, None, async { drop(release) }.boxed());
            finished.await.unwrap();
            assert!(groups.lock().is_empty());
        }
    }
}
