//! The stored record of a bare-metal machine, and its provisioning state machine. This module does no I/O.
//!
//! A machine is known only by its MAC address, which can be spoofed. Its installer therefore generates a
//! secret at boot, and an approval holds only for that secret. A *wipe* withdraws an approval, and erases any
//! disks that the installation has written to. A *layout* describes an installation's further disks and its
//! network settings.
//!
//! ```text
//!                        ┌── another secret ──> doubted
//!             approve    │                         │ approve
//!   discovered ───────> approved <─────────────────┘
//!        ^                 │ first report
//!        │                 v              everything is on the disk
//!        │             installing ────────────────────────────────> installed
//!        │ erased          │                                            │
//!        └──── erasing <───┴─────────────────── wipe ───────────────────┘
//! ```

use std::net::Ipv4Addr;

use hearth_types::Name;
use kindling_client::metal::layout::{Layout, LayoutError, MIN_DISK_BYTES};
use kindling_client::metal::{
    Devices, Disk, HardwareInventory, InstallRequest, LogEntry, Mac, MetalMachine, MetalSetup, MetalState,
    Outcome, Step, fingerprint,
};
use serde::{Deserialize, Serialize};

use crate::roles::Roles;

/// The version that is written. Versions 1 and 2 lack an approval's roles or layout.
pub(super) const VERSION: u32 = 3;
/// Minimum interval between updates of `last_seen_s`, so that a polling machine does not cause a write on
/// every request.
const LAST_SEEN_INTERVAL_S: u64 = 60;

/// The provisioning state and hardware inventory of one machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MetalRecord {
    #[serde(rename = "v")]
    version: u32,
    /// Hex SHA-256 of the secret that the installer generated at its last network boot. `None` if no
    /// installer is waiting; the next caller with this MAC address is then accepted as the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "key")]
    secret_digest: Option<String>,
    facts: HardwareInventory,
    /// `None` if the machine's installer cannot apply a layout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) devices: Option<Devices>,
    pub(crate) stage: Stage,
    #[serde(rename = "seen_s")]
    last_seen_s: u64,
    /// The latest report. Its sequence number is also the total number of reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "last")]
    last_report: Option<LogEntry>,
    /// Chainfire's cluster ID at the last approval or wipe. A restore changes that ID. Older builds do not
    /// record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "ordered_in")]
    pub(crate) decision_cluster_id: Option<u64>,
}

/// The provisioning stage. See the diagram in the module documentation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    Discovered,
    Approved(Plan),
    /// A caller presented a different secret after the approval. The machine must be approved again.
    Doubted(Plan),
    Installing(Plan),
    Installed(Plan),
    Erasing(Plan),
}

/// The installation that an administrator approved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) node: Name,
    /// Serial number of the system disk.
    pub(crate) disk: String,
    /// Whether the approval allows existing data on the disks to be overwritten.
    wipe: bool,
    /// Whether the installer has started to write to the disks, in which case their previous contents are
    /// already lost.
    begun: bool,
    #[serde(default, skip_serializing_if = "Roles::is_all")]
    pub(crate) roles: Roles,
    #[serde(default, skip_serializing_if = "Layout::is_default")]
    pub(crate) layout: Box<Layout>,
}

impl Plan {
    /// Whether the installer may overwrite disks that are not empty.
    pub(crate) const fn may_wipe(&self) -> bool {
        self.wipe || self.begun
    }

    /// The serial numbers of all disks that the installation writes to.
    fn disks(&self) -> Vec<String> {
        self.layout.disks(&self.disk)
    }
}

/// What a machine must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NextAction {
    Wait,
    /// Exit the installer and leave the disks untouched.
    Leave,
    /// Erase the disks with these serial numbers.
    Erase(Vec<String>),
    Install(Plan),
}

