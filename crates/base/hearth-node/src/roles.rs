//! The role table: every kind of process that a node can run, and the settings that each derives from the
//! node's spec.
//!
//! To add a role, add a row here and an arm in `bin/hearthd/src/roles.rs`. Certificates, Chainfire's access
//! rules, the start order, `hearthd`'s subcommands, `hearth status` and metrics collection all follow from
//! the row.
//!
//! The services are Chainfire (the etcd-compatible store), Aegis (identity), FlashDNS, FlareDB (the
//! distributed database), PlasmaVMC (VMs) and Kindling (joining machines). A cluster either spans several
//! machines with one node each, or runs on a single machine, which may simulate several nodes.
//!
//! Each `*_settings` function returns its role's own TOML table. A key whose value is `None` is left out.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use serde::de::IntoDeserializer;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Layout, NodeSpec, Process};

/// A group of roles that a spec can select. A set stands for a purpose, so an upgraded node also runs any
/// roles that a new build adds to the set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RoleSet {
    /// All cluster services.
    ControlPlane,
    /// Runs VMs.
    Compute,
    /// Chainfire alone.
    Store,
    /// FlashDNS.
    Dns,
    /// FlareDB and its REST gateway.
    Database,
    /// Aegis.
    Identity,
    /// The third voter of a two-machine cluster. It runs the replicated databases and the services that
    /// maintain them, but has no VMs or images.
    Witness,
}

impl RoleSet {
    /// Returns whether a joined node with this role set votes in Chainfire and FlareDB, and holds the
    /// cluster's keys.
    #[must_use]
    pub const fn is_voter(self) -> bool {
        matches!(self, Self::ControlPlane | Self::Witness)
    }

    /// Returns the name used in the spec.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::ControlPlane => "control-plane",
            Self::Compute => "compute",
            Self::Store => "store",
            Self::Dns => "dns",
            Self::Database => "database",
            Self::Identity => "identity",
            Self::Witness => "witness",
        }
    }
}

impl fmt::Display for RoleSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for RoleSet {
    type Err = serde::de::value::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::deserialize(text.into_deserializer())
    }
}

/// A port of a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Port {
    /// The port number if the spec sets no `base_port`.
    pub standard: u16,
    /// The offset from the spec's `base_port`, if that is set.
    pub offset: u16,
}

impl Port {
    const fn new(standard: u16, offset: u16) -> Self {
        Self { standard, offset }
    }
}

/// Chainfire's client port.
pub const CHAINFIRE_CLIENT: Port = Port::new(2379, 0);
/// Chainfire's Raft port.
pub const CHAINFIRE_PEER: Port = Port::new(2380, 1);
/// The API proxy, which serves all REST APIs.
pub const API: Port = Port::new(8440, 8);
/// FlareDB's REST gateway.
pub const FLAREDB_GATEWAY: Port = Port::new(8448, 9);
/// Aegis.
pub const AEGIS: Port = Port::new(8443, 10);
/// PlasmaVMC.
pub const PLASMAVMC: Port = Port::new(8444, 11);
/// DNS over UDP and TCP.
pub const DNS: Port = Port::new(5300, 12);
/// FlashDNS's REST API.
pub const FLASHDNS_API: Port = Port::new(8081, 13);
/// FlareDB's placement driver.
pub const FLAREDB_PD: Port = Port::new(2389, 14);
/// The placement driver, for transactional API V1 clients.
pub const FLAREDB_V1_TXN: Port = Port::new(2390, 21);
/// The placement driver, for raw API V1 clients.
pub const FLAREDB_V1_RAW: Port = Port::new(2391, 22);
/// The first FlareDB store.
pub const FLAREDB_STORE: Port = Port::new(20160, 15);
/// The metrics collector.
pub const METRICS: Port = Port::new(8447, 18);
/// Kindling.
pub const KINDLING: Port = Port::new(8445, 19);
/// The relay of a compute-only node.
pub const RELAY: Port = Port::new(8449, 7);
/// The monitor.
pub const MONITOR: Port = Port::new(8450, 6);
/// The monitor of a compute-only node.
pub const NODE_MONITOR: Port = Port::new(8451, 20);

