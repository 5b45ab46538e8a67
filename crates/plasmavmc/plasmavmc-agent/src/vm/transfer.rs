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
//! If the handshake lists files, the target first responds that it accepts them, and the source sends them.
//! For a stopped VM, only the final response follows. For a running guest, the active layer of each local
//! disk is mirrored over a separate connection, which the source opens with the same handshake after the
//! first response.
//!
//! The end of the stream is explicit, so a truncated transfer is never mistaken for a complete one. The
//! target listens only while it expects a guest.

use std::io;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use plasmavmc_client::agent::MigrateOut;
use plasmavmc_hypervisor::kvm::layers::LayeredDisk;
use plasmavmc_hypervisor::{ConsoleStream, DiskId, Machine, Passage, Portrait};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter, copy_bidirectional, split};
use tokio::time::{sleep, timeout};

use crate::copy::files::Manifest;
use crate::copy::peer::PeerStream;
use crate::copy::{self, HELLO_LIMIT, Report, Watch, read_message, with_timeout, write_message};
use crate::error::MigrationError;
use crate::journal::{Running, TransferStats};
use crate::node::Node;

/// Maximum size of a chunk of guest state.
const CHUNK: usize = 256 << 10;
/// How long the peer may take to start a machine or to load the last chunks.
const MACHINE_LIMIT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(5);

/// The first message from the source.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Handshake {
    pub(crate) vm_id: String,
    /// The epoch of the migration.
    pub(crate) epoch: u64,
    /// The hypervisor's description of the running machine; `None` for a stopped VM.
    pub(crate) portrait: Option<Portrait>,
    #[serde(default)]
    pub(crate) files: Option<Manifest>,
    /// The files of the local volumes. They are sent after the VM's own files.
    #[serde(default)]
    pub(crate) volumes: Vec<(DiskId, Manifest)>,
    /// The configuration that the guest is running with. It is `None` from an older agent, whose guests have
    /// no pending changes.
    #[serde(default)]
    pub(crate) running: Option<Running>,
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
    pub(crate) fn mirrored(&self, has_root_disk: bool) -> Vec<Option<DiskId>> {
        let volumes = self
            .volumes
            .iter()
            .filter(|(_, files)| files.needs_mirror())
            .map(|(id, _)| Some(id.clone()));
        has_root_disk.then_some(None).into_iter().chain(volumes).collect()
    }
}

/// The local disks that a migration copies.
pub(crate) struct LocalDisks {
    /// The root disk's location in the VM's directory, which is set even if the VM boots from a volume.
    pub(crate) root: Option<LayeredDisk>,
    pub(crate) has_root_disk: bool,
    /// The local volumes, in the same order as in the handshake.
    pub(crate) volumes: Vec<LayeredDisk>,
}

/// The target's reply to each step, with the features that it supports.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Response {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    refused: Option<String>,
    /// Whether the target recreates a guest's NoCloud CD-ROM. Older agents omit this field, and their QEMU
    /// would reject the guest's state only after all of its memory had been sent.
    #[serde(default)]
    seed_cdrom: bool,
    /// Whether the target recreates the guest agent channel. It is checked early for the same reason.
    #[serde(default)]
    guest_agent: bool,
    /// Whether the target accepts the files listed in the handshake. Older agents ignore them.
    #[serde(default)]
    files: bool,
}

async fn read_response(from: &mut (impl AsyncRead + Unpin)) -> Result<Response, MigrationError> {
    let mut answer: Response = read_message(from).await?;
    answer
        .refused
        .take()
        .map_or(Ok(answer), |why| Err(MigrationError::Refused(why)))
}

impl Response {
    fn new(refused: Option<String>) -> Self {
        Self {
            refused,
            seed_cdrom: true,
            guest_agent: true,
            files: true,
        }
    }

