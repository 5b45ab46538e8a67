//! Image visibility, publishing and deletion.
//!
//! An image is either public or owned by one project. A name resolves to the project's own image first, and
//! otherwise to the public one.
//!
//! An *appliance* is an image with data disks, which are images of their own. An image that is still in use
//! can be *retired*: it gives up its name at once, and is deleted when its last user is gone. An image that
//! only the trash needs is retired by every deletion, and is no longer listed.
//!
//! In the closures that are passed to [`IdempotentRequest::run`], `Ok(None)` means that a concurrent change
//! got in the way, and the closure runs again.

pub mod contents;
pub mod create;
pub mod download;
pub mod import;
pub(crate) mod job;
pub mod update;
pub(crate) mod usable;

use hearth_api::references::is_meant;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::Labeled;
use hearth_types::{Name, ProjectId};
use iam_client::projects::ResourceKind;
use iam_client::{OpContext, ResourceRef};
use plasmavmc_client::images::{ImageDetails, ImageName, ImageSource, ProjectImage};
use plasmavmc_client::types::Image;
use plasmavmc_hub::image_replication::delete_unreferenced_image_file;
use plasmavmc_store::db::deferred::{self, DeferredDeletion};
use plasmavmc_store::records::ImageRecord;
use plasmavmc_store::{Store, Stored, unchanged};

use self::contents::appliance_conflict;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::precondition;
use crate::{App, Scope, wire};

/// An image's owner is a project, or `None` if the image is public.
const PUBLIC: Option<ProjectId> = None;

fn image_not_found(name: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("image `{name}` not found"))
        .hint("list images with `hearth image list`")
}

pub(crate) fn project_image(record: &ImageRecord) -> Labeled<ProjectImage> {
    let image = ProjectImage {
        name: record
            .dotted_name
            .clone()
            .unwrap_or_else(|| record.name.clone().into()),
        public: record.project.is_none(),
        source: record.source.clone().map(|source| ImageSource {
            formats: source.formats,
            sha256: source.sha256,
        }),
        warnings: record.warnings.clone(),
        kind: record.kind,
        defaults: record.defaults.clone(),
        ..wire::image(record).into()
    };
    Labeled::new(image, record.labels.clone())
}

fn public_image(record: &ImageRecord) -> Labeled<Image> {
    Labeled::new(wire::image(record), record.labels.clone())
}

/// Returns the project's scope if the caller may perform `action` in the project, or `cluster_action` in the
/// whole cluster. The second check supports custom roles that have only cluster-wide permissions for images.
pub(crate) fn project_scope<'a>(
    app: &'a App,
    ctx: &OpContext,
    project: &str,
    action: &'static str,
    cluster_action: &'static str,
) -> Result<Scope<'a>, ApiError> {
    let denied = match app.authorize_in_project(ctx, action, project) {
        Ok(scope) => return Ok(scope),
        Err(denied) => denied,
    };
    let project_ref = match project.parse::<Name>() {
        Ok(name) => app.authorizer().project(&name),
        Err(_) => None,
    };
    match (project_ref, app.authorize_in_cluster(ctx, cluster_action)) {
        (Some(project), Ok(store)) => Ok(Scope { store, project }),
        _ => Err(denied),
    }
}

/// Looks up an image by name in `project`, which may be [`PUBLIC`].
async fn find(
    store: &Store,
    project: Option<ProjectId>,
    name: &str,
) -> Result<Option<Stored<ImageRecord>>, ApiError> {
    let Ok(parsed) = name.parse::<ImageName>() else {
        return Ok(None);
    };
    let image = store.image_by_name(project, parsed.label()).await?;
    // A request can name a public image by its ID, although the project has its own image of that name.
    Ok(image.filter(|image| is_meant(crate::references::IMAGE, name, image.value.id.as_uuid())))
}

/// Resolves an image name in a project, falling back to the public images. All uses of an image by name go
/// through this function.
pub async fn resolve(scope: &Scope<'_>, name: &str) -> Result<Option<Stored<ImageRecord>>, ApiError> {
    match find(scope.store, Some(scope.project.id), name).await? {
        Some(own) => Ok(Some(own)),
        None => find(scope.store, PUBLIC, name).await,
    }
}

/// Lists the public images and, if `project` is given, the images of that project.
async fn visible_images<T>(
    store: &Store,
    project: Option<ProjectId>,
    to_response: fn(&ImageRecord) -> T,
) -> Result<Vec<T>, ApiError> {
    let images = store.images().await?;
    let mut visible = Vec::new();
    for owner in project.map(Some).into_iter().chain([PUBLIC]) {
        let owned = images
            .iter()
            .map(|image| &image.value)
            .filter(|image| image.project == owner && !image.deleting);
        visible.extend(store.classify_images(owner, owned.cloned().collect()).await?.live);
    }
    // The sort is stable, so a project's image stays before the public one of the same name.
    visible.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(visible.iter().map(to_response).collect())
}

