//! The table of resource kinds that a project can own. Project deletion, quotas and `hearth quota` are all
//! driven by it.

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

/// A service that stores resources of projects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Service {
    /// Aegis.
    Identity,
    /// PlasmaVMC.
    Compute,
    /// FlashDNS.
    Dns,
    /// FlareDB's gateway.
    Database,
}

impl Service {
    /// The name of the role under which a node runs this service.
    #[must_use]
    pub const fn role(self) -> &'static str {
        match self {
            Self::Identity => "aegis",
            Self::Compute => "plasmavmc",
            Self::Dns => "flashdns",
            Self::Database => "flaredb-gateway",
        }
    }
}

/// A kind of resource that is counted and limited per project.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ResourceKind {
    Vms,
    Vcpus,
    MemoryBytes,
    DiskBytes,
    Volumes,
    VolumeBytes,
    FloatingIps,
    LoadBalancers,
    PortForwards,
    Networks,
    SecurityGroups,
    PlacementGroups,
    Images,
    ImageBytes,
    Snapshots,
    Backups,
    BackupBytes,
    BackupSchedules,
    TrashItems,
    TrashBytes,
    DnsZones,
    DnsNames,
    DnsBytes,
    TsigKeys,
    Databases,
    ServiceAccounts,
    RoleBindings,
    DenyPolicies,
    Devices,
}

/// The properties of a [`ResourceKind`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct KindInfo {
    /// The name in the API and in stored quotas. It ends in `_bytes` for a size.
    pub name: &'static str,
    /// The name in messages.
    pub noun: &'static str,
    /// The service that counts this kind and enforces its limit.
    pub service: Service,
    /// The limit until an administrator sets one. With `None`, the kind is counted but not limited.
    pub default: Option<u64>,
    /// The highest limit that an administrator can set. A kind has one if all of a project's resources of
    /// that kind are stored or read together.
    pub maximum: Option<u64>,
    /// Whether a resource of this kind prevents the project's deletion. A kind that does not is either part
    /// of a blocking resource, or stays inactive until the project is restored.
    pub blocks_deletion: bool,
    /// Set if PlasmaVMC, and not Aegis, stores a project's own limit of this kind. The limit is then changed
    /// at `/v1/projects/PROJECT/ROUTE`, and this is the `ROUTE`.
    pub limit_route: Option<&'static str>,
}

/// Starts a row of the table, for a kind that has no maximum and does not block deletion.
const fn row(service: Service, name: &'static str, noun: &'static str, default_limit: u64) -> KindInfo {
    KindInfo {
        name,
        noun,
        service,
        default: Some(default_limit),
        maximum: None,
        blocks_deletion: false,
        limit_route: None,
    }
}

impl KindInfo {
    const fn blocking_deletion(mut self) -> Self {
        self.blocks_deletion = true;
        self
    }

    const fn with_maximum(mut self, maximum: u64) -> Self {
        self.maximum = Some(maximum);
        self
    }

    const fn with_limit_route(mut self, route: &'static str) -> Self {
        self.limit_route = Some(route);
        self
    }
}

impl ResourceKind {
    /// All kinds, in the order in which they are shown.
    pub fn all() -> impl Iterator<Item = Self> + Clone {
        [
            Self::Vms,
            Self::Vcpus,
            Self::MemoryBytes,
            Self::DiskBytes,
            Self::Volumes,
            Self::VolumeBytes,
            Self::FloatingIps,
            Self::LoadBalancers,
            Self::PortForwards,
            Self::Networks,
            Self::SecurityGroups,
            Self::PlacementGroups,
            Self::Images,
            Self::ImageBytes,
            Self::Snapshots,
            Self::Backups,
            Self::BackupBytes,
            Self::BackupSchedules,
            Self::TrashItems,
            Self::TrashBytes,
            Self::Devices,
            Self::DnsZones,
            Self::DnsNames,
            Self::DnsBytes,
            Self::TsigKeys,
            Self::Databases,
            Self::ServiceAccounts,
            Self::RoleBindings,
            Self::DenyPolicies,
        ]
        .into_iter()
    }