/// The reason why an approval or wipe is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TransitionError {
    #[error("installation is in progress")]
    Installing,
    #[error("it is already installed")]
    Installed,
    #[error("its disk must be erased first")]
    Erasing,
    #[error("it has no approval to withdraw")]
    Discovered,
    #[error("it has no disk of {} GiB or more with a serial number", MIN_DISK_BYTES >> 30)]
    NoDisk,
    #[error("it has several disks: {0}")]
    SeveralDisks(String),
    #[error("it has no disk `{requested}` of {} GiB or more; available disks: {available}", MIN_DISK_BYTES >> 30)]
    UnknownDisk { requested: String, available: String },
    #[error("disk `{0}` is not empty")]
    InUse(String),
    #[error("the waiting machine does not have that fingerprint")]
    Fingerprint,
    #[error("its installer cannot apply a disk or network layout")]
    NoLayouts,
    #[error(transparent)]
    Layout(#[from] LayoutError),
}

impl TransitionError {
    /// Tells the user how to resolve the error.
    pub(crate) const fn hint(&self) -> &'static str {
        match self {
            Self::Installing => {
                "`hearth metal log` shows the progress; `hearth metal wipe` withdraws the approval"
            }
            Self::Installed => "`hearth metal wipe` erases its disk at the next network boot",
            Self::Erasing => "boot it from the network, and approve it when it is discovered again",
            Self::Discovered => "`hearth metal approve --wipe` overwrites a disk that is not empty",
            Self::NoDisk => "`hearth metal show` lists its disks",
            Self::SeveralDisks(_) | Self::UnknownDisk { .. } => "choose one with --disk SERIAL",
            Self::InUse(_) => "use --wipe to overwrite it, or choose another disk with --disk SERIAL",
            Self::NoLayouts => {
                "NixOS takes these settings from its inventory; otherwise run `./hearth metal image` and `hearth metal forget`, and boot the machine from the network again"
            }
            Self::Layout(_) => "`hearth metal show` lists its disks and interfaces",
            Self::Fingerprint => {
                "if the console still shows that fingerprint, another machine on the network is using the same MAC address"
            }
        }
    }
}

/// Whether any disk holds data. Such a machine may be in use, so it boots its own system until approved.
fn has_data(inventory: &HardwareInventory) -> bool {
    inventory.disks.iter().any(|disk| disk.in_use)
}

/// Whether the system can be installed on `disk`.
const fn is_usable(disk: &Disk) -> bool {
    !disk.serial.is_empty() && disk.size_bytes >= MIN_DISK_BYTES
}