pub async fn list(app: &App, ctx: &OpContext) -> Result<Vec<Labeled<Image>>, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.image.list")?;
    visible_images(store, PUBLIC, public_image).await
}

pub async fn list_in_project(
    app: &App,
    ctx: &OpContext,
    project: &str,
) -> Result<Vec<Labeled<ProjectImage>>, ApiError> {
    let scope = project_scope(app, ctx, project, "vmc.projectimage.list", "vmc.image.import")?;
    visible_images(scope.store, Some(scope.project.id), project_image).await
}

pub async fn get(app: &App, ctx: &OpContext, name: &str) -> Result<Labeled<Image>, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.image.list")?;
    let image = find(store, PUBLIC, name)
        .await?
        .ok_or_else(|| image_not_found(name))?;
    Ok(public_image(&image.value))
}

pub async fn get_in_project(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
) -> Result<ImageDetails, ApiError> {
    let scope = project_scope(app, ctx, project, "vmc.projectimage.list", "vmc.image.import")?;
    let image = resolve(&scope, name)
        .await?
        .ok_or_else(|| image_not_found(name))?;
    let mut details = ImageDetails::from(project_image(&image.value).value);
    details.labels = image.value.labels.clone();
    details.copies = wire::integrity::image_copies(scope.store, &image.value.sha256).await?;
    // The nodes that cache a public image show where other projects' VMs run.
    let may_see_nodes = app
        .authorizer()
        .check(ctx.actor(), "vmc.node.list", &ResourceRef::Root)
        .is_ok();
    if !may_see_nodes {
        details.copies = wire::integrity::worst_copy(&details.copies).into_iter().collect();
    }
    Ok(details)
}

/// Publishes a project's image, or moves a public image into the project. VMs and volumes created from the
/// image are not affected.
pub async fn set_public(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    public: bool,
    key: &IdempotencyKey,
) -> Result<Labeled<ProjectImage>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.projectimage.list", project)?;
    let project_id = Some(scope.project.id);
    let store = app.authorize_in_cluster(ctx, "vmc.image.publish")?;
    let (old_owner, new_owner, call) = if public {
        (project_id, PUBLIC, "publish_image")
    } else {
        (PUBLIC, project_id, "unpublish_image")
    };
    let idempotent = IdempotentRequest::new(store, project_id, key, call, &name)?;
    idempotent
        .run(|| async {
            let at_old_owner = find(store, old_owner, name)
                .await?
                .filter(|image| !image.value.deleting);
            let at_new_owner = find(store, new_owner, name).await?;
            let Some(image) = at_old_owner else {
                // Either the image does not exist, or it already has the requested visibility.
                let existing = at_new_owner.ok_or_else(|| image_not_found(name))?;
                let response = project_image(&existing.value);
                let guard = unchanged(&existing.value.key(), existing.revision);
                if !idempotent.store_response(&response, vec![guard]).await? {
                    return Ok(None);
                }
                return Ok(Some(response));
            };
            if let Some(other) = at_new_owner {
                if other.value.id == image.value.id {
                    // The image moved between the two reads.
                    return Ok(None);
                }
                let message =
                    format!("image `{name}` exists both as a public image and in project `{project}`");
                return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                    .hint("delete one of them, or import the file under another name"));
            }
            // A server of an older release knows no private images, and deletes its copy of the file when an
            // image is unpublished. This server must therefore have its own copy first.
            if !public && !app.images().path(&image.value.sha256).exists() {
                let message = format!("this server has no copy of image `{name}` yet");
                return Err(ApiError::new(ErrorKind::Unavailable, message).hint("try again in a moment"));
            }

            let moved = ImageRecord {
                project: new_owner,
                ..image.value.clone()
            };
            let response = project_image(&moved);
            let write_set = idempotent.write_set(&response)?;
            if !store.move_image(&image, &moved, write_set).await? {
                return Ok(None);
            }
            tracing::info!(image = name, project, public, "image visibility changed");
            Ok(Some(response))
        })
        .await
}

pub async fn delete(
    app: &App,
    ctx: &OpContext,
    name: &str,
    when_unused: bool,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.image.delete")?;
    delete_from(app, store, PUBLIC, name, Deletion::Requested { when_unused }, key).await?;
    try_delete_retired(app, PUBLIC).await;
    Ok(())
}

