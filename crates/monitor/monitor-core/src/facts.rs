//! Raw observations of the cluster, before any diagnosis. Nodes exchange [`NodeFacts`] as JSON, so fields may
//! be added but never removed.
//!
//! Chainfire is the cluster's metadata store, FlareDB its database, Aegis its identity service, FlashDNS its
//! DNS server and PlasmaVMC its VM control plane. A *restore drill* is a trial copy of a cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The cluster as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ClusterFacts {
    /// The node that gathered the facts.
    pub observer: String,
    /// The observer's clock, in milliseconds since 1970.
    pub now_ms: u64,
    /// Whether only the observer was queried. If so, no conclusions are drawn from missing facts.
    pub local_only: bool,
    /// All machines, including the observer.
    pub machines: Vec<Machine>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Machine {
    pub name: String,
    /// IP address; empty in a single-machine cluster.
    pub address: String,
    pub roles: Vec<String>,
    pub contact: Contact,
}

/// The result of requesting a machine's facts.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Contact {
    Reported {
        facts: Box<NodeFacts>,
        /// A conservative estimate of how far the machine's clock is ahead of the observer's. See
        /// [`clock_offset_ms()`].
        clock_offset_ms: i64,
    },
    /// The machine's services are listening, but its monitor does not respond. Holds the error.
    Unmonitored(String),
    /// The machine does not respond at all. Holds the error.
    Unreachable(String),
}

/// A deleted project that still owns resources.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StrandedProject {
    pub id: String,
    /// The project's name before the deletion.
    pub name: String,
    /// A human-readable summary of the remaining resources.
    pub resources: String,
}

/// The facts that a machine reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeFacts {
    /// The node's clock when gathering started, in milliseconds since 1970.
    pub started_ms: u64,
    /// The node's clock when gathering finished.
    pub finished_ms: u64,
    /// Whether no interface has the node's address.
    pub address_missing: bool,
    /// Whether the cluster is a restore drill.
    pub drill: bool,
    /// The host of the token issuer, if that is a machine's own IP address.
    pub issuer_address: Option<String>,
    /// Errors in the node spec and the configuration files.
    pub config_errors: Vec<String>,
    /// Stores and keys that the node once had and that are now missing.
    pub missing_data: Vec<MissingData>,
    /// Stores that are damaged, or that keep the files of an earlier repair.
    pub damaged_stores: Vec<DamagedStore>,
    /// The deleted projects that still own resources.
    pub stranded: Vec<StrandedProject>,
    /// The node's processes, in start order.
    pub processes: Vec<ProcessFacts>,
    pub certificates: Vec<CertificateFacts>,
    /// The file systems that hold the node's data.
    pub disks: Vec<DiskFacts>,
    /// Software RAID arrays that lack a disk.
    pub degraded_arrays: Vec<DegradedArray>,
    /// Absent on a node without a Chainfire member.
    pub chainfire: Option<ChainfireFacts>,
    /// Absent unless this node's placement driver is the leader.
    pub flaredb: Option<FlareDbFacts>,
    /// Absent unless this node's PlasmaVMC server responded.
    pub compute: Option<ComputeFacts>,
    /// Absent unless this node's Aegis responded.
    pub keys: Option<KeyFacts>,
    /// Absent unless this node's Aegis responded and supports feature levels.
    pub feature_level: Option<FeatureLevelFacts>,
    /// Absent unless this node's Kindling responded, and the last upgrade or OS update has failed.
    pub failed_rollout: Option<RolloutFailureFacts>,
    /// Absent unless this node runs the API proxy, and its spec has a floating address.
    pub api_address: Option<ApiAddressFacts>,
    /// Absent unless this node's FlashDNS responded.
    pub dns: Option<DnsFacts>,
    /// The LDAP directories that this node's Aegis cannot use, each with the reason. Absent unless Aegis
    /// responded.
    pub failing_directories: Option<Vec<(String, String)>>,
    /// The OAuth clients that need a new import, as pairs of realm and client ID.
    pub outdated_clients: Vec<(String, String)>,
    /// The notification targets whose last delivery failed, each with the reason.
    pub failing_targets: Vec<(String, String)>,
    /// Disk sync latencies of the node's Chainfire members and FlareDB stores.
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

