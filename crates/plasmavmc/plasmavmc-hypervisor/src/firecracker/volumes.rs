//! Serves a guest's volumes through `qemu-storage-daemon`, because Firecracker itself reads only raw files.
//!
//! The daemon starts before Firecracker, as the same user and in the same cgroup. It takes QEMU's locks on the
//! volumes, and exports each as a vhost-user block device.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use hearth_disk::durable;

use super::plan::volume_socket;
use crate::files::{remove_file, utf8};
use crate::kvm::sandbox::{Cgroup, Grant, Sandbox};
use crate::kvm::volumes::{blockdev, node_name};
use crate::machine_dirs::{exit_message, kill, wait_for_socket};
use crate::machine_user::machine_user_id;
use crate::{HypervisorError, MachineSpec, ProcessIdentity, process};

const PROGRAM: &str = "qemu-storage-daemon";
/// This file exists while the machine may have a daemon.
const LOG: &str = "storage-daemon.log";
/// How long the daemon gets to write its metadata and close the volumes.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns an argument that has no effect, but identifies the daemon even if the agent died while starting it.
fn marker(machine_dir: &Path) -> Result<String, HypervisorError> {
    Ok(format!(
        "secret,id=machine,data={}",
        utf8(machine_dir)?.replace(',', ",,")
    ))
}

/// Starts the daemon, and moves its sockets to Firecracker's working directory `socket_dir`.
pub(super) async fn start(
    spec: &MachineSpec,
    machine_dir: &Path,
    socket_dir: &Path,
    is_jailed: bool,
    cgroup: Option<Cgroup>,
) -> Result<(), HypervisorError> {
    if spec.volumes.is_empty() {
        return Ok(());
    }
    let (sandbox, working_dir) = Sandbox::for_helper(machine_dir, is_jailed, cgroup)?;
    let mut args = vec!["--object".to_owned(), marker(machine_dir)?];
    let mut grants = Vec::new();
    for (index, volume) in spec.volumes.iter().enumerate() {
        let node = blockdev(volume, machine_dir)?;
        grants.extend(Grant::for_blockdev(&node));
        let socket = volume_socket(index);
        remove_file(&working_dir.join(&socket))?;
        let export = format!(
            "vhost-user-blk,id=export{index},node-name={},writable=on,addr.type=unix,addr.path={socket}",
            node_name(&volume.id)
        );
        args.extend([
            "--blockdev".to_owned(),
            node.to_string(),
            "--export".to_owned(),
            export,
        ]);
    }
    // The daemon handles its arguments in order, so this socket shows that all exports listen.
    remove_file(&working_dir.join("ready.sock"))?;
    args.extend(["--chardev", "socket,id=ready,path=ready.sock,server=on,wait=off"].map(str::to_owned));

    let log = machine_dir.join(LOG);
    let program_error = |message| HypervisorError::Program {
        program: PROGRAM,
        message,
    };
    process::set_cloexec_on_inherited_fds();
    let spawned = sandbox.command(PROGRAM, &args, &grants, &log)?.spawn();
    let mut child = spawned.map_err(|error| program_error(error.to_string()))?;
    let ready = working_dir.join("ready.sock");
    tokio::select! {
        status = child.wait() => {
            let status = status.map_err(|error| program_error(error.to_string()))?;
            return Err(program_error(exit_message(&log, status)));
        }
        result = wait_for_socket(&ready) => result?,
    }
    for socket in (0..spec.volumes.len()).map(volume_socket) {
        let target = socket_dir.join(&socket);
        durable::rename_volatile(&working_dir.join(&socket), &target)
            .map_err(HypervisorError::io("make", target))?;
    }
    Ok(())
}

/// Returns the machine's daemon, if it has a live one.
pub(super) fn find(machine_dir: &Path) -> Option<ProcessIdentity> {
    if !machine_dir.join(LOG).exists() {
        return None;
    }
    let marker = marker(machine_dir).ok()?;
    // Any user can forge a command line.
    let trusted_uids = [nix::unistd::geteuid().as_raw(), machine_user_id(machine_dir)];
    let is_daemon = |pid: &u32| {
        let has_trusted_user = |process: std::fs::Metadata| trusted_uids.contains(&process.uid());
        process::arguments(*pid).contains(&marker)
            && std::fs::metadata(format!("/proc/{pid}")).is_ok_and(has_trusted_user)
    };
    process::all_pids()
        .into_iter()
        .filter(is_daemon)
        .find_map(ProcessIdentity::of)
}

/// Ends the daemon of a machine whose Firecracker is not running.
pub(super) async fn stop(machine_dir: &Path) -> Result<(), HypervisorError> {
    let Some(daemon) = find(machine_dir) else {
        return Ok(());
    };
    if daemon.terminate().is_err() || !daemon.wait_for_exit(EXIT_TIMEOUT).await {
        kill(&daemon, machine_dir).await?;
    }
    Ok(())
}
