//! Starts a VM's processes in a sandbox and gives them access to host files.
//!
//! A confined process runs as the VM's own user, without capabilities, in a mount namespace that holds the
//! system's programs, the VM's directory and the files that it was granted. It can create files only in its
//! socket directory, a subdirectory of the VM's directory.
//!
//! If the agent lacks the privileges for this, the processes run unconfined as the agent's user, and granting
//! a file has no effect.

mod cgroup;
mod grant;
mod namespace;
mod permissions;
mod pre_exec;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use hearth_disk::durable;
use tokio::process::Command;

use super::names::{CONSOLE, MONITOR, SCREEN};
use super::profile::Profile;
use super::program::find_program;
use crate::files::{remove_dir_tree, remove_file};
use crate::machine_user::machine_user_id;
use crate::serial::SOCKETS_DIR;
use crate::{AcceleratorKind, HypervisorError};
use pre_exec::{Confined, PreExecHook};

pub(crate) use cgroup::{Cgroup, Cgroups};
pub(crate) use grant::{Access, Grant};
pub(super) use namespace::{release_deleted, release_volume};

/// The capabilities that the agent needs to start and manage a confined process, with their numbers from
/// `capabilities(7)`.
const CAPABILITIES: [(&str, u32); 10] = [
    ("CAP_CHOWN", 0),
    ("CAP_DAC_OVERRIDE", 1),
    ("CAP_FOWNER", 3),
    ("CAP_KILL", 5),
    ("CAP_SETGID", 6),
    ("CAP_SETUID", 7),
    ("CAP_SYS_CHROOT", 18),
    ("CAP_SYS_PTRACE", 19),
    ("CAP_SYS_ADMIN", 21),
    ("CAP_MKNOD", 27),
];
const SOCKET_NAMES: [&str; 3] = [MONITOR, CONSOLE, SCREEN];

/// Resources and privileges that a process inherits from the agent.
#[derive(Debug, Default)]
pub(super) struct Inherited {
    /// Open files, which keep their descriptor numbers in the child.
    pub(super) descriptors: Vec<OwnedFd>,
    /// Whether the process may listen on ports below 1024.
    pub(super) binds_low_ports: bool,
    /// The amount of memory that the process may lock.
    pub(super) locked_bytes: Option<u64>,
}

/// The directory, user and cgroup in which one VM's processes run.
#[derive(Debug)]
pub(crate) struct Sandbox {
    vm_dir: PathBuf,
    /// The VM's uid, or `None` if its processes are not confined.
    user: Option<u32>,
    cgroup: Option<Cgroup>,
    accelerator: AcceleratorKind,
}

impl Sandbox {
    /// Prepares the directory of a VM that has no running process.
    pub(super) fn prepare(
        vm_dir: &Path,
        profile: &Profile,
        accelerator: AcceleratorKind,
    ) -> Result<Self, HypervisorError> {
        // Remove the sockets of the previous run, whether or not it was confined.
        let sockets_dir = vm_dir.join(SOCKETS_DIR);
        remove_dir_tree(&sockets_dir)?;
        for name in SOCKET_NAMES {
            remove_file(&vm_dir.join(name))?;
        }

        let user = profile.confined.then(|| machine_user_id(vm_dir));
        if let Some(user) = user {
            create_sockets_dir(vm_dir, user).map_err(HypervisorError::io("make", &sockets_dir))?;
        }
        Ok(Self {
            vm_dir: vm_dir.to_owned(),
            user,
            cgroup: profile.cgroup.clone(),
            accelerator,
        })
    }

    /// Prepares for a helper of a hypervisor that has a sandbox of its own. Returns the directory in which the
    /// helper runs and creates its sockets.
    pub(crate) fn for_helper(
        vm_dir: &Path,
        is_confined: bool,
        cgroup: Option<Cgroup>,
    ) -> Result<(Self, PathBuf), HypervisorError> {
        let user = is_confined.then(|| machine_user_id(vm_dir));
        let mut working_dir = vm_dir.to_owned();
        if let Some(user) = user {
            working_dir.push(SOCKETS_DIR);
            remove_dir_tree(&working_dir)?;
            create_users_dir(&working_dir, user).map_err(HypervisorError::io("make", &working_dir))?;
        }
        let sandbox = Self {
            vm_dir: vm_dir.to_owned(),
            user,
            cgroup,
            // A helper needs no `/dev/kvm`.
            accelerator: AcceleratorKind::Tcg,
        };
        Ok((sandbox, working_dir))
    }

