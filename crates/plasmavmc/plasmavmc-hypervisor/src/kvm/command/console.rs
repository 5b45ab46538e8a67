//! The serial console and the QMP monitor.

use super::builder::{Launch, escape};
use crate::HypervisorError;
use crate::kvm::names::{CONSOLE, MONITOR};
use crate::kvm::sandbox::Access;
use crate::serial::CONSOLE_LOG;

pub(super) fn add(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    // `logappend` opens the log in append mode, so that another process can truncate it while QEMU writes.
    let log = escape(&launch.grant_file(&launch.vm_dir.join(CONSOLE_LOG), Access::Create)?);
    let console = format!("socket,id=console,path={CONSOLE},server=on,wait=off,logfile={log},logappend=on");
    launch.add(&["-chardev", &console, "-serial", "chardev:console"]);
    let monitor = format!("socket,id=monitor,path={MONITOR},server=on,wait=off");
    launch.add(&["-chardev", &monitor, "-mon", "chardev=monitor,mode=control"]);
    Ok(())
}
