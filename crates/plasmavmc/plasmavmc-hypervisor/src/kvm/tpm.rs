//! The swtpm process that emulates a VM's TPM. It starts before QEMU and exits with it.

use std::path::Path;

use super::sandbox::{Access, Grant, Sandbox};
use super::state_files::{self, TPM_DIRECTORY};
use crate::files::{remove_file, utf8};
use crate::machine_dirs::{exit_message, kill, wait_for_socket};
use crate::serial::socket_path;
use crate::{HypervisorError, ProcessIdentity, process};

pub(super) const PROGRAM: &str = "swtpm";
/// The control socket, to which QEMU connects.
pub(super) const SOCKET: &str = "swtpm.sock";
const LOG: &str = "swtpm.log";

/// Returns the argument that names the state directory. It also identifies the process, even if the agent
/// died while starting it.
fn state_argument(vm_directory: &Path) -> Result<String, HypervisorError> {
    Ok(format!(
        "dir={},mode=0600",
        utf8(&vm_directory.join(TPM_DIRECTORY))?
    ))
}

/// Starts swtpm and waits until QEMU can connect.
pub(super) async fn start(sandbox: &Sandbox, vm_directory: &Path) -> Result<(), HypervisorError> {
    let program_error = |message| HypervisorError::Program {
        program: PROGRAM,
        message,
    };
    if utf8(vm_directory)?.contains(',') {
        return Err(program_error(
            "it cannot use a data directory with a comma in its path".to_owned(),
        ));
    }
    let socket = socket_path(vm_directory, SOCKET);
    let log = vm_directory.join(LOG);
    remove_file(&socket)?;
    let state = state_argument(vm_directory)?;
    let control = format!("type=unixio,path={SOCKET}");
    let args = [
        "socket",
        "--tpm2",
        "--terminate",
        "--tpmstate",
        &state,
        "--ctrl",
        &control,
    ];
    let grants = [Grant::new(&vm_directory.join(TPM_DIRECTORY), Access::Directory)];
    let mut command = sandbox.command(PROGRAM, &args.map(str::to_owned), &grants, &log)?;
    process::set_cloexec_on_inherited_fds();
    let mut child = command
        .spawn()
        .map_err(|error| program_error(error.to_string()))?;
    tokio::select! {
        status = child.wait() => {
            let status = status.map_err(|error| program_error(error.to_string()))?;
            Err(program_error(exit_message(&log, status)))
        }
        ready = wait_for_socket(&socket) => ready,
    }
}

/// Kills the swtpm process of a VM whose QEMU is not running, and syncs its state.
///
/// swtpm exits by itself unless QEMU never connected. It replaces its file atomically, so it is safe to kill.
pub(super) async fn stop(vm_directory: &Path) -> Result<(), HypervisorError> {
    if !vm_directory.join(TPM_DIRECTORY).exists() {
        return Ok(());
    }
    let expected_args = ["--tpmstate".to_owned(), state_argument(vm_directory)?];
    let is_vm_swtpm = |pid: &u32| {
        process::arguments(*pid)
            .windows(2)
            .any(|pair| pair == expected_args)
    };
    for process in process::all_pids()
        .into_iter()
        .filter(is_vm_swtpm)
        .filter_map(ProcessIdentity::of)
    {
        kill(&process, vm_directory).await?;
    }
    state_files::sync(vm_directory).map_err(HypervisorError::io("sync", vm_directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tpm_state_survives_a_power_cut_after_stop() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let state_dir = scenario.dir().join(TPM_DIRECTORY);
        std::fs::create_dir(&state_dir).unwrap();
        std::fs::write(state_dir.join("tpm2-00.permall"), "state").unwrap();
        stop(scenario.dir()).await.unwrap();
        scenario.acknowledge("stop");
    }
}
