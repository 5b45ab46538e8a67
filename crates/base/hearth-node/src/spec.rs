//! The node spec, `conf/node.toml`, from which every process's configuration is derived, and its validation.
//!
//! A *role* is one kind of process, such as `chainfire` or `agent`. The operator selects roles in *role
//! sets*, such as `control-plane`, which the spec's `roles` key lists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use hearth_types::Name;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use toml::Table;
use url::Url;

use crate::NodeError;
use crate::roles::{self, ROLES, Role, RoleSet, Scale};

/// Maximum number of nodes that one machine can simulate.
pub const MAX_LOCAL_NODES: u32 = 16;
/// Maximum number of Chainfire members on one machine. The ports of more members would collide with those of
/// other roles.
const MAX_LOCAL_MEMBERS: u32 = 3;
/// The target of overrides that apply to every process.
pub(crate) const ALL_TARGET: &str = "all";

/// The configuration of one node: the contents of `conf/node.toml`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSpec {
    /// Name of the node. Cannot be changed.
    pub name: Name,
    /// DNS domain of the cluster, and the trust domain of its certificates. Cannot be changed.
    #[serde(default = "default_domain")]
    pub domain: String,
    /// Address at which other machines reach this one. Without it, everything listens on loopback only. Change it with
    /// `hearth up --address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// What the node runs: any of `control-plane`, `compute`, `store`, `dns`, `database` and `identity`; or `witness` alone.
    #[serde(default = "default_roles")]
    pub roles: Vec<RoleSet>,
    /// Roles that do not run although `roles` selects them, such as `metrics`. Not `chainfire`, `aegis` or `relay`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disabled_roles: Vec<String>,
    /// Whether the node joined an existing cluster. The data directory records this, and takes precedence; leave it out.
    // The key is still written to a spec that Hearth owns, because earlier releases need it after a rollback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub joined: bool,
    /// Issuer of user tokens while `[public]` sets none. Default: the URL of this node's Aegis.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// Number of nodes to simulate on this machine, 1 to 16. Their names count up from `name`. Only `hearth up --address` changes it.
    #[serde(default = "default_count")]
    pub local_nodes: u32,
    /// Number of Chainfire members and FlareDB stores on this machine, 1 to 3. Only `hearth up --address` changes it.
    #[serde(default = "default_count")]
    pub local_members: u32,
    /// Use consecutive ports from this one instead of the standard ports. Only `hearth up --address` changes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base_port: Option<u16>,
    /// Address ranges of guests. Use the same on all nodes.
    #[serde(default)]
    pub networks: Networks,
    /// The cluster's public name. Use the same on all nodes.
    #[serde(default, skip_serializing_if = "Public::is_unset")]
    pub public: Public,
    /// The other control-plane nodes that this node's processes connect to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<Peer>,
    /// Settings that replace derived ones, by role name, process name or `all`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub overrides: BTreeMap<String, Table>,
}

/// Another control-plane node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Name of the peer node.
    pub name: Name,
    /// IP address of the peer node.
    pub address: IpAddr,
}

/// The `[networks]` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Networks {
    /// Guests on the routed network, /8 to /24.
    #[serde(with = "cidr")]
    pub routed: Ipv4Net,
    /// IPv6 /64 of the routed network, unique local or global. Without it, new guests there have only IPv4.
    #[serde(with = "cidr6", skip_serializing_if = "Option::is_none")]
    pub routed6: Option<Ipv6Net>,
    /// Loopback addresses of guests with user-mode networking, /16 to /24 within 127.0.0.0/8.
    #[serde(with = "cidr")]
    pub user: Ipv4Net,
}

mod cidr {
    use ipnet::Ipv4Net;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(network: &Ipv4Net, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(network)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Ipv4Net, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse()
            .map_err(|_| Error::custom(format!("`{text}` is not an IPv4 network such as 10.77.0.0/16")))
    }
}

mod cidr6 {
    use ipnet::Ipv6Net;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[expect(clippy::ref_option, reason = "the form that serde calls")]
    pub(super) fn serialize<S: Serializer>(
        network: &Option<Ipv6Net>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        network.map(|network| network.to_string()).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Ipv6Net>, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse()
            .map(Some)
            .map_err(|_| Error::custom(format!("`{text}` is not an IPv6 network such as fd77:1:2:3::/64")))
    }
}

