//! Target side of replication: receives the runs of one VM and commits them to its replica. A run is one
//! transfer of the VM's disks as of one point in time.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use hearth_disk::durable;
use hearth_service::clock::next_tick;
use hearth_service::tasks::chain;
use plasmavmc_client::agent::StorageReport;
use plasmavmc_client::integrity::CopyId;
use plasmavmc_hypervisor::HypervisorError;
use plasmavmc_hypervisor::export::{DiskReader, Extent};
use plasmavmc_hypervisor::kvm::layers::{self, LayerName, LayeredDisk};
use plasmavmc_hypervisor::space::Reserve;
use plasmavmc_image::Qcow2Writer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};

use super::Reporter;
use super::checksums::{JOURNAL_FILE, Journal, Slice};
use super::replica::{DiskHealth, NEXT_LAYER_FILE, Record, Replica};
use super::replica_check::{check_next_slice, check_slice, verify};
use super::replica_scrub::SliceRequest;
use super::replica_stream::{
    ChecksumQuery, Greeting, Message, Reader, Run, RunDisk, SyncMode, Writer, digest, unexpected_message,
};
use crate::copy::HANDSHAKE_TIMEOUT;
use crate::copy::listener::Listener;
use crate::copy::peer::PeerStream;
use crate::error::VmError;
use crate::integrity::ledger::Damage;
use crate::node::Node;
use crate::trash::blocking;
use crate::volumes::VolumeError;

/// A layer is synced each time this many bytes have been written, so that the final sync is short.
const SYNC_INTERVAL_BYTES: u64 = 256 << 20;
/// Maximum number of disks in a run, and also of state files.
const MAX_FILES: usize = 1 + plasmavmc_core::MAX_VOLUMES_OF_VM;
/// How often an idle replica's files are checked for loss and truncation.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(10);
/// Stands in for the checkpoint of a replica that needs a comparison. No source knows this checkpoint, so a source
/// of any release compares all chunks.
const UNKNOWN_CHECKPOINT: &str = "unknown";

/// Accepts runs from the node `source` and checks slices for scrubs, one at a time. Reports the replica's state
/// after each.
pub(super) async fn serve(node: &Node, source: &str, reporter: &Reporter) -> Result<(), VmError> {
    let replica = Replica::new(node, reporter.id())?;
    let copy = CopyId::Replica(reporter.id().to_owned());
    let mut listener = Listener::open(node, source, reporter.id()).await?;
    let mut scrub_requests = node.storage.replica_scrubs.register(reporter.id());
    let mut link_requests = node.storage.replica_links.register(reporter.id());
    Box::pin(replica.adopt_seed()).await?;
    loop {
        // A failover begins with the same step, so a replica is of no use while that fails.
        let last = replica.recover().await.inspect_err(|error| {
            node.integrity.set_damage(&copy, Some(Damage::new(chain(error))));
        })?;
        let damage = last.as_ref().and_then(|last| find_damage(&replica, last));
        node.integrity.set_damage(&copy, damage.map(Damage::new));
        // A replica that cannot be opened counts as none.
        let whole = last.clone().filter(|last| replica.is_intact(last));
        reporter.put(StorageReport {
            address: listener.address(),
            replica: whole.as_ref().map(Record::state),
            ..Default::default()
        });
        if let Some(whole) = &whole {
            // The error can be ignored here: the next run repeats the merge and reports it.
            let _ = replica.merge(whole).await;
        }

        let structure_changed = async {
            while last.as_ref().is_some_and(|last| replica.is_intact(last)) == whole.is_some() {
                next_tick(INSPECTION_INTERVAL).await;
            }
        };
        tokio::select! {
            accepted = listener.accept::<Greeting>() => {
                let (mut stream, greeting) = accepted?;
                match greeting.checksums {
                    Some(query) => Box::pin(send_checksums(&replica, whole, &query, &mut stream)).await,
                    None if greeting.verify => Box::pin(verify_and_receive(node, &replica, whole, &mut stream)).await?,
                    None => Box::pin(receive_and_reply(node, &replica, last, &mut stream)).await?,
                }
            }
            Some(request) = scrub_requests.recv() => Box::pin(scrub(&replica, whole, request)).await,
            Some(request) = link_requests.recv() => Box::pin(request.serve(&replica, whole)).await,
            () = structure_changed => {}
        }
    }
}

