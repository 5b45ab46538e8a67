//! Runs virtual machines on this host. The crate has one [`Hypervisor`] trait, a registry, and two backends:
//! QEMU (over QMP) and Firecracker (over its API socket).
//!
//! It does not know about the control plane, placement, the meaning of epochs (it only stores and returns
//! them), image downloads, or how a tap device is set up. The caller provides files and a configured network
//! device, and the crate starts a process with them. Throughout the crate, a *machine* is a VM, and its
//! *owner* is the process that manages it, normally the node agent.
//!
//! Entry points: [`HypervisorRegistry::open`], [`Hypervisor`], [`Machine`]; the backends [`KvmBackend`] and
//! [`FirecrackerBackend`]; [`kvm::probe::decide`] to choose QEMU's accelerator.
//!
//! To add a backend, add a module here and an entry in `registry.rs`. No code outside this crate knows the
//! backends by name.
//!
//! Invariants:
//! * An *intent record*, a file that describes the start, is synced to disk before a process is spawned. A
//!   restarted owner can therefore find every process that this crate started.
//! * A process is identified by its pid, its start time and the host's boot ID. Nothing is ever killed by
//!   name.
//! * Machines are detached: they outlive the process that started them.
//! * A base image is only ever opened for reading; guests write to their own overlay.
//! * The accelerator and every optional host feature are probed and reported; there is no silent fallback.

mod accelerator;
mod boot;
mod disk_spec;
mod error;
pub mod export;
#[cfg(feature = "fake")]
pub mod fake;
mod files;
pub mod firecracker;
mod guest_agent;
mod guest_probe;
mod hardware;
mod host_info;
mod hypervisor;
mod intent;
pub mod kvm;
mod live_disks;
mod machine_dirs;
mod machine_user;
mod microvm;
mod movable;
mod nic_spec;
#[cfg(test)]
mod power_cut_tests;
mod process;
mod qemu_errors;
pub mod rbd;
mod registry;
mod serial;
mod size;
pub mod space;
mod spec;
#[expect(unsafe_code, reason = "ioctls of the tun driver")]
pub mod tap;

pub use accelerator::{Accelerator, AcceleratorKind, AcceleratorPreference};
pub use boot::DirectBoot;
pub use disk_spec::{DiskId, DiskSpec, ImageFormat};
pub use error::HypervisorError;
pub use firecracker::FirecrackerBackend;
pub use guest_agent::{ExecOutput, ExecSpec, GuestAgent, GuestAgentError, GuestInterface, GuestOs};
pub use guest_probe::{AgentChannel, BootProgress, DiskCounters, GuestProbe};
pub use hardware::{
    BootDevice, BootEntry, DiskBus, DiskLimits, Firmware, Hardware, MAX_CDROMS, Medium, PcieNic,
};
pub use host_info::{HostFeature, HostInfo, Platform, RunningPlatform};
pub use hypervisor::{
    AdoptOutcome, Capabilities, DiskFault, Hypervisor, IncomingMigration, Inventory, Machine, MachineInfo,
    MigrationProgress, MigrationSpec, RunState,
};
pub use intent::ExitReason;
pub use kvm::KvmBackend;
pub use microvm::{ContainerSpec, MicroVmSpec, has_init};
pub use movable::{MovableMachine, movable_machines};
pub use nic_spec::{Forward, NetBackend, NicDevice, NicId, NicModel, NicSpec, SecondaryNic};
pub use process::{ProcessIdentity, cpu_time_ms, host_boot_id};
pub use qemu_errors::QmpErrorKind;
pub use registry::{HostSettings, HypervisorRegistry};
pub use serial::ConsoleStream;
pub use size::{HotplugLimits, MachineSize};
pub use spec::{MachineId, MachineSpec, PluggedDisk, VolumeDisk};
