//! Source side of replication: exports a VM's local disks on a schedule, as a backup does, and sends them to
//! the replica's node.
//!
//! A *run* is one transfer of the disks as of one point in time, which its *checkpoint* names. During a run,
//! this task holds a *lease* on the disks, which the VM's task can revoke. The *assignment* is the control
//! plane's desired state of the VM, and its *generation* counts changes.

pub(super) mod compare;
pub(super) mod last_run;

use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hearth_service::tasks::chain;
use hearth_types::Backoff;
use plasmavmc_client::agent::transfer_item::Kind;
use plasmavmc_client::agent::{Assignment, ReplicationPlan, StorageReport, TransferItem, TransferRequest};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_hypervisor::DiskSpec;
use plasmavmc_hypervisor::export::{Checkpoint, CheckpointOwner, DiskReader, Extent};
use plasmavmc_hypervisor::kvm::state_files;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::disks::Disk;
use super::{Lease, TransferError, item_volume, volumes_of, wait_for_low_space};
use crate::copy::bandwidth::{Bandwidth, Limited};
use crate::copy::peer::PeerStream;
use crate::copy::{self, HANDSHAKE_TIMEOUT};
use crate::error::{MigrationError, VmError};
use crate::firmware_state;
use crate::node::Node;
use crate::storage::Reporter;
use crate::storage::replica_stream::{Greeting, Message, Run, RunDisk, SyncMode, digest, unexpected_message};
use crate::volumes::VolumeError;

/// Granularity of the dirty bitmaps; equal to the size of the replica's clusters and checksummed blocks.
const GRANULARITY_BYTES: u32 = crate::storage::checksums::BLOCK_BYTES as u32;
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(300);
/// Number of consecutive failures after which the error is reported. Earlier ones are only logged, because
/// the other node may just be restarting.
const FAILURE_REPORT_THRESHOLD: u32 = 3;
/// A backup or snapshot normally cancels a run that is in progress. Once cancelled runs have taken this long
/// in total, the next run no longer yields to them, so that replication cannot starve.
const MAX_CANCELLED_TIME: Duration = Duration::from_secs(600);
/// Limits how many initial full copies an agent sends at once. Incremental runs need no permit.
static INITIAL_COPY_PERMITS: Semaphore = Semaphore::const_new(2);

type RunStream = Limited<PeerStream>;

/// The disks to replicate and their destination. Any change to the job starts a run immediately.
#[derive(PartialEq)]
struct Job {
    plan: ReplicationPlan,
    disks: Vec<JobDisk>,
}

/// A local disk of the VM.
#[derive(PartialEq)]
struct JobDisk {
    /// A volume's id, or [`ROOT_FILE`].
    name: String,
    pool: String,
    /// The volume's epoch. The root disk has none.
    epoch: Option<u64>,
}

/// The digest of one non-zero chunk of the replica.
struct ChunkDigest {
    offset: u64,
    length: u64,
    sha256: String,
}

impl Job {
    /// Returns `None` if the VM is not to be replicated from this node.
    fn from_assignment(assignment: &Assignment) -> Option<Self> {
        if assignment.delete || assignment.migrate_in.is_some() {
            return None;
        }
        let spec = assignment.spec.as_ref()?;
        let plan = assignment.disks.as_ref()?.replication.clone()?;
        let mut disks = Vec::new();
        if spec.boot_volume.is_none() {
            disks.push(JobDisk {
                name: ROOT_FILE.to_owned(),
                pool: String::new(),
                epoch: None,
            });
        }
        for volume in volumes_of(spec).filter(|volume| volume.class == "local") {
            disks.push(JobDisk {
                name: volume.volume_id.clone(),
                pool: volume.pool.clone(),
                epoch: Some(volume.epoch),
            });
        }
        Some(Self { plan, disks })
    }

    /// Returns `None` also during a migration to the replica's node, which performs the last run itself.
    fn scheduled(assignment: &Assignment) -> Option<Self> {
        let migration = assignment.migrate_out.as_ref();
        let uses_replica = migration.is_some_and(|out| !out.reversed_replica.is_empty());
        Self::from_assignment(assignment).filter(|_| !uses_replica)
    }

