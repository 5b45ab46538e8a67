//! The migration stream between two agents, over mutual TLS with their node certificates.
//!
//! ```text
//!   source                                                target
//!     Handshake ─────────────────────────────────────────>  starts a machine that waits for the guest
//!     <──────────────────────────────────────── Response    ready, or an error
//!     chunks of guest state, then an empty one ──────────>  loads them
//!     <──────────────────────────────────────── Response    complete and journaled
//! ```
//!
//! Disk files are sent between the handshake and the "ready" response. For each *manifest* (a list of one
//! disk's files) in the handshake, the target sends an extra response, and the source then sends the files.
//! For a stopped VM, only the final response follows.
//!
//! A running guest keeps writing to the top qcow2 file (the *active layer*) of each local disk, so QEMU
//! mirrors that file. After the "ready" response, the source opens one more connection for each mirror, with
//! the same handshake.
//!
//! The end of the stream is explicit, so a truncated transfer is never mistaken for a complete one. The
//! target listens only while it expects a guest.

use std::io;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use plasmavmc_client::agent::MigrateOut;
use plasmavmc_hypervisor::kvm::layers::LayeredDisk;
use plasmavmc_hypervisor::{ConsoleStream, DiskId, Machine, MigrationProgress, MigrationSpec};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter, copy_bidirectional, split};
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

use crate::copy::bandwidth::{Bandwidth, Limited};
use crate::copy::files::Manifest;
use crate::copy::peer::PeerStream;
use crate::copy::{
    self, HANDSHAKE_TIMEOUT, ProgressCallback, ProgressMonitor, mirror_relay, read_message, with_timeout,
    write_message,
};
use crate::error::MigrationError;
use crate::journal::{LiveConfig, TransferStats};
use crate::node::Node;

/// Maximum size of a chunk of guest state.
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// How long the peer may take to start a machine or to load the last chunks.
const MACHINE_TIMEOUT: Duration = Duration::from_secs(90);
/// How often the hypervisor is asked whether a fully sent migration is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often progress is read during the transfer. It is short because a guest with a local disk stays paused
/// from its last page until the next poll.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

/// The first message from the source.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Handshake {
    pub(crate) vm_id: String,
    /// The fencing token under which the VM will run on the target.
    pub(crate) epoch: u64,
    /// The hypervisor's description of the running machine; `None` for a stopped VM.
    #[serde(rename = "portrait")]
    pub(crate) migration_spec: Option<MigrationSpec>,
    /// The files in the VM's own directory, if any are sent.
    #[serde(default)]
    pub(crate) files: Option<Manifest>,
    /// The files of the local volumes. They are sent after the VM's own files.
    #[serde(default)]
    pub(crate) volumes: Vec<(DiskId, Manifest)>,
    /// The configuration that the guest is running with. It is `None` from an older agent, whose guests have
    /// no pending changes.
    #[serde(default)]
    pub(crate) running: Option<LiveConfig>,
    /// The guest has shut itself down, and stays off although the VM is assigned as on.
    #[serde(default)]
    pub(crate) guest_off: bool,
    /// The VM's metrics history, as `usage::History` exports it.
    #[serde(default)]
    pub(crate) usage_history: String,
    /// Number of completed resets.
    pub(crate) resets: u64,
    /// The gateway MAC address in the guest's ARP cache. The target keeps it, because the guest would take a
    /// minute to learn a new one.
    pub(crate) gateway_mac: Option<[u8; 6]>,
}

impl Handshake {
    /// Returns the disks that QEMU mirrors. `None` stands for the root disk.
    pub(crate) fn mirrored_disks(&self, has_root_disk: bool) -> Vec<Option<DiskId>> {
        let mut disks = Vec::new();
        if has_root_disk {
            disks.push(None);
        }
        for (id, files) in &self.volumes {
            if files.needs_mirror() {
                disks.push(Some(id.clone()));
            }
        }
        disks
    }
}

