//! Starts one task for each VM: at startup from the journal, later for each new assignment.

use std::sync::Arc;

use hearth_service::tasks::Kind;
use plasmavmc_client::agent::Assignment;
use plasmavmc_hypervisor::MachineId;

use crate::journal::Entry;
use crate::node::{Node, NodeComponents};
use crate::vm::VmTask;
use crate::vm_table::{AssignError, Mailbox};

/// Starts the tasks of the journaled VMs, which adopt running guests and start those that should run.
pub(crate) fn start(components: NodeComponents, entries: Vec<(MachineId, Entry)>) -> Arc<Node> {
    let node = Node::new(components, entries);
    crate::transfer::discard_volume_imports(&node);
    for mailbox in node.vms.recover() {
        spawn(&node, mailbox);
    }
    node
}

/// Accepts an assignment. It is in the journal when this returns.
pub(crate) fn assign(node: &Arc<Node>, assignment: Assignment) -> Result<(), AssignError> {
    if let Some(mailbox) = node.vms.assign(assignment, &node.observations)? {
        spawn(node, mailbox);
    }
    Ok(())
}

fn spawn(node: &Arc<Node>, mailbox: Mailbox) {
    let task = VmTask::new(node.clone(), mailbox);
    node.tasks.spawn("vm", Kind::Background, async move {
        task.run().await;
        Ok(())
    });
}
