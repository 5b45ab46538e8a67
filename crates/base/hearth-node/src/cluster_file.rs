//! `conf/cluster.toml`: the settings that a node was created with, in the format of the first release, 0.1.0.
//!
//! The file is written as the last step of creating a node, so its existence marks the node as complete. It
//! is rewritten only when the address changes.
//!
//! A node's current settings are in its spec, `conf/node.toml`. A node of release 0.1.0 has no spec, so one
//! is inferred from this file. The immutable settings of every spec are checked against this file.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use hearth_types::Name;
use serde::{Deserialize, Serialize};

use crate::{Layout, NodeError, NodeSpec, Peer, document};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClusterFile {
    domain: String,
    /// Number of nodes that run on this machine.
    nodes: u32,
    /// Number of members of Chainfire, the cluster's replicated store, on this machine; 0 on a compute-only
    /// node.
    members: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    base_port: Option<u16>,
    /// Set if the node can be part of a multi-machine cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    machine: Option<Machine>,
    /// The node's name on a single machine; otherwise [`Machine::node`] has it. Release 0.1.0 rejects unknown
    /// keys, so this name is stored in a TOML comment. `None` means that the comment holds an invalid name.
    #[serde(skip)]
    name: Option<Name>,
}

/// The settings of a node that other machines can reach.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Machine {
    /// The node's name.
    node: Name,
    /// The name that identifies the machine in its certificates. It differs from the node's name.
    name: String,
    address: IpAddr,
    /// The issuer of user tokens.
    issuer: String,
    /// The peers of a joined node. Empty on the cluster's first node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    others: Vec<PeerEntry>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PeerEntry {
    node: Name,
    address: IpAddr,
}

/// The name of a node whose file has no name comment. Release 0.1.0 named the nodes of a single machine
/// `node01`, `node02` and so on.
const DEFAULT_NODE_NAME: &str = "node01";
const NAME_COMMENT: &str = "# Node name: ";

impl ClusterFile {
    pub(crate) fn path(data: &Path) -> PathBuf {
        data.join("conf/cluster.toml")
    }

    /// Reads the file in the data directory `data`. Returns `None` if it does not exist.
    pub(crate) fn read(data: &Path) -> Result<Option<Self>, NodeError> {
        let path = Self::path(data);
        // Parsing drops comments, so the name is taken from the raw text.
        let text = document::read(&path)?.unwrap_or_default();
        let name_in_comment = text.lines().find_map(|line| line.strip_prefix(NAME_COMMENT));
        let name = name_in_comment.unwrap_or(DEFAULT_NODE_NAME);
        let Some(mut file) = document::load::<Self>(&path)? else {
            return Ok(None);
        };
        // An invalid name is reported by `node_name`, and only if the name is needed.
        file.name = name.trim().parse().ok();
        Ok(Some(file))
    }

    /// Returns the comments at the top of the file, which include the node's name.
    pub(crate) fn header(name: &Name) -> String {
        format!(
            "# The choices that this node was created with. Do not edit; its settings are in node.toml.\n{NAME_COMMENT}{name}\n"
        )
    }

    fn node_name(&self) -> Result<&Name, NodeError> {
        let name = match &self.machine {
            Some(machine) => Some(&machine.node),
            None => self.name.as_ref(),
        };
        name.ok_or_else(|| NodeError::invalid("name", "the node name in conf/cluster.toml is damaged"))
    }

    pub(crate) fn machine_name(self) -> Option<String> {
        self.machine.map(|machine| machine.name)
    }

    fn address(&self) -> Option<IpAddr> {
        self.machine.as_ref().map(|machine| machine.address)
    }

    fn peers(&self) -> Vec<Peer> {
        let Some(machine) = &self.machine else {
            return Vec::new();
        };
        let to_peer = |entry: &PeerEntry| Peer {
            name: entry.node.clone(),
            address: entry.address,
        };
        machine.others.iter().map(to_peer).collect()
    }