impl Default for Networks {
    fn default() -> Self {
        Self {
            routed: Ipv4Net::new_assert(Ipv4Addr::new(10, 77, 0, 0), 16),
            routed6: None,
            user: Ipv4Net::new_assert(Ipv4Addr::new(127, 77, 0, 0), 16),
        }
    }
}

/// The `[public]` table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Public {
    /// DNS name that resolves to the control-plane nodes. The token issuer becomes `https://NAME:8440`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Unused IP address in the control-plane nodes' subnet, which one of them holds at a time. Without `name` and `url`, the
    /// token issuer becomes `https://ADDRESS:8440`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// URL that clients use when a reverse proxy is in front of the cluster. It becomes the token issuer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Your own certificate chain for the name (PEM). Default: a certificate from the cluster CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<PathBuf>,
    /// Private key of `certificate` (PEM).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// Addresses or networks of reverse proxies whose forwarded client addresses are trusted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trusted_proxies: Vec<String>,
}

fn default_domain() -> String {
    "hearth.internal".to_owned()
}

fn default_roles() -> Vec<RoleSet> {
    vec![RoleSet::ControlPlane, RoleSet::Compute]
}

const fn default_count() -> u32 {
    1
}

fn require(condition: bool, key: &str, reason: impl Into<String>) -> Result<(), NodeError> {
    if condition {
        Ok(())
    } else {
        Err(NodeError::invalid(key, reason))
    }
}

impl NodeSpec {
    /// Returns the spec of a control-plane and compute node that listens on loopback only.
    #[must_use]
    pub fn new(name: Name) -> Self {
        Self {
            name,
            domain: default_domain(),
            address: None,
            roles: default_roles(),
            disabled_roles: vec![],
            joined: false,
            issuer: None,
            local_nodes: 1,
            local_members: 1,
            base_port: None,
            networks: Networks::default(),
            public: Public::default(),
            peers: vec![],
            overrides: BTreeMap::new(),
        }
    }

