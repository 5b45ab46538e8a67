//! Starts a machine's processes, and cleans up after them.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use tokio::process::Command;

use super::jail::Jail;
use super::machine::FirecrackerMachine;
use super::{NAME, Settings, api, console, plan, volumes};
use crate::files::remove_file;
use crate::guest_agent::VSOCK_SOCKET;
use crate::intent::Intent;
use crate::kvm::Settings as Limits;
use crate::kvm::sandbox::{self, Cgroup, Cgroups};
use crate::machine_dirs::{launch, wait_for_socket};
use crate::microvm::{KernelCache, prepare_exchange};
use crate::{HypervisorError, MachineSpec};

/// The file that receives Firecracker's stderr, which has the messages from before its log is open.
const STDERR_FILE: &str = "firecracker.err";

/// What a start needs besides the machine's specification.
#[derive(Debug, Clone)]
pub(super) struct Launcher {
    pub(super) settings: Settings,
    /// The node's settings for cgroups and disk limits, which apply to all hypervisors.
    pub(super) limits: Limits,
    pub(super) kernels: Arc<KernelCache>,
}

impl Launcher {
    pub(super) fn jail<'a>(&'a self, dir: &'a Path) -> Option<Jail<'a>> {
        self.settings
            .jailer
            .as_ref()
            .map(|_| Jail::new(&self.settings.program, dir))
    }

    /// Spawns Firecracker for an intent record, configures it, and starts the guest. The disk must already exist.
    pub(super) async fn launch(
        self: &Arc<Self>,
        dir: &Path,
        intent: &mut Intent,
    ) -> Result<FirecrackerMachine, HypervisorError> {
        // The jail rewrites the paths in these two.
        let mut spec = intent.spec.clone();
        let mut boot = self.kernels.boot_for(&spec).await?;
        volumes::stop(dir).await?;
        for stale in [api::SOCKET, VSOCK_SOCKET, plan::LOG] {
            remove_file(&dir.join(stale))?;
        }
        prepare_exchange(&spec, dir)?;
        let cgroup = self.create_cgroup(&spec, dir)?;
        let jail = self.jail(dir);
        if let Some(jail) = &jail {
            jail.prepare(&mut spec, &mut boot)?;
        }
        let working_dir = jail.as_ref().map_or(dir, Jail::root);
        volumes::start(&spec, dir, working_dir, jail.is_some(), cgroup.clone()).await?;

        let mut requests = plan::requests(&spec, &boot, &self.limits)?;
        let start_request = requests.pop();
        let command = self.command(&spec, dir, jail.as_ref(), cgroup.as_ref())?;
        // `launch` spawns the process and then runs the closure.
        launch(
            command,
            NAME,
            dir,
            &dir.join(STDERR_FILE),
            intent,
            async |intent| {
                let move_socket_out = |name| jail.as_ref().map_or(Ok(()), |jail| jail.move_socket_out(name));
                wait_for_socket(&working_dir.join(api::SOCKET)).await?;
                move_socket_out(api::SOCKET)?;
                for request in &requests {
                    api::call_at_start(dir, request).await?;
                }
                match api::call(dir, &plan::console_limit()).await {
                    // Without the limit, only the agent's trimming bounds the log.
                    Ok(_) | Err(HypervisorError::Refused { .. }) => {}
                    Err(error) => return Err(error),
                }
                move_socket_out(VSOCK_SOCKET)?;
                if let Some(request) = &start_request {
                    api::call(dir, request).await?;
                }
                FirecrackerMachine::from_intent(self.clone(), dir.to_owned(), intent)
            },
        )
        .await
    }

    fn create_cgroup(&self, spec: &MachineSpec, dir: &Path) -> Result<Option<Cgroup>, HypervisorError> {
        let cgroups = Cgroups::new(&self.limits);
        if !cgroups.try_enable(dir) {
            return Ok(None);
        }
        cgroups
            .create(dir, spec.vcpus, spec.memory_mib, spec.volumes.len())
            .map(Some)
    }

    fn command(
        &self,
        spec: &MachineSpec,
        dir: &Path,
        jail: Option<&Jail<'_>>,
        cgroup: Option<&Cgroup>,
    ) -> Result<Command, HypervisorError> {
        let stderr_path = dir.join(STDERR_FILE);
        let stderr = File::create(&stderr_path).map_err(HypervisorError::io("make", &stderr_path))?;
        let (stdin, stdout) = console::create_stdio(dir)?;
        let mut command = Command::new(self.settings.jailer.as_ref().unwrap_or(&self.settings.program));
        command.args(["--id", spec.id.as_str()]);
        if let Some(jail) = jail {
            command.args(jail.arguments());
        }
        // Use a relative path, because a socket path is limited to 107 bytes.
        command
            .args(["--api-sock", api::SOCKET])
            .current_dir(dir)
            .stdin(stdin)
            .stdout(stdout)
            .stderr(stderr);
        sandbox::detach(&mut command, cgroup).map_err(HypervisorError::io("join the cgroup of", dir))?;
        Ok(command)
    }

    /// Ends the helper of a machine whose Firecracker is gone, and removes its cgroup and its jail. The jail's
    /// links would keep the space of deleted files.
    pub(super) async fn clean_up(&self, dir: &Path) -> Result<(), HypervisorError> {
        volumes::stop(dir).await?;
        Cgroups::new(&self.limits).for_vm(dir).remove().await;
        self.jail(dir).map_or(Ok(()), |jail| jail.remove())
    }
}
