//! The fixed names of a QEMU guest's files, sockets and root block node.

/// File names in a VM's directory.
pub(crate) const DISK: &str = "disk.qcow2";
pub(crate) const RESCUE_DISK: &str = "rescue.qcow2";
pub(crate) const PID: &str = "qemu.pid";
pub(crate) const MONITOR: &str = "qmp.sock";
pub(crate) const CONSOLE: &str = "console.sock";
pub(crate) const SCREEN: &str = "vnc.sock";
/// The name of the root disk's block node.
pub(super) const ROOT: &str = "root";

/// The file that receives QEMU's stderr, which explains a failed start.
pub(super) const STDERR_FILE: &str = "qemu.log";
