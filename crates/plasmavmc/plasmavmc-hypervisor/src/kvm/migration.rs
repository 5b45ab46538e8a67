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

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::cdrom;
use super::machine::KvmMachine;
use super::profile::GuestProfile;
use super::resize::Topology;
use crate::folders::timed_out;
use crate::serial::{connect, listen};
use crate::{ConsoleStream, DiskId, HypervisorError, MachineSpec, NicId, Passage, Portrait};

/// The names of the migration sockets in a machine's directory.
const OUT: &str = "out.sock";
const IN: &str = "in.sock";
/// How long to wait for QEMU to connect to the migration socket.
const SOCKET_LIMIT: Duration = Duration::from_secs(20);
/// How long to wait for a cancelled migration to stop.
const CANCEL_LIMIT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);
/// QEMU pauses the guest once the remaining state can be sent within this time.
const LAST_STEP_MS: u64 = 300;
/// Higher than any network's speed, so that QEMU does not throttle the migration.
const BYTES_PER_S: u64 = 100 << 30;

/// The guest-visible hardware that the specification does not determine. A migration target must reproduce it
/// exactly.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Guise {
    /// The exact, versioned machine type.
    pub(super) board: String,
    /// Volumes and the ports that they are plugged into.
    disks: Vec<(DiskId, String)>,
    /// Whether the guest has a graphics card. Guests started by an earlier version have none.
    #[serde(default)]
    pub(super) screen: bool,
    /// Whether the guest has a NoCloud CD-ROM. Guests started by an earlier version have none.
    #[serde(default)]
    seed_cdrom: bool,
    /// The CPU model and optional devices. Guests started by an earlier version have the default.
    #[serde(default)]
    pub(super) profile: GuestProfile,
    /// The file name of the medium in each CD-ROM drive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    media: Vec<Option<String>>,
    /// `None` if the source runs an earlier version, whose guests always have the size in their
    /// specification.
    #[serde(default)]
    topology: Option<Topology>,
    /// Whether the guest has a guest agent channel. Guests started by an earlier version have none.
    #[serde(default)]
    pub(super) guest_agent: bool,
    /// Secondary NICs and the ports that they are plugged into.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) nics: Vec<(NicId, String)>,
}

impl Portrait {
    /// Whether the guest has a NoCloud CD-ROM, which the target must recreate.
    #[must_use]
    pub fn has_seed_cdrom(&self) -> bool {
        self.0["seed_cdrom"] == true
    }
}

impl Guise {
    /// Parses the description sent by the source host. Its values become part of QEMU's command line, so only
    /// letters, digits, `-` and `.` are accepted.
    pub(super) fn read(portrait: &Portrait) -> Result<Self, HypervisorError> {
        let invalid = |why: String| {
            HypervisorError::Invalid(format!("invalid machine description from the source node: {why}"))
        };
        let guise = Self::deserialize(&portrait.0).map_err(|error| invalid(error.to_string()))?;
        let plain = |word: &str| {
            let fits = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.');
            (1..=40).contains(&word.len()) && word.bytes().all(fits)
        };
        let nic_ports = guise.nics.iter().map(|(_, port)| port);
        let mut ports = guise.disks.iter().map(|(_, port)| port).chain(nic_ports);
        if !plain(&guise.board) || !ports.all(|port| plain(port)) {
            return Err(invalid("it contains invalid values".to_owned()));
        }
        Ok(guise)
    }

    pub(super) fn port_of(&self, id: &DiskId) -> Result<&str, HypervisorError> {
        let port = self.disks.iter().find(|(known, _)| known == id);
        port.map(|(_, port)| port.as_str())
            .ok_or_else(|| HypervisorError::Invalid(format!("the guest does not have volume {id}")))
    }

