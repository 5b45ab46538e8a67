//! A machine with blank disks boots from the network, is discovered, approved and installed, boots from its
//! disk, and joins the cluster.
//!
//! Covers: kindling-installer, kindling-server::metal, kindling-client, hearth::metal

use anyhow::{Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::metal::{self, Firmware, MetalMachine};
use hearth_tests::{Cmd, metal_image, program, root, send_signal, tiny_image};
use nix::sys::signal::Signal;

#[test]
fn a_blank_machine_becomes_a_node() -> Result<()> {
    if test_env::requires_full("installing an emulated machine") {
        return Ok(());
    }
    // Build the image first, because that downloads packages and the sandbox has no external network.
    let files = metal_image()?;
    Machines::scenario(1, &[metal::NEEDS_DNSMASQ], |machines| {
        let first = machines.get(1)?;
        metal::start_netboot_cluster(first, &files, metal::DHCP_RANGE_ARGS)?;
        let machine_number = 7;
        let cpus = 2;
        let mut blank_machine = MetalMachine::new(machines, machine_number, Firmware::Bios, cpus)?;
        // The disks' serial numbers. The system is installed on `DISK7`, and `OTHER` must stay untouched.
        blank_machine.power_on(&["OTHER", "DISK7"])?;
        check_installation(machines, first, &blank_machine)
    })
}

/// `first` is the cluster's only node so far.
fn check_installation(machines: &Machines, first: &Machine, metal: &MetalMachine) -> Result<()> {
    let mac = &metal.mac;
    metal.wait_for_console_text("waiting for `hearth metal approve")?;
    let discovered = metal.inventory_record(first)?;
    ensure!(discovered["state"] == "discovered", "{discovered}");
    ensure!(
        discovered["facts"]["disks"].as_array().map(Vec::len) == Some(2),
        "{discovered}"
    );

    check_invalid_approvals(first, metal)?;

    // The installation survives a crash of Kindling, the provisioning service.
    first.hearth_ok(&format!(
        "metal approve {mac} --as node07 --disk DISK7 --roles control-plane,compute"
    ))?;
    metal.wait_for_console_text("format begun")?;
    send_signal(first.pid("kindling")?, Signal::SIGKILL);
    metal.wait_for_console_text("finish done")?;
    ensure!(
        metal.is_untouched("OTHER")?,
        "the disk that was not approved was written to"
    );

    // The machine boots from its disk and joins.
    metal.wait_for_console_text("hearth: node07 runs")?;
    metal.wait_until("the node is ready", || {
        Ok(first.hearth_ok("-o json node show node07")?.json()?["state"] == "ready")
    })?;
    let joined = metal.inventory_record(first)?;
    ensure!(joined["state"] == "joined", "{joined}");
    ensure!(joined["last"]["step"] == "finish", "{joined}");
    first
        .hearth_ok(&format!("metal watch {mac}"))?
        .expect_text(&["finish done", "joined"])?;

    // A machine cannot be wiped while it is a node.
    first
        .hearth_output(&format!("metal wipe {mac}"))?
        .expect_text(&["hearth node remove node07"])?;
    check_token_is_not_stored(machines)
}

/// Invalid approvals write nothing.
fn check_invalid_approvals(first: &Machine, metal: &MetalMachine) -> Result<()> {
    let mac = &metal.mac;
    let without_disk = first
        .hearth(&format!("metal approve {mac} --as node07"))
        .expect_failure()?;
    without_disk.expect_text(&["several disks", "DISK7", "OTHER", "--disk"])?;
    let unknown_disk = first.hearth(&format!("metal approve {mac} --as node07 --disk DISK8"));
    unknown_disk.expect_failure()?.expect_text(&["no disk `DISK8`"])?;
    let taken_name = first.hearth(&format!("metal approve {mac} --as node01 --disk DISK7"));
    taken_name
        .expect_failure()?
        .expect_text(&["in the cluster already"])?;
    ensure!(
        metal.is_untouched("DISK7")?,
        "the disk was written to before the approval"
    );
    Ok(())
}

/// Checks that no join token appears in the first machine's logs and files, or on the new machine's console.
fn check_token_is_not_stored(machines: &Machines) -> Result<()> {
    // A token starts with the node's name and a secret of 22 characters. The disks (`*.raw`) are not
    // searched.
    let grep_output = Cmd::new("grep")
        .words("--recursive --text --only-matching --extended-regexp --devices=skip --exclude=*.raw -e")
        .arg("node07\\.[A-Za-z0-9_-]{22}\\.")
        .arg(machines.path())
        .run()?;
    ensure!(
        grep_output.stdout.is_empty(),
        "the token is stored in {}",
        grep_output.stdout
    );
    Ok(())
}

#[test]
fn the_readmes_commands_work_on_the_installed_system() -> Result<()> {
    if test_env::requires_full("a bare-metal system with all host programs") {
        return Ok(());
    }

    // Build the system that bare-metal machines get. Avoid /tmp, because Hearth refuses to store backups
    // there.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    Cmd::new(root().join("images/metal/build.sh"))
        .words("--kernel cloud --fast --tiny-image")
        .arg(tiny_image()?)
        .arg(program("hearth")?.with_file_name(""))
        .arg(directory.path())
        .timeout_s(900)
        .ok()?;

    // Unpack that system into a container, and run the README's commands there.
    let scripts = root().join("tests/functional");
    Cmd::new("unshare")
        .words("--net --mount --pid --fork --kill-child")
        .arg(scripts.join("metal-container.sh"))
        .arg("system.tar.gz")
        .arg(scripts.join("readme.sh"))
        .dir(directory.path())
        .timeout_s(1800)
        .ok()
        .map(drop)
}
