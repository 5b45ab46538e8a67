//! `hearth vm cdrom`: inserts and ejects a VM's CD images.

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;

use super::name::parse_vm_name;
use super::wait::wait_and_show;
use crate::cli::vm::hardware::Cdrom;
use crate::commands::env::Env;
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
