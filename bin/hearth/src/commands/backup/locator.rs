//! Converts the options that say where a backup is into the API's form.

use plasmavmc_client::backups::BackupLocator;

use crate::cli::backup::BackupRef;

pub(super) fn locator_for(backup: &BackupRef) -> BackupLocator {
    let mut locator = BackupLocator::default();
    locator.target = backup.target.clone();
    locator.from_vm = backup.from_vm.clone();
    locator
}