/// How many processes of a role a machine runs, and their names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// One process, named after the role, such as `aegis`.
    One,
    /// Chainfire's members. A single-machine cluster has `local_members` of them: `chainfire-1`,
    /// `chainfire-2` and so on. In a multi-machine cluster, each machine has one, such as `chainfire-node01`.
    Members,
    /// FlareDB's stores. There are `local_members` of them: `flaredb-1`, `flaredb-2` and so on.
    Stores,
    /// One process for each node on the machine, such as `agent-node01` and `agent-node02`.
    Nodes,
}

/// The permissions of a role's identity in Chainfire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreAccess {
    /// No access; the role is not a Chainfire client.
    None,
    /// Access to all keys.
    Full,
    /// Access to the keys of the process's own node.
    Node,
    /// Access to the keys under the given prefixes.
    Prefixes {
        /// Prefixes with read and write access.
        write: &'static [&'static str],
        /// Prefixes with read-only access.
        read: &'static [&'static str],
    },
}

/// A row of the role table.
#[derive(Debug)]
pub struct Role {
    /// The subcommand of `hearthd`.
    pub name: &'static str,
    /// The subcommand's help text.
    pub about: &'static str,
    /// The name of the role's own TOML table in its configuration file.
    pub table: &'static str,
    /// The identity path in the role's certificate. Roles that act for their node use [`NODE_IDENTITY`].
    pub identity: &'static str,
    /// The role sets that include this role.
    pub sets: &'static [RoleSet],
    /// An additional condition that the spec must meet for the role to be selected.
    pub enabled_if: fn(&NodeSpec) -> bool,
    /// The roles that must run on the same node.
    pub needs: &'static [&'static str],
    /// Whether the node's other roles cannot work without this one, so that a spec cannot disable it.
    pub required: bool,
    /// Lower stages start, and become ready, first.
    pub stage: u32,
    /// Whether the role starts before the first stage, so that it can report why the others do not start. It must
    /// be ready, and is stopped, in its own stage.
    pub starts_first: bool,
    /// The number and names of the role's processes.
    pub scale: Scale,
    /// The role's ports. The first serves `/readyz` and `/metrics` over TLS; a role without ports has a
    /// control socket instead.
    pub ports: &'static [Port],
    /// Whether the role's TLS ports also listen on the node's address.
    pub exposed: bool,
    /// Whether the role's certificate carries the cluster's public name and floating address.
    pub public: bool,
    /// The role's permissions in Chainfire.
    pub store: StoreAccess,
    /// Derives the contents of the role's own table. Keys whose value is `null` are omitted.
    pub settings: fn(&Layout, &Process) -> Value,
    /// Derived keys that release 0.1.0 does not know. They take effect like any other, because
    /// [`Layout::config`] derives a process's settings from the spec and takes only edits from its file.
    ///
    /// These keys are left out of that file, `conf/NAME.toml`, for two reasons. Release 0.1.0 must be able to
    /// read the file after a rollback. And scripts append keys to the file, which would break if it already
    /// had the key or ended in another table.
    pub newer_keys: &'static [&'static str],
}

/// The identity of roles that act for their node. [`Role::identity_on`] replaces `NODE` with the node's name.
pub const NODE_IDENTITY: &str = "node/NODE";
/// The position, in a role's `ports`, of Chainfire's Raft port and of FlashDNS's DNS port.
const CHAINFIRE_PEER_INDEX: usize = 1;
const DNS_INDEX: usize = 1;
/// Number of leading entries in [`ROLES`] that release 0.1.0 has.
const FIRST_RELEASE_ROLE_COUNT: usize = 11;
/// The Chainfire prefix under which Aegis publishes the access policy.
const POLICY_PREFIX: &str = "/aegis/v1/public/";
/// Memory reserved for the host when several nodes share a machine, in MiB.
const HOST_RESERVE_MIB: u64 = 1536;
/// The nodes that share a machine split at least this much memory, even on a small host.
const MIN_SHARED_MEMORY_MIB: u64 = 512;
/// As `memory_mib` or `vcpus`, lets the agent derive the value from the host.
const DETECT_FROM_HOST: u64 = 0;

/// Default values for the entries of [`ROLES`].
const ROLE_DEFAULTS: Role = Role {
    name: "",
    about: "",
    table: "",
    identity: "",
    sets: &[RoleSet::ControlPlane],
    enabled_if: |_| true,
    needs: &["chainfire", "aegis"],
    required: false,
    stage: 3,
    starts_first: false,
    scale: Scale::One,
    ports: &[],
    exposed: true,
    public: false,
    store: StoreAccess::None,
    settings: |_, _| json!({}),
    newer_keys: &[],
};

