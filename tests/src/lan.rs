//! A cluster of three machines on a LAN that has its own DHCP server.
//!
//! The test's own network namespace is a host of that LAN, so a plain [`Cmd`] or `TcpStream` is a LAN client.
//! The LAN has no route to the guests' address ranges.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::guest::Console;
use crate::machines::{Machine, Machines};
use crate::{Cmd, Requirement, wait};

/// The LAN's router and DHCP server, and the test's own address. Machine `N` has `10.90.0.N/24` on `eth0`.
pub const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 90, 0, 254);
/// The first and last address that the DHCP server leases. The rest of the subnet is free for IP pools. The
/// server also serves 10.90.42.0/24 on `lan.42`, if a test creates that VLAN.
pub const DHCP_RANGE: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 90, 0, 50), Ipv4Addr::new(10, 90, 0, 99)];

/// The cluster. `node01` is the control plane; `node02` and `node03` are compute-only, so either may be lost.
#[derive(Debug)]
pub struct Lan<'a> {
    /// The machines, numbered from 1.
    pub machines: &'a Machines,
    /// The first machine, on which `hearth` is signed in.
    pub control: &'a Machine,
}

impl Lan<'_> {
    /// Starts the LAN and the cluster, and runs `scenario`. `up_args` holds extra arguments for `hearth up`.
    pub fn scenario(up_args: &str, scenario: impl FnOnce(&Lan<'_>) -> Result<()>) -> Result<()> {
        let needs = [
            Requirement::Program("dnsmasq", "dnsmasq-base"),
            Requirement::Program("ping", "iputils-ping"),
            Requirement::Program("dig", "bind9-dnsutils"),
        ];
        Machines::scenario(3, &needs, |machines| {
            let lan = Lan {
                machines,
                control: machines.get(1)?,
            };
            let address = format!("address add {ROUTER}/24 dev lan");
            Cmd::new("ip").words(&address).ok()?;
            let [first, last] = DHCP_RANGE;
            let mut dnsmasq = Cmd::new("dnsmasq")
                .words("--no-daemon --conf-file=/dev/null --port=0 --interface=lan --bind-dynamic --no-ping")
                .arg(format!("--dhcp-range={first},{last},1h"))
                .words("--interface=lan.42 --dhcp-range=10.90.42.50,10.90.42.99,1h")
                .arg(format!("--dhcp-leasefile={}/leases", machines.path().display()))
                .into_command()
                .stdin(Stdio::null())
                .stderr(fs::File::create(machines.path().join("dnsmasq.log"))?)
                .spawn()
                .context("cannot start dnsmasq")?;
            let outcome = lan.start(up_args).and_then(|()| scenario(&lan));
            dnsmasq.kill()?;
            dnsmasq.wait()?;
            outcome
        })
    }

    /// Starts the cluster on the first machine and joins the others. Node `N` gets the label `machine=N`.
    fn start(&self, up_args: &str) -> Result<()> {
        let control_address = &self.control.address;
        for number in 1..=3 {
            let machine = self.machines.get(number)?;
            let route = format!("route add default via {ROUTER}");
            machine.run("ip").words(&route).ok()?;
            if number == 1 {
                let up = format!("up --no-first-vm --address {control_address} {up_args}");
                machine.hearth(&up).ok()?;
            } else {
                let create_token = format!("node token create --name node0{number} --roles compute");
                let token = self.control.hearth_ok(&create_token)?.stdout;
                machine
                    .hearth(&format!("join {control_address} --token {token}"))
                    .ok()?;
            }
            self.control
                .hearth_ok(&format!("node label node0{number} machine={number}"))?;
        }
        Ok(())
    }

    /// Runs `hearth -o json` with the given arguments, and parses the output.
    pub fn json(&self, args: &str) -> Result<Value> {
        self.control.hearth_ok(&format!("-o json {args}"))?.json()
    }

    /// Creates a tiny VM on the given machine, with extra arguments for `hearth vm create`, and waits until
    /// it runs. The VM can be migrated later.
    pub fn create_vm(&self, name: &str, machine: usize, args: &str) -> Result<()> {
        // A node selector would also prevent migration, so the other nodes are cordoned instead.
        let others = (1..=3).filter(|other| *other != machine);
        for other in others.clone() {
            self.control.hearth_ok(&format!("node cordon node0{other}"))?;
        }
        let create = format!("vm create {name} --image tiny --memory 96MiB --wait {args}");
        let created = self.control.hearth_ok(&create);
        for other in others {
            self.control.hearth_ok(&format!("node uncordon node0{other}"))?;
        }
        created.map(drop)
    }

    /// Opens a shell in a tiny VM. `hostname` is the name in its login prompt: the VM's name, or `tiny` if
    /// the guest received none.
    pub fn console(&self, vm: &str, hostname: &str) -> Result<Console> {
        let mut console = Console::open(self.control.hearth(&format!("vm console {vm}")))?;
        console.log_in(hostname)?;
        Ok(console)
    }

    /// Deletes VMs and waits until they are gone.
    pub fn delete_vms(&self, names: &[&str]) -> Result<()> {
        for name in names {
            self.control.hearth_ok(&format!("vm delete {name} --wait"))?;
        }
        Ok(())
    }

    /// Returns the address that the DHCP server has leased to a MAC address.
    pub fn lease(&self, mac: &str) -> Result<Ipv4Addr> {
        let leases = fs::read_to_string(self.machines.path().join("leases"))?;
        let line = leases.lines().find(|line| line.contains(mac));
        // A lease's fields are its expiry time, the MAC address and the IP address.
        let address = line.and_then(|line| line.split(' ').nth(2));
        Ok(address.with_context(|| format!("no lease for {mac}"))?.parse()?)
    }

    /// Lists the devices, qdiscs, addresses, routes, routing rules, NDP proxies and nftables tables of every
    /// machine. Link-local IPv6 is omitted, because the kernel configures it asynchronously.
    pub fn host_networks(&self) -> Result<String> {
        let script =
            "ip -br link | cut -d' ' -f1 | sort; ip -4 -br address | sort; ip -4 route show table all | sort
                      ip rule; nft list tables | sort; tc qdisc | cut -d' ' -f2,5 | sort
                      ip -6 -br address show scope global | sort; ip -6 rule; ip -6 neighbor show proxy
                      ip -6 route show table all | grep -v -e fe80: -e ff00: | sort";
        let mut listing = String::new();
        for number in 1..=3 {
            let output = self.machines.get(number)?.run("sh").arg("-ec").arg(script).ok()?;
            listing.push_str(&format!("machine {number}:\n{}", output.stdout));
        }
        Ok(listing)
    }

    /// Waits until [`Self::host_networks`] equals `before` again.
    pub fn wait_for_network_cleanup(&self, before: &str) -> Result<()> {
        wait::until_ok("the hosts' networks are as before", 60, || {
            let now = self.host_networks()?;
            ensure!(now == before, "before:\n{before}\nnow:\n{now}");
            Ok(())
        })
    }
}
