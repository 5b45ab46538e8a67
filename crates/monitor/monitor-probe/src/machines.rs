//! Lists the machines of the cluster. The list comes from Kindling, the service that admits machines. It is
//! cached on disk, because it is needed most when Chainfire, where Kindling stores it, is down.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use hearth_node::{Layout, NodeSpec, Process, RoleSet, roles};
use hearth_service::pki::write_private;
use kindling_client::types::{MachinePage, MachineState};
use monitor_core::facts::NodeFacts;
use serde::{Deserialize, Serialize};

use crate::http::{NO_QUERY, parse};
use crate::{Probe, paths};

const KINDLING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a machine that is down may delay the list of all processes.
const PROCESS_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// A machine that has joined the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    /// Absent in a single-machine cluster.
    pub address: Option<IpAddr>,
    pub roles: Vec<RoleSet>,
}

pub(crate) struct ProbeAddresses {
    pub(crate) monitor: SocketAddr,
    /// A service that every release runs on such a machine. It distinguishes a machine without a monitor from
    /// one that is down.
    pub(crate) service: SocketAddr,
}

impl Member {
    /// Whether the machine is a control-plane node or a witness (a node that only votes). The monitors of
    /// such machines serve the API.
    #[must_use]
    pub fn has_control_plane(&self) -> bool {
        self.roles.iter().any(|set| set.is_voter())
    }

    /// Returns `None` if the machine has no address.
    pub(crate) fn probe_addresses(&self) -> Option<ProbeAddresses> {
        let (monitor, service) = if self.has_control_plane() {
            (roles::MONITOR, roles::CHAINFIRE_CLIENT)
        } else {
            (roles::NODE_MONITOR, roles::RELAY)
        };
        let ip = self.address?;
        Some(ProbeAddresses {
            monitor: SocketAddr::new(ip, monitor.standard),
            service: SocketAddr::new(ip, service.standard),
        })
    }
}

/// Returns the node's monitor process, which is `node-monitor` on a compute-only node.
pub(crate) fn monitor_of(layout: &Layout) -> Option<Process> {
    layout
        .process("monitor")
        .or_else(|| layout.process("node-monitor"))
}

impl Probe {
    pub(crate) fn is_self(&self, member: &Member) -> bool {
        member.name == self.layout.spec.name.as_str()
    }

    pub(crate) fn local_member(&self) -> Member {
        let spec = &self.layout.spec;
        Member {
            name: spec.name.to_string(),
            address: spec.address,
            roles: spec.roles.clone(),
        }
    }

    /// Returns the cached list of machines that this node may query, sorted by name. It always includes this
    /// machine.
    #[must_use]
    pub fn cached_members(&self) -> Vec<Member> {
        let mut members = self.read_cache().unwrap_or_else(|| self.configured_peers());
        // Only the nodes that run Kindling, those of the control plane, may query other machines.
        let may_query_peers = self.layout.spec.runs("kindling");
        if !may_query_peers {
            members.clear();
        }
        self.with_local_member(members)
    }

    fn read_cache(&self) -> Option<Vec<Member>> {
        let text = std::fs::read_to_string(self.cache_path()).ok()?;
        parse(&text).ok()
    }

    /// Returns the control-plane nodes that the node spec lists.
    fn configured_peers(&self) -> Vec<Member> {
        let to_member = |peer: &hearth_node::Peer| Member {
            name: peer.name.to_string(),
            address: Some(peer.address),
            roles: vec![RoleSet::ControlPlane],
        };
        self.layout.spec.peers.iter().map(to_member).collect()
    }

    /// Adds this machine as its own spec describes it, in place of any listed entry, and sorts by name.
    fn with_local_member(&self, mut members: Vec<Member>) -> Vec<Member> {
        members.retain(|member| !self.is_self(member));
        members.push(self.local_member());
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// Fetches the list of machines from Kindling and updates the cache. Falls back to the cache if that
    /// fails.
    pub async fn members(&self) -> Vec<Member> {
        let Some(fetched) = self.fetch_members().await else {
            return self.cached_members();
        };
        let listed = self.with_local_member(fetched);
        if listed != self.cached_members()
            && let Ok(bytes) = serde_json::to_vec(&listed)
        {
            // A write error, such as a full disk, is ignored because the file is only a cache.
            let _ = write_private(&self.cache_path(), &bytes);
        }
        listed
    }

    /// Lists the joined machines from this node's Kindling. Returns `None` if there is none, or on any
    /// failure.
    async fn fetch_members(&self) -> Option<Vec<Member>> {
        let kindling = self.layout.process("kindling")?.listen(0)?;
        let mut members = vec![];
        let mut query = vec![];
        loop {
            let body = self
                .http
                .text(kindling, "/v1/machines", &query, KINDLING_TIMEOUT)
                .await;
            let page: MachinePage = parse(&body.ok()?).ok()?;
            let joined = page
                .machines
                .into_iter()
                .filter(|machine| machine.state == MachineState::Joined);
            for machine in joined {
                let roles = machine
                    .roles
                    .iter()
                    .filter_map(|role| role.parse().ok())
                    .collect();
                members.push(Member {
                    name: machine.node.to_string(),
                    address: machine.address,
                    roles,
                });
            }
            match page.next_page_token {
                Some(token) => query = vec![("page_token", token)],
                None => return Some(members),
            }
        }
    }

    fn cache_path(&self) -> PathBuf {
        self.layout.state_dir("monitor").join("machines.json")
    }

    /// Returns the processes that a machine should run. They are derived from its roles, so this also works
    /// for a machine that is down.
    #[must_use]
    pub fn processes_on(&self, member: &Member) -> Vec<Process> {
        let mut layout = self.layout.clone();
        // For another machine, substitute a spec with that machine's name, address and roles.
        if !self.is_self(member)
            && let Ok(name) = member.name.parse()
        {
            layout.spec = NodeSpec {
                address: member.address,
                roles: member.roles.clone(),
                joined: true,
                ..NodeSpec::new(name)
            };
        }
        layout.processes()
    }

    /// Like [`Self::processes_on`], but without the roles that the machine has disabled. Only the machine knows
    /// those, so one that does not respond is expected to run all.
    pub async fn enabled_processes_on(&self, member: &Member) -> Vec<Process> {
        let mut processes = self.processes_on(member);
        if self.is_self(member) {
            return processes;
        }
        let query = self.query_peer(member, paths::FACTS, NO_QUERY);
        if let Ok(Ok(body)) = tokio::time::timeout(PROCESS_LIST_TIMEOUT, query).await
            && let Ok(facts) = parse::<NodeFacts>(&body)
        {
            processes.retain(|process| {
                facts
                    .processes
                    .iter()
                    .any(|reported| reported.health.name == process.name)
            });
        }
        processes
    }
}
