//! Linked clones. One transaction creates the clone and its volumes on the source VM's node, and marks the
//! source as being cloned.
//!
//! A linked clone shares the disk data that it has not changed with its source.

use std::collections::BTreeMap;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use plasmavmc_client::snapshots::VmClone;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{OperationKind, OverQuota, Pick, StorageClass, Volume};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::records::{CloneSource, VmPlacement, VmRecord, VmVolume, VolumeRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::create::{VmCreation, create_vm_writes};
use plasmavmc_store::vm::disk_list::stored_options;
use plasmavmc_store::vm::snapshot::SNAPSHOTS_FEATURE;
use plasmavmc_store::volume::VolumeWrite;
use plasmavmc_store::{Stored, WriteSet, encode, keys, unchanged};
use serde_json::json;

use super::create::record::new_record;
use super::{snapshot, validate};
use crate::change::{Context, PlannedChange};
use crate::error::{invalid, vm_name_taken};
use crate::network::copy;
use crate::placement::placement_of;
use crate::volume::new_volume_id;
use crate::{Scope, wire};

/// Plans a clone of the VM `source`.
pub async fn plan(cx: &Context<'_>, source: &VmView, request: &VmClone) -> Result<PlannedChange, ApiError> {
    let (clone, volumes) = build_clone_records(cx, source, request).await?;
    // A volume that is being detached is not among `volumes`. If this request is queued, that volume may be
    // attached when the request runs, so it needs the permission too.
    let has_volumes =
        !volumes.is_empty() || source.record.value.volumes.iter().any(|volume| volume.detaching);
    if has_volumes {
        cx.authorize("vmc.volume.create")?;
    }
    Box::pin(claim_resources(cx, &source.record, clone, volumes)).await
}

/// Builds the records of the clone and its volumes. The clone still has its source's address.
async fn build_clone_records(
    cx: &Context<'_>,
    view: &VmView,
    request: &VmClone,
) -> Result<(VmRecord, Vec<VolumeRecord>), ApiError> {
    let app = cx.app;
    let scope = cx.scope;
    let source = &view.record.value;
    let source_snapshot = request
        .snapshot
        .as_deref()
        .map(|name| snapshot::find_ready(source, name))
        .transpose()?;
    snapshot::check_can_snapshot(view)?;
    view.check_disks_present()?;

    // Start from the configuration at the time of the snapshot, or else the current one.
    let snapshot_record = match source_snapshot {
        Some(source_snapshot) => scope.store.snapshot(source, source_snapshot.id).await?,
        None => None,
    };
    let mut config = snapshot_record.map_or_else(|| source.config(), |record| record.config);
    config.name.clone_from(&request.name);
    config.start = request.start;
    config.ha = source.ha;
    config.restart = Some(source.restart);
    config.settings.deletion_protection = false;
    // The clone starts on its source's node, which anti-affinity would forbid.
    config.groups.clear();
    // The passthrough devices stay with the source.
    config.settings.devices.clear();
    let valid = validate::clone(app, &config)?;
    super::dedicated::admit(app, scope, &config.settings).await?;

    let placement = VmPlacement {
        // The epoch counts a VM's placements, and this is the clone's first.
        epoch: 1,
        ..source.placement.clone()
    };
    let id = VmId::from_uuid(cx.id);
    let mut clone = new_record(scope, id, &config, &valid, source.image.as_ref(), placement);
    clone.generation_id = super::disk_list::first_generation_id(scope, &clone.hypervisor).await?;
    clone.ssh_keys.clone_from(&config.ssh_keys);
    clone.user_data.clone_from(&config.user_data);
    clone.resources.disk_bytes = source.resources.disk_bytes;
    clone.node_requirements.clone_from(&source.node_requirements);
    // The clone's disks are layers on top of its source's, so any node that runs it must support snapshots.
    clone
        .node_requirements
        .features
        .insert(SNAPSHOTS_FEATURE.to_owned());
    if let Some(holder) = scope.store.vm_by_name(source.project_id, &clone.name).await? {
        return Err(vm_name_taken(
            &clone.name,
            &source.project,
            holder.record.value.id,
        ));
    }

    // Clone the boot volume, and the volumes that the snapshot covers or that are attached now.
    let is_included = |volume: &&VmVolume| match source_snapshot {
        Some(snapshot) => volume.boot || snapshot.volumes.contains(&volume.id),
        None => volume.boot || !volume.detaching,
    };
    let mut volumes = Vec::new();
    let mut source_volume_ids = BTreeMap::new();
    for original in source.volumes.iter().filter(is_included) {
        let volume = cloned_volume(scope, &clone, original).await?;
        let mut attachment = volume.new_attachment(clone.generation);
        // Clear the image, so that the node never creates the volume from it. A fresh disk would hide a
        // failed clone.
        attachment.image = None;
        attachment.boot = original.boot;
        // The boot volume is deleted with the clone. The other volumes outlive it.
        attachment.is_root_disk = original.boot;
        clone.volumes.push(attachment);
        if !original.boot {
            source_volume_ids.insert(volume.id, original.id);
        }
        volumes.push(volume);
    }
    let further_volumes = source
        .volumes
        .iter()
        .filter(is_included)
        .filter(|volume| !volume.boot);
    let volume_options = further_volumes.map(|volume| source.options_of_volume(volume.id));
    clone.disk_options = stored_options([source.options_of_disk(0)].into_iter().chain(volume_options));
    clone.snapshots.clone_source = Some(CloneSource {
        vm: source.id,
        snapshot: source_snapshot.map(|source_snapshot| source_snapshot.id),
        volumes: source_volume_ids,
    });
    Ok((clone, volumes))
}

async fn cloned_volume(
    scope: &Scope<'_>,
    clone: &VmRecord,
    original: &VmVolume,
) -> Result<VolumeRecord, ApiError> {
    let name = if original.boot {
        clone.name.to_string()
    } else {
        format!("{}-{}", clone.name, original.name)
    };
    let name: Name = name.parse().map_err(|error| {
        invalid(format!("the clone's volume would be named `{name}`: {error}"))
            .hint("give the clone a shorter name")
    })?;
    let existing = scope.store.volume_by_name(clone.project_id, &name).await?;
    if existing.is_some() {
        let message = format!(
            "project `{}` already has a volume `{name}`, and the clone's volume needs that name",
            clone.project
        );
        return Err(ApiError::new(ErrorKind::AlreadyExists, message)
            .hint("choose another name, or delete that volume first"));
    }
    let original_record = scope.store.volume(clone.project_id, original.id).await?;
    let node = clone.placement.node.as_str();
    Ok(VolumeRecord {
        version: VERSION,
        id: new_volume_id(),
        project_id: clone.project_id,
        project: clone.project.clone(),
        name,
        volume: Volume {
            class: original.class,
            pool: original.pool.clone(),
            node: (original.class == StorageClass::Local).then(|| node.to_owned()),
            ..Volume::new_attached(clone.id, node, original.size_bytes)
        },
        image: None,
        source: None,
        created_at_ms: now_ms(),
        operation: None,
        labels: original_record
            .map(|stored| stored.value.labels)
            .unwrap_or_default(),
    })
}

/// Claims quota, node capacity and addresses for the clone.
async fn claim_resources(
    cx: &Context<'_>,
    source: &Stored<VmRecord>,
    mut clone: VmRecord,
    volumes: Vec<VolumeRecord>,
) -> Result<PlannedChange, ApiError> {
    let app = cx.app;
    let scope = cx.scope;
    let store = scope.store;

    // An address that looks free may be in use on a node that has not reported its VMs yet.
    store.check_all_reported().await?;
    let nics = copy::for_clone(app, scope, &source.value).await?;
    let placement_groups = [];
    let inputs = store.placement_inputs(clone.project_id, placement_groups).await?;

    // Add the clone and its volumes to the project's usage, within the quota.
    let exhausted = |reason: String| ApiError::new(ErrorKind::ResourceExhausted, reason);
    let over_quota = |excess: OverQuota| {
        exhausted(excess.to_string())
            .hint("delete unused resources or ask for a higher quota; see `hearth quota show`")
    };
    let limits = &inputs.limits;
    let mut used = limits
        .admit(inputs.quota.value.used, clone.resources)
        .map_err(over_quota)?;
    for record in &volumes {
        let volume_count = 1;
        used = limits
            .admit_volume(used, volume_count, record.volume.size_bytes)
            .map_err(over_quota)?;
    }

    // Claim capacity on the source's node.
    let no_capacity = |reason: String| {
        exhausted(format!(
            "a clone starts on node {}, with its source: {reason}",
            source.value.placement.node
        ))
        .hint("make room there, or move the source with `hearth vm migrate`")
    };
    let mut placement = placement_of(&clone);
    placement.features.extend(nics.features());
    placement.node = Some(clone.placement.node.to_string());
    app.nodes().refresh(store).await?;
    let (decision, node) = app
        .nodes()
        .decide(&placement, Pick::AnyCandidate, rand::random())
        .map_err(|error| no_capacity(error.to_string()))?;

    let mut alloc_record = node.alloc.value.clone();
    let no_space = || no_capacity("it does not have enough free disk space".to_owned());
    alloc_record
        .alloc
        .claim(clone.id, clone.resources, decision.limits)
        .map_err(|_| no_space())?;
    let policy = app.config().policy();
    for VolumeRecord { id, volume, .. } in &volumes {
        if volume.class != StorageClass::Local {
            continue;
        }
        let pool = volume.pool.as_deref();
        let fits = node.claim_disk(&policy, &mut alloc_record.alloc, pool, *id, volume.size_bytes);
        if !fits {
            return Err(no_space());
        }
    }
    let nic_writes = nics.attach_to(app, scope, &mut clone).await?;

    // The source lists the clone until its disks exist, which blocks conflicting requests.
    let mut updated_source = source.value.clone();
    updated_source.snapshots.clones.push(clone.id);
    let source_key = keys::vm(updated_source.project_id, updated_source.id);
    let mut write_set = WriteSet {
        guards: vec![unchanged(&source_key, source.revision)],
        writes: vec![encode(&source_key, &updated_source)?],
    };
    for volume in &volumes {
        let volume_creation = VolumeWrite {
            before: None,
            after: volume,
        };
        write_set = write_set.and(volume_creation.write_set()?);
    }

    let operation = cx
        .begin_operation(OperationKind::Create, &mut clone)
        .with_display_kind("clone");
    // The response shows the clone as a VM that is not stored yet and that no node has reported.
    let view = VmView::unobserved(Stored::absent(clone));
    let response = wire::vm(&view, &app.config().domain);

    let creation = VmCreation {
        vm: &view.record.value,
        node: &node,
        alloc: &alloc_record,
        placement_inputs: &inputs,
        used,
        request_key: None,
        write_set: &write_set.and(nic_writes),
    };
    Ok(PlannedChange {
        activity: Activity::Clone,
        operation: Some(operation),
        vm: Some(updated_source),
        write_set: create_vm_writes(&creation)?,
        fail_points: ["create.decided", "create.written"],
        ..PlannedChange::no_op(json!(response))
    })
}
