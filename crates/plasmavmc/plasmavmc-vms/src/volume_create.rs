//! Plans the creation of a volume: validates the request, chooses a node and builds one transaction.

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VolumeId};
use plasmavmc_client::storage::VolumeConfig;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{OperationKind, StorageClass, Volume, VolumeGoal, check_volume_size};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{ImageRecord, ImageUse, VERSION, VolumeRecord, VolumeUse};
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::volume::{FAIL_POINTS, VolumeChange};
use plasmavmc_store::volume_sweep::can_keep;
use plasmavmc_store::{Stored, encode, keys, unchanged};
use serde_json::json;

use crate::change::{Context, Planned, Subject};
use crate::create::usable_image;
use crate::pools;
use crate::vm::invalid;
use crate::volume::{able, admitted, claim_on, free_bytes, no_keeper, refused};
use crate::{App, Scope, operation, wire};

/// Volume sizes are multiples of 1 MiB.
const GRAIN_BYTES: u64 = 1 << 20;

/// A validated request, with its image or source volume resolved.
struct Checked {
    name: Name,
    class: StorageClass,
    node: Option<Name>,
    pool: Option<String>,
    size_bytes: u64,
    image: Option<Stored<ImageRecord>>,
    source: Option<Stored<VolumeRecord>>,
}

impl Checked {
    /// Returns the image that the volume originates from. A copy inherits the image of its source.
    fn image(&self) -> Option<ImageUse> {
        let own = self.image.as_ref().map(|image| ImageUse::from(&image.value));
        own.or_else(|| self.source.as_ref()?.value.image.clone())
    }

    fn source(&self) -> Option<VolumeUse> {
        self.source.as_ref().map(|source| VolumeUse {
            id: source.value.id,
            name: source.value.name.clone(),
            class: source.value.volume.class,
            pool: source.value.volume.pool.clone(),
        })
    }
}

pub async fn plan(cx: &Context<'_>, subject: &Subject, request: &VolumeConfig) -> Result<Planned, ApiError> {
    let app = cx.app;
    let scope = cx.scope;
    let checked = checked(scope, subject, request).await?;
    if let Some(holder) = scope
        .store
        .volume_by_name(scope.project.id, &checked.name)
        .await?
    {
        let message = format!(
            "project `{}` already has a volume `{}` ({})",
            scope.project.name, checked.name, holder.value.id
        );
        return Err(ApiError::new(ErrorKind::AlreadyExists, message)
            .hint("choose another name, or delete that volume first"));
    }
    let keeper = keeper(app, scope, &checked).await?;
    let mut record = VolumeRecord {
        version: VERSION,
        id: VolumeId::from_uuid(cx.id),
        project_id: scope.project.id,
        project: scope.project.name.clone(),
        name: checked.name.clone(),
        volume: Volume {
            frozen: request.snapshot,
            protected: request.deletion_protection,
            pool: checked.pool.clone(),
            ..Volume::new(checked.class, keeper.name.as_str(), checked.size_bytes)
        },
        image: checked.image(),
        source: checked.source(),
        created_at_ms: now_ms(),
        operation: None,
    };
    let kind = OperationKind::CreateVolume;
    let begun = operation::begin_on_volume(cx, kind, &mut record, VolumeGoal::Made, None);
    let answer = wire::volume(&record, &Default::default());
    let (quota, used) = admitted(scope, 1, checked.size_bytes).await?;
    let alloc = match checked.class {
        StorageClass::Shared | StorageClass::Rbd => None,
        StorageClass::Local => Some(claim_on(app, &keeper, &record)?),
    };
    let mut write_set = WriteSet::default();
    write_set
        .guards
        .push(Compare::exists(keys::session(&keeper.name)));
    if let Some(image) = &checked.image {
        write_set
            .guards
            .push(unchanged(&image.value.key(), image.revision));
    }
    if let Some(source) = &checked.source {
        // Rewrite the source unchanged to bump its revision. A concurrent deletion then fails its guard,
        // retries and sees the copy.
        let key = keys::volume(source.value.project_id, source.value.id);
        write_set.guards.push(unchanged(&key, source.revision));
        write_set.writes.push(encode(&key, &source.value)?);
    }
    let change = VolumeChange {
        before: None,
        after: Some(&record),
        vm: None,
        quota: Some((&quota, used)),
        alloc: alloc.as_ref().map(|after| (&keeper.name, &keeper.alloc, after)),
        write_set,
    };
    Ok(Planned {
        activity: Activity::Copy,
        operation: Some(begun),
        write_set: change.into_write_set()?,
        fail_points: FAIL_POINTS,
        ..Planned::nothing(json!(answer))
    })
}

