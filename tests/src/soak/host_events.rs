//! Faults of a host's network. Two dedicated guests, one on the affected machine and one on another, show
//! whether packets get through.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use super::api::{Api, text};
use super::cluster::{Cluster, IMAGE, PROXY, node_name};
use super::events::Event;
use super::guest::{CONTROL_PORT, Guest, SERVICE_PORT};
use super::runner::Runner;
use super::{LIMIT_S, poll, script};
use crate::Cmd;
use crate::machines::Machine;
use crate::sandbox::send;

/// Deletes routes and rules, as systemd-networkd does with those that it has not configured.
const DELETE_ROUTES: &str = r"ip route delete 10.77.0.0/16
    for priority in $(ip -d rule | grep -v 'proto kernel' | cut -d: -f1); do ip rule delete priority $priority; done";
const RESET_SYSCTLS: &str =
    "cd /proc/sys/net/ipv4; echo 0 | tee ip_forward fwmark_reflect conf/*/{forwarding,proxy_arp}";
const DROP_FORWARDED: &str =
    "nft 'table ip other { chain c { type filter hook forward priority 0; policy drop; }; }'";
/// Drops ARP for the guests' range, as a switch does that allows only the hosts' addresses.
const FILTER_ARP: &str = "nft 'table arp other { chain c { type filter hook input priority 0; iifname eth0 arp daddr ip 10.77.0.0/16 drop
    iifname eth0 arp saddr ip 10.77.0.0/16 drop; }; }'; ip neighbor flush dev eth0";
/// The load balancer's address. It is on a second link, which only `cable-pulled` creates.
const BALANCER: &str = "10.91.0.100";

/// The two guests and their resources. Consecutive faults of one machine share them, because creating the
/// guests takes longer than most faults.
pub(super) struct Scene<'a> {
    cluster: &'a Cluster<'a>,
    api: Api,
    number: usize,
    machine: &'a Machine,
    observer: &'a Machine,
    /// The VM `near` runs on the affected machine and is probed from the other one. The VM `far` is the
    /// reverse.
    guests: Vec<Guest>,
}

impl Runner<'_> {
    /// Injects a network fault on machine `number`, unless the cluster has only one machine. With
    /// `keeps_scene`, the two guests are kept for the next event.
    pub(super) fn run_host_event(&mut self, event: Event, number: usize, keeps_scene: bool) -> Result<()> {
        let Some(other) = self.cluster.members().into_iter().find(|other| *other != number) else {
            return Ok(());
        };
        let mut scene = match self.scene.take() {
            Some(scene) => scene,
            None => Scene::new(self.cluster, number, other)?,
        };
        scene
            .suffer(event)
            .with_context(|| format!("in `{} {number}`", script::name(&event)))?;
        if !keeps_scene {
            return scene.delete();
        }
        self.scene = Some(scene);
        Ok(())
    }
}