    /// Lists the job's disks for a lease request.
    fn transfer_items(&self) -> Vec<TransferItem> {
        let item = |kind| TransferItem {
            kind: Some(kind),
            ..Default::default()
        };
        let mut items = Vec::new();
        for disk in &self.disks {
            if disk.name == ROOT_FILE {
                items.push(item(Kind::Root(true)));
            } else {
                items.push(item(Kind::VolumeId(disk.name.clone())));
            }
        }
        // A request without items would select all disks, even if the VM has no local ones. The lease ignores
        // state files, so a nameless one keeps the list from being empty.
        let placeholder = item(Kind::StateFile(String::new()));
        items.push(placeholder);
        items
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
    let mut runner = Runner::default();
    loop {
        let assignment = desired.borrow_and_update().clone();
        let job = Job::scheduled(&assignment);

        // Dropping the reporter withdraws the report of a plan that was removed or replaced.
        let plan_id = job.as_ref().map(|job| job.plan.id.as_str());
        if reporter.as_ref().map(Reporter::id) != plan_id {
            reporter = None;
        }

        let delay = match &job {
            Some(job) => {
                let reporter = reporter
                    .get_or_insert_with(|| Reporter::new(&node.storage, &job.plan.id, &assignment.vm_id));
                runner.run_and_report(node, &assignment, job, reporter).await
            }
            // Without a job, only a new assignment ends the wait.
            None => Duration::MAX,
        };

        // A changed job starts the next run at once.
        let has_other_job = |assignment: &Assignment| Job::scheduled(assignment) != job;
        tokio::select! {
            () = sleep(delay) => {}
            changed = desired.wait_for(has_other_job) => match changed {
                Ok(_) => runner.consecutive_failures = 0,
                // The channel closes when the VM leaves this node.
                Err(_) => return,
            },
        }
    }
}

/// Performs a VM's runs, and remembers how they have ended since the last successful one.
#[derive(Default)]
struct Runner {
    consecutive_failures: u32,
    /// The total duration of the runs that other work on the VM has cancelled.
    cancelled_time: Duration,
}

impl Runner {
    /// Performs one run, reports its outcome, and returns the delay until the next run.
    async fn run_and_report(
        &mut self,
        node: &Node,
        assignment: &Assignment,
        job: &Job,
        reporter: &Reporter,
    ) -> Duration {
        let started = Instant::now();
        let success_report = || StorageReport {
            request: job.plan.request,
            ..Default::default()
        };
        let interval = Duration::from_secs(job.plan.interval_s.into());
        let may_yield = self.cancelled_time < MAX_CANCELLED_TIME;
        match Box::pin(run(node, assignment, job, may_yield)).await {
            Ok(()) => {
                *self = Self::default();
                reporter.put(success_report());
                interval.saturating_sub(started.elapsed())
            }
            Err(TransferError::Cancelled) => {
                self.cancelled_time += started.elapsed();
                INITIAL_BACKOFF
            }
            Err(error) if error.is_temporary() => INITIAL_BACKOFF,
            Err(error) => {
                self.consecutive_failures += 1;
                tracing::warn!(vm = assignment.vm_id, error = %chain(&error), "replication failed; retrying");
                if self.consecutive_failures >= FAILURE_REPORT_THRESHOLD {
                    reporter.put(StorageReport {
                        error: chain(&error),
                        ..success_report()
                    });
                }
                Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF.min(interval)).delay(self.consecutive_failures - 1)
            }
        }
    }
}

/// Performs one replication run. If `may_yield` is set, other work on the VM may revoke the run's lease.
async fn run(node: &Node, assignment: &Assignment, job: &Job, may_yield: bool) -> Result<(), TransferError> {
    let plan = &job.plan;
    let greeting = Greeting {
        task: plan.id.clone(),
        checksums: None,
        verify: false,
    };
    // A scrub compares the disks with the replica only between runs.
    let _no_comparison = node.storage.lock(&assignment.vm_id).await;
    let unlimited = Bandwidth::new(0);
    let mut stream = unlimited.limit(copy::dial(node, &plan.node, &plan.address, &greeting).await?);
    let (Message::LastRun(last_run), _) = Message::receive(&mut stream).await? else {
        return Err(unexpected_message().into());
    };
    let is_initial_copy = last_run.is_none();
    let _permit = if is_initial_copy {
        let permit = INITIAL_COPY_PERMITS.try_acquire();
        Some(permit.map_err(|_| TransferError::Busy("other first copies are being sent"))?)
    } else {
        None
    };

    // Lease the disks from the VM's task.
    let request = TransferRequest {
        vm_id: assignment.vm_id.clone(),
        epoch: assignment.epoch,
        generation: assignment.generation,
        items: job.transfer_items(),
        background: may_yield,
        ..Default::default()
    };
    let importing = false;
    let lease = Lease::acquire(node, &request, importing).await?;
    // The job was derived from `assignment`. Start over if the VM has received a newer one in the meantime.
    let is_assignment_current = node
        .vms
        .task(&lease.id)
        .is_some_and(|(_, current)| current.generation == assignment.generation);
    if !is_assignment_current {
        return Err(TransferError::Cancelled);
    }

    let sender = RunSender {
        node,
        lease,
        job,
        last_run,
        left_bytes: &AtomicU64::new(0),
    };
    sender.send_and_commit(assignment, &mut stream).await.map(drop)
}