/// Why an upgrade, a rollback or an OS update has stopped.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RolloutFailureFacts {
    pub message: String,
    pub hint: String,
}

/// A node's part in the API's floating address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiAddressFacts {
    pub address: String,
    pub is_held: bool,
    /// Why the node last failed to get or keep the address.
    pub problem: Option<String>,
}

/// Aegis's report on the progress of an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FeatureLevelFacts {
    /// The cluster's feature level.
    pub level: u32,
    /// The feature level of the reporting Aegis's build.
    pub newest: u32,
    /// The processes whose builds have a feature level below `newest`.
    pub outdated: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessFacts {
    pub role: String,
    pub health: ProcessHealth,
    /// The error at the end of the process's log, if the process is not running.
    pub last_error: Option<String>,
    /// One of the process's ports that another program listens on, if the process is not running.
    pub taken_port: Option<u16>,
    /// The `Hearth-Waiting-For` header of an API proxy that is not ready.
    pub waiting_for: Option<String>,
}

/// The health of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct ProcessHealth {
    /// The name of the process on its machine.
    pub name: String,
    /// Whether the process is running and ready.
    pub ready: bool,
    /// Process ID. Null if the process is not running.
    pub pid: Option<u32>,
    /// Seconds since the process started.
    pub uptime_s: Option<u64>,
    /// Resident memory.
    pub memory_bytes: Option<u64>,
    /// The version that the process reports.
    pub version: Option<String>,
    /// The ports of the process.
    pub ports: Vec<u16>,
    /// Why the process is not ready.
    pub detail: String,
}

/// What a certificate is used for, which also determines its issuer.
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

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateFacts {
    /// The name of the process, or `ca` or `public`.
    pub name: String,
    pub kind: CertificateKind,
    /// Start of the validity period, in seconds since 1970.
    pub not_before_s: u64,
    /// End of the validity period.
    pub not_after_s: u64,
    /// Why the certificate cannot be read.
    pub error: Option<String>,
}

/// Space and inode usage of a file system.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskFacts {
    /// A Hearth directory on this file system.
    pub path: String,
    pub size_bytes: u64,
    pub available_bytes: u64,
    pub out_of_inodes: bool,
}

/// A store or a key that is missing from a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingData {
    /// The process that cannot start without the store. Empty for a key.
    pub process: String,
    /// What is missing.
    pub cause: String,
    /// How to recover.
    pub fix: String,
}

/// Present or past damage in the files of a Chainfire member or a FlareDB store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DamagedStore {
    pub process: String,
    /// The store works again, and only the files that it has set aside are left.
    pub is_repaired: bool,
    pub cause: String,
    pub fix: String,
}

/// A software RAID array that lacks a disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DegradedArray {
    /// The array's device, such as `/dev/md0`.
    pub device: String,
    /// Number of member disks that are absent, have failed or are being rebuilt.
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
    /// The members that Chainfire lists. Without a quorum, only this node's members.
    pub members: Vec<MemberFacts>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberFacts {
    /// The member's name, which is also the name of its process.
    pub name: String,
    pub responding: bool,
    /// Whether the member is a non-voting learner.
    pub learner: bool,
    /// The member's alarms and other errors.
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
    pub regions: u64,
    /// Number of regions that no live store leads.
    pub leaderless_regions: u64,
    /// Number of regions with too few voting replicas.
    pub under_replicated_regions: u64,
    /// The stores that have sent no recent heartbeat.
    pub down_stores: Vec<String>,
    /// Number of databases that are newer than a restored backup.
    pub orphans: u64,
}

