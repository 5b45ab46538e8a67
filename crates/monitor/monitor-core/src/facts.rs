//! What was observed, without judgement. Nodes exchange [`NodeFacts`] as JSON, so fields are only ever added.

use serde::{Deserialize, Serialize};

use crate::ProcessHealth;

/// The cluster as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ClusterFacts {
    /// The node that gathered them.
    pub observer: String,
    /// Its clock, in milliseconds since 1970.
    pub now_ms: u64,
    /// Whether only the observer was asked. Nothing is then concluded from what is absent.
    pub local_only: bool,
    /// All machines, including the observer.
    pub machines: Vec<Machine>,
}

/// A machine of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Machine {
    /// Node name.
    pub name: String,
    /// IP address; empty in a single-machine cluster.
    pub address: String,
    /// Its role sets.
    pub roles: Vec<String>,
    /// The result of asking it.
    pub contact: Contact,
}

/// The result of asking a machine for its facts.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Contact {
    /// It responded.
    Reported {
        /// What it reported.
        facts: Box<NodeFacts>,
        /// How far its clock is certainly ahead of the observer's.
        clock_offset_ms: i64,
    },
    /// Its services listen, but its monitor does not respond, for this reason.
    Unmonitored(String),
    /// It does not respond, for this reason.
    Unreachable(String),
}

/// A deleted project that still owns resources.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StrandedProject {
    /// Its ID.
    pub id: String,
    /// The name that it had.
    pub name: String,
    /// What it owns, in words.
    pub resources: String,
}

/// What a machine observes of itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeFacts {
    /// Its clock when it began to gather them, in milliseconds since 1970.
    pub started_ms: u64,
    /// Its clock when it had finished.
    pub finished_ms: u64,
    /// Whether no interface has the node's address.
    pub address_missing: bool,
    /// Whether its cluster is a restore drill.
    pub drill: bool,
    /// Why the node spec or a configuration file cannot be used.
    pub config_errors: Vec<String>,
    /// The stores and keys that it once had.
    pub missing_data: Vec<MissingData>,
    /// The deleted projects that still own resources.
    pub stranded: Vec<StrandedProject>,
    /// Its processes, in start order.
    pub processes: Vec<ProcessFacts>,
    /// Its certificates.
    pub certificates: Vec<CertificateFacts>,
    /// The file systems with its data.
    pub disks: Vec<DiskFacts>,
    /// Its software RAID arrays that lack a disk.
    pub degraded_arrays: Vec<DegradedArray>,
    /// Absent on a node without a Chainfire member.
    pub chainfire: Option<ChainfireFacts>,
    /// Absent unless its placement driver is the leader.
    pub flaredb: Option<FlareDbFacts>,
    /// Absent unless its PlasmaVMC server responded.
    pub compute: Option<ComputeFacts>,
    /// Absent unless its Aegis responded.
    pub keys: Option<KeyFacts>,
    /// Absent unless its Aegis responded and knows feature levels.
    pub feature_level: Option<FeatureLevelFacts>,
    /// Absent unless its FlashDNS responded.
    pub dns: Option<DnsFacts>,
    /// The LDAP directories that its Aegis cannot use, each with the reason. Absent unless Aegis responded.
    pub failing_directories: Option<Vec<(String, String)>>,
    /// The notification targets whose last delivery failed, each with the reason.
    pub failing_targets: Vec<(String, String)>,
    /// The disks of its Chainfire members and FlareDB stores.
    pub sync_latencies: Vec<SyncLatency>,
    /// The agents that responded.
    pub agents: Vec<AgentFacts>,
    /// The fencing agents that responded.
    pub guards: Vec<GuardFacts>,
    /// The roles that are ready but did not report their facts, each with the reason.
    pub failed_probes: Vec<(String, String)>,
}

/// Aegis's report on the rotation of the cluster's keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyFacts {
    /// The current step, or `idle`.
    pub phase: String,
    /// The machines or processes that the step waits for.
    pub waiting_for: Vec<String>,
    /// The removed control-plane machines whose copies of the keys are still valid.
    pub exposed_to: Vec<String>,
}

/// Aegis's report on the progress of an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FeatureLevelFacts {
    /// The cluster's feature level.
    pub level: u32,
    /// The level of that Aegis's build.
    pub newest: u32,
    /// The processes whose builds have a lower level than that.
    pub outdated: Vec<String>,
}

