//! Limits the guest's I/O on each disk.
//!
//! A limit belongs to the guest's device. It therefore outlasts snapshots and disk moves, and does not slow down
//! backups, merges or mirrors.

use std::collections::BTreeMap;

use serde_json::json;

use super::disk_faults::disk_of_device;
use super::machine::KvmMachine;
use crate::{DiskId, DiskLimits, HypervisorError};

impl KvmMachine {
    pub(super) async fn throttle_disks(
        &mut self,
        limits: &BTreeMap<Option<DiskId>, DiskLimits>,
    ) -> Result<bool, HypervisorError> {
        let devices = self.qmp_command("query-blockstats", json!({})).await?;
        let mut limited_count = 0;
        for device in devices.as_array().into_iter().flatten() {
            let (Some(disk), Some(device_path)) = (disk_of_device(device), device["qdev"].as_str()) else {
                continue;
            };
            let limit = limits.get(&disk).copied();
            limited_count += usize::from(limit.is_some());
            let limit = limit.unwrap_or_default();
            let arguments = json!({
                "id": device_path,
                "iops": limit.iops, "iops_rd": 0, "iops_wr": 0,
                "bps": limit.bytes_per_second, "bps_rd": 0, "bps_wr": 0,
            });
            self.qmp_command("block_set_io_throttle", arguments).await?;
        }
        Ok(limited_count == limits.len())
    }
}
