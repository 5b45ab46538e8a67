//! Inserting and ejecting CDs. The VM's node applies the change while the guest is running.

use hearth_service::error::ApiError;
use plasmavmc_client::hardware::{ImageKind, MAX_CDROM_DRIVES};
use plasmavmc_client::update::VmUpdate;
use plasmavmc_core::admission::Activity;
use plasmavmc_store::records::{ImageRecord, ImageReference};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Stored, unchanged};

use crate::change::{Context, PlannedChange};
use crate::create::usable_image;
use crate::vm::invalid;
use crate::{App, Scope, update};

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

pub fn parse_drive(drive: &str) -> Result<u8, ApiError> {
    let number = drive
        .parse()
        .ok()
        .filter(|drive| (1..=MAX_CDROM_DRIVES).contains(drive));
    number.ok_or_else(|| {
        invalid(format!(
            "there is no CD-ROM drive `{:.20}`",
            drive.escape_debug().to_string()
        ))
        .hint(format!("drives are numbered from 1 to {MAX_CDROM_DRIVES}"))
    })
}

/// Plans inserting an image into a drive, or ejecting it if `image` is `None`.
pub async fn plan(
    cx: &Context<'_>,
    before: &VmView,
    drive: u8,
    image: Option<&str>,
) -> Result<PlannedChange, ApiError> {
    let app = cx.app;
    let scope = cx.scope;
    let mut record = before.record.value.clone();
    let mut guard = None;
    if let Some(name) = image {
        let image = usable_iso(app, scope, name).await?;
        guard = Some(unchanged(&image.value.key(), image.revision));
        record.cdroms.insert(drive, ImageReference::from(&image.value));
        if record.settings.cdrom_drives.unwrap_or(0) < drive {
            record.settings.cdrom_drives = Some(MAX_CDROM_DRIVES);
            update::validate(app, &record, &VmUpdate::default())?;
        }
    } else {
        record.cdroms.remove(&drive);
    }
    let (record, mut write_set) = update::prepare(app, scope, before, record).await?;
    write_set.guards.extend(guard);
    let mut planned = update::plan_record_change(cx, before, record, write_set)?;
    // A restore does not touch the VM's CDs, so they may be changed while one is in progress.
    if before.record.value.hold.is_some() {
        planned.activity = Activity::Metadata;
    }
    Ok(planned)
}