    /// Returns a command that runs `program` detached from the agent, with its standard error in `log`. A
    /// confined program runs as the VM's user in the socket directory, and any other in the VM's directory.
    pub(crate) fn command(
        &self,
        program: &str,
        args: &[String],
        grants: &[Grant],
        log: &Path,
    ) -> Result<Command, HypervisorError> {
        self.command_inheriting(program, args, grants, log, Inherited::default())
    }

    /// Like [`Sandbox::command`], but the program also inherits `inherited`.
    pub(super) fn command_inheriting(
        &self,
        program: &str,
        args: &[String],
        grants: &[Grant],
        log: &Path,
        inherited: Inherited,
    ) -> Result<Command, HypervisorError> {
        create_missing(grants)?;
        let executable = find_program(program).map_err(HypervisorError::io("find the program", program))?;
        let mut hook = PreExecHook::new(self.cgroup.as_ref())
            .map_err(HypervisorError::io("join the cgroup of", &self.vm_dir))?;
        hook.inherited = inherited.descriptors;
        hook.locked_bytes = inherited.locked_bytes;
        let mut command = Command::new(&executable);
        command.arg0(program).args(args).current_dir(&self.vm_dir);
        if let Some(user) = self.user {
            let paths = permissions::apply(&self.vm_dir, user, grants)?;
            let working_dir = self.vm_dir.join(SOCKETS_DIR);
            let mut confined = confine(&executable, paths, grants, &working_dir, user, self.accelerator)
                .map_err(HypervisorError::io("create the sandbox of", &self.vm_dir))?;
            confined.binds_low_ports = inherited.binds_low_ports;
            hook.confined = Some(confined);
            command.env_clear();
        }
        let stderr = File::create(log).map_err(HypervisorError::io("make", log))?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
        hook.install(&mut command);
        Ok(command)
    }
}

/// Makes a command start in a session of its own, and in `cgroup`.
pub(crate) fn detach(command: &mut Command, cgroup: Option<&Cgroup>) -> io::Result<()> {
    PreExecHook::new(cgroup)?.install(command);
    Ok(())
}

fn create_users_dir(dir: &Path, user: u32) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)?;
    chown(dir, Some(user), Some(user))
}

/// Creates the socket directory of a confined VM, which the VM's user owns.
fn create_sockets_dir(vm_dir: &Path, user: u32) -> io::Result<()> {
    create_users_dir(&vm_dir.join(SOCKETS_DIR), user)?;
    // An older release expects the sockets in the VM's directory. After a rollback, it follows these links.
    for name in SOCKET_NAMES {
        symlink(Path::new(SOCKETS_DIR).join(name), vm_dir.join(name))?;
    }
    Ok(())
}

/// Returns a command that runs `program` confined like a guest's QEMU, but without any granted files. The
/// error explains why the agent cannot confine processes.
pub(super) fn probe_command(
    program: &str,
    vms_dir: &Path,
    accelerator: AcceleratorKind,
) -> Result<Command, String> {
    let user = machine_user_id(vms_dir);
    check_privileges(user)?;
    let executable = find_program(program).map_err(|error| format!("cannot find `{program}`: {error}"))?;
    let build_hook = || -> io::Result<PreExecHook> {
        let no_cgroup = None;
        let no_paths = Vec::new();
        let no_grants: &[Grant] = &[];
        let working_dir = Path::new("/");
        let mut hook = PreExecHook::new(no_cgroup)?;
        hook.confined = Some(confine(
            &executable,
            no_paths,
            no_grants,
            working_dir,
            user,
            accelerator,
        )?);
        Ok(hook)
    };
    let hook = build_hook().map_err(|error| format!("cannot create a mount namespace: {error}"))?;
    let mut command = Command::new(executable);
    hook.install(command.env_clear());
    Ok(command)
}

fn check_privileges(user: u32) -> Result<(), String> {
    if !nix::unistd::geteuid().is_root() {
        return Err("the agent does not run as root".to_owned());
    }
    check_capabilities()?;
    check_user_is_mapped(user)
}

