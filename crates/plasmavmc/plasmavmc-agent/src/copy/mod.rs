//! Code shared by migrations, disk moves and replication: connections between agents, copying a disk's files,
//! and waiting for the mirror of its active layer.

pub(crate) mod bandwidth;
pub(crate) mod files;
pub(crate) mod listener;
pub(crate) mod mirror_relay;
pub(crate) mod peer;

use std::io;
use std::time::Duration;

use plasmavmc_core::storage::Convergence;
use plasmavmc_hypervisor::kvm::mirror::Mirrors;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use crate::error::MigrationError;
use crate::node::Node;

/// Maximum size of a control message.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Timeout for the connection, the TLS handshake and the first message.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// A peer that neither reads nor writes for this long has stalled.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Progress callback. Its arguments are the bytes copied and the bytes remaining.
pub(crate) type ProgressCallback<'a> = &'a (dyn Fn(u64, u64) + Sync);

pub(crate) async fn with_timeout<T, E>(
    limit: Duration,
    operation: &'static str,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, MigrationError>
where
    MigrationError: From<E>,
{
    let result = timeout(limit, work)
        .await
        .map_err(|_| MigrationError::Timeout(operation))?;
    Ok(result?)
}

pub(crate) async fn write_message(
    writer: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    writer.write_u32(length).await?;
    writer.write_all(&bytes).await?;
    writer.flush().await
}

pub(crate) async fn read_message<T: DeserializeOwned>(
    reader: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let length = usize::try_from(reader.read_u32().await?).map_err(io::Error::other)?;
    if length > MAX_MESSAGE_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a message is too long",
        ));
    }
    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Connects to a [`listener::Listener`] on the node `peer` and sends `greeting` as the first message.
pub(crate) async fn dial(
    node: &Node,
    peer: &str,
    address: &str,
    greeting: &impl Serialize,
) -> Result<peer::PeerStream, MigrationError> {
    let identity = node.identity.as_ref().ok_or(MigrationError::NoIdentity)?;
    let address = address
        .parse()
        .map_err(|_| MigrationError::Address(address.to_owned()))?;
    with_timeout(HANDSHAKE_TIMEOUT, "connecting to the other node", async {
        let mut stream = peer::connect(address, identity, &format!("node/{peer}")).await?;
        write_message(&mut stream, greeting).await.map(|()| stream)
    })
    .await
}

/// Monitors a copy that QEMU performs: reports its progress periodically, and fails if the copy stops making
/// progress.
pub(crate) struct ProgressMonitor<'a> {
    report: ProgressCallback<'a>,
    convergence: Convergence,
    started_at: Instant,
    last_report_at: Instant,
}

impl<'a> ProgressMonitor<'a> {
    pub(crate) fn new(report: ProgressCallback<'a>) -> Self {
        Self {
            report,
            convergence: Convergence::default(),
            started_at: Instant::now(),
            last_report_at: Instant::now(),
        }
    }

    pub(crate) fn sample(&mut self, sent_bytes: u64, left_bytes: u64) -> Result<(), MigrationError> {
        if self.last_report_at.elapsed() >= PROGRESS_INTERVAL {
            self.last_report_at = Instant::now();
            (self.report)(sent_bytes, left_bytes);
        }
        let elapsed_ms = self.started_at.elapsed().as_secs() * 1000;
        self.convergence.observe(elapsed_ms, sent_bytes, left_bytes)?;
        Ok(())
    }
}

/// Waits until all mirrors have caught up, and returns the number of bytes copied.
pub(crate) async fn wait_for_mirrors(
    mirrors: &mut dyn Mirrors,
    report: ProgressCallback<'_>,
) -> Result<u64, MigrationError> {
    let mut monitor = ProgressMonitor::new(report);
    loop {
        let progress = mirrors.progress().await?;
        if progress.is_ready {
            return Ok(progress.sent_bytes);
        }
        monitor.sample(progress.sent_bytes, progress.remaining_bytes)?;
        sleep(MIRROR_POLL_INTERVAL).await;
    }
}
