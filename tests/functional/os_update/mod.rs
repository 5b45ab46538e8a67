//! Tests OS updates of bare-metal nodes.
//!
//! A node has two slots for system images. An update is unpacked into the spare slot and booted once, as a
//! trial. If the trial does not become healthy, the node falls back to the previous image.
//!
//! `control` runs the control plane. `metal` is the emulated machine node07, which is updated and runs the VM
//! `web`.
//!
//! Covers: kindling-server::release, hearth::upgrade, hearth::metal::os, hearth::os_image, hearth::node::maintenance

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::metal::{self, Firmware, MetalMachine};
use hearth_tests::{Cmd, idle_image, metal_image_for_updates, root};
use serde_json::Value;

use super::server_hardware::{ADDRESS, NEEDS, Ssh};

/// Written to the VM's disk before the updates, and read back after them.
const MARKER_BYTE: u8 = 7;
/// The root disk of `web`, as a shell pattern on node07.
const ROOT_DISK: &str = "/var/lib/hearth/agent-node07/vms/*/disk.qcow2";

#[test]
fn slots_and_boot_entries_are_managed_in_a_simulated_root() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let script = Cmd::new("bash").arg(root().join("tests/functional/os_update/slots.sh"));
    script
        .arg(root().join("images/metal/hearth-os"))
        .dir(directory.path())
        .timeout_s(300)
        .ok()
        .map(drop)
}

#[test]
fn a_node_falls_back_from_a_power_cut_and_a_broken_image_and_keeps_its_vm() -> Result<()> {
    if test_env::requires_full("updating an emulated machine") {
        return Ok(());
    }
    let (image_files, ssh_key) = metal_image_for_updates()?;
    let guest_image = idle_image()?;
    // If this is set, the node is installed from that earlier release's image.
    let earlier_release_image = std::env::var_os("HEARTH_OLD_METAL_IMAGE").map(PathBuf::from);
    let started_at = Instant::now();
    let log_progress = |milestone: &str| println!("{milestone} after {:.0?}", started_at.elapsed());
    Machines::scenario(1, &NEEDS, |machines| {
        let control = machines.get(1)?;
        let ssh = Ssh {
            from: control,
            key: &ssh_key,
        };
        machines.share_kvm_verdict()?;
        let initial_image = earlier_release_image.as_ref().unwrap_or(&image_files);
        metal::start_netboot_cluster(control, initial_image, metal::DHCP_RANGE_ARGS)?;
        let machine_number = 7;
        let cpus = 1;
        let mut metal = MetalMachine::new(machines, machine_number, Firmware::Bios, cpus)?;
        install(control, &mut metal)?;
        start_vm_and_write_markers(&ssh, &guest_image)?;
        if earlier_release_image.is_none() {
            // This release installs the system read-only, apart from the root file system.
            ssh.command("cat /proc/mounts")
                .ok()?
                .expect_text(&["/dev/vda3 /usr ext4 ro", "/dev/vda2 / "])?;
        } else {
            // The node has the earlier release's programs, so upgrade them first.
            control
                .hearth("cluster upgrade")
                .arg(hearth_tests::program("hearthd")?)
                .timeout_s(900)
                .ok()?;
        }
        log_progress("installed");

        let [first_update, second_update, broken_update] =
            build_update_images(&image_files, machines.path())?;
        let installed_version = running_image(control)?;

        // An update needs a signature, and permission to restart the VM.
        check_unsigned_image_is_refused(control, &first_update)?;
        sign_images(control, &[&first_update, &second_update, &broken_update])?;
        check_vm_restart_needs_permission(control, &first_update)?;
        log_progress("staged");

        cut_power_during_trial_boot(control, &mut metal, &first_update)?;
        ensure!(running_image(control)? == installed_version);
        log_progress("fell back from a power cut");

        // An update succeeds.
        reboot_with_uefi(&ssh, &mut metal)?;
        update_to(control, &first_update).ok()?;
        let first_update_version = running_image(control)?;
        ensure!(first_update_version != installed_version);
        metal_os(control, "show node07")
            .ok()?
            .expect_text(&["qemu-system-x86 1:7.2", "linux-image-6.1"])?;
        log_progress("updated");

        // The node falls back from an image that cannot boot.
        update_to(control, &broken_update)
            .expect_failure()?
            .expect_text(&["fell back", "did not boot"])?;
        ensure!(running_image(control)? == first_update_version);
        ensure!(metal.console().contains("Kernel panic"));
        log_progress("fell back from a broken image");

        // The markers from `start_vm_and_write_markers` have survived. `read -P` fails unless the disk holds
        // that byte.
        metal.wait_until("the VM runs", || {
            Ok(control.hearth_ok("-o json vm show web")?.json()?["state"] == "running")
        })?;
        let check_markers =
            format!("qemu-io -r -U -c 'read -P {MARKER_BYTE} 64k 64k' {ROOT_DISK} && cat /etc/own /own");
        ssh.command(&check_markers).ok()?;
        log_progress("kept its VM");

        // A second update can be rolled back to the first.
        update_to(control, &second_update).ok()?;
        ensure!(running_image(control)? != first_update_version);
        metal_os(control, "rollback --restart-vms").ok()?;
        ensure!(running_image(control)? == first_update_version);
        log_progress("rolled back");
        ssh.command(&check_markers).ok().map(drop)
    })
}

fn check_unsigned_image_is_refused(control: &Machine, image: &Path) -> Result<()> {
    update_to(control, image)
        .expect_failure()?
        .expect_text(&["not a signed"])?;
    Ok(())
}