async fn checked(scope: &Scope<'_>, subject: &Subject, request: &VolumeConfig) -> Result<Checked, ApiError> {
    let name: Name = request
        .name
        .parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
    let class: StorageClass = match request.class.as_str() {
        "" => StorageClass::Local,
        class => class.parse().map_err(|why| refused(&why))?,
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
    let source = source(subject, request)?;
    let class = match &source {
        // A copy uses its source's storage class unless the request specifies a class or pool.
        Some(source) if request.class.is_empty() && request.pool.is_none() => source.value.volume.class,
        _ => class,
    };
    let inherited = source
        .as_ref()
        .and_then(|source| source.value.volume.pool.as_deref())
        .filter(|_| !class.is_shared());
    let pool = pools::parse(request.pool.as_deref().or(inherited), class)?;
    let least = match (&image, &source) {
        (_, Some(source)) => source.value.volume.size_bytes,
        (Some(image), None) => image.value.virtual_size_bytes.div_ceil(GRAIN_BYTES) * GRAIN_BYTES,
        (None, None) => 0,
    };
    let size_bytes = match request.size_bytes {
        0 => least,
        given if given < least => {
            return Err(invalid(format!(
                "the source has {least} bytes, but only {given} were requested"
            ))
            .hint("request a larger size, or omit the size"));
        }
        given => given,
    };
    check_volume_size(size_bytes).map_err(|why| refused(&why))?;
    Ok(Checked {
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
fn source(subject: &Subject, request: &VolumeConfig) -> Result<Option<Stored<VolumeRecord>>, ApiError> {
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
    if source.value.volume.deleting {
        return Err(refused(&plasmavmc_core::VolumeRefused::Deleting));
    }
    if !source.value.volume.made {
        let message = format!("volume `{name}` is still being created");
        return Err(
            ApiError::new(ErrorKind::FailedPrecondition, message).hint("try again when it is available")
        );
    }
    Ok(Some(source))
}

/// Chooses the node that creates the volume. A local volume then stays on that node.
async fn keeper(app: &App, scope: &Scope<'_>, checked: &Checked) -> Result<NodeSnapshot, ApiError> {
    let nodes = scope.store.nodes().await?;
    let pool = checked.pool.as_deref();
    let mut nodes = able(app, nodes, checked.class, pool);
    if let Some(source) = &checked.source {
        // Only a node that has the source open, or is able to open it, can copy it.
        nodes.retain(|node| can_keep(node, source.value.volume.class));
        if let Some(own) = source.value.volume.holder_node() {
            nodes.retain(|node| node.name.as_str() == own);
            if nodes.is_empty() {
                let message = format!("the volume's node {own} cannot copy it now");
                return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                    .hint("check in `hearth node list` that the node is ready and not cordoned"));
            }
        }
    }
    // A missing pool passes here, because claiming the space reports it.
    let probe =
        |node: &NodeSnapshot| free_bytes(app, node, pool).is_none_or(|free| free >= checked.size_bytes);
    let Some(wanted) = &checked.node else {
        let first = nodes.first().cloned().ok_or_else(|| no_keeper(checked.class))?;
        if checked.class == StorageClass::Local && !probe(&first) {
            return Err(
                ApiError::new(ErrorKind::ResourceExhausted, "no node has enough free disk space")
                    .hint("request less or delete unused resources; `hearth node list` shows free capacity"),
            );
        }
        return Ok(first);
    };
    let found = nodes.into_iter().find(|node| node.name == *wanted);
    let found = found.ok_or_else(|| {
        let message = format!("node `{wanted}` cannot take a new volume now");
        ApiError::new(ErrorKind::FailedPrecondition, message)
            .hint("check in `hearth node list` that the node exists, is ready and is not cordoned")
    })?;
    if probe(&found) {
        Ok(found)
    } else {
        Err(no_room(&found))
    }
}

fn no_room(node: &NodeSnapshot) -> ApiError {
    let message = format!("node `{}` does not have enough free disk space", node.name);
    ApiError::new(ErrorKind::ResourceExhausted, message)
        .hint("request less or choose another node; `hearth node list` shows free capacity")
}
