//! What a cluster on one machine consists of, or one machine of a larger cluster: processes, ports, files. Chosen once,
//! at the first `hearth cluster init` or at `hearth join`, and kept in DATA/conf/cluster.toml.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use hearth_service::{config, format};
use hearth_types::{ErrorKind, Name};
use serde::{Deserialize, Serialize};

use crate::failure::fail;

/// Most nodes that one machine is asked to act as.
pub(crate) const MAX_NODES: u32 = 16;

/// The choices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Choices {
    /// Names of everything end in it; also the trust domain of the certificates.
    pub(crate) domain: String,
    /// Number of agents.
    pub(crate) nodes: u32,
    /// Number of Chainfire members.
    pub(crate) members: u32,
    /// None: the well-known ports; else all ports count from this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) base_port: Option<u16>,
    /// This machine's place in a cluster of several; none: the cluster is this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) machine: Option<Machine>,
}

/// One machine of several: one node, one member of the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Machine {
    /// The node that it is.
    pub(crate) node: Name,
    /// As it stands in its certificates.
    pub(crate) name: String,
    /// Where the others reach it.
    pub(crate) address: IpAddr,
    /// Who issues tokens for people: the same on all machines.
    pub(crate) issuer: String,
    /// The machines that were there when it joined; none on the first one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) others: Vec<Other>,
}

/// Another machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Other {
    pub(crate) node: Name,
    pub(crate) address: IpAddr,
}

impl Machine {
    /// Whether it joined a cluster that others had begun.
    pub(crate) const fn joined(&self) -> bool {
        !self.others.is_empty()
    }
}

impl Choices {
    /// One member for one or two nodes: two members would stop when either stops.
    pub(crate) const fn members_for(nodes: u32) -> u32 {
        if nodes >= 3 { 3 } else { 1 }
    }
}

/// Where everything of a cluster is.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    pub(crate) data: PathBuf,
    pub(crate) choices: Choices,
}

/// One process of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Part {
    /// Process name: files of configuration, log, pid.
    pub(crate) name: String,
    /// Role of `hearthd`.
    pub(crate) role: &'static str,
    /// Parts of one stage are started together, after those of lower stages.
    pub(crate) stage: u32,
    /// Path of its identity, and name of its certificate.
    pub(crate) identity: String,
    pub(crate) certificate: String,
    /// Loopback ports that it listens on, the one that answers /readyz first.
    pub(crate) ports: Vec<u16>,
}

