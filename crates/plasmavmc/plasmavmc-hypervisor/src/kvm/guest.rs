//! Observes a guest through QEMU's monitor: its agent channel, its firmware's progress and its disk I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::boot_log;
use super::machine::KvmMachine;
use crate::serial::{self, CONSOLE_LOG};
use crate::{AgentChannel, BootProgress, DiskCounters, GuestProbe, HypervisorError};

/// The IDs of the character devices for the guest agent and the BIOS log.
pub(super) const AGENT_CHARDEV: &str = "qga";
pub(super) const BIOS_CHARDEV: &str = "bioslog";
/// How much of the firmware's output is buffered and read. Must be a power of two.
pub(super) const FIRMWARE_LOG_BYTES: usize = 16 << 10;
/// How much of an unfinished log line is kept, because the guest can write a line of any length.
const MAX_PARTIAL_LINE_CHARS: usize = 80;
/// If the firmware logs nothing conclusive for this long, its messages are assumed to be unrecognized, and
/// the progress becomes unknown.
const FIRMWARE_TIMEOUT: Duration = Duration::from_secs(180);
/// Markers for boot failures, with their reasons. Reading the BIOS log empties it, so a failure is written
/// back as a marker for the next agent process to find.
const FAILURE_MARKERS: [(&str, &str); 2] = [
    ("[no device]\n", boot_log::NO_BIOS_DEVICE),
    ("[UEFI only]\n", boot_log::UEFI_ONLY_DISK),
];

/// The state that is kept between two probes of a guest.
#[derive(Debug, Default)]
pub(super) struct ProbeState {
    /// How often the guest was resumed through this machine handle.
    pub(super) resumes: u64,
    boot: BootProgress,
    booting_since: Option<Instant>,
    /// Set once SeaBIOS has logged. The console is then no longer searched for UEFI messages.
    is_bios: bool,
    /// The incomplete last line of the BIOS log.
    partial_line: String,
    /// The length of the console log when this boot began.
    console_start: u64,
    /// The length of the console log when it was last read.
    console_read: u64,
    /// Each device's counters at the last probe: bytes read, bytes written, reads and writes.
    by_device: BTreeMap<String, [u64; 4]>,
    /// The same counters, accumulated over all devices.
    total: [u64; 4],
}

impl ProbeState {
    /// Records that the firmware is starting now, when the console log has the given length.
    pub(super) fn begin_boot(&mut self, console_length: u64) {
        self.boot = BootProgress::Firmware;
        self.booting_since = Some(Instant::now());
        self.console_start = console_length;
        self.console_read = console_length;
    }

    /// Returns the disk totals. Only increases are accumulated, so that the totals do not fall when a disk is
    /// detached.
    fn count_disks(&mut self, devices: &Value) -> DiskCounters {
        let previous_counters = std::mem::take(&mut self.by_device);
        for device in devices.as_array().into_iter().flatten() {
            let Some(name) = device["qdev"].as_str() else {
                continue;
            };
            let current = ["rd_bytes", "wr_bytes", "rd_operations", "wr_operations"]
                .map(|key| device["stats"][key].as_u64().unwrap_or(0));
            let last = previous_counters.get(name).copied().unwrap_or_default();
            for ((total, current), last) in self.total.iter_mut().zip(current).zip(last) {
                // A counter that fell has restarted from zero.
                *total += current.checked_sub(last).unwrap_or(current);
            }
            self.by_device.insert(name.to_owned(), current);
        }
        let [read_bytes, written_bytes, reads, writes] = self.total;
        DiskCounters {
            read_bytes,
            written_bytes,
            reads,
            writes,
        }
    }
}

/// Whether the guest has a character device open; `None` if there is no such device.
fn is_open(chardevs: &Value, id: &str) -> Option<bool> {
    let chardev = chardevs
        .as_array()?
        .iter()
        .find(|chardev| chardev["label"] == id)?;
    Some(chardev["frontend-open"] == true)
}

impl crate::MigrationSpec {
    /// Whether the guest has a guest agent channel, which the target must recreate.
    #[must_use]
    pub fn has_agent_channel(&self) -> bool {
        self.0["guest_agent"] == true
    }
}

impl KvmMachine {
    pub(super) async fn has_agent_channel(&mut self) -> Result<bool, HypervisorError> {
        let chardevs = self.qmp_command("query-chardev", json!({})).await?;
        Ok(is_open(&chardevs, AGENT_CHARDEV).is_some())
    }

    pub(super) async fn probe(&mut self) -> Result<GuestProbe, HypervisorError> {
        let status = self.qmp_command("query-status", json!({})).await?;
        let chardevs = self.qmp_command("query-chardev", json!({})).await?;
        let disks = self.qmp_command("query-blockstats", json!({})).await?;
        let channel = match is_open(&chardevs, AGENT_CHARDEV) {
            None => AgentChannel::Absent,
            Some(false) => AgentChannel::Closed,
            Some(true) => AgentChannel::Open(self.dir().to_owned()),
        };

        // The BIOS log device exists under UEFI too. A microvm, which has no firmware, lacks it.
        let has_firmware = is_open(&chardevs, BIOS_CHARDEV).is_some();
        if has_firmware {
            self.read_bios_log().await?;
            self.read_uefi_log();
        }
        self.expire_firmware_phase(&status, has_firmware).await?;
        // A running guest agent proves that the guest has booted, whatever the logs say.
        if matches!(channel, AgentChannel::Open(_)) {
            self.probe_state.boot = BootProgress::Started;
        }
        Ok(GuestProbe {
            running: status["running"] == true,
            resumes: self.probe_state.resumes,
            channel,
            boot: self.probe_state.boot,
            disks: Some(self.probe_state.count_disks(&disks)),
        })
    }