/// All roles. Append new ones: Kindling's stored join records depend on this order.
pub static ROLES: &[Role] = &[
    Role {
        name: "chainfire",
        about: "Run a Chainfire member",
        required: true,
        table: "chainfire",
        identity: "service/chainfire",
        sets: &[RoleSet::ControlPlane, RoleSet::Witness, RoleSet::Store],
        needs: &[],
        stage: 1,
        scale: Scale::Members,
        ports: &[CHAINFIRE_CLIENT, CHAINFIRE_PEER],
        store: StoreAccess::Full,
        settings: chainfire_settings,
        ..ROLE_DEFAULTS
    },
    Role {
        name: "aegis",
        about: "Run Aegis: sign-in, permissions and certificates",
        required: true,
        table: "aegis",
        identity: "service/aegis",
        sets: &[RoleSet::ControlPlane, RoleSet::Witness, RoleSet::Identity],
        needs: &["chainfire"],
        stage: 2,
        ports: &[AEGIS],
        store: StoreAccess::Prefixes {
            // Aegis's own keys, and the queues from which it collects the other services' audit records.
            write: &[
                "/aegis/",
                "/flaredb/v1/requests/audit/",
                "/flashdns/requests/v1/audit/",
                "/kindling/v1/requests/audit/",
                "/plasmavmc/v1/api/audit/",
            ],
            read: &[],
        },
        settings: aegis_settings,
        newer_keys: &[
            "previous_public_url",
            "project_services",
            "console_url",
            "public_address",
        ],
        ..ROLE_DEFAULTS
    },
    Role {
        name: "flashdns",
        about: "Run the DNS server",
        table: "flashdns",
        identity: "service/flashdns",
        sets: &[RoleSet::ControlPlane, RoleSet::Witness, RoleSet::Dns],
        ports: &[FLASHDNS_API, DNS],
        store: StoreAccess::Prefixes {
            write: &["/flashdns/"],
            read: &[POLICY_PREFIX, "/plasmavmc/v1/names/"],
        },
        settings: flashdns_settings,
        ..ROLE_DEFAULTS
    },
    Role {
        name: "plasmavmc",
        about: "Run PlasmaVMC's control plane",
        table: "plasmavmc",
        identity: "service/plasmavmc",
        ports: &[PLASMAVMC],
        store: StoreAccess::Prefixes {
            write: &["/plasmavmc/"],
            read: &[POLICY_PREFIX],
        },
        settings: plasmavmc_settings,
        newer_keys: &["seal_key_file", "routed_network6"],
        ..ROLE_DEFAULTS
    },
    Role {
        name: "kindling",
        about: "Run Kindling, which joins and removes machines",
        table: "kindling",
        identity: "service/kindling",
        sets: &[RoleSet::ControlPlane, RoleSet::Witness],
        enabled_if: is_multi_machine,
        ports: &[KINDLING],
        store: StoreAccess::Prefixes {
            write: &["/kindling/"],
            read: &[POLICY_PREFIX],
        },
        settings: kindling_settings,
        newer_keys: &["node_dir"],
        ..ROLE_DEFAULTS
    },
    Role {
        name: "flaredb-pd",
        about: "Run FlareDB's placement driver",
        table: "flaredb_pd",
        identity: "service/flaredb-pd",
        sets: &[RoleSet::ControlPlane, RoleSet::Witness, RoleSet::Database],
        stage: 2,
        ports: &[FLAREDB_PD, FLAREDB_V1_TXN, FLAREDB_V1_RAW],
        store: StoreAccess::Prefixes {
            write: &["/flaredb/"],
            read: &["/aegis/v1/public/settings/feature-level"],
        },
        settings: flaredb_pd_settings,
        newer_keys: &["v1_txn_port", "v1_raw_port"],
        ..ROLE_DEFAULTS
    },
    Role {
        name: "flaredb-server",
        about: "Run a FlareDB store",
        table: "flaredb",
        identity: "service/flaredb",
        sets: &[RoleSet::ControlPlane, RoleSet::Witness, RoleSet::Database],
        needs: &["flaredb-pd"],
        scale: Scale::Stores,
        ports: &[FLAREDB_STORE],
        settings: flaredb_server_settings,
        ..ROLE_DEFAULTS
    },
    Role {
        name: "flaredb-gateway",
        about: "Run FlareDB's REST gateway",
        table: "flaredb_gateway",
        identity: "service/flaredb-gateway",
        sets: &[RoleSet::ControlPlane, RoleSet::Database],
        needs: &["flaredb-server"],
        ports: &[FLAREDB_GATEWAY],
        store: StoreAccess::Prefixes {
            write: &["/flaredb/v1/requests/"],
            read: &[POLICY_PREFIX],
        },
        settings: flaredb_gateway_settings,
        ..ROLE_DEFAULTS
    },
    Role {
        name: "metrics",
        about: "Run the metrics collector",
        table: "metrics",
        identity: "service/metrics",
        needs: &["flaredb-server"],
        stage: 4,
        ports: &[METRICS],
        exposed: false,
        settings: metrics_settings,
        ..ROLE_DEFAULTS
    },
    Role {
        name: "guard",
        about: "Run a node's fencing agent, which stops HA guests when the node loses its lease",
        table: "guard",
        identity: NODE_IDENTITY,
        sets: &[RoleSet::Compute],
        needs: &[],
        // The guard must run whenever the agent does, so it starts one stage earlier and stops later.
        stage: 4,
        scale: Scale::Nodes,
        exposed: false,
        store: StoreAccess::Node,
        settings: guard_settings,
        newer_keys: &["watchdog"],
        ..ROLE_DEFAULTS
    },
    Role {
        name: "agent",
        about: "Run a node's agent, which runs its VMs",
        table: "agent",
        identity: NODE_IDENTITY,
        sets: &[RoleSet::Compute],
        needs: &["guard"],
        stage: 5,
        scale: Scale::Nodes,
        exposed: false,
        store: StoreAccess::Node,
        settings: agent_settings,
        newer_keys: &["api_address"],
        ..ROLE_DEFAULTS
    },
    Role {
        name: "relay",
        about: "Run a compute-only node's relay to the control plane",
        required: true,
        table: "relay",
        identity: NODE_IDENTITY,
        sets: &[RoleSet::Compute],
        enabled_if: |spec| !spec.roles.contains(&RoleSet::ControlPlane),
        needs: &[],
        stage: 1,
        ports: &[RELAY],
        settings: relay_settings,
        ..ROLE_DEFAULTS
    },
    Role {
        name: "api",
        about: "Run the API proxy, which serves all REST APIs on one port",
        table: "api",
        identity: "service/api",
        sets: &[
            RoleSet::ControlPlane,
            RoleSet::Dns,
            RoleSet::Database,
            RoleSet::Identity,
        ],
        // Without the control plane, the proxy is needed only to serve the cluster's public URL.
        enabled_if: |spec| {
            spec.roles.contains(&RoleSet::ControlPlane)
                || spec.public.name.is_some()
                || spec.public.url.is_some()
                || spec.public.address.is_some()
        },
        stage: 5,
        ports: &[API],
        public: true,
        // The key of the floating address's holder is below `/kindling/`, which has always been reserved.
        store: StoreAccess::Prefixes {
            write: &["/kindling/api/"],
            read: &[],
        },
        settings: api_settings,
        newer_keys: &["downloads_dir", "public_address"],
        ..ROLE_DEFAULTS
    },
    Role {
        name: "monitor",
        about: "Run the monitor, which serves the cluster's health, metrics and logs",
        table: "monitor",
        identity: "service/monitor",
        sets: &[RoleSet::ControlPlane, RoleSet::Witness],
        starts_first: true,
        ports: &[MONITOR],
        store: StoreAccess::Prefixes {
            // Users may keep their own keys in Chainfire, and earlier releases did not reserve `/monitor/`.
            // The monitor's keys are therefore below `/aegis/`, which has always been reserved.
            write: &["/aegis/monitor/"],
            read: &[POLICY_PREFIX],
        },
        settings: monitor_settings,
        ..ROLE_DEFAULTS
    },
    Role {
        name: "node-monitor",
        about: "Run a compute-only node's monitor, which reports to those of the control plane",
        table: "node_monitor",
        identity: NODE_IDENTITY,
        sets: &[RoleSet::Compute],
        enabled_if: |spec| !spec.roles.contains(&RoleSet::ControlPlane),
        needs: &[],
        starts_first: true,
        ports: &[NODE_MONITOR],
        settings: |layout, process| json!({ "listen": process.main_address(), "node_dir": layout.data }),
        ..ROLE_DEFAULTS
    },
];