/// The report of a PlasmaVMC server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ComputeFacts {
    /// The schedulable nodes whose agent has no session.
    pub disconnected_nodes: Vec<String>,
    /// The cordoned nodes that are down and have VMs or volumes.
    pub abandoned_nodes: Vec<AbandonedNode>,
    /// The removals of nodes that are in progress or have failed.
    pub removals: Vec<RemovalFacts>,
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
    /// The disks, replicas and cached images that are damaged, but do not count as missing.
    pub damaged_copies: Vec<DamagedCopy>,
    /// The VMs whose replica is overdue.
    pub lagging_replicas: Vec<FailedVm>,
    /// Disks that HA restarts have moved to the trash, named after their VMs.
    pub superseded_disks: Vec<VolumeFacts>,
    /// The enabled backup schedules.
    pub backups: Vec<BackupFacts>,
    /// How long a VM or volume has existed without a cluster backup. Set only if cluster backups are not
    /// scheduled.
    pub unprotected_ms: Option<u64>,
    /// The latest failed job of each project and kind.
    pub failed_jobs: Vec<FailedJob>,
    /// The latest HA restart of each VM.
    pub ha_restarts: Vec<HaRestart>,
    /// The state of each backup target, as seen from this server.
    pub backup_targets: Vec<BackupTargetFacts>,
    /// The parts of backup targets that have damaged backups, or cannot be scrubbed.
    pub backup_integrity: Vec<BackupIntegrityFacts>,
    /// Number of VMs and volumes that are newer than a restored backup.
    pub orphans: u64,
}

/// A node that is down and cordoned, with what it has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AbandonedNode {
    pub node: String,
    /// Whether PlasmaVMC knows that the node was removed.
    pub removed: bool,
    /// Its VMs, as `PROJECT/NAME`.
    pub vms: Vec<String>,
    /// Its detached local volumes, as `PROJECT/NAME`.
    pub volumes: Vec<String>,
}

/// The removal of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemovalFacts {
    pub node: String,
    pub failed: bool,
    /// The error, or what the removal waits for.
    pub detail: String,
}

/// A volume or a VM's disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeFacts {
    pub id: String,
    /// `PROJECT/NAME`.
    pub name: String,
    /// The node that stores the volume. Absent for a shared volume.
    pub node: Option<String>,
}

/// A VM with a problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedVm {
    /// `PROJECT/NAME`.
    pub name: String,
    pub node: String,
    /// A description of the problem.
    pub reason: String,
}

/// A disk, replica or cached image in which a scrub or a guest has met damage.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DamagedCopy {
    /// `root`, `volume`, `replica` or `image`.
    pub kind: String,
    /// The VM or volume as `PROJECT/NAME`, or the image's SHA-256.
    pub name: String,
    pub node: String,
    pub detail: String,
    /// The affected VMs, as `PROJECT/NAME`.
    pub vms: Vec<String>,
}

/// The sync latency of a store's disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SyncLatency {
    /// The store's role.
    pub role: String,
    pub process: String,
    /// The store's directory, and its device if known.
    pub disk: String,
    /// The median of the latest syncs.
    pub latency_ms: u64,
}

/// The report of a FlashDNS server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DnsFacts {
    /// The secondary zones without data.
    pub unserved: Vec<ZoneProblem>,
    /// The secondary zones that have data but cannot be refreshed.
    pub stale: Vec<ZoneProblem>,
    /// One entry for each secondary that rejects a zone's NOTIFY.
    pub rejected_notifies: Vec<ZoneProblem>,
    /// One entry for each notified secondary that does not follow a zone.
    pub lagging_secondaries: Vec<ZoneProblem>,
    /// The zones with a KSK whose DS record is not yet in the parent zone. `detail` holds the key tag.
    pub awaiting_ds: Vec<ZoneProblem>,
    /// The interfaces that are configured for AF_XDP.
    pub xdp: Vec<XdpInterface>,
}

impl DnsFacts {
    /// Describes which path serves UDP on each interface. Empty if only the sockets are configured.
    #[must_use]
    pub fn udp_paths(&self) -> String {
        let describe = |status: &XdpInterface| {
            let XdpInterface {
                interface,
                mode,
                queues,
                ..
            } = status;
            match status.problem {
                Some(_) => format!("{interface}: sockets"),
                None => format!("{interface}: AF_XDP ({mode}, queues: {queues})"),
            }
        };
        let paths: Vec<String> = self.xdp.iter().map(describe).collect();
        paths.join(", ")
    }
}

