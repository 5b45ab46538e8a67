//! Runs virtual machines on this host: one trait, one registry, and the backends: QEMU over QMP, and
//! Firecracker over its API socket.
//!
//! What it deliberately does not know: the control plane, placement, epochs' meaning (it stores and
//! returns them), image downloads, how a tap device came to be. It is given files and a finished
//! network device and makes a process out of them.
//!
//! Entry points: [`HypervisorRegistry::open`], [`Hypervisor`], [`Machine`]; the backends [`KvmBackend`] and
//! [`FirecrackerBackend`]; [`kvm::probe::decide`] for QEMU's accelerator.
//!
//! A further backend is a module here and a line in `registry.rs`; nothing outside this crate knows
//! the backends by name.
//!
//! Invariants:
//! * An intent record is on disk, synced, before a process exists; so every process that this crate
//!   started can be found again by a later incarnation of its owner.
//! * A process is known by pid, start time and the host's boot id. Nothing is ever killed by name.
//! * Machines are detached: they survive the end of the process that started them.
//! * A base image is only ever opened for reading; guests write to their own overlay.
//! * The accelerator and every optional host feature are probed and reported; there is no silent fall-back.

mod boot;
mod error;
pub mod export;
#[cfg(feature = "fake")]
pub mod fake;
pub mod firecracker;
mod folders;
mod guest_agent;
mod guest_probe;
mod hardware;
mod host_info;
mod hypervisor;
mod intent;
pub mod kvm;
mod movable;
#[cfg(test)]
mod power_cut_tests;
mod process;
pub mod rbd;
mod registry;
mod serial;
mod size;
pub mod space;
mod spec;
#[expect(unsafe_code, reason = "ioctls of the tun driver")]
pub mod tap;

pub use boot::Boot;
pub use error::HypervisorError;
pub use firecracker::FirecrackerBackend;
pub use guest_agent::{ExecOutput, ExecSpec, GuestAgent, GuestAgentError, GuestInterface, GuestOs};
pub use guest_probe::{AgentChannel, BootProgress, DiskCounters, GuestProbe};
pub use hardware::{BootDevice, DiskBus, Firmware, Hardware, MAX_CDROMS, Medium, PcieNic};
pub use host_info::{HostFeature, HostInfo, Platform, RunningPlatform};
pub use hypervisor::{
    Adopted, Awaiting, Capabilities, Hypervisor, Inventory, Machine, MachineInfo, Passage, Portrait, RunState,
};
pub use intent::Ended;
pub use kvm::KvmBackend;
pub use kvm::probe::{Accelerator, AcceleratorKind, Preference};
pub use movable::{MovableMachine, movable_machines};
pub use process::{ProcessIdentity, cpu_time_ms, host_boot_id};
pub use registry::{Host, HypervisorRegistry};
pub use serial::ConsoleStream;
pub use size::{HotplugLimits, MachineSize};
pub use spec::{
    DiskId, DiskSpec, Forward, ImageFormat, MachineId, MachineSpec, NetBackend, NicId, NicSpec, PluggedDisk,
    SecondaryNic, VolumeDisk,
};
