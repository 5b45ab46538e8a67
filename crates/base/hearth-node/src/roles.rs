//! The role table: every kind of process that a node can run, and the settings that each derives from the spec.
//!
//! To add a role, add a row here and an arm in `bin/hearthd/src/roles.rs`. Certificates, Chainfire's access rules, the
//! start order, `hearthd`'s subcommands, `hearth status` and metrics collection all follow from the row.
//!
//! The services are Chainfire (the etcd-compatible store), Aegis (identity), FlashDNS, FlareDB (the distributed
//! database), PlasmaVMC (VMs) and Kindling (joining machines). Each `*_settings` function returns its role's own
//! TOML table. There, `process.listen(n)` is the loopback address of entry `n` in the role's `ports`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::Ipv4Net;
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
    /// One process, named after the role.
    One,
    /// `local_members` processes named `ROLE-1` and so on, or one named `ROLE-NODE` on a node with an
    /// address.
    Members,
    /// `local_members` processes named `TABLE-1` and so on.
    Stores,
    /// One process per local node, named `ROLE-NODE`.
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
    /// Lower stages start, and become ready, first.
    pub stage: u32,
    /// The number and names of the role's processes.
    pub scale: Scale,
    /// The role's ports. The first serves `/readyz` and `/metrics` over TLS; a role without ports has a
    /// control socket instead.
    pub ports: &'static [Port],
    /// Whether the role's TLS ports also listen on the node's address.
    pub exposed: bool,
    /// Whether the role's certificate carries the cluster's public name.
    pub public: bool,
    /// The role's permissions in Chainfire.
    pub store: StoreAccess,
    /// Derives the contents of the role's own table. Keys whose value is `null` are omitted.
    pub settings: fn(&Layout, &Process) -> Value,
    /// Derived keys that release 0.1.0 does not know. They take effect but are not written to
    /// `conf/NAME.toml`, because scripts append lines to that file. A duplicate key, or a new table at the
    /// end of the file, would break those scripts.
    pub newer_keys: &'static [&'static str],
}

