//! Looks up the image for a new disk or a CD-ROM drive, and checks that it suits that use.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::container::{ContainerImage, DEFAULT_KERNEL};
use plasmavmc_client::hardware::ImageKind;
use plasmavmc_store::Stored;
use plasmavmc_store::records::ImageRecord;

use crate::error::invalid;
use crate::{App, Scope, image};

/// Looks up an image from which a disk or a CD can be made.
pub(crate) async fn usable_image(scope: &Scope<'_>, name: &str) -> Result<Stored<ImageRecord>, ApiError> {
    let image = live_image(scope, name).await?;
    match image.value.defaults.special_kind() {
        None => Ok(image),
        Some(kind) => Err(invalid(format!("image `{name}` is a {kind} image, not a disk"))
            .hint("`hearth image list` shows the kind of each image")),
    }
}

pub(crate) async fn usable_kernel(scope: &Scope<'_>, name: &str) -> Result<Stored<ImageRecord>, ApiError> {
    let image = live_image(scope, name).await.map_err(|error| match name {
        DEFAULT_KERNEL => error.hint("`hearth up` on a control-plane node imports this default kernel"),
        _ => error,
    })?;
    if image.value.defaults.kernel_image.is_none() {
        return Err(invalid(format!("image `{name}` is not a kernel image"))
            .hint("import one with `hearth image import KERNEL --initrd FILE`"));
    }
    Ok(image)
}

pub(crate) async fn usable_container(
    scope: &Scope<'_>,
    name: &str,
) -> Result<(Stored<ImageRecord>, ContainerImage), ApiError> {
    let image = live_image(scope, name).await?;
    let Some(config) = image.value.defaults.container.clone() else {
        return Err(invalid(format!("image `{name}` is not a container image"))
            .hint("boot it with `hearth vm create`, or import one with `hearth image import oci://IMAGE`"));
    };
    Ok((image, config))
}

async fn live_image(scope: &Scope<'_>, name: &str) -> Result<Stored<ImageRecord>, ApiError> {
    let missing =
        || invalid(format!("image `{name}` not found")).hint("list images with `hearth image list`");
    let image = image::resolve(scope, name).await?.ok_or_else(missing)?;
    if image.value.deleting {
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("image `{name}` is being deleted"),
        )
        .hint("use another image"));
    }
    Ok(image)
}

/// Looks up an image by name and checks that it is an ISO image.
pub(crate) async fn usable_iso(
    app: &App,
    scope: &Scope<'_>,
    name: &str,
) -> Result<Stored<ImageRecord>, ApiError> {
    let image = usable_image(scope, name).await?;
    // Earlier releases recorded no kind, so inspect the file too.
    if image.value.kind == ImageKind::Disk
        && !plasmavmc_image::is_iso_file(&app.images().path(&image.value.sha256))
    {
        return Err(
            invalid(format!("image `{name}` is a disk, not an ISO image")).hint(format!(
                "boot it with `--image {name}`, or attach a volume made from it"
            )),
        );
    }
    Ok(image)
}

/// Looks up an image by name and rejects an ISO image that cannot boot as a disk.
pub(crate) async fn usable_disk(scope: &Scope<'_>, name: &str) -> Result<Stored<ImageRecord>, ApiError> {
    let image = usable_image(scope, name).await?;
    if image.value.kind == ImageKind::Iso {
        return Err(invalid(format!(
            "image `{name}` is an ISO image, which cannot boot as a disk"
        ))
        .hint(format!(
            "install from it with `hearth vm create NAME --cdrom {name} --disk 20GiB`"
        )));
    }
    Ok(image)
}
