//! The run with which a migration brings the target's replica up to date.

use std::sync::atomic::{AtomicU64, Ordering};

use plasmavmc_client::agent::{Assignment, TransferRequest};
use tokio::sync::mpsc;

use super::{Job, RunSender};
use crate::command::Command;
use crate::copy;
use crate::copy::bandwidth::Bandwidth;
use crate::node::Node;
use crate::storage::replica_stream::{Greeting, Message, unexpected_message};
use crate::transfer::{Lease, TransferError};

pub(crate) struct LastRun<'a> {
    pub(crate) node: &'a Node,
    pub(crate) assignment: &'a Assignment,
    /// The node to which the VM migrates.
    pub(crate) target: &'a str,
    /// The migration serves the run's lease on this channel.
    pub(crate) lease_commands: mpsc::Sender<Command>,
    pub(crate) bandwidth: &'a Bandwidth,
    /// Shows how much the target still has to verify, and then how much of the current disk is still to be read.
    pub(crate) left_bytes: &'a AtomicU64,
}

impl LastRun<'_> {
    /// Has the target verify its replica, and then sends the run. Returns the run's checkpoint.
    pub(crate) async fn send(self) -> Result<String, TransferError> {
        let assignment = self.assignment;
        let job = Job::from_assignment(assignment).filter(|job| job.plan.node == self.target);
        let job = job.ok_or(TransferError::Busy("the target does not accept runs yet"))?;
        let plan = &job.plan;
        let greeting = Greeting {
            task: plan.id.clone(),
            checksums: None,
            verify: true,
        };
        let _no_other_run = self.node.storage.lock(&assignment.vm_id).await;
        let stream = copy::dial(self.node, &plan.node, &plan.address, &greeting).await?;
        let mut stream = self.bandwidth.limit(stream);
        let last_run = loop {
            match Message::receive(&mut stream).await?.0 {
                Message::Verifying { left_bytes } => self.left_bytes.store(left_bytes, Ordering::Relaxed),
                Message::LastRun(last_run) => break last_run,
                _ => return Err(unexpected_message().into()),
            }
        };

        let request = TransferRequest {
            vm_id: assignment.vm_id.clone(),
            items: job.transfer_items(),
            ..Default::default()
        };
        let importing = false;
        let sender = RunSender {
            node: self.node,
            lease: Lease::request(self.lease_commands, &request, importing).await?,
            job: &job,
            last_run,
            left_bytes: self.left_bytes,
        };
        sender.send_and_commit(assignment, &mut stream).await
    }
}