/// The path that serves UDP on one interface.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct XdpInterface {
    pub interface: String,
    /// `native` or `generic`.
    pub mode: String,
    pub queues: usize,
    /// Why the sockets serve in place of AF_XDP.
    pub problem: Option<String>,
}

/// A zone with a problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneProblem {
    pub zone: String,
    /// Empty for a cluster-level zone.
    pub project: String,
    pub detail: String,
}

/// A job that has failed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedJob {
    /// When the job failed, in milliseconds since 1970.
    pub at_ms: u64,
    /// Empty for a cluster-level job.
    pub project: String,
    /// The kind of job, such as `restore`.
    pub kind: String,
    /// The operation ID.
    pub operation: String,
    /// The name of the resource that the job worked on.
    pub subject: String,
    pub error: String,
}

/// A named storage pool of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolFacts {
    pub name: String,
    /// The size of the pool's file system.
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// Why the pool cannot be used. Empty if it is usable.
    pub error: String,
    /// Whether the pool is mounted but refuses writes.
    pub has_failed: bool,
}

/// The restart of an HA VM on another node after its node was lost.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HaRestart {
    /// Time of the restart, in milliseconds since 1970.
    pub at_ms: u64,
    pub project: String,
    pub vm: String,
    /// The lost node.
    pub from: String,
    /// The VM's new node.
    pub to: String,
    /// The age of the replica that the VM was started from, if any.
    pub replica_age_s: Option<u64>,
    /// Whether a user has since stopped or deleted the VM.
    pub stopped: bool,
    /// Whether the VM is running now.
    pub running: bool,
}

/// The state of a backup target.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupTargetFacts {
    pub name: String,
    /// Set if the repository is missing. Describes what was found in its place.
    pub missing: Option<String>,
    /// Why the target's location cannot be read.
    pub unreachable: Option<String>,
    /// Why the target's directory is not durable storage.
    pub volatility: Option<String>,
}

/// The integrity of the backups that one project, or the cluster itself, has on one target.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupIntegrityFacts {
    pub target: String,
    /// Empty for cluster backups, and for a project that this cluster does not have.
    pub project: String,
    /// Whether these are cluster backups.
    pub is_cluster: bool,
    pub damaged_backups: u64,
    /// Some of the VMs and databases that have a damaged backup.
    pub sources: Vec<String>,
    /// Why the backups cannot be scrubbed.
    pub error: Option<String>,
}

/// The state of a backup schedule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupFacts {
    /// `PROJECT/NAME`; empty for the schedule of cluster backups.
    pub name: String,
    /// When the oldest unfinished run was due, in milliseconds since 1970.
    pub due_ms: Option<u64>,
    /// When the next run is due. Used only while a run is in progress.
    #[serde(rename = "following_ms")]
    pub next_due_ms: Option<u64>,
    /// How late a run may be. `None` selects the default.
    pub grace_ms: Option<u64>,
    /// Whether a run is in progress.
    pub running: bool,
    /// Why the last run failed.
    pub error: Option<String>,
}

/// The report of a node agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentFacts {
    pub node: String,
    /// The IDs of the volumes whose file the agent can find.
    pub volumes: Vec<String>,
    /// Whether the shared directory is mounted.
    pub shared_mounted: bool,
    /// The IDs of the volumes that have an RBD image, if Ceph has responded.
    pub rbd_volumes: Option<Vec<String>>,
    /// Why the shared directory is not durable storage.
    pub shared_volatility: Option<String>,
    /// Why the layers of deleted snapshots cannot be merged, for each disk.
    pub blocked_merges: Vec<String>,
    /// Why the node does not offer a hypervisor that is configured, by its name.
    pub unavailable_hypervisors: BTreeMap<String, String>,
    pub pools: Vec<PoolFacts>,
    /// Host network problems that affect guest traffic.
    pub network: Vec<NetworkProblem>,
    /// Which other nodes the agent reaches in each guest network.
    pub network_probes: Vec<NetworkProbe>,
}

/// The result of a probe through one guest network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkProbe {
    /// The network's number.
    pub network: u16,
    /// The network's display name.
    pub name: String,
    /// The MAC address with which the node replies.
    pub mac: String,
    /// The MAC addresses of the other nodes that replied.
    #[serde(rename = "heard")]
    pub replies: Vec<String>,
    /// The replies to the previous probe, if the node was in the network at that time.
    #[serde(rename = "heard_before")]
    pub previous_replies: Option<Vec<String>>,
}

