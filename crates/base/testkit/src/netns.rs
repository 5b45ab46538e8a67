//! Network namespaces for running cluster members on one host, with a network between them that can be
//! partitioned.
//!
//! This module runs `ip` and `nft`, each with a timeout. It requires root; see [`available`]. Packet delay
//! and reordering are not supported, because the test hosts' kernels have no netem.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::process::{ProcessError, run_bounded};

/// Time limit for one `ip` or `nft` command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

static NEXT_NAMESPACE_NUMBER: AtomicU32 = AtomicU32::new(0);

/// An error setting up or changing a namespace.
#[derive(Debug, thiserror::Error)]
pub enum NetnsError {
    /// A command could not be run.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// A command exited with an error.
    #[error("`{command}` failed: {output}")]
    CommandFailed { command: String, output: String },
}

/// Runs a command, given as the program followed by its arguments, and returns its output.
pub(crate) fn run_command(args: &[&str]) -> Result<String, NetnsError> {
    let program = args.first().copied().unwrap_or("ip");
    let mut command = Command::new(program);
    command.args(args.iter().skip(1));
    let (status, output) = run_bounded(program, command, COMMAND_TIMEOUT)?;
    if status.success() {
        return Ok(output);
    }
    Err(NetnsError::CommandFailed {
        command: args.join(" "),
        output: output.trim().to_owned(),
    })
}

/// Returns whether this process can create namespaces, which requires root, `ip` and `nft`.
pub fn available() -> bool {
    nix::unistd::geteuid().is_root()
        && run_command(&["ip", "netns", "list"]).is_ok()
        && run_command(&["nft", "--version"]).is_ok()
        && Namespace::new("probe").is_ok()
}

/// A network namespace with its loopback interface up. Dropping it deletes the namespace and its links.
#[derive(Debug)]
pub struct Namespace {
    name: String,
}

impl Namespace {
    /// Creates a namespace whose name includes `label` and is unique on this host.
    pub fn new(label: &str) -> Result<Namespace, NetnsError> {
        let number = NEXT_NAMESPACE_NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("hearth-{label}-{}-{number}", std::process::id());
        run_command(&["ip", "netns", "add", &name])?;
        let namespace = Namespace { name };
        namespace.run(&["ip", "link", "set", "lo", "up"])?;
        Ok(namespace)
    }

    /// Returns the name to use with `ip netns`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Builds a command that runs inside the namespace.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name, program]);
        command
    }

    /// Runs a short command inside the namespace and returns its output.
    pub fn run(&self, args: &[&str]) -> Result<String, NetnsError> {
        let mut command_line = vec!["ip", "netns", "exec", &self.name];
        command_line.extend_from_slice(args);
        run_command(&command_line)
    }

    /// Drops every incoming packet from `address` until [`Namespace::unblock`] is called. Outgoing packets
    /// are not affected.
    pub fn block(&self, address: Ipv4Addr) -> Result<(), NetnsError> {
        self.run(&["nft", "add", "table", "inet", "hearth_test"])?;
        let chain = "{ type filter hook input priority 0 ; policy accept ; }";
        self.run(&["nft", "add", "chain", "inet", "hearth_test", "cut", chain])?;
        let address = address.to_string();
        self.run(&[
            "nft",
            "add",
            "rule",
            "inet",
            "hearth_test",
            "cut",
            "ip",
            "saddr",
            &address,
            "drop",
        ])?;
        Ok(())
    }

    /// Removes all blocks.
    pub fn unblock(&self) -> Result<(), NetnsError> {
        // Add the table first, so that deleting it also succeeds if nothing was blocked.
        self.run(&["nft", "add", "table", "inet", "hearth_test"])?;
        self.run(&["nft", "delete", "table", "inet", "hearth_test"])?;
        Ok(())
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // An error cannot be handled during drop, so it is ignored.
        drop(run_command(&["ip", "netns", "delete", &self.name]));
    }
}

/// Namespaces connected by a bridge, which has its own namespace.
#[derive(Debug)]
pub struct Network {
    switch: Namespace,
    members: Vec<(Namespace, Ipv4Addr)>,
}

impl Network {
    /// Creates a network of `count` namespaces (at most 200), with addresses from 10.231.0.1 upwards.
    pub fn new(label: &str, count: u8) -> Result<Network, NetnsError> {
        let switch = Namespace::new(&format!("{label}-switch"))?;
        switch.run(&["ip", "link", "add", "br0", "type", "bridge"])?;
        switch.run(&["ip", "link", "set", "br0", "up"])?;
        let mut network = Network {
            switch,
            members: Vec::new(),
        };
        for number in 1..=count.min(200) {
            network.add(label, Ipv4Addr::new(10, 231, 0, number))?;
        }
        Ok(network)
    }

    /// Adds a namespace. A veth pair connects its `eth0` to a new port of the bridge.
    fn add(&mut self, label: &str, address: Ipv4Addr) -> Result<(), NetnsError> {
        let member = Namespace::new(label)?;
        let port = format!("port{}", self.members.len());
        let switch = &self.switch;
        switch.run(&[
            "ip",
            "link",
            "add",
            &port,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            &member.name,
        ])?;
        switch.run(&["ip", "link", "set", &port, "master", "br0", "up"])?;
        member.run(&["ip", "addr", "add", &format!("{address}/24"), "dev", "eth0"])?;
        member.run(&["ip", "link", "set", "eth0", "up"])?;
        self.members.push((member, address));
        Ok(())
    }

    /// The namespaces with their addresses.
    pub fn members(&self) -> &[(Namespace, Ipv4Addr)] {
        &self.members
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_drops_packets_until_unblocked() {
        if !available() {
            test_env::unsupported("needs root, ip and nft");
            return;
        }
        let network = Network::new("test", 2).unwrap();
        let [(a, a_address), (b, b_address)] = network.members() else {
            panic!("two members")
        };
        let reaches = |from: &Namespace, to: &Ipv4Addr| {
            from.run(&["ping", "-c", "1", "-W", "1", &to.to_string()]).is_ok()
        };
        if run_command(&["ping", "-V"]).is_err() {
            test_env::skip("ping is not installed (apt install iputils-ping)");
            return;
        }
        assert!(reaches(a, b_address) && reaches(b, a_address));
        b.block(*a_address).unwrap();
        assert!(!reaches(a, b_address), "requests are dropped");
        b.unblock().unwrap();
        assert!(reaches(a, b_address));
        let name = a.name().to_owned();
        drop(network);
        assert!(!run_command(&["ip", "netns", "list"]).unwrap().contains(&name));
    }
}
