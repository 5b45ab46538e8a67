//! `hearth vm cdrom`: inserts and ejects a VM's CD images.

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;

use super::Env;
use super::vm::{parse_vm_name, wait_and_show};
use crate::cli::vm_hardware::Cdrom;
use crate::output::note;

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: Cdrom) -> Result<()> {
    match command {
        Cdrom::Insert { name, image, drive } => {
            let vm = client
                .insert_cdrom(project, &parse_vm_name(&name)?, drive.number, &image)
                .await?;
            if vm
                .pending
                .iter()
                .any(|change| change.field == "settings.cdrom_drives")
            {
                note(format!(
                    "the guest was started without this drive; it gets the CD with `hearth vm reboot {name}`"
                ));
            }
            wait_and_show(env, client, vm, &drive.wait).await
        }
        Cdrom::Eject { name, drive } => {
            let vm = client
                .eject_cdrom(project, &parse_vm_name(&name)?, drive.number)
                .await?;
            wait_and_show(env, client, vm, &drive.wait).await
        }
    }
}

/// Formats the inserted CDs for `hearth vm show`.
pub(super) fn format_cdroms(cdroms: &[plasmavmc_client::hardware::Cdrom]) -> String {
    let drives = cdroms
        .iter()
        .map(|cdrom| format!("{} (drive {})", cdrom.image, cdrom.drive));
    drives.collect::<Vec<_>>().join(", ")
}
