//! Moves the VMs and volumes of a machine's simulated nodes to its first node.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::storage::DiskMove;
use plasmavmc_client::types::{
    Group, GroupRule, NodeState, NodeUpdate, NodeVm, OperationState, VmMigrate, VmState, VmStop,
};

use super::{MergeRecord, MergeStage, POLL_INTERVAL, first_agent, retry, set_agent_overrides};
use crate::cluster::layout::Layout;
use crate::cluster::{operator, services};
use crate::failure::fail;
use crate::output::{Progress, note};

struct Mover<'a> {
    client: PlasmaClient,
    first_node: Name,
    data: PathBuf,
    record: &'a mut MergeRecord,
}

/// Leaves the other nodes cordoned and empty. After a failure, they take VMs again.
pub(super) async fn move_to_first_node(layout: &mut Layout, record: &mut MergeRecord) -> Result<()> {
    if !layout.spec.runs("agent") {
        return Ok(());
    }
    let other_nodes = record.nodes.clone();
    let mut mover = Mover {
        client: operator::plasmavmc(layout)?,
        first_node: layout.spec.name.clone(),
        data: layout.data.clone(),
        record,
    };
    let projects = operator::aegis(layout)?
        .projects()
        .await
        .context("cannot list the projects")?;
    let projects: Vec<Name> = projects.into_iter().map(|project| project.name).collect();

    let result = async {
        mover.check_can_move(&other_nodes, &projects).await?;
        mover.raise_capacity(layout).await?;
        mover.cordon(&other_nodes).await?;
        mover.move_all(&other_nodes, &projects).await
    }
    .await;
    if result.is_err() {
        mover.start_stopped_vm().await?;
        mover.set_schedulable(&mover.record.cordoned_nodes, true).await?;
    }
    result
}