/// One process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessFacts {
    /// Its role.
    pub role: String,
    /// Its state.
    pub health: ProcessHealth,
    /// If it does not run: the error that ends its log.
    pub last_error: Option<String>,
    /// If it does not run: one of its ports on which something else listens.
    pub taken_port: Option<u16>,
    /// Of an API proxy that is not ready: its header `Hearth-Waiting-For`.
    pub waiting_for: Option<String>,
}

/// Who issues a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateKind {
    /// The cluster's CA certificate.
    Ca,
    /// The operator's own certificate for the public name.
    Public,
    /// A process's certificate, from the cluster's CA.
    #[default]
    #[serde(other)]
    Process,
}

/// One certificate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateFacts {
    /// The process, `ca` or `public`.
    pub name: String,
    /// Who issues it.
    pub kind: CertificateKind,
    /// Start of its validity, in seconds since 1970.
    pub not_before_s: u64,
    /// End of its validity.
    pub not_after_s: u64,
    /// Why it cannot be read.
    pub error: Option<String>,
}

/// One file system.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskFacts {
    /// A directory of Hearth's on it.
    pub path: String,
    /// Its size.
    pub size_bytes: u64,
    /// Its free space.
    pub available_bytes: u64,
    /// Whether it has no inode left.
    pub out_of_inodes: bool,
}

/// A store or a key that is gone from a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingData {
    /// The process that waits for it; empty for a key.
    pub process: String,
    /// What is gone.
    pub cause: String,
    /// What to do.
    pub fix: String,
}

/// A software RAID array that lacks a disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DegradedArray {
    /// Its device, such as `/dev/md0`.
    pub device: String,
    /// How many of its disks are absent, have failed or are being rebuilt.
    pub missing_disks: u32,
    /// Whether a replacement is being rebuilt.
    pub rebuilding: bool,
}

/// Chainfire as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChainfireFacts {
    /// Whether a majority confirmed a read.
    pub quorum: bool,
    /// The members that Chainfire lists; without a quorum, this node's.
    pub members: Vec<MemberFacts>,
}

/// One Chainfire member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberFacts {
    /// Its name, which is also that of its process.
    pub name: String,
    /// Whether it responded.
    pub responding: bool,
    /// Whether it has no vote.
    pub learner: bool,
    /// Its alarms and other errors.
    pub errors: Vec<String>,
    /// The bytes that count against the quota.
    pub used_bytes: u64,
    /// The quota; 0 if unknown.
    pub quota_bytes: u64,
}

/// FlareDB as its leading placement driver sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlareDbFacts {
    /// Number of regions.
    pub regions: u64,
    /// Those that no live store leads.
    pub leaderless_regions: u64,
    /// Those with too few voting replicas.
    pub under_replicated_regions: u64,
    /// The stores that have sent no recent heartbeat.
    pub down_stores: Vec<String>,
    /// Databases that are newer than a restored backup.
    pub orphans: u64,
}

/// What a PlasmaVMC server knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ComputeFacts {
    /// The schedulable nodes whose agent has no session.
    pub disconnected_nodes: Vec<String>,
    /// The images whose file this server lacks.
    pub missing_images: Vec<String>,
    /// The volumes that must have a file.
    pub volumes: Vec<VolumeFacts>,
    /// The VMs that should run but have failed.
    pub failed_vms: Vec<FailedVm>,
    /// The volumes that must have an RBD image.
    pub rbd_volumes: Vec<VolumeFacts>,
    /// One entry for each missing disk of a VM.
    pub missing_disks: Vec<FailedVm>,
    /// The HA VMs of unreachable nodes that are not restarted elsewhere, because they would lose data.
    pub waiting_vms: Vec<FailedVm>,
    /// The VMs whose replica is overdue.
    pub lagging_replicas: Vec<FailedVm>,
    /// The trash items that HA restarts have left, named after their VMs.
    pub superseded_disks: Vec<VolumeFacts>,
    /// The enabled backup schedules.
    pub backups: Vec<BackupFacts>,
    /// Without a schedule of the cluster: for how long a VM or volume has existed without a cluster backup.
    pub unprotected_ms: Option<u64>,
    /// The latest failed job of each project and kind.
    pub failed_jobs: Vec<FailedJob>,
    /// The latest HA restart of each VM.
    pub ha_restarts: Vec<HaRestart>,
    /// The backup targets, as this server finds them.
    pub backup_targets: Vec<BackupTargetFacts>,
    /// VMs and volumes that are newer than a restored backup.
    pub orphans: u64,
}

