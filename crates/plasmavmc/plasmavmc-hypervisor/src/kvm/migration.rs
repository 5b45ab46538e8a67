//! Live migration of a guest between two QEMU processes, over sockets that their owners connect.
//!
//! ```text
//!   source:  running ──send──> copying memory ──> paused, disks closed for writing ("postmigrate")
//!                  ^                                  │ resume: reopens the disks
//!                  └──────────────────────────────────┘
//!   target:  waiting, disks closed for writing ──────> loaded, paused ──resume──> running, holds the disks
//! ```
//!
//! The side that is resumed first takes the image's lock, and resuming the other side then fails. QEMU itself
//! therefore prevents both from writing to the disk. The owners decide which side is resumed.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::cdrom;
use super::downtime::{DowntimeLimit, FIRST_DOWNTIME_LIMIT_MS};
use super::machine::KvmMachine;
use super::profile::GuestProfile;
use super::resize::Topology;
use crate::error::timed_out;
use crate::serial::{connect, listen};
use crate::{ConsoleStream, DiskId, HypervisorError, MachineSpec, MigrationProgress, MigrationSpec, NicId};

/// The names of the migration sockets in a machine's directory.
const OUTGOING_SOCKET: &str = "out.sock";
const INCOMING_SOCKET: &str = "in.sock";
/// How long to wait for QEMU to connect to the migration socket.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a cancelled migration to stop.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Higher than any network's speed, so that QEMU does not throttle the migration.
const MAX_BANDWIDTH_BYTES_PER_S: u64 = 100 << 30;

/// The guest-visible hardware that the [`MachineSpec`] does not determine. A migration target must reproduce
/// it exactly. The source sends it as JSON, wrapped in a [`MigrationSpec`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MachineAbi {
    /// The exact, versioned machine type.
    pub(super) board: String,
    /// Volumes and the ports that they are plugged into.
    disks: Vec<(DiskId, String)>,
    /// Whether the guest has a graphics card. Guests started by an earlier version have none.
    #[serde(default)]
    pub(super) screen: bool,
    /// Whether the guest has a *seed* CD-ROM, which holds its cloud-init (NoCloud) data. Guests started by an
    /// earlier version have none.
    #[serde(default)]
    seed_cdrom: bool,
    /// The CPU model and optional devices. Guests started by an earlier version have the default.
    #[serde(default)]
    pub(super) profile: GuestProfile,
    /// The file name of the medium in each CD-ROM drive; `None` for an empty drive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    media: Vec<Option<String>>,
    /// The guest's vCPUs and memory, including what was hot-plugged. `None` if the source runs an earlier
    /// version, whose guests always have the size in their specification.
    #[serde(default)]
    topology: Option<Topology>,
    /// Whether the guest has a guest agent channel. Guests started by an earlier version have none.
    #[serde(default)]
    pub(super) guest_agent: bool,
    /// Secondary NICs and the ports that they are plugged into.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) nics: Vec<(NicId, String)>,
}

impl MigrationSpec {
    /// Whether the guest has a seed CD-ROM, which the target must recreate.
    #[must_use]
    pub fn has_seed_cdrom(&self) -> bool {
        self.0["seed_cdrom"] == true
    }
}

impl MachineAbi {
    /// Parses the description sent by the source host. Its values become part of QEMU's command line, so only
    /// letters, digits, `-` and `.` are accepted.
    pub(super) fn parse(migration_spec: &MigrationSpec) -> Result<Self, HypervisorError> {
        let invalid = |reason: String| {
            HypervisorError::Invalid(format!(
                "invalid machine description from the source node: {reason}"
            ))
        };
        let abi = Self::deserialize(&migration_spec.0).map_err(|error| invalid(error.to_string()))?;
        let is_safe_word = |word: &str| {
            let is_safe_char = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.');
            (1..=40).contains(&word.len()) && word.bytes().all(is_safe_char)
        };
        let disk_ports = abi.disks.iter().map(|(_, port)| port);
        let nic_ports = abi.nics.iter().map(|(_, port)| port);
        let ports_are_safe = disk_ports.chain(nic_ports).all(|port| is_safe_word(port));
        if !is_safe_word(&abi.board) || !ports_are_safe {
            return Err(invalid("it contains invalid values".to_owned()));
        }
        Ok(abi)
    }