/// Sends the contents of one run while the lease is held.
struct RunSender<'a> {
    node: &'a Node,
    lease: Lease,
    job: &'a Job,
    last_run: Option<Run>,
    /// Shows how much of the current disk is still to be read.
    left_bytes: &'a AtomicU64,
}

/// The VM's local disks, opened for reading at one point in time.
struct Export {
    checkpoint: String,
    /// Empty if nothing has changed.
    readers: Vec<DiskReader>,
    /// Declared after `readers`, so that the readers are closed before the claims are released.
    _stopped_disks: Option<StoppedDisks>,
}

/// Returns a checkpoint with a new name, for an export of the changes `since` an earlier one.
fn new_checkpoint(since: Option<String>) -> Checkpoint {
    replica_checkpoint(uuid::Uuid::now_v7().to_string(), since)
}

fn replica_checkpoint(name: String, since: Option<String>) -> Checkpoint {
    Checkpoint {
        series: "replica".to_owned(),
        name,
        since,
        granularity_bytes: GRANULARITY_BYTES,
    }
}

/// The claimed disks of a stopped VM.
struct StoppedDisks {
    disks: Vec<Disk>,
    root_disk_spec: Option<DiskSpec>,
    /// This digest of the files' metadata shows whether any was written. It is the name of the run's checkpoint.
    fingerprint: String,
}

impl StoppedDisks {
    async fn claim(node: &Node, lease: &Lease) -> Result<Self, TransferError> {
        let grant = &lease.grant;
        let mut disks = Vec::new();
        let mut root_disk_spec = None;
        let mut fingerprint = node.config.node.to_string();
        for item in &grant.disks {
            let disk = Disk::of_vm(node, item_volume(&grant.spec, item)?, grant.root.dir()).await?;
            let is_root_disk = disk.volume_id().is_none();
            if is_root_disk {
                // Create the root disk if the VM has never run.
                let (disk_spec, _) = Box::pin(crate::disks::root_disk(node, &grant.spec)).await?;
                grant.root.create_root(&disk_spec).await?;
                root_disk_spec = Some(disk_spec);
            }
            // Every change to a disk writes or replaces its active layer, so that file's metadata is
            // sufficient.
            let path = disk.path();
            let metadata = path
                .metadata()
                .map_err(VolumeError::io("read", &path))
                .map_err(VmError::from)?;
            fingerprint += &format!(
                " {} {} {}.{}",
                metadata.ino(),
                metadata.len(),
                metadata.ctime(),
                metadata.ctime_nsec()
            );
            disks.push(disk);
        }
        Ok(Self {
            disks,
            root_disk_spec,
            fingerprint: digest(fingerprint.as_bytes()),
        })
    }

    async fn read(&self, node: &Node, index: usize) -> Result<DiskReader, TransferError> {
        let disk = self.disks.get(index).ok_or(TransferError::Cancelled)?;
        let is_root_disk = disk.volume_id().is_none();
        let spec = self.root_disk_spec.as_ref().filter(|_| is_root_disk);
        disk.read(node, spec).await
    }
}