fn describe_disks(disks: &[Disk]) -> String {
    let names: Vec<String> = disks
        .iter()
        .map(|disk| format!("{} ({}, {} GiB)", disk.serial, disk.name, disk.size_bytes >> 30))
        .collect();
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

impl MetalRecord {
    /// Creates the record of a newly discovered machine.
    pub(crate) const fn new(facts: HardwareInventory, now_s: u64) -> Self {
        Self {
            version: VERSION,
            secret_digest: None,
            facts,
            devices: None,
            stage: Stage::Discovered,
            last_seen_s: now_s,
            last_report: None,
            decision_cluster_id: None,
        }
    }

    /// Withdraws an approval or wipe that came back when Chainfire was restored from a backup. The decision
    /// may already have been carried out after the backup was taken. Repeating it would overwrite a node in
    /// use.
    pub(crate) fn withdraw_stale_decision(&mut self, cluster_id: u64) {
        let predates_restore = self.decision_cluster_id.is_some_and(|id| id != cluster_id);
        if !predates_restore {
            return;
        }
        // The stored stage may be out of date. An installation that had begun may have finished since, so it
        // counts as installed. Any other machine becomes `Discovered`. A machine that was being erased must
        // not count as installed, because another machine may have taken its node name by now.
        let stage = match self.joinable_plan() {
            Some(plan) => Stage::Installed(plan.clone()),
            None => Stage::Discovered,
        };
        *self = self.with_stage(stage);
    }

    /// Handles a registration from this MAC address. Returns the updated record and the machine's next
    /// action.
    pub(crate) fn register(
        &self,
        secret_digest: &str,
        facts: HardwareInventory,
        now_s: u64,
    ) -> (Self, NextAction) {
        let stage = match &self.stage {
            // An approval applies only to the machine that was waiting. A different secret may mean a
            // different machine.
            Stage::Approved(plan) | Stage::Installing(plan) if !self.accepts_secret(secret_digest) => {
                Stage::Doubted(plan.clone())
            }
            stage => stage.clone(),
        };
        let action = match &stage {
            Stage::Discovered if has_data(&facts) => NextAction::Leave,
            Stage::Discovered | Stage::Doubted(_) => NextAction::Wait,
            Stage::Approved(plan) | Stage::Installing(plan) => NextAction::Install(plan.clone()),
            Stage::Installed(_) => NextAction::Leave,
            Stage::Erasing(plan) => NextAction::Erase(plan.disks()),
        };
        // A machine that exits the installer loses its secret, so there is no digest to compare with later.
        let stays_in_installer = action != NextAction::Leave;
        let is_last_seen_recent = now_s < self.last_seen_s.saturating_add(LAST_SEEN_INTERVAL_S);
        let next = Self {
            secret_digest: stays_in_installer.then(|| secret_digest.to_owned()),
            facts,
            last_seen_s: if is_last_seen_recent {
                self.last_seen_s
            } else {
                now_s
            },
            ..self.with_stage(stage)
        };
        (next, action)
    }

    /// Whether `secret_digest` matches the stored digest. Any secret is accepted if none is stored.
    fn accepts_secret(&self, secret_digest: &str) -> bool {
        self.secret_digest
            .as_deref()
            .is_none_or(|known| known == secret_digest)
    }

    /// Whether the machine's next network boot starts the installer instead of the system on its disk.
    pub(crate) fn starts_installer(&self) -> bool {
        match &self.stage {
            Stage::Discovered => !has_data(&self.facts),
            Stage::Installed(_) => false,
            Stage::Approved(_) | Stage::Doubted(_) | Stage::Installing(_) | Stage::Erasing(_) => true,
        }
    }

    /// Approves the machine for installation. A disk that holds data is accepted only if the request allows
    /// wiping it, or if the current approval has already written to the same set of disks.
    pub(crate) fn approve(
        &self,
        machine: &Mac,
        approval: &InstallRequest,
        roles: &Roles,
    ) -> Result<Self, TransitionError> {
        // An approval can name the fingerprint that the machine's console shows, which is derived from its
        // secret.
        let waiting_fingerprint = self.secret_digest.as_deref().map(fingerprint);
        if approval.fingerprint.is_some() && approval.fingerprint != waiting_fingerprint {
            return Err(TransitionError::Fingerprint);
        }
        let previous_plan = match &self.stage {
            // A doubted machine may not be the one that was approved earlier, so the earlier installation's
            // progress must not authorize overwriting its disks.
            Stage::Discovered | Stage::Doubted(_) => None,
            Stage::Approved(plan) => Some(plan),
            Stage::Installing(_) => return Err(TransitionError::Installing),
            Stage::Installed(_) => return Err(TransitionError::Installed),
            Stage::Erasing(_) => return Err(TransitionError::Erasing),
        };

        // Resolve the request's disks and interfaces against the machine's hardware.
        let supports_layouts = self.devices.is_some();
        if !supports_layouts && !approval.layout.is_default() {
            return Err(TransitionError::NoLayouts);
        }
        let devices = self.devices.clone().unwrap_or_default();
        // The request may name the system disk by any of its IDs, such as its WWID.
        let system_disk = match approval.disk.as_deref() {
            Some(id) => self.usable_disk(devices.serial_of(id, &self.facts))?,
            None => self.only_usable_disk()?,
        };
        let layout = approval
            .layout
            .resolve(&system_disk.serial, machine, &self.facts, &devices)?;

        // Refuse to overwrite data without permission.
        let target_serials = layout.disks(&system_disk.serial);
        let has_written_disks =
            previous_plan.is_some_and(|plan| plan.begun && plan.disks() == target_serials);
        let may_overwrite = approval.wipe || has_written_disks;
        for disk in &self.facts.disks {
            if disk.in_use && target_serials.contains(&disk.serial) && !may_overwrite {
                return Err(TransitionError::InUse(disk.serial.clone()));
            }
        }
        Ok(self.with_stage(Stage::Approved(Plan {
            layout: Box::new(layout),
            node: approval.node.clone(),
            disk: system_disk.serial.clone(),
            wipe: approval.wipe,
            begun: has_written_disks,
            roles: roles.clone(),
        })))
    }

    fn usable_disks(&self) -> Vec<Disk> {
        let mut disks = self.facts.disks.clone();
        disks.retain(is_usable);
        disks
    }

    /// Returns the disk with this serial number. Fails if there is none, or if it is not usable.
    fn usable_disk(&self, serial: &str) -> Result<&Disk, TransitionError> {
        match self.facts.disks.iter().find(|disk| disk.serial == serial) {
            Some(disk) if is_usable(disk) => Ok(disk),
            _ => Err(TransitionError::UnknownDisk {
                requested: serial.to_owned(),
                available: describe_disks(&self.usable_disks()),
            }),
        }
    }

    /// Returns the machine's usable disk. Fails unless there is exactly one.
    fn only_usable_disk(&self) -> Result<&Disk, TransitionError> {
        match self.usable_disks().as_slice() {
            [] => Err(TransitionError::NoDisk),
            [only] => self.usable_disk(&only.serial),
            several => Err(TransitionError::SeveralDisks(describe_disks(several))),
        }
    }

    /// Withdraws the approval, and schedules an erase if the installer has written to the disks.
    pub(crate) fn wipe(&self) -> Result<Self, TransitionError> {
        let plan = self.plan().ok_or(TransitionError::Discovered)?;
        let stage = if plan.begun {
            Stage::Erasing(plan.clone())
        } else {
            Stage::Discovered
        };
        Ok(self.with_stage(stage))
    }

    /// Returns the plan if the caller with this secret may claim a join token, which is allowed only after
    /// the installer has started to write to the disks.
    pub(crate) fn claimable_plan(&self, secret_digest: &str) -> Option<&Plan> {
        match &self.stage {
            Stage::Installing(plan) if plan.begun && self.accepts_secret(secret_digest) => Some(plan),
            _ => None,
        }
    }

    /// Applies a progress report. Returns `None` if the secret does not match or the report is not valid in
    /// the current stage.
    pub(crate) fn report(&self, secret_digest: &str, mut entry: LogEntry) -> Option<Self> {
        if !self.accepts_secret(secret_digest) {
            return None;
        }
        let is_step_done = entry.outcome == Outcome::Done;
        let stage = match &self.stage {
            Stage::Approved(plan) | Stage::Installing(plan) => {
                if entry.step == Step::Finish && is_step_done {
                    Stage::Installed(plan.clone())
                } else {
                    // Partitioning is the first step that writes to the disks.
                    Stage::Installing(Plan {
                        begun: plan.begun || entry.step == Step::Partition,
                        ..plan.clone()
                    })
                }
            }
            Stage::Erasing(plan) if entry.step == Step::Erase => {
                if is_step_done {
                    Stage::Discovered
                } else {
                    Stage::Erasing(plan.clone())
                }
            }
            _ => return None,
        };
        let previous_number = self.last_report.as_ref().map_or(0, |last| last.number);
        entry.number = previous_number.saturating_add(1);
        Some(Self {
            last_report: Some(entry),
            ..self.with_stage(stage)
        })
    }

    /// The approved plan, if any.
    const fn plan(&self) -> Option<&Plan> {
        match &self.stage {
            Stage::Discovered => None,
            Stage::Approved(plan)
            | Stage::Doubted(plan)
            | Stage::Installing(plan)
            | Stage::Installed(plan)
            | Stage::Erasing(plan) => Some(plan),
        }
    }

    /// The approved plan, unless a wipe has withdrawn it.
    const fn active_plan(&self) -> Option<&Plan> {
        match self.stage {
            Stage::Erasing(_) => None,
            _ => self.plan(),
        }
    }

    /// The node name that is reserved for this machine. No other machine may be approved with the same name.
    pub(crate) fn node(&self) -> Option<&Name> {
        self.active_plan().map(|plan| &plan.node)
    }

    /// The static address that is reserved for this machine.
    pub(crate) fn address(&self) -> Option<Ipv4Addr> {
        self.active_plan()?.layout.ip()
    }

    /// Returns the machine's devices and its approved layout, for the API.
    pub(crate) fn setup(&self) -> MetalSetup {
        let mut setup = MetalSetup::default();
        setup.devices.clone_from(&self.devices);
        if let Some(plan) = self.plan() {
            setup.layout.clone_from(&plan.layout);
        }
        setup
    }

    pub(crate) const fn last_report(&self) -> Option<&LogEntry> {
        self.last_report.as_ref()
    }

    /// Returns the plan if the installation has progressed far enough that the machine may have joined the
    /// cluster.
    pub(crate) const fn joinable_plan(&self) -> Option<&Plan> {
        match &self.stage {
            Stage::Installing(plan) | Stage::Doubted(plan) if plan.begun => Some(plan),
            Stage::Installed(plan) => Some(plan),
            _ => None,
        }
    }

    /// Returns a copy of the record in `stage`, with the current format version.
    pub(crate) fn with_stage(&self, stage: Stage) -> Self {
        Self {
            version: VERSION,
            stage,
            ..self.clone()
        }
    }

    /// Converts the record to its API representation.
    pub(crate) fn into_view(self, machine: Mac, joined: bool) -> MetalMachine {
        let stage_state = match &self.stage {
            Stage::Discovered => MetalState::Discovered,
            Stage::Approved(_) => MetalState::Approved,
            Stage::Doubted(_) => MetalState::Doubted,
            Stage::Installing(_) => MetalState::Installing,
            Stage::Installed(_) => MetalState::Installed,
            Stage::Erasing(_) => MetalState::Erasing,
        };
        let state = if joined { MetalState::Joined } else { stage_state };
        let node = self.plan().map(|plan| plan.node.clone());
        let disk = self.plan().map(|plan| plan.disk.clone());
        MetalMachine {
            machine,
            state,
            node,
            disk,
            fingerprint: self.secret_digest.as_deref().map(fingerprint),
            seen_s: self.last_seen_s,
            last: self.last_report,
            facts: self.facts,
        }
    }
}

#[cfg(test)]
mod tests {
    use kindling_client::metal::DiskIds;

    use super::*;

    /// The digest of the secret of the installer that an approval is meant for.
    const DIGEST: &str = "k";
    /// Leaves the choice of the system disk to the server.
    const ANY_DISK: Option<&str> = None;

    fn mac() -> Mac {
        "525400000007".parse().unwrap()
    }

    fn blank_disk(serial: &str, gib: u64) -> Disk {
        Disk {
            name: "sda".into(),
            serial: serial.into(),
            model: String::new(),
            size_bytes: gib << 30,
            in_use: false,
        }
    }

    fn used_disk(serial: &str, gib: u64) -> Disk {
        Disk {
            in_use: true,
            ..blank_disk(serial, gib)
        }
    }

    fn facts(disks: &[Disk]) -> HardwareInventory {
        HardwareInventory {
            disks: disks.to_vec(),
            ..HardwareInventory::default()
        }
    }

    fn approval(disk: Option<&str>) -> InstallRequest {
        serde_json::from_value(serde_json::json!({"node": "node07", "disk": disk, "wipe": false})).unwrap()
    }

    fn approval_with_wipe(disk: Option<&str>) -> InstallRequest {
        let mut request = approval(disk);
        request.wipe = true;
        request
    }

    fn entry(step: Step, outcome: Outcome) -> LogEntry {
        LogEntry {
            number: 0,
            at_s: 5,
            step,
            outcome,
            log: String::new(),
        }
    }

    /// Returns the record of a machine that registered with [`DIGEST`] at second 1 and waits for approval.
    fn waiting_record(disks: &[Disk]) -> MetalRecord {
        let (record, action) = MetalRecord::new(facts(disks), 1).register(DIGEST, facts(disks), 1);
        assert_eq!(action, NextAction::Wait);
        record
    }

    #[test]
    fn a_blank_machine_waits_is_approved_and_installs_once() {
        let disks = [blank_disk("A", 100)];
        let discovered = waiting_record(&disks);
        assert!(discovered.starts_installer() && discovered.claimable_plan(DIGEST).is_none());

        // After the approval, the installer gets its plan, but no join token yet.
        let approved = discovered
            .approve(&mac(), &approval(ANY_DISK), &Roles::default())
            .unwrap();
        let (approved, action) = approved.register(DIGEST, facts(&disks), 2);
        let NextAction::Install(plan) = action else {
            panic!("{action:?}")
        };
        assert!(plan.disk == "A" && !plan.may_wipe());
        assert!(
            approved.claimable_plan(DIGEST).is_none(),
            "no token before the installation starts"
        );

        // A failed check of the disk starts the installation, but writes nothing.
        let checked = approved
            .report(DIGEST, entry(Step::Disk, Outcome::Failed))
            .unwrap();
        assert!(matches!(&checked.stage, Stage::Installing(plan) if !plan.may_wipe()));
        assert!(
            checked.claimable_plan(DIGEST).is_none(),
            "no token before the first disk write"
        );

        // The token is available once partitioning, the first write to the disk, has begun.
        let partitioning = checked
            .report(DIGEST, entry(Step::Partition, Outcome::Begun))
            .unwrap();
        assert_eq!(
            partitioning.claimable_plan(DIGEST).map(|plan| &plan.node),
            Some(&plan.node)
        );
        assert_eq!(partitioning.claimable_plan("other"), None);

        // After a power cut the disk holds a partial installation, which may be overwritten.
        let partly_written = [used_disk("A", 100)];
        let (partitioning, action) = partitioning.register(DIGEST, facts(&partly_written), 3);
        assert!(matches!(action, NextAction::Install(plan) if plan.may_wipe()));
        assert!(partitioning.starts_installer());

        // The third report ends the installation. After it, the machine boots from its disk.
        let installed = partitioning
            .report(DIGEST, entry(Step::Finish, Outcome::Done))
            .unwrap();
        assert!(!installed.starts_installer() && installed.claimable_plan(DIGEST).is_none());
        assert_eq!(installed.last_report().unwrap().number, 3);
        assert_eq!(installed.report(DIGEST, entry(Step::Finish, Outcome::Done)), None);
        let (_, action) = installed.register(DIGEST, facts(&partly_written), 4);
        assert_eq!(action, NextAction::Leave);
        assert_eq!(
            installed.approve(&mac(), &approval_with_wipe(ANY_DISK), &Roles::default()),
            Err(TransitionError::Installed)
        );

        // A wipe erases the disk at the next network boot, and the machine is discovered again.
        let erasing = installed.wipe().unwrap();
        let (erasing, action) = erasing.register("new", facts(&partly_written), 5);
        assert_eq!(action, NextAction::Erase(vec!["A".into()]));
        let blank = erasing.report("new", entry(Step::Erase, Outcome::Done)).unwrap();
        assert_eq!(blank.stage, Stage::Discovered);
    }

    #[test]
    fn a_machine_with_data_is_recorded_but_boots_its_own_system() {
        let disks = [used_disk("A", 100), blank_disk("B", 100)];
        let (discovered, action) = MetalRecord::new(facts(&disks), 1).register(DIGEST, facts(&disks), 1);
        assert_eq!(action, NextAction::Leave);
        assert!(!discovered.starts_installer());
        assert_eq!(
            discovered.approve(&mac(), &approval(Some("A")), &Roles::default()),
            Err(TransitionError::InUse("A".into()))
        );
        let approved = discovered
            .approve(&mac(), &approval_with_wipe(Some("A")), &Roles::default())
            .unwrap();
        // No installer was waiting, so the next caller is accepted with any secret.
        let (approved, action) = approved.register("k2", facts(&disks), 9);
        assert!(matches!(action, NextAction::Install(plan) if plan.may_wipe()));
        // Withdrawing the approval erases nothing, because nothing has been written yet.
        assert_eq!(approved.wipe().unwrap().stage, Stage::Discovered);
        assert_eq!(discovered.wipe(), Err(TransitionError::Discovered));
    }

    #[test]
    fn a_different_secret_requires_a_new_approval() {
        let disks = [blank_disk("A", 100)];
        let approved = waiting_record(&disks)
            .approve(&mac(), &approval(ANY_DISK), &Roles::default())
            .unwrap();
        let (doubted, action) = approved.register("other", facts(&disks), 2);
        assert_eq!(action, NextAction::Wait);
        assert!(matches!(doubted.stage, Stage::Doubted(_)));
        assert_eq!(
            approved.report("other", entry(Step::Verify, Outcome::Begun)),
            None
        );
        let reapproved = doubted
            .approve(&mac(), &approval(ANY_DISK), &Roles::default())
            .unwrap();
        let (_, action) = reapproved.register("other", facts(&disks), 3);
        assert!(matches!(action, NextAction::Install(_)));

        // The first installer had written to the disk. That does not let a new approval overwrite it.
        let partitioning = approved
            .report(DIGEST, entry(Step::Partition, Outcome::Begun))
            .unwrap();
        let (doubted, _) = partitioning.register("other", facts(&[used_disk("A", 100)]), 4);
        assert_eq!(
            doubted.approve(&mac(), &approval(ANY_DISK), &Roles::default()),
            Err(TransitionError::InUse("A".into()))
        );
    }

    #[test]
    fn an_approval_or_wipe_from_a_restored_backup_touches_no_disk() {
        let approved = waiting_record(&[blank_disk("A", 100)])
            .approve(&mac(), &approval_with_wipe(ANY_DISK), &Roles::default())
            .unwrap();
        let installing = approved
            .report(DIGEST, entry(Step::Partition, Outcome::Begun))
            .unwrap();
        let erasing = installing.wipe().unwrap();
        let (doubted, _) = approved.register("other", facts(&[]), 2);
        for record in [approved, doubted, installing, erasing] {
            let current_cluster = 1;
            let cluster_before_restore = 2;
            // Reads the record in the current cluster, and returns whether the machine leaves its disk alone.
            let leaves_disk_alone = |decision_cluster_id: Option<u64>| {
                let mut record = MetalRecord {
                    decision_cluster_id,
                    ..record.clone()
                };
                record.withdraw_stale_decision(current_cluster);
                let (_, action) = record.register(DIGEST, facts(&[used_disk("A", 100)]), 2);
                action == NextAction::Leave
            };
            assert!(!leaves_disk_alone(None), "{record:?}");
            assert!(!leaves_disk_alone(Some(current_cluster)), "{record:?}");
            assert!(leaves_disk_alone(Some(cluster_before_restore)), "{record:?}");
        }
    }

    #[test]
    fn an_approval_fixes_the_roles_of_the_token() {
        let roles = Roles::parse(&["compute".to_owned()]).unwrap();
        let approved = waiting_record(&[blank_disk("A", 100)])
            .approve(&mac(), &approval(ANY_DISK), &roles)
            .unwrap();
        let partitioning = approved
            .report(DIGEST, entry(Step::Partition, Outcome::Begun))
            .unwrap();
        assert_eq!(partitioning.claimable_plan(DIGEST).unwrap().roles, roles);
    }

    #[test]
    fn an_approval_with_a_fingerprint_must_match_the_waiting_machine() {
        let discovered = waiting_record(&[blank_disk("A", 100)]);
        let approve_with = |secret_digest: &str| {
            let mut request = approval(ANY_DISK);
            request.fingerprint = Some(fingerprint(secret_digest));
            discovered.approve(&mac(), &request, &Roles::default())
        };
        assert!(approve_with(DIGEST).is_ok());
        assert_eq!(approve_with("other"), Err(TransitionError::Fingerprint));
    }

    #[test]
    fn every_disk_of_a_layout_is_protected_and_erased() {
        let disks = [blank_disk("A", 100), blank_disk("B", 100), used_disk("C", 100)];
        let mut discovered = MetalRecord::new(facts(&disks), 1);
        // The request names the boot disk `A` by its WWID, `B` as its mirror and `C` as the data disk.
        let mut request = approval(Some("naa.5a"));
        request.layout.mirror = Some("B".into());
        request.layout.data_disks = vec!["C".into()];
        let roles = Roles::default();

        // An installer that reports no devices cannot apply a layout.
        assert_eq!(
            discovered.approve(&mac(), &request, &roles),
            Err(TransitionError::NoLayouts)
        );

        // With devices, the data on `C` still requires permission to wipe.
        discovered.devices = Some(Devices {
            disks: vec![DiskIds {
                name: "sda".into(),
                wwid: Some("naa.5a".into()),
                path: None,
            }],
            interfaces: vec![],
        });
        assert_eq!(
            discovered.approve(&mac(), &request, &roles),
            Err(TransitionError::InUse("C".into()))
        );

        // Withdrawing the approval after partitioning has begun erases all three disks.
        request.wipe = true;
        let approved = discovered.approve(&mac(), &request, &roles).unwrap();
        let partitioning = approved
            .report(DIGEST, entry(Step::Partition, Outcome::Begun))
            .unwrap();
        let (erasing, action) = partitioning.wipe().unwrap().register(DIGEST, facts(&disks), 2);
        assert_eq!(
            action,
            NextAction::Erase(["A", "B", "C"].map(String::from).into())
        );
        let erased = erasing.report(DIGEST, entry(Step::Erase, Outcome::Done)).unwrap();

        // Every stage is written in format version 3.
        assert_eq!(
            [
                discovered.version,
                approved.version,
                erasing.version,
                erased.version
            ],
            [3; 4]
        );
    }

    /// Approves a machine with these disks and returns the serial number of the selected one.
    fn selected_disk(disks: &[Disk], serial: Option<&str>) -> Result<String, TransitionError> {
        let discovered = MetalRecord::new(facts(disks), 1);
        match discovered
            .approve(&mac(), &approval(serial), &Roles::default())?
            .stage
        {
            Stage::Approved(plan) => Ok(plan.disk),
            stage => panic!("{stage:?}"),
        }
    }

    #[test]
    fn the_disk_must_be_named_if_several_are_usable() {
        let a = blank_disk("A", 100);
        let b = blank_disk("B", 100);
        let small = blank_disk("S", 1);
        let no_serial = blank_disk("", 100);
        assert_eq!(
            selected_disk(&[a.clone(), small.clone(), no_serial.clone()], ANY_DISK),
            Ok("A".into())
        );
        assert_eq!(selected_disk(&[a.clone(), b.clone()], Some("B")), Ok("B".into()));
        assert!(matches!(
            selected_disk(&[a.clone(), b], ANY_DISK),
            Err(TransitionError::SeveralDisks(_))
        ));
        assert_eq!(
            selected_disk(&[small.clone(), no_serial], ANY_DISK),
            Err(TransitionError::NoDisk)
        );
        // A disk that is too small, one that does not exist, and an empty serial number.
        for unusable in ["S", "X", ""] {
            assert!(matches!(
                selected_disk(&[a.clone(), small.clone()], Some(unusable)),
                Err(TransitionError::UnknownDisk { .. })
            ));
        }
    }

    #[test]
    fn a_waiting_machine_changes_its_record_once_a_minute() {
        let disks = [blank_disk("A", 100)];
        let discovered = waiting_record(&disks);
        let (after_59_s, _) = discovered.register(DIGEST, facts(&disks), 60);
        assert_eq!(after_59_s, discovered);
        let (after_60_s, _) = discovered.register(DIGEST, facts(&disks), 61);
        assert_ne!(after_60_s, discovered);
    }

    #[test]
    fn version_1_records_round_trip() {
        let text = r#"{"v":1,"facts":{"model":"m","serial":"","firmware":"bios","cpus":1,"memory_bytes":2,"disks":[]},"stage":{"approved":{"node":"node07","disk":"A","wipe":false,"begun":false}},"seen_s":5}"#;
        let record: MetalRecord = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }
}
