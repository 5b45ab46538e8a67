//! Arguments of `hearth network ip-pool`, `floating-ip`, `port-forward` and `load-balancer`.
//!
//! These resources form the network's edge: they make VMs reachable at external addresses.

use std::net::IpAddr;

use clap::{Args, Subcommand};
use hearth_types::Name;
use plasmavmc_client::edge::{
    HealthCheckProtocol, LoadBalancerHealthCheck, LoadBalancerListener, TransportProtocol,
};

use crate::cli::labels::{LabelChanges, NewLabels};
use crate::cli::listing::Projects;
use crate::cli::values::{self, key_value_pair};

#[derive(Subcommand)]
pub(crate) enum IpPool {
    /// List the pools that the project may allocate from
    List {
        /// List all pools of the cluster
        #[arg(long)]
        all: bool,
    },
    /// Show a pool and its allocated addresses
    Show { name: Name },
    /// Create a pool of external addresses
    Create {
        name: String,
        /// Addresses: FIRST-LAST, a CIDR block or one address (repeatable)
        #[arg(long, value_name = "RANGE", required = true)]
        range: Vec<String>,
        /// A project that may allocate from it (repeatable; default: the current project)
        #[arg(long, value_name = "PROJECT")]
        allow_project: Vec<String>,
        /// Let every project allocate from it
        #[arg(long, conflicts_with = "allow_project")]
        all_projects: bool,
        /// Use it when no pool is named
        #[arg(long)]
        default: bool,
        /// The nodes' interface to announce its addresses on (default: the one that routes them)
        #[arg(long, value_name = "NAME")]
        interface: Option<String>,
        /// The range is this node's own address, which projects share for port forwards
        #[arg(long, requires = "ports", conflicts_with = "interface")]
        node: Option<String>,
        /// The ports of the node's address that projects may forward, such as 80,443,9000-9099
        #[arg(long, value_delimiter = ',', requires = "node")]
        ports: Vec<String>,
    },
    /// Change a pool
    Update {
        name: Name,
        #[command(flatten)]
        changes: IpPoolChanges,
    },
    /// Delete the floating IP or load balancer that holds an address, in any project
    Release { name: Name, address: IpAddr },
    /// Delete a pool that has no allocated addresses
    Delete { name: Name },
}

#[derive(Args)]
#[group(required = true, multiple = true)]
pub(crate) struct IpPoolChanges {
    /// Replace its ranges (repeatable)
    #[arg(long, value_name = "RANGE")]
    pub(crate) range: Vec<String>,
    /// Offer it to a project (repeatable)
    #[arg(long, value_name = "PROJECT")]
    pub(crate) allow_project: Vec<String>,
    /// Stop offering it to a project, which keeps its addresses (repeatable)
    #[arg(long, value_name = "PROJECT")]
    pub(crate) remove_project: Vec<String>,
    /// Whether every project may allocate from it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) all_projects: Option<bool>,
    /// Whether it is used when no pool is named
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) default: Option<bool>,
    /// The nodes' interface to announce its addresses on; '' for the one that routes them
    #[arg(long, value_name = "NAME")]
    pub(crate) interface: Option<String>,
    /// Replace the ports of a node's address that projects may forward
    #[arg(long, value_delimiter = ',')]
    pub(crate) ports: Vec<String>,
}

/// Where a new address comes from.
#[derive(Args)]
pub(crate) struct AddressSource {
    /// The IP pool to allocate from (default: the default pool, or the project's only one)
    #[arg(long, value_name = "NAME")]
    pub(crate) pool: Option<String>,
    /// The address to allocate (default: the lowest free one)
    #[arg(long)]
    pub(crate) address: Option<String>,
}

