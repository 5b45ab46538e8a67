//! The stored records that older builds cannot read, or would ignore with harm. Pure.
//!
//! This table is the one place outside a service that knows its keys. Add a row with every such format, and never rename an ID:
//! later builds compare their rows with what `hearthd formats` prints.

use serde_json::Value;

use Since::{Later, Second};

/// The first release that reads a format.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Since {
    /// 2da93797, which has no `hearthd formats`.
    Second,
    Later,
}

/// Which records below a prefix have a format.
enum Uses {
    Always,
    KeyHas(&'static str),
    When(fn(&Value) -> bool),
    /// The entries of these maps in the record.
    Entries(&'static [&'static str]),
}

pub(super) struct Format {
    pub(super) id: &'static str,
    /// False: it only gives a warning, because nothing is lost and every service works.
    pub(super) blocks: bool,
    pub(super) since: Since,
    pub(super) prefixes: &'static [&'static str],
    uses: Uses,
    pub(super) what: &'static str,
    pub(super) fix: &'static str,
}

pub(super) static FORMATS: &[Format] = &[
    Format {
        id: "vm-settings",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/vms/"],
        uses: Uses::When(|record| version(record) == 2),
        what: "VMs with settings, snapshots, pending changes, RBD volumes, or a root disk without an image",
        fix: "reset the settings and delete the snapshots; recreate a VM whose SSH keys or user data were changed",
    },
    Format {
        id: "vm-nics",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/vms/"],
        uses: Uses::When(|record| version(record) == 3),
        what: "VMs with several NICs, NIC options or IPv6",
        fix: "remove those NICs and options; recreate a VM with a chosen primary address or MAC address",
    },
    Format {
        id: "network-options",
        blocks: true,
        since: Second,
        prefixes: &[
            "/plasmavmc/v1/networks/",
            "/plasmavmc/v1/addresses/",
            "/plasmavmc/v1/networkaddresses/",
            "/plasmavmc/v1/securitygroups/",
        ],
        uses: Uses::When(|record| version(record) > 1),
        what: "networks with options or IPv6, virtual IPs, and security rules for IPv6 or other protocols than TCP, UDP and ICMP",
        fix: "remove them, and unset `networks.routed6`",
    },
    Format {
        id: "ova-images",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/images/"],
        uses: Uses::When(|record| version(record) > 1),
        what: "images with several disks",
        fix: "delete them",
    },
    Format {
        id: "private-images",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/images-by-project/"],
        uses: Uses::Always,
        what: "private images",
        fix: "publish or delete them",
    },
    Format {
        id: "rbd-volumes",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/volumes/"],
        uses: Uses::When(|record| version(record) > 1),
        what: "RBD volumes",
        fix: "copy them to another class, and delete them",
    },
    Format {
        id: "rbd-nodes",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/nodes/"],
        uses: Uses::When(|record| {
            record["storage_classes"]
                .as_array()
                .is_some_and(|classes| classes.contains(&"rbd".into()))
        }),
        what: "nodes with Ceph",
        fix: "unset their agents' `ceph` settings",
    },
    Format {
        id: "backup-operations",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/operations/"],
        uses: Uses::When(|record| version(record) > 1),
        what: "operations of backups and restores, which keep an older server from listing and settling the others",
        fix: "wait until they expire after a week",
    },
    Format {
        id: "backup-jobs",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/backups/jobs/", "/plasmavmc/v1/backups/schedules/"],
        uses: Uses::Always,
        what: "backup schedules, and unfinished backups and restores",
        fix: "delete the schedules, and let the jobs finish",
    },
    Format {
        id: "snapshot-and-database-schedules",
        blocks: true,
        since: Later,
        prefixes: &["/plasmavmc/v1/backups/otherschedules/"],
        uses: Uses::Always,
        what: "schedules of snapshots and database backups, which an older server does not run",
        fix: "delete them",
    },
    Format {
        id: "backup-limits",
        blocks: false,
        since: Later,
        prefixes: &[
            "/plasmavmc/v1/backups/schedules/",
            "/plasmavmc/v1/backups/targets/",
        ],
        uses: Uses::When(|record| {
            record["excluded_volumes"].is_array()
                || ["upload_limit", "download_limit"]
                    .iter()
                    .any(|limit| record[limit].as_u64() > Some(0))
        }),
        what: "excluded volumes and bandwidth limits of backups, which an older server ignores and drops",
        fix: "set them again after the next upgrade",
    },
    Format {
        id: "released-claims",
        blocks: false,
        since: Later,
        prefixes: &["/plasmavmc/v1/nodes/"],
        uses: Uses::When(|record| {
            record["alloc"]["claims"]
                .as_object()
                .is_some_and(|claims| claims.values().any(|claim| claim["idle"] == true))
        }),
        what: "stopped VMs that have released their memory, which an older server starts even on a full node",
        fix: "unset `plasmavmc.release_stopped_vms`, and check `hearth node list`",
    },
    Format {
        id: "resized-usage",
        blocks: false,
        since: Second,
        prefixes: &["/plasmavmc/v1/usage/"],
        uses: Uses::When(|record| version(record) > 1),
        what: "usage records of resized VMs",
        fix: "this cannot be undone; their projects' usage reports will fail",
    },
    Format {
        id: "bridged-networks",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/hostnetworks/bridges"],
        uses: Uses::Entries(&["networks"]),
        what: "bridged networks",
        fix: "delete them",
    },
    Format {
        id: "overlay-settings",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/hostnetworks/overlay"],
        uses: Uses::When(|record| record["encrypted"] == true || record["always_tunnel"] == true),
        what: "the overlay's encryption or forced tunnelling",
        fix: "turn it off",
    },
    Format {
        id: "external-addresses",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/edge/projects/"],
        uses: Uses::Entries(&["floating_ips", "load_balancers"]),
        what: "floating IPs and load balancers",
        fix: "delete them",
    },
    Format {
        id: "primary-zones",
        blocks: true,
        since: Second,
        prefixes: &["/flashdns/v1/primaries/"],
        uses: Uses::Always,
        what: "primary DNS zones",
        fix: "export and delete them",
    },
    Format {
        id: "dns-options",
        blocks: true,
        since: Second,
        prefixes: &[
            "/flashdns/v1/zones/",
            "/flashdns/v1/keys/",
            "/flashdns/v1/dnssec/",
        ],
        uses: Uses::When(|record| version(record) > 1),
        what: "DNS names with their own SOA, comments or disabled records; TSIG keys with limits or a legacy algorithm; imported DNSSEC keys, NSEC and NSEC3",
        fix: "recreate them without these options",
    },
    Format {
        id: "database-gc",
        blocks: true,
        since: Second,
        prefixes: &["/flaredb/v1/format"],
        uses: Uses::Always,
        what: "databases with their own GC life time",
        fix: "run `hearth db set NAME --gc-life-time default`",
    },
    Format {
        id: "oauth-restrictions",
        blocks: true,
        since: Second,
        prefixes: &["/aegis/v1/secret/clients/"],
        uses: Uses::When(|record| version(record) > 1),
        what: "OAuth clients with allowed groups or required MFA",
        fix: "clear these settings",
    },
    Format {
        id: "provider-mappings",
        blocks: true,
        since: Second,
        prefixes: &["/aegis/v1/secret/providers/"],
        uses: Uses::When(|record| version(record) > 1),
        what: "identity providers with group mappings, a groups claim, extra scopes, `acr` values or links by email, with which an older Aegis does not start",
        fix: "clear these settings",
    },
    Format {
        id: "required-mfa",
        blocks: true,
        since: Second,
        prefixes: &["/aegis/v1/public/profiles/", "/aegis/v1/public/settings/sign-in"],
        uses: Uses::When(|record| record["require_mfa"] == true),
        what: "MFA requirements, which would no longer be enforced",
        fix: "turn them off",
    },
    Format {
        id: "directories",
        blocks: true,
        since: Second,
        prefixes: &["/aegis/v1/secret/directories/"],
        uses: Uses::Always,
        what: "LDAP directories, whose users could not sign in",
        fix: "delete them",
    },
    Format {
        id: "imported-hashes",
        blocks: true,
        since: Later,
        prefixes: &["/aegis/v1/secret/passwords/"],
        uses: Uses::When(|record| {
            record["hash"]
                .as_str()
                .is_some_and(|hash| !hash.starts_with("$argon2"))
        }),
        what: "imported PBKDF2 and bcrypt hashes, whose users could not sign in",
        fix: "let these users sign in once, or set their passwords",
    },
    Format {
        id: "imported-totp",
        blocks: true,
        since: Later,
        prefixes: &["/aegis/v1/secret/factors/"],
        uses: Uses::When(|record| record["parameters"].is_object() || record["other_keys"].is_array()),
        what: "imported authenticator apps with other parameters or several keys, which an older Aegis drops",
        fix: "run `hearth iam user reset-factor NAME`",
    },
    Format {
        id: "client-tokens",
        blocks: true,
        since: Later,
        prefixes: &["/aegis/v1/secret/client-options/"],
        uses: Uses::KeyHas("/tokens"),
        what: "OAuth clients that were imported, or have a free-form ID, roles, claims, audiences, client credentials or forward auth",
        fix: "clear these settings, or delete the clients",
    },
    Format {
        id: "large-groups",
        blocks: true,
        since: Later,
        prefixes: &["/aegis/v1/public/groups/"],
        uses: Uses::KeyHas("/ffffffff-"),
        what: "groups of over 1000 members, from which an older Aegis cannot remove everybody",
        fix: "delete or empty them",
    },
    Format {
        id: "directory-servers",
        blocks: true,
        since: Later,
        prefixes: &["/aegis/v1/secret/directories/"],
        uses: Uses::When(|record| {
            has_field(record, "pinned_certificates") || has_field(record, "fallback_urls")
        }),
        what: "LDAP directories with pinned certificates or fallback URLs",
        fix: "set them again without these",
    },
    Format {
        id: "primary-groups",
        blocks: false,
        since: Later,
        prefixes: &["/aegis/v1/secret/directories/"],
        uses: Uses::When(|record| record["primary_groups"] == true),
        what: "LDAP directories whose users would leave their primary groups",
        fix: "check the role bindings and deny policies of groups such as Domain Users",
    },
    Format {
        id: "provider-links",
        blocks: true,
        since: Later,
        prefixes: &["/aegis/v1/secret/providers/"],
        uses: Uses::When(|record| has_field(record, "trust_email") || has_field(record, "external_id_claim")),
        what: "identity providers with trusted email addresses or an external ID claim",
        fix: "clear these settings",
    },
    Format {
        id: "machine-roles",
        blocks: true,
        since: Second,
        prefixes: &["/kindling/v1/machines/"],
        uses: Uses::When(|record| record["roles"].as_array().is_some_and(|roles| !roles.is_empty())),
        what: "machines and join tokens with only one role",
        fix: "run `hearth node remove NODE`",
    },
    Format {
        id: "metal-layouts",
        blocks: true,
        since: Second,
        prefixes: &["/kindling/v1/metal/"],
        uses: Uses::When(|record| version(record) > 1),
        what: "bare-metal approvals with roles, or a disk or network layout",
        fix: "delete their records",
    },
    Format {
        id: "jobs",
        blocks: true,
        since: Later,
        prefixes: &["/plasmavmc/v1/jobs/"],
        uses: Uses::Always,
        what: "queued requests and unfinished jobs, which would resume after the next upgrade",
        fix: "let them finish, or run `hearth op cancel`",
    },
    Format {
        id: "trash",
        blocks: false,
        since: Later,
        prefixes: &["/plasmavmc/v1/trash/"],
        uses: Uses::Always,
        what: "trash items, which could be neither restored nor purged",
        fix: "restore or purge them; `hearth trash list` shows them",
    },
    Format {
        id: "restored-identity",
        blocks: false,
        since: Later,
        prefixes: &["/plasmavmc/v1/vms/", "/plasmavmc/v1/volumes/"],
        uses: Uses::When(|record| record["inherited"].is_object() || record["volume"]["serial"].is_string()),
        what: "restored VMs and volumes, which would get new instance IDs and disk serial numbers",
        fix: "disable cloud-init in these guests, and mount their disks by file system UUID",
    },
    Format {
        id: "archived-zones",
        blocks: false,
        since: Later,
        prefixes: &["/flashdns/deleted/v1/"],
        uses: Uses::KeyHas("/names/"),
        what: "DNS records of deleted projects, which an older build cannot restore",
        fix: "run `hearth project undelete`",
    },
    Format {
        id: "dnssec-algorithm-rollover",
        blocks: true,
        since: Later,
        prefixes: &["/flashdns/v1/primaries/", "/flashdns/v1/dnssec/"],
        uses: Uses::When(|record| {
            record["algorithm_rollover"].is_object() || record["dnssec"]["algorithm_rollover"].is_object()
        }),
        what: "DNS zones in an algorithm rollover",
        fix: "finish it, or within eight days cancel it with `hearth dns algorithm ZONE OLD-ALGORITHM`",
    },
    Format {
        id: "dns-onward-transfers",
        blocks: false,
        since: Later,
        prefixes: &["/flashdns/v1/onward/"],
        uses: Uses::Always,
        what: "transfer and NOTIFY options of secondary DNS zones, which an older build ignores",
        fix: "list their secondaries in `flashdns.transfers.allow_networks`",
    },
    Format {
        id: "dns-catalogs",
        blocks: false,
        since: Later,
        prefixes: &["/flashdns/v1/primaries/"],
        uses: Uses::When(|head| {
            ["producer", "notify-nameservers"]
                .iter()
                .any(|key| head["options"]["metadata"].get(key).is_some())
        }),
        what: "catalog zones, whose members an older build neither updates nor transfers, and NOTIFY to name servers",
        fix: "set `--allow-transfer` and `--notify` on each zone",
    },
    Format {
        id: "rotated-keys",
        blocks: true,
        since: Later,
        prefixes: &["/aegis/v1/public/key-rotation"],
        uses: Uses::When(|record| record["seal_key"].is_string() || record["phase"] != "idle"),
        what: "rotated seal keys, with which older services do not start",
        fix: "this cannot be undone",
    },
    Format {
        id: "witness",
        blocks: true,
        since: Later,
        prefixes: &["/kindling/v1/machines/", "/kindling/v1/metal/"],
        uses: Uses::When(is_witness),
        what: "witnesses, their join tokens and bare-metal approvals",
        fix: "run `hearth node remove NODE`",
    },
    Format {
        id: "cluster-backup-schedule",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/backups/cluster"],
        uses: Uses::When(|record| record["schedule"].is_object()),
        what: "a schedule of cluster backups, which would stop",
        fix: "delete it",
    },
    Format {
        id: "cluster-restore",
        blocks: true,
        since: Second,
        prefixes: &["/plasmavmc/v1/clusterrestore/items/"],
        uses: Uses::When(|record| !record["pending"].is_null()),
        what: "VMs and volumes that still wait for their data from a cluster backup",
        fix: "let the restore finish",
    },
    Format {
        id: "credential-sources",
        blocks: false,
        since: Later,
        prefixes: &["/aegis/v1/secret/certificate-grants/", "/flashdns/v1/keysources/"],
        uses: Uses::Always,
        what: "database certificates and TSIG keys, which would work without their creators' limits, also if they were revoked with them",
        fix: "replace those of users who have lost access",
    },
    Format {
        id: "start-order",
        blocks: true,
        since: Later,
        prefixes: &[
            "/plasmavmc/v1/vms/",
            "/plasmavmc/v1/snapshots/",
            "/plasmavmc/v1/trash/",
        ],
        uses: Uses::When(|record| {
            ["start_order", "start_delay_s", "shutdown_timeout_s"]
                .iter()
                .any(|name| has_field(record, name))
        }),
        what: "VMs and snapshots with a start order, start delay or shutdown timeout",
        fix: "set these to `default` with `hearth vm update`, delete the snapshots, and purge such VMs from the trash",
    },
    Format {
        id: "extended-hardware",
        blocks: true,
        since: Later,
        prefixes: &[
            "/plasmavmc/v1/vms/",
            "/plasmavmc/v1/snapshots/",
            "/plasmavmc/v1/trash/",
            "/plasmavmc/v1/images/",
            "/plasmavmc/v1/images-by-project/",
        ],
        uses: Uses::When(has_extended_hardware),
        what: "VMs, snapshots and images with SCSI, e1000e, vmxnet3, volume buses, passthrough devices, cloud-init turned off, or over 64 KiB of user data",
        fix: "change these with `hearth vm update` and reboot, delete the snapshots and images, and purge such VMs from the trash",
    },
    Format {
        id: "bridged-ports",
        blocks: true,
        since: Later,
        prefixes: &[
            "/plasmavmc/v1/vms/",
            "/plasmavmc/v1/snapshots/",
            "/plasmavmc/v1/trash/",
        ],
        uses: Uses::When(|record| {
            has_field(&record["nics"], "bridged")
                || has_field(&record["vm"]["nics"], "bridged")
                || ["ipv6_address", "trunk_vlans", "unfiltered"]
                    .iter()
                    .any(|name| has_field(&record["config"], name))
        }),
        what: "bridged NICs with static addresses, IPv6, VLAN trunks or no filter",
        fix: "remove these options, delete the snapshots, and purge such VMs from the trash",
    },
    Format {
        id: "storage-pools",
        blocks: true,
        since: Later,
        prefixes: &["/plasmavmc/v1/volumes/"],
        uses: Uses::When(|record| record["volume"]["pool"].is_string()),
        what: "volumes in named storage pools",
        fix: "run `hearth volume move NAME --pool default`, and unset `agent.pools`",
    },
    Format {
        id: "volume-protection",
        blocks: true,
        since: Later,
        prefixes: &["/plasmavmc/v1/volumes/"],
        uses: Uses::When(|record| record["volume"]["protected"] == true),
        what: "volumes with deletion protection, which would no longer be enforced",
        fix: "run `hearth volume update NAME --deletion-protection false`",
    },
    Format {
        id: "vm-descriptions",
        blocks: true,
        since: Later,
        prefixes: &["/plasmavmc/v1/vms/"],
        uses: Uses::When(|record| record["description"].is_string()),
        what: "descriptions of VMs, which an older server drops",
        fix: "copy them elsewhere, and run `hearth vm update NAME --description ''`",
    },
    Format {
        id: "replication",
        blocks: true,
        since: Later,
        prefixes: &["/plasmavmc/v1/vms/"],
        uses: Uses::When(|record| record["disks"]["replication"].is_object()),
        what: "replicated VMs",
        fix: "run `hearth vm replication delete NAME`",
    },
    Format {
        id: "disk-moves",
        blocks: true,
        since: Later,
        prefixes: &["/plasmavmc/v1/vms/", "/plasmavmc/v1/storagetasks/"],
        uses: Uses::When(|record| {
            record["disks"]["moving"].is_object()
                || record["migration"]["volumes"].is_array()
                || !record["task"].is_null()
        }),
        what: "disks that are being moved, replicas, and old copies that a node has yet to remove",
        fix: "delete the replications, start all nodes and let them finish",
    },
    Format {
        id: "node-addresses",
        blocks: true,
        since: Later,
        prefixes: &["/plasmavmc/v1/edge/pools", "/plasmavmc/v1/edge/projects/"],
        uses: Uses::Entries(&["node_pools", "node_addresses"]),
        what: "IP pools and port forwards on a node's own address",
        fix: "delete them",
    },
];