    pub(crate) fn from_layout(layout: &Layout) -> Self {
        let spec = &layout.spec;
        let others = spec.initial_peers().iter().map(|peer| PeerEntry {
            node: peer.name.clone(),
            address: peer.address,
        });
        Self {
            name: Some(spec.name.clone()),
            domain: spec.domain.clone(),
            nodes: spec.local_nodes,
            members: member_count(spec),
            base_port: spec.base_port,
            machine: spec.address.map(|address| Machine {
                node: spec.name.clone(),
                name: crate::pki::machine_name(layout),
                address,
                issuer: layout.internal_issuer(),
                others: others.collect(),
            }),
        }
    }

    /// Keeps the peers of `previous` if this file has none, because they record that the node has joined.
    pub(crate) fn keep_joined(&mut self, previous: Self) {
        if let (Some(machine), Some(previous)) = (&mut self.machine, previous.machine)
            && machine.others.is_empty()
        {
            machine.others = previous.others;
        }
    }

    /// Infers a spec from this file, for a node that has no `node.toml`, such as one created by release
    /// 0.1.0.
    pub(crate) fn to_spec(&self) -> Result<NodeSpec, NodeError> {
        let mut spec = NodeSpec {
            domain: self.domain.clone(),
            address: self.address(),
            joined: self.joined(),
            issuer: self.machine.as_ref().map(|machine| machine.issuer.clone()),
            local_nodes: self.nodes,
            // A spec needs at least 1 here, even if the node's roles start no member.
            local_members: self.members.max(1),
            base_port: self.base_port,
            peers: self.peers(),
            ..NodeSpec::new(self.node_name()?.clone())
        };
        // A node that never had a Chainfire member must not start one just because its spec was deleted.
        if self.members == 0 {
            spec.roles = vec![crate::RoleSet::Compute];
        }
        Ok(spec)
    }

    /// Whether the node joined an existing cluster, rather than being its first node.
    pub(crate) fn joined(&self) -> bool {
        self.machine
            .as_ref()
            .is_some_and(|machine| !machine.others.is_empty())
    }

    /// Fails if `spec` changes a setting that is fixed when the node is created.
    pub(crate) fn check_unchanged(&self, spec: &NodeSpec) -> Result<(), NodeError> {
        ensure_same("domain", &self.domain, &spec.domain)?;
        ensure_same_optional("address", self.address(), spec.address)?;
        ensure_same_optional("base_port", self.base_port, spec.base_port)?;
        ensure_same("joined", self.joined(), spec.joined)?;
        ensure_same("local_nodes", self.nodes, spec.local_nodes)?;

        // A node gains or loses its Chainfire member through a change of its roles. The error therefore names
        // `roles` instead of `local_members`.
        let had_member = self.members > 0;
        let has_member = member_count(spec) > 0;
        if had_member != has_member {
            let reason = "a joined node cannot gain or lose `control-plane`; remove it with `hearth node remove` and join it again";
            return Err(NodeError::invalid("roles", reason));
        }
        ensure_same("local_members", self.members, member_count(spec))?;
        ensure_same("name", self.node_name()?, &spec.name)
    }
}

fn ensure_same<T: PartialEq + ToString>(key: &'static str, old: T, new: T) -> Result<(), NodeError> {
    ensure_same_optional(key, Some(old), Some(new))
}

fn ensure_same_optional<T: PartialEq + ToString>(
    key: &'static str,
    old: Option<T>,
    new: Option<T>,
) -> Result<(), NodeError> {
    if old == new {
        return Ok(());
    }
    let value = old.map_or_else(|| "(unset)".to_owned(), |value| value.to_string());
    Err(NodeError::Immutable { key, value })
}

/// Returns the number of Chainfire members that `spec` runs on this machine.
fn member_count(spec: &NodeSpec) -> u32 {
    if spec.runs("chainfire") {
        spec.local_members
    } else {
        0
    }
}