    pub(super) fn port_of(&self, id: &DiskId) -> Result<&str, HypervisorError> {
        let port = self.disks.iter().find(|(disk_id, _)| disk_id == id);
        port.map(|(_, port)| port.as_str())
            .ok_or_else(|| HypervisorError::Invalid(format!("the guest does not have volume {id}")))
    }

    /// Returns `spec` restricted to the devices that the guest has now. Any others are hot-plugged after the
    /// migration.
    pub(super) fn adapt_spec(&self, spec: &MachineSpec) -> Result<MachineSpec, HypervisorError> {
        // Every device of the guest must be in `spec`, or the target could not recreate it.
        let spec_has_volume = |id: &DiskId| {
            spec.boot_volume
                .iter()
                .chain(&spec.volumes)
                .any(|volume| volume.id == *id)
        };
        if let Some((id, _)) = self.disks.iter().find(|(id, _)| !spec_has_volume(id)) {
            let text = format!("volume {id} is being detached from the guest; try again");
            return Err(HypervisorError::Invalid(text));
        }
        let spec_has_nic = |id: &NicId| spec.hardware.nics.iter().any(|nic| nic.id == *id);
        if let Some((id, _)) = self.nics.iter().find(|(id, _)| !spec_has_nic(id)) {
            let text = format!(
                "the guest has not released NIC {} yet; try again, or reboot the VM",
                id.index
            );
            return Err(HypervisorError::Invalid(text));
        }
        if self.seed_cdrom && !spec.has_seed_cdrom() {
            let text =
                "the guest's NoCloud drive cannot be created on this node; install the package genisoimage";
            return Err(HypervisorError::Invalid(text.to_owned()));
        }

        // Leave out what is in `spec`, but not yet in the guest.
        let mut adapted = spec.clone();
        match &self.topology {
            Some(topology) => topology.apply_to(&mut adapted),
            // The source runs an earlier version, which reserves no room for hot-plug.
            None => adapted.hotplug = crate::HotplugLimits::default(),
        }
        if spec.has_seed_cdrom() && !self.seed_cdrom {
            adapted.seed = None;
        }
        adapted.hardware.cdroms = cdrom::for_incoming(&spec.hardware.cdroms, &self.media)?;
        let guest_has_volume = |id: &DiskId| self.port_of(id).is_ok();
        adapted.volumes.retain(|volume| guest_has_volume(&volume.id));
        let guest_has_nic = |id: NicId| self.nics.iter().any(|(plugged, _)| *plugged == id);
        adapted.hardware.nics.retain(|nic| guest_has_nic(nic.id));
        Ok(adapted)
    }
}

impl KvmMachine {
    pub(super) async fn describe_for_migration(&mut self) -> Result<MigrationSpec, HypervisorError> {
        self.require_guest("be migrated").await?;
        // The caller lists and copies the disk layers next, so they must not change.
        self.cancel_merges().await?;
        let machine_class = self
            .qmp_command("qom-get", json!({ "path": "/machine", "property": "type" }))
            .await?;
        // QEMU's class name is the machine type with a suffix.
        let board = machine_class
            .as_str()
            .unwrap_or_default()
            .trim_end_matches("-machine");

        let volumes = self.query_volumes().await?;
        // A volume has a block node but no device only in the middle of a hot-plug or unplug.
        if volumes.nodes.len() != volumes.devices.len() {
            return Err(HypervisorError::Monitor(
                "a disk is being attached or detached".to_owned(),
            ));
        }
        let mut disks = Vec::new();
        for id in volumes.devices {
            // The boot volume's port is fixed.
            if self.spec().boot_volume.as_ref().is_some_and(|boot| boot.id == id) {
                continue;
            }

            let port = self.port_of_volume(&id).await?;
            disks.push((id, port));
        }

        let abi = MachineAbi {
            board: board.to_owned(),
            disks,
            nics: self.nic_ports().await?,
            guest_agent: self.has_agent_channel().await?,
            screen: self.qmp_command("query-vnc", json!({})).await?["enabled"] == true,
            seed_cdrom: self.spec().has_seed_cdrom(),
            profile: self.profile().guest.clone(),
            media: self.inserted_media().await?,
            topology: Some(self.topology().await?),
        };
        let json = serde_json::to_value(abi).map_err(|error| HypervisorError::Monitor(error.to_string()))?;
        Ok(MigrationSpec(json))
    }

