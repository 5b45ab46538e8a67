//! PlasmaVMC's changes since the previous release.

use crate::{Feature, FeatureLevel};

/// A schedule copies its backups to a second target. The previous release would drop that setting.
pub const BACKUP_COPIES: Feature = Feature {
    id: "backup-copies",
    level: FeatureLevel(2),
    summary: "copying a schedule's backups to a second target",
    note: "",
    stored: &[
        "plasmavmc-backups::Metadata.copied_at_ms",
        "plasmavmc-store::BackupTask.copy_target",
        "plasmavmc-store::ScheduleRecord.copy_target",
    ],
};

/// A migration builds on the replica, and leaves the old disks as the new one. An agent of the previous release
/// would take the missing files for an empty disk.
pub const REPLICA_MIGRATIONS: Feature = Feature {
    id: "replica-migrations",
    level: FeatureLevel(2),
    summary: "migrations that send only what the target's replica lacks",
    note: "",
    stored: &[
        "plasmavmc-agent::Greeting.verify",
        "plasmavmc-agent::Manifest.replica",
        "plasmavmc-agent::Message.verifying",
        "plasmavmc-agent::Message.verifying.left_bytes",
        "plasmavmc-agent::ReplicaSource",
        "plasmavmc-agent::Seed",
        "plasmavmc-agent::TransferStats.disk_bytes",
        "plasmavmc-client::Replication.migration_transferred_bytes",
        "plasmavmc-store::MigrationRecord.reversed_replica",
        "plasmavmc-store::Replication.migration_bytes",
    ],
};

/// One migration has its own bandwidth limit. The previous release would ignore the limit.
pub const MIGRATION_BANDWIDTH: Feature = Feature {
    id: "per-migration-bandwidth",
    level: FeatureLevel(2),
    summary: "`hearth vm migrate --bandwidth`",
    note: "",
    stored: &[
        "plasmavmc-client::MigrationRequest",
        "plasmavmc-store::MigrationRecord.max_bytes_per_second",
    ],
};

/// A restore leaves some of a backup's disks out. The previous release would overwrite a surviving root disk.
pub const LOST_DISK_RESTORES: Feature = Feature {
    id: "lost-disk-restores",
    level: FeatureLevel(2),
    summary: "`hearth node remove --restore-vms` for a VM that keeps some of its disks",
    note: "",
    stored: &["plasmavmc-store::RestoreTask.skipped_files"],
};

/// A VM gets a new root disk. The previous release would start the old disk on top of the new image.
pub const REBUILDS: Feature = Feature {
    id: "rebuilds",
    level: FeatureLevel(2),
    summary: "`hearth vm rebuild`",
    note: "",
    stored: &[
        "plasmavmc-client::VmRebuild",
        "plasmavmc-store::DiskState.rebuild",
        "plasmavmc-store::Rebuild",
        "plasmavmc-vms::Change.rebuild",
        "plasmavmc-vms::Change.rebuild.0",
    ],
};

/// A running VM's NIC gets another address at the next boot. The previous release would drop that change, and
/// never release the address.
pub const PENDING_NICS: Feature = Feature {
    id: "pending-nics",
    level: FeatureLevel(2),
    summary: "changing the address or network of a running VM's NIC",
    note: "",
    stored: &["plasmavmc-store::Nics.pending"],
};

/// A widened network keeps a gateway that is not its first host. The previous release would move the gateway.
pub const KEPT_GATEWAYS: Feature = Feature {
    id: "kept-gateways",
    level: FeatureLevel(2),
    summary: "widening a subnet towards lower addresses",
    note: "",
    stored: &["plasmavmc-store::NetworkOptions.gateway"],
};

/// The previous release finds the base of an incremental backup by the volume's name, so it would mix the data
/// of two volumes that have swapped names.
pub const VOLUME_RENAMES: Feature = Feature {
    id: "volume-renames",
    level: FeatureLevel(2),
    summary: "renaming a volume",
    note: "",
    stored: &[],
};

