//! Tests secondary NICs across machines: a virtual IP and a pod range must work after a live migration and a
//! reboot.
//!
//! The VMs `one` (10.30.0.5) and `two` (10.30.0.6) each have an `eth1` in the network `pods`. Either may hold
//! the virtual IP 10.30.0.100. The pod range 10.244.2.0/24 is routed to `two`, as a Kubernetes node's would
//! be.

use anyhow::{Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::lan::Lan;

use crate::functional::networking::nics::{DHCP_COMMAND, PING_REPLIED, ping_command};
use crate::functional::networking::wait_for_output;

pub(super) fn step(lan: &Lan<'_>) -> Result<()> {
    let initial_host_networks = lan.host_networks()?;
    let cli = |words: &str| lan.control.hearth_ok(words).map(drop);

    // `one` is created with its second NIC, and `two` gets its own while it runs.
    cli("network create pods --subnet 10.30.0.0/24 --secondary-range 10.244.0.0/16")?;
    lan.create_vm("one", 1, "--nic pods,address=10.30.0.5,allow-address=10.30.0.100")?;
    lan.create_vm("two", 2, "")?;
    let mut first_guest = lan.console("one", "one")?;
    let mut second_guest = lan.console("two", "two")?;
    cli(
        "vm nic add two --network pods --address 10.30.0.6 --allow-address 10.30.0.100 --allow-address 10.244.2.0/24 \
         --egress-limit 50Mbit --wait",
    )?;
    wait_for_output(&mut first_guest, DHCP_COMMAND, "got 10.30.0.5/")?;
    wait_for_output(&mut second_guest, DHCP_COMMAND, "got 10.30.0.6/")?;

    // `two` takes a pod's address and the virtual IP.
    first_guest.run("ip route add 10.244.2.0/24 via 10.30.0.6")?;
    second_guest.run("ip addr add 10.244.2.7/32 dev lo; ip addr add 10.30.0.100/32 dev eth1")?;
    let ping_all = |first_guest: &mut Console| {
        for address in ["10.30.0.6", "10.30.0.100", "10.244.2.7"] {
            wait_for_output(first_guest, &ping_command(address), PING_REPLIED)?;
        }
        anyhow::Ok(())
    };
    ping_all(&mut first_guest)?;

    // The addresses and the egress limit follow `two` to another node.
    drop(second_guest);
    cli("vm migrate two --to node03 --wait")?;
    // Do not log in again: the guest's shell is still open, and the new node's console history has no login
    // prompt.
    let mut second_guest = Console::open(lan.control.hearth("vm console two"))?;
    wait_for_output(&mut second_guest, "ip address show eth1", "10.30.0.6/")?;
    ping_all(&mut first_guest)?;
    let queues = lan.machines.get(3)?.run("tc").arg("qdisc").ok()?;
    ensure!(queues.stdout.contains("rate 50Mbit"), "{}", queues.stdout);

    // The virtual IP fails over to the other machine.
    second_guest.run("ip addr del 10.30.0.100/32 dev eth1")?;
    first_guest.run("ip addr add 10.30.0.100/32 dev eth1")?;
    wait_for_output(&mut second_guest, &ping_command("10.30.0.100"), PING_REPLIED)?;

    // The added NIC is still there after a reboot.
    drop(second_guest);
    cli("vm reboot two --wait")?;
    let mut second_guest = lan.console("two", "two")?;
    wait_for_output(&mut second_guest, DHCP_COMMAND, "got 10.30.0.6/")?;
    wait_for_output(&mut second_guest, &ping_command("10.30.0.100"), PING_REPLIED)?;

    lan.delete_vms(&["one", "two"])?;
    cli("network delete pods")?;
    lan.wait_for_network_cleanup(&initial_host_networks)
}