/// Looks up a role by name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Role> {
    ROLES.iter().find(|role| role.name == name)
}

impl Role {
    /// Returns the identity path in the certificate of this role's process on `node`.
    #[must_use]
    pub fn identity_on(&self, node: &str) -> String {
        self.identity.replace("NODE", node)
    }

    /// Returns the name under which a joining machine requests the certificate for this role's process.
    #[must_use]
    pub fn join_name(&self) -> String {
        match self.scale {
            Scale::Stores => format!("{}-1", self.table),
            _ => self.name.to_owned(),
        }
    }

    /// Returns whether release 0.1.0 can run this role.
    #[must_use]
    pub fn is_in_first_release(&self) -> bool {
        ROLES
            .iter()
            .take(FIRST_RELEASE_ROLE_COUNT)
            .any(|role| role.name == self.name)
    }
}

/// Whether the cluster can span several machines. Only then does a node have an address; otherwise everything
/// listens on loopback.
fn is_multi_machine(spec: &NodeSpec) -> bool {
    spec.address.is_some()
}

fn chainfire_settings(layout: &Layout, process: &Process) -> Value {
    let spec = &layout.spec;
    let member = |name: &str, address: IpAddr, index_on_machine: u16| {
        // Each member on a machine has its own pair of consecutive ports.
        let socket_addr = |port: Port| SocketAddr::new(address, layout.port(port) + 2 * index_on_machine);
        json!({ "name": name, "client": socket_addr(CHAINFIRE_CLIENT), "peer": socket_addr(CHAINFIRE_PEER) })
    };

    let mut members = Vec::new();
    let address = spec.address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
    for (name, index) in spec.process_names(process.role).iter().zip(0_u16..) {
        members.push(member(name, address, index));
    }
    // A node that joined also lists its peers. The cluster's first node never does: the cluster id is derived
    // from its member list, so that list must not change.
    for peer in spec.initial_peers() {
        let index_on_machine = 0;
        members.push(member(
            &format!("chainfire-{}", peer.name),
            peer.address,
            index_on_machine,
        ));
    }

    json!({
        "member": process.name,
        "cluster": "hearth",
        "listen_client": process.main_address(),
        "listen_peer": process.listen(CHAINFIRE_PEER_INDEX),
        "plaintext_loopback": true,
        "initial_cluster_state": spec.joined.then_some("existing"),
        "members": members,
    })
}