/// The previous release would start such a VM without its kernel, its container or its volumes, and never delete
/// one whose time is up.
pub const MICROVMS: Feature = Feature {
    id: "microvms",
    level: FeatureLevel(2),
    summary: "container images, kernel images, a VM's time to live, and volumes under `microvm` and `firecracker`",
    note: "Run `hearth up` afterwards to import the default kernel images.",
    stored: &[
        "plasmavmc-client::Container",
        "plasmavmc-client::ContainerImage",
        "plasmavmc-client::ImageDefaults.container",
        "plasmavmc-client::ImageDefaults.kernel",
        "plasmavmc-client::ImageDefaults.kernel_image",
        "plasmavmc-client::KernelImage",
        "plasmavmc-client::Mount",
        "plasmavmc-client::OutputQuery",
        "plasmavmc-client::VmConfig.container",
        "plasmavmc-client::VmConfig.kernel",
        "plasmavmc-client::VmConfig.ttl_s",
        "plasmavmc-hypervisor::ContainerSpec",
        "plasmavmc-hypervisor::ExitReason",
        "plasmavmc-hypervisor::MachineSpec.microvm",
        "plasmavmc-hypervisor::MicroVmSpec",
        "plasmavmc-image::Platform",
        "plasmavmc-init::InitConfig",
        "plasmavmc-init::InitMount",
        "plasmavmc-init::InitNetwork",
        "plasmavmc-store::ContainerRecord",
        "plasmavmc-store::MicroVm",
        "plasmavmc-store::VmRecord.expires_at_ms",
        "plasmavmc-store::VmRecord.microvm",
    ],
};

/// The previous release would start such a VM without these, and has no ports for so many disks.
pub const DISK_LISTS: Feature = Feature {
    id: "disk-lists",
    level: FeatureLevel(2),
    summary: "a disk's boot index and I/O limits, more than 8 volumes per VM, and VM generation IDs",
    note: "An existing VM gets a generation ID with `hearth vm update --new-generation-id`.",
    stored: &[
        "plasmavmc-agent::LiveConfig",
        "plasmavmc-client::DiskOptions",
        "plasmavmc-client::VmConfig.disks",
        "plasmavmc-client::VmUpdate.disks",
        "plasmavmc-client::VmUpdate.new_generation_id",
        "plasmavmc-hypervisor::GuestProfile.extra_ports",
        "plasmavmc-hypervisor::GuestProfile.generation_id",
        "plasmavmc-hypervisor::BootEntry",
        "plasmavmc-hypervisor::Hardware.boot_entries",
        "plasmavmc-hypervisor::Hardware.generation_id",
        "plasmavmc-store::RunningRecord.boot_indexes",
        "plasmavmc-store::VmRecord.disk_options",
        "plasmavmc-store::VmRecord.generation_id",
    ],
};

/// The previous release cannot read these settings, and takes a VM's NICs to be in different networks.
pub const CHIPSETS_AND_NIC_DEVICES: Feature = Feature {
    id: "chipsets-and-nic-devices",
    level: FeatureLevel(2),
    summary: "a VM's chipset, a NIC's own model, PCI address and boot index, and several NICs in one network",
    note: "Until then, an import changes the chipset to q35 with a warning.",
    stored: &[
        "plasmavmc-client::Chipset",
        "plasmavmc-client::Nic.boot_index",
        "plasmavmc-client::Nic.model",
        "plasmavmc-client::Nic.pci_address",
        "plasmavmc-client::NicCreate.boot_index",
        "plasmavmc-client::NicCreate.model",
        "plasmavmc-client::NicCreate.pci_address",
        "plasmavmc-client::NicDevice",
        "plasmavmc-client::NicUpdate.boot_index",
        "plasmavmc-client::NicUpdate.model",
        "plasmavmc-client::NicUpdate.pci_address",
        "plasmavmc-client::VmSettings.chipset",
        "plasmavmc-client::VmSettings.nic_devices",
        "plasmavmc-core::Chipset",
        "plasmavmc-core::PciAddress",
        "plasmavmc-hypervisor::GuestProfile.nic_addresses",
        "plasmavmc-hypervisor::Hardware.primary_nic",
        "plasmavmc-hypervisor::NicDevice",
        "plasmavmc-hypervisor::NicModel",
        "plasmavmc-hypervisor::Platform.chipset",
        "plasmavmc-hypervisor::SecondaryNic.device",
    ],
};

/// The previous release cannot read these settings.
pub const DEDICATED_RESOURCES: Feature = Feature {
    id: "dedicated-resources",
    level: FeatureLevel(2),
    summary: "huge pages and pinned vCPUs",
    note: "Set `plasmavmc.dedicated_resource_projects` and a node's `pinned_cpus` only afterwards.",
    stored: &[
        "plasmavmc-client::HugePages",
        "plasmavmc-client::VmSettings.huge_pages",
        "plasmavmc-client::VmSettings.pinned_cpus",
        "plasmavmc-hub::PlasmaConfig.dedicated_resource_projects",
        "plasmavmc-hypervisor::Hardware.huge_page_bytes",
        "plasmavmc-hypervisor::Hardware.pinned_cpus",
        "plasmavmc-hypervisor::Profile.host_cpus",
    ],
};

