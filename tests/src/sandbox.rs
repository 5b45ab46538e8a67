//! Isolates one test in its own network and mount namespaces and temporary directory, and cleans up
//! afterwards.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};
use tempfile::TempDir;

use crate::Cmd;

/// A prerequisite of a test, in addition to root and namespaces.
#[derive(Debug, Clone, Copy)]
pub enum Requirement {
    /// A program in `PATH`, and the Debian package that provides it.
    Program(&'static str, &'static str),
}

/// The QEMU binary that runs guests.
pub(crate) const QEMU: Requirement = Requirement::Program("qemu-system-x86_64", "qemu-system-x86");

/// The namespaces that the calling thread has entered. Processes and threads that it starts inherit them.
#[derive(Debug)]
pub struct Sandbox {
    /// `None` only once `drop` has taken the directory to delete it.
    dir: Option<TempDir>,
    path: PathBuf,
    /// Inode number of the network namespace.
    netns_inode: u64,
}

impl Sandbox {
    /// Moves the calling thread into new network and mount namespaces, with `lo` up. Prints `SKIPPED:` with
    /// the reason and returns `None` if this host cannot run the test.
    pub fn enter(needs: &[Requirement]) -> Result<Option<Sandbox>> {
        if !enter_namespaces(needs) {
            return Ok(None);
        }
        let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(None::<&str>, "/", None::<&str>, private, None::<&str>)
            .context("cannot make the mounts private")?;
        // Hide the watchdog. Tests stop and kill the node agents that feed it, and that must not reset the
        // real host.
        if Path::new("/dev/watchdog").exists() {
            mount(
                Some("/dev/null"),
                "/dev/watchdog",
                None::<&str>,
                MsFlags::MS_BIND,
                None::<&str>,
            )
            .context("cannot hide the watchdog")?;
        }
        // With a private /dev/shm, shared memory that killed processes leave behind is freed with the
        // namespace. The mount is skipped if it would hide the workspace.
        if !crate::root().starts_with("/dev/shm") {
            let tmpfs = Some("tmpfs");
            mount(tmpfs, "/dev/shm", tmpfs, MsFlags::empty(), None::<&str>)
                .context("cannot mount /dev/shm")?;
        }
        // Note that /sys still shows the host's network, so no test may read interfaces from there.
        Cmd::new("ip").words("link set lo up").ok()?;

        // Keep the path short, because Unix socket paths are limited to 107 bytes.
        let mut dir = tempfile::Builder::new().prefix("hearth-").tempdir_in("/tmp")?;
        dir.disable_cleanup(std::env::var_os("HEARTH_TEST_KEEP").is_some());
        Ok(Some(Sandbox {
            path: dir.path().to_path_buf(),
            dir: Some(dir),
            netns_inode: netns_inode_of("thread-self").context("cannot see the new network namespace")?,
        }))
    }

    /// Returns the test's temporary directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Mounts a tmpfs of `bytes` at `path`, visible only to this test.
    pub fn mount_tmpfs(&self, path: &Path, bytes: u64) -> Result<()> {
        fs::create_dir_all(path)?;
        let size = format!("size={bytes}");
        mount(
            Some("tmpfs"),
            path,
            Some("tmpfs"),
            MsFlags::empty(),
            Some(size.as_str()),
        )
        .with_context(|| format!("cannot mount a small file system at {}", path.display()))
    }

    /// Returns the PID and command line of every running process that is in the sandbox's network namespace
    /// or has its directory on the command line. `nft` is omitted, because agents run it briefly every few
    /// seconds to check the guests' rules.
    #[must_use]
    pub fn processes(&self) -> Vec<(u32, String)> {
        let own_pid = std::process::id();
        let Ok(entries) = fs::read_dir("/proc") else {
            return vec![];
        };
        let pids = entries.filter_map(|e| e.ok()?.file_name().to_str()?.parse::<u32>().ok());
        let dir = self.path.to_string_lossy();
        let is_in_sandbox = |pid: u32, line: &str| {
            netns_inode_of(&pid.to_string()) == Some(self.netns_inode) || line.contains(&*dir)
        };
        pids.filter(|pid| *pid != own_pid && is_running(*pid))
            .filter_map(|pid| Some((pid, command_line(pid)?)))
            .filter(|(pid, line)| !line.starts_with("nft ") && is_in_sandbox(*pid, line))
            .collect()
    }

    /// Kills every process in the sandbox. Fails if one is still running after ten seconds.
    pub fn kill_all(&self) -> Result<()> {
        let started_at = Instant::now();
        loop {
            let mut remaining = self.processes();
            if remaining.is_empty() {
                return Ok(());
            }
            if started_at.elapsed() > Duration::from_secs(10) {
                bail!("cannot kill {remaining:?}");
            }
            // Kill supervisors first, so that they cannot restart the other processes.
            remaining.sort_by_key(|(_, line)| !line.contains("supervise"));
            for (pid, _) in remaining {
                send_signal(pid, Signal::SIGKILL);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Unmounts everything below the test's directory.
    fn unmount(&self) {
        let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap_or_default();
        // The fifth field of a line is the mount point.
        let points = table.lines().filter_map(|line| line.split(' ').nth(4));
        for point in points.filter(|point| Path::new(point).starts_with(&self.path)) {
            if let Err(error) = umount2(point, MntFlags::MNT_DETACH) {
                eprintln!("cannot unmount {point}: {error}");
            }
        }
    }

    /// Returns the names of the sandbox's network interfaces, except `lo`.
    pub fn interfaces(&self) -> Result<Vec<String>> {
        let table = fs::read_to_string("/proc/thread-self/net/dev")?;
        let names = table.lines().filter_map(|line| line.split_once(':'));
        Ok(names
            .map(|(name, _)| name.trim().to_owned())
            .filter(|name| name != "lo")
            .collect())
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if let Err(error) = self.kill_all() {
            eprintln!("{error:#}");
        }
        // Tap devices and rules disappear with the last process in the namespaces. Mounts would too, but they
        // must be removed now so that the directory can be deleted.
        self.unmount();
        if let Some(dir) = self.dir.take()
            && let Err(error) = dir.close()
        {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
    }
}

/// Sends a signal, ignoring a process that has already exited.
pub fn send_signal(pid: u32, signal: Signal) {
    if let Ok(pid) = i32::try_from(pid) {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

/// Whether any thread of the process still runs.
#[must_use]
pub fn is_running(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    hearth_types::ProcessStat::parse(&stat).is_some_and(|stat| !stat.has_exited)
}

/// Returns false, and reports the skip, when the test cannot run.
fn enter_namespaces(needs: &[Requirement]) -> bool {
    if !Uid::effective().is_root() {
        test_env::unsupported("needs root, for network namespaces");
        return false;
    }
    for Requirement::Program(program, package) in needs {
        let path = std::env::var_os("PATH").unwrap_or_default();
        if !std::env::split_paths(&path).any(|dir| dir.join(program).is_file()) {
            test_env::skip(format_args!("needs `{program}` (apt-get install {package})"));
            return false;
        }
    }
    if let Err(error) = unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS) {
        test_env::unsupported(format_args!("no namespaces ({error})"));
        return false;
    }
    true
}

/// `process` is a directory name in /proc: a PID or `thread-self`.
fn netns_inode_of(process: &str) -> Option<u64> {
    Some(fs::metadata(format!("/proc/{process}/ns/net")).ok()?.ino())
}

fn command_line(pid: u32) -> Option<String> {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    Some(String::from_utf8_lossy(&bytes).replace('\0', " "))
}
