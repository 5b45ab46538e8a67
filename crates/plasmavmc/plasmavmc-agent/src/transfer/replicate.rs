//! Source side of replication: exports a VM's local disks on a schedule, as a backup does, and sends them to
//! the replica's node.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::transfer_item::Kind;
use plasmavmc_client::agent::{Assignment, ReplicationPlan, StorageReport, TransferItem, TransferRequest};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_hypervisor::export::{Checkpoint, DiskReader, Extent};
use plasmavmc_hypervisor::kvm::state_files;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::disks::Disk;
use super::{Lease, TransferError, item_volume, volumes_of, wait_for_low_space};
use crate::copy::peer::PeerStream;
use crate::copy::{self, HANDSHAKE_TIMEOUT};
use crate::error::{MigrationError, VmError};
use crate::firmware_state;
use crate::node::Node;
use crate::storage::Reporter;
use crate::storage::replica_stream::{Greeting, Message, Run, RunDisk, SyncMode, digest, unexpected_message};
use crate::volumes::VolumeError;

/// Granularity of the dirty bitmaps; equal to the cluster size of the replica's qcow2 files.
const GRANULARITY_BYTES: u32 = 64 << 10;
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(300);
/// Number of consecutive failures after which the error is reported. Earlier ones are only logged, because
/// the other node may just be restarting.
const FAILURE_REPORT_THRESHOLD: u32 = 3;
/// Runs normally yield to snapshots and backups. Once cancelled runs have taken this long in total, the next
/// run no longer yields, so that replication cannot starve.
const MAX_CANCELLED_TIME: Duration = Duration::from_secs(600);
/// Limits how many initial full copies an agent sends at once. Incremental runs need no permit.
static INITIAL_COPY_PERMITS: Semaphore = Semaphore::const_new(2);

/// The disks to replicate and their destination. Any change to the job starts a run immediately.
#[derive(PartialEq)]
struct Job {
    plan: ReplicationPlan,
    /// The name, the pool and the epoch of each local disk.
    disks: Vec<(String, String, u64)>,
}

impl Job {
    fn from_assignment(assignment: &Assignment) -> Option<Self> {
        let spec = assignment
            .spec
            .as_ref()
            .filter(|_| !assignment.delete && assignment.migrate_in.is_none())?;
        let root = spec
            .boot_volume
            .is_none()
            .then(|| (ROOT_FILE.to_owned(), String::new(), 0));
        let volumes = volumes_of(spec)
            .filter(|volume| volume.class == "local")
            .map(|volume| (volume.volume_id.clone(), volume.pool.clone(), volume.epoch));
        Some(Self {
            plan: assignment.disks.as_ref()?.replication.clone()?,
            disks: root.into_iter().chain(volumes).collect(),
        })
    }
}

impl From<MigrationError> for TransferError {
    fn from(error: MigrationError) -> Self {
        Self::Vm(error.into())
    }
}

/// Replicates the VM according to its current assignment, until the VM leaves this node.
pub(crate) async fn replicate(node: &Node, mut desired: watch::Receiver<Assignment>) {
    let mut reporter = None::<Reporter>;
    let mut failures = 0;
    let mut cancelled_time = Duration::ZERO;
    loop {
        let assignment = desired.borrow_and_update().clone();
        let job = Job::from_assignment(&assignment);
        let started = Instant::now();
        reporter.take_if(|reporter| job.as_ref().is_none_or(|job| job.plan.id != reporter.id()));
        let mut delay = Duration::MAX;
        if let Some(job) = &job {
            let reporter =
                reporter.get_or_insert_with(|| Reporter::new(&node.storage, &job.plan.id, &assignment.vm_id));
            let report = |error| {
                reporter.put(StorageReport {
                    error,
                    request: job.plan.request,
                    ..Default::default()
                })
            };
            let interval = Duration::from_secs(job.plan.interval_s.into());
            delay = match Box::pin(run(node, &assignment, job, cancelled_time < MAX_CANCELLED_TIME)).await {
                Ok(()) => {
                    failures = 0;
                    cancelled_time = Duration::ZERO;
                    report(String::new());
                    interval.saturating_sub(started.elapsed())
                }
                Err(TransferError::Cancelled) => {
                    cancelled_time += started.elapsed();
                    INITIAL_BACKOFF
                }
                Err(error) if error.is_temporary() => INITIAL_BACKOFF,
                Err(error) => {
                    failures += 1;
                    tracing::warn!(vm = assignment.vm_id, error = %chain(&error), "replication failed; retrying");
                    if failures >= FAILURE_REPORT_THRESHOLD {
                        report(chain(&error));
                    }
                    (INITIAL_BACKOFF * (1 << (failures - 1).min(16)))
                        .min(MAX_BACKOFF)
                        .min(interval)
                }
            };
        }
        tokio::select! {
            () = sleep(delay) => {}
            changed = desired.wait_for(|assignment| Job::from_assignment(assignment) != job) => match changed {
                Ok(_) => failures = 0,
                Err(_) => return,
            },
        }
    }
}