pub async fn delete_in_project(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    when_unused: bool,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let scope = project_scope(app, ctx, project, "vmc.projectimage.delete", "vmc.image.delete")?;
    let project = Some(scope.project.id);
    delete_from(
        app,
        scope.store,
        project,
        name,
        Deletion::Requested { when_unused },
        key,
    )
    .await?;
    try_delete_retired(app, project).await;
    Ok(())
}

#[derive(Clone, Copy)]
enum Deletion {
    /// A user's request. With `when_unused`, an image that is in use is retired.
    Requested { when_unused: bool },
    /// The removal of a retired image.
    Deferred,
}

/// What becomes of an image that is marked as deleting.
enum Disposal {
    Remove,
    /// The image is replaced by this record under a new name, and deleted later.
    Retire(Box<ImageRecord>),
    Refuse(ApiError),
}

/// Deletes or retires an image.
///
/// The image is marked as deleting before the search for its users. VM creation compares the image's
/// revision, so no new user can appear during the search. A restore from the trash clears the mark, which
/// makes this start over.
async fn delete_from(
    app: &App,
    store: &Store,
    project: Option<ProjectId>,
    name: &str,
    deletion: Deletion,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let idempotent = IdempotentRequest::new(store, project, key, "delete_image", &name)?;
    idempotent
        .run(|| async {
            let image = find(store, project, name)
                .await?
                .ok_or_else(|| image_not_found(name))?;
            let deleting = true;
            let Some(marked) = store.set_image_deleting(&image, deleting).await? else {
                return Ok(None);
            };
            match choose_disposal(app, store, &marked.value, name, deletion).await? {
                Disposal::Remove => {}
                Disposal::Retire(record) => {
                    let is_retired = retire(store, &marked, *record, &idempotent).await?;
                    return Ok(is_retired.then_some(()));
                }
                Disposal::Refuse(error) => {
                    let deleting = false;
                    store.set_image_deleting(&marked, deleting).await?;
                    return Err(error);
                }
            }

            // Hold the lock until the file is removed, so that a concurrent import of the same file cannot
            // lose it.
            let _files_lock = app.images().change_lock.lock().await;
            if !store.remove_image(&marked, idempotent.write_set(&())?).await? {
                return Ok(None);
            }
            delete_unreferenced_image_file(app.images(), store, &marked.value.sha256).await?;
            Ok(Some(()))
        })
        .await
}

#[hearth_service::boxed]
async fn choose_disposal(
    app: &App,
    store: &Store,
    image: &ImageRecord,
    name: &str,
    deletion: Deletion,
) -> Result<Disposal, ApiError> {
    let mut retired = Box::new(image.clone());
    if let Some(in_use_error) = find_usage_conflict(store, image, name).await? {
        // A data disk of an appliance cannot be retired, because the appliance refers to it by name.
        let may_retire = matches!(deletion, Deletion::Requested { when_unused: true })
            && appliance_conflict(store, image).await?.is_none();
        if may_retire {
            return Ok(Disposal::Retire(retired));
        }
        return Ok(Disposal::Refuse(in_use_error));
    }
    if !store.images_needed_by_trash().await?.contains(&image.id) {
        return Ok(Disposal::Remove);
    }
    if !may_hold_for_trash(app, store, image, deletion).await? {
        tracing::warn!(
            image = name,
            "deleting an image that the trash needs; too many are held already"
        );
        return Ok(Disposal::Remove);
    }
    if matches!(deletion, Deletion::Deferred) {
        let error = precondition(format!("the trash needs image `{name}`"));
        return Ok(Disposal::Refuse(error));
    }
    // No VM is created from the image any more, so an appliance's data disks may be deleted next.
    retired.defaults.data_disks.clear();
    Ok(Disposal::Retire(retired))
}

/// Whether the owner's other held images are within its quota for images. Held images do not count against
/// that quota, so without this bound one project could fill the servers' disks with them.
///
/// An image that is already retired stays up to twice the quota, which the requested deletions alone never
/// exceed. Only images that were retired while in use can.
async fn may_hold_for_trash(
    app: &App,
    store: &Store,
    image: &ImageRecord,
    deletion: Deletion,
) -> Result<bool, ApiError> {
    let Some(project) = image.project else {
        return Ok(true);
    };
    let mut images = store.images_of(project).await?;
    images.held_for_trash.retain(|other| other.id != image.id);
    let mut limits = store.limits(project).await?;
    limits.set_fallback(ResourceKind::ImageBytes, app.config().max_project_image_bytes);
    let limit = limits.get(ResourceKind::ImageBytes);
    let quotas = match deletion {
        Deletion::Requested { .. } => 1,
        Deletion::Deferred => 2,
    };
    Ok(limit.is_none_or(|limit| images.held_bytes() <= limit.saturating_mul(quotas)))
}

