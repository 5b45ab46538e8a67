//! Every kind of resource that a project can own, and the routes that create it.
//!
//! Covers: iam-client::projects

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// A kind of resource whose count is limited by a quota.
pub(super) struct ResourceKind {
    /// The kind's name in `hearth quota show`.
    pub(super) name: &'static str,
    /// The command that creates a resource. `{n}` is replaced with its number. `Tenant::hearth` expands the
    /// other placeholders.
    pub(super) create: &'static str,
    /// The command that deletes resource 1 of the project that was created as `shop`. It is set only for the
    /// kinds that block a project's deletion. A forced deletion leaves those resources in place.
    pub(super) delete: Option<&'static str>,
    /// Space-separated OpenAPI IDs of the operations that create this kind.
    operations: &'static str,
}

/// All counted kinds, each listed after the kinds that it depends on.
pub(super) const KINDS: &[ResourceKind] = &[
    ResourceKind {
        name: "images",
        create: "image import {file} --name im{n}",
        delete: Some("image delete im1"),
        operations: "import_project_image create_project_image download_project_image",
    },
    ResourceKind {
        name: "networks",
        create: "network create net{n} --subnet 10.2{n}.0.0/24",
        delete: Some("network delete net1"),
        operations: "create_network",
    },
    ResourceKind {
        name: "security_groups",
        create: "security-group create sg{n}",
        delete: None,
        operations: "create_security_group",
    },
    ResourceKind {
        name: "placement_groups",
        create: "group create pg{n} --apart",
        delete: None,
        operations: "create_group",
    },
    ResourceKind {
        name: "volumes",
        create: "volume create vol{n} --size 1MiB --wait",
        delete: Some("volume delete vol1 --wait"),
        operations: "create_volume",
    },
    ResourceKind {
        name: "vms",
        create: "vm create vm{n} --image tiny --cpus 1 --memory 64MiB --wait",
        delete: Some("vm delete vm1 --wait"),
        operations: "create_vm clone_vm import_vm restore_backup verify_backup restore_trash_item",
    },
    ResourceKind {
        name: "snapshots",
        create: "vm snapshot create vm1 snap{n} --wait",
        delete: None,
        operations: "create_vm_snapshot",
    },
    ResourceKind {
        name: "backups",
        create: "backup create vm1 --wait",
        delete: None,
        operations: "create_backup run_backup_schedule",
    },
    ResourceKind {
        name: "backup_schedules",
        create: "backup schedule create plan{n} --all --schedule {cron}",
        delete: Some("backup schedule delete plan1"),
        operations: "create_backup_schedule",
    },
    ResourceKind {
        name: "floating_ips",
        create: "floating-ip create ip{n}",
        delete: Some("floating-ip delete ip1"),
        operations: "create_floating_ip",
    },
    ResourceKind {
        name: "port_forwards",
        create: "port-forward create ip1 tcp:220{n} vm1:22",
        delete: Some("port-forward delete ip1 tcp:2201"),
        operations: "create_port_forward",
    },
    ResourceKind {
        name: "load_balancers",
        create: "load-balancer create lb{n} --selector app=web --listen tcp:80",
        delete: Some("load-balancer delete lb1"),
        operations: "create_load_balancer",
    },
    ResourceKind {
        name: "dns_zones",
        create: "dns zone create zone{n}.test --private",
        delete: Some("dns zone delete zone1.test@{project} --force"),
        operations: "create_zone promote_zone import_zone_files migrate_zone powerdns_create_zone",
    },
    ResourceKind {
        name: "dns_names",
        create: "dns record add {project}.hearth.internal www{n} A 192.0.2.{n}",
        delete: Some("dns record delete {project}.hearth.internal www1 A"),
        operations: "create_record change_records import_zone undo_change",
    },
    ResourceKind {
        name: "databases",
        create: "db create {project}-db{n}",
        delete: Some("db delete shop-db1"),
        operations: "create_database",
    },
    ResourceKind {
        name: "service_accounts",
        create: "iam serviceaccount create sa{n}",
        delete: None,
        operations: "create_service_account",
    },
    ResourceKind {
        name: "role_bindings",
        create: "iam binding create workload/service/app{n} viewer --on project/{project}",
        delete: None,
        operations: "create_binding",
    },
    ResourceKind {
        name: "deny_policies",
        create: "iam deny create vmc.vm.stop --on project/{project}",
        delete: None,
        operations: "create_deny",
    },
];