/// The identity of roles that act for their node.
pub const NODE_IDENTITY: &str = "node/NODE";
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
    stage: 3,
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
        table: "aegis",
        identity: "service/aegis",
        sets: &[RoleSet::ControlPlane, RoleSet::Witness, RoleSet::Identity],
        needs: &["chainfire"],
        stage: 2,
        ports: &[AEGIS],
        store: StoreAccess::Prefixes {
            // Aegis's own keys, and the other services' audit outboxes.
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
        newer_keys: &["previous_public_url", "project_services", "console_url"],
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
        enabled_if: |spec| spec.address.is_some(),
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
            read: &[],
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
        // The guard starts before the agent and stops after it.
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
        ..ROLE_DEFAULTS
    },
    Role {
        name: "relay",
        about: "Run a compute-only node's relay to the control plane",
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
        // A single-service install needs the proxy only to serve the public issuer URL.
        enabled_if: |spec| {
            spec.roles.contains(&RoleSet::ControlPlane)
                || spec.public.name.is_some()
                || spec.public.url.is_some()
        },
        stage: 5,
        ports: &[API],
        public: true,
        // The proxy is a Chainfire client, but has access to no keys.
        store: StoreAccess::Prefixes {
            write: &[],
            read: &[],
        },
        settings: api_settings,
        newer_keys: &["downloads_dir"],
        ..ROLE_DEFAULTS
    },
    Role {
        name: "monitor",
        about: "Run the monitor, which serves the cluster's health, metrics and logs",
        table: "monitor",
        identity: "service/monitor",
        sets: &[RoleSet::ControlPlane, RoleSet::Witness],
        ports: &[MONITOR],
        store: StoreAccess::Prefixes {
            // This is under a prefix that every release reserves, whereas `/monitor/` may hold users' keys.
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
        ports: &[NODE_MONITOR],
        settings: |layout, process| json!({ "listen": process.listen(0), "node_dir": layout.data }),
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

    /// Returns the name of this role's process in a join request.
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

fn chainfire_settings(layout: &Layout, process: &Process) -> Value {
    let spec = &layout.spec;
    let member = |name: &str, address: IpAddr, index: u16| {
        // Each local member has its own pair of consecutive ports.
        let socket_addr = |port: Port| SocketAddr::new(address, layout.port(port) + 2 * index);
        json!({ "name": name, "client": socket_addr(CHAINFIRE_CLIENT), "peer": socket_addr(CHAINFIRE_PEER) })
    };
    let address = spec.address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
    let local_names = spec.process_names(process.role);
    let local = local_names
        .iter()
        .zip(0..)
        .map(|(name, index)| member(name, address, index));
    // The cluster id is derived from the first node's member list, so that list must not include peers.
    let peers = spec
        .initial_peers()
        .iter()
        .map(|peer| member(&format!("chainfire-{}", peer.name), peer.address, 0));
    json!({
        "member": process.name,
        "cluster": "hearth",
        "listen_client": process.listen(0),
        "listen_peer": process.listen(1),
        "plaintext_loopback": true,
        "initial_cluster_state": spec.joined.then_some("existing"),
        "members": local.chain(peers).collect::<Vec<_>>(),
    })
}

fn aegis_settings(layout: &Layout, process: &Process) -> Value {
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
    json!({
        "listen": process.listen(0),
        "public_url": layout.issuer(),
        "previous_public_url": layout.public_url().map(|_| layout.internal_issuer()),
        "domain": layout.spec.domain,
        "project_services": project_services,
        "console_url": layout.spec.roles.contains(&RoleSet::ControlPlane).then(|| layout.console_url()),
        "ca_key": layout.pki("ca.key"),
        "bootstrap_token_file": layout.pki("bootstrap.token"),
        "seal_key_file": layout.pki("seal.key"),
        "audit_pd": layout.spec.runs("flaredb-pd").then(|| layout.placement_drivers()),
    })
}

/// Returns one network per reverse DNS zone of the guests. IPv4 zones end at octet boundaries, so a /22
/// becomes four /24s.
fn reverse_networks(spec: &NodeSpec) -> Vec<String> {
    let zones = |network: Ipv4Net| {
        network
            .subnets(network.prefix_len().next_multiple_of(8))
            .into_iter()
            .flatten()
    };
    let networks = [spec.networks.routed, spec.networks.user];
    let ipv4 = networks.into_iter().flat_map(zones).map(|zone| zone.to_string());
    let ipv6 = spec.networks.routed6.map(|network| network.to_string());
    ipv4.chain(ipv6).collect()
}

fn flashdns_settings(layout: &Layout, process: &Process) -> Value {
    let spec = &layout.spec;
    let external_listen = spec
        .address
        .map(|address| SocketAddr::new(address, layout.port(DNS)));
    // Guests' queries arrive on loopback, from their node's agent. A node without guests must not forward
    // loopback queries, or the clients of a local proxy would get recursion.
    let forward_networks = if spec.runs("plasmavmc") || spec.runs("agent") {
        vec!["127.0.0.0/8"]
    } else {
        vec![]
    };
    json!({
        "listen_dns": process.listen(1).into_iter().chain(external_listen).collect::<Vec<_>>(),
        "listen_api": process.listen(0),
        "domain": spec.domain,
        "reverse_networks": reverse_networks(spec),
        "aegis_url": layout.issuer(),
        "seal_key_file": layout.pki("dns-seal.key"),
        "forward": { "networks": forward_networks },
    })
}

fn plasmavmc_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "listen": process.listen(0),
        "domain": layout.spec.domain,
        "routed_network": layout.spec.networks.routed.to_string(),
        "routed_network6": layout.spec.networks.routed6.map(|network| network.to_string()),
        "user_network": layout.spec.networks.user.to_string(),
        "aegis_url": layout.issuer(),
        // Every control-plane machine has this file, also in upgraded clusters. PlasmaVMC derives its own key from it.
        "seal_key_file": layout.pki("seal.key"),
    })
}

fn kindling_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "node": process.node,
        "listen": process.listen(0),
        "domain": layout.spec.domain,
        "aegis_url": layout.issuer(),
        "sign_at": layout.url(AEGIS),
        "node_dir": layout.data,
        "seal_key_file": layout.pki("seal.key"),
        "dns_seal_key_file": layout.pki("dns-seal.key"),
    })
}

fn flaredb_pd_settings(layout: &Layout, process: &Process) -> Value {
    // A multi-machine cluster starts with one store and reaches three replicas when the third machine joins.
    let is_multi_machine = layout.spec.address.is_some();
    json!({
        "name": process.cluster_name,
        "listen": process.listen(0),
        "v1_txn_port": layout.port(FLAREDB_V1_TXN),
        "v1_raw_port": layout.port(FLAREDB_V1_RAW),
        "replicas": if is_multi_machine { 3 } else { layout.spec.local_members },
        "first_stores": is_multi_machine.then_some(1),
        "plaintext_loopback": true,
    })
}

