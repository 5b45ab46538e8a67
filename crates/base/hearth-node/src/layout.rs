//! [`Layout`]: the processes, ports, URLs and paths that follow from a node's spec and data directory.
//!
//! The spec is the node's configuration, and a role is a kind of process. If the spec has an `address`, other
//! machines can reach the node. Otherwise the cluster is a single machine, which may simulate several nodes.
//!
//! Chainfire is the cluster's etcd-compatible store, FlareDB its database, and Aegis its identity service.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Component, Path, PathBuf};

use hearth_service::config::TlsConfig;

use crate::pki::OPERATOR_CERTIFICATE;
use crate::roles::{self, Port, Role, Scale};
use crate::{NodeError, NodeSpec};

/// A node: its spec and its data directory.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The data directory, as an absolute path.
    pub data: PathBuf,
    pub spec: NodeSpec,
    /// The host's total memory.
    pub memory_mib: u64,
    /// Leaves out the roles that release 0.1.0 did not have, to reproduce the files that it wrote.
    pub(crate) first_release_only: bool,
}

/// One process of a node.
#[derive(Clone, Debug)]
pub struct Process {
    /// The name on this host. It names the process's configuration file, certificate, log, pid file and data
    /// directory.
    pub name: String,
    /// The name in logs and metrics. Unlike `name`, no two machines share it.
    pub cluster_wide_name: String,
    /// The process's entry in the role table.
    pub role: &'static Role,
    /// The name of the node that the process belongs to.
    pub node: String,
    /// The identity path in the process's certificate.
    pub identity: String,
    /// The port numbers, in the order of [`Role::ports`].
    pub ports: Vec<u16>,
}

impl Process {
    /// Returns the loopback address of the first port, which serves `/readyz` and `/metrics`. Returns `None`
    /// if the role has no ports.
    #[must_use]
    pub fn main_address(&self) -> Option<SocketAddr> {
        self.listen(0)
    }

    /// Returns the loopback address for the port at `index` in [`Self::ports`].
    #[must_use]
    pub fn listen(&self, index: usize) -> Option<SocketAddr> {
        self.ports
            .get(index)
            .map(|port| (Ipv4Addr::LOCALHOST, *port).into())
    }
}

impl Layout {
    /// Creates the layout of a node that need not exist yet. Does not validate the spec.
    ///
    /// # Errors
    /// Fails if the path cannot be made absolute, or is not UTF-8.
    pub fn new(data: &Path, spec: NodeSpec) -> Result<Self, NodeError> {
        let mut absolute =
            std::path::absolute(data).map_err(NodeError::io("use the data directory", data))?;
        // `std::path::absolute` keeps `..`. Resolving that needs the file system and fails if the directory
        // does not exist yet, in which case the path stays as it is.
        if absolute.components().any(|part| part == Component::ParentDir) {
            absolute = absolute.canonicalize().unwrap_or(absolute);
        }
        if absolute.to_str().is_none() {
            let reason = format!("`{}` is not UTF-8; choose another path", absolute.display());
            return Err(NodeError::invalid("--data-dir", reason));
        }
        Ok(Self {
            // Rebuilding the path drops a trailing slash.
            data: absolute.components().collect(),
            spec,
            memory_mib: machine_memory_mib(),
            first_release_only: false,
        })
    }

    /// Returns all processes, in the order of the role table.
    #[must_use]
    pub fn processes(&self) -> Vec<Process> {
        let mut processes = vec![];
        for role in self.spec.active_roles() {
            if self.first_release_only && !role.is_in_first_release() {
                continue;
            }
            for (name, index) in self.spec.process_names(role).into_iter().zip(0_u16..) {
                processes.push(self.new_process(role, name, index));
            }
        }
        processes
    }

