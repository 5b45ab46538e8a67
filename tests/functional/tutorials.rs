//! Runs the second and the third tutorial verbatim. `first_start.rs` runs the first.
//!
//! Covers: hearth::cluster, hearth::vm::import, hearth-proxy::floating, kindling-server, plasmavmc-image,
//! flashdns-server

use std::fs;

use anyhow::{Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Platform, Requirement, wait};

use super::manual::ManualPage;

const DIG: Requirement = Requirement::Program("dig", "bind9-dnsutils");
/// An unused address on the link of [`Machines`].
const FLOATING_ADDRESS: &str = "10.90.0.100";

#[test]
fn three_machines_survive_the_loss_of_one() -> Result<()> {
    if test_env::requires_full("the tutorial for three machines") {
        return Ok(());
    }
    let tutorial = ManualPage::open("docs/tutorials/three-machines.md")?;
    Machines::scenario(3, &[DIG], |machines| {
        machines.share_kvm_verdict()?;
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        let first_address = ("FIRST", first.address.as_str());

        tutorial.run("1. Start the first machine", first, &[first_address])?;
        for machine in [second, third] {
            let token = tutorial.run("2. Create a join token", first, &[])?.stdout;
            let variables = [first_address, ("TOKEN", token.trim())];
            tutorial.run("3. Join the other machines", machine, &variables)?;
        }
        tutorial
            .command("4. Sign in on the second machine", second, &[])?
            .stdin(first.password()? + "\n")
            .ok()?
            .expect_text(&["node01", "node02", "node03"])?;
        let floating_address = [("FLOATING", FLOATING_ADDRESS)];
        for machine in [first, second, third] {
            tutorial.run("5. Give the cluster one address", machine, &floating_address)?;
        }
        wait_until_healthy(&tutorial, second)?;

        tutorial.run("7. Stop the first machine", first, &[])?;
        second.wait_for_failover()?;
        let created = tutorial.run("8. Check that the cluster still works", second, &[])?;
        let address = created.stdout.lines().last().unwrap_or_default();
        ensure!(address.starts_with("10."), "the VM's name is unknown: {created}");

        tutorial.run("9. Bring the machine back", first, &[])?;
        wait_until_healthy(&tutorial, second)?;
        tutorial.finish()
    })
}

fn wait_until_healthy(tutorial: &ManualPage, machine: &Machine) -> Result<()> {
    wait::until_ok("the cluster is healthy", 300, || {
        let status = tutorial.run("6. Wait until the data is replicated", machine, &[])?;
        status.expect_text(&["Healthy: no problems found"]).map(drop)
    })
}

/// The configuration of the VM that the tutorial moves, as Proxmox writes it.
const PROXMOX_VM: &str = "\
name: shop
cores: 1
memory: 256
balloon: 128
ostype: l26
boot: order=virtio0
virtio0: local:100/vm-100-disk-0.qcow2
net0: virtio=BC:24:11:5A:10:64,bridge=vmbr0,firewall=1
smbios1: uuid=7b10d7af-b932-4c66-b2c3-3996152ec465
";

const ZONE_FILE: &str = "\
$TTL 3600
@     SOA   ns1 hostmaster 2027010101 7200 900 1209600 300
      NS    ns1
      MX    10 mail
ns1   A     192.0.2.53
mail  A     192.0.2.25
www   A     192.0.2.80
";

#[test]
fn a_proxmox_vm_and_a_zone_move_in() -> Result<()> {
    let tutorial = ManualPage::open("docs/tutorials/moving-in.md")?;
    Platform::light_scenario(&[DIG], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        // These are the files that the reader has copied from the old servers.
        let directory = platform.sandbox().path();
        fs::write(directory.join("100.conf"), PROXMOX_VM)?;
        fs::copy(platform.image(), directory.join("vm-100-disk-0.qcow2"))?;
        fs::write(directory.join("db.example.com"), ZONE_FILE)?;

        let steps = [
            ("2. Preview the import", "not kept: `balloon: 128`"),
            ("3. Import the VM", "imported the VM `shop`"),
            ("4. Start it", "bc:24:11:5a:10:64"),
            ("5. Preview the zone", "would create the zone `example.com`"),
            ("6. Import the zone", "created the zone `example.com`"),
        ];
        for (heading, expected) in steps {
            tutorial.run(heading, platform, &[])?.expect_text(&[expected])?;
        }
        let answers = tutorial.run("7. Check the answers", platform, &[])?;
        answers.expect_text(&["192.0.2.80", "2027010101"])?;
        tutorial.finish()
    })
}