/// The local disks that a migration copies.
pub(crate) struct LocalDisks {
    /// Where the hypervisor keeps the root disk. It is set even for a VM that boots from a volume and has no
    /// root disk, because the VM's state files are in the same directory.
    pub(crate) root: Option<LayeredDisk>,
    /// False if the VM boots from a volume.
    pub(crate) has_root_disk: bool,
    /// The local volumes, in the same order as in the handshake.
    pub(crate) volumes: Vec<LayeredDisk>,
    /// Set if the target takes the root disk from its replica, whose last run has this checkpoint.
    pub(crate) root_checkpoint: Option<String>,
}

/// The target's reply to each step, with the features that it supports.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Response {
    /// The reason why the target refuses the step; `None` if it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    refused: Option<String>,
    /// Whether the target recreates a guest's NoCloud CD-ROM. Older agents omit this field. The source checks
    /// it up front, because the target's QEMU would reject the guest only after all memory had been sent.
    #[serde(default)]
    seed_cdrom: bool,
    /// Whether the target recreates the guest agent channel. The source checks this up front too.
    #[serde(default)]
    guest_agent: bool,
    /// Whether the target accepts the files listed in the handshake. Older agents ignore them.
    #[serde(default)]
    files: bool,
}

/// Reads the target's next response, and turns a refusal into an error.
async fn read_response(reader: &mut (impl AsyncRead + Unpin)) -> Result<Response, MigrationError> {
    let mut response: Response = read_message(reader).await?;
    match response.refused.take() {
        Some(reason) => Err(MigrationError::Refused(reason)),
        None => Ok(response),
    }
}

impl Response {
    /// Returns a response that announces all features of this build.
    fn new(refused: Option<String>) -> Self {
        Self {
            refused,
            seed_cdrom: true,
            guest_agent: true,
            files: true,
        }
    }

    fn check_devices(&self, migration_spec: &MigrationSpec) -> Result<(), MigrationError> {
        if migration_spec.has_agent_channel() && !self.guest_agent {
            let reason =
                "it runs an older version of Hearth without the guest agent channel; upgrade that node first";
            return Err(MigrationError::Refused(reason.to_owned()));
        }
        if migration_spec.has_seed_cdrom() && !self.seed_cdrom {
            return Err(MigrationError::OlderAgent);
        }
        Ok(())
    }
}