fn find_damage(replica: &Replica<'_>, record: &Record) -> Option<String> {
    let structural = record
        .run
        .disks
        .iter()
        .find_map(|disk| replica.structural_damage(disk));
    // The message ends with advice for a VM's own disk, after a semicolon.
    let without_advice = |message: String| message.split("; ").next().unwrap_or_default().to_owned();
    structural
        .map(without_advice)
        .or_else(|| record.damage().cloned())
}

/// Without a reply, the scrub is tried again later.
async fn scrub(replica: &Replica<'_>, record: Option<Record>, request: SliceRequest) {
    let Some(mut record) = record else { return };
    let started = Instant::now();
    match check_next_slice(replica, &mut record, request.position).await {
        Ok(result) => drop(request.reply.send((result, started))),
        Err(error) => tracing::warn!(error = %chain(&error), "cannot scrub a replica"),
    }
}

/// Answers a source that compares its disk with the replica. The source handles a broken connection.
async fn send_checksums(
    replica: &Replica<'_>,
    record: Option<Record>,
    query: &ChecksumQuery,
    stream: &mut PeerStream,
) {
    let (reply, payload) = match trusted_checksums(replica, record, query).await {
        Ok(Some((run, Slice { offset, checksums }))) => {
            let length = checksums.len();
            (Message::Checksums { run, offset, length }, checksums)
        }
        Ok(None) => (Message::LastRun(None), Vec::new()),
        Err(error) => (Message::Failed(chain(&error)), Vec::new()),
    };
    let _ = reply.send(stream, &payload).await;
}

async fn trusted_checksums(
    replica: &Replica<'_>,
    record: Option<Record>,
    query: &ChecksumQuery,
) -> Result<Option<(Run, Slice)>, VmError> {
    let is_trusted = |record: &Record| record.has_checksums(&query.disk) && record.damage().is_none();
    let Some(mut record) = record.filter(is_trusted) else {
        return Ok(None);
    };
    let Some(disk) = record.run.disk(&query.disk, &query.pool).cloned() else {
        return Ok(None);
    };
    if query.verify
        && check_slice(replica, &mut record, &disk, query.offset)
            .await?
            .is_none()
    {
        return Ok(None);
    }
    let files = replica.disk(&disk.name, &disk.pool)?;
    let slice = Slice::read(files.dir(), query.offset).map_err(VolumeError::io("read", files.dir()))?;
    Ok(Some((record.run, slice)))
}

/// Receives the last run before a migration, unless the replica is missing or damaged.
async fn verify_and_receive(
    node: &Node,
    replica: &Replica<'_>,
    record: Option<Record>,
    stream: &mut PeerStream,
) -> Result<(), VmError> {
    match verify(replica, record, stream).await {
        Ok(record) => receive_and_reply(node, replica, Some(record), stream).await,
        Err(error) => {
            // The source handles a broken connection in the same way.
            let _ = Message::Failed(chain(&error)).send(stream, &[]).await;
            Ok(())
        }
    }
}

