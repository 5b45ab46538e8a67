//! Explains the scheduler's decision for a VM: which nodes fit, and why the others do not.

use hearth_service::error::ApiError;
use hearth_types::{Name, VmId};
use iam_client::OpContext;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::types::{Explanation, NodeExplanation, PlacementScore};
use plasmavmc_core::{NodeVerdict, OverQuota, Placement, Verdict};

use super::create::media::Media;
use super::create::scheduling::placement_request;
use super::failover;
use super::validate::{self, ValidCreation};
use crate::lookup::find_vm;
use crate::network::draft::PortsDraft;
use crate::placement::{devices, placement_of};
use crate::{App, Scope};

/// Explains how a new VM would be placed now, without changing anything.
pub async fn creation(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &VmConfig,
) -> Result<Explanation, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.create", project)?;
    let ValidCreation { config, valid, root } = validate::creation(app, &scope, request).await?;
    let request = &config;
    let inputs = scope
        .store
        .placement_inputs(scope.project.id, &valid.groups)
        .await?;

    // Collect what the VM needs from a node, as its creation would.
    let nics = PortsDraft::from_config(app, &scope, request).await?;
    let mut placement = placement_request(&scope, request, &valid, root.image.as_ref(), &inputs)?;
    placement = root.extend_placement(placement);
    let media = Media::from_request(app, &scope, request, &valid, &root.boot).await?;
    placement = media.extend_placement(placement);
    placement.features.extend(nics.features());
    let previous_devices = &[];
    let inventory = devices::admit(&scope, previous_devices, &request.settings.devices).await?;
    placement.excluded = inventory.excluded_nodes(&request.settings.devices);

    let quota = inputs.quota.value;
    let quota_excess = inputs.limits.admit(quota.used, valid.resources).err();
    let current = None;
    explain(app, &scope, &placement, quota_excess.as_ref(), current).await
}

/// Explains how an existing VM would be placed now, with the verdict for each node.
pub async fn vm(app: &App, ctx: &OpContext, project: &str, vm: &str) -> Result<Explanation, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.create", project)?;
    let record = find_vm(&scope, vm).await?.record.value;
    let mut inputs = scope
        .store
        .placement_inputs(scope.project.id, &record.groups)
        .await?;

    // The VM must not compete with itself for its groups and devices.
    for (_, group) in &mut inputs.groups {
        if let Some(group) = group {
            group.value.members.remove(&record.id);
        }
    }
    let groups = inputs
        .groups
        .iter()
        .filter_map(|(_, group)| group.as_ref())
        .map(|group| group.value.scheduler_view());
    let mut inventory = scope.store.device_inventory_for(&record.settings.devices).await?;
    inventory.vms.retain(|other| other.id != record.id);
    let placement = Placement {
        excluded: inventory.excluded_nodes(&record.settings.devices),
        groups: groups.collect(),
        ..placement_of(&record)
    };
    // An existing VM is already counted in the quota.
    let quota_excess = None;
    let current = Some((&record.placement.node, record.id));
    let mut explanation = explain(app, &scope, &placement, quota_excess, current).await?;

    // Add whether the VM would be restarted elsewhere if its node were lost. That depends on the node's
    // guard, which is its fencing agent.
    let guards = scope.store.guards().await?;
    let is_planned_shutdown = scope.store.is_shut_down(&record.placement.node).await?;
    explanation.restart_elsewhere = Some(failover::describe_failover_status(
        &record,
        guards.get(&record.placement.node),
        is_planned_shutdown,
    ));
    Ok(explanation)
}

/// Asks the scheduler for its verdict on each node. `current` is the node and ID of the VM if it exists.
async fn explain(
    app: &App,
    scope: &Scope<'_>,
    placement: &Placement,
    quota_excess: Option<&OverQuota>,
    current: Option<(&Name, VmId)>,
) -> Result<Explanation, ApiError> {
    app.nodes().refresh(scope.store).await?;
    let verdicts = app.nodes().explain(placement, current);
    let fits = |verdict: &NodeVerdict| matches!(verdict.verdict, Verdict::Fits(_));
    Ok(Explanation {
        restart_elsewhere: None,
        placeable: quota_excess.is_none() && verdicts.iter().any(fits),
        quota: quota_excess.map(ToString::to_string),
        nodes: verdicts
            .iter()
            .map(|verdict| node_explanation(verdict, current.map(|(node, _)| node)))
            .collect(),
    })
}

fn node_explanation(verdict: &NodeVerdict, current_node: Option<&Name>) -> NodeExplanation {
    let (reasons, score) = match &verdict.verdict {
        Verdict::Rejected(reasons) => (reasons.iter().map(ToString::to_string).collect(), None),
        Verdict::Fits(score) => (Vec::new(), Some(score)),
    };
    NodeExplanation {
        node: verdict.node.clone(),
        fits: score.is_some(),
        current: current_node.is_some_and(|node| node.as_str() == verdict.node),
        reasons,
        weight: score.map(|score| PlacementScore {
            total: score.total(),
            room: score.utilisation,
            groups: score.groups,
            image: score.image,
        }),
    }
}
