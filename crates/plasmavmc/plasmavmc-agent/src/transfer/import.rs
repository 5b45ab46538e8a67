//! Receives new contents for the disks and state files of a stopped VM, or for a detached volume.
//!
//! State files hold UEFI variables and TPM state. A *grant* is the lease on a VM's disks; a detached volume
//! has none.

use std::io;
use std::path::{Path, PathBuf};

use plasmavmc_client::agent::transfer_item::Kind;
use plasmavmc_client::agent::{TransferFrame, TransferItem, TransferReady, TransferRequest};
use plasmavmc_core::MAX_DISK_BYTES;
use plasmavmc_hypervisor::kvm::state_files;
use plasmavmc_image::Qcow2Writer;
use tonic::Streaming;

use super::disks::{Disk, item_volume};
use super::staging::{Destination, Staging, staged_path};
use super::{Frame, Lease, LeaseGrant, Sender, TransferError, blocking, decoder, wait_for_low_space};
use crate::node::Node;

/// The destination of one item's extents: a staged qcow2 file, or an in-memory state file.
enum Target {
    /// The staged file's path and its writer.
    Disk(PathBuf, Qcow2Writer),
    /// The state file's name and its contents.
    State(String, Vec<u8>),
}

/// Serves an import into the request's detached volume, or else into its VM.
pub(super) async fn serve(
    node: &Node,
    request: &TransferRequest,
    sender: &Sender,
    inbound: &mut Streaming<TransferFrame>,
) -> Result<(), TransferError> {
    if let Some(volume) = &request.volume {
        let disks = [Disk::of_volume_for_import(node, volume).await?];
        let staging = Staging::create(node, &volume.volume_id, Destination::DetachedVolume, &disks)?;
        let no_grant = None;
        return import(node, staging, &disks, no_grant, &request.items, sender, inbound).await;
    }

    let importing = true;
    let lease = Lease::acquire(node, request, importing).await?;
    let grant = &lease.grant;
    let work = async {
        let mut disks = Vec::new();
        for item in &grant.disks {
            let volume = item_volume(&grant.spec, item)?;
            disks.push(Disk::of_vm_for_import(node, volume, grant.root.dir()).await?);
        }
        let replaces_boot_disk = grant
            .disks
            .iter()
            .any(|item| matches!(item.kind, Some(Kind::Root(_))));
        let destination = Destination::Vm {
            directory: grant.root.dir(),
            replaces_boot_disk,
        };
        let staging = Staging::create(node, lease.id.as_str(), destination, &disks)?;
        import(
            node,
            staging,
            &disks,
            Some(grant),
            &request.items,
            sender,
            inbound,
        )
        .await
    };
    lease.run(Box::pin(work)).await
}

/// Writes the received items to staged files. The disks are not changed until the server sends `Commit`.
async fn import(
    node: &Node,
    staging: Staging,
    disks: &[Disk],
    grant: Option<&LeaseGrant>,
    items: &[TransferItem],
    sender: &Sender,
    inbound: &mut Streaming<TransferFrame>,
) -> Result<(), TransferError> {
    let targets = create_targets(node, disks, grant, items)?;
    let ready = TransferReady {
        accepts_chunks: true,
        ..TransferReady::default()
    };
    sender.send(Frame::Ready(ready)).await?;
    let directories = disks
        .iter()
        .filter_map(|disk| disk.path().parent().map(Path::to_owned));
    let targets = tokio::select! {
        targets = receive_extents(node, items, targets, inbound) => targets?,
        error = wait_for_low_space(node, directories.collect()) => return Err(error),
    };

    // The server has sent `Commit`.
    for target in targets {
        match target {
            Target::Disk(path, writer) => blocking(|| writer.finish())
                .await
                .map_err(TransferError::write(&path))?,
            Target::State(name, bytes) => staging.put_state(&name, &bytes)?,
        }
    }
    staging.commit(node, disks).await
}

