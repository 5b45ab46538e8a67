//! Headings and examples for the help of commands with many options.

use std::fmt::Write;

use clap::Command;

use super::paths::edit;

/// The help of one or more commands that share most of their options.
pub(super) struct Page {
    /// Each heading with the long names of its options. A command need not have all of them.
    pub(super) sections: &'static [(&'static str, &'static str)],
    /// Each command, with the arguments of its examples.
    pub(super) commands: &'static [(&'static str, &'static [&'static str])],
}

const WAITING: (&str, &str) = ("Waiting", "wait timeout");
const LABELS: (&str, &str) = ("Labels", "label remove-label");
const S3: (&str, &str) = (
    "S3",
    "s3-endpoint s3-bucket s3-prefix s3-region s3-ca-file s3-access-key s3-secret-key-file",
);

pub(super) const PAGES: &[Page] = &[
    Page {
        sections: &[
            ("Pages", "organisation-name logo no-logo"),
            (
                "Sessions",
                "require-mfa session-lifetime session-idle-timeout remember-me remember-me-lifetime \
                 cli-session-lifetime cli-session-idle-timeout",
            ),
            (
                "New users",
                "default-group clear-default-groups self-registration",
            ),
        ],
        commands: &[(
            "iam sign-in update",
            &[
                "--session-lifetime 10h --session-idle-timeout 30m --remember-me",
                "--self-registration --default-group customers",
            ],
        )],
    },
    Page {
        sections: &[
            ("Cluster", "name only nodes domain"),
            (
                "Addresses",
                "address public-name base-port guest-network guest-network6",
            ),
            ("Starting", "install-units yes no-first-vm accept-data-loss"),
            ("Checks", "local"),
        ],
        commands: &[
            ("up", &["", "--address 10.0.0.1 --install-units"]),
            ("doctor", &["", "--local --address 10.0.0.1"]),
        ],
    },
    Page {
        sections: &[
            ("Boot source", "image cdrom boot-volume kernel"),
            (
                "Size",
                "cpus memory disk data-disk clear-data-disks max-cpus max-memory huge-pages pinned-cpus",
            ),
            ("Name and labels", "name description label remove-label"),
            (
                "Guest setup",
                "ssh-key no-ssh-keys clear-ssh-keys user-data clear-user-data cloud-init",
            ),
            ("Network", "network security-group address mac nic"),
            ("Storage", "volume-class pool"),
            (
                "Placement",
                "group clear-groups node-label clear-node-labels architecture feature one-numa-cell explain",
            ),
            (
                "Starting and protection",
                "no-start restart ha start-order start-delay shutdown-timeout deletion-protection ttl new-generation-id",
            ),
            (
                "Hardware",
                "os chipset firmware secure-boot tpm boot-order cdrom-drives disk-bus volume-bus nic-model device \
                 no-devices cpu-model machine-type hypervisor",
            ),
            ("Waiting", "wait wait-for timeout"),
        ],
        commands: &[
            (
                "vm create",
                &[
                    "web --image tiny --wait",
                    "dev --image debian-13 --cpus 2 --memory 2GiB --disk 20GiB",
                    "win --os windows --cdrom windows-iso --disk 64GiB",
                ],
            ),
            (
                "vm update",
                &[
                    "web --cpus 4 --memory 8GiB --wait",
                    "web --label env=prod --remove-label draft",
                ],
            ),
        ],
    },
    Page {
        sections: &[
            ("Command", "entrypoint env user workdir volume"),
            ("Lifetime", "detach ttl restart"),
            ("Name and labels", "name label"),
            ("Size", "cpus memory disk"),
            ("Network", "network security-group"),
            ("Placement", "hypervisor kernel node-label"),
        ],
        commands: &[(
            "run",
            &[
                "oci://alpine -- uname -a",
                "oci://nginx --detach --name web --ttl 8h",
            ],
        )],
    },
    Page {
        sections: &[
            ("Image", "name public label kernel"),
            ("Files and URLs", "checksum sha256 sha512 mirror format"),
            ("Registries", "username plain-http"),
            ("Kernels", "initrd boot-args"),
        ],
        commands: &[(
            "image import",
            &[
                "debian-13",
                "oci://ghcr.io/example/app:1.2 --username ci",
                "vmlinuz --initrd initrd.img",
            ],
        )],
    },
    Page {
        sections: &[
            ("Source", "search-dir disk skip-disk work-dir dry-run"),
            ("New VM", "name network cpus memory nic-model new-identity"),
            ("Storage", "volume-class pool disk-bus"),
            ("Warm import", "sync cutover no-start"),
        ],
        commands: &[(
            "vm import",
            &["vzdump-qemu-100.vma.zst --network vmbr0=lan --dry-run"],
        )],
    },
    Page {
        sections: &[
            ("Addresses", "network index address ipv6-address mac"),
            (
                "Filtering",
                "security-group allow-address clear-allowed-addresses unfiltered",
            ),
            (
                "Link",
                "mtu ingress-limit egress-limit trunk-vlan clear-trunk-vlans",
            ),
            ("Card", "model pci-address boot-index"),
            WAITING,
        ],
        commands: &[
            ("vm nic add", &["app --network back --wait"]),
            ("vm nic update", &["app 1 --egress-limit 100Mbit"]),
        ],
    },
    Page {
        sections: &[
            ("Contents", "size image from"),
            ("Storage", "class node pool"),
            ("Labels and protection", "label deletion-protection"),
            WAITING,
        ],
        commands: &[(
            "volume create",
            &["data --size 10GiB --wait", "copy --from data --label env=test"],
        )],
    },
    Page {
        sections: &[
            ("Backup", "target from-vm skip-damaged"),
            ("Restored VM", "name overwrite start no-start new-identity"),
            ("Network", "network shared-network security-group"),
            ("Placement", "volume-class pool any-node"),
            WAITING,
        ],
        commands: &[("backup restore", &["BACKUP-ID --name web2 --start --wait"])],
    },
    Page {
        sections: &[
            ("Repository", "directory passphrase-file"),
            S3,
            (
                "Access and bandwidth",
                "allow-project upload-limit download-limit",
            ),
            (
                "New node",
                "address node single-node shared-volumes revoke-credentials",
            ),
            ("Trying it out", "list drill"),
        ],
        commands: &[
            (
                "backup target create",
                &["nas --directory /mnt/backups --passphrase-file passphrase"],
            ),
            (
                "cluster restore",
                &["--directory /mnt/backups --passphrase-file passphrase --address 10.0.1.1"],
            ),
        ],
    },
    Page {
        sections: &[
            ("When", "schedule enabled"),
            ("What", "vm label all database exclude-volume all-volumes"),
            ("Where", "target copy-target no-copy-target snapshot verify"),
            (
                "Retention",
                "keep-last keep-hourly keep-daily keep-weekly keep-monthly keep-yearly",
            ),
            ("Labels", "schedule-label remove-schedule-label"),
        ],
        commands: &[
            (
                "backup schedule create",
                &["nightly --schedule daily --all --keep-daily 7 --keep-weekly 4"],
            ),
            ("backup schedule update", &["nightly --copy-target offsite"]),
        ],
    },
    Page {
        sections: &[
            ("Host side", "bridge uplink node-interface vlan untagged"),
            (
                "Addresses",
                "range subnet gateway dns static-range ipv6-prefix lan-dhcp",
            ),
            (
                "Access",
                "allow-project all-projects trust-project trunk-vlan custom-macs",
            ),
            ("Resetting", "clear"),
        ],
        commands: &[
            ("network bridge create", &["lan --bridge vmbr0"]),
            (
                "network bridge update",
                &["lan --allow-project default --allow-project shop"],
            ),
        ],
    },
    Page {
        sections: &[
            ("Traffic", "listen selector allow-from pool address"),
            (
                "Health check",
                "check check-interval check-timeout healthy-threshold unhealthy-threshold",
            ),
            LABELS,
        ],
        commands: &[
            (
                "load-balancer create",
                &["front --selector app=web --listen tcp:80:8080 --check http/healthz"],
            ),
            (
                "load-balancer update",
                &["front --listen tcp:80:8080 --listen tcp:443:8443"],
            ),
        ],
    },
    Page {
        sections: &[
            ("Compute", "vms cpus memory placement-groups devices"),
            (
                "Storage",
                "disk volumes volume-size images image-size snapshots trash-items trash-size",
            ),
            ("Backups", "backups backup-size backup-schedules"),
            (
                "Networking",
                "networks security-groups floating-ips load-balancers port-forwards",
            ),
            ("DNS and databases", "dns-zones dns-names dns-size databases"),
            ("Identity", "service-accounts role-bindings deny-policies"),
        ],
        commands: &[
            (
                "project quota update",
                &["--project shop --vms 20 --memory 64GiB"],
            ),
            ("cluster default-quota update", &["--vms 10 --dns-size 8MiB"]),
        ],
    },
    Page {
        sections: &[
            ("Zone", "nameservers visibility private approved serial"),
            ("Clients", "allow-query view match-clients view-priority"),
            ("DNSSEC", "key-file unsigned"),
            ("Secondary zone", "primaries key catalog"),
            (
                "Zone transfers",
                "allow-transfer transfer-keys transfer-peer-keys notify notify-key notify-peer-keys notify-nameservers producer member-of",
            ),
            ("Dynamic updates", "update-keys update-policy allow-update"),
            LABELS,
        ],
        commands: &[
            (
                "dns zone create",
                &[
                    "example.com --nameservers ns1.example.com,ns2.example.net",
                    "example.com --view office --match-clients 10.0.0.0/8",
                    "office.example --primaries 192.0.2.1",
                ],
            ),
            (
                "dns zone update",
                &["example.com --transfer-keys ns2.example.com --notify 198.51.100.53"],
            ),
            ("dns zone promote", &["office.example --unsigned"]),
        ],
    },
    Page {
        sections: &[
            (
                "From BIND",
                "named-conf root directory view publish-restricted open-transfers",
            ),
            ("From PowerDNS", "powerdns api-key-file axfr"),
            ("Import", "zones replace dry-run"),
        ],
        commands: &[(
            "dns import-server",
            &[
                "--named-conf /etc/bind/named.conf --dry-run",
                "--powerdns http://127.0.0.1:8081 --api-key-file pdns.key",
            ],
        )],
    },
    Page {
        sections: &[
            ("Source", "from api keyspace from-ca from-cert from-key"),
            ("Keys", "mode prefix hex sync"),
        ],
        commands: &[("db import", &["files --from pd1:2379,pd2:2379 --mode txn"])],
    },
    Page {
        sections: &[
            ("Target", "kind enabled"),
            ("Alerts", "min-severity check exclude-check clear-checks"),
            (
                "Webhook",
                "url url-file token-file proxy proxy-file template-file clear-template content-type",
            ),
            ("Mail", "to from smtp-host smtp-port smtp-security smtp-username"),
            ("TLS", "ca"),
        ],
        commands: &[
            (
                "cluster notification-target create",
                &["phone --kind ntfy --url https://ntfy.example.org/hearth --min-severity critical"],
            ),
            (
                "cluster notification-target update",
                &["phone --min-severity warning"],
            ),
        ],
    },
    Page {
        sections: &[
            ("Node", "as roles fingerprint console"),
            ("Disks", "disk mirror data-disk data-raid wipe"),
            ("Network", "bond bond-mode vlan address gateway dns ntp"),
        ],
        commands: &[(
            "metal approve",
            &["52-54-00-00-00-07 --as node07 --roles compute"],
        )],
    },
    Page {
        sections: &[
            (
                "Connection",
                "kind fallback-url bind-dn ca pin allow-plaintext sync-interval",
            ),
            ("Users", "base-dn user-filter username-attribute"),
            ("Groups", "group-base-dn group-filter primary-groups"),
        ],
        commands: &[(
            "iam directory set",
            &["corp ldaps://dc1.example.org --ca corp-ca.pem --bind-dn cn=hearth,dc=example,dc=org"],
        )],
    },
    Page {
        sections: &[
            (
                "Addresses",
                "redirect-uri logout-uri backchannel-logout-uri allowed-origin allow-http forward-auth",
            ),
            (
                "Browser applications",
                "allow-wildcard-redirects allow-fragment-response silent-sign-in",
            ),
            (
                "Flows",
                "public require-pkce device-flow client-credentials service-group",
            ),
            ("Who may sign in", "realm allowed-group require-mfa first-party"),
            (
                "Tokens",
                "default-scope optional-scope audience role claim restrict-roles allowed-role token-format id-token-algorithm \
                 access-token-lifetime",
            ),
            ("Resetting", "clear revoke-old-secret"),
        ],
        commands: &[
            (
                "iam client create",
                &["wiki --redirect-uri https://wiki.example/oauth/callback"],
            ),
            ("iam client update", &["wiki --allowed-group staff --require-mfa"]),
        ],
    },
    Page {
        sections: &[
            ("Connection", "client-id ca extra-scope"),
            (
                "Users",
                "create-users link-by-email trust-email external-id-claim",
            ),
            ("Groups", "map-group groups-claim"),
            ("Second factor", "trust-mfa mfa-acr"),
        ],
        commands: &[(
            "iam provider set",
            &["corp https://accounts.example.org --client-id hearth --create-users"],
        )],
    },
    Page {
        sections: &[
            ("Scope and subjects", "on subject except"),
            (
                "Conditions",
                "not-before not-after hours network mfa-within name-prefix tag not-tag",
            ),
        ],
        commands: &[
            ("iam binding create", &["user/ada admin --on project/shop"]),
            (
                "iam deny create",
                &["vmc.vm.delete --on folder/acme/prod --except group/sre"],
            ),
        ],
    },
    Page {
        sections: &[
            ("Records", "actor project-id resource result action about request"),
            ("Time", "since until limit"),
        ],
        commands: &[("cluster audit list", &["--actor ada --result denied --since 7d"])],
    },
];