/// The previous release cannot plan a merge of such layers when space is short, and allows a guest less memory
/// for caches.
pub const LAYER_TUNING: Feature = Feature {
    id: "layer-tuning",
    level: FeatureLevel(2),
    summary: "qcow2 subclusters in the layers above images and snapshots, and larger caches for their tables",
    note: "Existing layers stay as they are.",
    stored: &[],
};

/// The previous release would start such a VM after a restore from the trash, and cannot run its jobs.
pub const WARM_IMPORTS: Feature = Feature {
    id: "warm-imports",
    level: FeatureLevel(2),
    summary: "`hearth vm import --sync` and `--cutover`",
    note: "",
    stored: &[
        "plasmavmc-client::CutoverQuery",
        "plasmavmc-client::VmImportQuery.warm",
        "plasmavmc-core::Activity.sync",
        "plasmavmc-store::StartHold",
        "plasmavmc-store::TransferKind.cut_over_import",
        "plasmavmc-store::TransferKind.sync_import",
        "plasmavmc-store::WarmImport",
    ],
};

pub(super) const TABLE: &[Feature] = &[
    WARM_IMPORTS,
    DISK_LISTS,
    CHIPSETS_AND_NIC_DEVICES,
    DEDICATED_RESOURCES,
    LAYER_TUNING,
    Feature {
        id: "import-options",
        level: FeatureLevel::PREVIOUS,
        summary: "`hearth vm import` keeps the CPU model, protection, start order, tags, notes and NIC limits",
        note: "Against a server of the previous release, the CLI leaves them out with a warning.",
        stored: &[
            "plasmavmc-image::Description.options",
            "plasmavmc-image::Disk.options",
            "plasmavmc-image::DiskOptions",
            "plasmavmc-image::Nic.options",
            "plasmavmc-image::NicOptions",
            "plasmavmc-image::VmOptions",
        ],
    },
    Feature {
        id: "migration-bandwidth",
        level: FeatureLevel::PREVIOUS,
        summary: "a bandwidth limit for migrations",
        note: "A node of the previous release ignores it. Unset `plasmavmc.migration_bytes_per_second` before a rollback.",
        stored: &["plasmavmc-hub::PlasmaConfig.migration_bytes_per_second"],
    },
    MICROVMS,
    BACKUP_COPIES,
    REPLICA_MIGRATIONS,
    MIGRATION_BANDWIDTH,
    LOST_DISK_RESTORES,
    REBUILDS,
    PENDING_NICS,
    KEPT_GATEWAYS,
    VOLUME_RENAMES,
    Feature {
        id: "vm-edits",
        level: FeatureLevel::PREVIOUS,
        summary: "changing a VM's placement groups, node selector and data disks, and a stopped VM's addresses",
        note: "Such a request fails if it is queued while a server of the previous release leads.",
        stored: &[
            "plasmavmc-client::NicUpdate.address",
            "plasmavmc-client::NicUpdate.ipv6_address",
            "plasmavmc-client::NicUpdate.mac",
            "plasmavmc-client::NicUpdate.network",
            "plasmavmc-client::VmUpdate.data_disks",
            "plasmavmc-client::VmUpdate.groups",
            "plasmavmc-client::VmUpdate.node_selector",
            "plasmavmc-store::SavedNic.static_ipv4",
            "plasmavmc-store::SavedNic.static_ipv6",
        ],
    },
    Feature {
        id: "queued-ids",
        level: FeatureLevel::PREVIOUS,
        summary: "IDs in place of names in requests that are queued",
        note: "While a server of the previous release leads, such a request uses the resource that has the name.",
        stored: &["plasmavmc-vms::QueuedRequest.named_ids"],
    },
    Feature {
        id: "node-removals",
        level: FeatureLevel::PREVIOUS,
        summary: "`hearth node remove` as an operation of the server",
        note: "The new CLI needs an upgraded control-plane node for it.",
        stored: &[
            "plasmavmc-store::RecoveryEntry",
            "plasmavmc-store::RecoveryStage",
            "plasmavmc-store::RemovalPhase",
            "plasmavmc-store::RemovalRecord",
            "plasmavmc-store::RestoreTask.replaces_lost_disks",
        ],
    },
    Feature {
        id: "pool-errors",
        level: FeatureLevel::PREVIOUS,
        summary: "the reason why a node cannot use a storage pool, in refusals",
        note: "",
        stored: &["plasmavmc-store::NodeRecord.pool_errors"],
    },
    Feature {
        id: "trash-shares",
        level: FeatureLevel::PREVIOUS,
        summary: "a project's share of the trash, and images that are held for the trash",
        note: "A node that is short of space purges [by share](trash.md#retention-and-space), no longer by age alone.",
        stored: &[],
    },
    Feature {
        id: "typed-observations",
        level: FeatureLevel::PREVIOUS,
        summary: "the cause of a VM's state, and its missing disks, as fields instead of messages",
        note: "",
        stored: &[
            "plasmavmc-store::Disk",
            "plasmavmc-store::DisksSeen.missing_disks",
            "plasmavmc-store::ObservedRecord.cause",
            "plasmavmc-store::StateCause",
        ],
    },
    Feature {
        id: "typed-restore-losses",
        level: FeatureLevel::PREVIOUS,
        summary: "whether a cluster restore lost data, as a stored field instead of messages",
        note: "",
        stored: &[
            "plasmavmc-backups::ItemRecord.data_missing",
            "plasmavmc-backups::RestoreRecord.data_missing",
            "plasmavmc-client::Handover.data_missing",
        ],
    },
    Feature {
        id: "whole-shared-pools",
        level: FeatureLevel::PREVIOUS,
        summary: "a project's share of IP pools and of the disk for images",
        note: "One project can take all of them, as in `2da93797`. To keep a share free for others, set [quotas](projects.md#quotas).",
        stored: &[],
    },
    Feature {
        id: "saved-checkpoints",
        level: FeatureLevel::PREVIOUS,
        summary: "backups and replication stay incremental across a clean restart of a VM",
        note: "",
        stored: &[
            "plasmavmc-hypervisor::CheckpointOwner",
            "plasmavmc-hypervisor::CheckpointSeal",
            "plasmavmc-hypervisor::FileFingerprint",
            "plasmavmc-hypervisor::SavedBitmap",
        ],
    },
    Feature {
        id: "scrubs",
        level: FeatureLevel::PREVIOUS,
        summary: "scrubs of backups and images",
        note: "The leader [reads all backups](backups.md#scrubs) every 30 days, starting at once on older targets. An S3 provider may charge for that. Unset `plasmavmc.scrub_interval_s` before a rollback.",
        stored: &[
            "plasmavmc-hub::PlasmaConfig.scrub_interval_s",
            "plasmavmc-store::IntegrityRecord",
            "plasmavmc-store::ScrubProgress",
        ],
    },
    Feature {
        id: "guest-api-access",
        level: FeatureLevel::PREVIOUS,
        summary: "guests reach the API on their own node",
        note: "Their egress rules apply, as for the API of other nodes.",
        stored: &["plasmavmc-agent::AgentConfig.api_address"],
    },
    Feature {
        id: "node-scrubs",
        level: FeatureLevel::PREVIOUS,
        summary: "scrubs of disks, replicas and cached images",
        note: "Each node [reads its copies](integrity.md) every 30 days, starting at once with those that are older. At its first scrub, a replica gets checksums from a run that reads all data on both nodes.",
        stored: &[
            "plasmavmc-agent::ChecksumQuery",
            "plasmavmc-agent::Damage",
            "plasmavmc-agent::DiskHealth",
            "plasmavmc-agent::Greeting.checksums",
            "plasmavmc-agent::LedgerEntry",
            "plasmavmc-hypervisor::ReportedFailures",
            "plasmavmc-agent::Message.checksums",
            "plasmavmc-agent::Message.checksums.length",
            "plasmavmc-agent::Message.checksums.offset",
            "plasmavmc-agent::Message.checksums.run",
            "plasmavmc-agent::Record.health",
            "plasmavmc-agent::ScrubPosition",
            "plasmavmc-client::Integrity",
            "plasmavmc-client::IntegrityState",
            "plasmavmc-client::Replication.integrity",
            "plasmavmc-client::VolumeDetails.integrity",
            "plasmavmc-store::CheckRecord",
            "plasmavmc-store::CopyHolder",
            "plasmavmc-store::Replica.damaged",
        ],
    },
    Feature {
        id: "partial-restores",
        level: FeatureLevel::PREVIOUS,
        summary: "`hearth vm restore --skip-damaged`",
        note: "It fails as a plain restore does while a server of the previous release leads.",
        stored: &[
            "plasmavmc-store::RestoreTask.losses",
            "plasmavmc-store::RestoreTask.skip_damaged",
        ],
    },
];
