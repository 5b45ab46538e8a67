//! The table `[agent.hypervisors.kvm]`.

use std::num::NonZeroU64;
use std::path::PathBuf;

use serde::Deserialize;

/// Whether QEMU runs as its own user, in its own mount namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Confinement {
    /// Where the agent has the privileges for it.
    #[default]
    Auto,
    /// No guest starts without it.
    Required,
    /// QEMU runs as the agent's user.
    Off,
}

/// The operator's settings for QEMU. They apply to guests that start afterwards.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The QEMU program: an absolute path, or a name in `PATH`.
    pub program: String,
    /// Whether QEMU is confined.
    pub confinement: Confinement,
    /// The cgroup v2 directory that holds one cgroup per guest.
    pub cgroup: PathBuf,
    /// Each guest's limit for reads, and for writes, on the disk of the data directory.
    pub disk_bytes_per_second: Option<NonZeroU64>,
    /// The same in operations per second.
    pub disk_iops: Option<NonZeroU64>,
    /// Optional features that are not used even where they are available.
    pub disable: Vec<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            program: super::default_program().to_owned(),
            confinement: Confinement::Auto,
            cgroup: "/sys/fs/cgroup/hearth".into(),
            disk_bytes_per_second: None,
            disk_iops: None,
            disable: Vec::new(),
        }
    }
}