    /// Returns the properties of this kind.
    #[must_use]
    pub const fn info(self) -> KindInfo {
        use Service::{Compute, Database, Dns, Identity};
        match self {
            Self::Vms => row(Compute, "vms", "VMs", 5000)
                .blocking_deletion()
                .with_limit_route("quota"),
            Self::Vcpus => row(Compute, "vcpus", "virtual CPUs", 20_000).with_limit_route("quota"),
            Self::MemoryBytes => row(Compute, "memory_bytes", "memory", 64 * TIB).with_limit_route("quota"),
            Self::DiskBytes => {
                row(Compute, "disk_bytes", "root disk storage", 1024 * TIB).with_limit_route("quota")
            }
            Self::Volumes => row(Compute, "volumes", "volumes", 5000)
                .blocking_deletion()
                .with_limit_route("quota"),
            Self::VolumeBytes => {
                row(Compute, "volume_bytes", "volume storage", 1024 * TIB).with_limit_route("quota")
            }
            Self::FloatingIps => row(Compute, "floating_ips", "floating IPs", 256)
                .blocking_deletion()
                .with_maximum(256)
                .with_limit_route("network-quota"),
            Self::LoadBalancers => row(Compute, "load_balancers", "load balancers", 64)
                .blocking_deletion()
                .with_maximum(64)
                .with_limit_route("network-quota"),
            Self::PortForwards => row(Compute, "port_forwards", "port forwards", 1000).with_maximum(1000),
            Self::Networks => row(Compute, "networks", "networks", 16)
                .blocking_deletion()
                .with_maximum(16),
            Self::SecurityGroups => {
                row(Compute, "security_groups", "security groups", 1000).with_maximum(1000)
            }
            Self::PlacementGroups => {
                row(Compute, "placement_groups", "placement groups", 1000).with_maximum(1000)
            }
            Self::Images => row(Compute, "images", "images", 1000).blocking_deletion(),
            Self::ImageBytes => row(Compute, "image_bytes", "image storage", 256 * GIB),
            Self::Snapshots => row(Compute, "snapshots", "snapshots", 5000),
            Self::Backups => row(Compute, "backups", "backups", 50_000),
            Self::BackupBytes => row(Compute, "backup_bytes", "backup storage", 1024 * TIB),
            Self::BackupSchedules => {
                row(Compute, "backup_schedules", "backup schedules", 64).blocking_deletion()
            }
            Self::TrashItems => row(Compute, "trash_items", "trash items", 10_000),
            // This limit is a share: it refuses nothing, and decides whose trash is purged first.
            Self::TrashBytes => row(Compute, "trash_bytes", "trash storage", TIB),
            Self::Devices => row(Compute, "devices", "passthrough devices", 1000),
            Self::DnsZones => row(Dns, "dns_zones", "DNS zones", 20_000).blocking_deletion(),
            Self::DnsNames => row(Dns, "dns_names", "DNS names", 2_000_000).blocking_deletion(),
            Self::DnsBytes => row(Dns, "dns_bytes", "DNS storage", 256 * MIB),
            // TSIG keys are limited per user rather than per project, so the row's default limit is replaced.
            Self::TsigKeys => KindInfo {
                default: None,
                ..row(Dns, "tsig_keys", "TSIG keys", 0)
            },
            Self::Databases => row(Database, "databases", "databases", 1000).blocking_deletion(),
            Self::ServiceAccounts => {
                row(Identity, "service_accounts", "service accounts", 200).blocking_deletion()
            }
            Self::RoleBindings => row(Identity, "role_bindings", "role bindings", 2000),
            Self::DenyPolicies => row(Identity, "deny_policies", "deny policies", 100).blocking_deletion(),
        }
    }

    /// The kind with this [`KindInfo::name`].
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::all().find(|kind| kind.info().name == name)
    }

    /// Returns whether this kind is measured in bytes.
    #[must_use]
    pub fn is_size(self) -> bool {
        self.info().name.ends_with("_bytes")
    }
}
