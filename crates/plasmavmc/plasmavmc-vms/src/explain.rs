//! Explains the scheduler's decision for a VM: which nodes fit, and why the others do not.

use hearth_service::error::ApiError;
use hearth_types::{Name, VmId};
use iam_client::OpContext;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::types::{Explanation, NodeExplanation, WeightShown};
use plasmavmc_core::{NodeVerdict, OverQuota, Placement, Verdict};
use plasmavmc_store::node::volume_feature;
use plasmavmc_store::port::Port;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::vm_config::required_features;

use crate::create::{validated, wishes};
use crate::media::Media;
use crate::nic::draft::Draft;
use crate::root::Root;
use crate::vm::find;
use crate::{App, Scope, failover};

/// Explains how a new VM would be placed now, without changing anything.
pub async fn creation(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &VmConfig,
) -> Result<Explanation, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.create", project)?;
    let request = &crate::platform::resolved(app, scope.store, request).await?;
    let root = Root::find(&scope, request).await?;
    let valid = validated(app, request, &root)?;
    let basis = scope.store.basis(scope.project.id, &valid.groups).await?;
    let nics = Draft::of_vm(app, &scope, request).await?;
    let wanted = root.placement(wishes(&scope, request, &valid, root.image.as_ref(), &basis)?);
    let mut wanted = Media::find(app, &scope, request, &valid).await?.placement(wanted);
    wanted.features.extend(nics.features());
    let names = &request.settings.devices;
    wanted.excluded = crate::devices::admit(&scope, &[], names).await?.excluded(names);
    let quota = basis.quota.value;
    let over = basis.limits.admit(quota.used, valid.resources).err();
    explain(app, &scope, &wanted, over.as_ref(), None).await
}

/// Explains how an existing VM would be placed now, with the verdict for each node.
pub async fn vm(app: &App, ctx: &OpContext, project: &str, vm: &str) -> Result<Explanation, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.create", project)?;
    let record = find(&scope, vm).await?.record.value;
    let mut basis = scope.store.basis(scope.project.id, &record.groups).await?;
    for (_, group) in &mut basis.groups {
        if let Some(group) = group {
            group.value.members.remove(&record.id);
        }
    }
    let groups = basis
        .groups
        .iter()
        .filter_map(|(_, group)| Some(group.as_ref()?.value.seen()));
    let mut inventory = scope.store.devices_for(&record.settings.devices).await?;
    inventory.vms.retain(|other| other.id != record.id);
    let wanted = Placement {
        excluded: inventory.excluded(&record.settings.devices),
        groups: groups.collect(),
        ..placement_of(&record)
    };
    let here = Some((&record.placed.node, record.id));
    let mut explanation = explain(app, &scope, &wanted, None, here).await?;
    let guards = scope.store.guards().await?;
    let planned = scope.store.is_shut_down(&record.placed.node).await?;
    explanation.restart_elsewhere = Some(failover::explained(
        &record,
        guards.get(&record.placed.node),
        planned,
    ));
    Ok(explanation)
}

/// Builds the scheduler's placement request for an existing VM, without placement groups or device
/// exclusions.
pub(crate) fn placement_of(record: &VmRecord) -> Placement {
    let wishes = &record.wishes;
    Placement {
        resources: record.claim(),
        one_cell: wishes.one_cell,
        excluded: Default::default(),
        node_selector: wishes.node_selector.clone(),
        network_mode: wishes.network_mode,
        hypervisor: record.hypervisor.clone(),
        architecture: wishes.architecture.clone(),
        features: record
            .volumes
            .iter()
            .map(|volume| volume_feature(volume.class))
            .chain(record.ports().iter().flat_map(Port::features))
            .chain(required_features(&record.settings))
            .chain(wishes.features.iter().cloned())
            .collect(),
        image: record.image.as_ref().map(|image| image.sha256.clone()),
        node: None,
        pools: record
            .volumes
            .iter()
            .filter_map(|volume| Some((volume.pool.clone()?, 0)))
            .collect(),
        groups: Vec::new(),
        platform: crate::platform::to_boot(record),
    }
}

async fn explain(
    app: &App,
    scope: &Scope<'_>,
    wanted: &Placement,
    over: Option<&OverQuota>,
    here: Option<(&Name, VmId)>,
) -> Result<Explanation, ApiError> {
    app.nodes().refresh(scope.store).await?;
    let verdicts = app.nodes().explain(wanted, here);
    let fits = |verdict: &NodeVerdict| matches!(verdict.verdict, Verdict::Fits(_));
    Ok(Explanation {
        restart_elsewhere: None,
        placeable: over.is_none() && verdicts.iter().any(fits),
        quota: over.map(ToString::to_string),
        nodes: verdicts
            .iter()
            .map(|verdict| shown(verdict, here.map(|(node, _)| node)))
            .collect(),
    })
}

fn shown(verdict: &NodeVerdict, here: Option<&Name>) -> NodeExplanation {
    let (reasons, weight) = match &verdict.verdict {
        Verdict::Rejected(reasons) => (reasons.iter().map(ToString::to_string).collect(), None),
        Verdict::Fits(weight) => (Vec::new(), Some(weight)),
    };
    NodeExplanation {
        node: verdict.node.clone(),
        fits: weight.is_some(),
        current: here.is_some_and(|here| here.as_str() == verdict.node),
        reasons,
        weight: weight.map(|weight| WeightShown {
            total: weight.total(),
            room: weight.room,
            groups: weight.groups,
            image: weight.image,
        }),
    }
}
