//! Runs the monitor's endless loops as tasks that end at shutdown.

use hearth_service::tasks::{Kind, Tasks};

/// Spawns `work` as a critical task, and cancels it when the process stops.
pub(crate) fn spawn_until_stop(
    tasks: &Tasks,
    name: &'static str,
    work: impl Future<Output = ()> + Send + 'static,
) {
    let stop = tasks.clone();
    let work = Box::pin(work);
    tasks.spawn(name, Kind::Critical, async move {
        tokio::select! {
            () = work => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });
}