/// Performs one replication run. If `background` is set, its lease yields to other work on the VM.
async fn run(node: &Node, assignment: &Assignment, job: &Job, background: bool) -> Result<(), TransferError> {
    let plan = &job.plan;
    let mut stream = copy::dial(
        node,
        &plan.node,
        &plan.address,
        &Greeting {
            task: plan.id.clone(),
        },
    )
    .await?;
    let Message::LastRun(last) = Message::receive(&mut stream).await?.0 else {
        return Err(unexpected_message().into());
    };
    let _permit = last
        .is_none()
        .then(|| INITIAL_COPY_PERMITS.try_acquire())
        .transpose()
        .map_err(|_| TransferError::Busy("other first copies are being sent"))?;
    let disks = job.disks.iter().map(|(name, ..)| {
        if name == ROOT_FILE {
            Kind::Root(true)
        } else {
            Kind::VolumeId(name.clone())
        }
    });
    // An empty item list would select all disks, so add a placeholder item in case the VM has no local ones.
    let items = disks
        .chain([Kind::StateFile(String::new())])
        .map(|kind| TransferItem {
            kind: Some(kind),
            ..Default::default()
        })
        .collect();
    let request = TransferRequest {
        vm_id: assignment.vm_id.clone(),
        epoch: assignment.epoch,
        generation: assignment.generation,
        items,
        background,
        ..Default::default()
    };
    let lease = Lease::acquire(node, &request, false).await?;
    // The job was derived from `assignment`. Start over if the VM has received a newer one in the meantime.
    if node
        .vms
        .task(&lease.id)
        .is_none_or(|(_, current)| current.generation != assignment.generation)
    {
        return Err(TransferError::Cancelled);
    }
    let sender = RunSender {
        node,
        lease: &lease,
        job,
        last_run: last,
    };
    let send_result = lease.run(Box::pin(sender.send(assignment, &mut stream))).await;
    drop(lease);
    // If the target broke off the run, it may have sent the reason. Prefer that to the generic disconnect
    // error.
    if let Err(TransferError::Vm(VmError::Migration(MigrationError::Disconnected))) = send_result
        && let Ok(Err(error)) = timeout(HANDSHAKE_TIMEOUT, Message::receive(&mut stream)).await
    {
        return Err(error.into());
    }
    send_result?;
    match Message::receive(&mut stream).await?.0 {
        Message::Commit => Ok(()),
        _ => Err(unexpected_message().into()),
    }
}

/// Sends the contents of one run while the lease is held.
struct RunSender<'a> {
    node: &'a Node,
    lease: &'a Lease,
    job: &'a Job,
    last_run: Option<Run>,
}

/// The VM's local disks, opened for reading at one point in time.
#[derive(Default)]
struct Export {
    checkpoint: String,
    /// Empty if nothing has changed.
    readers: Vec<DiskReader>,
    /// Declared after `readers`, so that the readers are closed before the claims are released.
    claimed_disks: Vec<Disk>,
}

