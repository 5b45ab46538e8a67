//! Reads how much memory a guest uses, from the statistics that its balloon driver sends.

use serde_json::{Value, json};

use super::machine::KvmMachine;
use crate::HypervisorError;

const DEVICE_PATH: &str = "/machine/peripheral/balloon0";
/// How often QEMU asks the guest for statistics.
const POLLING_INTERVAL_S: u32 = 10;

/// Whether QEMU has been told to collect statistics. A migration does not carry that setting over.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum BalloonStatistics {
    #[default]
    NotRequested,
    Requested,
    /// The VM has no balloon device.
    Unavailable,
}

impl KvmMachine {
    /// Returns the memory that the guest uses, if it has reported any.
    pub(super) async fn guest_memory_used_bytes(&mut self) -> Result<Option<u64>, HypervisorError> {
        if self.probe_state.balloon == BalloonStatistics::NotRequested {
            self.probe_state.balloon = self.request_balloon_statistics().await?;
        }
        if self.probe_state.balloon == BalloonStatistics::Unavailable {
            return Ok(None);
        }
        let arguments = json!({ "path": DEVICE_PATH, "property": "guest-stats" });
        let reply = self.qmp_command("qom-get", arguments).await?;
        Ok(used_bytes(&reply["stats"]))
    }

    async fn request_balloon_statistics(&mut self) -> Result<BalloonStatistics, HypervisorError> {
        let devices = self
            .qmp_command("qom-list", json!({ "path": "/machine/peripheral" }))
            .await?;
        let mut devices = devices.as_array().into_iter().flatten();
        if !devices.any(|device| device["name"] == "balloon0") {
            return Ok(BalloonStatistics::Unavailable);
        }
        let arguments = json!({
            "path": DEVICE_PATH, "property": "guest-stats-polling-interval", "value": POLLING_INTERVAL_S,
        });
        self.qmp_command("qom-set", arguments).await?;
        Ok(BalloonStatistics::Requested)
    }
}

/// Computes what `free` shows as used. The guest chooses these numbers, so they need not be consistent.
fn used_bytes(statistics: &Value) -> Option<u64> {
    // QEMU reports a statistic that the guest has not sent as -1, in an unsigned field.
    let statistic = |name: &str| statistics[name].as_u64().filter(|value| *value != u64::MAX);
    let available = statistic("stat-available-memory").or_else(|| statistic("stat-free-memory"))?;
    statistic("stat-total-memory")?.checked_sub(available)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_do_not_count_and_missing_statistics_give_no_figure() {
        let used = |total: u64, available: u64, free: u64| {
            used_bytes(
                &json!({"stat-total-memory": total, "stat-available-memory": available, "stat-free-memory": free}),
            )
        };
        assert_eq!(used(100, 70, 10), Some(30));
        assert_eq!(used(100, u64::MAX, 10), Some(90));
        assert_eq!(used(u64::MAX, u64::MAX, u64::MAX), None);
        assert_eq!(used(100, 200, 10), None);
    }
}