fn flaredb_server_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "store": process.cluster_name,
        "listen": process.listen(0),
        "pd": layout.placement_drivers(),
        "plaintext_loopback": true,
    })
}

fn flaredb_gateway_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "listen": process.listen(0),
        "pd": layout.placement_drivers(),
        "aegis_url": layout.issuer(),
        "domain": layout.spec.domain,
    })
}

fn metrics_settings(layout: &Layout, process: &Process) -> Value {
    let others = layout
        .processes()
        .into_iter()
        .filter(|other| other.name != process.name);
    let scrape = others
        .filter_map(|other| Some(json!({ "process": other.cluster_name, "address": other.listen(0)? })));
    json!({
        "listen": process.listen(0),
        "pd": layout.placement_drivers(),
        "scrape": scrape.collect::<Vec<_>>(),
    })
}

fn monitor_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "listen": process.listen(0),
        "node_dir": layout.data,
        "domain": layout.spec.domain,
        "aegis_url": layout.issuer(),
    })
}

fn relay_settings(layout: &Layout, process: &Process) -> Value {
    let services = ROLES
        .iter()
        .filter(|role| role.exposed && role.sets.contains(&RoleSet::ControlPlane));
    json!({
        "listen": process.listen(0),
        "control_plane": layout.spec.peers.iter().map(|peer| peer.address).collect::<Vec<_>>(),
        "forward_ports": services.filter_map(|role| Some(layout.port(*role.ports.first()?))).collect::<Vec<_>>(),
        "kindling_port": layout.port(KINDLING),
        // The supervisor expects releases in this directory on every node.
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
    let backends = services.into_iter().filter_map(|name| {
        let running = layout
            .processes()
            .into_iter()
            .find(|other| other.role.name == name)?;
        Some(json!({ "name": name, "address": running.listen(0)? }))
    });
    let public = &layout.spec.public;
    json!({
        "listen": process.listen(0),
        "public_name": public.name,
        "public_url": layout.public_url(),
        "certificate": public.certificate,
        "key": public.key,
        "trusted_proxies": public.trusted_proxies,
        "downloads_dir": layout.data.join("downloads"),
        "backends": backends.collect::<Vec<_>>(),
    })
}

fn guard_settings(layout: &Layout, process: &Process) -> Value {
    json!({
        "node": process.node,
        "agent_data_dir": layout.state_dir(&format!("agent-{}", process.node)),
        // A single-machine cluster has no failover, so it needs no watchdog.
        "watchdog": layout.spec.address.map(|_| "/dev/watchdog"),
    })
}

fn agent_settings(layout: &Layout, process: &Process) -> Value {
    let spec = &layout.spec;
    // Nodes on one machine split its memory; CPUs are time-shared anyway.
    let memory_mib = match spec.local_nodes {
        0 | 1 => DETECT_FROM_HOST,
        nodes => {
            layout
                .memory_mib
                .saturating_sub(HOST_RESERVE_MIB)
                .max(MIN_SHARED_MEMORY_MIB)
                / u64::from(nodes)
        }
    };
    let guests = spec.networks.routed;
    let has_dns = spec.runs("flashdns");
    let remote_dns = spec
        .peers
        .iter()
        .map(|peer| SocketAddr::new(peer.address, layout.port(DNS)));
    json!({
        "node": process.node,
        // The control-plane servers that the agent connects to.
        "hubs": layout.endpoints(PLASMAVMC),
        "network": "auto",
        "accelerator": "auto",
        "resolver": has_dns.then(|| SocketAddr::from((Ipv4Addr::LOCALHOST, layout.port(DNS)))),
        "resolvers": (!has_dns).then(|| remote_dns.collect::<Vec<_>>()),
        "vcpus": DETECT_FROM_HOST,
        "memory_mib": memory_mib,
        "probe_image": layout.probe_image(),
        // The result of testing KVM, which the agents of one machine share.
        "verdict_dir": layout.data.join("accelerator"),
        "guard_dir": layout.state_dir(&format!("guard-{}", process.node)),
        "shared_dir": layout.shared_dir(),
        "lan": spec.address.map(|address| {
            json!({ "address": address, "guests": guests.network(), "guests_prefix": guests.prefix_len() })
        }),
    })
}