    /// Describes the process `name`, which is number `index`, from 0, among this machine's processes of
    /// `role`.
    fn new_process(&self, role: &'static Role, name: String, index: u16) -> Process {
        let node = self.node_of_process(role, index);

        // Names such as `aegis` and `flaredb-1` repeat on every machine, so the node's name is appended.
        let is_multi_machine = self.spec.address.is_some();
        let cluster_wide_name = match role.scale {
            Scale::One | Scale::Stores if is_multi_machine => format!("{name}-{node}"),
            _ => name.clone(),
        };

        // Several processes of one role use consecutive blocks of ports.
        let block_size = u16::try_from(role.ports.len()).unwrap_or_default();
        let ports = role
            .ports
            .iter()
            .map(|port| self.port(*port) + block_size * index);

        Process {
            name,
            cluster_wide_name,
            role,
            identity: role.identity_on(&node),
            node,
            ports: ports.collect(),
        }
    }

    /// Returns the name of the node that the process number `index` of `role` belongs to.
    fn node_of_process(&self, role: &Role, index: u16) -> String {
        let has_process_per_node = role.scale == Scale::Nodes;
        if has_process_per_node && let Some(node) = self.spec.node_names().get(usize::from(index)) {
            return node.clone();
        }
        self.spec.name.to_string()
    }

    /// Returns the processes that only simulate further machines: all but the first of each role.
    #[must_use]
    pub fn simulated_processes(&self) -> Vec<Process> {
        let mut seen_roles = std::collections::BTreeSet::new();
        let mut processes = self.processes();
        processes.retain(|process| !seen_roles.insert(process.role.name));
        processes
    }

    /// Returns the processes of one role.
    #[must_use]
    pub fn processes_of(&self, role: &str) -> Vec<Process> {
        let mut processes = self.processes();
        processes.retain(|process| process.role.name == role);
        processes
    }

    #[must_use]
    pub fn process(&self, name: &str) -> Option<Process> {
        self.processes().into_iter().find(|process| process.name == name)
    }

    /// Returns the number of `port` on this node, taking `base_port` into account.
    #[must_use]
    pub fn port(&self, port: Port) -> u16 {
        self.spec
            .base_port
            .map_or(port.standard, |base| base.saturating_add(port.offset))
    }

    /// Returns the loopback URL of a port.
    #[must_use]
    pub fn url(&self, port: Port) -> String {
        format!("https://127.0.0.1:{}", self.port(port))
    }

    /// Returns `host:port` for this host, followed by each peer, which is another control-plane node.
    #[must_use]
    pub fn endpoints(&self, port: Port) -> Vec<String> {
        let peers = self.spec.peers.iter().map(|peer| peer.address);
        let hosts = std::iter::once(Ipv4Addr::LOCALHOST.into()).chain(peers);
        hosts
            .map(|host| SocketAddr::new(host, self.port(port)).to_string())
            .collect()
    }

    /// Returns `host:port` of every Chainfire member, local members first.
    #[must_use]
    pub fn chainfire_endpoints(&self) -> Vec<String> {
        let is_multi_machine = self.spec.address.is_some();
        if is_multi_machine {
            return self.endpoints(roles::CHAINFIRE_CLIENT);
        }
        // All members run on this machine. A member's main port is its client port.
        let members = self.processes_of("chainfire");
        members
            .iter()
            .filter_map(Process::main_address)
            .map(|address| address.to_string())
            .collect()
    }

    /// Returns `host:port` of every placement driver, FlareDB's coordinator. The local one is first.
    #[must_use]
    pub fn placement_drivers(&self) -> Vec<String> {
        self.endpoints(roles::FLAREDB_PD)
    }

    /// Returns the cluster's public URL, if the spec sets a public URL, name or address.
    #[must_use]
    pub fn public_url(&self) -> Option<String> {
        let public = &self.spec.public;
        if let Some(url) = &public.url {
            return Some(url.trim_end_matches('/').to_owned());
        }
        let port = self.port(roles::API);
        if let Some(name) = &public.name {
            return Some(format!("https://{name}:{port}"));
        }
        Some(format!("https://{}", SocketAddr::new(public.address?, port)))
    }

    /// Returns the origin at which browsers reach this node's web console.
    pub(crate) fn console_url(&self) -> String {
        self.public_url().unwrap_or_else(|| self.host_url(roles::API))
    }

    /// Returns the URL of a port at the node's address, or on loopback if the node has none.
    fn host_url(&self, port: Port) -> String {
        let host = self.spec.address.unwrap_or(Ipv4Addr::LOCALHOST.into());
        format!("https://{}", SocketAddr::new(host, self.port(port)))
    }

