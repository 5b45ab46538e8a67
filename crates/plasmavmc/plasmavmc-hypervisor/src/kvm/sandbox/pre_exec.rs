//! The setup that a VM's process performs between `fork` and `exec`: session, cgroup, memory lock limit,
//! mount namespace and user.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, chdir, setgid, setgroups, setsid, setuid};
use tokio::process::Command;

use super::cgroup::Cgroup;
use super::permissions::READERS_GID;

/// The kernel's default `RLIMIT_MEMLOCK`. Children are reset to it, because the agent's own limit is raised
/// for PCI passthrough.
const DEFAULT_LOCKED_BYTES: u64 = 8 << 20;

/// The mount namespace and the user of a confined process.
#[derive(Debug)]
pub(super) struct Confined {
    pub(super) namespace: File,
    /// The working directory inside that namespace.
    pub(super) directory: CString,
    /// Used as both uid and gid.
    pub(super) user: u32,
    /// Whether the process keeps `CAP_NET_BIND_SERVICE`.
    pub(super) binds_low_ports: bool,
}

/// The state of the `pre_exec` hook. Everything is opened before `fork`, because the child of a multithreaded
/// process must not allocate.
#[derive(Debug)]
pub(super) struct PreExecHook {
    cgroup_procs: Option<File>,
    pub(super) confined: Option<Confined>,
    /// Descriptors that the program inherits with their current numbers.
    pub(super) inherited: Vec<OwnedFd>,
    /// The memory that the program may lock, if it needs more than the default.
    pub(super) locked_bytes: Option<u64>,
}

impl PreExecHook {
    pub(super) fn new(cgroup: Option<&Cgroup>) -> io::Result<Self> {
        Ok(Self {
            cgroup_procs: cgroup.map(Cgroup::open_procs).transpose()?,
            confined: None,
            inherited: Vec::new(),
            locked_bytes: None,
        })
    }

    #[expect(unsafe_code, reason = "a hook between fork and exec")]
    pub(super) fn install(self, command: &mut Command) {
        // SAFETY: `enter` only makes system calls on descriptors and strings that exist already. It takes no
        // lock and does not allocate.
        unsafe { command.pre_exec(move || self.enter()) };
    }

    fn enter(&self) -> io::Result<()> {
        // Start a new session, so that the process outlives the agent and the agent's terminal.
        setsid()?;
        if let Some(mut procs) = self.cgroup_procs.as_ref() {
            // Join the cgroup. The pid 0 stands for the writing process.
            procs.write_all(b"0")?;
        }
        for descriptor in &self.inherited {
            // Clear close-on-exec.
            fcntl(descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
        }
        let memlock_limit = match self.locked_bytes {
            Some(bytes) => bytes,
            None => {
                let (soft_limit, _) = getrlimit(Resource::RLIMIT_MEMLOCK)?;
                soft_limit.min(DEFAULT_LOCKED_BYTES)
            }
        };
        setrlimit(Resource::RLIMIT_MEMLOCK, memlock_limit, memlock_limit)?;

        let Some(confined) = &self.confined else {
            return Ok(());
        };
        setns(&confined.namespace, CloneFlags::CLONE_NEWNS)?;
        chdir(confined.directory.as_c_str())?;
        setgroups(&[Gid::from_raw(READERS_GID)])?;
        setgid(Gid::from_raw(confined.user))?;
        nix::sys::prctl::set_keepcaps(confined.binds_low_ports)?;
        // `setuid` drops every capability unless `set_keepcaps` was enabled above.
        setuid(Uid::from_raw(confined.user))?;
        if confined.binds_low_ports {
            keep_only_net_bind_service()?;
        }
        Ok(nix::sys::prctl::set_no_new_privs()?)
    }
}

/// Drops all capabilities except `CAP_NET_BIND_SERVICE`, and makes it ambient so that it survives `exec` (see
/// `capabilities(7)`).
#[expect(unsafe_code, reason = "`capset` has no wrapper in nix")]
fn keep_only_net_bind_service() -> io::Result<()> {
    const VERSION_3: u32 = 0x2008_0522;
    const NET_BIND_SERVICE: u32 = 10;
    const THIS_PROCESS: u32 = 0;
    let mut header = [VERSION_3, THIS_PROCESS];
    // Effective, permitted and inheritable: the low halves, then the high halves.
    let mask = 1_u32 << NET_BIND_SERVICE;
    let sets = [mask, mask, mask, 0, 0, 0];
    // SAFETY: both arrays have the layout of the kernel's structs and outlive the call.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) })?;
    // `prctl` is variadic, so each argument must already have the type `unsigned long`.
    let raise = libc::c_ulong::from(libc::PR_CAP_AMBIENT_RAISE.cast_unsigned());
    let capability = libc::c_ulong::from(NET_BIND_SERVICE);
    let unused: libc::c_ulong = 0;
    // SAFETY: the arguments are plain numbers.
    Errno::result(unsafe { libc::prctl(libc::PR_CAP_AMBIENT, raise, capability, unused, unused) })?;
    Ok(())
}
