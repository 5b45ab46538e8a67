//! Tests secondary NICs across machines: a virtual IP and a pod range must work after a live migration and a
//! reboot.

use anyhow::{Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::lan::Lan;

use crate::functional::networking::nics::{DHCP, ping};
use crate::functional::networking::prints;

pub(super) fn step(lan: &Lan<'_>) -> Result<()> {
    let before = lan.host_networks()?;
    let done = |words: &str| lan.control.done(words).map(drop);
    done("network create pods --subnet 10.30.0.0/24 --secondary-range 10.244.0.0/16")?;
    lan.create_vm("one", 1, "--nic pods,address=10.30.0.5,allow-address=10.30.0.100")?;
    lan.create_vm("two", 2, "")?;
    let mut one = lan.console("one", "one")?;
    let mut two = lan.console("two", "two")?;
    done(
        "vm nic add two --network pods --address 10.30.0.6 --allow-address 10.30.0.100 --allow-address 10.244.2.0/24 \
         --egress-limit 50Mbit --wait",
    )?;
    prints(&mut one, DHCP, "got 10.30.0.5/")?;
    prints(&mut two, DHCP, "got 10.30.0.6/")?;
    one.run("ip route add 10.244.2.0/24 via 10.30.0.6")?;
    two.run("ip addr add 10.244.2.7/32 dev lo; ip addr add 10.30.0.100/32 dev eth1")?;
    let reaches_all = |one: &mut Console| {
        ["10.30.0.6", "10.30.0.100", "10.244.2.7"]
            .iter()
            .try_for_each(|address| prints(one, &ping(address), "up-0"))
    };
    reaches_all(&mut one)?;

    drop(two);
    done("vm migrate two --to node03 --wait")?;
    // Do not log in again: the guest's shell is still open, and the new node's console history has no login
    // prompt.
    let mut two = Console::open(lan.control.hearth("vm console two"))?;
    prints(&mut two, "ip address show eth1", "10.30.0.6/")?;
    reaches_all(&mut one)?;
    let queues = lan.machines.get(3)?.run("tc").arg("qdisc").ok()?;
    ensure!(queues.stdout.contains("rate 50Mbit"), "{}", queues.stdout);

    // The virtual IP fails over to the other machine.
    two.run("ip addr del 10.30.0.100/32 dev eth1")?;
    one.run("ip addr add 10.30.0.100/32 dev eth1")?;
    prints(&mut two, &ping("10.30.0.100"), "up-0")?;

    drop(two);
    done("vm reboot two --wait")?;
    let mut two = lan.console("two", "two")?;
    prints(&mut two, DHCP, "got 10.30.0.6/")?;
    prints(&mut two, &ping("10.30.0.100"), "up-0")?;

    lan.delete_vms(&["one", "two"])?;
    done("network delete pods")?;
    lan.nothing_is_left(&before)
}
