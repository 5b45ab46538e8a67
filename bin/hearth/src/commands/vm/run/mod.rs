//! `hearth run`: runs a container image in a new microVM.

mod follow;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::container::Container;
use plasmavmc_client::guest::GuestAgentState;
use plasmavmc_client::settings::{VmConfig, VmDetails};
use plasmavmc_client::types::{RestartPolicy, VmCreate, VmState};

use super::show::{print_warnings, show};
use crate::cli::labels::parse_labels;
use crate::cli::run::Run;
use crate::commands::env::Env;
use crate::commands::image;
use crate::failure::{ExitStatus, fail, interrupted};
use crate::output::{Progress, note};
use crate::signals::{Termination, until_terminated};
use crate::vm_wait::{DEFAULT_WAIT_TIMEOUT, VM_POLL_INTERVAL};

/// Removes the VM of a `hearth run` that was killed.
const DEFAULT_TTL_S: u32 = 24 * 3600;
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn run(env: &Env, args: Run) -> Result<()> {
    let project = env.project()?;
    let (client, image) = until_terminated(async {
        let client = env.plasmavmc().await?;
        let image = image::find_or_pull(&client, &project, &args.source).await?;
        Ok((client, image))
    })
    .await?;
    let detach = args.detach;
    let request = request(args, image)?;
    if detach {
        return until_terminated(run_detached(env, &client, &project, &request)).await;
    }

    // A signal does not cancel the request, because its VM could then not be deleted.
    let mut termination = Termination::new()?;
    let vm = client.create_vm_from(&project, &request).await?;
    print_warnings(&vm);
    let status = follow::until_exit(&client, &vm, &mut termination).await;
    let removal = tokio::select! {
        removal = remove(&client, &vm) => removal,
        _ = termination.recv() => Err(interrupted()),
    };
    if let Err(error) = removal {
        let name = &vm.name;
        note(format!(
            "warning: the VM may still exist: {error:#}; delete it with `hearth vm delete {name}`"
        ));
    }
    match status? {
        0 => Ok(()),
        status => Err(ExitStatus(status).into()),
    }
}

fn request(args: Run, image: String) -> Result<VmConfig> {
    let mut container = Container::default();
    container.command = args.command;
    container.entrypoint = args
        .entrypoint
        .map(|program| Vec::from_iter((!program.is_empty()).then_some(program)));
    container.env = args.env.into_iter().collect();
    container.user = args.user;
    container.working_dir = args.workdir;
    container.mounts = args.volume;
    container.wait_for_reader = !args.detach;

    let name = args
        .name
        .unwrap_or_else(|| format!("run-{:010x}", rand::random::<u64>() >> 24));
    let mut request = VmConfig::from(VmCreate::new(name, image));
    request.container = Some(container);
    request.kernel = args.kernel;
    request.hypervisor = args.hypervisor.unwrap_or_default();
    request.vcpus = args.cpus.unwrap_or(request.vcpus);
    request.memory_bytes = args.memory.unwrap_or(request.memory_bytes);
    request.disk_bytes = args.disk.unwrap_or(0);
    request.labels = args.labels.parse()?;
    request.node_selector = parse_labels(args.node_label)?;
    request.network = args.network;
    request.security_groups = args.security_group;
    request.restart = args.restart;
    request.ttl_s = args.ttl;
    if !args.detach {
        request.restart = Some(RestartPolicy::Never);
        request.ttl_s.get_or_insert(DEFAULT_TTL_S);
    }
    Ok(request)
}

async fn run_detached(env: &Env, client: &PlasmaClient, project: &Name, request: &VmConfig) -> Result<()> {
    let vm = client.create_vm_from(project, request).await?;
    print_warnings(&vm);
    let mut progress = Progress::new();
    let started_at = Instant::now();
    // The guest agent starts just after the command, and `vm exec` works from then on.
    let vm = loop {
        let vm = client.get_vm_details(project, &vm.name).await?;
        let guest = super::guest::info::fetch(client, &vm).await;
        let is_ready = guest.is_some_and(|guest| guest.agent == GuestAgentState::Connected);
        let has_ended = vm.state == VmState::Failed || (vm.state == VmState::Stopped && vm.is_settled());
        if is_ready || has_ended || started_at.elapsed() > DEFAULT_WAIT_TIMEOUT {
            break vm;
        }
        progress.show(format!("{}: starting", vm.name));
        tokio::time::sleep(VM_POLL_INTERVAL).await;
    };
    drop(progress);
    show(env, &vm)?;
    if matches!(vm.state, VmState::Running | VmState::Stopped) {
        return Ok(());
    }
    let message = format!("the VM `{}` is {}", vm.name, vm.state);
    let hint = format!(
        "see `hearth vm logs {0}`, or delete it with `hearth vm delete {0}`",
        vm.name
    );
    Err(fail(ErrorKind::FailedPrecondition, message, hint))
}

/// Returns the VM's ID in the form of a name. After the VM's deletion, its name may belong to another.
fn reference(vm: &VmDetails) -> Result<Name> {
    super::name::parse_vm_name(&vm.id.to_string())
}

/// Deletes the VM, and waits until its name and its volumes are free.
async fn remove(client: &PlasmaClient, vm: &VmDetails) -> Result<()> {
    let id = reference(vm)?;
    let mut lookup = client.purge_vm(&vm.project, &id).await.map(drop);
    let started_at = Instant::now();
    while lookup.is_ok() {
        if started_at.elapsed() > DEFAULT_WAIT_TIMEOUT {
            let hint = "check its node with `hearth status`";
            return Err(fail(
                ErrorKind::DeadlineExceeded,
                "its node has not removed it",
                hint,
            ));
        }
        tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        lookup = client.get_vm(&vm.project, &id).await.map(drop);
    }
    match lookup {
        Err(error) if error.is_not_found() => Ok(()),
        other => other.context("cannot delete it"),
    }
}