    /// Returns the roles that the node runs, in table order: those in its role sets and their transitive
    /// dependencies, except the disabled ones.
    #[must_use]
    pub fn active_roles(&self) -> Vec<&'static Role> {
        let is_selected =
            |role: &&Role| role.sets.iter().any(|set| self.roles.contains(set)) && (role.enabled_if)(self);
        let mut pending: Vec<&Role> = ROLES.iter().filter(is_selected).collect();
        let mut names = BTreeSet::new();
        while let Some(role) = pending.pop() {
            if names.insert(role.name) {
                pending.extend(role.needs.iter().filter_map(|name| roles::find(name)));
            }
        }
        for disabled in &self.disabled_roles {
            names.remove(disabled.as_str());
        }
        ROLES.iter().filter(|role| names.contains(role.name)).collect()
    }

    /// Returns whether a node with this spec cannot create a cluster, because it relies on its peers for the
    /// control plane or for the issuer of user tokens.
    pub(crate) fn must_join(&self) -> bool {
        let has_member_role =
            self.roles.contains(&RoleSet::Compute) || self.roles.contains(&RoleSet::Witness);
        let lacks_control_plane = has_member_role && !self.roles.contains(&RoleSet::ControlPlane);
        let has_foreign_issuer = self
            .issuing_machine()
            .is_some_and(|machine| Some(machine) != self.address);
        !self.peers.is_empty() && (lacks_control_plane || has_foreign_issuer)
    }

    /// Returns the address in `issuer`, if that is the URL of one machine's Aegis.
    fn issuing_machine(&self) -> Option<IpAddr> {
        let authority = self.issuer.as_ref()?.strip_prefix("https://")?;
        let socket: SocketAddr = authority.trim_end_matches('/').parse().ok()?;
        (socket.port() == roles::AEGIS.standard).then_some(socket.ip())
    }

    /// Returns the peers that belong in the node's initial Chainfire member list. The cluster's first node
    /// starts alone, so it has none, even after other nodes have been added to `peers`.
    pub(crate) fn initial_peers(&self) -> &[Peer] {
        if self.joined { &self.peers } else { &[] }
    }

    /// Returns whether the node runs the named role.
    #[must_use]
    pub fn runs(&self, role: &str) -> bool {
        self.active_roles().iter().any(|active| active.name == role)
    }

    /// Returns the names of the nodes on this machine: `name`, followed by names that count up from it
    /// (`node01`, `node02`; `lab`, `lab2`).
    #[must_use]
    pub fn node_names(&self) -> Vec<String> {
        let name = self.name.as_str();
        let stem_len = name.trim_end_matches(|c: char| c.is_ascii_digit()).len();
        let (stem, digits) = name.split_at(stem_len);
        // A name without a number counts as the first, and its successors are not padded with zeroes.
        let (stem, width, first_number) = match digits.parse::<u32>() {
            Ok(number) => (stem, digits.len(), u64::from(number)),
            Err(_) => (name, 0, 1),
        };
        let mut names = vec![name.to_owned()];
        for offset in 1..self.local_nodes.min(MAX_LOCAL_NODES) {
            let number = first_number + u64::from(offset);
            names.push(format!("{stem}{number:0width$}"));
        }
        names
    }

    /// Returns the names of a role's processes on this node.
    pub(crate) fn process_names(&self, role: &Role) -> Vec<String> {
        let numbered = |stem: &str| {
            (1..=self.local_members.min(MAX_LOCAL_MEMBERS))
                .map(|n| format!("{stem}-{n}"))
                .collect()
        };
        // Only a node that other machines can join has an address.
        let is_multi_machine = self.address.is_some();
        match role.scale {
            // `aegis`
            Scale::One => vec![role.name.to_owned()],
            // `chainfire-node01`
            Scale::Members if is_multi_machine => vec![format!("{}-{}", role.name, self.name)],
            // `chainfire-1`, `chainfire-2`
            Scale::Members => numbered(role.name),
            // `flaredb-1`, `flaredb-2`, after the role's TOML table
            Scale::Stores => numbered(role.table),
            // `agent-node01`, `agent-node02`
            Scale::Nodes => self
                .node_names()
                .iter()
                .map(|node| format!("{}-{node}", role.name))
                .collect(),
        }
    }

    /// Checks everything except the contents of overrides, which only `hearthd` can check.
    ///
    /// # Errors
    /// Returns [`NodeError::Invalid`] for the first invalid setting.
    pub fn validate(&self) -> Result<(), NodeError> {
        self.validate_topology()?;
        self.validate_address_and_peers()?;
        self.validate_roles()?;
        self.validate_disabled_roles()?;
        self.networks.validate(self.address)?;
        self.public.validate()?;
        self.validate_public_address()?;
        if let Some(issuer) = &self.issuer {
            validate_url("issuer", issuer)?;
        }
        self.validate_override_targets()
    }

    fn validate_disabled_roles(&self) -> Result<(), NodeError> {
        for name in &self.disabled_roles {
            let problem = match roles::find(name) {
                Some(role) if !role.required => continue,
                Some(_) => format!("the node's other roles cannot work without `{name}`"),
                None => format!("there is no role `{name}`"),
            };
            let optional = ROLES.iter().filter(|role| !role.required);
            let names = Vec::from_iter(optional.map(|role| role.name)).join(", ");
            let reason = format!("{problem}; use any of {names}");
            return Err(NodeError::invalid("disabled_roles", reason));
        }
        require(
            self.runs("guard") || !self.runs("agent"),
            "disabled_roles",
            "`guard` stops HA guests before another node starts them, so `agent` cannot run without it; disable both or neither",
        )
    }

    fn validate_override_targets(&self) -> Result<(), NodeError> {
        for target in self.overrides.keys() {
            let matches_target =
                |role: &Role| role.name == target || self.process_names(role).contains(target);
            if target != ALL_TARGET && !ROLES.iter().any(matches_target) {
                let roles: Vec<_> = ROLES.iter().map(|role| role.name).collect();
                let reason = format!(
                    "no such setting, role or process; use a key of the node spec, `{ALL_TARGET}`, a process from `hearth status`, or one of {}",
                    roles.join(", ")
                );
                return Err(NodeError::invalid(target, reason));
            }
        }
        Ok(())
    }

    fn validate_topology(&self) -> Result<(), NodeError> {
        require(
            (1..=MAX_LOCAL_NODES).contains(&self.local_nodes),
            "local_nodes",
            format!(
                "{} is out of range; use 1 to {MAX_LOCAL_NODES} (--nodes)",
                self.local_nodes
            ),
        )?;
        require(
            (1..=MAX_LOCAL_MEMBERS).contains(&self.local_members),
            "local_members",
            format!(
                "{} is out of range; use 1 to {MAX_LOCAL_MEMBERS}",
                self.local_members
            ),
        )?;
        for name in self.node_names() {
            name.parse::<Name>()
                .map_err(|error| NodeError::invalid("name", error.to_string()))?;
        }
        require(
            self.domain.contains('.') && self.domain.split('.').all(|label| label.parse::<Name>().is_ok()),
            "domain",
            format!(
                "`{}` is not a domain of two or more labels, such as `hearth.internal`",
                self.domain
            ),
        )?;
        require(
            self.base_port.is_none_or(|base| (1024..=65000).contains(&base)),
            "base_port",
            "out of range; use 1024 to 65000",
        )
    }

    fn validate_address_and_peers(&self) -> Result<(), NodeError> {
        let Some(address) = self.address else {
            return require(
                !self.joined && self.peers.is_empty(),
                "address",
                "a node with peers needs an address at which they reach it",
            );
        };
        require(
            !address.is_loopback() && !address.is_unspecified() && !address.is_multicast(),
            "address",
            format!(
                "other machines cannot reach {address}; `ip -brief address` lists this machine's addresses"
            ),
        )?;
        require(
            self.local_nodes == 1 && self.local_members == 1 && self.base_port.is_none(),
            "address",
            "a machine with an address is one node and uses the standard ports; omit --nodes and --base-port",
        )?;
        // A control-plane node may outlive all the others.
        require(
            !self.joined || !self.peers.is_empty() || self.roles.contains(&RoleSet::ControlPlane),
            "peers",
            "a joined node needs at least one control-plane node to connect to",
        )?;
        let mut seen_names = BTreeSet::from([&self.name]);
        let are_peers_distinct = self
            .peers
            .iter()
            .all(|peer| seen_names.insert(&peer.name) && peer.address != address);
        require(
            are_peers_distinct,
            "peers",
            "list each other node once, and do not list this node",
        )
    }

    fn validate_public_address(&self) -> Result<(), NodeError> {
        let Some(floating) = self.public.address else {
            return Ok(());
        };
        let key = "public.address";
        require(
            self.address.is_some(),
            key,
            "it moves between machines, and this node has no `address`; run `hearth up --address` first",
        )?;
        require(
            !floating.is_loopback() && !floating.is_unspecified() && !floating.is_multicast(),
            key,
            format!("other machines cannot reach {floating}; use an address in the nodes' subnet"),
        )?;
        let is_of_peer = self.peers.iter().any(|peer| peer.address == floating);
        require(
            self.address != Some(floating) && !is_of_peer,
            key,
            format!("{floating} is a node's own address; use one that no machine has"),
        )
    }

    fn validate_roles(&self) -> Result<(), NodeError> {
        require(
            !self.roles.is_empty(),
            "roles",
            "select at least one, such as `control-plane`",
        )?;
        if self.roles.contains(&RoleSet::Witness) {
            return require(
                self.joined && self.roles == [RoleSet::Witness],
                "roles",
                "a `witness` joins an existing cluster with `hearth join`, and has no other role",
            );
        }
        let is_joinable = |set: &RoleSet| matches!(set, RoleSet::ControlPlane | RoleSet::Compute);
        require(
            !self.joined || self.roles.iter().all(is_joinable),
            "roles",
            "a joined node runs `control-plane`, `compute`, both, or `witness`",
        )?;
        let has_control_plane = self.joined || self.roles.contains(&RoleSet::ControlPlane);
        require(
            has_control_plane || !self.roles.contains(&RoleSet::Compute),
            "roles",
            "`compute` needs a control plane; add `control-plane`, or join a cluster with `hearth join`",
        )
    }
}

