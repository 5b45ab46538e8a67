//! Observes a guest through QEMU's monitor: its agent channel, its firmware's progress and its disk I/O.
//!
//! The *guest agent* runs inside the guest. The *node agent* is the host process that runs this code, and it
//! may be restarted while the guest keeps running.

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
/// How much of the end of the console log is searched for UEFI messages.
const CONSOLE_SEARCH_BYTES: usize = 4 * FIRMWARE_LOG_BYTES;
/// How much of an unfinished log line is kept, because the guest can write a line of any length.
const MAX_PARTIAL_LINE_CHARS: usize = 80;
/// If the firmware logs nothing conclusive for this long, its messages are assumed to be unrecognized, and
/// the progress becomes unknown.
const FIRMWARE_TIMEOUT: Duration = Duration::from_secs(180);

/// A line that records a boot failure in the BIOS log. Reading that log empties it, so a restarted node agent
/// would not learn of a failure. The marker is therefore written back into the log after each read.
struct FailureMarker {
    line: &'static str,
    reason: &'static str,
}

const FAILURE_MARKERS: [FailureMarker; 2] = [
    FailureMarker {
        line: "[no device]\n",
        reason: boot_log::NO_BIOS_DEVICE,
    },
    FailureMarker {
        line: "[UEFI only]\n",
        reason: boot_log::UEFI_ONLY_DISK,
    },
];

/// Returns the failure whose marker is in `log`, if any.
fn find_marked_failure(log: &str) -> Option<BootProgress> {
    let marker = FAILURE_MARKERS.iter().find(|marker| log.contains(marker.line))?;
    Some(BootProgress::Failed(marker.reason))
}

/// The state that is kept between two probes of a guest.
#[derive(Debug, Default)]
pub(super) struct ProbeState {
    /// How often the guest was resumed through this machine handle.
    pub(super) resumes: u64,
    pub(super) balloon: super::balloon::BalloonStatistics,
    boot: BootProgress,
    /// When the boot progress became `Firmware`.
    booting_since: Option<Instant>,
    /// Set once SeaBIOS has logged. The console is then no longer searched for UEFI messages.
    has_bios_logged: bool,
    /// The incomplete last line of the BIOS log.
    partial_line: String,
    /// The length of the console log when this boot began.
    console_length_at_boot: u64,
    /// The length of the console log when it was last read.
    console_length_at_read: u64,
    /// Each device's counters at the last probe.
    counters_by_device: BTreeMap<String, DiskCounters>,
    /// The increases of all devices' counters, added up.
    disk_totals: DiskCounters,
}

impl ProbeState {
    /// Records that the firmware is starting now, when the console log has the given length.
    pub(super) fn begin_boot(&mut self, console_length: u64) {
        self.boot = BootProgress::Firmware;
        self.booting_since = Some(Instant::now());
        self.console_length_at_boot = console_length;
        self.console_length_at_read = console_length;
    }

    /// Adds `output` to the BIOS log, and returns the lines that are now complete. The rest is kept for the
    /// next call.
    fn take_complete_lines(&mut self, output: &str) -> String {
        let mut lines = std::mem::take(&mut self.partial_line);
        lines.push_str(output);
        let last_line_start = lines.rfind('\n').map_or(0, |newline| newline + 1);
        let partial_line = lines.split_off(last_line_start);
        self.partial_line = hearth_text::format::truncate(&partial_line, MAX_PARTIAL_LINE_CHARS);
        lines
    }