async fn receive_and_reply(
    node: &Node,
    replica: &Replica<'_>,
    last: Option<Record>,
    stream: &mut PeerStream,
) -> Result<(), VmError> {
    let base = last.clone().and_then(|last| base_for_run(replica, last));
    let result = receive(node, replica, base, stream).await;
    let reply = match &result {
        Ok(()) => Message::Commit,
        Err(error) => Message::Failed(chain(error)),
    };
    // The source, not this node, reports the outcome to the control plane, so it must get the reply.
    // After a failure, drain the stream, because closing it with unread data would discard the reply.
    let is_sent = reply.send(stream, &[]).await.is_ok();
    if is_sent && result.is_err() {
        let _ = timeout(HANDSHAKE_TIMEOUT, tokio::io::copy(stream, &mut tokio::io::sink())).await;
    }

    // If QEMU's tools cannot read or merge a damaged disk, a comparison cannot repair it.
    if let Err(VmError::Hypervisor(HypervisorError::Program { .. })) = result
        && let Some(mut last) = last.filter(|last| last.damage().is_some())
    {
        for health in last.health.values_mut() {
            if let DiskHealth::Mismatch(detail) = health {
                *health = DiskHealth::Unusable(std::mem::take(detail));
            }
        }
        replica.write(&last)?;
    }
    Ok(())
}

/// Returns the part of the replica that a run can build on. The source sends the other disks in full. Their old
/// files stay until that run is committed.
fn base_for_run(replica: &Replica<'_>, mut record: Record) -> Option<Record> {
    if record.needs_comparison() {
        UNKNOWN_CHECKPOINT.clone_into(&mut record.run.checkpoint);
    }
    let had_disks = !record.run.disks.is_empty();
    record.run.disks.retain(|disk| {
        let is_unusable = matches!(record.health.get(&disk.name), Some(DiskHealth::Unusable(_)));
        !is_unusable && replica.structural_damage(disk).is_none()
    });
    let has_lost_all_disks = had_disks && record.run.disks.is_empty();
    (!has_lost_all_disks).then_some(record)
}

/// Returns the health of each disk after `run`.
fn health_after(run: &Run, before: &BTreeMap<String, DiskHealth>) -> BTreeMap<String, DiskHealth> {
    let health = |disk: &RunDisk| match (disk.mode, before.get(&disk.name)) {
        (SyncMode::Compared, Some(DiskHealth::Mismatch(_) | DiskHealth::Repaired)) => {
            Some(DiskHealth::Repaired)
        }
        (SyncMode::Compared | SyncMode::Full, _) => Some(DiskHealth::Checksummed),
        (SyncMode::Dirty | SyncMode::Unchanged, unchanged) => unchanged.cloned(),
    };
    let disks = run.disks.iter();
    disks
        .filter_map(|disk| Some((disk.name.clone(), health(disk)?)))
        .collect()
}

/// Receives one run. The new layers are staged and synced first; writing the record then commits them all.
async fn receive(
    node: &Node,
    replica: &Replica<'_>,
    last: Option<Record>,
    stream: &mut (impl AsyncRead + AsyncWrite + Send + Unpin),
) -> Result<(), VmError> {
    if let Some(last) = &last {
        replica.merge(last).await?;
    }
    let (last_run, last_health) = last.map(|last| (last.run, last.health)).unzip();
    let (mut reader, mut writer) = tokio::io::split(stream);
    Message::LastRun(last_run.clone()).send(&mut writer, &[]).await?;
    let (message, _) = Message::receive(&mut reader).await?;
    let run = match message {
        Message::Run(run) if run.disks.len() <= MAX_FILES => run,
        _ => return Err(unexpected_message().into()),
    };

    // Stage a new layer for each changed disk, then collect the state files. The new layers refer to the
    // current top layers by the name `backing_layer`, which those receive after the commit.
    let backing_layer = LayerName::parse(&format!("layer-{}.qcow2", uuid::Uuid::now_v7().simple()))
        .ok_or_else(unexpected_message)?;
    let started = Instant::now();
    let mut sent_bytes = 0;
    for disk in &run.disks {
        // Anything but a full copy needs the same disk from the last run as its base.
        let base = last_run
            .as_ref()
            .and_then(|last| last.disk(&disk.name, &disk.pool));
        if disk.mode != SyncMode::Full && base.is_none() {
            return Err(unexpected_message().into());
        }
        if disk.mode != SyncMode::Unchanged {
            let files = replica.disk(&disk.name, &disk.pool)?;
            sent_bytes += stage(&files, disk, &backing_layer, &mut reader, &mut writer).await?;
            node.fail_points.reach("agent.replica.staged").await;
        }
    }
    let state_files = receive_state_files(&mut reader).await?;

    // Commit the run.
    let duration_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    replica.write(&Record {
        health: health_after(&run, &last_health.unwrap_or_default()),
        run,
        sent_bytes,
        duration_ms,
        state_files,
        staged: Some(backing_layer),
    })?;
    node.fail_points.reach("agent.replica.committed").await;
    Ok(())
}