/// A volume or disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeFacts {
    /// Its ID.
    pub id: String,
    /// `PROJECT/NAME`.
    pub name: String,
    /// The node that stores it. Absent for a shared volume.
    pub node: Option<String>,
}

/// A VM with a problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedVm {
    /// `PROJECT/NAME`.
    pub name: String,
    /// Its node.
    pub node: String,
    /// What its agent reported.
    pub reason: String,
}

/// How long a store's disk takes for a sync.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SyncLatency {
    /// The store's role.
    pub role: String,
    /// Its process.
    pub process: String,
    /// Its directory, and the device if that is known.
    pub disk: String,
    /// The median of the latest syncs.
    pub latency_ms: u64,
}

/// What a FlashDNS server knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DnsFacts {
    /// The secondary zones without data.
    pub unserved: Vec<ZoneProblem>,
    /// Those with data that cannot be refreshed.
    pub stale: Vec<ZoneProblem>,
    /// One entry for each secondary that rejects a zone's NOTIFY.
    pub rejected_notifies: Vec<ZoneProblem>,
    /// The zones with a KSK that waits for its DS; the detail is its tag.
    pub awaiting_ds: Vec<ZoneProblem>,
}

/// A zone with a problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneProblem {
    /// Its name.
    pub zone: String,
    /// Its project; empty for a zone of the cluster.
    pub project: String,
    /// What is wrong.
    pub detail: String,
}

/// A job that has failed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedJob {
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
    /// Its project; empty for a job of the cluster.
    pub project: String,
    /// Such as `restore`.
    pub kind: String,
    /// The ID of its operation.
    pub operation: String,
    /// The name of what it worked on.
    pub subject: String,
    /// Why it failed.
    pub error: String,
}

/// A named storage pool of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolFacts {
    /// Its name.
    pub name: String,
    /// The size of its file system.
    pub total_bytes: u64,
    /// What is free of it.
    pub free_bytes: u64,
    /// Why it cannot be used; empty if it can.
    pub error: String,
}

/// A VM that was taken from a lost node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HaRestart {
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
    /// Its project.
    pub project: String,
    /// Its name.
    pub vm: String,
    /// The lost node.
    pub from: String,
    /// Its new node.
    pub to: String,
    /// The age of the replica that it was started from.
    pub replica_age_s: Option<u64>,
    /// Whether a user has stopped or deleted it since.
    pub stopped: bool,
    /// Whether it runs now.
    pub running: bool,
}

/// A backup target.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupTargetFacts {
    /// Its name.
    pub name: String,
    /// What was found instead of its repository.
    pub missing: Option<String>,
    /// Why its location cannot be read.
    pub unreachable: Option<String>,
    /// Why its directory would lose its backups.
    pub volatility: Option<String>,
}

/// A backup schedule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupFacts {
    /// `PROJECT/NAME`; empty for the schedule of cluster backups.
    pub name: String,
    /// When the oldest run that has not ended was due, in milliseconds since 1970.
    pub due_ms: Option<u64>,
    /// If that run is under way: when the next one is due.
    pub following_ms: Option<u64>,
    /// How late a run may be, if not by the default.
    pub grace_ms: Option<u64>,
    /// Whether a run is under way.
    pub running: bool,
    /// Why the last run failed.
    pub error: Option<String>,
}

/// What an agent knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentFacts {
    /// Its node.
    pub node: String,
    /// The IDs of the volumes whose file it finds.
    pub volumes: Vec<String>,
    /// Whether the shared directory is mounted.
    pub shared_mounted: bool,
    /// The IDs of the volumes that have an RBD image, if Ceph has responded.
    pub rbd_volumes: Option<Vec<String>>,
    /// Why the shared directory would lose its volumes.
    pub shared_volatility: Option<String>,
    /// Why the layers of deleted snapshots cannot be merged, for each disk.
    pub blocked_merges: Vec<String>,
    /// Its named storage pools.
    pub pools: Vec<PoolFacts>,
    /// What on the host is in the way of guests' traffic.
    pub network: Vec<NetworkProblem>,
    /// Which other nodes it reaches in each network of its guests.
    pub network_probes: Vec<NetworkProbe>,
}

