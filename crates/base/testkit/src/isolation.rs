//! Runs a test in private network and mount namespaces, where it can partition its processes from each other
//! and fill their disks. The test itself can still reach every process. Processes are distinguished by the
//! Unix group that they run in.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use crate::netns::{NetnsError, available, run_command};

/// An unused argument of `mount`, with the type that its generic parameters need.
const NONE: Option<&str> = None;

/// The network and mount namespaces of the thread that [`IsolatedNamespace::run`] spawns. Every thread and
/// process that this thread starts inherits them.
#[derive(Debug)]
pub struct IsolatedNamespace(());

impl IsolatedNamespace {
    /// Runs `test` in new namespaces, which disappear with their last process. This requires root, `ip` and
    /// `nft`; without them, a skip is reported and `test` is called with `None`.
    pub fn run(test: impl FnOnce(Option<&IsolatedNamespace>) + Send) -> io::Result<()> {
        let run_in_namespace = || {
            if !available() {
                io::Write::write_all(
                    &mut io::stdout(),
                    b"\nSKIPPED: not supported on this machine: partitions and full disks need root, iproute2 and nftables\n",
                )?;
                test(None);
                return Ok(());
            }
            unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
            // Keep the test's mounts from propagating to the host.
            mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
            run_command(&["ip", "link", "set", "lo", "up"]).map_err(io::Error::other)?;
            // Create the empty chain `cut` for outgoing packets, to which `Self::cut` adds its rules.
            let chain =
                "add table inet island; add chain inet island cut { type filter hook output priority 0; }";
            run_command(&["nft", chain]).map_err(io::Error::other)?;
            test(Some(&IsolatedNamespace(())));
            Ok(())
        };
        // `unshare` affects only the calling thread, so a new thread leaves the caller's namespaces alone.
        std::thread::scope(|scope| scope.spawn(run_in_namespace).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Drops the packets that processes in the Unix group `group` send to the TCP `port`, until
    /// [`IsolatedNamespace::heal`] is called. Connections in the other direction are not affected.
    pub fn cut(&self, group: u32, port: u16) -> Result<(), NetnsError> {
        let rule = format!("add rule inet island cut meta skgid {group} tcp dport {port} counter drop");
        run_command(&["nft", &rule])?;
        Ok(())
    }

    /// Removes all partitions and returns the number of packets that were dropped.
    pub fn heal(&self) -> Result<u64, NetnsError> {
        let rules = run_command(&["nft", "list chain inet island cut"])?;
        run_command(&["nft", "flush chain inet island cut"])?;
        // Each rule is listed as `... counter packets 12 bytes 720 drop`.
        let mut dropped_packets = 0;
        for after_label in rules.split("packets ").skip(1) {
            let count = after_label.split(' ').next().unwrap_or_default();
            dropped_packets += count.parse::<u64>().unwrap_or(0);
        }
        Ok(dropped_packets)
    }

    /// Mounts an empty in-memory file system of `mib` MiB at `mount_point`.
    pub fn mount_disk(&self, mount_point: &Path, mib: u32) -> io::Result<Disk> {
        let size = format!("size={mib}m");
        mount(
            Some("tmpfs"),
            mount_point,
            Some("tmpfs"),
            MsFlags::empty(),
            Some(size.as_str()),
        )?;
        Ok(Disk {
            mount_point: mount_point.into(),
            mib,
        })
    }
}

/// A small tmpfs that is unmounted on drop.
#[derive(Debug)]
pub struct Disk {
    mount_point: PathBuf,
    mib: u32,
}

impl Disk {
    /// Fills all remaining space. The space is freed when the returned file is closed.
    pub fn fill(&self) -> io::Result<std::fs::File> {
        let mut filler = tempfile::tempfile_in(&self.mount_point)?;
        // Writing as much as the whole disk holds is expected to end with `StorageFull`.
        let mut zeros = io::repeat(0).take(u64::from(self.mib) << 20);
        match io::copy(&mut zeros, &mut filler) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            _ => Ok(filler),
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // If this fails, the mount disappears with the namespace.
        let _ = umount2(&self.mount_point, MntFlags::MNT_DETACH);
    }
}
