//! Runs all watch sessions of one connection in one task, so that their events are written to the socket in
//! batches.
//!
//! A *session* serves one gRPC watch stream. With one task per session, the connection's task would run right
//! after each session and write every event separately. The sessions cannot run in the connection's own task
//! either, because it stops polling a stream whose client does not read.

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

    /// Adds a session to its connection's group. Starts the group's task if this is the first session.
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

    /// Polls the group's sessions until none is left, then removes the group.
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
            // Drive the sessions until one is added or one ends.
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
            let first = async move {
                // The second session releases this one by dropping the sender.
                let _ = released.await;
                finish.send(()).unwrap();
            };
            let second = async { drop(release) };
            let remote = None;
            groups.add(&tasks, remote, first.boxed());
            tokio::task::yield_now().await;
            groups.add(&tasks, remote, second.boxed());
            finished.await.unwrap();
            assert!(groups.lock().is_empty());
        }
    }
}