impl Networks {
    fn validate(self, address: Option<IpAddr>) -> Result<(), NodeError> {
        for (key, network, min_prefix_len) in [
            ("networks.routed", self.routed, 8),
            ("networks.user", self.user, 16),
        ] {
            require(
                (min_prefix_len..=24).contains(&network.prefix_len()),
                key,
                format!("{network} has an unsupported size; use /{min_prefix_len} to /24"),
            )?;
            require(
                network == network.trunc(),
                key,
                format!("{network} has host bits set; did you mean {}?", network.trunc()),
            )?;
        }
        require(
            self.user.addr().is_loopback() && !self.user.contains(&Ipv4Addr::LOCALHOST),
            "networks.user",
            "use a range within 127.0.0.0/8 that does not contain 127.0.0.1",
        )?;
        self.validate_routed6(address)?;
        self.validate_routed4(address)
    }

    fn validate_routed6(self, address: Option<IpAddr>) -> Result<(), NodeError> {
        if let Some(network) = self.routed6 {
            // 2000::/3 or fd00::/8.
            let is_global_or_unique_local = matches!(network.addr().octets()[0], 0x20..=0x3f | 0xfd);
            require(
                network.prefix_len() == 64 && network == network.trunc() && is_global_or_unique_local,
                "networks.routed6",
                format!(
                    "{network} is not a unique local or global /64 without host bits, such as fd77:1:2:3::/64"
                ),
            )?;
            require(
                address.is_none_or(|address| !IpNet::V6(network).contains(&address)),
                "networks.routed6",
                format!("{network} contains this node's own address; use a separate range"),
            )?;
        }
        Ok(())
    }