impl Mover<'_> {
    fn save_record(&mut self) -> Result<()> {
        self.record.save(&self.data, MergeStage::MovingGuests)
    }

    /// Fails if a VM cannot be moved for a reason that is known beforehand.
    async fn check_can_move(&self, other_nodes: &[Name], projects: &[Name]) -> Result<()> {
        for node in other_nodes {
            let vms = self.client.node_vms(node).await?.items;
            if let Some(vm) = vms.iter().find(|vm| !projects.contains(&vm.project)) {
                return Err(fail(
                    ErrorKind::FailedPrecondition,
                    format!(
                        "the VM `{}` belongs to the deleted project `{}`",
                        vm.name, vm.project
                    ),
                    "run `hearth project restore` first",
                ));
            }
        }
        for project in projects {
            let groups = self.client.list_groups(project).await?.items;
            let is_blocking =
                |group: &&Group| group.strict && group.rule == GroupRule::Apart && group.vms > 1;
            if let Some(group) = groups.iter().find(is_blocking) {
                return Err(fail(
                    ErrorKind::FailedPrecondition,
                    format!(
                        "the group `{}` of the project `{project}` forbids its VMs to share a node",
                        group.name
                    ),
                    format!(
                        "run `hearth placement-group update {} --strict=false --project {project}`, \
                         and make it strict again once other machines have joined",
                        group.name
                    ),
                ));
            }
        }
        Ok(())
    }

    async fn cordon(&mut self, nodes: &[Name]) -> Result<()> {
        for node in nodes {
            if self.client.get_node(node).await?.schedulable && !self.record.cordoned_nodes.contains(node) {
                self.record.cordoned_nodes.push(node.clone());
            }
        }
        self.save_record()?;
        self.set_schedulable(nodes, false).await
    }

    /// Starts the VM that this run, or an interrupted one, has shut down.
    async fn start_stopped_vm(&mut self) -> Result<()> {
        let Some((project, name)) = &self.record.stopped_vm else {
            return Ok(());
        };
        retry(&format!("starting the VM `{name}` again"), async || {
            match self.client.start_vm(project, name).await {
                Err(error) if !error.is_not_found() => Err(error.into()),
                _ => Ok(()),
            }
        })
        .await?;
        self.record.stopped_vm = None;
        self.save_record()
    }

    /// Gives the first node the capacity of all, so that whatever runs on this machine fits.
    async fn raise_capacity(&self, layout: &mut Layout) -> Result<()> {
        let nodes = retry("waiting for the nodes", async || {
            let nodes = self.client.list_nodes().await?.items;
            ensure!(
                nodes.iter().all(|node| node.state == NodeState::Ready),
                "not all of them are up"
            );
            Ok(nodes)
        })
        .await?;
        let vcpus: u32 = nodes.iter().map(|node| node.vcpus).sum();
        let memory_mib: u64 = nodes.iter().map(|node| node.memory_bytes >> 20).sum();
        let agent = first_agent(layout);
        let mut overrides = layout.spec.overrides.get(&agent).cloned().unwrap_or_default();
        overrides.insert("vcpus".to_owned(), i64::from(vcpus).into());
        overrides.insert("memory_mib".to_owned(), i64::try_from(memory_mib)?.into());
        set_agent_overrides(layout, Some(overrides))?;
        services::restart(layout, layout.process(&agent).as_slice()).await
    }

    async fn set_schedulable(&self, nodes: &[Name], schedulable: bool) -> Result<()> {
        let update = NodeUpdate {
            schedulable: Some(schedulable),
            ..NodeUpdate::default()
        };
        for node in nodes {
            self.client.update_node(node, &update).await?;
        }
        Ok(())
    }

    async fn move_all(&mut self, other_nodes: &[Name], projects: &[Name]) -> Result<()> {
        self.start_stopped_vm().await?;
        for node in other_nodes {
            for vm in self.client.node_vms(node).await?.items {
                let result = self.move_vm(&vm).await;
                result.with_context(|| {
                    format!("cannot move the VM `{}` of the project `{}`", vm.name, vm.project)
                })?;
            }
        }
        for project in projects {
            self.move_detached_volumes(project).await?;
        }
        // This comes last, so that a merge which fails keeps the replicas.
        for vm in self.client.node_vms(&self.first_node).await?.items {
            match self.client.delete_replication(&vm.project, &vm.name).await {
                Ok(_) => note(format!(
                    "{}/{} is no longer replicated or highly available; set that up again once another machine has joined",
                    vm.project, vm.name
                )),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error.into()),
            }
        }
        for node in other_nodes {
            retry(&format!("waiting until `{node}` is empty"), async || {
                // The response to a cordon counts the claims exactly.
                self.set_schedulable(std::slice::from_ref(node), false).await?;
                let node = self.client.get_node(node).await?;
                ensure!(
                    node.vms == 0 && node.disk_bytes_claimed == 0,
                    "it still has orphans, or volumes of a deleted project"
                );
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn wait(&self, project: &Name, operation: Option<String>) -> Result<()> {
        let Some(id) = operation else { return Ok(()) };
        let mut progress = Progress::new();
        loop {
            let operation = self.client.get_operation(project, &id).await?;
            match operation.state {
                OperationState::Done => return Ok(()),
                OperationState::Failed => bail!("{}", operation.error.unwrap_or_default()),
                _ => {
                    let detail = operation
                        .detail
                        .map(|detail| format!(": {detail}"))
                        .unwrap_or_default();
                    progress.show(format!("{} {}{detail}", operation.kind, operation.vm));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Migrates a VM. A guest that cannot move while it runs is shut down for the move, and started again.
    async fn move_vm(&mut self, vm: &NodeVm) -> Result<()> {
        let NodeVm { project, name, .. } = vm;
        let Some(state) = self.settled_state(vm).await? else {
            return Ok(());
        };
        let destination = VmMigrate {
            to: Some(self.first_node.to_string()),
        };
        let reason = match self.client.migrate_vm(project, name, &destination).await {
            Ok(moving) => {
                self.wait(project, moving.operation).await?;
                note(format!("moved {project}/{name}"));
                return Ok(());
            }
            Err(error)
                if error.kind() == Some(ErrorKind::FailedPrecondition) && state != VmState::Stopped =>
            {
                error
            }
            Err(error) => return Err(error.into()),
        };

        note(format!("shutting down {project}/{name} for the move: {reason}"));
        self.record.stopped_vm = Some((project.clone(), name.clone()));
        self.save_record()?;
        let stopping = self.client.stop_vm(project, name, &VmStop::default()).await?;
        self.wait(project, stopping.operation).await?;
        let moving = self.client.migrate_vm(project, name, &destination).await?;
        self.wait(project, moving.operation).await?;
        self.start_stopped_vm().await
    }

    /// Waits until the VM has finished starting, stopping or being deleted. Returns `None` if it is gone.
    async fn settled_state(&self, vm: &NodeVm) -> Result<Option<VmState>> {
        retry(&format!("waiting for the VM `{}`", vm.name), async || {
            let state = match self.client.get_vm(&vm.project, &vm.name).await {
                Err(error) if error.is_not_found() => return Ok(None),
                current => current?.state,
            };
            ensure!(
                matches!(state, VmState::Running | VmState::Stopped | VmState::Failed),
                "it is neither running nor stopped"
            );
            Ok(Some(state))
        })
        .await
    }

    async fn move_detached_volumes(&self, project: &Name) -> Result<()> {
        let mut destination = DiskMove::default();
        destination.node = Some(self.first_node.to_string());
        for volume in self.client.all_volumes(project, usize::MAX).await? {
            if volume.class != "local" || volume.vm.is_some() || volume.node == destination.node {
                continue;
            }
            let context = || {
                format!(
                    "cannot move the volume `{}` of the project `{project}`",
                    volume.name
                )
            };
            let moving = self.client.move_volume(project, &volume.name, &destination).await;
            let operation = moving.with_context(context)?.volume.operation;
            self.wait(project, operation).await.with_context(context)?;
            note(format!("moved the volume {project}/{}", volume.name));
        }
        Ok(())
    }
}
