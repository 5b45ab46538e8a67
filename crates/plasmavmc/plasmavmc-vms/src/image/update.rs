//! Changes the labels and the kernel of an image. Nothing else of an image can change.

use hearth_api::labels;
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use iam_client::OpContext;
use plasmavmc_client::images::ProjectImage;
use plasmavmc_client::labels::{ImageUpdate, Labeled};
use plasmavmc_client::types::Image;
use plasmavmc_store::records::ImageRecord;
use plasmavmc_store::{Store, encode, unchanged};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{PUBLIC, find, image_not_found, project_image, project_scope, public_image};
use crate::App;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::invalid;
use crate::vm::create::microvm::require_support;

pub async fn update_public(
    app: &App,
    ctx: &OpContext,
    name: &str,
    update: &ImageUpdate,
    key: &IdempotencyKey,
) -> Result<Labeled<Image>, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.image.import")?;
    update_record(store, PUBLIC, name, update, key, public_image).await
}

/// Changes one of the project's own images, never a public one.
pub async fn update_in_project(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    update: &ImageUpdate,
    key: &IdempotencyKey,
) -> Result<Labeled<ProjectImage>, ApiError> {
    let scope = project_scope(app, ctx, project, "vmc.projectimage.import", "vmc.image.import")?;
    update_record(
        scope.store,
        Some(scope.project.id),
        name,
        update,
        key,
        project_image,
    )
    .await
}

async fn update_record<T: Serialize + DeserializeOwned>(
    store: &Store,
    owner: Option<ProjectId>,
    name: &str,
    update: &ImageUpdate,
    key: &IdempotencyKey,
    to_response: fn(&ImageRecord) -> T,
) -> Result<T, ApiError> {
    let idempotent = IdempotentRequest::new(store, owner, key, "update_image", &(name, update))?;
    labels::require_support(store.client(), !update.labels.is_empty()).await?;
    if let Some(kernel) = update.kernel.as_deref().filter(|kernel| !kernel.is_empty()) {
        check_kernel(store, owner, kernel).await?;
    }
    idempotent
        .run(|| async {
            let image = find(store, owner, name)
                .await?
                .filter(|image| !image.value.deleting);
            let mut image = image.ok_or_else(|| image_not_found(name))?;
            image.value.labels = labels::patched(&image.value.labels, &update.labels)?;
            if let Some(kernel) = &update.kernel {
                image.value.defaults.kernel = Some(kernel.clone()).filter(|kernel| !kernel.is_empty());
            }
            let response = to_response(&image.value);
            let mut write_set = idempotent.write_set(&response)?;
            write_set
                .guards
                .push(unchanged(&image.value.key(), image.revision));
            write_set.writes.push(encode(&image.value.key(), &image.value)?);
            let committed = store.commit("changing an image", write_set).await?;
            Ok(committed.then_some(response))
        })
        .await
}

/// The image refers to its kernel by name, so this only catches a mistake early. A VM's creation checks it again.
async fn check_kernel(store: &Store, owner: Option<ProjectId>, name: &str) -> Result<(), ApiError> {
    require_support(store).await?;
    let image = match find(store, owner, name).await? {
        Some(own) => Some(own),
        None => find(store, PUBLIC, name).await?,
    };
    if image.is_none_or(|image| image.value.defaults.kernel_image.is_none()) {
        return Err(invalid(format!("there is no kernel image `{name}`"))
            .hint("import one with `hearth image import KERNEL --initrd FILE`; a public image needs a public kernel"));
    }
    Ok(())
}