    fn validate_routed4(self, address: Option<IpAddr>) -> Result<(), NodeError> {
        let first_address = self.routed.addr();
        // 0.0.0.0/8 is reserved, and multicast begins at 224.0.0.0.
        let is_unicast = (1..224).contains(&first_address.octets()[0]);
        require(
            is_unicast && !first_address.is_loopback() && !first_address.is_link_local(),
            "networks.routed",
            format!(
                "{} is not routable; use a private range such as 10.77.0.0/16",
                self.routed
            ),
        )?;
        // The range must not contain the node's own address. The default range is exempt, because some nodes
        // created by release 0.1.0 have an address inside it and must still start.
        let is_default_range = self.routed == Self::default().routed;
        let excludes_own_address = address.is_none_or(|address| !IpNet::V4(self.routed).contains(&address));
        require(
            is_default_range || excludes_own_address,
            "networks.routed",
            format!(
                "{} contains this node's own address; use a separate range",
                self.routed
            ),
        )
    }
}

impl Public {
    fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    fn validate(&self) -> Result<(), NodeError> {
        if let Some(name) = &self.name {
            require(
                is_lowercase_dns_name(name),
                "public.name",
                format!(
                    "`{name}` is not a lowercase DNS name such as `cloud.example.com`; for a URL, set `public.url`"
                ),
            )?;
        }
        if let Some(url) = &self.url {
            validate_url("public.url", url)?;
        }
        require(
            self.certificate.is_some() == self.key.is_some(),
            "public.certificate",
            "set `public.certificate` and `public.key` together",
        )?;
        for (key, path) in [
            ("public.certificate", &self.certificate),
            ("public.key", &self.key),
        ] {
            require(
                path.as_ref().is_none_or(|path| path.is_absolute()),
                key,
                "use an absolute path",
            )?;
        }
        for proxy in &self.trusted_proxies {
            require(
                proxy.parse::<IpNet>().is_ok() || proxy.parse::<IpAddr>().is_ok(),
                "public.trusted_proxies",
                format!("`{proxy}` is neither an IP address nor a network such as 192.0.2.0/24"),
            )?;
        }
        Ok(())
    }
}

/// Checks the syntax and length limits of a host name (RFC 1123). An IP address does not count.
fn is_lowercase_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .bytes()
                .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && name.split('.').all(is_label) && name.parse::<IpAddr>().is_err()
}

fn validate_url(key: &str, text: &str) -> Result<(), NodeError> {
    let is_origin = |url: Url| {
        url.scheme() == "https"
            && url.path() == "/"
            && url.query().is_none()
            && url.fragment().is_none()
            && url.username().is_empty()
    };
    require(
        text.starts_with("https://")
            && !text.contains(char::is_whitespace)
            && Url::parse(text).is_ok_and(is_origin),
        key,
        format!("`{text}` is not of the form https://HOST or https://HOST:PORT"),
    )
}