    /// Changes the boot progress from `Firmware` to `Unknown` once no conclusive message can be expected.
    /// `status` is the reply to `query-status`.
    async fn expire_firmware_phase(
        &mut self,
        status: &Value,
        has_firmware: bool,
    ) -> Result<(), HypervisorError> {
        if self.probe_state.boot == BootProgress::Firmware {
            let since = self.probe_state.booting_since.get_or_insert_with(Instant::now);
            let overdue = since.elapsed() > FIRMWARE_TIMEOUT;
            let firmware_is_silent =
                !self.probe_state.is_bios && self.probe_state.console_read == self.probe_state.console_start;
            // A guest that migrated to this host booted elsewhere, so no firmware messages will appear.
            let migrated = firmware_is_silent
                && (status["status"] == "inmigrate" || self.has_migration_status().await?);
            if overdue || migrated || !has_firmware {
                self.probe_state.boot = BootProgress::Unknown;
            }
        } else {
            self.probe_state.booting_since = None;
        }
        Ok(())
    }

    /// Drains SeaBIOS's log, and updates the boot progress from it.
    async fn read_bios_log(&mut self) -> Result<(), HypervisorError> {
        let read = json!({ "device": BIOS_CHARDEV, "size": FIRMWARE_LOG_BYTES });
        let output = self.qmp_command("ringbuf-read", read).await?;
        let mut log =
            std::mem::take(&mut self.probe_state.partial_line) + output.as_str().unwrap_or_default();
        let last_line_start = log.rfind('\n').map_or(0, |newline| newline + 1);
        let partial_line = log.split_off(last_line_start);
        self.probe_state.partial_line = hearth_text::format::truncate(&partial_line, MAX_PARTIAL_LINE_CHARS);

        let mut progress = boot_log::parse_seabios(&log);
        if progress.is_none() && self.probe_state.boot == BootProgress::Unknown {
            // An earlier agent process may have left a marker.
            let failure = FAILURE_MARKERS.iter().find(|(marker, _)| log.contains(marker));
            progress = failure.map(|(_, reason)| BootProgress::Failed(reason));
        }
        if progress == Some(BootProgress::Started) && self.boot_sector_is_uefi_only().await {
            progress = Some(BootProgress::Failed(boot_log::UEFI_ONLY_DISK));
        }
        if let Some(progress) = progress {
            self.probe_state.boot = progress;
            self.probe_state.is_bios = true;
        }

        self.write_failure_marker().await
    }

    /// Writes a boot failure back into the BIOS log, which reading has emptied.
    async fn write_failure_marker(&mut self) -> Result<(), HypervisorError> {
        let boot = self.probe_state.boot;
        if let Some((marker, _)) = FAILURE_MARKERS
            .iter()
            .find(|(_, reason)| boot == BootProgress::Failed(reason))
        {
            self.qmp_command("ringbuf-write", json!({ "device": BIOS_CHARDEV, "data": marker }))
                .await?;
        }
        Ok(())
    }

    /// Inspects the boot sector, which the BIOS has loaded at 0x7c00.
    async fn boot_sector_is_uefi_only(&mut self) -> bool {
        let command = json!({ "command-line": "xp /512xb 0x7c00" });
        let dump = self
            .qmp_command("human-monitor-command", command)
            .await
            .unwrap_or_default();
        boot_log::is_uefi_only_boot_sector(dump.as_str().unwrap_or_default())
    }

    /// Updates the boot progress from the serial console's log, where OVMF writes its messages.
    fn read_uefi_log(&mut self) {
        let path = self.dir().join(CONSOLE_LOG);
        let state = &mut self.probe_state;
        let length = std::fs::metadata(&path).map_or(0, |file| file.len());
        if state.is_bios || length == state.console_read {
            return;
        }
        if length < state.console_read {
            // The log was truncated.
            state.console_start = 0;
        }
        state.console_read = length;
        let bytes_since_boot = usize::try_from(length - state.console_start).unwrap_or(usize::MAX);
        let log = serial::tail(&path, bytes_since_boot.min(4 * FIRMWARE_LOG_BYTES)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let complete_lines = log.rsplit_once('\n').map_or("", |(lines, _)| lines);
        state.boot = boot_log::parse_ovmf(complete_lines).unwrap_or(state.boot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_totals_survive_a_detached_disk() {
        let disk = |name: &str, bytes: u64| json!({ "qdev": name, "stats": { "rd_bytes": bytes } });
        let mut state = ProbeState::default();
        let mut read = |disks: Value| state.count_disks(&disks).read_bytes;
        assert_eq!(read(json!([disk("root", 10), disk("data", 100)])), 110);
        assert_eq!(read(json!([disk("root", 15)])), 115);
        assert_eq!(read(json!([disk("root", 15), disk("data", 1)])), 116);
    }
}