impl RunSender<'_> {
    /// Sends the run, releases the lease and waits for the target to commit. Returns the run's checkpoint.
    async fn send_and_commit(
        self,
        assignment: &Assignment,
        stream: &mut RunStream,
    ) -> Result<String, TransferError> {
        let send_result = self.lease.run(Box::pin(self.send(assignment, stream))).await;
        drop(self);
        // If the target broke off the run, it may have sent the reason. Prefer that to the generic disconnect
        // error.
        let is_disconnected = matches!(
            send_result,
            Err(TransferError::Vm(VmError::Migration(
                MigrationError::Disconnected
            )))
        );
        if is_disconnected {
            let last_message = timeout(HANDSHAKE_TIMEOUT, Message::receive(stream)).await;
            if let Ok(Err(reason)) = last_message {
                return Err(reason.into());
            }
        }
        let checkpoint = send_result?;
        match Message::receive(stream).await?.0 {
            Message::Commit => Ok(checkpoint),
            _ => Err(unexpected_message().into()),
        }
    }

    /// Returns the checkpoint of the replica's last run, if that run includes all of the job's disks.
    fn base_checkpoint(&self) -> Option<String> {
        let last = self.last_run.as_ref()?;
        let is_in_last_run = |disk: &JobDisk| last.disk(&disk.name, &disk.pool).is_some();
        if !self.job.disks.iter().all(is_in_last_run) {
            return None;
        }
        if let Some(image) = &self.lease.grant.spec.image
            && self
                .node
                .integrity
                .is_image_repaired_since(&image.sha256, last.taken_at_ms)
        {
            return None;
        }
        Some(last.checkpoint.clone())
    }

    /// Exports a running guest. Its dirty bitmaps provide the changes since the last run's checkpoint.
    async fn export_running(&self) -> Result<Export, TransferError> {
        let checkpoint = new_checkpoint(self.base_checkpoint());
        let name = checkpoint.name.clone();
        let freeze = self.node.guests.freeze(&self.lease.id).await;
        let readers = self.lease.start(Some(checkpoint)).await?;
        freeze.thaw().await;
        Ok(Export {
            checkpoint: name,
            readers,
            _stopped_disks: None,
        })
    }

    /// Exports a stopped VM, unless nothing has changed since the last run. Its saved checkpoints provide the changes.
    async fn export_stopped(&self, epoch: u64) -> Result<Export, TransferError> {
        let stopped = StoppedDisks::claim(self.node, &self.lease).await?;
        let mut readers = Vec::new();
        let base = self.base_checkpoint();
        let has_changed = base.as_ref() != Some(&stopped.fingerprint);
        if has_changed {
            let checkpoint = replica_checkpoint(stopped.fingerprint.clone(), base);
            let owner = CheckpointOwner {
                vm: self.lease.id.clone(),
                epoch,
            };
            for (index, disk) in stopped.disks.iter().enumerate() {
                let mut reader = stopped.read(self.node, index).await?;
                Box::pin(disk.track_changes(self.node, &mut reader, &owner, &checkpoint)).await?;
                readers.push(reader);
            }
        }
        Ok(Export {
            checkpoint: stopped.fingerprint.clone(),
            readers,
            _stopped_disks: Some(stopped),
        })
    }

    /// Chooses how each disk is sent. `readers` is empty if nothing has changed since the last run.
    fn describe_disks(&self, readers: &[DiskReader]) -> Result<Vec<RunDisk>, MigrationError> {
        let mut disks = Vec::new();
        for (index, disk) in self.job.disks.iter().enumerate() {
            let replicated = self
                .last_run
                .as_ref()
                .and_then(|last| last.disk(&disk.name, &disk.pool));
            let (size_bytes, mode) = match readers.get(index) {
                Some(reader) => (reader.size_bytes(), sync_mode(reader, replicated)),
                None => {
                    let replicated = replicated.ok_or_else(unexpected_message)?;
                    (replicated.size_bytes, SyncMode::Unchanged)
                }
            };
            disks.push(RunDisk {
                name: disk.name.clone(),
                pool: disk.pool.clone(),
                size_bytes,
                mode,
            });
        }
        Ok(disks)
    }

    /// Exports the disks, and sends the whole run up to its `Commit` message. Returns its checkpoint.
    async fn send(&self, assignment: &Assignment, stream: &mut RunStream) -> Result<String, TransferError> {
        let grant = &self.lease.grant;
        let taken_at_ms = i64::try_from(hearth_service::clock::now_s() * 1000).unwrap_or(0);
        let is_live = grant.running && !grant.disks.is_empty();
        let mut export = if is_live {
            self.export_running().await?
        } else {
            self.export_stopped(assignment.epoch).await?
        };

        let state = state_files::read(grant.root.dir())?;
        // A run replaces all of the replica's state files (UEFI and TPM), which may be the only remaining
        // copies. Fail if a file that the control plane expects is missing here.
        let mut missing_files = match &assignment.disks {
            Some(plan) => plan.files.clone(),
            None => Vec::new(),
        };
        missing_files.retain(|file| !state.iter().any(|(name, _)| name == file));
        firmware_state::check_state(grant.root.dir(), &grant.spec, &missing_files).map_err(VmError::from)?;

        // Send the run's description, the disks and the state files.
        let disks = self.describe_disks(&export.readers)?;
        let run = Run {
            checkpoint: export.checkpoint.clone(),
            taken_at_ms,
            generation: assignment.generation,
            request: self.job.plan.request,
            disks: disks.clone(),
        };
        Message::Run(run).send(stream, &[]).await?;
        for (reader, disk) in std::mem::take(&mut export.readers).into_iter().zip(&disks) {
            tokio::select! {
                sent = send_disk(reader, disk.mode, stream, self.left_bytes) => sent?,
                // A live export saves old data before the guest overwrites it. Without free space for that,
                // the guest's writes would fail.
                error = wait_for_low_space(self.node, grant.scratch_dirs.clone()), if is_live => return Err(error),
            }
        }
        self.node.fail_points.reach("agent.replica.sent").await;
        self.lease.complete().await?;
        for (name, bytes) in state {
            let header = Message::StateFile {
                name: name.to_owned(),
                length: bytes.len(),
            };
            header.send(stream, &bytes).await?;
        }
        Message::Commit.send(stream, &[]).await?;
        Ok(export.checkpoint)
    }
}