    /// Returns `spec` restricted to the devices that the guest has now. Any others are hot-plugged after the
    /// migration.
    pub(super) fn fitted(&self, spec: &MachineSpec) -> Result<MachineSpec, HypervisorError> {
        let known = |id: &DiskId| {
            spec.boot_volume
                .iter()
                .chain(&spec.volumes)
                .any(|volume| volume.id == *id)
        };
        if let Some((id, _)) = self.disks.iter().find(|(id, _)| !known(id)) {
            let text = format!("volume {id} is being detached from the guest; try again");
            return Err(HypervisorError::Invalid(text));
        }
        let is_wanted = |id: &NicId| spec.hardware.nics.iter().any(|nic| nic.id == *id);
        if let Some((id, _)) = self.nics.iter().find(|(id, _)| !is_wanted(id)) {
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
        let mut fitted = spec.clone();
        match &self.topology {
            Some(topology) => topology.apply_to(&mut fitted),
            None => fitted.hotplug = crate::HotplugLimits::default(),
        }
        if spec.has_seed_cdrom() && !self.seed_cdrom {
            fitted.seed = None;
        }
        fitted.hardware.cdroms = cdrom::for_incoming(&spec.hardware.cdroms, &self.media)?;
        fitted.volumes.retain(|volume| self.port_of(&volume.id).is_ok());
        fitted
            .hardware
            .nics
            .retain(|nic| self.nics.iter().any(|(id, _)| *id == nic.id));
        Ok(fitted)
    }
}

impl KvmMachine {
    pub(super) async fn draw(&mut self) -> Result<Portrait, HypervisorError> {
        self.expect_guest("be migrated").await?;
        // The caller lists and copies the disk layers next, so they must not change.
        self.cancel_merges().await?;
        let board = self
            .ask("qom-get", json!({ "path": "/machine", "property": "type" }))
            .await?;
        let board = board.as_str().unwrap_or_default();
        let seen = self.seen().await?;
        if seen.nodes.len() != seen.devices.len() {
            return Err(HypervisorError::Monitor(
                "a disk is being attached or detached".to_owned(),
            ));
        }
        let mut disks = Vec::new();
        for id in seen.devices {
            // The boot volume's port is fixed.
            if self.spec().boot_volume.as_ref().is_some_and(|boot| boot.id == id) {
                continue;
            }

            let port = self.port_of_volume(&id).await?;
            disks.push((id, port));
        }
        let guise = Guise {
            board: board.trim_end_matches("-machine").to_owned(),
            disks,
            nics: self.nic_ports().await?,
            guest_agent: self.has_agent_channel().await?,
            screen: self.ask("query-vnc", json!({})).await?["enabled"] == true,
            seed_cdrom: self.spec().has_seed_cdrom(),
            profile: self.profile().guest.clone(),
            media: self.inserted_media().await?,
            topology: Some(self.topology().await?),
        };
        let drawn = serde_json::to_value(guise);
        Ok(Portrait(
            drawn.map_err(|error| HypervisorError::Monitor(error.to_string()))?,
        ))
    }

    pub(super) async fn begin_to_send(&mut self) -> Result<Box<dyn ConsoleStream>, HypervisorError> {
        self.expect_guest("be migrated").await?;
        self.disks_active = false;
        let has_mirrors = !self.mirror_jobs().await?.is_empty();
        self.set_capability("pause-before-switchover", has_mirrors)
            .await?;
        let socket =
            listen(self.folder(), OUT).map_err(HypervisorError::io("listen on", self.folder().join(OUT)))?;
        // Throttle a guest that dirties memory faster than the network can send it.
        self.set_capability("auto-converge", true).await?;
        let limits = json!({ "downtime-limit": LAST_STEP_MS, "max-bandwidth": BYTES_PER_S });
        self.ask("migrate-set-parameters", limits).await?;
        self.ask("migrate", json!({ "uri": format!("unix:{OUT}") }))
            .await?;
        let accepted = timeout(SOCKET_LIMIT, socket.accept()).await;
        let accepted = accepted.map_err(|_| timed_out("the start of a migration", SOCKET_LIMIT))?;
        let (stream, _) = accepted.map_err(HypervisorError::io("accept on", self.folder().join(OUT)))?;
        Ok(Box::new(stream))
    }

    /// Makes a machine that was started as a migration target listen for the incoming guest.
    pub(super) async fn listen_for_guest(
        &mut self,
        source: &Guise,
    ) -> Result<Box<dyn ConsoleStream>, HypervisorError> {
        if let Some(topology) = &source.topology {
            self.restore_topology(topology).await?;
        }
        // Without this, QEMU would open the disks for writing as soon as the guest has arrived.
        self.set_capability("late-block-activate", true).await?;
        self.ask("migrate-incoming", json!({ "uri": format!("unix:{IN}") }))
            .await?;
        let stream = connect(self.folder(), IN).await;
        let stream = stream.map_err(HypervisorError::io("connect to", self.folder().join(IN)))?;
        Ok(Box::new(stream))
    }

