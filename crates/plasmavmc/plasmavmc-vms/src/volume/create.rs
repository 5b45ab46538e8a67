//! Plans the creation of a volume: validates the request, chooses a node and builds one transaction.

use chainfire_client::Compare;
use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VolumeId};
use plasmavmc_client::storage::VolumeConfig;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{OperationKind, StorageClass, Volume, VolumeGoal, check_volume_size};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{ImageRecord, ImageReference, SourceVolumeRef, VolumeRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::volume::reconciler::can_work_on_class;
use plasmavmc_store::volume::{FAIL_POINTS, VolumeChange};
use plasmavmc_store::{Stored, WriteSet, encode, keys, unchanged};
use serde_json::json;

use super::capacity::{candidate_nodes, claim_on, free_bytes, no_storage_node_error, quota_after_adding};
use crate::change::{Context, PlannedChange, Subject, operation};
use crate::error::{invalid, volume_error};
use crate::image::usable::usable_image;
use crate::placement::pools;
use crate::{App, Scope, wire};

/// Volume sizes are multiples of 1 MiB.
const SIZE_GRANULARITY_BYTES: u64 = 1 << 20;

/// A validated request, with its image or source volume resolved.
struct ValidatedRequest {
    name: Name,
    class: StorageClass,
    node: Option<Name>,
    pool: Option<String>,
    size_bytes: u64,
    image: Option<Stored<ImageRecord>>,
    source: Option<Stored<VolumeRecord>>,
}

impl ValidatedRequest {
    /// Returns the image that the volume originates from. A copy inherits the image of its source.
    fn image(&self) -> Option<ImageReference> {
        let requested = self
            .image
            .as_ref()
            .map(|image| ImageReference::from(&image.value));
        requested.or_else(|| self.source.as_ref()?.value.image.clone())
    }

    fn source(&self) -> Option<SourceVolumeRef> {
        self.source.as_ref().map(|source| SourceVolumeRef {
            id: source.value.id,
            name: source.value.name.clone(),
            class: source.value.volume.class,
            pool: source.value.volume.pool.clone(),
        })
    }
}

pub async fn plan(
    cx: &Context<'_>,
    subject: &Subject,
    request: &VolumeConfig,
) -> Result<PlannedChange, ApiError> {
    let app = cx.app;
    let scope = cx.scope;
    let validated = validate(scope, subject, request).await?;
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    if let Some(existing) = scope
        .store
        .volume_by_name(scope.project.id, &validated.name)
        .await?
    {
        let message = format!(
            "project `{}` already has a volume `{}` ({})",
            scope.project.name, validated.name, existing.value.id
        );
        return Err(ApiError::new(ErrorKind::AlreadyExists, message)
            .hint("choose another name, or delete that volume first"));
    }

    let node = choose_node(app, scope, &validated).await?;
    let mut record = VolumeRecord {
        version: VERSION,
        id: VolumeId::from_uuid(cx.id),
        project_id: scope.project.id,
        project: scope.project.name.clone(),
        name: validated.name.clone(),
        volume: Volume {
            frozen: request.snapshot,
            protected: request.deletion_protection,
            pool: validated.pool.clone(),
            ..Volume::new(validated.class, node.name.as_str(), validated.size_bytes)
        },
        image: validated.image(),
        source: validated.source(),
        created_at_ms: now_ms(),
        operation: None,
        labels: request.labels.clone(),
    };
    let kind = OperationKind::CreateVolume;
    let no_vm = None;
    let create_operation = operation::begin_on_volume(cx, kind, &mut record, VolumeGoal::Provisioned, no_vm);
    let no_vm_names = Default::default();
    let response = wire::volume(&record, &no_vm_names);

    let added_volumes = 1;
    let (quota, used) = quota_after_adding(scope, added_volumes, validated.size_bytes).await?;
    let alloc = match validated.class {
        StorageClass::Shared | StorageClass::Rbd => None,
        StorageClass::Local => Some(claim_on(app, &node, &record)?),
    };

    let write_set = dependency_writes(&validated, &node)?;
    let change = VolumeChange {
        before: None,
        after: Some(&record),
        vm: None,
        quota: Some((&quota, used)),
        alloc: alloc.as_ref().map(|after| (&node.name, &node.alloc, after)),
        write_set,
    };
    Ok(PlannedChange {
        activity: Activity::Copy,
        operation: Some(create_operation),
        write_set: change.into_write_set()?,
        fail_points: FAIL_POINTS,
        ..PlannedChange::no_op(json!(response))
    })
}

/// Returns the guards and writes that make the creation conflict with the loss of its node, image or source.
fn dependency_writes(validated: &ValidatedRequest, node: &NodeSnapshot) -> Result<WriteSet, ApiError> {
    let mut write_set = WriteSet::default();
    // The session key exists while the node's agent is connected.
    write_set.guards.push(Compare::exists(keys::session(&node.name)));
    if let Some(image) = &validated.image {
        write_set
            .guards
            .push(unchanged(&image.value.key(), image.revision));
    }
    if let Some(source) = &validated.source {
        // Rewrite the source unchanged to bump its revision. A concurrent deletion then fails its guard,
        // retries and sees the copy.
        let key = keys::volume(source.value.project_id, source.value.id);
        write_set.guards.push(unchanged(&key, source.revision));
        write_set.writes.push(encode(&key, &source.value)?);
    }
    Ok(write_set)
}

async fn validate(
    scope: &Scope<'_>,
    subject: &Subject,
    request: &VolumeConfig,
) -> Result<ValidatedRequest, ApiError> {
    let name: Name = request
        .name
        .parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
    let class: StorageClass = match request.class.as_str() {
        "" => StorageClass::Local,
        class => class.parse().map_err(|reason| volume_error(&reason))?,
    };
    let node = request.node.as_deref().map(str::parse::<Name>).transpose();
    let node = node.map_err(|error| invalid(format!("invalid node name: {error}")))?;
    if node.is_some() && class.is_shared() {
        return Err(invalid("a shared volume cannot be placed on a node")
            .hint("omit the node, or use the class `local`"));
    }

    let image = match &request.image {
        Some(image) => Some(usable_image(scope, image).await?),
        None => None,
    };
    let source = source_volume(subject, request)?;
    let requests_storage = !request.class.is_empty() || request.pool.is_some();
    let class = match &source {
        // A copy uses its source's storage class unless the request specifies a class or pool.
        Some(source) if !requests_storage => source.value.volume.class,
        _ => class,
    };
    let source_pool = match &source {
        Some(source) if !class.is_shared() => source.value.volume.pool.as_deref(),
        _ => None,
    };
    let pool = pools::parse(request.pool.as_deref().or(source_pool), class)?;

    let min_bytes = if let Some(source) = &source {
        source.value.volume.size_bytes
    } else if let Some(image) = &image {
        image.value.virtual_size_bytes.div_ceil(SIZE_GRANULARITY_BYTES) * SIZE_GRANULARITY_BYTES
    } else {
        0
    };
    let size_bytes = match request.size_bytes {
        // The request gives no size, so the volume gets the size of its source or image.
        0 => min_bytes,
        requested_bytes if requested_bytes < min_bytes => {
            return Err(invalid(format!(
                "the source has {min_bytes} bytes, but only {requested_bytes} were requested"
            ))
            .hint("request a larger size, or omit the size"));
        }
        requested_bytes => requested_bytes,
    };
    // A copy keeps the size of its source, which for an imported disk need not be a whole number of MiB.
    let is_size_of_source = source.is_some() && size_bytes == min_bytes;
    if !is_size_of_source {
        check_volume_size(size_bytes).map_err(|reason| volume_error(&reason))?;
    }
    Ok(ValidatedRequest {
        name,
        class,
        node,
        pool,
        size_bytes,
        image,
        source,
    })
}

/// Returns the volume to copy, if the request has one, after checking that it can be copied.
fn source_volume(
    subject: &Subject,
    request: &VolumeConfig,
) -> Result<Option<Stored<VolumeRecord>>, ApiError> {
    let Some(name) = &request.source else {
        if request.snapshot {
            return Err(
                invalid("a snapshot needs a source volume").hint("name the volume to take a snapshot of")
            );
        }
        return Ok(None);
    };
    if request.image.is_some() || (request.snapshot && request.size_bytes != 0) {
        return Err(
            invalid("a copy of a volume cannot have an image, and a snapshot cannot have a size")
                .hint("omit them"),
        );
    }
    let source = subject.volume()?.clone();
    if let Some(view) = &subject.vm
        && view.record.value.warm_import().is_some()
    {
        view.record.value.check_has_data()?;
    }
    if source.value.volume.deleting {
        return Err(volume_error(&plasmavmc_core::VolumeRequestError::Deleting));
    }
    if !source.value.volume.provisioned {
        let message = format!("volume `{name}` is still being created");
        return Err(
            ApiError::new(ErrorKind::FailedPrecondition, message).hint("try again when it is available")
        );
    }
    Ok(Some(source))
}

/// Chooses the node that creates the volume. A local volume then stays on that node.
async fn choose_node(
    app: &App,
    scope: &Scope<'_>,
    request: &ValidatedRequest,
) -> Result<NodeSnapshot, ApiError> {
    let nodes = scope.store.nodes().await?;
    let pool = request.pool.as_deref();
    let mut nodes = candidate_nodes(app, nodes, request.class, pool);
    if let Some(source) = &request.source {
        // Only a node that has the source open, or is able to open it, can copy it.
        nodes.retain(|node| can_work_on_class(node, source.value.volume.class));
        if let Some(source_node) = source.value.volume.holder_node() {
            nodes.retain(|node| node.name.as_str() == source_node);
            if nodes.is_empty() {
                let message = format!("the volume's node {source_node} cannot copy it now");
                return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                    .hint("check in `hearth node list` that the node is ready and not cordoned"));
            }
        }
    }

    // A node without the pool passes this check. Claiming the space later reports the missing pool.
    let has_space =
        |node: &NodeSnapshot| free_bytes(app, node, pool).is_none_or(|free| free >= request.size_bytes);
    let Some(requested_node) = &request.node else {
        // The candidates are ordered by free space, with the most first.
        let emptiest = nodes
            .first()
            .cloned()
            .ok_or_else(|| no_storage_node_error(request.class))?;
        if request.class == StorageClass::Local && !has_space(&emptiest) {
            return Err(
                ApiError::new(ErrorKind::ResourceExhausted, "no node has enough free disk space")
                    .hint("request less or delete unused resources; `hearth node list` shows free capacity"),
            );
        }
        return Ok(emptiest);
    };
    let chosen = nodes.into_iter().find(|node| node.name == *requested_node);
    let chosen = chosen.ok_or_else(|| {
        let message = format!("node `{requested_node}` cannot take a new volume now");
        ApiError::new(ErrorKind::FailedPrecondition, message)
            .hint("check in `hearth node list` that the node exists, is ready and is not cordoned")
    })?;
    if has_space(&chosen) {
        Ok(chosen)
    } else {
        Err(no_space_error(&chosen))
    }
}

fn no_space_error(node: &NodeSnapshot) -> ApiError {
    let message = format!("node `{}` does not have enough free disk space", node.name);
    ApiError::new(ErrorKind::ResourceExhausted, message)
        .hint("request less or choose another node; `hearth node list` shows free capacity")
}