fn aegis_settings(layout: &Layout, process: &Process) -> Value {
    // Aegis queries these services before it deletes a project.
    let services = [
        ("plasmavmc", PLASMAVMC),
        ("flashdns", FLASHDNS_API),
        ("flaredb-gateway", FLAREDB_GATEWAY),
    ];
    // A joined node belongs to a cluster that runs all of these services, possibly on other nodes.
    let running = services
        .into_iter()
        .filter(|(role, _)| layout.spec.joined || layout.spec.runs(role));
    let project_services: Value = running
        .map(|(role, port)| (role, layout.endpoints(port)))
        .collect();

    // Setting a public URL changes the issuer of tokens. Until then the internal issuer was in use, and Aegis
    // must keep accepting the tokens that name it.
    let has_public_url = layout.public_url().is_some();
    let previous_issuer = has_public_url.then(|| layout.internal_issuer());
    let serves_console = layout.spec.roles.contains(&RoleSet::ControlPlane);
    // Aegis archives audit records in FlareDB, which it reaches through the placement drivers (`audit_pd`).
    let can_archive_audit_records = layout.spec.runs("flaredb-pd");
    json!({
        "listen": process.main_address(),
        "public_url": layout.issuer(),
        "previous_public_url": previous_issuer,
        "public_address": layout.spec.public.address,
        "domain": layout.spec.domain,
        "project_services": project_services,
        "console_url": serves_console.then(|| layout.console_url()),
        "ca_key": layout.pki("ca.key"),
        "bootstrap_token_file": layout.pki("bootstrap.token"),
        "seal_key_file": layout.pki("seal.key"),
        "audit_pd": can_archive_audit_records.then(|| layout.placement_drivers()),
    })
}

