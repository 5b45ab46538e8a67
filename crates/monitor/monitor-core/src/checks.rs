//! The table of health checks. Their names are part of the API, and `docs/guides/health.md` describes each
//! check.

use crate::{Finding, Severity};

/// A kind of finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    /// The stable name used in the API.
    pub name: &'static str,
    /// The severity of this check's findings.
    pub severity: Severity,
}

impl Check {
    /// Creates a finding that concerns no particular node.
    pub(crate) fn cluster_finding(self, cause: impl Into<String>, fix: impl Into<String>) -> Finding {
        self.finding("", cause, fix)
    }

    /// Creates a finding for `node`, or for the whole cluster if `node` is empty.
    #[must_use]
    pub fn finding(self, node: &str, cause: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding {
            check: self.name.to_owned(),
            severity: self.severity,
            node: node.to_owned(),
            project: String::new(),
            cause: cause.into(),
            fix: fix.into(),
        }
    }
}

// The macro defines both the constants and `CHECKS`, so that no check can be missing from the list.
macro_rules! checks {
    ($($constant:ident $name:literal $severity:ident;)*) => {
        $(pub(crate) const $constant: Check = Check { name: $name, severity: Severity::$severity };)*
        /// All checks.
        pub const CHECKS: &[Check] = &[$($constant),*];
    };
}

checks! {
    NODE_DOWN "node-down" Critical;
    NODE_UNMONITORED "node-unmonitored" Warning;
    NODE_REMOVAL "node-removal" Warning;
    VMS_LOST "vms-lost" Critical;
    TWO_VOTERS "two-voters" Warning;
    ISSUER_BOUND "issuer-on-one-machine" Warning;
    SERVICES_STOPPED "services-stopped" Critical;
    PROCESS_DOWN "process-down" Critical;
    PROCESS_NOT_READY "process-not-ready" Critical;
    PORT_IN_USE "port-in-use" Critical;
    CONFIG_INVALID "config-invalid" Critical;
    DATA_MISSING "data-missing" Critical;
    STORE_DAMAGED "store-damaged" Critical;
    STORE_REPAIRED "store-repaired" Warning;
    ADDRESS_LOST "address-lost" Critical;
    CLOCK_SKEW "clock-skew" Critical;
    CLOCK_DRIFT "clock-drift" Warning;
    CERTIFICATE_EXPIRED "certificate-expired" Critical;
    CERTIFICATE_NOT_YET_VALID "certificate-not-yet-valid" Critical;
    CERTIFICATE_UNREADABLE "certificate-unreadable" Critical;
    CERTIFICATE_EXPIRING "certificate-expiring" Warning;
    KEYS_EXPOSED "keys-exposed" Warning;
    KEY_ROTATION "key-rotation" Warning;
    NOT_FINALIZED "upgrade-not-finalized" Warning;
    BUILD_OUTDATED "build-outdated" Critical;
    ROLLOUT_FAILED "rollout-failed" Warning;
    API_ADDRESS_DOWN "api-address-down" Critical;
    API_ADDRESS_PARTIAL "api-address-partial" Warning;
    DISK_FULL "disk-full" Critical;
    DISK_LOW "disk-low" Warning;
    DISK_SLOW "disk-slow" Warning;
    HYPERVISOR_UNAVAILABLE "hypervisor-unavailable" Warning;
    MERGE_BLOCKED "merge-blocked" Warning;
    RAID_DEGRADED "raid-degraded" Warning;
    FORWARD_DROP "forward-drop" Critical;
    INPUT_DROP "input-drop" Critical;
    NETWORK_OVERLAP "network-overlap" Critical;
    NETWORK_DRIFT "host-network-drift" Critical;
    FAILS_OPEN "firewall-fails-open" Warning;
    UPLINK_DOWN "uplink-down" Critical;
    GUESTS_UNREACHABLE "guests-unreachable" Critical;
    ADDRESS_UNREACHABLE "address-unreachable" Critical;
    FORWARD_SUSPENDED "port-forward-suspended" Warning;
    BALANCER_UNHEALTHY "balancer-unhealthy" Warning;
    HOST_NETWORK "host-network" Warning;
    NO_QUORUM "chainfire-no-quorum" Critical;
    MEMBER_DOWN "chainfire-member-down" Critical;
    NOSPACE "chainfire-nospace" Critical;
    CORRUPT "chainfire-corrupt" Critical;
    QUOTA "chainfire-quota" Warning;
    NO_PLACEMENT_DRIVER "flaredb-no-leader" Critical;
    LEADERLESS_REGIONS "flaredb-leaderless-regions" Critical;
    STORE_DOWN "flaredb-store-down" Critical;
    UNDER_REPLICATED_REGIONS "flaredb-under-replicated" Warning;
    AGENT_DISCONNECTED "agent-disconnected" Critical;
    FENCING_LEASE "fencing-lease-lost" Critical;
    IMAGE_MISSING "image-missing" Critical;
    IMAGE_UNDER_REPLICATED "image-under-replicated" Warning;
    VOLUME_MISSING "volume-missing" Critical;
    DISK_MISSING "disk-missing" Critical;
    DISK_DAMAGED "disk-damaged" Critical;
    REPLICA_DAMAGED "replica-damaged" Critical;
    IMAGE_DAMAGED "image-damaged" Critical;
    DISK_SUPERSEDED "disk-superseded" Warning;
    HA_WAITING "ha-waiting" Critical;
    REPLICATION_LAG "replication-lag" Warning;
    POOL_UNAVAILABLE "pool-unavailable" Warning;
    POOL_FAILED "pool-failed" Critical;
    VM_FAILED "vm-failed" Warning;
    ORPHANS "orphans" Warning;
    STRANDED_RESOURCES "stranded-resources" Warning;
    BACKUP_OVERDUE "backup-overdue" Critical;
    BACKUP_FAILED "backup-failed" Critical;
    BACKUP_DAMAGED "backup-damaged" Critical;
    SCRUB_FAILED "backup-scrub-failed" Warning;
    REPOSITORY_MISSING "backup-repository-missing" Critical;
    TARGET_UNREACHABLE "backup-target-unreachable" Warning;
    VOLATILE_DIRECTORY "volatile-directory" Critical;
    RESTORE_DRILL "restore-drill" Warning;
    NO_BACKUP "no-backup" Warning;
    ZONE_UNSERVED "dns-zone-unserved" Warning;
    ZONE_STALE "dns-zone-stale" Warning;
    NOTIFY_REJECTED "dns-notify-rejected" Warning;
    SECONDARY_BEHIND "dns-secondary-behind" Warning;
    DS_PENDING "dns-ds-pending" Warning;
    XDP_UNAVAILABLE "dns-xdp-unavailable" Warning;
    DIRECTORY_UNREACHABLE "directory-unreachable" Warning;
    REALM_IMPORT_OUTDATED "realm-import-outdated" Warning;
    NOTIFICATION_FAILED "notification-failed" Warning;
    CHECK_FAILED "check-failed" Warning;
    API_UNREACHABLE "api-unreachable" Critical;
}