/// Quotas on amounts: the quota's name, its flag in `hearth quota set`, and a kind that consumes it.
pub(super) const AMOUNT_QUOTAS: &[(&str, &str, &str)] = &[
    ("vcpus", "cpus", "vms"),
    ("memory_bytes", "memory", "vms"),
    ("disk_bytes", "disk", "vms"),
    ("volume_bytes", "volume-size", "volumes"),
    ("image_bytes", "image-size", "images"),
    ("backup_bytes", "backup-size", "backups"),
    ("dns_bytes", "dns-size", "dns_names"),
];

/// The OpenAPI IDs of the POST and PUT operations that create no counted resource, separated by spaces.
const EXEMPT: &[&str] = &[
    // These change or act on an existing resource.
    "cancel_backup_job cancel_operation explain_creation attach_floating_ip detach_floating_ip set_vm_security_groups",
    "migrate_vm pause_vm reboot_vm rebuild_vm rescue_vm reset_vm resume_vm roll_back_vm start_vm stop_vm unrescue_vm start_exec signal_container write_guest_file",
    "move_volume move_root_disk run_replication fail_over_vm get_import_digests sync_import cut_over_import dry_run_flashdns",
    "attach_volume detach_volume resize_volume upload_volume set_denial note_ds powerdns_update_cryptokey",
    "powerdns_flush_cache powerdns_update_zone powerdns_retrieve_zone powerdns_notify_zone powerdns_rectify_zone",
    // These add a part of a resource, which is limited per resource and deleted with it.
    "set_replication change_security_rules insert_cdrom add_nic set_account_keys create_secret put_key",
    "sign_zone import_keys export_keys roll_key set_algorithm powerdns_create_cryptokey powerdns_add_metadata powerdns_replace_metadata",
    // These are limited per user or service account.
    "create_key powerdns_create_tsigkey create_api_key add_own_ssh_key",
    // These require a role above the project level.
    "publish_image unpublish_image set_quota set_network_quota undelete_project bootstrap create_client create_client_secret",
    "create_organisation create_folder create_project create_role create_user create_password_link add_user_ssh_key create_client_scope",
];

#[test]
fn every_creating_route_has_a_kind() -> Result<()> {
    let mut documented_operations = BTreeSet::new();
    for service in ["aegis", "flaredb", "flashdns", "plasmavmc"] {
        let file = format!("{}/../openapi/{service}.json", env!("CARGO_MANIFEST_DIR"));
        let document: Value = serde_json::from_slice(&fs::read(file)?)?;
        for (path, methods) in document["paths"].as_object().context("no paths")? {
            for operation in [&methods["post"], &methods["put"]] {
                // Aegis and PlasmaVMC also have routes for the whole cluster, which mostly need no quota.
                // Some of Aegis's routes create a project's resource without naming the project in the path.
                let is_for_tenants = match service {
                    "aegis" => path.contains("{project}") || operation["responses"]["201"].is_object(),
                    "plasmavmc" => path.contains("{project}"),
                    _ => true,
                };
                if is_for_tenants && let Some(id) = operation["operationId"].as_str() {
                    documented_operations.insert(id.to_owned());
                }
            }
        }
    }

    let id_lists = KINDS
        .iter()
        .map(|kind| kind.operations)
        .chain(EXEMPT.iter().copied());
    let known_operations: BTreeSet<_> = id_lists
        .flat_map(str::split_whitespace)
        .map(str::to_owned)
        .collect();
    let differing: Vec<_> = documented_operations
        .symmetric_difference(&known_operations)
        .collect();
    ensure!(
        differing.is_empty(),
        "give these operations a kind or an exemption, or remove them here: {differing:?}"
    );
    Ok(())
}