impl RunSender<'_> {
    /// Returns the checkpoint of the replica's last run, if that run includes all of the job's disks.
    fn base_checkpoint(&self) -> Option<String> {
        let has_all = |last: &&Run| {
            self.job
                .disks
                .iter()
                .all(|(name, pool, _)| last.disk(name, pool).is_some())
        };
        Some(self.last_run.as_ref().filter(has_all)?.checkpoint.clone())
    }

    async fn export_running(&self) -> Result<Export, TransferError> {
        let name = uuid::Uuid::now_v7().to_string();
        let checkpoint = Checkpoint {
            series: "replica".to_owned(),
            name: name.clone(),
            since: self.base_checkpoint(),
            granularity_bytes: GRANULARITY_BYTES,
        };
        let freeze = self.node.guests.freeze(&self.lease.id).await;
        let readers = self.lease.start(Some(checkpoint)).await?;
        freeze.thaw().await;
        Ok(Export {
            checkpoint: name,
            readers,
            claimed_disks: Vec::new(),
        })
    }

    /// Exports a stopped VM. It has no dirty bitmaps, so a fingerprint of the files' metadata detects whether
    /// anything has changed since the last run.
    async fn export_stopped(&self) -> Result<Export, TransferError> {
        let node = self.node;
        let grant = &self.lease.grant;
        let mut export = Export::default();
        let mut root = None;
        let mut fingerprint = node.config.node.to_string();
        for item in &grant.disks {
            let disk = Disk::of_vm(node, item_volume(&grant.spec, item)?, grant.root.dir()).await?;
            if disk.volume_id().is_none() {
                grant
                    .root
                    .create_root(root.insert(Box::pin(crate::disks::root_disk(node, &grant.spec)).await?.0))
                    .await?;
            }
            // Every change to a disk writes or replaces its active layer, so that file's metadata is
            // sufficient.
            let metadata = disk
                .path()
                .metadata()
                .map_err(|error| VmError::from(VolumeError::io("read", &disk.path())(error)))?;
            fingerprint += &format!(
                " {} {} {}.{}",
                metadata.ino(),
                metadata.len(),
                metadata.ctime(),
                metadata.ctime_nsec()
            );
            export.claimed_disks.push(disk);
        }
        export.checkpoint = digest(fingerprint.as_bytes());
        if self.base_checkpoint().as_ref() != Some(&export.checkpoint) {
            for disk in &export.claimed_disks {
                export.readers.push(
                    disk.read(node, root.as_ref().filter(|_| disk.volume_id().is_none()))
                        .await?,
                );
            }
        }
        Ok(export)
    }

    async fn send(self, assignment: &Assignment, stream: &mut PeerStream) -> Result<(), TransferError> {
        let grant = &self.lease.grant;
        let taken_at_ms = i64::try_from(hearth_service::clock::now_s() * 1000).unwrap_or(0);
        let is_live = grant.running && !grant.disks.is_empty();
        let mut export = if is_live {
            self.export_running().await?
        } else {
            self.export_stopped().await?
        };
        let state = state_files::read(grant.root.dir())?;
        // A run replaces all of the replica's state files, which may be the only remaining copies. Fail if an
        // expected file is missing here.
        let mut missing_files: Vec<String> = assignment
            .disks
            .iter()
            .flat_map(|plan| plan.files.clone())
            .collect();
        missing_files.retain(|file| state.iter().all(|(name, _)| name != file));
        firmware_state::check_state(grant.root.dir(), &grant.spec, &missing_files).map_err(VmError::from)?;
        let mut disks = Vec::new();
        for (index, (name, pool, _)) in self.job.disks.iter().enumerate() {
            let (size_bytes, mode) = match (
                export.readers.get(index),
                self.last_run.as_ref().and_then(|last| last.disk(name, pool)),
            ) {
                (None, old) => (
                    old.ok_or_else(unexpected_message)?.size_bytes,
                    SyncMode::Unchanged,
                ),
                (Some(reader), _) if reader.is_incremental() => (reader.size_bytes(), SyncMode::Dirty),
                (Some(reader), Some(old)) if old.size_bytes <= reader.size_bytes() => {
                    (reader.size_bytes(), SyncMode::Compared)
                }
                (Some(reader), _) => (reader.size_bytes(), SyncMode::Full),
            };
            disks.push(RunDisk {
                name: name.clone(),
                pool: pool.clone(),
                size_bytes,
                mode,
            });
        }
        Message::Run(Run {
            checkpoint: export.checkpoint.clone(),
            taken_at_ms,
            generation: assignment.generation,
            request: self.job.plan.request,
            disks: disks.clone(),
        })
        .send(stream, &[])
        .await?;
        for (reader, disk) in std::mem::take(&mut export.readers).into_iter().zip(&disks) {
            tokio::select! {
                sent = send_disk(reader, disk.mode, stream) => sent?,
                // The export saves old data before the guest overwrites it. Without free space for that, the
                // guest's writes would fail.
                error = wait_for_low_space(self.node, vec![grant.root.dir().to_owned()]), if is_live => return Err(error),
            }
        }
        self.node.fail_points.reach("agent.replica.sent").await;
        if is_live {
            self.lease.complete().await?;
        }
        for (name, bytes) in state {
            Message::StateFile {
                name: name.to_owned(),
                length: bytes.len(),
            }
            .send(stream, &bytes)
            .await?;
        }
        Ok(Message::Commit.send(stream, &[]).await?)
    }
}

