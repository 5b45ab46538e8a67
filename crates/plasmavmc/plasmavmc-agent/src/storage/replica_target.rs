//! Target side of replication: receives the runs of one VM and commits them to its replica. A run is one
//! transfer of the VM's disks as of one point in time.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;

use hearth_disk::durable;
use hearth_service::tasks::chain;
use plasmavmc_client::agent::StorageReport;
use plasmavmc_hypervisor::export::{DiskReader, Extent};
use plasmavmc_hypervisor::kvm::layers::{self, LayerName, LayeredDisk};
use plasmavmc_hypervisor::space::Reserve;
use plasmavmc_image::Qcow2Writer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};

use super::Reporter;
use super::replica::{NEXT_LAYER_FILE, Record, Replica};
use super::replica_stream::{
    Greeting, Message, Reader, RunDisk, SyncMode, Writer, digest, unexpected_message,
};
use crate::copy::HANDSHAKE_TIMEOUT;
use crate::copy::listener::Listener;
use crate::error::VmError;
use crate::node::Node;
use crate::trash::blocking;
use crate::volumes::VolumeError;

/// A layer is synced each time this many bytes have been written, so that the final sync is short.
const SYNC_INTERVAL_BYTES: u64 = 256 << 20;
/// Maximum number of disks in a run, and also of state files.
const MAX_FILES: usize = 16;

/// Accepts runs from the node `source`, one at a time, and reports the replica's state before each.
pub(super) async fn serve(node: &Node, source: &str, reporter: &Reporter) -> Result<(), VmError> {
    let replica = Replica::new(node, reporter.id())?;
    let mut listener = Listener::open(node, source, reporter.id()).await?;
    loop {
        // A damaged replica counts as none, so that the source sends a full copy.
        let last = replica.recover().await?.filter(|last| replica.is_intact(last));
        reporter.put(StorageReport {
            address: listener.address(),
            replica: last.as_ref().map(Record::state),
            ..Default::default()
        });
        if let Some(last) = &last {
            // The error can be ignored here: the next run repeats the merge and reports it.
            let _ = replica.merge(last).await;
        }

        let (mut stream, _) = listener.accept::<Greeting>().await?;
        // Check again: files may have been lost while this task was waiting.
        let last = last.filter(|last| replica.is_intact(last));
        let reply = match Box::pin(receive(node, &replica, last, &mut stream)).await {
            Ok(()) => Message::Commit,
            Err(error) => Message::Failed(chain(&error)),
        };
        // The source, not this node, reports the outcome to the control plane, so it must get the reply.
        // After a failure, drain the stream, because closing it with unread data would discard the reply.
        let is_sent = reply.send(&mut stream, &[]).await.is_ok();
        if is_sent && matches!(reply, Message::Failed(_)) {
            let _ = timeout(
                HANDSHAKE_TIMEOUT,
                tokio::io::copy(&mut stream, &mut tokio::io::sink()),
            )
            .await;
        }
    }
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
    let last_run = last.map(|last| last.run);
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
            // The source reads digests while it sends data, so both directions must run at once.
            let (staged_bytes, ()) = tokio::try_join!(
                stage(&files, disk, &backing_layer, &mut reader),
                send_digests(&files, disk, &mut writer)
            )?;
            sent_bytes += staged_bytes;
            node.fail_points.reach("agent.replica.staged").await;
        }
    }
    let state_files = receive_state_files(&mut reader).await?;

    // Commit the run.
    let duration_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    replica.write(&Record {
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

/// In `Compared` mode, sends the digests of the replica's chunks so that the source can skip the identical
/// ones.
async fn send_digests(files: &LayeredDisk, disk: &RunDisk, writer: Writer<'_>) -> Result<(), VmError> {
    if disk.mode != SyncMode::Compared {
        return Ok(());
    }
    let mut reader = DiskReader::open(layers::blockdev("replica", &files.active, None)?, files.dir()).await?;
    while let Some((offset, extent)) = reader.next().await? {
        let message = match extent {
            Extent::Data(data) => Message::Digest {
                offset,
                length: data.len() as u64,
                sha256: digest(&data),
            },
            // Only data has a digest. `Skip` keeps the connection alive in the meantime.
            Extent::Zero(_) | Extent::Unchanged(_) => Message::Skip,
        };
        message.send(writer, &[]).await?;
    }
    Ok(Message::End.send(writer, &[]).await?)
}

/// Durably writes the received extents into a disk's next layer, and returns the number of data bytes in it.
async fn stage(
    files: &LayeredDisk,
    disk: &RunDisk,
    backing_layer: &LayerName,
    reader: Reader<'_>,
) -> Result<u64, VmError> {
    files.create_dir()?;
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
                blocking(move || writer.write(offset, &data).map(|()| writer)).await
            }
            (Message::Zero { offset, length }, _) => {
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

    use super::super::replica_stream::Run;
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
            stage(&files, disk, &backing_layer, &mut &stream[..])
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