/// Returns one network per reverse DNS zone of the guests. IPv4 zones end at octet boundaries, so a /22
/// becomes four /24s.
fn reverse_networks(spec: &NodeSpec) -> Vec<String> {
    let mut zones = Vec::new();
    for network in [spec.networks.routed, spec.networks.user] {
        let zone_prefix_len = network.prefix_len().next_multiple_of(8);
        if let Ok(subnets) = network.subnets(zone_prefix_len) {
            zones.extend(subnets.map(|subnet| subnet.to_string()));
        }
    }
    if let Some(network) = spec.networks.routed6 {
        zones.push(network.to_string());
    }
    zones
}

fn flashdns_settings(layout: &Layout, process: &Process) -> Value {
    let spec = &layout.spec;
    let mut listen_dns = Vec::from_iter(process.listen(DNS_INDEX));
    if let Some(address) = spec.address {
        listen_dns.push(SocketAddr::new(address, layout.port(DNS)));
    }
    // FlashDNS acts as a recursive resolver for the clients in `forward_networks`. Guests' queries arrive on
    // loopback, so a node that serves guests lists it. Other nodes must not: a proxy on the node would pass
    // on the queries of any outside client from loopback too.
    let serves_guests = spec.runs("plasmavmc") || spec.runs("agent");
    let forward_networks = if serves_guests {
        vec!["127.0.0.0/8"]
    } else {
        vec![]
    };
    json!({
        "listen_dns": listen_dns,
        "listen_api": process.main_address(),
        "domain": spec.domain,
        "reverse_networks": reverse_networks(spec),
        "aegis_url": layout.issuer(),
        "seal_key_file": layout.pki("dns-seal.key"),
        "forward": { "networks": forward_networks },
    })
}

fn plasmavmc_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "listen": process.main_address(),
        "domain": layout.spec.domain,
        "routed_network": layout.spec.networks.routed.to_string(),
        "routed_network6": layout.spec.networks.routed6.map(|network| network.to_string()),
        "user_network": layout.spec.networks.user.to_string(),
        "aegis_url": layout.issuer(),
        // This is Aegis's key file, which every control-plane machine has, even in an upgraded cluster.
        // PlasmaVMC derives its own key from it.
        "seal_key_file": layout.pki("seal.key"),
    })
}

fn kindling_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "node": process.node,
        "listen": process.main_address(),
        "domain": layout.spec.domain,
        "aegis_url": layout.issuer(),
        // The local Aegis signs the certificates of joining machines.
        "sign_at": layout.url(AEGIS),
        "node_dir": layout.data,
        "seal_key_file": layout.pki("seal.key"),
        "dns_seal_key_file": layout.pki("dns-seal.key"),
    })
}

fn flaredb_pd_settings(layout: &Layout, process: &Process) -> Value {
    let multi_machine = is_multi_machine(&layout.spec);
    json!({
        "name": process.cluster_wide_name,
        "listen": process.main_address(),
        "v1_txn_port": layout.port(FLAREDB_V1_TXN),
        "v1_raw_port": layout.port(FLAREDB_V1_RAW),
        "replicas": if multi_machine { 3 } else { layout.spec.local_members },
        // The number of stores needed to start; the default is `replicas`. A multi-machine cluster starts
        // with one store, and reaches three replicas when the third machine joins.
        "first_stores": multi_machine.then_some(1),
        "plaintext_loopback": true,
    })
}

fn flaredb_server_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "store": process.cluster_wide_name,
        "listen": process.main_address(),
        "pd": layout.placement_drivers(),
        "plaintext_loopback": true,
    })
}

fn flaredb_gateway_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "listen": process.main_address(),
        "pd": layout.placement_drivers(),
        "aegis_url": layout.issuer(),
        "domain": layout.spec.domain,
    })
}

fn metrics_settings(layout: &Layout, process: &Process) -> Value {
    // The collector scrapes every other process on this machine that has a port.
    let mut scrape_targets = Vec::new();
    for other in layout.processes() {
        if other.name != process.name
            && let Some(address) = other.main_address()
        {
            scrape_targets.push(json!({ "process": other.cluster_wide_name, "address": address }));
        }
    }
    json!({
        "listen": process.main_address(),
        "pd": layout.placement_drivers(),
        "scrape": scrape_targets,
    })
}

fn monitor_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "listen": process.main_address(),
        "node_dir": layout.data,
        "domain": layout.spec.domain,
        "aegis_url": layout.issuer(),
    })
}

