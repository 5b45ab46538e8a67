//! Looks up the image for a new disk or a CD-ROM drive, and checks that it suits that use.

use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::hardware::ImageKind;
use plasmavmc_store::Stored;
use plasmavmc_store::records::ImageRecord;

use crate::error::invalid;
use crate::{App, Scope, image};

pub(crate) async fn usable_image(scope: &Scope<'_>, name: &str) -> Result<Stored<ImageRecord>, ApiError> {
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
