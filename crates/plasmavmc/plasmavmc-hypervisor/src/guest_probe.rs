//! What the host can see of a guest without its cooperation.

use std::path::PathBuf;

/// The state of the guest agent channel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum AgentChannel {
    /// The VM has none: its hypervisor has no such device, or an older build started it.
    #[default]
    Absent,
    /// No program in the guest has it open.
    Closed,
    /// A program in the guest has it open. The path is for [`crate::GuestAgent::new`].
    Open(PathBuf),
}

/// How far the firmware got.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BootProgress {
    /// The firmware was not observed.
    #[default]
    Unknown,
    /// The firmware is still looking for something to boot.
    Firmware,
    /// The firmware has started a boot loader.
    Started,
    /// The firmware has given up, for this reason.
    Failed(&'static str),
}

/// I/O of all disks since the hypervisor process started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Read requests.
    pub reads: u64,
    /// Write requests.
    pub writes: u64,
}

/// One observation of a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuestProbe {
    /// Its vCPUs are running.
    pub running: bool,
    /// How often this handle has resumed it. Each time, the guest's clock has fallen behind.
    pub resumes: u64,
    /// The guest agent channel.
    pub channel: AgentChannel,
    /// How far the firmware got.
    pub boot: BootProgress,
    /// Disk I/O, if the hypervisor counts it.
    pub disks: Option<DiskCounters>,
}
