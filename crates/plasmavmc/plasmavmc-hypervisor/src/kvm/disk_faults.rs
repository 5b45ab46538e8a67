//! Finds the disks on which QEMU has met an I/O error or corrupt qcow2 tables.
//!
//! `BLOCK_IO_ERROR` may name a node that a job has inserted, and is lost while no agent is connected. It
//! therefore only prompts a look at the counters of failed requests, which QEMU keeps for each guest device.
//! A full disk pauses the guest, and does not count as a failed request.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::layers::counter;
use super::machine::KvmMachine;
use super::names::ROOT;
use super::qmp::BlockEvents;
use super::volumes::parse_node_name;
use crate::files::write_durably;
use crate::{DiskFault, DiskId, HypervisorError};

const FAILURE_COUNTERS: [&str; 3] = [
    "failed_rd_operations",
    "failed_wr_operations",
    "failed_flush_operations",
];

/// By volume. `None` is the root disk.
type FailureCounts = BTreeMap<Option<DiskId>, u64>;

const REPORTED_FILE: &str = "reported-failures.json";

/// QEMU's counters never fall, so a restarted agent must know which failures have been reported.
#[derive(Serialize, Deserialize)]
struct ReportedFailures {
    /// Identifies the QEMU process.
    started_at_unix_ms: i64,
    counts: Vec<(Option<DiskId>, u64)>,
}

impl KvmMachine {
    fn read_reported_counts(&self) -> FailureCounts {
        let bytes = std::fs::read(self.dir().join(REPORTED_FILE)).unwrap_or_default();
        match serde_json::from_slice::<ReportedFailures>(&bytes) {
            Ok(reported) if reported.started_at_unix_ms == self.info.started_at_unix_ms => {
                reported.counts.into_iter().collect()
            }
            _ => FailureCounts::new(),
        }
    }

    fn write_reported_counts(&self, counts: &FailureCounts) -> std::io::Result<()> {
        let reported = ReportedFailures {
            started_at_unix_ms: self.info.started_at_unix_ms,
            counts: counts.clone().into_iter().collect(),
        };
        write_durably(self.dir(), REPORTED_FILE, &serde_json::to_vec(&reported)?)
    }

    pub(super) async fn new_disk_faults(&mut self) -> Result<Vec<DiskFault>, HypervisorError> {
        let events = self.take_block_events();
        // The first call reports what has failed while no agent was connected.
        if events.is_empty() && self.failure_counts.is_some() {
            return Ok(Vec::new());
        }
        // If the query fails, the next call counts as the first.
        let mut counts = self
            .failure_counts
            .take()
            .unwrap_or_else(|| self.read_reported_counts());
        let devices = self.qmp_command("query-blockstats", json!({})).await?;
        let faults = find_faults(&devices, &events, &mut counts);
        if !faults.is_empty() {
            // On a failing disk this fails too, and a restarted agent then reports the failures again.
            let _ = self.write_reported_counts(&counts);
        }
        self.failure_counts = Some(counts);
        Ok(faults)
    }
}

/// Returns the names of a device's nodes. `backing` is the next lower layer, and `parent` is a node's own file.
fn node_names(node: &Value) -> Vec<&str> {
    let children = ["parent", "backing"].into_iter().filter_map(|key| node.get(key));
    let own_name = node["node-name"].as_str();
    own_name
        .into_iter()
        .chain(children.flat_map(node_names))
        .collect()
}

/// Returns the disk of an entry of `query-blockstats`: a volume, or `Some(None)` for the root disk. Returns
/// `None` for any other drive.
pub(super) fn disk_of_device(device: &Value) -> Option<Option<DiskId>> {
    let nodes = node_names(device);
    let volume = nodes.iter().find_map(|name| Some(parse_node_name(name)?.0));
    let is_root = nodes.iter().any(|name| counter(name, ROOT).is_some());
    (volume.is_some() || is_root).then_some(volume)
}

