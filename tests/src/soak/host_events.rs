//! Faults of a host's network. Two dedicated guests, one on the affected machine and one on another, show
//! whether packets get through.
//!
//! The node's agent must repair most faults by itself. The others must show up in `hearth status`, and the
//! test then repairs them. Throughout, the guests' service port is closed and must never answer.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use super::api::{Api, text};
use super::cluster::{Cluster, IMAGE, PROXY_PORT, node_name};
use super::guest::{CONTROL_PORT, Guest, SERVICE_PORT};
use super::polling::{TIMEOUT_S, poll};
use super::runner::Runner;
use super::script::{self, Event};
use crate::Cmd;
use crate::machines::Machine;
use crate::sandbox::send_signal;

/// Deletes the route to the guests' range, and every routing rule except the kernel's own. systemd-networkd
/// does this to routes and rules that it has not configured.
const DELETE_ROUTES: &str = r"ip route delete 10.77.0.0/16
    for priority in $(ip -d rule | grep -v 'proto kernel' | cut -d: -f1); do ip rule delete priority $priority; done";
/// Turns off the kernel settings that the guests' traffic depends on.
const RESET_SYSCTLS: &str =
    "cd /proc/sys/net/ipv4; echo 0 | tee ip_forward fwmark_reflect conf/*/{forwarding,proxy_arp}";
/// Adds another program's firewall table, which drops all forwarded packets.
const DROP_FORWARDED: &str =
    "nft 'table ip other { chain c { type filter hook forward priority 0; policy drop; }; }'";
/// Drops ARP for the guests' range, as a switch does that allows only the hosts' addresses.
const FILTER_ARP: &str = "nft 'table arp other { chain c { type filter hook input priority 0; iifname eth0 arp daddr ip 10.77.0.0/16 drop
    iifname eth0 arp saddr ip 10.77.0.0/16 drop; }; }'; ip neighbor flush dev eth0";
/// The load balancer's address. It is on a second link, which only `cable-pulled` creates.
const BALANCER_ADDRESS: &str = "10.91.0.100";
/// The index of the VM `near` among the guests of the fixture.
const NEAR: usize = 0;

/// The two guests and their resources. Consecutive faults of one machine share them, because creating the
/// guests takes longer than most faults.
pub(super) struct HostFaultFixture<'a> {
    cluster: &'a Cluster<'a>,
    api: Api,
    /// The number of the affected machine.
    number: usize,
    machine: &'a Machine,
    /// The control-plane machine that runs the CLI. If possible, it is not the affected one.
    observer: &'a Machine,
    /// The clients of the VMs `near` and `far`, in this order. `near` runs on the affected machine and `far`
    /// on another one. Each client sends from the other VM's machine, so that its packets cross the link.
    guests: Vec<Guest>,
}

impl Runner<'_> {
    /// Injects a network fault on machine `number`, unless the cluster has only one machine. With
    /// `keep_fixture`, the two guests are kept for the next event.
    pub(super) fn run_host_event(&mut self, event: Event, number: usize, keep_fixture: bool) -> Result<()> {
        let Some(other) = self.cluster.members().into_iter().find(|other| *other != number) else {
            return Ok(());
        };
        let mut fixture = match self.host_fault_fixture.take() {
            Some(fixture) => fixture,
            None => HostFaultFixture::new(self.cluster, number, other)?,
        };
        fixture
            .inject_fault(event)
            .with_context(|| format!("in `{} {number}`", script::name(&event)))?;
        if !keep_fixture {
            return fixture.delete();
        }
        self.host_fault_fixture = Some(fixture);
        Ok(())
    }
}