fn sign_images(control: &Machine, images: &[&Path]) -> Result<()> {
    for image in images {
        metal_os(control, "sign --key")
            .arg(control.data().join("pki/metal.key"))
            .arg(image)
            .ok()?;
    }
    Ok(())
}

fn check_vm_restart_needs_permission(control: &Machine, image: &Path) -> Result<()> {
    metal_os(control, "update")
        .arg(image)
        .expect_failure()?
        .expect_text(&["--restart-vms"])?;
    Ok(())
}

/// Updates to `image`, and cuts the power as soon as the trial has booted. The update must report a fallback.
fn cut_power_during_trial_boot(control: &Machine, metal: &mut MetalMachine, image: &Path) -> Result<()> {
    std::thread::scope(|scope| {
        // The node prints this line once per boot.
        let boot_count = |metal: &MetalMachine| metal.console().matches("hearth: node07 at").count();
        let boots_before = boot_count(metal);
        let update_thread = scope.spawn(|| update_to(control, image).expect_failure());
        metal.wait_until("the trial has booted", || Ok(boot_count(metal) > boots_before))?;
        // `power_on` first cuts the power of a running machine.
        metal.power_on(&["DISK"])?;

        let update_result = update_thread.join().ok().context("the thread panicked")?;
        update_result?.expect_text(&["fell back", "lost power"]).map(drop)
    })?;
    Ok(())
}

/// Switches to UEFI, so that the remaining steps test the other boot loader.
fn reboot_with_uefi(ssh: &Ssh<'_>, metal: &mut MetalMachine) -> Result<()> {
    ssh.command("hearth down && sync").ok()?;
    metal.firmware = Firmware::UefiWithNvram;
    metal.power_on(&["DISK"])?;
    metal.wait_for_console_text("hearth: node07 runs")?;
    Ok(())
}

fn metal_os(control: &Machine, words: &str) -> Cmd {
    control.hearth("metal os").words(words).timeout_s(2400)
}

fn update_to(control: &Machine, image: &Path) -> Cmd {
    metal_os(control, "update --restart-vms").arg(image)
}

fn running_image(control: &Machine) -> Result<Value> {
    Ok(metal_os(control, "show node07 -o json").ok()?.json()?["running"].clone())
}

/// Installs node07 over the network, and boots it from its own disk.
fn install(control: &Machine, metal: &mut MetalMachine) -> Result<()> {
    fs::File::create(metal.disk("DISK")?)?.set_len(20 << 30)?;
    metal.power_on(&["DISK"])?;
    metal.wait_for_console_text("waiting for `hearth metal approve")?;
    control.hearth_ok(&format!(
        "metal approve {} --as node07 --roles compute --address {ADDRESS}/24",
        metal.mac
    ))?;
    metal.wait_for_console_text("Restarting system")?;

    // From now on, boot from the disk. Turning `netboot` off removes the network card, so add one that has no
    // boot ROM.
    metal.netboot = false;
    metal.devices = format!(
        "-netdev tap,id=lan,ifname=metal7,script=no,downscript=no -device virtio-net-pci,netdev=lan,mac={},romfile=",
        metal.mac
    );
    metal.power_on(&["DISK"])?;
    metal.wait_for_console_text("hearth: node07 runs")?;
    // Older releases print that line before the node's agent has registered, so also wait for the agent.
    metal.wait_until("the node is ready", || {
        let nodes = control.hearth_ok("-o json node list")?.json()?;
        // The list holds node01 and then node07.
        Ok(nodes[1]["state"] == "ready")
    })
}

/// Starts the VM `web` on node07, and writes the markers that must survive every update.
fn start_vm_and_write_markers(ssh: &Ssh<'_>, guest_image: &Path) -> Result<()> {
    let control = ssh.from;

    // Cordon node01, so that the VM lands on node07 and has no other node to move to.
    control.hearth("image import --name idle").arg(guest_image).ok()?;
    for words in [
        "node cordon node01",
        "vm create web --image idle --memory 64MiB --wait",
        "vm stop web --force --wait",
    ] {
        control.hearth_ok(words)?;
    }

    // Write a marker to the stopped VM's disk, and create two files in the node's own file system.
    ssh.command(&format!(
        "qemu-io -c 'write -P {MARKER_BYTE} 64k 64k' {ROOT_DISK} && touch /etc/own /own"
    ))
    .ok()?;
    control.hearth_ok("vm start web --wait").map(drop)
}

/// Builds three update images in `directory`. `good` and `later` are copies of the installed system with
/// different checksums. `broken` has no init program.
fn build_update_images(image_files: &Path, directory: &Path) -> Result<[PathBuf; 3]> {
    // `$0` is the directory of the installed image. The broken image has only the files that a node looks for
    // before it accepts an image, and they are empty.
    let script = r#"cp -r "$0" good
        cp -r good later
        mkdir broken
        cp good/kernel good/initrd broken
        mkdir empty
        cd empty
        mkdir -p bin etc lib lib64 sbin usr/bin
        touch sbin/hearth-os usr/bin/qemu-system-x86_64
        tar -czf ../broken/system.tar.gz ."#;
    Cmd::new("sh")
        .arg("-ec")
        .arg(script)
        .arg(image_files)
        .dir(directory)
        .ok()?;
    // Change the timestamp in the gzip header, so that each copy counts as a different image.
    let timestamp_offset = 4;
    for (name, time) in [("good", 1), ("later", 2)] {
        fs::File::options()
            .write(true)
            .open(directory.join(name).join("system.tar.gz"))?
            .write_all_at(&[time], timestamp_offset)?;
    }
    Ok(["good", "later", "broken"].map(|name| directory.join(name)))
}
