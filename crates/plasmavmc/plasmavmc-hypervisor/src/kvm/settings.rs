//! The configuration table `[agent.hypervisors.kvm]`.

use std::num::NonZeroU64;
use std::path::PathBuf;

use serde::Deserialize;

use super::program::default_program;

/// Whether QEMU runs as its own user, in its own mount namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Confinement {
    /// QEMU is confined if the agent has the privileges for it.
    #[default]
    Auto,
    /// A guest does not start unless QEMU can be confined.
    Required,
    /// QEMU runs as the agent's user.
    Off,
}

/// The operator's settings for QEMU. Changes apply only to guests that start afterwards.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The QEMU program: an absolute path, or a name in `PATH`.
    pub program: String,
    /// Whether QEMU is confined.
    pub confinement: Confinement,
    /// The cgroup v2 directory that holds one cgroup per guest.
    pub cgroup: PathBuf,
    /// Each guest's bandwidth limit on the disk of the data directory. It applies to reads and writes
    /// separately.
    pub disk_bytes_per_second: Option<NonZeroU64>,
    /// Each guest's limit of operations per second on that disk, also for reads and writes separately.
    pub disk_iops: Option<NonZeroU64>,
    /// The host CPUs for pinned vCPUs, which get them in this order.
    pub pinned_cpus: Vec<usize>,
    /// Optional features that are not used even where they are available.
    pub disable: Vec<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            program: default_program().to_owned(),
            confinement: Confinement::Auto,
            cgroup: "/sys/fs/cgroup/hearth".into(),
            disk_bytes_per_second: None,
            disk_iops: None,
            pinned_cpus: Vec::new(),
            disable: Vec::new(),
        }
    }
}