/// Creates one target per item. `disks` has the same order as the items that are not state files.
fn create_targets(
    node: &Node,
    disks: &[Disk],
    grant: Option<&LeaseGrant>,
    items: &[TransferItem],
) -> Result<Vec<Target>, TransferError> {
    // Only a VM has state files and a root disk.
    let is_vm = grant.is_some();
    let root_bytes = grant.map_or(0, |grant| grant.spec.disk_bytes);
    let mut remaining_disks = disks.iter();
    let mut targets = Vec::new();
    for item in items {
        if is_vm && let Some(Kind::StateFile(name)) = &item.kind {
            targets.push(Target::for_state_file(name, item.size_bytes)?);
        } else {
            let disk = remaining_disks.next().ok_or(TransferError::Protocol)?;
            targets.push(Target::for_disk(node, disk, item.size_bytes, root_bytes)?);
        }
    }
    Ok(targets)
}

/// Writes the received extents to their targets until the server sends `Commit`.
async fn receive_extents(
    node: &Node,
    items: &[TransferItem],
    mut targets: Vec<Target>,
    inbound: &mut Streaming<TransferFrame>,
) -> Result<Vec<Target>, TransferError> {
    let (decoder, mut extents) = decoder::pipeline();
    let write = async {
        while let Some(extent) = extents.next().await? {
            // The blocking thread must own the targets, so it takes them and hands them back.
            let (returned_targets, extent) = blocking(move || {
                let target = targets.get_mut(extent.item).ok_or(TransferError::Protocol)?;
                target.write(extent.offset, extent.data())?;
                Ok::<_, TransferError>((targets, extent))
            })
            .await?;
            targets = returned_targets;
            extents.recycle(extent);
            node.fail_points.reach("agent.import.written").await;
        }
        Ok(targets)
    };
    let ((), targets) = tokio::try_join!(decoder.run(items, inbound), write)?;
    Ok(targets)
}

impl Target {
    fn for_state_file(name: &str, size_bytes: u64) -> Result<Self, TransferError> {
        match usize::try_from(size_bytes) {
            Ok(size) if size <= state_files::MAX_BYTES => Ok(Self::State(name.to_owned(), vec![0; size])),
            _ => Err(TransferError::Protocol),
        }
    }

    /// Creates the staged file for `size_bytes` of data. A volume keeps its size. A root disk has at least
    /// the VM's configured size, `root_bytes`, and may be larger.
    fn for_disk(node: &Node, disk: &Disk, size_bytes: u64, root_bytes: u64) -> Result<Self, TransferError> {
        let (min_bytes, max_bytes) = match disk {
            Disk::Root(_) => (root_bytes, MAX_DISK_BYTES),
            Disk::Volume(ready, _) => (ready.size_bytes, ready.size_bytes),
        };
        if size_bytes > max_bytes {
            let message = format!("{size_bytes} bytes do not fit into a disk of {max_bytes} bytes");
            return Err(TransferError::Refused(message));
        }
        let path = staged_path(node, disk);
        let create = || -> io::Result<_> {
            use std::os::unix::fs::OpenOptionsExt;
            let file = std::fs::File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path)?;
            Qcow2Writer::new(file, size_bytes.max(min_bytes))
        };
        let writer = create().map_err(TransferError::write(&path))?;
        Ok(Self::Disk(path, writer))
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), TransferError> {
        match self {
            Self::Disk(path, writer) => writer.write(offset, data).map_err(TransferError::write(path)),
            Self::State(_, bytes) => {
                let start = usize::try_from(offset).map_err(|_| TransferError::Protocol)?;
                let end = start.checked_add(data.len()).ok_or(TransferError::Protocol)?;
                let destination = bytes.get_mut(start..end).ok_or(TransferError::Protocol)?;
                destination.copy_from_slice(data);
                Ok(())
            }
        }
    }
}