/// The result of a probe through one guest network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkProbe {
    /// The network's number.
    pub network: u16,
    /// The network, for people.
    pub name: String,
    /// The MAC address with which the node replies.
    pub mac: String,
    /// Those of the nodes that have replied.
    pub heard: Vec<String>,
    /// The same of its previous probe, if the node was in the network then.
    pub heard_before: Option<Vec<String>>,
}

/// A problem of the host's network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkProblem {
    /// The project that has caused it, if any.
    pub project: String,
    /// The name of a check.
    pub check: String,
    /// What is wrong.
    pub cause: String,
    /// What to do.
    pub fix: String,
}

/// The state of a fencing agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuardFacts {
    /// Its node.
    pub node: String,
    /// Whether it holds its lease.
    pub lease_held: bool,
    /// Whether the node was fenced.
    pub fenced: bool,
    /// Why it has no lease.
    pub reason: String,
}

/// What an API address tells a client that cannot authenticate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointFacts {
    /// The address.
    pub url: String,
    /// The response to `/readyz`, or why there was none.
    pub readiness: Result<Readiness, String>,
}

/// An API proxy's response to `/readyz`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readiness {
    /// False if its status is 503.
    pub ready: bool,
    /// Its header `Hearth-Waiting-For`.
    pub waiting_for: Option<String>,
    /// Its body.
    pub text: String,
}

impl Readiness {
    /// Whether the proxy waits for a service of this name, or for `quorum`.
    #[must_use]
    pub fn waits_for(&self, what: &str) -> bool {
        match &self.waiting_for {
            Some(list) => list.split(',').any(|name| name == what),
            // Proxies up to release 42771329 name them only in the text, and its monitors pass on only that.
            None => self.text.contains(what),
        }
    }
}

impl Machine {
    /// What it reported.
    #[must_use]
    pub fn facts(&self) -> Option<&NodeFacts> {
        match &self.contact {
            Contact::Reported { facts, .. } => Some(facts),
            Contact::Unmonitored(_) | Contact::Unreachable(_) => None,
        }
    }
}

impl ClusterFacts {
    /// The machines that responded, with their facts.
    pub fn reported(&self) -> impl Iterator<Item = (&Machine, &NodeFacts)> + Clone {
        let machines = self.machines.iter();
        machines.filter_map(|machine| Some((machine, machine.facts()?)))
    }

    /// Whether the observer cannot reach the others for a reason of its own.
    pub(crate) fn observer_is_isolated(&self) -> bool {
        let own = self.reported().find(|(machine, _)| machine.name == self.observer);
        own.is_some_and(|(_, facts)| facts.is_isolated())
    }
}

impl NodeFacts {
    pub(crate) const fn now_s(&self) -> u64 {
        self.finished_ms / 1000
    }

    pub(crate) fn is_stopped(&self) -> bool {
        !self.processes.is_empty() && self.processes.iter().all(|process| process.health.pid.is_none())
    }

    /// Without its address or a valid certificate for its monitor, a node reaches nothing.
    pub(crate) fn is_isolated(&self) -> bool {
        let is_needed = |certificate: &&CertificateFacts| {
            certificate.kind == CertificateKind::Ca || certificate.name.ends_with("monitor")
        };
        let mut needed = self.certificates.iter().filter(is_needed);
        self.address_missing || needed.any(|certificate| !certificate.is_valid(self.now_s()))
    }

    pub(crate) fn is_ready(&self, role: &str) -> bool {
        let mut processes = self.processes.iter();
        processes.any(|process| process.role == role && process.health.ready)
    }
}

impl CertificateFacts {
    pub(crate) fn is_valid(&self, now_s: u64) -> bool {
        self.error.is_none() && (self.not_before_s..=self.not_after_s).contains(&now_s)
    }
}

/// How far a remote clock is certainly ahead. The remote interval lies within the local one, which bounds the offset from
/// both sides; the bound nearer to zero is returned, so a slow response is never mistaken for a skew.
#[must_use]
pub fn clock_offset_ms(local: (u64, u64), remote: (u64, u64)) -> i64 {
    let difference = |remote: u64, local: u64| remote.cast_signed().saturating_sub(local.cast_signed());
    let most = difference(remote.0, local.0);
    let least = difference(remote.1, local.1);
    least.max(most.min(0))
}
