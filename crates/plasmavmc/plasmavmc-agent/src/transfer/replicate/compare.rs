//! Finds damage in a replicated disk. qcow2 has no checksums, but the replica has them, as of its last run.
//!
//! A block that differs from its checksum is damaged if the guest has not written it since that run: the dirty
//! bitmap says so for a running guest, and the fingerprint for a stopped one. The disk is then marked, so that no
//! run overwrites the replica.

use std::path::Path;

use hearth_scrub::DutyCycle;
use plasmavmc_client::agent::{Assignment, TransferRequest};
use plasmavmc_client::integrity::CopyId;
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_hypervisor::export::{DiskReader, Extent};
use tokio::time::Instant;

use super::{Job, StoppedDisks, new_checkpoint};
use crate::copy;
use crate::error::VmError;
use crate::node::Node;
use crate::storage::checksums::{Slice, SliceComparison};
use crate::storage::replica_stream::{ChecksumQuery, Greeting, Message, Run};
use crate::transfer::{Lease, TransferError};
use crate::volumes::VolumeError;
use crate::volumes::marks::Mark;

pub(crate) enum Comparison {
    /// The slice has no damage, and the next one begins at this offset.
    Continue(u64),
    /// The disk has been compared to its end, or the replica cannot vouch for it.
    Complete,
    /// The disk or its base image is damaged.
    Differs,
}

/// A local disk of a replicated VM.
pub(crate) struct ReplicatedDisk {
    assignment: Assignment,
    job: Job,
    /// The disk's index in the job.
    index: usize,
}

impl ReplicatedDisk {
    /// Returns `None` if the copy is not replicated from this node.
    pub(crate) fn find(node: &Node, copy: &CopyId) -> Option<Self> {
        node.vms.assignments().into_iter().find_map(|assignment| {
            let name = match copy {
                CopyId::Root(vm) if *vm == assignment.vm_id => ROOT_FILE,
                CopyId::Volume(id) => id,
                _ => return None,
            };
            let job = Job::from_assignment(&assignment)?;
            let index = job.disks.iter().position(|disk| disk.name == name)?;
            Some(Self {
                assignment,
                job,
                index,
            })
        })
    }

    /// Returns the SHA-256 of the cached image that the disk rests on.
    pub(crate) fn base_image(&self) -> Option<String> {
        let image = self.assignment.spec.as_ref()?.image.as_ref()?;
        let is_root_disk = self.job.disks[self.index].name == ROOT_FILE;
        is_root_disk.then(|| image.sha256.to_ascii_lowercase())
    }

    /// Compares the slice at `offset`, and then pauses. If it differs, the file `disk_to_mark` is marked.
    pub(crate) async fn compare_slice(
        &self,
        node: &Node,
        offset: u64,
        disk_to_mark: Option<&Path>,
    ) -> Result<Comparison, TransferError> {
        // A run would change the checksums, and replace the bitmap that belongs to them.
        let no_run = node.storage.lock(&self.assignment.vm_id).await;
        let started = Instant::now();
        let comparison = self.compare(node, offset, disk_to_mark).await?;
        drop(no_run);
        if !matches!(comparison, Comparison::Differs) {
            DutyCycle::LOCAL_DISK.pause_after(started).await;
        }
        Ok(comparison)
    }

    async fn compare(
        &self,
        node: &Node,
        offset: u64,
        disk_to_mark: Option<&Path>,
    ) -> Result<Comparison, TransferError> {
        let verify = false;
        let Some((run, slice)) = self.query_checksums(node, offset, verify).await? else {
            return Ok(Comparison::Complete);
        };
        // That run may have copied the image's damage, and the replica is then the one that is wrong.
        let base_image = self.base_image();
        if base_image.is_some_and(|sha256| node.integrity.is_image_repaired_since(&sha256, run.taken_at_ms)) {
            return Ok(Comparison::Complete);
        }
        let mut lease = self.lease(node).await?;
        let was_running = lease.grant.running;
        let compared = until_revoked(&lease, self.read_slice(node, &lease, &run, &slice)).await?;
        let Some(SliceComparison {
            mismatches,
            next_offset,
        }) = compared
        else {
            return Ok(Comparison::Complete);
        };
        let no_damage = next_offset.map_or(Comparison::Complete, Comparison::Continue);

        let mut damaged_offset = mismatches.first().copied();
        if was_running && damaged_offset.is_some() {
            // An incremental export reads no clean blocks, so it takes a second export to ask the bitmap. A write
            // between the two only makes more blocks dirty.
            drop(lease);
            lease = self.lease(node).await?;
            let Some(mut changes) = until_revoked(&lease, self.export_changes(&lease, &run)).await? else {
                return Ok(Comparison::Complete);
            };
            damaged_offset = until_revoked(&lease, first_unchanged(&mut changes, &mismatches)).await?;
        }
        let Some(damaged_offset) = damaged_offset else {
            return Ok(no_damage);
        };

        // The checksum may be what is damaged. The replica's node then records that, and sends no checksums.
        let verify = true;
        let verified = until_revoked(&lease, self.query_checksums(node, damaged_offset, verify)).await?;
        if verified.is_none() {
            return Ok(Comparison::Complete);
        }
        // While the lease lasts, no restore or rollback can have replaced the file.
        if lease.grant.cancelled.is_cancelled() {
            return Err(TransferError::Cancelled);
        }
        if let Some(path) = disk_to_mark {
            tracing::warn!(disk = %path.display(), offset = damaged_offset, "a disk differs from its replica");
            let marked = Mark::Diverged.set(path).map_err(VolumeError::io("mark", path));
            marked.map_err(VmError::from)?;
        }
        Ok(Comparison::Differs)
    }

