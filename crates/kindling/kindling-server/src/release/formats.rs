//! The output of `hearthd formats`, which tells another build which data formats this build can read.

use feature_tables::FeatureLevel;

/// The previous release (commit 42771329) predates feature levels, and compares format names instead. It
/// upgrades to this build only if the output has each of these names.
const FORMATS_OF_PREVIOUS_RELEASE: &str = "vm-settings vm-nics network-options ova-images private-images rbd-volumes rbd-nodes backup-operations backup-jobs \
    snapshot-and-database-schedules backup-limits released-claims resized-usage bridged-networks overlay-settings \
    external-addresses primary-zones dns-options database-gc oauth-restrictions provider-mappings required-mfa \
    directories imported-hashes imported-totp client-tokens large-groups directory-servers primary-groups provider-links \
    machine-roles metal-layouts jobs trash restored-identity archived-zones dnssec-algorithm-rollover \
    dns-onward-transfers dns-catalogs rotated-keys witness cluster-backup-schedule cluster-restore credential-sources \
    start-order extended-hardware bridged-ports storage-pools volume-protection vm-descriptions replication disk-moves \
    node-addresses";

/// Returns the lines that `hearthd formats` prints.
pub fn readable_formats() -> impl Iterator<Item = String> {
    let names = FORMATS_OF_PREVIOUS_RELEASE.split(' ').map(str::to_owned);
    names.chain([FeatureLevel::NEWEST.label()])
}