/// Receives the VM's UEFI and TPM state files until the source commits the run. Returns their hex-encoded
/// contents by file name.
async fn receive_state_files(reader: Reader<'_>) -> Result<BTreeMap<String, String>, VmError> {
    let mut state_files = BTreeMap::new();
    loop {
        match Message::receive(reader).await? {
            (Message::StateFile { name, .. }, bytes) if state_files.len() < MAX_FILES => {
                state_files.insert(name, hex::encode(bytes));
            }
            (Message::Commit, _) => return Ok(state_files),
            _ => return Err(unexpected_message().into()),
        }
    }
}

/// Durably writes a disk's next layer and the journal of its checksums. Returns the number of data bytes received.
async fn stage(
    files: &LayeredDisk,
    disk: &RunDisk,
    backing_layer: &LayerName,
    reader: Reader<'_>,
    writer: Writer<'_>,
) -> Result<u64, VmError> {
    files.create_dir()?;
    let journal = Journal::create(files.dir()).map_err(journal_error(files))?;
    // The source reads digests while it sends data, so both directions must run at once.
    let (received_bytes, ()) = tokio::try_join!(
        write_layer(files, disk, backing_layer, &journal, reader),
        send_digests(files, disk, &journal, writer)
    )?;
    let directory = files.dir().to_owned();
    let finished = blocking(move || journal.finish(&directory)).await;
    finished.map_err(journal_error(files))?;
    Ok(received_bytes)
}

fn journal_error(files: &LayeredDisk) -> impl FnOnce(std::io::Error) -> VolumeError {
    |error| VolumeError::io("write", &files.dir().join(JOURNAL_FILE))(error)
}

/// In `Compared` mode, sends the digests of the replica's chunks so that the source can skip the identical
/// ones.
///
/// Each chunk's checksums are journaled before its digest is sent. If the chunk differs, what the source sends
/// in return therefore overrides them.
async fn send_digests(
    files: &LayeredDisk,
    disk: &RunDisk,
    journal: &Journal,
    writer: Writer<'_>,
) -> Result<(), VmError> {
    if disk.mode != SyncMode::Compared {
        return Ok(());
    }
    let mut reader = DiskReader::open(layers::blockdev("replica", &files.active, None)?, files.dir()).await?;
    while let Some((offset, extent)) = reader.next().await? {
        let message = match extent {
            Extent::Data(data) => {
                journal.add_data(offset, &data).map_err(journal_error(files))?;
                Message::Digest {
                    offset,
                    length: data.len() as u64,
                    sha256: digest(&data),
                }
            }
            // Only data has a digest. `Skip` keeps the connection alive in the meantime.
            Extent::Zero(_) | Extent::Unchanged(_) => Message::Skip,
        };
        message.send(writer, &[]).await?;
    }
    Ok(Message::End.send(writer, &[]).await?)
}