    /// Returns the replica's last run and its checksums from `offset` on, or `None` if it has none to trust.
    async fn query_checksums(
        &self,
        node: &Node,
        offset: u64,
        verify: bool,
    ) -> Result<Option<(Run, Slice)>, TransferError> {
        let plan = &self.job.plan;
        let disk = &self.job.disks[self.index];
        let greeting = Greeting {
            task: plan.id.clone(),
            checksums: Some(ChecksumQuery {
                disk: disk.name.clone(),
                pool: disk.pool.clone(),
                offset,
                verify,
            }),
            verify: false,
        };
        let mut stream = copy::dial(node, &plan.node, &plan.address, &greeting).await?;
        Ok(match Message::receive(&mut stream).await? {
            (Message::Checksums { run, offset, .. }, checksums) => Some((run, Slice { offset, checksums })),
            _ => None,
        })
    }

    /// Leases all of the job's disks, as a run does, because a fingerprint covers them all.
    async fn lease(&self, node: &Node) -> Result<Lease, TransferError> {
        let request = TransferRequest {
            vm_id: self.assignment.vm_id.clone(),
            epoch: self.assignment.epoch,
            generation: self.assignment.generation,
            items: self.job.transfer_items(),
            background: true,
            ..Default::default()
        };
        let importing = false;
        Lease::acquire(node, &request, importing).await
    }

    /// Compares the disk as it is now. Returns `None` if it has been resized, or written while the VM is stopped.
    async fn read_slice(
        &self,
        node: &Node,
        lease: &Lease,
        run: &Run,
        slice: &Slice,
    ) -> Result<Option<SliceComparison>, TransferError> {
        // Declared before the reader, so that the reader is closed before the claims are released.
        let stopped;
        let mut reader = if lease.grant.running {
            self.select(lease.start(None).await?)?
        } else {
            stopped = StoppedDisks::claim(node, lease).await?;
            if stopped.fingerprint != run.checkpoint {
                return Ok(None);
            }
            stopped.read(node, self.index).await?
        };
        let disk = &self.job.disks[self.index];
        let replicated_bytes = run.disk(&disk.name, &disk.pool).map(|disk| disk.size_bytes);
        if replicated_bytes != Some(reader.size_bytes()) {
            return Ok(None);
        }
        let comparison = slice.compare(&mut reader).await?;
        if lease.grant.running {
            // This fails if the export did not keep its point in time.
            drop(reader);
            lease.complete().await?;
        }
        Ok(Some(comparison))
    }

    /// Opens the changes since `run`, if they are known. The export is never completed, so it leaves no checkpoint.
    async fn export_changes(&self, lease: &Lease, run: &Run) -> Result<Option<DiskReader>, TransferError> {
        if !lease.grant.running {
            return Ok(None);
        }
        let checkpoint = new_checkpoint(Some(run.checkpoint.clone()));
        let reader = self.select(lease.start(Some(checkpoint)).await?)?;
        Ok(reader.is_incremental().then_some(reader))
    }

    fn select(&self, readers: Vec<DiskReader>) -> Result<DiskReader, TransferError> {
        readers
            .into_iter()
            .nth(self.index)
            .ok_or(TransferError::Cancelled)
    }
}

/// Every wait of a lease's holder must use this, because the VM's task waits for a revoked lease to be dropped.
async fn until_revoked<T>(
    lease: &Lease,
    work: impl Future<Output = Result<T, TransferError>>,
) -> Result<T, TransferError> {
    let outcome = lease.grant.cancelled.run_until_cancelled(Box::pin(work)).await;
    outcome.unwrap_or(Err(TransferError::Cancelled))
}

/// Returns the first of the sorted `offsets` that the guest has not written.
async fn first_unchanged(
    changes: &mut DiskReader,
    mut offsets: &[u64],
) -> Result<Option<u64>, TransferError> {
    changes.seek(offsets.first().copied().unwrap_or(0));
    while let Some(first) = offsets.first()
        && let Some((start, extent)) = changes.next().await?
    {
        let end = match extent {
            Extent::Unchanged(length) if (start..start + length).contains(first) => return Ok(Some(*first)),
            Extent::Unchanged(length) | Extent::Zero(length) => start + length,
            Extent::Data(data) => start + data.len() as u64,
        };
        offsets = &offsets[offsets.partition_point(|offset| *offset < end)..];
    }
    Ok(None)
}