impl Layout {
    /// The layout of an existing data folder.
    pub(crate) fn load(data: &Path) -> Result<Layout> {
        let path = data.join("conf/cluster.toml");
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(fail(
                    ErrorKind::FailedPrecondition,
                    format!("there is no cluster in the data folder `{}`", data.display()),
                    "`hearth up` makes and starts one; --data-dir names another folder",
                ));
            }
            Err(error) => return Err(error).with_context(|| format!("cannot read `{}`", path.display())),
        };
        config::FORMAT.check_toml(&path, &text)?;
        let choices =
            format::parse_toml(&text).with_context(|| format!("`{}` is not valid", path.display()))?;
        Ok(Layout {
            data: data.into(),
            choices,
        })
    }

    /// Refuses when a newer build wrote one of the configuration files. Call it before changing any of them.
    pub(crate) fn check_config_versions(&self) -> Result<()> {
        let names = self.parts().into_iter().map(|part| part.name);
        for name in names.chain(["processes".to_owned()]) {
            let path = self.conf(&name);
            // A missing or unreadable file is reported by the code that needs it.
            if let Ok(text) = fs::read_to_string(&path) {
                config::FORMAT.check_toml(&path, &text)?;
            }
        }
        Ok(())
    }

    pub(crate) fn exists(data: &Path) -> bool {
        data.join("conf/cluster.toml").exists()
    }

    /// Ports in the order: Chainfire clients and peers, Aegis, PlasmaVMC, DNS, DNS's API, FlareDB.
    fn port(&self, well_known: u16, number: u16) -> u16 {
        self.choices
            .base_port
            .map_or(well_known, |base| base.saturating_add(number))
    }

    /// Client and peer port of a member (counted from 1).
    pub(crate) fn member_ports(&self, member: u32) -> (u16, u16) {
        let step = u16::try_from(2 * (member.max(1) - 1)).unwrap_or(u16::MAX);
        (self.port(2379 + step, step), self.port(2380 + step, step + 1))
    }

    /// Name of a member of the store (counted from 1).
    pub(crate) fn member_name(&self, member: u32) -> String {
        match &self.choices.machine {
            Some(machine) => member_of(&machine.node),
            None => format!("chainfire-{member}"),
        }
    }

    /// Whether this machine joined a cluster that others had begun.
    pub(crate) fn joined(&self) -> bool {
        self.choices.machine.as_ref().is_some_and(Machine::joined)
    }

    /// The certificate with which this machine's operator asks its processes. On a machine that joined there is none for
    /// people; its member's opens the same doors.
    pub(crate) fn operator(&self) -> String {
        if self.joined() {
            self.member_name(1)
        } else {
            "root".to_owned()
        }
    }

    /// The same for the database.
    pub(crate) const fn database_operator(&self) -> &'static str {
        match &self.choices.machine {
            Some(machine) if machine.joined() => "flaredb-pd",
            _ => "root",
        }
    }

    pub(crate) fn aegis_port(&self) -> u16 {
        self.port(AEGIS_PORT, 10)
    }

    pub(crate) fn plasmavmc_port(&self) -> u16 {
        self.port(8444, 11)
    }

    pub(crate) fn kindling_port(&self) -> u16 {
        self.port(KINDLING_PORT, 19)
    }

    pub(crate) fn dns_port(&self) -> u16 {
        self.port(5300, 12)
    }

    pub(crate) fn dns_api_port(&self) -> u16 {
        self.port(8081, 13)
    }

    /// FlareDB's placement driver.
    pub(crate) fn pd_port(&self) -> u16 {
        self.port(2389, 14)
    }

    /// A store of FlareDB (counted from 1).
    pub(crate) fn store_port(&self, store: u32) -> u16 {
        let step = u16::try_from(store.max(1) - 1).unwrap_or(u16::MAX);
        self.port(20160 + step, 15 + step)
    }

    /// FlareDB's gateway.
    pub(crate) fn gateway_port(&self) -> u16 {
        self.port(GATEWAY_PORT, 9)
    }

    /// The recorder of metrics.
    pub(crate) fn metrics_port(&self) -> u16 {
        self.port(8447, 18)
    }

    /// The placement drivers, this machine's first.
    pub(crate) fn placement_drivers(&self) -> Vec<String> {
        self.everywhere(self.pd_port())
    }

    /// As many stores as members: each holds a replica of everything.
    pub(crate) fn stores(&self) -> u32 {
        self.choices.members
    }

    pub(crate) fn aegis_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.aegis_port())
    }

    /// Who issues tokens for people.
    pub(crate) fn issuer(&self) -> String {
        match &self.choices.machine {
            Some(machine) => machine.issuer.clone(),
            None => self.aegis_url(),
        }
    }

    pub(crate) fn plasmavmc_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.plasmavmc_port())
    }

    pub(crate) fn flashdns_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.dns_api_port())
    }

    pub(crate) fn gateway_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.gateway_port())
    }

    pub(crate) fn pki(&self, file: &str) -> PathBuf {
        self.data.join("pki").join(file)
    }

    pub(crate) fn conf(&self, name: &str) -> PathBuf {
        self.data.join(format!("conf/{name}.toml"))
    }

    pub(crate) fn log(&self, name: &str) -> PathBuf {
        self.data.join(format!("log/{name}.log"))
    }

    pub(crate) fn pid_file(&self, name: &str) -> PathBuf {
        self.data.join(format!("run/{name}.pid"))
    }

    /// Where a process keeps what it has.
    pub(crate) fn state(&self, name: &str) -> PathBuf {
        self.data.join(name)
    }

    /// The nodes that this machine acts as.
    fn nodes(&self) -> Vec<String> {
        match &self.choices.machine {
            Some(machine) => vec![machine.node.to_string()],
            None => (1..=self.choices.nodes).map(|n| format!("node{n:02}")).collect(),
        }
    }

    /// The same port on this machine and on the others that it knows.
    pub(crate) fn everywhere(&self, port: u16) -> Vec<String> {
        let others = self.choices.machine.iter().flat_map(|machine| &machine.others);
        let others = others.map(|other| SocketAddr::new(other.address, port).to_string());
        std::iter::once(format!("127.0.0.1:{port}"))
            .chain(others)
            .collect()
    }

    /// The image whose kernel the agents try KVM with.
    pub(crate) fn probe_image(&self) -> PathBuf {
        self.data.join("probe.qcow2")
    }

    /// The directory of shared volumes.
    pub(crate) fn shared(&self) -> PathBuf {
        self.data.join("shared")
    }

    /// `host:port` of every Chainfire member, those of this machine first.
    pub(crate) fn chainfire_endpoints(&self) -> Vec<String> {
        if self.choices.machine.is_some() {
            return self.everywhere(self.member_ports(1).0);
        }
        (1..=self.choices.members)
            .map(|m| format!("127.0.0.1:{}", self.member_ports(m).0))
            .collect()
    }

    /// All processes, in the order of starting.
    pub(crate) fn parts(&self) -> Vec<Part> {
        let part = |name: &str, role, stage, ports| Part {
            name: name.to_owned(),
            role,
            stage,
            identity: format!("service/{role}"),
            certificate: name.to_owned(),
            ports,
        };
        let mut parts = vec![];
        for member in 1..=self.choices.members {
            let (client, peer) = self.member_ports(member);
            parts.push(part(
                &self.member_name(member),
                "chainfire",
                1,
                vec![client, peer],
            ));
        }
        parts.push(part("aegis", "aegis", 2, vec![self.aegis_port()]));
        parts.push(part(
            "flashdns",
            "flashdns",
            3,
            vec![self.dns_api_port(), self.dns_port()],
        ));
        parts.push(part("plasmavmc", "plasmavmc", 3, vec![self.plasmavmc_port()]));
        if self.choices.machine.is_some() {
            parts.push(part("kindling", "kindling", 3, vec![self.kindling_port()]));
        }
        if self.may_run("metrics") {
            parts.push(part("flaredb-pd", "flaredb-pd", 2, vec![self.pd_port()]));
            for store in 1..=self.stores() {
                parts.push(Part {
                    identity: "service/flaredb".to_owned(),
                    ..part(
                        &format!("flaredb-{store}"),
                        "flaredb-server",
                        3,
                        vec![self.store_port(store)],
                    )
                });
            }
            parts.push(part("metrics", "metrics", 4, vec![self.metrics_port()]));
        }
        if self.may_run("flaredb-gateway") {
            parts.push(part(
                "flaredb-gateway",
                "flaredb-gateway",
                3,
                vec![self.gateway_port()],
            ));
        }
        for (role, stage) in [("guard", 4), ("agent", 5)] {
            parts.extend(self.node_parts(role, stage));
        }
        parts
    }

    /// A machine that joined with an earlier version has no certificates for the processes that came later.
    fn may_run(&self, process: &str) -> bool {
        !self.joined() || !self.pki("ca.crt").exists() || self.pki(&format!("{process}.key")).exists()
    }

    /// One for each node. The guards are there before the agents, and after them.
    fn node_parts(&self, role: &'static str, stage: u32) -> impl Iterator<Item = Part> {
        self.nodes().into_iter().map(move |node| Part {
            name: format!("{role}-{node}"),
            role,
            stage,
            identity: format!("node/{node}"),
            certificate: format!("{role}-{node}"),
            ports: vec![],
        })
    }

    /// Folder of a node's part: `agent` or `guard`.
    pub(crate) fn node_state(&self, role: &str, node: &str) -> PathBuf {
        self.state(&format!("{role}-{node}"))
    }

    /// How readiness of a part is asked for (the supervisor's notation).
    pub(crate) fn ready_target(&self, part: &Part) -> String {
        match part.ports.first() {
            Some(port) => format!("https://127.0.0.1:{port}/readyz"),
            None => format!("unix:{}", self.control_socket(&part.name).display()),
        }
    }

    pub(crate) fn control_socket(&self, agent: &str) -> PathBuf {
        self.state(agent).join("control.sock")
    }
}

