//! Inserting and ejecting CDs. The VM's node applies the change while the guest is running.

use hearth_service::error::ApiError;
use plasmavmc_client::hardware::MAX_CDROM_DRIVES;
use plasmavmc_core::admission::Activity;
use plasmavmc_store::records::ImageReference;
use plasmavmc_store::unchanged;
use plasmavmc_store::vm::VmView;

use super::{update, validate};
use crate::change::{Context, PlannedChange};
use crate::error::invalid;
use crate::image::usable::usable_iso;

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
    let mut image_guard = None;
    if let Some(name) = image {
        let image = usable_iso(app, scope, name).await?;
        image_guard = Some(unchanged(&image.value.key(), image.revision));
        record.cdroms.insert(drive, ImageReference::from(&image.value));
        // A VM that lacks this drive is given all drives.
        if record.settings.cdrom_drives.unwrap_or(0) < drive {
            record.settings.cdrom_drives = Some(MAX_CDROM_DRIVES);
            validate::changed_record(app, &record)?;
        }
    } else {
        record.cdroms.remove(&drive);
    }

    let (record, mut write_set) = update::check_and_charge(app, scope, before, record).await?;
    write_set.guards.extend(image_guard);
    let mut planned = update::plan_record_change(cx, before, record, write_set)?;
    // A hold means that a job, such as a restore, is filling the VM's disks. The job does not touch the CDs,
    // so this counts as a change of metadata, which may proceed during the hold.
    if before.record.value.hold.is_some() {
        planned.activity = Activity::Metadata;
    }
    Ok(planned)
}