/// A problem with the host's network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkProblem {
    /// The project that caused the problem, if any.
    pub project: String,
    /// The name of the check that the problem belongs to.
    pub check: String,
    /// What is wrong.
    pub cause: String,
    /// How to fix the problem.
    pub fix: String,
}

/// The state of a fencing agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuardFacts {
    pub node: String,
    pub lease_held: bool,
    /// Whether the node was fenced.
    pub fenced: bool,
    /// Why the fencing agent has no lease.
    pub reason: String,
}

/// What an unauthenticated client can learn from an API address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointFacts {
    pub url: String,
    /// The response to `/readyz`, or why there was none.
    pub readiness: Result<Readiness, String>,
}

/// An API proxy's response to `/readyz`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readiness {
    /// False if the status was 503.
    pub ready: bool,
    /// The `Hearth-Waiting-For` header.
    pub waiting_for: Option<String>,
    /// The response body.
    pub text: String,
}

impl Readiness {
    /// Whether the proxy is waiting for `dependency`, which is a service name or `quorum`.
    #[must_use]
    pub fn waits_for(&self, dependency: &str) -> bool {
        match &self.waiting_for {
            Some(list) => list.split(',').any(|name| name == dependency),
            // Older proxies (up to commit 42771329) name their dependencies only in the body, and monitors of
            // that age forward only the body.
            None => self.text.contains(dependency),
        }
    }
}

impl Machine {
    /// Returns the machine's facts if it responded.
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
        self.machines
            .iter()
            .filter_map(|machine| machine.facts().map(|facts| (machine, facts)))
    }

    /// Whether `process` is known not to be ready or its machine is unreachable, in which case another
    /// finding already reports the cause. `process` may have the suffix `-NODE`.
    pub(crate) fn is_known_down(&self, process: &str) -> bool {
        self.machines.iter().any(|machine| {
            // `Some` if the suffix names this machine, which may know the process by the name without it.
            let local_name = process.strip_suffix(&format!("-{}", machine.name));
            match &machine.contact {
                Contact::Unreachable(_) => local_name.is_some(),
                Contact::Unmonitored(_) => false,
                Contact::Reported { facts, .. } => facts.processes.iter().any(|candidate| {
                    let name = candidate.health.name.as_str();
                    let is_match = name == process || Some(name) == local_name;
                    is_match && !candidate.health.ready
                }),
            }
        })
    }

    /// Whether a local problem prevents the observer from reaching the other machines.
    pub(crate) fn observer_is_isolated(&self) -> bool {
        let observer = self.reported().find(|(machine, _)| machine.name == self.observer);
        observer.is_some_and(|(_, facts)| facts.is_isolated())
    }
}

impl NodeFacts {
    pub(crate) const fn now_s(&self) -> u64 {
        self.finished_ms / 1000
    }

    pub(crate) fn is_stopped(&self) -> bool {
        !self.processes.is_empty() && self.processes.iter().all(|process| process.health.pid.is_none())
    }

    /// Whether the node is unable to reach others, because it lacks its address, or a valid CA or monitor
    /// certificate.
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

/// Estimates how far a remote clock is ahead of the local one.
///
/// `local` holds the start and end of a request, and `remote` the start and end of its handling. The remote
/// interval lies within the local one, which gives the offset a lower and an upper bound. The result is the
/// value in that range closest to zero, so a slow response is never mistaken for clock skew.
#[must_use]
pub fn clock_offset_ms(local: (u64, u64), remote: (u64, u64)) -> i64 {
    let difference = |remote: u64, local: u64| remote.cast_signed().saturating_sub(local.cast_signed());
    let (local_start, local_end) = local;
    let (remote_start, remote_end) = remote;
    let upper_bound = difference(remote_start, local_start);
    let lower_bound = difference(remote_end, local_end);
    // Zero if the range contains it, and otherwise the bound that is nearer to zero.
    lower_bound.max(upper_bound.min(0))
}