/// Sends a running guest or, if `machine` is `None`, the files of a stopped VM. After a successful live
/// migration, the guest is paused on both nodes. `report_progress` receives the bytes sent and the bytes
/// left.
pub(crate) async fn send(
    node: &Node,
    mut machine: Option<&mut (dyn Machine + 'static)>,
    disks: &LocalDisks,
    target: &MigrateOut,
    mut handshake: Handshake,
    bandwidth: &Bandwidth,
    report_progress: impl Fn(u64, u64) + Sync,
) -> Result<TransferStats, MigrationError> {
    let root = disks.root.as_ref();
    if let Some(machine) = &mut machine {
        handshake.migration_spec = Some(machine.migration_spec().await?);
    }
    let is_running = machine.is_some();
    handshake.files = match (root, &disks.root_checkpoint) {
        (Some(root), Some(checkpoint)) => Some(Manifest::for_replicated_disk(root, checkpoint, is_running)),
        (Some(root), None) if is_running => Manifest::for_running_vm(root).await?,
        (Some(root), None) => Some(Manifest::for_stopped_vm(root)?),
        (None, _) if is_running => None,
        (None, _) => return Err(MigrationError::Aborted("its disks cannot be moved".to_owned())),
    };

    let connect = || async {
        let stream = copy::dial(node, &target.node, &target.address, &handshake).await?;
        Ok::<_, MigrationError>(bandwidth.limit(stream))
    };
    let mut stream = connect().await?;
    let mut sent_bytes = send_all_files(node, &handshake, disks, &mut stream, &report_progress).await?;
    let response = with_timeout(
        MACHINE_TIMEOUT,
        "starting the target machine",
        read_response(&mut stream),
    )
    .await?;
    // For a stopped VM, that response was the final one.
    let (Some(machine), Some(migration_spec)) = (machine, &handshake.migration_spec) else {
        return Ok(TransferStats {
            sent_bytes,
            disk_bytes: 0,
            paused_ms: 0,
        });
    };
    response.check_devices(migration_spec)?;

    let mirrored_disks = handshake.mirrored_disks(disks.has_root_disk);
    let uses_mirrors = machine.mirrors().is_some() && !mirrored_disks.is_empty();
    if !uses_mirrors {
        return send_guest_state(node, machine, stream, &report_progress).await;
    }

    // QEMU's mirror jobs connect to a local socket. Open one connection to the target for each of them.
    let mirrors = machine.mirrors().ok_or(MigrationError::Lost)?;
    let mirror_socket = mirrors.listen_for_outgoing()?;
    let relays = FuturesUnordered::new();
    for _ in &mirrored_disks {
        let to_target = connect().await?;
        relays.push(relay_mirror(&mirror_socket, to_target));
    }

    // Let the mirrors catch up, then send the guest's memory while they keep running.
    let send_disks_and_guest = async {
        let mirrors = machine.mirrors().ok_or(MigrationError::Lost)?;
        mirrors.start(&mirrored_disks).await?;
        sent_bytes +=
            copy::wait_for_mirrors(mirrors, &|sent, left| report_progress(sent_bytes + sent, left)).await?;
        send_guest_state(node, machine, stream, &|sent, left| {
            report_progress(sent_bytes + sent, left)
        })
        .await
    };
    run_with_relays(relays, send_disks_and_guest).await
}

/// Relays the next connection from one of QEMU's mirror jobs to the target. It does not matter which job that
/// is, because the job names its disk inside the relayed NBD stream.
async fn relay_mirror(mirror_socket: &UnixListener, to_target: Limited<PeerStream>) -> io::Result<()> {
    let (from_qemu, _) = mirror_socket.accept().await?;
    mirror_relay::relay(from_qemu, to_target, mirror_relay::RESPONSE_TIMEOUT).await
}

/// Sends the files of every manifest in the handshake: first the VM's own, then those of each volume. Returns
/// the number of bytes sent.
async fn send_all_files(
    node: &Node,
    handshake: &Handshake,
    disks: &LocalDisks,
    stream: &mut Limited<PeerStream>,
    report_progress: ProgressCallback<'_>,
) -> Result<u64, MigrationError> {
    let mut manifests = Vec::new();
    if let (Some(files), Some(root)) = (&handshake.files, &disks.root) {
        manifests.push((files, root));
    }
    for ((_, files), disk) in handshake.volumes.iter().zip(&disks.volumes) {
        manifests.push((files, disk));
    }

    let mut sent_bytes = 0;
    for (files, disk) in manifests {
        sent_bytes += send_files(files, disk, stream, &|sent, left| {
            report_progress(sent_bytes + sent, left)
        })
        .await?;
        node.fail_points.reach("agent.migrate.files").await;
    }
    Ok(sent_bytes)
}

/// Waits until the target asks for the files of one manifest, and sends them. Returns the number of bytes.
async fn send_files(
    files: &Manifest,
    disk: &LayeredDisk,
    stream: &mut Limited<PeerStream>,
    report_progress: ProgressCallback<'_>,
) -> Result<u64, MigrationError> {
    let response = with_timeout(
        MACHINE_TIMEOUT,
        "waiting for the other node",
        read_response(stream),
    )
    .await?;
    if !response.files {
        return Err(MigrationError::NoFileTransfer);
    }
    let (mut reader, mut writer) = split(stream);
    let send_result = files.send(disk, &mut writer, report_progress).await;
    if matches!(send_result, Err(MigrationError::Disconnected)) {
        // The target may have sent the reason before disconnecting, such as a full disk.
        let last_response = timeout(HANDSHAKE_TIMEOUT, read_response(&mut reader)).await;
        if let Ok(Err(refused @ MigrationError::Refused(_))) = last_response {
            return Err(refused);
        }
    }
    send_result
}

/// Drives the disk `relays` while `work` runs, and returns the result of `work`. A broken relay is not an
/// error here, because the hypervisor reports it.
async fn run_with_relays<T>(relays: FuturesUnordered<impl Future>, work: impl Future<Output = T>) -> T {
    // Counting the relays polls each of them to its end and discards the results.
    let all_relays = relays.count();
    tokio::pin!(work);
    tokio::select! {
        output = &mut work => return output,
        _ = all_relays => {}
    }
    // The relays have ended first, so let the work finish alone.
    work.await
}

/// Sends the guest's state, and waits until both the target and the local hypervisor confirm completion.
async fn send_guest_state(
    node: &Node,
    machine: &mut dyn Machine,
    mut stream: Limited<PeerStream>,
    report_progress: ProgressCallback<'_>,
) -> Result<TransferStats, MigrationError> {
    stream.begin_memory();
    let (mut reader, mut writer) = split(stream);
    let mut guest_state = machine.start_migration().await?;
    node.fail_points.reach("agent.migrate.sending").await;

    let response = read_response(&mut reader);
    tokio::pin!(response);
    tokio::select! {
        result = write_chunks(&mut guest_state, &mut writer) => result?,
        // A response before the end of the transfer can only be an error.
        early_response = &mut response => return Err(early_response.err().unwrap_or(MigrationError::Lost)),
        error = report_progress_until_failure(machine, report_progress) => return Err(error),
    }
    with_timeout(MACHINE_TIMEOUT, "waiting for the target's confirmation", response).await?;
    let complete = poll_until_complete(machine);
    with_timeout(HANDSHAKE_TIMEOUT, "completing the transfer", complete).await
}

/// Reports the progress of the migration periodically. Returns only if the migration fails.
async fn report_progress_until_failure(
    machine: &mut dyn Machine,
    report_progress: ProgressCallback<'_>,
) -> MigrationError {
    let mut monitor = ProgressMonitor::new(report_progress);
    let mut last_sent_bytes = 0;
    let mut last_remaining_bytes = 0;
    loop {
        sleep(PROGRESS_INTERVAL).await;
        match machine.migration_progress().await {
            Ok(MigrationProgress::InProgress {
                sent_bytes,
                remaining_bytes,
            }) => {
                last_sent_bytes = sent_bytes;
                last_remaining_bytes = remaining_bytes;
            }
            Ok(MigrationProgress::Failed(reason)) => return MigrationError::Aborted(reason),
            // There are no new figures, so the previous ones are reported again.
            _ => {}
        }
        if let Err(error) = monitor.sample(last_sent_bytes, last_remaining_bytes) {
            return error;
        }
    }
}

/// Polls the local hypervisor until it reports the end of the migration.
async fn poll_until_complete(machine: &mut dyn Machine) -> Result<TransferStats, MigrationError> {
    loop {
        match machine.migration_progress().await? {
            MigrationProgress::Complete {
                sent_bytes,
                downtime_ms,
            } => {
                return Ok(TransferStats {
                    sent_bytes,
                    disk_bytes: 0,
                    paused_ms: downtime_ms,
                });
            }
            MigrationProgress::InProgress { .. } => sleep(POLL_INTERVAL).await,
            MigrationProgress::Failed(reason) => return Err(MigrationError::Aborted(reason)),
            MigrationProgress::Absent => return Err(MigrationError::Lost),
        }
    }
}

/// Copies the guest's state as length-prefixed chunks. An empty chunk marks the end.
async fn write_chunks(
    guest: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    // Buffer the output, so that each chunk is sent together with its length.
    let mut writer = BufWriter::with_capacity(2 * MAX_CHUNK_BYTES, writer);
    let mut buffer = vec![0; MAX_CHUNK_BYTES];
    loop {
        let length = guest.read(&mut buffer).await?;
        writer
            .write_u32(u32::try_from(length).map_err(io::Error::other)?)
            .await?;
        writer.write_all(buffer.get(..length).unwrap_or_default()).await?;
        writer.flush().await?;
        if length == 0 {
            return Ok(());
        }
    }
}

/// The connection from the source node.
#[derive(Debug)]
pub(crate) struct SourceConnection(pub(crate) PeerStream);

impl SourceConnection {
    /// Acknowledges a step, or refuses it with a reason.
    pub(crate) async fn respond(&mut self, refused: Option<String>) -> Result<(), MigrationError> {
        let response = Response::new(refused);
        with_timeout(
            HANDSHAKE_TIMEOUT,
            "sending a response",
            write_message(&mut self.0, &response),
        )
        .await
    }

    /// Tells the source to send the files of one manifest, and stores them.
    pub(crate) async fn receive_files(
        &mut self,
        files: &Manifest,
        disk: &LayeredDisk,
        image: Option<&plasmavmc_hypervisor::DiskSpec>,
    ) -> Result<(), MigrationError> {
        let refusal = None;
        self.respond(refusal).await?;
        files.receive(disk, image, &mut self.0).await
    }

    /// Like [`Self::receive_memory`], but also relays the disk mirrors. Each of `mirrors` pairs a connection
    /// from the source with a connection to the receiving machine.
    pub(crate) async fn receive_guest(
        &mut self,
        machine: &mut (impl AsyncWrite + Unpin),
        mirrors: Vec<(PeerStream, Box<dyn ConsoleStream>)>,
    ) -> Result<(), MigrationError> {
        let relays = FuturesUnordered::new();
        for (mut from_source, mut to_machine) in mirrors {
            relays.push(async move { copy_bidirectional(&mut from_source, &mut to_machine).await });
        }
        run_with_relays(relays, self.receive_memory(machine)).await
    }

    /// Copies all chunks to the receiving machine.
    pub(crate) async fn receive_memory(
        &mut self,
        machine: &mut (impl AsyncWrite + Unpin),
    ) -> Result<(), MigrationError> {
        let mut chunk = vec![0; MAX_CHUNK_BYTES];
        loop {
            let length = usize::try_from(self.0.read_u32().await?).map_err(io::Error::other)?;
            if length == 0 {
                return Ok(machine.shutdown().await?);
            }
            let Some(chunk) = chunk.get_mut(..length) else {
                let error = io::Error::new(io::ErrorKind::InvalidData, "a chunk is too long");
                return Err(error.into());
            };
            self.0.read_exact(chunk).await?;
            machine.write_all(chunk).await?;
        }
    }
}

/// Waits until the hypervisor has loaded a completely received guest.
pub(crate) async fn wait_until_loaded(machine: &mut dyn Machine) -> Result<(), MigrationError> {
    with_timeout(MACHINE_TIMEOUT, "loading the guest", poll_until_complete(machine)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn chunks_round_trip_and_end_with_an_empty_chunk() {
        // Three full chunks and a short one.
        let guest: Vec<u8> = (0..3 * MAX_CHUNK_BYTES + 17)
            .map(|n| n.to_le_bytes()[0])
            .collect();
        let mut wire = Vec::new();
        write_chunks(&mut &guest[..], &mut wire).await.unwrap();
        let mut rest = &wire[..];
        let mut received = Vec::new();
        loop {
            let length = rest.read_u32().await.unwrap() as usize;
            if length == 0 {
                break;
            }
            received.extend_from_slice(&rest[..length]);
            rest = &rest[length..];
        }
        assert!(rest.is_empty());
        assert!(received == guest);
    }

    #[test]
    fn an_older_agent_is_rejected_only_for_guests_with_devices_that_it_lacks() {
        // The response of an older agent has none of the feature fields.
        let older: Response = serde_json::from_str("{}").unwrap();
        let with_cdrom: MigrationSpec =
            serde_json::from_str(r#"{"board": "q35", "seed_cdrom": true}"#).unwrap();
        let without_cdrom: MigrationSpec = serde_json::from_str(r#"{"board": "q35"}"#).unwrap();
        assert!(matches!(
            older.check_devices(&with_cdrom),
            Err(MigrationError::OlderAgent)
        ));
        older.check_devices(&without_cdrom).unwrap();
        let with_agent: MigrationSpec = serde_json::from_str(r#"{"guest_agent": true}"#).unwrap();
        older.check_devices(&with_agent).unwrap_err();
        let current = Response::new(None);
        current.check_devices(&with_agent).unwrap();
        current.check_devices(&with_cdrom).unwrap();
    }

    #[tokio::test]
    async fn oversized_and_truncated_messages_are_rejected() {
        let mut wire = Vec::new();
        let refused = Some("no room".to_owned());
        write_message(&mut wire, &Response::new(refused)).await.unwrap();
        let message = read_response(&mut &wire[..]).await.unwrap_err().to_string();
        assert_eq!(message, "the other node: no room");
        assert!(read_response(&mut &wire[..wire.len() - 1]).await.is_err());
        // A length prefix that announces a message of 4 GiB.
        let long = u32::MAX.to_be_bytes();
        assert!(read_response(&mut &long[..]).await.is_err());
    }
}