    /// Returns the disk totals, given the reply to `query-blockstats`. Only increases are accumulated, so
    /// that the totals do not fall when a disk is detached.
    fn update_disk_totals(&mut self, devices: &Value) -> DiskCounters {
        let previous_counters = std::mem::take(&mut self.counters_by_device);
        for device in devices.as_array().into_iter().flatten() {
            let Some(name) = device["qdev"].as_str() else {
                continue;
            };
            let stat = |key: &str| device["stats"][key].as_u64().unwrap_or(0);
            let current = DiskCounters {
                read_bytes: stat("rd_bytes"),
                written_bytes: stat("wr_bytes"),
                reads: stat("rd_operations"),
                writes: stat("wr_operations"),
            };
            let previous = previous_counters.get(name).copied().unwrap_or_default();
            self.disk_totals.read_bytes += increase(previous.read_bytes, current.read_bytes);
            self.disk_totals.written_bytes += increase(previous.written_bytes, current.written_bytes);
            self.disk_totals.reads += increase(previous.reads, current.reads);
            self.disk_totals.writes += increase(previous.writes, current.writes);
            self.counters_by_device.insert(name.to_owned(), current);
        }
        self.disk_totals
    }
}

/// Returns how much a counter has grown. A counter that fell has restarted from zero.
fn increase(previous: u64, current: u64) -> u64 {
    current.checked_sub(previous).unwrap_or(current)
}

/// Returns the entry for a character device in the reply to `query-chardev`.
fn find_chardev<'a>(chardevs: &'a Value, id: &str) -> Option<&'a Value> {
    chardevs.as_array()?.iter().find(|chardev| chardev["label"] == id)
}

impl crate::MigrationSpec {
    /// Whether the guest has a guest agent channel, which the target must recreate.
    #[must_use]
    pub fn has_agent_channel(&self) -> bool {
        let source_hardware = &self.0;
        source_hardware["guest_agent"] == true
    }
}

impl KvmMachine {
    pub(super) async fn has_agent_channel(&mut self) -> Result<bool, HypervisorError> {
        let chardevs = self.qmp_command("query-chardev", json!({})).await?;
        Ok(find_chardev(&chardevs, AGENT_CHARDEV).is_some())
    }

    pub(super) async fn probe(&mut self) -> Result<GuestProbe, HypervisorError> {
        let status = self.qmp_command("query-status", json!({})).await?;
        let chardevs = self.qmp_command("query-chardev", json!({})).await?;
        let disks = self.qmp_command("query-blockstats", json!({})).await?;
        let channel = match find_chardev(&chardevs, AGENT_CHARDEV) {
            None => AgentChannel::Absent,
            Some(chardev) if chardev["frontend-open"] == true => AgentChannel::Open(self.dir().to_owned()),
            Some(_) => AgentChannel::Closed,
        };

        // The BIOS log device exists under UEFI too. A microvm, which has no firmware, lacks it.
        let has_firmware = find_chardev(&chardevs, BIOS_CHARDEV).is_some();
        if has_firmware {
            self.update_from_bios_log().await?;
            self.update_from_uefi_log();
        }
        self.expire_firmware_phase(&status, has_firmware).await?;
        // A running guest agent proves that the guest has booted, whatever the logs say.
        if matches!(channel, AgentChannel::Open(_)) {
            self.probe_state.boot = BootProgress::Started;
        }
        let memory_used_bytes = self.guest_memory_used_bytes().await?;
        Ok(GuestProbe {
            memory_used_bytes,
            running: status["running"] == true,
            resumes: self.probe_state.resumes,
            channel,
            boot: self.probe_state.boot,
            disks: Some(self.probe_state.update_disk_totals(&disks)),
        })
    }

    /// Changes the boot progress from `Firmware` to `Unknown` once no conclusive message can be expected.
    /// `status` is the reply to `query-status`.
    async fn expire_firmware_phase(
        &mut self,
        status: &Value,
        has_firmware: bool,
    ) -> Result<(), HypervisorError> {
        let state = &mut self.probe_state;
        if state.boot != BootProgress::Firmware {
            state.booting_since = None;
            return Ok(());
        }
        let booting_since = state.booting_since.get_or_insert_with(Instant::now);
        let is_overdue = booting_since.elapsed() > FIRMWARE_TIMEOUT;
        let console_has_grown = state.console_length_at_read != state.console_length_at_boot;
        let firmware_is_silent = !state.has_bios_logged && !console_has_grown;
        // A guest that migrated to this host booted elsewhere, so no firmware messages will appear. Its
        // firmware is silent, and the migration is either still arriving or on record in QEMU.
        let is_arriving = status["status"] == "inmigrate";
        let booted_elsewhere = firmware_is_silent && (is_arriving || self.has_migration_status().await?);
        if is_overdue || booted_elsewhere || !has_firmware {
            self.probe_state.boot = BootProgress::Unknown;
        }
        Ok(())
    }