impl<'a> HostFaultFixture<'a> {
    fn new(cluster: &'a Cluster<'a>, number: usize, other: usize) -> Result<HostFaultFixture<'a>> {
        let observer = cluster.server_besides(number)?;
        let mut fixture = HostFaultFixture {
            cluster,
            api: cluster.api(observer, PROXY_PORT, "/v1/projects/default")?,
            number,
            machine: cluster.machines.get(number)?,
            observer,
            guests: Vec::new(),
        };
        fixture.create(other)?;
        Ok(fixture)
    }

    /// Creates both guests, `far` on machine `other`. They start in the security group `closed`, which allows
    /// only the control port. The group `open` also allows the service port.
    fn create(&mut self, other: usize) -> Result<()> {
        for (group, last_port) in [("closed", CONTROL_PORT), ("open", SERVICE_PORT)] {
            let rules = (CONTROL_PORT..=last_port).map(
                |port| json!({ "direction": "ingress", "peer": "anyone", "traffic": format!("udp:{port}") }),
            );
            self.api.post(
                "security-groups",
                &json!({ "name": group, "rules": Vec::from_iter(rules) }),
            )?;
        }
        self.api
            .post("networks", &json!({ "name": "back", "subnet": "172.20.0.0/24" }))?;
        self.create_guest("near", self.number, other)?;
        self.create_guest("far", other, self.number)?;
        poll(TIMEOUT_S, || self.probe())
    }

    /// Creates a VM on machine `host`, and a client that sends to it from machine `client`.
    fn create_guest(&mut self, name: &str, host: usize, client: usize) -> Result<()> {
        let vm = json!({
            "name": name, "image": IMAGE, "memory_bytes": 64 << 20, "disk_bytes": self.cluster.image.size(),
            "security_groups": ["closed"], "nics": [{ "network": "back" }], "labels": { "soak": name },
        });
        // Cordon the other nodes, so that the VM is placed on `host`.
        let for_other_nodes = |verb: &str| -> Result<()> {
            for number in self.cluster.members() {
                if number != host {
                    self.observer
                        .hearth_ok(&format!("node {verb} {}", node_name(number)))?;
                }
            }
            Ok(())
        };
        for_other_nodes("cordon")?;
        let created = self.api.post("vms", &vm)?;
        for_other_nodes("uncordon")?;
        ensure!(
            created["node"] == node_name(host),
            "the VM is on a cordoned node: {created}"
        );
        let address = text(&created["address"]).parse()?;
        let socket = self.cluster.machines.get(client)?.udp_socket()?;
        self.guests.push(Guest::new(socket, address)?);
        Ok(())
    }

    fn delete(&self) -> Result<()> {
        for name in ["near", "far"] {
            self.api.delete(&format!("vms/{name}?purge=true"))?;
        }
        poll(TIMEOUT_S, || {
            ensure!(
                self.api.list("vms")?.is_empty(),
                "the event's VMs are not deleted"
            );
            Ok(())
        })?;
        for path in ["networks/back", "security-groups/open", "security-groups/closed"] {
            self.api.delete(path)?;
        }
        Ok(())
    }

    /// Fails unless both guests reply on the control port.
    fn probe(&mut self) -> Result<()> {
        for guest in &mut self.guests {
            guest.info()?;
        }
        Ok(())
    }

    fn shell(&self, script: &str) -> Result<()> {
        self.machine.shell(script).ok().map(drop)
    }

    /// Injects the fault, repairs it if the agent cannot, and checks that traffic recovers while the closed
    /// port stays closed.
    fn inject_fault(&mut self, event: Event) -> Result<()> {
        match event {
            Event::LinkFlap => self.shell("ip link set eth0 down; ip link set eth0 up")?,
            Event::RoutesDeleted => self.shell(DELETE_ROUTES)?,
            Event::SysctlsReset => self.shell(RESET_SYSCTLS)?,
            Event::RulesetFlushed => self.run_with_agent_stopped("nft flush ruleset")?,
            Event::RulesetStale => {
                // Save the firewall rules while the port is open, and load them again after it was closed.
                self.set_group("open")?;
                self.shell("(echo flush ruleset; nft list ruleset) >~/saved.nft")?;
                self.set_group("closed")?;
                // Wait for a green status, because by then the agent has finished applying the change.
                poll(TIMEOUT_S, || self.cluster.expect_green_status(self.observer))?;
                // The port was open on purpose, so its replies so far do not count.
                self.guests[NEAR].service_ever_replied = false;
                self.run_with_agent_stopped("nft -f ~/saved.nft")?;
            }
            Event::ForwardDrop => {
                self.inject_unrepairable_fault(DROP_FORWARDED, "forward-drop")?;
                self.shell("nft delete table ip other")?;
            }
            Event::ArpFiltered => {
                self.inject_unrepairable_fault(FILTER_ARP, "guests-unreachable")?;
                self.shell("nft delete table arp other")?;
            }
            Event::TapDeleted => {
                let address = self.api.get("vms/near")?["address"].take();
                // `ip route show` prints `ADDRESS dev TAP ...`, so the third word is the guest's tap device.
                let delete_tap = format!("ip link delete $(ip route show {address} | cut -d' ' -f3)");
                self.inject_unrepairable_fault(&delete_tap, "host-network-drift")?;
                self.wait_for_trace_verdict("unknown")?;
                // Starting the VM again creates a new tap device.
                self.observer.hearth_ok("vm stop near --force --wait")?;
                self.observer.hearth_ok("vm start near --wait")?;
            }
            Event::CablePulled => self.pull_cable()?,
            _ => bail!("not an event of a host's network"),
        }

        // Traffic must recover, and the service port must have stayed closed.
        let started = Instant::now();
        poll(TIMEOUT_S, || self.probe())?;
        println!(
            "  {}: guests replied after {:.1?}",
            script::name(&event),
            started.elapsed()
        );
        ensure!(
            !self.guests.iter().any(|guest| guest.service_ever_replied),
            "a closed port has answered"
        );
        self.wait_for_trace_verdict("dropped")?;
        poll(TIMEOUT_S, || self.cluster.expect_green_status(self.observer))
    }

    /// Moves `near` to the security group `open` or `closed`, and waits until its service port follows.
    fn set_group(&mut self, group: &str) -> Result<()> {
        self.observer
            .hearth_ok(&format!("vm nic update near 0 --security-group {group} --wait"))?;
        poll(TIMEOUT_S, || {
            ensure!(
                self.guests[NEAR].info()?.is_port_open == (group == "open"),
                "the port is not {group}"
            );
            Ok(())
        })
    }

    /// Runs the script while the agent is stopped, and probes the closed port before the agent can repair
    /// anything.
    fn run_with_agent_stopped(&mut self, script: &str) -> Result<()> {
        let agent = self.machine.pid(&format!("agent-{}", node_name(self.number)))?;
        send_signal(agent, Signal::SIGSTOP);
        let outcome = self.shell(script);
        // Ignore the result, because this probe only records whether the closed port replies.
        let _ = self.guests[NEAR].info();
        send_signal(agent, Signal::SIGCONT);
        outcome
    }

    /// Injects a fault that the agent cannot repair. Checks that packets are lost and that `hearth status`
    /// reports `finding` as critical.
    fn inject_unrepairable_fault(&mut self, script: &str, finding: &str) -> Result<()> {
        self.shell(script)?;
        ensure!(self.probe().is_err(), "the fault has no effect");
        self.wait_for_critical_status(finding)
    }

    fn wait_for_critical_status(&self, finding: &str) -> Result<()> {
        poll(TIMEOUT_S, || {
            self.observer
                .hearth_output("status")?
                .expect_text(&[&format!("critical: {finding}")])
                .map(drop)
        })
    }

    /// Waits until the API's network trace gives `verdict` for a packet to the closed port of `near`.
    fn wait_for_trace_verdict(&self, verdict: &str) -> Result<()> {
        poll(TIMEOUT_S, || {
            let trace = self.api.get(&format!(
                "network-trace?from=outside&to=near&traffic=udp:{SERVICE_PORT}"
            ))?;
            ensure!(
                trace["verdict"] == verdict,
                "the trace is not `{verdict}`: {trace}"
            );
            Ok(())
        })
    }

    /// Gives all machines a second link, creates a load balancer on that link, and unplugs the node that
    /// hosts the load balancer. The load balancer must move to another node.
    fn pull_cable(&self) -> Result<()> {
        add_public_link(self.cluster)?;
        self.observer
            .hearth_ok(&format!("ip-pool create public --range {BALANCER_ADDRESS}"))?;
        self.observer.hearth_ok(&format!(
            "load-balancer create front --selector soak=near --listen udp:{CONTROL_PORT} --check none"
        ))?;
        let wait_for_balancer = || {
            poll(TIMEOUT_S, || {
                // The test itself has this address on the second link.
                let socket = std::net::UdpSocket::bind("10.91.0.254:0")?;
                Guest::new(socket, BALANCER_ADDRESS.parse()?)?.info()
            })
        };
        wait_for_balancer()?;

        // Unplug the load balancer's node.
        let balancer_machine = poll(TIMEOUT_S, || {
            let balancer = self.api.get("load-balancers/front")?;
            self.cluster.number_of(text(&balancer["node"]))
        })?;
        ip(&format!("link set public{balancer_machine} down"))?;
        let started = Instant::now();
        wait_for_balancer().context("the load balancer stays on a node without carrier")?;
        println!(
            "  the load balancer answered again after {:.1?}",
            started.elapsed()
        );
        self.wait_for_critical_status(&format!("uplink-down on {}", node_name(balancer_machine)))?;

        // Remove the load balancer and the second link.
        self.api.delete("load-balancers/front")?;
        self.observer.hearth_ok("ip-pool delete public")?;
        for number in self.cluster.members() {
            ip(&format!("link delete public{number}"))?;
        }
        ip("link delete public")
    }
}

fn ip(args: &str) -> Result<()> {
    Cmd::new("ip").words(args).ok().map(drop)
}

/// Creates the bridge `public`, and connects each member's new `eth1` to it through the port `public<N>`.
fn add_public_link(cluster: &Cluster<'_>) -> Result<()> {
    ip("link add public address 02:00:00:00:91:fe up type bridge")?;
    ip("address add 10.91.0.254/24 dev public")?;
    for number in cluster.members() {
        let machine = cluster.machines.get(number)?;
        // The agent's PID only serves to name the machine's network namespace.
        let pid = machine.pid(&format!("agent-{}", node_name(number)))?;
        ip(&format!(
            "link add public{number} up master public type veth peer name eth1 netns {pid}"
        ))?;
        machine
            .shell(&format!(
                "ip address add 10.91.0.{number}/24 dev eth1; ip link set eth1 up"
            ))
            .ok()?;
    }
    Ok(())
}