/// Durably writes the received extents into a disk's next layer, and returns the number of data bytes in it.
async fn write_layer(
    files: &LayeredDisk,
    disk: &RunDisk,
    backing_layer: &LayerName,
    journal: &Journal,
    reader: Reader<'_>,
) -> Result<u64, VmError> {
    let path = files.dir().join(NEXT_LAYER_FILE);
    // The reserve is the space that must stay free for running guests.
    let reserve = Reserve::new(files.dir());
    let write_error = || VolumeError::io("write", &path);
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .map_err(write_error())?;
    let mut writer = file
        .try_clone()
        .and_then(|file| Qcow2Writer::new(file, disk.size_bytes))
        .map_err(write_error())?;
    if disk.mode != SyncMode::Full {
        writer = writer.backed_by(backing_layer.to_string());
    }

    let mut received_bytes = 0;
    let mut synced_bytes = 0;
    loop {
        // The blocking thread must own the writer, so each write takes it and hands it back.
        let write_result = match Message::receive(reader).await? {
            (Message::Data { offset, .. }, data) => {
                reserve.check(data.len() as u64)?;
                received_bytes += data.len() as u64;
                journal.add_data(offset, &data).map_err(journal_error(files))?;
                blocking(move || writer.write(offset, &data).map(|()| writer)).await
            }
            (Message::Zero { offset, length }, _) => {
                journal.add_zeroes(offset, length).map_err(journal_error(files))?;
                blocking(move || writer.write_zeros(offset, length).map(|()| writer)).await
            }
            (Message::Skip, _) => continue,
            (Message::End, _) => break,
            _ => return Err(unexpected_message().into()),
        };
        writer = write_result.map_err(write_error())?;
        if received_bytes - synced_bytes >= SYNC_INTERVAL_BYTES {
            synced_bytes = received_bytes;
            let file = file.try_clone().map_err(write_error())?;
            blocking(move || durable::sync_file(&file))
                .await
                .map_err(write_error())?;
        }
    }
    let directory = files.dir().to_owned();
    let finished = blocking(move || {
        writer.finish()?;
        durable::sync_dir(&directory)
    });
    finished.await.map_err(write_error())?;
    Ok(received_bytes)
}

#[cfg(test)]
mod tests {
    use plasmavmc_client::agent::VolumeCopy;
    use plasmavmc_client::trash::ROOT_FILE;

    use super::super::replica_scrub::SliceResult;
    use super::*;

    const VOLUME: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

    /// Stages some data for a root disk and a volume, and commits the run.
    async fn commit_run(replica: &Replica<'_>, mode: SyncMode, backing_layer: &str) {
        let backing_layer = LayerName::parse(backing_layer).unwrap();
        let disks = [ROOT_FILE, VOLUME].map(|name| RunDisk {
            name: name.to_owned(),
            pool: String::new(),
            size_bytes: 1 << 20,
            mode,
        });
        let mut stream = Vec::new();
        let data = vec![7; 64 << 10];
        Message::Data {
            offset: 0,
            length: data.len(),
        }
        .send(&mut stream, &data)
        .await
        .unwrap();
        Message::End.send(&mut stream, &[]).await.unwrap();
        for disk in &disks {
            let files = replica.disk(&disk.name, &disk.pool).unwrap();
            stage(
                &files,
                disk,
                &backing_layer,
                &mut &stream[..],
                &mut tokio::io::sink(),
            )
            .await
            .unwrap();
        }
        let run = Run {
            checkpoint: String::new(),
            taken_at_ms: 1,
            generation: 1,
            request: 1,
            disks: disks.into(),
        };
        let record = Record {
            health: BTreeMap::new(),
            run,
            sent_bytes: 0,
            duration_ms: 0,
            state_files: BTreeMap::from([("efivars.fd".to_owned(), "00".to_owned())]),
            staged: Some(backing_layer),
        };
        replica.write(&record).unwrap();
    }