#[derive(Subcommand)]
pub(crate) enum FloatingIp {
    /// List the project's floating IPs
    List(Projects),
    /// Show a floating IP and its port forwards
    Show { name: Name },
    /// Allocate a floating IP
    #[command(alias = "allocate")]
    Create {
        name: String,
        #[command(flatten)]
        source: AddressSource,
        /// Attach it to this VM
        #[arg(long, value_name = "NAME")]
        vm: Option<String>,
        /// Index of the VM's NIC (default: 0)
        #[arg(long, value_name = "INDEX", requires = "vm")]
        nic: Option<u8>,
        /// Free text
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Change the description or labels of a floating IP
    #[command(group(clap::ArgGroup::new("change").args(["description", "label", "remove_label"]).required(true).multiple(true)))]
    Update {
        name: Name,
        /// Free text
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Attach a floating IP to a VM, or move it there
    Attach {
        name: Name,
        vm: String,
        /// Index of the VM's NIC
        #[arg(long, value_name = "INDEX", default_value_t = 0)]
        nic: u8,
    },
    /// Detach a floating IP; the project keeps the address
    Detach { name: Name },
    /// Release a floating IP that is not in use
    #[command(alias = "release")]
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum PortForward {
    /// List the project's port forwards
    List {
        /// Only those of this floating IP
        floating_ip: Option<Name>,
    },
    /// Forward a port of a floating IP to a VM
    Create {
        floating_ip: Name,
        /// tcp:2222, or a range such as udp:5000-5100
        #[arg(value_parser = parse_ports)]
        ports: Ports,
        /// The VM, with its port if that differs: web or web:22
        #[arg(value_name = "VM[:PORT]", value_parser = parse_target)]
        target: (String, Option<u16>),
        /// Index of the VM's NIC
        #[arg(long, value_name = "INDEX", default_value_t = 0)]
        nic: u8,
    },
    /// Delete a port forward
    Delete {
        floating_ip: Name,
        /// Its protocol and first port, such as tcp:2222
        #[arg(value_parser = parse_ports)]
        ports: Ports,
    },
}

#[derive(Subcommand)]
pub(crate) enum LoadBalancer {
    /// List the project's load balancers
    List(Projects),
    /// Show a load balancer and the health of its backends
    Show { name: Name },
    /// Create a TCP and UDP load balancer over the VMs with a label
    #[command(mut_arg("selector", |arg| arg.required(true)), mut_arg("listen", |arg| arg.required(true)))]
    Create {
        name: String,
        #[command(flatten)]
        source: AddressSource,
        #[command(flatten)]
        settings: BalancerSettings,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Change a load balancer; a repeatable option replaces all its earlier values
    Update {
        name: Name,
        #[command(flatten)]
        settings: BalancerSettings,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Delete a load balancer and release its address
    Delete { name: Name },
}

#[derive(Args)]
pub(crate) struct BalancerSettings {
    /// A label that every backend has (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value_pair)]
    pub(crate) selector: Vec<(String, String)>,
    /// A port to listen on, with the backends' port if that differs: tcp:80, tcp:80:8080, udp:53 (repeatable)
    #[arg(long, value_name = "LISTENER", value_parser = parse_listener)]
    pub(crate) listen: Vec<LoadBalancerListener>,
    /// The health check: tcp, tcp:PORT, http, http:PORT/PATH or none (default: tcp, on the first TCP listener's backend port)
    #[arg(long, value_parser = parse_health_check)]
    pub(crate) check: Option<LoadBalancerHealthCheck>,
    /// Time between checks (default: 1s)
    #[arg(long, value_name = "DURATION", value_parser = values::duration::<u32>)]
    pub(crate) check_interval: Option<u32>,
    /// Time until a check fails (default: 1s)
    #[arg(long, value_name = "DURATION", value_parser = values::duration::<u32>)]
    pub(crate) check_timeout: Option<u32>,
    /// Consecutive successes that make a backend healthy again (default: 2)
    #[arg(long, value_name = "COUNT")]
    pub(crate) healthy_threshold: Option<u32>,
    /// Consecutive failures that make a backend unhealthy (default: 3)
    #[arg(long, value_name = "COUNT")]
    pub(crate) unhealthy_threshold: Option<u32>,
    /// An IPv4 network that may connect (repeatable; default: 0.0.0.0/0)
    #[arg(long, value_name = "CIDR")]
    pub(crate) allow_from: Vec<String>,
}

/// A protocol with a port or a range of ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ports {
    pub(crate) protocol: TransportProtocol,
    pub(crate) first: u16,
    pub(crate) last: Option<u16>,
}

fn parse_port(text: &str) -> Result<u16, String> {
    let port = text.parse().ok().filter(|port| *port > 0);
    port.ok_or_else(|| format!("`{text}` is not a port from 1 to 65535"))
}

/// Splits `text` at `separator` into a prefix and an optional port.
fn split_port(text: &str, separator: char) -> Result<(&str, Option<u16>), String> {
    match text.split_once(separator) {
        Some((head, tail)) => Ok((head, Some(parse_port(tail)?))),
        None => Ok((text, None)),
    }
}

fn split_protocol(text: &str) -> Result<(TransportProtocol, &str), String> {
    match text.split_once(':') {
        Some((name, rest)) if name.eq_ignore_ascii_case("tcp") => Ok((TransportProtocol::Tcp, rest)),
        Some((name, rest)) if name.eq_ignore_ascii_case("udp") => Ok((TransportProtocol::Udp, rest)),
        _ => Err("start with tcp: or udp:, as in tcp:80".to_owned()),
    }
}

fn parse_ports(text: &str) -> Result<Ports, String> {
    let (protocol, rest) = split_protocol(text)?;
    let (first, last) = split_port(rest, '-')?;
    Ok(Ports {
        protocol,
        first: parse_port(first)?,
        last,
    })
}

fn parse_target(text: &str) -> Result<(String, Option<u16>), String> {
    split_port(text, ':').map(|(vm, port)| (vm.to_owned(), port))
}

fn parse_listener(text: &str) -> Result<LoadBalancerListener, String> {
    let (protocol, rest) = split_protocol(text)?;
    let (listen_port, target_port) = split_port(rest, ':')?;
    let mut listener = LoadBalancerListener::default();
    listener.protocol = protocol;
    listener.port = parse_port(listen_port)?;
    listener.target_port = target_port;
    Ok(listener)
}

/// Parses `PROTOCOL[:PORT][/PATH]`. The path keeps its leading slash.
fn parse_health_check(text: &str) -> Result<LoadBalancerHealthCheck, String> {
    let path_start = text.find('/').unwrap_or(text.len());
    let (protocol_and_port, path) = text.split_at(path_start);
    let (protocol, port) = split_port(protocol_and_port, ':')?;
    let mut check = LoadBalancerHealthCheck::default();
    check.protocol = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => HealthCheckProtocol::Tcp,
        "http" => HealthCheckProtocol::Http,
        "none" => HealthCheckProtocol::None,
        _ => return Err("use tcp, tcp:PORT, http, http:PORT/PATH or none".to_owned()),
    };
    check.port = port;
    check.path = (!path.is_empty()).then(|| path.to_owned());
    Ok(check)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_listeners_and_checks_are_parsed() {
        let range = parse_ports("UDP:5000-5100").unwrap();
        assert_eq!(range.protocol, TransportProtocol::Udp);
        assert_eq!(range.first, 5000);
        assert_eq!(range.last, Some(5100));
        assert_eq!(parse_target("web:22"), Ok(("web".to_owned(), Some(22))));
        let remapped = parse_listener("tcp:80:8080").unwrap();
        assert_eq!(remapped.port, 80);
        assert_eq!(remapped.target_port, Some(8080));
        let http = parse_health_check("http:8080/a:b").unwrap();
        assert_eq!(http.port, Some(8080));
        assert_eq!(http.path.as_deref(), Some("/a:b"));
        for text in ["80", "sctp:80", "tcp:0", "tcp:65536", "tcp:80-", "tcp:"] {
            assert!(parse_ports(text).is_err(), "{text}");
            assert!(parse_listener(text).is_err(), "{text}");
        }
        assert!(parse_health_check("https:443").is_err());
    }
}
