//! Lists the machines of the cluster. The list comes from Kindling and is cached on disk, because it is
//! needed most when Chainfire is down.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use hearth_node::{Layout, NodeSpec, Process, RoleSet, roles};
use hearth_service::pki::write_private;
use kindling_client::types::{MachinePage, MachineState};
use serde::{Deserialize, Serialize};

use crate::Probe;
use crate::http::parse;

const KINDLING_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// Whether the machine is a control-plane node or a witness, whose monitor serves the API.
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
        let cached = std::fs::read_to_string(self.cache_path()).ok();
        let mut members = cached.and_then(|text| parse(&text).ok()).unwrap_or_else(|| {
            let peer = |peer: &hearth_node::Peer| Member {
                name: peer.name.to_string(),
                address: Some(peer.address),
                roles: vec![RoleSet::ControlPlane],
            };
            self.layout.spec.peers.iter().map(peer).collect::<Vec<_>>()
        });
        let may_query_peers = self.layout.spec.runs("kindling");
        members.retain(|member| may_query_peers && !self.is_self(member));
        members.push(self.local_member());
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// Fetches the list of machines from Kindling and updates the cache. Falls back to the cache if that
    /// fails.
    pub async fn members(&self) -> Vec<Member> {
        let Some(mut listed) = self.fetch_members().await else {
            return self.cached_members();
        };
        listed.retain(|member| !self.is_self(member));
        listed.push(self.local_member());
        listed.sort_by(|a, b| a.name.cmp(&b.name));
        if listed != self.cached_members()
            && let Ok(bytes) = serde_json::to_vec(&listed)
        {
            // A write error, such as a full disk, is ignored because the file is only a cache.
            let _ = write_private(&self.cache_path(), &bytes);
        }
        listed
    }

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
            members.extend(joined.map(|machine| {
                Member {
                    name: machine.node.to_string(),
                    address: machine.address,
                    roles: machine
                        .roles
                        .iter()
                        .filter_map(|role| role.parse().ok())
                        .collect(),
                }
            }));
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
}