/// Whether a field of this name is set at any depth, except among users' labels.
fn has_field(value: &Value, name: &str) -> bool {
    match value {
        Value::Object(fields) => fields.iter().any(|(key, value)| {
            (key == name && !value.is_null()) || (!key.ends_with("labels") && has_field(value, name))
        }),
        Value::Array(items) => items.iter().any(|item| has_field(item, name)),
        _ => false,
    }
}

/// A machine's record has its roles, and a bare-metal record has them in the plan of its stage.
fn is_witness(record: &Value) -> bool {
    let plans = record["stage"]
        .as_object()
        .into_iter()
        .flat_map(|stage| stage.values());
    plans
        .chain([record])
        .any(|holder| holder["roles"][0] == "witness")
}

fn has_extended_hardware(record: &Value) -> bool {
    [record, &record["vm"], &record["config"], &record["defaults"]]
        .iter()
        .any(|holder| {
            let settings = &holder["settings"];
            ["volume_buses", "no_cloud_init", "devices"]
                .iter()
                .any(|name| has_field(settings, name))
                || matches!(settings["disk_bus"].as_str(), Some("scsi" | "pvscsi"))
                || matches!(settings["nic_model"].as_str(), Some("e1000e" | "vmxnet3"))
                || holder["user_data"]
                    .as_str()
                    .is_some_and(|text| text.len() > 64 << 10)
        })
}