pub(super) fn apply(root: Command) -> Command {
    // `vm create` shares its hardware options with `vm update`, but a new VM has no devices to remove.
    let mut root = edit(root, "vm create", |command| {
        command.mut_arg("no_devices", |arg| arg.hide(true))
    });
    for page in PAGES {
        for (path, examples) in page.commands {
            // The former spelling of a renamed command gets the same help.
            let words: Vec<&str> = path.split(' ').collect();
            let mut paths = vec![words.join(" "), super::spellings::declared_path(&words).join(" ")];
            paths.dedup();
            for spelling in paths {
                root = edit(root, &spelling, |command| {
                    with_examples(with_headings(command, page), path, examples)
                });
            }
        }
    }
    root
}

fn with_headings(mut command: Command, page: &Page) -> Command {
    let options = page
        .sections
        .iter()
        .flat_map(|(heading, names)| names.split_whitespace().map(move |name| (*heading, name)));
    for (position, (heading, name)) in options.enumerate() {
        let option = command.get_arguments().find(|arg| arg.get_long() == Some(name));
        if let Some(id) = option.map(|arg| arg.get_id().clone()) {
            // `mut_arg` moves the option to the end, and clap prints the headings in the order of their options.
            command = command.mut_arg(id, |arg| arg.help_heading(heading).display_order(position));
        }
    }
    command
}

fn with_examples(command: Command, path: &str, examples: &[&str]) -> Command {
    let header = command.get_styles().get_header();
    let mut text = format!("{header}Examples:{header:#}");
    for arguments in examples {
        let example = format!("hearth {path} {arguments}");
        let _ = write!(text, "\n  {}", example.trim_end());
    }
    command.after_help(text)
}