    /// Returns the issuer of user tokens.
    #[must_use]
    pub fn issuer(&self) -> String {
        self.public_url().unwrap_or_else(|| self.internal_issuer())
    }

    /// Returns the issuer that applies when the cluster has no public URL.
    #[must_use]
    pub fn internal_issuer(&self) -> String {
        self.spec
            .issuer
            .clone()
            .unwrap_or_else(|| self.host_url(roles::AEGIS))
    }

    /// Returns the machine's address that serves as the issuer's host in a cluster without a public name. Returns
    /// `None` for a cluster that cannot have several machines.
    #[must_use]
    pub fn issuer_address(&self) -> Option<IpAddr> {
        if self.spec.address.is_none() || self.public_url().is_some() {
            return None;
        }
        let issuer = self.internal_issuer();
        let address: SocketAddr = issuer
            .strip_prefix("https://")?
            .trim_end_matches('/')
            .parse()
            .ok()?;
        (address.port() == roles::AEGIS.standard).then_some(address.ip())
    }

    /// Returns the name of the certificate with which local tools act as the operator.
    ///
    /// The cluster's first node has a dedicated certificate for that. A node that joined has none, and uses
    /// the certificate of its first process instead.
    #[must_use]
    pub fn operator(&self) -> String {
        if self.spec.joined
            && let Some(first) = self.processes().into_iter().next()
        {
            return first.name;
        }
        OPERATOR_CERTIFICATE.to_owned()
    }

    /// Like [`Self::operator`], for FlareDB. A node that joined uses its placement driver's certificate.
    #[must_use]
    pub const fn database_operator(&self) -> &'static str {
        if self.spec.joined {
            "flaredb-pd"
        } else {
            OPERATOR_CERTIFICATE
        }
    }

    /// Returns the paths of the certificate `name`, its key and the CA certificate.
    #[must_use]
    pub fn tls(&self, name: &str) -> TlsConfig {
        TlsConfig {
            ca: self.pki("ca.crt"),
            cert: self.pki(&format!("{name}.crt")),
            key: self.pki(&format!("{name}.key")),
        }
    }

    /// Returns the path of a file in `pki/`.
    #[must_use]
    pub fn pki(&self, file: &str) -> PathBuf {
        self.data.join("pki").join(file)
    }

    /// Returns the path of `conf/NAME.toml`.
    #[must_use]
    pub fn conf(&self, name: &str) -> PathBuf {
        self.data.join(format!("conf/{name}.toml"))
    }

    /// Returns the path of a process's log.
    #[must_use]
    pub fn log(&self, name: &str) -> PathBuf {
        self.data.join(format!("log/{name}.log"))
    }

    #[must_use]
    pub fn pid_file(&self, name: &str) -> PathBuf {
        self.data.join(format!("run/{name}.pid"))
    }

    /// Returns the file in which a process records the configuration that it was started with.
    #[must_use]
    pub fn running_config(&self, name: &str) -> PathBuf {
        self.data.join(format!("run/{name}.toml"))
    }

    /// Returns the data directory of a process.
    #[must_use]
    pub fn state_dir(&self, name: &str) -> PathBuf {
        self.data.join(name)
    }

    /// Returns the path of the control socket of a process that has no ports.
    #[must_use]
    pub fn control_socket(&self, name: &str) -> PathBuf {
        self.state_dir(name).join("control.sock")
    }

    /// Returns the path of the image whose kernel is booted to test whether KVM works.
    #[must_use]
    pub fn probe_image(&self) -> PathBuf {
        self.data.join("probe.qcow2")
    }

    /// Returns the directory of shared volumes.
    #[must_use]
    pub fn shared_dir(&self) -> PathBuf {
        self.data.join("shared")
    }
}

/// Returns the host's total memory, or an assumed size if the system does not report it.
fn machine_memory_mib() -> u64 {
    const ASSUMED_MIB: u64 = 4096;
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    // The line looks like `MemTotal:  16384000 kB`.
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let number = total.and_then(|rest| rest.split_whitespace().next());
    let kib = number.and_then(|number| number.parse::<u64>().ok());
    kib.map_or(ASSUMED_MIB, |kib| kib / 1024)
}