fn find_faults(devices: &Value, events: &BlockEvents, counts: &mut FailureCounts) -> Vec<DiskFault> {
    let mut faults = Vec::new();
    for device in devices.as_array().into_iter().flatten() {
        let Some(volume) = disk_of_device(device) else {
            continue;
        };
        let nodes = node_names(device);
        let failures = FAILURE_COUNTERS
            .iter()
            .filter_map(|name| device["stats"][name].as_u64())
            .sum();
        let has_new_failures = failures > counts.insert(volume.clone(), failures).unwrap_or(0);
        let corruption = nodes.iter().find_map(|name| events.corruptions.get(*name));
        let reason = match (corruption, &events.io_error) {
            (Some(message), _) => format!("QEMU has found its qcow2 tables corrupt: {message}"),
            (None, Some(reason)) if has_new_failures => {
                format!("a request of the guest has failed: {reason}")
            }
            (None, None) if has_new_failures => "a request of the guest has failed".to_owned(),
            (None, _) => continue,
        };
        faults.push(DiskFault { volume, reason });
    }
    faults
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;
    use std::time::Duration;

    use tokio::net::UnixListener;

    use super::super::qmp::Qmp;
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// QEMU's `blkdebug` driver fails each read of the root disk. The BIOS reads its boot sector.
    #[tokio::test]
    async fn a_failed_read_of_a_real_guest_is_reported_once() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("monitor");
        let listener = UnixListener::bind(&socket).unwrap();
        let disk = json!({
            "driver": "raw", "node-name": ROOT,
            "file": {
                "driver": "blkdebug", "image": { "driver": "null-co" },
                "inject-error": [{ "event": "read_aio", "errno": nix::errno::Errno::EIO as i32 }],
            },
        });
        let _qemu = tokio::process::Command::new("qemu-system-x86_64")
            .args(["-S", "-nodefaults", "-display", "none", "-m", "32"])
            .args(["-blockdev", &disk.to_string()])
            .args(["-device", &format!("virtio-blk-pci,drive={ROOT}")])
            .args(["-qmp", &format!("unix:{}", socket.display())])
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let accepted = tokio::time::timeout(TIMEOUT, listener.accept()).await;
        let mut qmp = Qmp::negotiate(accepted.unwrap().unwrap().0, TIMEOUT)
            .await
            .unwrap();
        let mut counts = FailureCounts::new();
        let mut faults = async |qmp: &mut Qmp| {
            let devices = qmp.execute("query-blockstats", json!({}), TIMEOUT).await.unwrap();
            find_faults(&devices, &qmp.take_block_events(), &mut counts)
        };
        assert_eq!(faults(&mut qmp).await, []);

        qmp.execute("cont", json!({}), TIMEOUT).await.unwrap();
        let error_event = async { while qmp.next_event().await.unwrap() != "BLOCK_IO_ERROR" {} };
        tokio::time::timeout(TIMEOUT, error_event).await.unwrap();
        qmp.execute("stop", json!({}), TIMEOUT).await.unwrap();
        let expected = DiskFault {
            volume: None,
            reason: "a request of the guest has failed: Input/output error".to_owned(),
        };
        assert_eq!(faults(&mut qmp).await, [expected]);
        assert_eq!(faults(&mut qmp).await, []);
    }

    #[test]
    fn corruption_in_a_frozen_layer_is_a_fault_of_its_volume() {
        let volume = DiskId::from_u128(7);
        let top = super::super::volumes::node_name(&volume);
        let devices = json!([
            { "node-name": ROOT },
            { "node-name": top, "backing": { "node-name": "#block123" } },
        ]);
        let mut events = BlockEvents::default();
        events.note(&json!({
            "event": "BLOCK_IMAGE_CORRUPTED",
            "data": { "device": "", "node-name": "#block123", "msg": "unaligned offset", "fatal": false },
        }));
        let expected = DiskFault {
            volume: Some(volume),
            reason: "QEMU has found its qcow2 tables corrupt: unaligned offset".to_owned(),
        };
        assert_eq!(
            find_faults(&devices, &events, &mut FailureCounts::new()),
            [expected]
        );
    }
}