    /// Starts sending the guest. Returns the stream of its state, which the owner relays to the target.
    pub(super) async fn start_outgoing_migration(
        &mut self,
    ) -> Result<Box<dyn ConsoleStream>, HypervisorError> {
        self.require_guest("be migrated").await?;
        // QEMU closes the disks for writing when the migration completes.
        self.disks_active = false;
        // A disk that the target does not share is copied by a mirror job. Such jobs must copy their last
        // writes after the guest is paused, so QEMU must wait at that point; see `poll_migration`.
        let has_mirrors = !self.mirror_jobs().await?.is_empty();
        self.set_capability("pause-before-switchover", has_mirrors)
            .await?;
        let socket = listen(self.dir(), OUTGOING_SOCKET)
            .map_err(HypervisorError::io("listen on", self.dir().join(OUTGOING_SOCKET)))?;
        // Throttle a guest that dirties memory faster than the network can send it.
        self.set_capability("auto-converge", true).await?;
        self.downtime_limit = DowntimeLimit::default();
        let limits =
            json!({ "downtime-limit": FIRST_DOWNTIME_LIMIT_MS, "max-bandwidth": MAX_BANDWIDTH_BYTES_PER_S });
        self.qmp_command("migrate-set-parameters", limits).await?;
        self.qmp_command("migrate", json!({ "uri": format!("unix:{OUTGOING_SOCKET}") }))
            .await?;

        // QEMU now connects to the socket.
        let accepted = timeout(SOCKET_TIMEOUT, socket.accept()).await;
        let accepted = accepted.map_err(|_| timed_out("the start of a migration", SOCKET_TIMEOUT))?;
        let (stream, _) =
            accepted.map_err(HypervisorError::io("accept on", self.dir().join(OUTGOING_SOCKET)))?;
        Ok(Box::new(stream))
    }

    /// Makes a machine that was started as a migration target listen for the incoming guest.
    pub(super) async fn start_incoming_migration(
        &mut self,
        source: &MachineAbi,
    ) -> Result<Box<dyn ConsoleStream>, HypervisorError> {
        if let Some(topology) = &source.topology {
            self.restore_topology(topology).await?;
        }
        // Without this, QEMU would open the disks for writing as soon as the guest has arrived.
        self.set_capability("late-block-activate", true).await?;
        self.qmp_command(
            "migrate-incoming",
            json!({ "uri": format!("unix:{INCOMING_SOCKET}") }),
        )
        .await?;
        let stream = connect(self.dir(), INCOMING_SOCKET).await;
        let stream = stream.map_err(HypervisorError::io(
            "connect to",
            self.dir().join(INCOMING_SOCKET),
        ))?;
        Ok(Box::new(stream))
    }

    /// Whether this process has taken part in a migration, as its source or its target.
    pub(super) async fn has_migration_status(&mut self) -> Result<bool, HypervisorError> {
        let migration = self.qmp_command("query-migrate", json!({})).await?;
        Ok(migration["status"].is_string())
    }

    async fn set_capability(&mut self, capability: &str, state: bool) -> Result<(), HypervisorError> {
        let arguments = json!({ "capabilities": [{ "capability": capability, "state": state }] });
        self.qmp_command("migrate-set-capabilities", arguments)
            .await
            .map(drop)
    }

    /// Queries the migration's progress. If QEMU is waiting before the switchover, this also completes the
    /// disk mirrors and lets the migration continue.
    pub(super) async fn poll_migration(&mut self) -> Result<MigrationProgress, HypervisorError> {
        let reply = self.qmp_command("query-migrate", json!({})).await?;
        let passes = reply["ram"]["dirty-sync-count"].as_u64().unwrap_or(0);
        if reply["status"] == "active"
            && let Some(limit_ms) = self.downtime_limit.raise(passes)
        {
            self.qmp_command("migrate-set-parameters", json!({ "downtime-limit": limit_ms }))
                .await?;
        }
        if reply["status"] == "pre-switchover"
            && let Err(error) = self.finish_mirrors().await
        {
            return Ok(MigrationProgress::Failed(error.to_string()));
        }
        Ok(parse_progress(&reply))
    }

