//! Snapshots and clones of VMs.

use std::time::Duration;

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::snapshots::{VmClone, VmSnapshot, VmSnapshotCreate, VmSnapshotState};

use super::name::parse_vm_name;
use super::wait::wait_and_show;
use crate::cli::vm::snapshot::{SnapshotName, VmClone as CloneArgs, VmSnapshot as Command};
use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::commands::listing;
use crate::commands::op;
use crate::failure::fail;
use crate::output::format_labels;
use crate::output::time::{age, date_and_age};
use crate::output::{Progress, Row, bytes, note};
use plasmavmc_client::labels::LabelsUpdate;

impl Row for VmSnapshot {
    const HEADER: &'static [&'static str] =
        &["name", "state", "created", "consistency", "size", "description"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.state.to_string(),
            age(&self.created_at),
            consistency(self),
            bytes(self.size_bytes),
            self.description.clone(),
        ]
    }
}

/// Returns whether the snapshot is file-system-consistent or only crash-consistent, once that is known.
fn consistency(snapshot: &VmSnapshot) -> String {
    let label = if matches!(snapshot.state, VmSnapshotState::Creating) {
        "-"
    } else if snapshot.consistent {
        "file system"
    } else {
        "crash"
    };
    label.to_owned()
}

/// Returns the VM's name and the snapshot's name.
fn parse_names(name: &SnapshotName) -> Result<(Name, Name)> {
    let snapshot = Name::or_id(&name.snapshot).map_err(|error| {
        fail(
            ErrorKind::InvalidArgument,
            format!("`{}` is not a valid snapshot name: {error}", name.snapshot),
            "use a name such as `before-upgrade`",
        )
    })?;
    Ok((parse_vm_name(&name.vm)?, snapshot))
}

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: Command) -> Result<()> {
    match command {
        Command::Create {
            name,
            description,
            wait,
            labels,
        } => {
            let (vm, name) = parse_names(&name)?;
            let mut request = VmSnapshotCreate::new(name.as_str());
            request.labels = labels.parse()?;
            request.description = description.unwrap_or_default();
            let mut snapshot = client.create_vm_snapshot(project, &vm, &request).await?;
            let has_finished = wait_if_requested(client, project, &snapshot, &wait).await?;
            if has_finished {
                snapshot = client.get_vm_snapshot(project, &vm, &name).await?;
            }
            show(env, &snapshot)
        }
        Command::List { vm } => {
            let vm = parse_vm_name(&vm)?;
            listing::print(env, client, async |client| {
                client.list_vm_snapshots(project, &vm).await
            })
            .await
        }
        Command::Show(name) => {
            let (vm, name) = parse_names(&name)?;
            show(env, &client.get_vm_snapshot(project, &vm, &name).await?)
        }
        Command::Update { name, labels } => {
            let (vm, name) = parse_names(&name)?;
            let mut update = LabelsUpdate::default();
            update.labels = labels.patch()?;
            let env = &env
                .comparing(async |env| show(env, &client.get_vm_snapshot(project, &vm, &name).await?))
                .await;
            show(
                env,
                &client.update_vm_snapshot(project, &vm, &name, &update).await?,
            )
        }
        Command::Rollback { name, wait } => {
            let (vm, name) = parse_names(&name)?;
            let updated = client.roll_back_vm(project, &vm, &name).await?;
            wait_and_show(env, client, updated, &wait).await
        }
        Command::Delete { name, wait } => {
            let (vm, name) = parse_names(&name)?;
            let snapshot = client.delete_vm_snapshot(project, &vm, &name).await?;
            let has_finished = wait_if_requested(client, project, &snapshot, &wait).await?;
            let verb = if has_finished { "deleted" } else { "deleting" };
            note(format!("{verb} the snapshot `{name}` of VM `{vm}`"));
            Ok(())
        }
    }
}

pub(super) async fn clone(env: &Env, client: &PlasmaClient, project: &Name, args: CloneArgs) -> Result<()> {
    let mut request = VmClone::new(args.new);
    request.snapshot = args.snapshot;
    request.start = !args.no_start;
    let clone = client
        .clone_vm(project, &parse_vm_name(&args.vm)?, &request)
        .await?;
    wait_and_show(env, client, clone, &args.wait).await
}

/// Waits for the snapshot's operation if `--wait` is in effect. Returns whether the operation is known to
/// have finished.
async fn wait_if_requested(
    client: &PlasmaClient,
    project: &Name,
    snapshot: &VmSnapshot,
    wait: &Wait,
) -> Result<bool> {
    if !wait.wait {
        return Ok(false);
    }
    let Some(operation) = &snapshot.operation else {
        return Ok(false);
    };
    let limit = Duration::from_secs(wait.timeout);
    op::wait(client, project, operation, limit, &mut Progress::new()).await?;
    Ok(true)
}

fn show(env: &Env, snapshot: &VmSnapshot) -> Result<()> {
    let rows = [
        ("name", snapshot.name.clone()),
        ("vm", snapshot.vm.clone()),
        ("description", snapshot.description.clone()),
        ("state", snapshot.state.to_string()),
        ("reason", snapshot.state_reason.clone().unwrap_or_default()),
        ("labels", format_labels(&snapshot.labels)),
        ("created", date_and_age(&snapshot.created_at)),
        ("consistency", consistency(snapshot)),
        ("volumes", snapshot.volumes.join(", ")),
        ("size", bytes(snapshot.size_bytes)),
        (
            "cpus",
            snapshot.vcpus.map(|count| count.to_string()).unwrap_or_default(),
        ),
        ("memory", snapshot.memory_bytes.map(bytes).unwrap_or_default()),
        ("operation", snapshot.operation.clone().unwrap_or_default()),
        ("id", snapshot.id.clone()),
    ];
    let rows: Vec<_> = rows.into_iter().filter(|(_, value)| !value.is_empty()).collect();
    env.out.show(snapshot, &rows)
}