fn relay_settings(layout: &Layout, process: &Process) -> Value {
    // The relay forwards the first port of each control-plane service that other machines can reach.
    let forward_ports: Vec<u16> = ROLES
        .iter()
        .filter(|role| role.exposed && role.sets.contains(&RoleSet::ControlPlane))
        .filter_map(|role| role.ports.first())
        .map(|port| layout.port(*port))
        .collect();
    let control_plane: Vec<IpAddr> = layout.spec.peers.iter().map(|peer| peer.address).collect();
    json!({
        "listen": process.main_address(),
        "control_plane": control_plane,
        "forward_ports": forward_ports,
        "kindling_port": layout.port(KINDLING),
        // The supervisor expects releases in Kindling's directory, even on a node that runs no Kindling.
        "releases": layout.state_dir("kindling").join("releases"),
    })
}

fn api_settings(layout: &Layout, process: &Process) -> Value {
    // Aegis must be first, because the first backend serves the static files of the sign-in pages.
    let services = [
        "aegis",
        "plasmavmc",
        "flashdns",
        "flaredb-gateway",
        "kindling",
        "monitor",
    ];
    let mut backends = Vec::new();
    for name in services {
        if let Some(backend) = layout.processes_of(name).first()
            && let Some(address) = backend.main_address()
        {
            backends.push(json!({ "name": name, "address": address }));
        }
    }
    let public = &layout.spec.public;
    json!({
        "listen": process.main_address(),
        "public_name": public.name,
        "public_address": public.address,
        "public_url": layout.public_url(),
        "certificate": public.certificate,
        "key": public.key,
        "trusted_proxies": public.trusted_proxies,
        "downloads_dir": layout.data.join("downloads"),
        "backends": backends,
    })
}

fn guard_settings(layout: &Layout, process: &Process) -> Value {
    // A single-machine cluster has no failover, so it needs no watchdog.
    let watchdog = if is_multi_machine(&layout.spec) {
        Some("/dev/watchdog")
    } else {
        None
    };
    json!({
        "node": process.node,
        "agent_data_dir": layout.state_dir(&format!("agent-{}", process.node)),
        "watchdog": watchdog,
    })
}

fn agent_settings(layout: &Layout, process: &Process) -> Value {
    let spec = &layout.spec;
    // Nodes on one machine split its memory; CPUs are time-shared anyway.
    let memory_mib = if spec.local_nodes > 1 {
        let shared_mib = layout
            .memory_mib
            .saturating_sub(HOST_RESERVE_MIB)
            .max(MIN_SHARED_MEMORY_MIB);
        shared_mib / u64::from(spec.local_nodes)
    } else {
        DETECT_FROM_HOST
    };

    // Guests' DNS queries go to the FlashDNS on this machine if there is one, and otherwise to those of the
    // control-plane nodes. The agent has a separate key for each case.
    let mut local_resolver = None;
    let mut remote_resolvers: Option<Vec<SocketAddr>> = None;
    if spec.runs("flashdns") {
        local_resolver = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, layout.port(DNS))));
    } else {
        let addresses = spec
            .peers
            .iter()
            .map(|peer| SocketAddr::new(peer.address, layout.port(DNS)));
        remote_resolvers = Some(addresses.collect());
    }

    // In a multi-machine cluster, the agent must know its address and the network of the routed guests.
    let guests = spec.networks.routed;
    let lan = spec.address.map(|address| {
json!({ "address": address, "guests": guests.network(), "guests_prefix": guests.prefix_len() })
});

    let api_host = spec.address.filter(|_| spec.runs("api"));
    let api_address = api_host.map(|address| SocketAddr::new(address, layout.port(API)));

    json!({
        "node": process.node,
        // The control-plane servers that the agent connects to.
        "hubs": layout.endpoints(PLASMAVMC),
        "network": "auto",
        "accelerator": "auto",
        "resolver": local_resolver,
        "resolvers": remote_resolvers,
        "vcpus": DETECT_FROM_HOST,
        "memory_mib": memory_mib,
        // The agent tests KVM by booting this image's kernel. The agents of one machine share the result
        // through `verdict_dir`.
        "probe_image": layout.probe_image(),
        "verdict_dir": layout.data.join("accelerator"),
        "guard_dir": layout.state_dir(&format!("guard-{}", process.node)),
        "shared_dir": layout.shared_dir(),
        "lan": lan,
        "api_address": api_address,
    })
}
