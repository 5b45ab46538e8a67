//! The few VMs that an overview of the cluster shows, however many there are.

use std::collections::BTreeSet;

use hearth_service::error::ApiError;
use hearth_types::{ProjectId, VmId};
use iam_client::OpContext;
use plasmavmc_client::current_usage::CurrentUsage;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::VmState;
use plasmavmc_core::Phase;
use plasmavmc_store::records::StateCause;
use plasmavmc_store::vm::by_node::AssignedVm;
use serde::Serialize;

use crate::{App, usage_cache, wire};

const VMS_PER_NODE: usize = 24;
const BUSIEST_VMS: usize = 5;

/// The VMs that are most worth a look.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct ClusterOverview {
    /// Up to 24 VMs of each node: those that have failed, then those that are changing, running and stopped. Also the five
    /// VMs that use the most CPU time.
    vms: Vec<VmOverview>,
}

/// The state of a VM. The fields are those of `Vm`.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct VmOverview {
    #[schema(value_type = String, format = Uuid)]
    id: VmId,
    project: String,
    name: String,
    node: Option<String>,
    state: VmState,
    #[serde(skip_serializing_if = "Option::is_none")]
    state_reason: Option<String>,
    paused: bool,
    crashed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    moving_to: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    usage: Option<CurrentUsage>,
}

impl From<VmDetails> for VmOverview {
    fn from(details: VmDetails) -> Self {
        let vm = details.vm;
        Self {
            id: vm.id,
            project: vm.project.to_string(),
            name: vm.name.to_string(),
            node: vm.node,
            state: vm.state,
            state_reason: vm.state_reason,
            paused: vm.paused,
            crashed: details.crashed == Some(true),
            moving_to: vm.moving_to,
            usage: details.usage,
        }
    }
}

/// How much attention a VM needs, the most first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Failed,
    Changing,
    Running,
    Stopped,
}

fn urgency(vm: &AssignedVm) -> Urgency {
    let Some(observed) = &vm.observed else {
        return Urgency::Changing;
    };
    match observed.phase {
        Phase::Failed | Phase::Gone => Urgency::Failed,
        Phase::Stopped if observed.state_cause() == StateCause::Crashed => Urgency::Failed,
        Phase::Stopped => Urgency::Stopped,
        Phase::Running if !observed.paused => Urgency::Running,
        _ => Urgency::Changing,
    }
}

pub async fn get(app: &App, ctx: &OpContext) -> Result<ClusterOverview, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.node.list")?;
    let mut vms_by_node = store.assigned_vms().await?;
    let nodes = vms_by_node.keys().map(|node| node.as_str()).collect();
    let samples_by_node = usage_cache::samples_by_node(app, nodes).await;

    let mut chosen: BTreeSet<(ProjectId, VmId)> = BTreeSet::new();
    let mut by_cpu_use = Vec::new();
    for (node, vms) in &mut vms_by_node {
        vms.sort_by_cached_key(urgency);
        chosen.extend(vms.iter().take(VMS_PER_NODE).map(|vm| (vm.project, vm.id)));
        let Some(samples) = samples_by_node.get(node.as_str()) else {
            continue;
        };
        for vm in vms.iter().filter(|vm| urgency(vm) == Urgency::Running) {
            let cpus_used = samples.get(&vm.id.to_string()).and_then(|usage| usage.cpus_used);
            by_cpu_use.extend(cpus_used.map(|cpus_used| (cpus_used, vm.project, vm.id)));
        }
    }
    by_cpu_use.sort_by(|(left, ..), (right, ..)| right.total_cmp(left));
    let busiest = by_cpu_use.into_iter().take(BUSIEST_VMS);
    chosen.extend(busiest.map(|(_, project, id)| (project, id)));

    let views = store.vms_by_id(&Vec::from_iter(chosen)).await?;
    let mut vms = Vec::from_iter(views.iter().map(|view| wire::vm(view, &app.config().domain)));
    usage_cache::add_to_vms(app, &mut vms).await;
    Ok(ClusterOverview {
        vms: vms.into_iter().map(VmOverview::from).collect(),
    })
}
