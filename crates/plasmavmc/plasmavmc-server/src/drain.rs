//! Drains nodes: on the replica that holds the election, the VMs of every node that is to be empty go to other nodes,
//! a few at a time.
//!
//! It remembers nothing. What cannot go now is looked at again, so room that comes later is used.

use std::time::Duration;

use chainfire_client::Leadership;
use hearth_service::error::ApiError;
use hearth_service::tasks::chain;
use plasmavmc_core::{Desired, Phase};

use crate::app::migrate::Mover;
use crate::app::vm::now_ms;
use crate::nodes::NodeBook;
use crate::store::Store;
use crate::store::node::NodeSnapshot;
use crate::store::requests::Along;
use crate::store::vm::VmView;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// VMs of one node that are on their way at once: they share its network.
const AT_ONCE: usize = 2;
/// Pause after a migration of a VM that has failed.
const PAUSE_MS: i64 = 30_000;

/// Drains as long as the term lasts.
pub(crate) async fn run(store: &Store, nodes: &NodeBook, leadership: &Leadership) {
    let mover = Mover {
        store,
        nodes,
        who: "drain",
    };
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        for node in nodes.draining() {
            if let Err(error) = drain(&mover, &node, leadership).await {
                tracing::warn!(node = %node.name, error = %chain(&error), "cannot drain the node; retrying");
            }
        }
    }
}

async fn drain(mover: &Mover<'_>, node: &NodeSnapshot, leadership: &Leadership) -> Result<(), ApiError> {
    let vms = mover.store.vms_on(&node.name).await?;
    let underway = vms
        .iter()
        .filter(|view| view.record.value.migration.is_some())
        .count();
    let mut free = AT_ONCE.saturating_sub(underway);
    for view in vms {
        if free == 0 {
            break;
        }
        // What is being started or stopped goes afterwards, and nobody's request is cut short.
        let runs = view.phase() == Phase::Running && view.record.value.desired == Desired::Running;
        if !(runs || view.is_off())
            || view.record.value.migration.is_some()
            || mover.store.open_operation(&view.record.value).await?.is_some()
            || mover.obstacle(&view, node).await?.is_some()
            || has_just_failed(mover.store, &view).await?
        {
            continue;
        }
        let leading = |_: &VmView| {
            Ok(Along {
                guards: vec![leadership.guard()],
                writes: Vec::new(),
            })
        };
        free -= usize::from(mover.begin(&view, node, None, leading).await?.is_some());
    }
    Ok(())
}

async fn has_just_failed(store: &Store, view: &VmView) -> Result<bool, ApiError> {
    let vm = &view.record.value;
    let Some(last) = vm.operation else {
        return Ok(false);
    };
    let last = store.operation(vm.project_id, last.id).await?;
    Ok(last.is_some_and(|last| {
        let failed = last.value.passage.is_some() && last.value.error.is_some();
        failed
            && last
                .value
                .ended_at_ms
                .is_some_and(|at_ms| now_ms() - at_ms < PAUSE_MS)
    }))
}
