//! Copies a detached volume, either within this node or between two nodes.

use plasmavmc_client::agent::{MoveVolume, StorageReport, VolumeCopy};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;

use super::Reporter;
use super::copies::{self, SourceDisk};
use crate::copy;
use crate::copy::files::Manifest;
use crate::copy::listener::Listener;
use crate::error::{MigrationError, VmError};
use crate::node::Node;
use crate::volumes::INCOMING_MARKER_FILE;

/// First message of the sending node: the task that it serves and the files that follow.
#[derive(Serialize, Deserialize)]
struct Greeting {
    task: String,
    files: Manifest,
}

/// Runs this node's part of the move. The node that has a destination (`to`) writes the new copy; the other
/// node sends the volume.
pub(super) async fn run(node: &Node, task: &MoveVolume, reporter: &Reporter) -> Result<(), VmError> {
    let Some(to) = &task.to else {
        return send(node, task, reporter).await;
    };
    let disk = node.volumes.disk(&copies::volume(to))?;
    // A new copy has a marker file. If the marker names this task, the copy is complete and may already have
    // been reported. The source may have been discarded since, so the copy must not be started again.
    let marker = disk.path.with_file_name(INCOMING_MARKER_FILE);
    let is_complete = std::fs::read(marker).is_ok_and(|task_id| task_id == reporter.id().as_bytes());
    if is_complete {
        return Ok(());
    }

    let _claim = copies::begin(node, to).await?;
    let writing = Box::pin(write_copy(node, task, to, reporter));
    copies::within_reserve(node, std::slice::from_ref(to), writing).await?;
    node.fail_points.reach("agent.move.copied").await;
    copies::write_marker(&disk, reporter.id())?;
    node.fail_points.reach("agent.move.held").await;
    Ok(())
}

/// Writes the new copy, from a local source if the task has one, and otherwise from the peer.
async fn write_copy(
    node: &Node,
    task: &MoveVolume,
    to: &VolumeCopy,
    reporter: &Reporter,
) -> Result<(), VmError> {
    let target = node.volumes.disk(&copies::volume(to))?;
    if let Some(from) = task.from.as_ref().map(copies::volume) {
        let _claim = node.volumes.claim(&from).await?;
        let source = SourceDisk::of_volume(node.volumes.disk(&from)?);
        source
            .copy_to(&target, to, &|sent, left| reporter.progress(sent, left))
            .await?;
        return Ok(());
    }

    // The control plane passes the reported address on to the sending node.
    let mut listener = Listener::open(node, &task.peer, reporter.id()).await?;
    reporter.put(StorageReport {
        address: listener.address(),
        ..Default::default()
    });
    let (mut stream, greeting) = copy::with_timeout(
        copy::STALL_TIMEOUT,
        "waiting for the other node",
        listener.accept::<Greeting>(),
    )
    .await?;
    // A volume has no base image.
    let base_image = None;
    greeting
        .files
        .receive(&copies::layered(&target), base_image, &mut stream)
        .await?;
    Ok(())
}

/// Sends the volume to the node that writes the new copy.
async fn send(node: &Node, task: &MoveVolume, reporter: &Reporter) -> Result<(), VmError> {
    let from = copies::volume(task.from.as_ref().ok_or(MigrationError::Cancelled)?);
    let _claim = node.volumes.claim(&from).await?;
    let disk = copies::layered(&node.volumes.disk(&from)?);
    let is_open_in_guest = false;
    let greeting = Greeting {
        task: reporter.id().to_owned(),
        files: Manifest::for_volume(&disk, is_open_in_guest)?,
    };
    let mut stream = copy::dial(node, &task.peer, &task.address, &greeting).await?;
    let send_result = greeting
        .files
        .send(&disk, &mut stream, &|sent, left| reporter.progress(sent, left))
        .await;
    match send_result {
        // The receiver reports the outcome, so even a lost connection is not this node's failure. Wait for
        // the receiver to close the connection, because closing first could discard data that it has not read
        // yet.
        Ok(_) | Err(MigrationError::Disconnected) => {
            let _closed = stream.read_u8().await;
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}