/// Replaces `image` with `retired` under a new name, which frees the old one, and marks it for deletion by
/// [`delete_retired`]. Returns false if the transaction lost a conflict.
async fn retire(
    store: &Store,
    image: &Stored<ImageRecord>,
    mut retired: ImageRecord,
    idempotent: &IdempotentRequest<'_>,
) -> Result<bool, ApiError> {
    // A name has at most 63 characters, and the suffix takes 17 of them.
    let name = format!(
        "{:.46}-retired-{:08x}",
        image.value.name.as_str(),
        rand::random::<u32>()
    );
    retired.name = name
        .parse()
        .map_err(|error| ApiError::internal("naming an image", error))?;
    retired.dotted_name = None;
    retired.deleting = false;
    let mut change = idempotent.write_set(&())?;
    change
        .writes
        .push(retired.deletion_marker().write(deferred::IMAGES)?);
    Ok(store.rename_image(image, &retired, change).await?)
}

/// Deletes the owner's retired images that have become unused. A failure is only logged.
async fn try_delete_retired(app: &App, project: Option<ProjectId>) {
    if let Err(error) = delete_retired(app, &deferred::prefix(deferred::IMAGES, project)).await {
        tracing::warn!(%error, "cannot delete retired images");
    }
}

/// Deletes the retired images that are no longer in use. Each of them has a marker that [`retire`] wrote.
/// Only the markers under the key prefix `prefix` are considered.
#[hearth_service::boxed]
pub async fn delete_retired(app: &App, prefix: &str) -> Result<(), ApiError> {
    let store = app.store();
    let markers = store.list_all::<DeferredDeletion>(prefix).await?;
    if markers.is_empty() {
        return Ok(());
    }
    let used = store.images_used_by_vms().await?;
    let needed_by_trash = store.images_needed_by_trash().await?;
    for marker in markers {
        let project = marker.value.project;
        let name = marker.value.name.as_str();
        // An image with another creation time is a later one that has taken the name.
        let retired = find(store, project, name)
            .await?
            .filter(|image| image.value.created_at_ms == marker.value.created_at_ms);
        if let Some(image) = retired {
            if used.contains(&image.value.id) {
                continue;
            }
            if needed_by_trash.contains(&image.value.id)
                && may_hold_for_trash(app, store, &image.value, Deletion::Deferred).await?
            {
                continue;
            }
            let no_key = IdempotencyKey(None);
            match delete_from(app, store, project, name, Deletion::Deferred, &no_key).await {
                Ok(()) => {}
                // The image is in use after all, or was just deleted. Keep the marker for the next call.
                Err(error) if matches!(error.kind, ErrorKind::FailedPrecondition | ErrorKind::NotFound) => {
                    continue;
                }
                Err(error) => return Err(error),
            }
        }
        // The retired image is gone, so its marker is no longer needed.
        store.remove_deferred(deferred::IMAGES, &marker).await?;
    }
    Ok(())
}

/// Returns the error that prevents deletion if a VM, a volume or an appliance uses the image.
async fn find_usage_conflict(
    store: &Store,
    image: &ImageRecord,
    name: &str,
) -> Result<Option<ApiError>, ApiError> {
    // A formerly public image may be in use in other projects. Its owner must not learn the names of those
    // projects or their resources.
    let describe = |kind: &str, user: &Name, project: &Name, project_id: ProjectId| match image.project {
        Some(owner) if owner != project_id => format!("a {kind} of another project"),
        _ => format!("{kind} `{user}` of project `{project}`"),
    };
    let conflict =
        |message: String, hint: &str| ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint);

    if let Some(vm) = store.find_vm_using_image(image.id).await? {
        let user = describe("VM", &vm.name, &vm.project, vm.project_id);
        let in_drive = vm.cdroms.values().any(|cd| cd.id == image.id);
        let message = format!("image `{name}` is in use by {user}");
        let hint = if in_drive {
            "eject it with `hearth vm cdrom eject`"
        } else {
            "delete that VM first"
        };
        return Ok(Some(conflict(message, hint)));
    }
    if let Some(volume) = store.find_volume_awaiting_image(image.id).await? {
        let user = describe("volume", &volume.name, &volume.project, volume.project_id);
        let message = format!("{user} is being created from image `{name}`");
        return Ok(Some(conflict(message, "try again when it has been created")));
    }
    appliance_conflict(store, image).await
}
