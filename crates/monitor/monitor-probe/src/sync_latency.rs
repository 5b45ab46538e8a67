//! Fetches the disk sync latencies of Chainfire members and FlareDB stores.

use std::path::Path;

use futures::future::join_all;
use hearth_node::Process;
use hearth_service::health::SYNC_LATENCY_PATH;
use monitor_core::facts::SyncLatency;

use crate::Probe;
use crate::http::NO_QUERY;
use crate::node::READY_TIMEOUT;

impl Probe {
    /// Queries every store, including those that are not ready, because a slow disk may be the reason.
    pub(crate) async fn sync_latencies(&self, processes: &[Process]) -> Vec<SyncLatency> {
        let stores = processes
            .iter()
            .filter(|process| ["chainfire", "flaredb-server"].contains(&process.role.name));
        let requests: Vec<_> = stores.map(|process| self.sync_latency(process)).collect();
        join_all(requests).await.into_iter().flatten().collect()
    }

    async fn sync_latency(&self, process: &Process) -> Option<SyncLatency> {
        let first_port_address = process.listen(0)?;
        let body = self
            .http
            .text(first_port_address, SYNC_LATENCY_PATH, NO_QUERY, READY_TIMEOUT)
            .await
            .ok()?;
        let directory = self.layout.state_dir(&process.name);
        let device_suffix = block_device_name(&directory)
            .map(|name| format!(" (/dev/{name})"))
            .unwrap_or_default();
        Some(SyncLatency {
            role: process.role.name.to_owned(),
            process: process.name.clone(),
            disk: format!("{}{device_suffix}", directory.display()),
            latency_ms: body.parse().ok()?,
        })
    }
}

#[cfg(not(target_os = "linux"))]
const fn block_device_name(_: &Path) -> Option<String> {
    None
}

/// Returns the name of the block device that holds `directory`. Returns `None` for file systems without a
/// block device of their own, such as ZFS.
#[cfg(target_os = "linux")]
fn block_device_name(directory: &Path) -> Option<String> {
    let number = std::os::unix::fs::MetadataExt::dev(&std::fs::metadata(directory).ok()?);
    // Decode Linux's device number format.
    let major = (number >> 8) & 0xfff;
    let minor = (number & 0xff) | ((number >> 12) & 0xf_ff00);
    let link = std::fs::read_link(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    Some(link.file_name()?.to_str()?.to_owned())
}