fn version(record: &Value) -> u64 {
    record["version"]
        .as_u64()
        .or_else(|| record["v"].as_u64())
        .unwrap_or(1)
}

/// The IDs of the stored formats that this build reads.
pub fn readable_formats() -> impl Iterator<Item = &'static str> {
    FORMATS.iter().map(|format| format.id)
}

impl Format {
    /// The names of the resources in a record that have this format.
    pub(super) fn names_in(&self, key: &str, value: &[u8]) -> Vec<String> {
        let record: Value = serde_json::from_slice(value).unwrap_or_default();
        let subject = [&record, &record["vm"], &record["volumes"][0]]
            .into_iter()
            .find(|one| one["name"].is_string())
            .unwrap_or(&record);
        let project = subject["project_name"]
            .as_str()
            .or_else(|| subject["project"].as_str());
        let qualified =
            |name: &str| project.map_or_else(|| name.to_owned(), |project| format!("{project}/{name}"));
        let is_used = match self.uses {
            Uses::Always => true,
            Uses::KeyHas(part) => key.contains(part),
            Uses::When(holds) => holds(&record),
            Uses::Entries(maps) => {
                let entries = maps.iter().filter_map(|map| record[map].as_object()).flatten();
                return entries.map(|(name, _)| qualified(name)).collect();
            }
        };
        let short_key = key.split_once("/v1/").map_or(key, |(_, rest)| rest);
        Vec::from_iter(is_used.then(|| {
            subject["name"]
                .as_str()
                .map_or_else(|| short_key.to_owned(), qualified)
        }))
    }
}