impl<'a> Scene<'a> {
    fn new(cluster: &'a Cluster<'a>, number: usize, other: usize) -> Result<Scene<'a>> {
        let observer = cluster.server_besides(number)?;
        let mut scene = Scene {
            cluster,
            api: cluster.api(observer, PROXY, "/v1/projects/default")?,
            number,
            machine: cluster.machines.get(number)?,
            observer,
            guests: Vec::new(),
        };
        scene.create(other)?;
        Ok(scene)
    }

    fn create(&mut self, other: usize) -> Result<()> {
        for (group, last) in [("closed", CONTROL_PORT), ("open", SERVICE_PORT)] {
            let rules = (CONTROL_PORT..=last).map(
                |port| json!({ "direction": "ingress", "peer": "anyone", "traffic": format!("udp:{port}") }),
            );
            self.api.post(
                "security-groups",
                &json!({ "name": group, "rules": Vec::from_iter(rules) }),
            )?;
        }
        self.api
            .post("networks", &json!({ "name": "back", "subnet": "172.20.0.0/24" }))?;
        for (name, host, client) in [("near", self.number, other), ("far", other, self.number)] {
            let vm = json!({
                "name": name, "image": IMAGE, "memory_bytes": 64 << 20, "disk_bytes": self.cluster.image.size(),
                "security_groups": ["closed"], "nics": [{ "network": "back" }], "labels": { "soak": name },
            });
            let others = |verb: &str| {
                self.cluster
                    .members()
                    .into_iter()
                    .filter(|number| *number != host)
                    .try_for_each(|number| {
                        self.observer
                            .done(&format!("node {verb} {}", node_name(number)))
                            .map(drop)
                    })
            };
            others("cordon")?;
            let created = self.api.post("vms", &vm)?;
            others("uncordon")?;
            ensure!(
                created["node"] == node_name(host),
                "the VM is on a cordoned node: {created}"
            );
            let address = text(&created["address"]).parse()?;
            self.guests.push(Guest::new(
                self.cluster.machines.get(client)?.udp_socket()?,
                address,
            )?);
        }
        poll(LIMIT_S, || self.probe())
    }

    fn delete(&self) -> Result<()> {
        for name in ["near", "far"] {
            self.api.delete(&format!("vms/{name}?purge=true"))?;
        }
        poll(LIMIT_S, || {
            ensure!(
                self.api.list("vms")?.is_empty(),
                "the event's VMs are not deleted"
            );
            Ok(())
        })?;
        ["networks/back", "security-groups/open", "security-groups/closed"]
            .iter()
            .try_for_each(|path| self.api.delete(path).map(drop))
    }

    fn probe(&mut self) -> Result<()> {
        self.guests
            .iter_mut()
            .try_for_each(|guest| guest.info().map(drop))
    }

    fn shell(&self, script: &str) -> Result<()> {
        self.machine.shell(script).ok().map(drop)
    }

    /// Injects the fault, repairs it if the agent cannot, and checks that traffic recovers while the closed
    /// port stays closed.
    fn suffer(&mut self, event: Event) -> Result<()> {
        match event {
            Event::LinkFlap => self.shell("ip link set eth0 down; ip link set eth0 up")?,
            Event::RoutesDeleted => self.shell(DELETE_ROUTES)?,
            Event::SysctlsReset => self.shell(RESET_SYSCTLS)?,
            Event::RulesetFlushed => self.behind_agents_back("nft flush ruleset")?,
            Event::RulesetStale => {
                self.set_group("open")?;
                self.shell("(echo flush ruleset; nft list ruleset) >~/saved.nft")?;
                self.set_group("closed")?;
                // The agent has finished applying the change by the time it next reports its health.
                poll(LIMIT_S, || self.cluster.status(self.observer))?;
                self.guests[0].service_ever_replied = false;
                self.behind_agents_back("nft -f ~/saved.nft")?;
            }
            Event::ForwardDrop => {
                self.breaks(DROP_FORWARDED, "forward-drop")?;
                self.shell("nft delete table ip other")?;
            }
            Event::ArpFiltered => {
                self.breaks(FILTER_ARP, "guests-unreachable")?;
                self.shell("nft delete table arp other")?;
            }
            Event::TapDeleted => {
                let address = self.api.get("vms/near")?["address"].take();
                self.breaks(
                    &format!("ip link delete $(ip route show {address} | cut -d' ' -f3)"),
                    "host-network-drift",
                )?;
                self.trace_says("unknown")?;
                self.observer.done("vm stop near --force --wait")?;
                self.observer.done("vm start near --wait")?;
            }
            Event::CablePulled => self.pull_cable()?,
            _ => bail!("not an event of a host's network"),
        }
        let started = Instant::now();
        poll(LIMIT_S, || self.probe())?;
        println!(
            "  {}: guests replied after {:.1?}",
            script::name(&event),
            started.elapsed()
        );
        ensure!(
            !self.guests.iter().any(|guest| guest.service_ever_replied),
            "a closed port has answered"
        );
        self.trace_says("dropped")?;
        poll(LIMIT_S, || self.cluster.status(self.observer))
    }

    fn set_group(&mut self, group: &str) -> Result<()> {
        self.observer
            .done(&format!("vm nic update near 0 --security-group {group} --wait"))?;
        poll(LIMIT_S, || {
            ensure!(
                self.guests[0].info()?.is_port_open == (group == "open"),
                "the port is not {group}"
            );
            Ok(())
        })
    }

    /// Runs the script while the agent is stopped, and probes the closed port before the agent can repair
    /// anything.
    fn behind_agents_back(&mut self, script: &str) -> Result<()> {
        let agent = self.machine.pid(&format!("agent-{}", node_name(self.number)))?;
        send(agent, Signal::SIGSTOP);
        let outcome = self.shell(script);
        // Ignore the result, because this probe only records whether the closed port replies.
        let _ = self.guests[0].info();
        send(agent, Signal::SIGCONT);
        outcome
    }

    /// Injects a fault that the agent cannot repair. Checks that packets are lost and that `hearth status`
    /// reports `check`.
    fn breaks(&mut self, script: &str, check: &str) -> Result<()> {
        self.shell(script)?;
        ensure!(self.probe().is_err(), "the fault has no effect");
        self.status_says(check)
    }

    fn status_says(&self, check: &str) -> Result<()> {
        poll(LIMIT_S, || {
            self.observer
                .ask("status")?
                .says(&[&format!("critical: {check}")])
                .map(drop)
        })
    }

    fn trace_says(&self, verdict: &str) -> Result<()> {
        poll(LIMIT_S, || {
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

    /// Gives all machines a second link, creates a load balancer on it, and unplugs the node that hosts the
    /// load balancer.
    fn pull_cable(&self) -> Result<()> {
        let ip = |words: &str| Cmd::new("ip").words(words).ok().map(drop);
        ip("link add public address 02:00:00:00:91:fe up type bridge")?;
        ip("address add 10.91.0.254/24 dev public")?;
        for number in self.cluster.members() {
            let machine = self.cluster.machines.get(number)?;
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
        self.observer
            .done(&format!("ip-pool create public --range {BALANCER}"))?;
        self.observer.done(&format!(
            "load-balancer create front --selector soak=near --listen udp:{CONTROL_PORT} --check none"
        ))?;
        let answers = || {
            poll(LIMIT_S, || {
                Guest::new(std::net::UdpSocket::bind("10.91.0.254:0")?, BALANCER.parse()?)?.info()
            })
        };
        answers()?;
        let node = poll(LIMIT_S, || {
            self.cluster
                .number_of(text(&self.api.get("load-balancers/front")?["node"]))
        })?;
        ip(&format!("link set public{node} down"))?;
        let started = Instant::now();
        answers().context("the load balancer stays on a node without carrier")?;
        println!(
            "  the load balancer answered again after {:.1?}",
            started.elapsed()
        );
        self.status_says(&format!("uplink-down on {}", node_name(node)))?;
        self.api.delete("load-balancers/front")?;
        self.observer.done("ip-pool delete public")?;
        for number in self.cluster.members() {
            ip(&format!("link delete public{number}"))?;
        }
        ip("link delete public")
    }
}
