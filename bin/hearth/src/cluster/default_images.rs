//! Imports the images that come with Hearth: the tiny guest, its kernel, and the kernel for containers.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::container::DEFAULT_KERNEL;
use plasmavmc_client::images::{ImageImport, ImageName};
use plasmavmc_client::labels::ImageUpdate;

use crate::output::{Progress, note};

const TINY: &str = "tiny";
const TINY_KERNEL: &str = "tiny-kernel";

/// Imports the images that the cluster lacks. The kernel images are beside `tiny_file`. Returns whether the cluster
/// now has the image `tiny`.
pub(super) async fn ensure(client: &PlasmaClient, tiny_file: Option<&Path>) -> Result<bool> {
    let had_tiny = exists(client, TINY).await?;
    let Some(tiny_file) = tiny_file else {
        if !had_tiny {
            note(
                "no first VM was created, because the tiny image is missing; add an image with `hearth image import`",
            );
        }
        return Ok(had_tiny);
    };
    if !had_tiny {
        import(client, TINY, tiny_file.to_owned()).await?;
    }
    // The cluster works without them. It refuses them until an upgrade is finalized.
    if let Err(error) = ensure_kernels(client, tiny_file).await {
        note(format!("warning: {error:#}"));
    }
    Ok(true)
}

async fn ensure_kernels(client: &PlasmaClient, tiny_file: &Path) -> Result<()> {
    for name in [DEFAULT_KERNEL, TINY_KERNEL] {
        let file = tiny_file.with_file_name(format!("{name}.tar"));
        if !file.exists() || exists(client, name).await? {
            continue;
        }
        import(client, name, file).await?;
        if name == TINY_KERNEL {
            let mut update = ImageUpdate::default();
            update.kernel = Some(TINY_KERNEL.to_owned());
            let updated = client.update_public_image(&TINY.parse()?, &update).await;
            updated.context("cannot set the kernel of the image `tiny`")?;
        }
    }
    Ok(())
}

async fn exists(client: &PlasmaClient, name: &str) -> Result<bool> {
    match client.get_image(&name.parse()?).await {
        Ok(_) => Ok(true),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot look up the image `{name}`")),
    }
}

async fn import(client: &PlasmaClient, name: &str, path: PathBuf) -> Result<()> {
    let mut progress = Progress::new();
    progress.tick(format!("registering the image `{name}`"));
    let import = ImageImport {
        name: name.parse::<ImageName>()?,
        format: None,
        path,
        sha256: None,
    };
    let imported = client
        .import_public_image(&import, |_sent_bytes, _total_bytes| {})
        .await;
    imported.with_context(|| format!("cannot register the image `{name}`"))?;
    Ok(())
}
