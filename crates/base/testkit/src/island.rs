//! A loopback and a table of mounts of a test's own, where the wires between its processes can be cut and their disks filled, while
//! the test itself reaches all of them. Processes are told apart by the Unix group that they run in.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use crate::netns::{NetnsError, available, tool};

const NONE: Option<&str> = None;

/// The namespaces of the thread that [`Island::run`] makes, and of all threads and processes that this one starts.
#[derive(Debug)]
pub struct Island(());

impl Island {
    /// Runs a test on an island, which is gone with the last of its processes. Where there can be none (it takes root, `ip` and `nft`),
    /// the test runs without, and a line says what is skipped.
    pub fn run(test: impl FnOnce(Option<&Island>) + Send) -> io::Result<()> {
        let enter = || {
            if !available() {
                io::Write::write_all(
                    &mut io::stdout(),
                    b"\nSKIPPED: not supported on this machine: partitions and full disks need root, iproute2 and nftables\n",
                )?;
                test(None);
                return Ok(());
            }
            unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
            mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
            tool(&["ip", "link", "set", "lo", "up"]).map_err(io::Error::other)?;
            let chain =
                "add table inet island; add chain inet island cut { type filter hook output priority 0; }";
            tool(&["nft", chain]).map_err(io::Error::other)?;
            test(Some(&Island(())));
            Ok(())
        };
        std::thread::scope(|scope| scope.spawn(enter).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Drops what the processes of a group send to a port, until [`Island::heal`]. Connections in the other direction go on.
    pub fn cut(&self, group: u32, port: u16) -> Result<(), NetnsError> {
        tool(&[
            "nft",
            &format!("add rule inet island cut meta skgid {group} tcp dport {port} counter drop"),
        ])
        .map(drop)
    }

    /// Lets everything through again; returns how many packets were dropped.
    pub fn heal(&self) -> Result<u64, NetnsError> {
        let rules = tool(&["nft", "list chain inet island cut"])?;
        tool(&["nft", "flush chain inet island cut"])?;
        let counters = rules.split("packets ").skip(1);
        Ok(counters
            .filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok())
            .sum())
    }

    /// Puts an empty disk of `mib` mebibytes, in memory, at a folder.
    pub fn disk(&self, folder: &Path, mib: u32) -> io::Result<Disk> {
        let size = format!("size={mib}m");
        mount(
            Some("tmpfs"),
            folder,
            Some("tmpfs"),
            MsFlags::empty(),
            Some(size.as_str()),
        )?;
        Ok(Disk {
            folder: folder.into(),
            mib,
        })
    }
}

/// A small disk; gone when dropped.
#[derive(Debug)]
pub struct Disk {
    folder: PathBuf,
    mib: u32,
}

impl Disk {
    /// Takes all room that is left, for as long as the file is open.
    pub fn fill(&self) -> io::Result<std::fs::File> {
        let mut ballast = tempfile::tempfile_in(&self.folder)?;
        match io::copy(&mut io::repeat(0).take(u64::from(self.mib) << 20), &mut ballast) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            _ => Ok(ballast),
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Else it goes with the island.
        let _ = umount2(&self.folder, MntFlags::MNT_DETACH);
    }
}