/// Chooses how a disk that may have changed is sent. `replicated` is the disk in the replica's last run.
fn sync_mode(reader: &DiskReader, replicated: Option<&RunDisk>) -> SyncMode {
    if reader.is_incremental() {
        return SyncMode::Dirty;
    }
    // Without a dirty bitmap, the replica's chunks can still be reused unless the disk has shrunk.
    let is_comparable = replicated.is_some_and(|old| old.size_bytes <= reader.size_bytes());
    if is_comparable {
        SyncMode::Compared
    } else {
        SyncMode::Full
    }
}

/// Receives the offset, length and digest of the replica's next non-zero chunk, or `None` after the last one.
async fn next_digest(stream: &mut RunStream) -> Result<Option<ChunkDigest>, MigrationError> {
    loop {
        match Message::receive(stream).await?.0 {
            Message::Digest {
                offset,
                length,
                sha256,
            } => {
                return Ok(Some(ChunkDigest {
                    offset,
                    length,
                    sha256,
                }));
            }
            Message::End => return Ok(None),
            // Echo the keep-alive, so that the target does not time out either.
            Message::Skip => Message::Skip.send(stream, &[]).await?,
            _ => return Err(unexpected_message()),
        }
    }
}

/// Sends one disk.
///
/// In `Compared` mode, the target meanwhile sends the digests of the replica's non-zero chunks, in offset
/// order. A chunk with a matching digest is skipped, and a chunk that is now zero is cleared.
async fn send_disk(
    mut reader: DiskReader,
    mode: SyncMode,
    stream: &mut RunStream,
    left_bytes: &AtomicU64,
) -> Result<(), VmError> {
    // The replica's first chunk that has not been compared yet. It is always `None` in the other modes.
    let mut replica_chunk = if mode == SyncMode::Compared {
        next_digest(stream).await?
    } else {
        None
    };
    while let Some((offset, extent)) = reader.next().await? {
        left_bytes.store(reader.size_bytes().saturating_sub(offset), Ordering::Relaxed);
        match extent {
            Extent::Data(data) => {
                let old_chunk = replica_chunk.as_ref().filter(|chunk| chunk.offset == offset);
                let has_old_chunk = old_chunk.is_some();
                let is_identical = old_chunk.is_some_and(|chunk| chunk.sha256 == digest(&data));
                if is_identical {
                    Message::Skip.send(stream, &[]).await?;
                } else {
                    let header = Message::Data {
                        offset,
                        length: data.len(),
                    };
                    header.send(stream, &data).await?;
                }
                if has_old_chunk {
                    replica_chunk = next_digest(stream).await?;
                }
            }
            // The guest has zeroed this extent since the last run.
            Extent::Zero(length) if mode == SyncMode::Dirty => {
                Message::Zero { offset, length }.send(stream, &[]).await?
            }
            // The range is empty or unchanged, so it has no data to send. In `Compared` mode, the replica may
            // still have data there, which must be zeroed.
            Extent::Zero(length) | Extent::Unchanged(length) => {
                let range = offset..offset + length;
                while let Some(chunk) = &replica_chunk
                    && range.contains(&chunk.offset)
                {
                    let zero = Message::Zero {
                        offset: chunk.offset,
                        length: chunk.length,
                    };
                    zero.send(stream, &[]).await?;
                    replica_chunk = next_digest(stream).await?;
                }
                Message::Skip.send(stream, &[]).await?;
            }
        }
    }
    // A digest is left over if the two nodes split the disk into different chunks. The comparison is then
    // invalid.
    if replica_chunk.is_some() {
        return Err(unexpected_message().into());
    }
    Ok(Message::End.send(stream, &[]).await?)
}