fn check_capabilities() -> Result<(), String> {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    // `CapEff` is the bit mask of the effective capabilities, in hexadecimal.
    let mask_text = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective_mask = mask_text
        .and_then(|text| u64::from_str_radix(text.trim(), 16).ok())
        .unwrap_or(0);
    let missing: Vec<&str> = CAPABILITIES
        .iter()
        .filter(|(_, bit)| effective_mask & (1 << bit) == 0)
        .map(|(name, _)| *name)
        .collect();
    if !missing.is_empty() {
        return Err(format!("the agent lacks {}", missing.join(", ")));
    }
    Ok(())
}

fn check_user_is_mapped(user: u32) -> Result<(), String> {
    // A line of `uid_map` has the first ID inside the namespace, the first ID outside, and a count.
    let maps_user = |line: &str| {
        let numbers: Vec<u64> = line
            .split_whitespace()
            .filter_map(|number| number.parse().ok())
            .collect();
        let [first_inside, _first_outside, count] = numbers[..] else {
            return false;
        };
        (first_inside..first_inside + count).contains(&u64::from(user))
    };
    match fs::read_to_string("/proc/self/uid_map") {
        Ok(map) if !map.lines().any(maps_user) => {
            Err("the agent's user namespace has no user ids for guests".to_owned())
        }
        // The user is mapped, or the kernel has no user namespaces.
        _ => Ok(()),
    }
}

/// Creates the mount namespace in which `executable` sees `paths` and the granted devices.
fn confine(
    executable: &Path,
    mut paths: Vec<PathBuf>,
    grants: &[Grant],
    working_dir: &Path,
    user: u32,
    accelerator: AcceleratorKind,
) -> io::Result<Confined> {
    paths.insert(0, path_to_mount_for(executable, working_dir).to_owned());
    let mut devices: BTreeSet<&Path> = grants
        .iter()
        .filter(|grant| grant.access == Access::Device)
        .map(|grant| grant.path.as_path())
        .collect();
    if accelerator == AcceleratorKind::Kvm {
        devices.insert(Path::new("/dev/kvm"));
    }
    Ok(Confined {
        namespace: namespace::create(&paths, &devices, user)?,
        directory: namespace::c_path(working_dir)?,
        binds_low_ports: false,
        user,
    })
}

/// Returns the path that must be mounted for `executable` to run.
///
/// A program in `PREFIX/bin` needs the libraries and firmware below `PREFIX`, so all of that is mounted. But
/// if `working_dir` is below `PREFIX` too, that would expose other VMs' directories, so only the program is
/// mounted.
fn path_to_mount_for<'a>(executable: &'a Path, working_dir: &Path) -> &'a Path {
    if let Some(program_dir) = executable.parent()
        && program_dir.ends_with("bin")
        && let Some(prefix) = program_dir.parent()
        && !working_dir.starts_with(prefix)
    {
        return prefix;
    }
    executable
}

/// Gives the running process `pid` of the VM in `vm_dir` access to more files.
pub(super) fn grant_running(
    vm_dir: &Path,
    profile: &Profile,
    pid: u32,
    grants: &[Grant],
) -> Result<(), HypervisorError> {
    create_missing(grants)?;
    if !profile.confined || grants.is_empty() {
        return Ok(());
    }
    let mut paths = permissions::apply(vm_dir, machine_user_id(vm_dir), grants)?;
    let inode = |path: &Path| {
        fs::metadata(path)
            .ok()
            .map(|metadata| (metadata.dev(), metadata.ino()))
    };
    // Skip the files that are already visible in the process's mount namespace.
    paths.retain(|path| {
        let path_in_namespace = format!("/proc/{pid}/root{}", path.display());
        inode(path) != inode(Path::new(&path_in_namespace))
    });
    if paths.is_empty() {
        return Ok(());
    }
    let result = namespace::of_process(pid).and_then(|namespace| namespace::extend(&namespace, &paths));
    result.map_err(HypervisorError::io("extend the sandbox of", vm_dir))
}

/// Creates the granted files and directories that need not exist beforehand.
fn create_missing(grants: &[Grant]) -> Result<(), HypervisorError> {
    for Grant { path, access } in grants {
        let created = match access {
            Access::Read | Access::Write | Access::Device => Ok(()),
            Access::Create => File::options()
                .create(true)
                .append(true)
                .mode(0o600)
                .open(path)
                .map(drop),
            Access::Directory => durable::create_dir_all(path, durable::PRIVATE_DIR_MODE),
        };
        created.map_err(HypervisorError::io("make", path))?;
    }
    Ok(())
}