    /// Drains SeaBIOS's log, and updates the boot progress from it.
    async fn update_from_bios_log(&mut self) -> Result<(), HypervisorError> {
        let arguments = json!({ "device": BIOS_CHARDEV, "size": FIRMWARE_LOG_BYTES });
        let output = self.qmp_command("ringbuf-read", arguments).await?;
        let log = self
            .probe_state
            .take_complete_lines(output.as_str().unwrap_or_default());

        let mut progress = boot_log::parse_seabios(&log);
        if progress.is_none() && self.probe_state.boot == BootProgress::Unknown {
            // An earlier node agent may have left a marker.
            progress = find_marked_failure(&log);
        }
        // SeaBIOS reports a start even if the boot sector is the empty one of a disk that is made for UEFI.
        // The guest then hangs, so that start is really a failure.
        if progress == Some(BootProgress::Started) && self.boot_sector_is_uefi_only().await {
            progress = Some(BootProgress::Failed(boot_log::UEFI_ONLY_DISK));
        }
        if let Some(progress) = progress {
            self.probe_state.boot = progress;
            self.probe_state.has_bios_logged = true;
        }

        self.write_failure_marker().await
    }

    /// Writes a boot failure back into the BIOS log, which reading has emptied.
    async fn write_failure_marker(&mut self) -> Result<(), HypervisorError> {
        let boot = self.probe_state.boot;
        let marker = FAILURE_MARKERS
            .iter()
            .find(|marker| boot == BootProgress::Failed(marker.reason));
        if let Some(marker) = marker {
            let arguments = json!({ "device": BIOS_CHARDEV, "data": marker.line });
            self.qmp_command("ringbuf-write", arguments).await?;
        }
        Ok(())
    }

    /// Inspects the boot sector, which the BIOS has loaded at 0x7c00. `xp` dumps the guest's physical memory.
    async fn boot_sector_is_uefi_only(&mut self) -> bool {
        let command = json!({ "command-line": "xp /512xb 0x7c00" });
        let dump = self
            .qmp_command("human-monitor-command", command)
            .await
            .unwrap_or_default();
        boot_log::is_uefi_only_boot_sector(dump.as_str().unwrap_or_default())
    }

    /// Updates the boot progress from the serial console's log, where OVMF writes its messages.
    fn update_from_uefi_log(&mut self) {
        let path = self.dir().join(CONSOLE_LOG);
        let state = &mut self.probe_state;
        let length = std::fs::metadata(&path).map_or(0, |file| file.len());
        if state.has_bios_logged || length == state.console_length_at_read {
            return;
        }
        if length < state.console_length_at_read {
            // The log was truncated.
            state.console_length_at_boot = 0;
        }
        state.console_length_at_read = length;
        let bytes_since_boot = usize::try_from(length - state.console_length_at_boot).unwrap_or(usize::MAX);
        let log = serial::tail(&path, bytes_since_boot.min(CONSOLE_SEARCH_BYTES)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let (complete_lines, _partial_line) = log.rsplit_once('\n').unwrap_or_default();
        if let Some(progress) = boot_log::parse_ovmf(complete_lines) {
            state.boot = progress;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_totals_survive_a_detached_disk() {
        let disk = |name: &str, bytes: u64| json!({ "qdev": name, "stats": { "rd_bytes": bytes } });
        let mut state = ProbeState::default();
        let mut read = |disks: Value| state.update_disk_totals(&disks).read_bytes;
        assert_eq!(read(json!([disk("root", 10), disk("data", 100)])), 110);
        // `data` is detached, and its 100 bytes stay in the total.
        assert_eq!(read(json!([disk("root", 15)])), 115);
        // `data` is attached again, and counts from zero.
        assert_eq!(read(json!([disk("root", 15), disk("data", 1)])), 116);
    }
}