    fn check_devices(&self, portrait: &Portrait) -> Result<(), MigrationError> {
        if portrait.has_agent_channel() && !self.guest_agent {
            let why =
                "it runs an older version of Hearth without the guest agent channel; upgrade that node first";
            return Err(MigrationError::Refused(why.to_owned()));
        }
        if portrait.has_seed_cdrom() && !self.seed_cdrom {
            return Err(MigrationError::OlderAgent);
        }
        Ok(())
    }
}

/// Sends a running guest or, if `machine` is `None`, the files of a stopped VM. After a successful live
/// migration, the guest is paused on both nodes.
pub(crate) async fn send(
    node: &Node,
    mut machine: Option<&mut (dyn Machine + 'static)>,
    disks: &LocalDisks,
    to: &MigrateOut,
    mut greeting: Handshake,
    report_progress: impl Fn(u64, u64) + Sync,
) -> Result<TransferStats, MigrationError> {
    let root = disks.root.as_ref();
    if let Some(machine) = &mut machine {
        greeting.portrait = Some(machine.portrait().await?);
        greeting.files = match root {
            Some(root) => Manifest::of_running(root).await?,
            None => None,
        };
    } else {
        let root = root.ok_or_else(|| MigrationError::Aborted("its disks cannot be moved".to_owned()))?;
        greeting.files = Some(Manifest::of_stopped(root)?);
    }
    let greeted = || copy::dial(node, &to.node, &to.address, &greeting);
    let mut stream = greeted().await?;
    let mut sent_bytes = 0;
    let volumes = greeting
        .volumes
        .iter()
        .map(|(_, files)| files)
        .zip(&disks.volumes);
    for (files, disk) in greeting.files.iter().zip(root).chain(volumes).collect::<Vec<_>>() {
        sent_bytes += send_files(files, disk, &mut stream, &|sent, left| {
            report_progress(sent_bytes + sent, left)
        })
        .await?;
        node.fail_points.reach("agent.migrate.files").await;
    }
    let answer = with_timeout(
        MACHINE_LIMIT,
        "starting the target machine",
        read_response(&mut stream),
    )
    .await?;
    let (Some(machine), Some(portrait)) = (machine, &greeting.portrait) else {
        return Ok(TransferStats {
            sent_bytes,
            stood_ms: 0,
        });
    };
    answer.check_devices(portrait)?;
    let mirrored = greeting.mirrored(disks.has_root_disk);
    let Some(mirrors) = machine.mirrors().filter(|_| !mirrored.is_empty()) else {
        return send_over(node, machine, stream, &report_progress).await;
    };
    let outlet = mirrors.outlet()?;
    let mut connections = Vec::new();
    for _ in &mirrored {
        connections.push(greeted().await?);
    }
    // QEMU's request names the export, so any connection can serve any disk.
    let relays = FuturesUnordered::new();
    for mut connection in connections {
        let outlet = &outlet;
        relays.push(async move { copy_bidirectional(&mut outlet.accept().await?.0, &mut connection).await });
    }
    let work = async {
        let mirrors = machine.mirrors().ok_or(MigrationError::Lost)?;
        mirrors.start(&mirrored).await?;
        sent_bytes += copy::mirrored(mirrors, &|sent, left| report_progress(sent_bytes + sent, left)).await?;
        send_over(node, machine, stream, &|sent, left| {
            report_progress(sent_bytes + sent, left)
        })
        .await
    };
    beside(relays.count(), work).await
}

async fn send_files(
    files: &Manifest,
    root: &LayeredDisk,
    stream: &mut PeerStream,
    report_progress: Report<'_>,
) -> Result<u64, MigrationError> {
    if !with_timeout(MACHINE_LIMIT, "waiting for the other node", read_response(stream))
        .await?
        .files
    {
        return Err(MigrationError::NoFileTransfer);
    }
    let (mut from, mut to) = split(stream);
    let sent = files.send(root, &mut to, report_progress).await;
    if matches!(sent, Err(MigrationError::Disconnected)) {
        // The target may have sent the reason before disconnecting, such as a full disk.
        if let Ok(Err(refused @ MigrationError::Refused(_))) =
            timeout(HELLO_LIMIT, read_response(&mut from)).await
        {
            return Err(refused);
        }
    }
    sent
}

/// Drives the disk `relays` while `work` runs, and returns the result of `work`. A broken relay is not an
/// error here, because the hypervisor reports it.
async fn beside<T>(disk: impl Future, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    tokio::select! {
        output = &mut work => return output,
        _ = disk => {}
    }
    work.await
}

/// Sends the guest's state, and waits until both the target and the local hypervisor confirm completion.
async fn send_over(
    node: &Node,
    machine: &mut dyn Machine,
    stream: PeerStream,
    report_progress: Report<'_>,
) -> Result<TransferStats, MigrationError> {
    let (mut from, mut to) = split(stream);
    let mut guest = machine.send().await?;
    node.fail_points.reach("agent.migrate.sending").await;
    let sent = async {
        let all = pump(&mut guest, &mut to).await;
        Ok::<_, MigrationError>(all?)
    };
    let telling = async {
        let mut watch = Watch::new(report_progress);
        let mut last = (0, 0);
        loop {
            // Poll often: a guest with a local disk stays paused from its last page until the next poll.
            sleep(4 * POLL).await;
            match machine.passage().await {
                Ok(Passage::Underway {
                    sent_bytes,
                    left_bytes,
                }) => last = (sent_bytes, left_bytes),
                Ok(Passage::Failed(why)) => return MigrationError::Aborted(why),
                _ => {}
            }
            if let Err(error) = watch.sample(last.0, last.1) {
                return error;
            }
        }
    };
    let heard = read_response(&mut from);
    tokio::pin!(heard);
    tokio::select! {
        result = sent => result?,
        // A response before the end of the transfer can only be an error.
        early_response = &mut heard => return Err(early_response.err().unwrap_or(MigrationError::Lost)),
        error = telling => return Err(error),
    }
    with_timeout(MACHINE_LIMIT, "waiting for the target's confirmation", heard).await?;
    let complete = async {
        loop {
            match machine.passage().await? {
                Passage::Complete { sent_bytes, stood_ms } => {
                    return Ok(TransferStats { sent_bytes, stood_ms });
                }
                Passage::Underway { .. } => sleep(POLL).await,
                Passage::Failed(why) => return Err(MigrationError::Aborted(why)),
                Passage::Absent => return Err(MigrationError::Lost),
            }
        }
    };
    with_timeout(HELLO_LIMIT, "completing the transfer", complete).await
}

/// Copies the guest's state as length-prefixed chunks. An empty chunk marks the end.
async fn pump(guest: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    // Buffer the output, so that each chunk is sent together with its length.
    let mut to = BufWriter::with_capacity(2 * CHUNK, to);
    let mut buffer = vec![0; CHUNK];
    loop {
        let read = guest.read(&mut buffer).await?;
        to.write_u32(u32::try_from(read).map_err(io::Error::other)?)
            .await?;
        to.write_all(buffer.get(..read).unwrap_or_default()).await?;
        to.flush().await?;
        if read == 0 {
            return Ok(());
        }
    }
}

/// The connection from the source node.
#[derive(Debug)]
pub(crate) struct Source(pub(crate) PeerStream);

impl Source {
    /// Acknowledges a step, or refuses it with a reason.
    pub(crate) async fn answer(&mut self, refused: Option<String>) -> Result<(), MigrationError> {
        let answer = Response::new(refused);
        with_timeout(
            HELLO_LIMIT,
            "sending a response",
            write_message(&mut self.0, &answer),
        )
        .await
    }

    /// Tells the source to send the files of one manifest, and stores them.
    pub(crate) async fn receive_files(
        &mut self,
        files: &Manifest,
        root: &LayeredDisk,
        image: Option<&plasmavmc_hypervisor::DiskSpec>,
    ) -> Result<(), MigrationError> {
        self.answer(None).await?;
        files.receive(root, image, &mut self.0).await
    }

    /// Like [`Self::receive_memory`], but also relays the disk mirror connections to the machine.
    pub(crate) async fn receive_guest(
        &mut self,
        machine: &mut (impl AsyncWrite + Unpin),
        mirrors: Vec<(PeerStream, Box<dyn ConsoleStream>)>,
    ) -> Result<(), MigrationError> {
        let relays = FuturesUnordered::new();
        for (mut connection, mut inlet) in mirrors {
            relays.push(async move { copy_bidirectional(&mut connection, &mut inlet).await });
        }
        beside(relays.count(), self.receive_memory(machine)).await
    }

    /// Copies all chunks to the receiving machine.
    pub(crate) async fn receive_memory(
        &mut self,
        machine: &mut (impl AsyncWrite + Unpin),
    ) -> Result<(), MigrationError> {
        let mut piece = vec![0; CHUNK];
        loop {
            let length = usize::try_from(self.0.read_u32().await?).map_err(io::Error::other)?;
            if length == 0 {
                return Ok(machine.shutdown().await?);
            }
            let Some(piece) = piece.get_mut(..length) else {
                let error = io::Error::new(io::ErrorKind::InvalidData, "a chunk is too long");
                return Err(error.into());
            };
            self.0.read_exact(piece).await?;
            machine.write_all(piece).await?;
        }
    }
}

/// Waits until the hypervisor has loaded a completely received guest.
pub(crate) async fn loaded(machine: &mut dyn Machine) -> Result<(), MigrationError> {
    let complete = async {
        loop {
            match machine.passage().await? {
                Passage::Complete { .. } => return Ok(()),
                Passage::Underway { .. } => sleep(POLL).await,
                Passage::Failed(why) => return Err(MigrationError::Aborted(why)),
                Passage::Absent => return Err(MigrationError::Lost),
            }
        }
    };
    with_timeout(MACHINE_LIMIT, "loading the guest", complete).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pieces_arrive_whole_and_the_end_is_said() {
        let guest: Vec<u8> = (0..3 * CHUNK + 17).map(|n| n.to_le_bytes()[0]).collect();
        let mut wire = Vec::new();
        pump(&mut &guest[..], &mut wire).await.unwrap();
        let mut rest = &wire[..];
        let mut heard = Vec::new();
        loop {
            let length = rest.read_u32().await.unwrap() as usize;
            if length == 0 {
                break;
            }
            heard.extend_from_slice(&rest[..length]);
            rest = &rest[length..];
        }
        assert!(rest.is_empty() && heard == guest);
    }

    #[test]
    fn only_a_guest_with_a_seed_cdrom_is_kept_from_an_older_agent() {
        let older: Response = serde_json::from_str("{}").unwrap();
        let with: Portrait = serde_json::from_str(r#"{"board": "q35", "seed_cdrom": true}"#).unwrap();
        let without: Portrait = serde_json::from_str(r#"{"board": "q35"}"#).unwrap();
        assert!(matches!(
            older.check_devices(&with),
            Err(MigrationError::OlderAgent)
        ));
        older.check_devices(&without).unwrap();
        let with_agent: Portrait = serde_json::from_str(r#"{"guest_agent": true}"#).unwrap();
        older.check_devices(&with_agent).unwrap_err();
        Response::new(None).check_devices(&with_agent).unwrap();
        Response::new(None).check_devices(&with).unwrap();
    }

    #[tokio::test]
    async fn a_message_that_is_too_long_or_cut_off_is_none() {
        let mut wire = Vec::new();
        let refused = Some("no room".to_owned());
        write_message(&mut wire, &Response::new(refused)).await.unwrap();
        let heard = read_response(&mut &wire[..]).await.unwrap_err().to_string();
        assert_eq!(heard, "the other node: no room");
        assert!(read_response(&mut &wire[..wire.len() - 1]).await.is_err());
        let long = u32::MAX.to_be_bytes();
        assert!(read_response(&mut &long[..]).await.is_err());
    }
}