    async fn set_capability(&mut self, capability: &str, state: bool) -> Result<(), HypervisorError> {
        let on = json!({ "capabilities": [{ "capability": capability, "state": state }] });
        self.ask("migrate-set-capabilities", on).await.map(drop)
    }

    /// Queries the migration's progress. If QEMU has paused before the switchover, this also completes the
    /// disk mirrors and lets it continue.
    pub(super) async fn how_far(&mut self) -> Result<Passage, HypervisorError> {
        let told = self.ask("query-migrate", json!({})).await?;
        if told["status"] == "pre-switchover"
            && let Err(error) = self.finish_mirrors().await
        {
            return Ok(Passage::Failed(error.to_string()));
        }
        Ok(read(&told))
    }

    pub(super) async fn end_sending(&mut self) -> Result<(), HypervisorError> {
        self.ask("migrate_cancel", json!({})).await?;
        let ended = async {
            while matches!(self.how_far().await?, Passage::Underway { .. }) {
                sleep(POLL).await;
            }
            Ok::<_, HypervisorError>(())
        };
        timeout(CANCEL_LIMIT, ended)
            .await
            .map_err(|_| timed_out("the completion of a migration", CANCEL_LIMIT))??;
        self.clear_mirrors().await
    }
}

fn read(told: &Value) -> Passage {
    let number = |path: &str| told.pointer(path).and_then(Value::as_u64).unwrap_or(0);
    let sent_bytes = number("/ram/transferred");
    match told.get("status").and_then(Value::as_str) {
        None | Some("none") => Passage::Absent,
        Some("completed") => Passage::Complete {
            sent_bytes,
            stood_ms: number("/downtime"),
        },
        Some(ended @ ("failed" | "cancelled")) => {
            let why = told.get("error-desc").and_then(Value::as_str);
            Passage::Failed(why.unwrap_or(ended).to_owned())
        }
        Some(_) => Passage::Underway {
            sent_bytes,
            left_bytes: number("/ram/remaining"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_portrait_of_plain_words_is_read_and_no_other() {
        let id = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
        let read = |board: &str, port: &str| {
            Guise::read(&Portrait(json!({ "board": board, "disks": [[id, port]] })))
        };
        let guise = read("pc-q35-7.2", "rp4").unwrap();
        let id = DiskId::try_from(id.to_owned()).unwrap();
        assert_eq!(guise.port_of(&id).unwrap(), "rp4");
        assert!(guise.port_of(&DiskId::of_number(7)).is_err());
        for (board, port) in [("q35,accel=x", "rp4"), ("", "rp4"), ("q35", "rp4,bus=x")] {
            assert!(read(board, port).is_err(), "{board} {port}");
        }
        assert!(Guise::read(&Portrait(json!({}))).is_err());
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
        let with = spec(Some("/seed.iso"));
        let without = spec(None);
        let older = Guise::read(&Portrait(json!({ "board": "q35", "disks": [] }))).unwrap();
        assert_eq!(older.fitted(&with).unwrap(), without);
        let newer = Portrait(json!({ "board": "q35", "disks": [], "seed_cdrom": true }));
        let newer = Guise::read(&newer).unwrap();
        assert_eq!(newer.fitted(&with).unwrap(), with);
        assert!(
            newer
                .fitted(&without)
                .unwrap_err()
                .to_string()
                .contains("genisoimage")
        );
    }

    #[test]
    fn what_qemu_says_of_a_migration_is_understood() {
        for (told, expected) in [
            (json!({}), Passage::Absent),
            (
                json!({ "status": "active", "ram": { "transferred": 5, "remaining": 7 } }),
                Passage::Underway {
                    sent_bytes: 5,
                    left_bytes: 7,
                },
            ),
            (
                json!({ "status": "completed", "downtime": 98, "ram": { "transferred": 9 } }),
                Passage::Complete {
                    sent_bytes: 9,
                    stood_ms: 98,
                },
            ),
            (
                json!({ "status": "failed", "error-desc": "gone" }),
                Passage::Failed("gone".to_owned()),
            ),
            (
                json!({ "status": "cancelled" }),
                Passage::Failed("cancelled".to_owned()),
            ),
        ] {
            assert_eq!(read(&told), expected);
        }
    }
}
