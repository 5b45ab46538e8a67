//! What the host can observe about a guest without the guest's cooperation.

use std::path::PathBuf;

/// The state of the guest agent channel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum AgentChannel {
    /// The VM has no channel, because its hypervisor lacks the device or an older build started it.
    #[default]
    Absent,
    /// No program in the guest has opened the channel.
    Closed,
    /// A program in the guest has opened the channel. Pass the path to [`crate::GuestAgent::new`].
    Open(PathBuf),
}

/// The progress of the guest's firmware.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BootProgress {
    /// The firmware was not observed.
    #[default]
    Unknown,
    /// The firmware is still looking for something to boot.
    Firmware,
    /// The firmware has started a boot loader.
    Started,
    /// The firmware failed to boot, for the given reason.
    Failed(&'static str),
}

/// I/O totals over all disks since the hypervisor process started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskCounters {
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Number of read requests.
    pub reads: u64,
    /// Number of write requests.
    pub writes: u64,
}

/// One observation of a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuestProbe {
    /// Whether the guest's vCPUs are running.
    pub running: bool,
    /// How often this handle has resumed the guest. After each resume, the guest's clock is behind.
    pub resumes: u64,
    pub channel: AgentChannel,
    pub boot: BootProgress,
    /// Disk I/O, if the hypervisor counts it.
    pub disks: Option<DiskCounters>,
    /// The memory that the guest says it uses, without its caches.
    pub memory_used_bytes: Option<u64>,
}