    #[tokio::test]
    async fn runs_and_a_promotion_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let node = crate::vm_tests::node_with_disks(scenario.dir()).await;
        scenario.assume_durable();
        // The `inode-*` links are only aliases of the layer files.
        scenario.ignore("inode-*");
        let replica = Replica::new(&node, "vm-1").unwrap();
        for (number, mode) in [SyncMode::Full, SyncMode::Dirty].into_iter().enumerate() {
            commit_run(&replica, mode, &format!("layer-{number:032x}.qcow2")).await;
            scenario.acknowledge("commit a run");
            replica.recover().await.unwrap();
            scenario.acknowledge("apply a run");
        }
        let volume = VolumeCopy {
            volume_id: VOLUME.to_owned(),
            class: "local".to_owned(),
            epoch: 2,
            ..VolumeCopy::default()
        };
        replica
            .promote(&[volume], &scenario.dir().join("vms/vm-1"))
            .await
            .unwrap();
        scenario.acknowledge("promote");
    }

    fn disk(name: &str, mode: SyncMode) -> RunDisk {
        RunDisk {
            name: name.to_owned(),
            pool: String::new(),
            size_bytes: 1 << 20,
            mode,
        }
    }

    /// Sends a run of `disks` followed by `messages`, and returns whether the replica accepts it. A valid run
    /// has an `End` for each changed disk, and then a `Commit`.
    async fn accepts(node: &Node, disks: Vec<RunDisk>, messages: &[Message]) -> bool {
        let run = Run {
            checkpoint: String::new(),
            taken_at_ms: 1,
            generation: 1,
            request: 1,
            disks,
        };
        let mut bytes: Vec<u8> = Vec::new();
        Message::Run(run).send(&mut bytes, &[]).await.unwrap();
        for message in messages {
            message.send(&mut bytes, &[]).await.unwrap();
        }
        let replica = Replica::new(node, "vm-1").unwrap();
        let last = replica.recover().await.unwrap();
        let mut stream = tokio::io::join(&bytes[..], tokio::io::sink());
        let result = Box::pin(receive(node, &replica, last, &mut stream)).await;
        result.is_ok()
    }

    #[tokio::test]
    async fn a_run_is_recorded_only_if_its_source_commits_it() {
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let replica = Replica::new(&node, "vm-1").unwrap();
        for (messages, is_recorded) in [
            // The stream ends without a commit.
            (vec![Message::End], false),
            // A second disk's end instead of the commit.
            (vec![Message::End, Message::End], false),
            // A commit before the disk's end.
            (vec![Message::Commit, Message::Commit], false),
            // The source fails instead of committing.
            (
                vec![Message::End, Message::Failed("read error".to_owned())],
                false,
            ),
            (vec![Message::End, Message::Commit], true),
        ] {
            let disks = vec![disk(ROOT_FILE, SyncMode::Full)];
            assert_eq!(accepts(&node, disks, &messages).await, is_recorded);
            assert_eq!(replica.recover().await.unwrap().is_some(), is_recorded);
        }
    }

    /// Scrubs all slices, and returns the last result.
    async fn scrub_all(replica: &Replica<'_>) -> SliceResult {
        let mut record = replica.recover().await.unwrap().unwrap();
        let mut position = None;
        loop {
            match check_next_slice(replica, &mut record, position).await.unwrap() {
                SliceResult::Continue { disk: name, offset } => {
                    position = Some(crate::integrity::ledger::ScrubPosition::Reading { name, offset });
                }
                result => return result,
            }
        }
    }

    #[tokio::test]
    async fn checksums_follow_each_run_and_a_mismatch_asks_for_a_comparison() {
        const BLOCK_BYTES: usize = 64 << 10;
        /// Lies in a later slice than the first block.
        const FAR_OFFSET: u64 = 5 << 30;
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let replica = Replica::new(&node, "vm-1").unwrap();
        let base = async || base_for_run(&replica, replica.recover().await.unwrap()?);
        // Sends a run that fills each block with a byte, or zeroes it.
        let run = async |mode, blocks: &[(u64, u8)]| {
            let run = Run {
                checkpoint: "known".to_owned(),
                taken_at_ms: 1,
                generation: 1,
                request: 1,
                disks: vec![RunDisk {
                    size_bytes: 6 << 30,
                    ..disk(ROOT_FILE, mode)
                }],
            };
            let mut bytes: Vec<u8> = Vec::new();
            Message::Run(run).send(&mut bytes, &[]).await.unwrap();
            for &(offset, byte) in blocks {
                let (message, data) = match byte {
                    0 => (
                        Message::Zero {
                            offset,
                            length: BLOCK_BYTES as u64,
                        },
                        Vec::new(),
                    ),
                    _ => (
                        Message::Data {
                            offset,
                            length: BLOCK_BYTES,
                        },
                        vec![byte; BLOCK_BYTES],
                    ),
                };
                message.send(&mut bytes, &data).await.unwrap();
            }
            for message in [Message::End, Message::Commit] {
                message.send(&mut bytes, &[]).await.unwrap();
            }
            let mut stream = tokio::io::join(&bytes[..], tokio::io::sink());
            Box::pin(receive(&node, &replica, base().await, &mut stream))
                .await
                .unwrap();
            replica
                .merge(&replica.recover().await.unwrap().unwrap())
                .await
                .unwrap();
        };
        let flip_bit_in_block_of = |byte: u8| {
            let path = replica.disk(ROOT_FILE, "").unwrap().active;
            let mut bytes = std::fs::read(&path).unwrap();
            let mut blocks = bytes.chunks_mut(BLOCK_BYTES);
            blocks
                .find(|block| block.iter().all(|other| *other == byte))
                .unwrap()[9] ^= 1;
            std::fs::write(&path, bytes).unwrap();
        };

        run(SyncMode::Full, &[(0, 1), (1 << 20, 2), (FAR_OFFSET, 3)]).await;
        run(SyncMode::Dirty, &[(0, 0), (FAR_OFFSET, 4)]).await;
        assert_eq!(scrub_all(&replica).await, SliceResult::Complete);
        assert_eq!(base().await.unwrap().run.checkpoint, "known");

        // The previous release writes the record without `health`. A comparison that sends nothing restores it.
        let mut record = base().await.unwrap();
        record.health.clear();
        replica.write(&record).unwrap();
        assert_eq!(scrub_all(&replica).await, SliceResult::NeedsRun);
        let record = base().await.unwrap();
        assert_eq!(
            (record.run.checkpoint.as_str(), record.damage()),
            (UNKNOWN_CHECKPOINT, None)
        );
        run(SyncMode::Compared, &[]).await;
        assert_eq!(scrub_all(&replica).await, SliceResult::Complete);

        flip_bit_in_block_of(4);
        assert_eq!(scrub_all(&replica).await, SliceResult::NeedsRun);
        let record = base().await.unwrap();
        assert!(record.state().damaged);
        assert_eq!(record.run.checkpoint, UNKNOWN_CHECKPOINT);

        // Damage that is back after a repair takes a full copy.
        run(SyncMode::Compared, &[]).await;
        assert!(!base().await.unwrap().state().damaged);
        flip_bit_in_block_of(2);
        assert_eq!(scrub_all(&replica).await, SliceResult::NeedsRun);
        assert!(base().await.is_none());
    }

    #[tokio::test]
    async fn changes_are_accepted_only_for_a_disk_of_the_last_run() {
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let with_layer = [Message::End, Message::Commit];
        let without_layer = [Message::Commit];
        let unchanged = disk(ROOT_FILE, SyncMode::Unchanged);

        // Without a last run, only a full copy is accepted.
        assert!(!accepts(&node, vec![disk(ROOT_FILE, SyncMode::Dirty)], &with_layer).await);
        assert!(!accepts(&node, vec![unchanged.clone()], &without_layer).await);
        assert!(accepts(&node, vec![disk(ROOT_FILE, SyncMode::Full)], &with_layer).await);

        // Refused: the same disk in another pool, a disk that the last run lacks, and too many disks.
        let mut in_other_pool = unchanged.clone();
        in_other_pool.pool = "ssd".to_owned();
        assert!(!accepts(&node, vec![in_other_pool], &without_layer).await);
        assert!(!accepts(&node, vec![disk(VOLUME, SyncMode::Dirty)], &with_layer).await);
        assert!(!accepts(&node, vec![unchanged.clone(); MAX_FILES + 1], &without_layer).await);

        assert!(accepts(&node, vec![unchanged], &without_layer).await);
        assert!(accepts(&node, vec![disk(ROOT_FILE, SyncMode::Dirty)], &with_layer).await);
    }
}