    pub(super) async fn cancel_outgoing_migration(&mut self) -> Result<(), HypervisorError> {
        self.qmp_command("migrate_cancel", json!({})).await?;
        let stopped = async {
            while matches!(self.poll_migration().await?, MigrationProgress::InProgress { .. }) {
                sleep(POLL_INTERVAL).await;
            }
            Ok::<_, HypervisorError>(())
        };
        timeout(CANCEL_TIMEOUT, stopped)
            .await
            .map_err(|_| timed_out("the completion of a migration", CANCEL_TIMEOUT))??;
        self.clear_mirrors().await
    }
}

fn parse_progress(reply: &Value) -> MigrationProgress {
    let number = |path: &str| reply.pointer(path).and_then(Value::as_u64).unwrap_or(0);
    let sent_bytes = number("/ram/transferred");
    match reply.get("status").and_then(Value::as_str) {
        None | Some("none") => MigrationProgress::Absent,
        Some("completed") => MigrationProgress::Complete {
            sent_bytes,
            downtime_ms: number("/downtime"),
        },
        Some(final_status @ ("failed" | "cancelled")) => {
            let reason = reply.get("error-desc").and_then(Value::as_str);
            MigrationProgress::Failed(reason.unwrap_or(final_status).to_owned())
        }
        Some(_) => MigrationProgress::InProgress {
            sent_bytes,
            remaining_bytes: number("/ram/remaining"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_spec_with_unsafe_values_is_rejected() {
        let id = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
        let parse_abi = |board: &str, port: &str| {
            MachineAbi::parse(&MigrationSpec(json!({ "board": board, "disks": [[id, port]] })))
        };
        let abi = parse_abi("pc-q35-7.2", "rp4").unwrap();
        let id = DiskId::try_from(id.to_owned()).unwrap();
        assert_eq!(abi.port_of(&id).unwrap(), "rp4");
        assert!(abi.port_of(&DiskId::from_u128(7)).is_err());
        for (board, port) in [("q35,accel=x", "rp4"), ("", "rp4"), ("q35", "rp4,bus=x")] {
            assert!(parse_abi(board, port).is_err(), "{board} {port}");
        }
        assert!(MachineAbi::parse(&MigrationSpec(json!({}))).is_err());
    }

    #[test]
    fn a_guest_keeps_the_seed_drive_that_it_was_started_with() {
        let spec = |seed: Option<&str>| -> MachineSpec {
            serde_json::from_value(json!({
                "id": "a", "epoch": 1, "generation": 1, "name": "a", "vcpus": 1, "memory_mib": 64,
                "disk": { "image": "/i", "format": "raw", "size_bytes": 0 },
                "seed": seed, "seed_url": "http://seed.invalid/",
            }))
            .unwrap()
        };
        let with_seed = spec(Some("/seed.iso"));
        let without_seed = spec(None);

        // The source has no seed CD-ROM, so the target leaves it out.
        let older = MachineAbi::parse(&MigrationSpec(json!({ "board": "q35", "disks": [] }))).unwrap();
        assert_eq!(older.adapt_spec(&with_seed).unwrap(), without_seed);

        // The source has a seed CD-ROM, so the target must have built the image for it.
        let newer = MigrationSpec(json!({ "board": "q35", "disks": [], "seed_cdrom": true }));
        let newer = MachineAbi::parse(&newer).unwrap();
        assert_eq!(newer.adapt_spec(&with_seed).unwrap(), with_seed);
        let error = newer.adapt_spec(&without_seed).unwrap_err();
        assert!(error.to_string().contains("genisoimage"));
    }

    #[test]
    fn parses_query_migrate_replies() {
        for (reply, expected) in [
            (json!({}), MigrationProgress::Absent),
            (
                json!({ "status": "active", "ram": { "transferred": 5, "remaining": 7 } }),
                MigrationProgress::InProgress {
                    sent_bytes: 5,
                    remaining_bytes: 7,
                },
            ),
            (
                json!({ "status": "completed", "downtime": 98, "ram": { "transferred": 9 } }),
                MigrationProgress::Complete {
                    sent_bytes: 9,
                    downtime_ms: 98,
                },
            ),
            (
                json!({ "status": "failed", "error-desc": "gone" }),
                MigrationProgress::Failed("gone".to_owned()),
            ),
            (
                json!({ "status": "cancelled" }),
                MigrationProgress::Failed("cancelled".to_owned()),
            ),
        ] {
            assert_eq!(parse_progress(&reply), expected);
        }
    }
}
