//! Reads and writes any range of a disk that no guest has open.

use std::io;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::offline::{DEFAULT_EXPORT, NbdServer};
use super::{IO_TIMEOUT, nbd, open_export};
use crate::HypervisorError;
use crate::error::timed_out;

/// A flush follows this many written bytes. That bounds what a crash loses, and the time of the last flush.
const FLUSH_INTERVAL_BYTES: u64 = 256 << 20;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A disk that is open for writing. Dropping it loses the writes since the last flush.
#[derive(Debug)]
pub struct DiskEditor {
    client: nbd::Client,
    server: NbdServer,
    unflushed_bytes: u64,
}

async fn with_timeout<T>(request: impl Future<Output = io::Result<T>>) -> Result<T, HypervisorError> {
    let result = timeout(IO_TIMEOUT, request).await;
    result
        .map_err(|_| timed_out("accessing the disk", IO_TIMEOUT))?
        .map_err(|error| HypervisorError::Program {
            program: "accessing the disk",
            message: error.to_string(),
        })
}

impl DiskEditor {
    /// Opens the QEMU block graph `blockdev`. `directory` must be private to this user.
    ///
    /// # Errors
    /// Fails if `qemu-nbd` is missing or cannot open the disk.
    pub async fn open(blockdev: &Value, directory: &Path) -> Result<Self, HypervisorError> {
        let options = ["--discard=unmap", "--detect-zeroes=unmap"];
        let (mut server, stream) = NbdServer::spawn(blockdev, &options, directory)?;
        let no_context = None;
        let opened = open_export(stream, DEFAULT_EXPORT, no_context).await;
        Ok(Self {
            client: opened.map_err(|error| server.explain(error))?,
            server,
            unflushed_bytes: 0,
        })
    }

    #[must_use]
    pub const fn size_bytes(&self) -> u64 {
        self.client.size_bytes
    }

    /// Reads at most 4 MiB.
    ///
    /// # Errors
    /// Fails if the range is outside the disk or cannot be read.
    pub async fn read(&mut self, offset: u64, length: u32) -> Result<Vec<u8>, HypervisorError> {
        with_timeout(self.client.start_read(offset, length)).await?;
        let (_, data) = with_timeout(self.client.finish_read()).await?;
        Ok(data)
    }

    /// Writes at most 4 MiB.
    ///
    /// # Errors
    /// Fails if the range is outside the disk or cannot be written.
    pub async fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), HypervisorError> {
        with_timeout(self.client.write(offset, data)).await?;
        self.unflushed_bytes += data.len() as u64;
        if self.unflushed_bytes >= FLUSH_INTERVAL_BYTES {
            self.unflushed_bytes = 0;
            with_timeout(self.client.flush()).await?;
        }
        Ok(())
    }

    /// Makes all writes durable, and closes the disk.
    ///
    /// # Errors
    /// Fails if the writes cannot be flushed.
    pub async fn close(mut self) -> Result<(), HypervisorError> {
        with_timeout(self.client.flush()).await?;
        // The server exits with its connection. Killing it instead would leave an RBD image locked.
        drop(self.client);
        with_timeout(async {
            while !self.server.has_exited() {
                sleep(EXIT_POLL_INTERVAL).await;
            }
            Ok(())
        })
        .await
    }
}