/// Aegis's port.
pub(crate) const AEGIS_PORT: u16 = 8443;
/// Kindling's port, by which a machine asks to be let in.
pub(crate) const KINDLING_PORT: u16 = 8445;
/// The port of FlareDB's gateway.
pub(crate) const GATEWAY_PORT: u16 = 8448;

/// The member of the store on a machine of several.
pub(crate) fn member_of(node: &Name) -> String {
    format!("chainfire-{node}")
}

/// Checks what the user chose.
pub(crate) fn check(choices: &Choices) -> Result<()> {
    if choices.nodes == 0 || choices.nodes > MAX_NODES {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("--nodes {} is out of range", choices.nodes),
            format!("give 1 to {MAX_NODES}"),
        ));
    }
    if choices.machine.is_some() && (choices.nodes != 1 || choices.base_port.is_some()) {
        return Err(fail(
            ErrorKind::InvalidArgument,
            "with --address the cluster has several machines: each is one node, with the well-known ports",
            "leave --nodes and --base-port out",
        ));
    }
    if !choices.domain.contains('.') || choices.domain.split('.').any(|l| l.parse::<Name>().is_err()) {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!(
                "--domain `{}` is not a domain of two or more labels",
                choices.domain
            ),
            "use letters, digits and hyphens, such as `hearth.internal`",
        ));
    }
    if choices
        .base_port
        .is_some_and(|base| !(1024..=65000).contains(&base))
    {
        return Err(fail(
            ErrorKind::InvalidArgument,
            "--base-port is out of range",
            "give 1024 to 65000",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn layout(nodes: u32, base_port: Option<u16>) -> Layout {
        let members = Choices::members_for(nodes);
        let choices = Choices {
            domain: "hearth.internal".into(),
            nodes,
            members,
            base_port,
            machine: None,
        };
        check(&choices).unwrap();
        Layout {
            data: "/d".into(),
            choices,
        }
    }

    #[test]
    fn the_well_known_ports() {
        let layout = layout(3, None);
        assert_eq!(
            layout.chainfire_endpoints(),
            ["127.0.0.1:2379", "127.0.0.1:2381", "127.0.0.1:2383"]
        );
        assert_eq!(layout.member_ports(3), (2383, 2384));
        assert_eq!(layout.aegis_url(), "https://127.0.0.1:8443");
        assert_eq!(layout.dns_port(), 5300);
        assert_eq!((layout.pd_port(), layout.store_port(3)), (2389, 20162));
    }

    #[test]
    fn no_port_is_used_twice() {
        for base in [None, Some(20000)] {
            let ports: Vec<u16> = layout(3, base)
                .parts()
                .into_iter()
                .flat_map(|p| p.ports)
                .collect();
            assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), ports.len());
            assert_eq!(ports.len(), 16);
        }
    }

    #[test]
    fn a_small_machine_gets_one_member() {
        assert_eq!(layout(1, None).parts().len(), 10);
        assert_eq!(layout(3, None).parts().len(), 18);
    }

    #[test]
    fn choices_that_cannot_work_are_refused() {
        let sound = layout(3, None).choices;
        for broken in [
            Choices {
                nodes: 0,
                ..sound.clone()
            },
            Choices {
                nodes: 99,
                ..sound.clone()
            },
            Choices {
                domain: "local".into(),
                ..sound.clone()
            },
            Choices {
                domain: "a..b".into(),
                ..sound.clone()
            },
            Choices {
                base_port: Some(80),
                ..sound.clone()
            },
        ] {
            assert!(check(&broken).is_err(), "{broken:?}");
        }
    }
}