/// Receives the offset, length and digest of the replica's next non-zero chunk, or `None` after the last one.
async fn next_digest(stream: &mut PeerStream) -> Result<Option<(u64, u64, String)>, MigrationError> {
    loop {
        match Message::receive(stream).await?.0 {
            Message::Digest {
                offset,
                length,
                sha256,
            } => return Ok(Some((offset, length, sha256))),
            Message::End => return Ok(None),
            Message::Skip => Message::Skip.send(stream, &[]).await?,
            _ => return Err(unexpected_message()),
        }
    }
}

/// Sends one disk. In `Compared` mode, the replica's digests arrive in offset order alongside: matching
/// chunks are skipped, and chunks that are now zero are cleared.
async fn send_disk(mut reader: DiskReader, mode: SyncMode, stream: &mut PeerStream) -> Result<(), VmError> {
    let mut replica_digest = if mode == SyncMode::Compared {
        next_digest(stream).await?
    } else {
        None
    };
    while let Some((offset, extent)) = reader.next().await? {
        match extent {
            Extent::Data(data) => {
                let digest_at_offset = replica_digest.take_if(|(chunk_offset, ..)| *chunk_offset == offset);
                if digest_at_offset
                    .as_ref()
                    .is_some_and(|(.., sha256)| *sha256 == digest(&data))
                {
                    Message::Skip.send(stream, &[]).await?;
                } else {
                    Message::Data {
                        offset,
                        length: data.len(),
                    }
                    .send(stream, &data)
                    .await?;
                }
                if digest_at_offset.is_some() {
                    replica_digest = next_digest(stream).await?;
                }
            }
            Extent::Zero(length) if mode == SyncMode::Dirty => {
                Message::Zero { offset, length }.send(stream, &[]).await?
            }
            Extent::Zero(length) | Extent::Unchanged(length) => {
                while let Some((offset, length, _)) = replica_digest
                    .take_if(|(chunk_offset, ..)| (offset..offset + length).contains(chunk_offset))
                {
                    Message::Zero { offset, length }.send(stream, &[]).await?;
                    replica_digest = next_digest(stream).await?;
                }
                Message::Skip.send(stream, &[]).await?;
            }
        }
    }
    // A digest is left over if the two nodes split the disk into different chunks. The comparison is then
    // invalid.
    if replica_digest.is_some() {
        return Err(unexpected_message().into());
    }
    Ok(Message::End.send(stream, &[]).await?)
}
