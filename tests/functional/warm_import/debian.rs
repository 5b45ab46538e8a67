//! Imports a Debian that boots from two disks and keeps writing, and checks it after the cutover.
//!
//! Covers: plasmavmc-image, plasmavmc-agent::transfer, plasmavmc-vms::vm::import, hearth::vm::import

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, cloud_image, root, wait};

use super::{Fixture, UUID};

const NEEDS: &[Requirement] = &[
    Requirement::Program("virt-install", "virtinst"),
    Requirement::Program("virsh", "libvirt-clients"),
    Requirement::Program("grub-mkimage", "grub-pc-bin"),
];
/// The PCI slot and the MAC address of each NIC. The guest names a NIC after its slot.
const NICS: [(u8, &str); 2] = [(3, "52:54:00:12:34:56"), (9, "52:54:00:12:34:57")];
const BOOT_LIMIT_S: u64 = 600;

/// Writes libvirt's domain XML to `web.xml`. libvirt's test driver needs no daemon, but runs no guest.
fn define_domain(fixture: Fixture<'_>) -> Result<()> {
    let nics = NICS.map(|(slot, mac)| {
        format!(
            "--network bridge=br0,mac={mac},model=virtio,address.type=pci,address.bus=0,address.slot={slot}"
        )
    });
    fixture.sh(&format!(
        "/usr/bin/python3 $(command -v virt-install) --connect test:///default --name web --uuid {UUID} \
            --vcpus 1 --memory 512 --import --osinfo debian11 {} \
            --disk $PWD/root.qcow2,bus=virtio,driver.type=qcow2,boot.order=1 \
            --disk $PWD/boot.raw,bus=virtio,driver.type=raw,boot.order=2 --print-xml >new.xml",
        nics.join(" ")
    ))?;
    fixture
        .sh("virsh -q -c test:///default 'define new.xml; dumpxml web' >web.xml")
        .map(drop)
}

/// Returns the command that runs the domain. Its monitor is on stdin.
fn source_command() -> Cmd {
    let mut qemu = Cmd::new("qemu-system-x86_64")
        .words("-machine pc -m 512 -nodefaults -display none -serial file:serial -monitor stdio")
        .words("-drive id=a,if=none,format=qcow2,file=root.qcow2 -device virtio-blk-pci,drive=a,addr=5,bootindex=1")
        .words("-drive id=b,if=none,format=raw,file=boot.raw -device virtio-blk-pci,drive=b,addr=6,bootindex=2");
    for (slot, mac) in NICS {
        qemu = qemu.words(&format!("-device virtio-net-pci,mac={mac},addr={slot}"));
    }
    qemu
}

/// Returns the number of the last record that the source has synced to both disks.
fn last_record(fixture: Fixture<'_>) -> Result<u64> {
    let serial = fs::read(fixture.0.sandbox().path().join("serial")).unwrap_or_default();
    let serial = String::from_utf8_lossy(&serial);
    let numbers = serial
        .split("synced<")
        .filter_map(|rest| rest.split_once('>')?.0.parse().ok());
    Ok(numbers.max().unwrap_or(0))
}

fn wait_for_more_records(fixture: Fixture<'_>) -> Result<()> {
    let before = last_record(fixture)?;
    wait::until_true("the source writes", BOOT_LIMIT_S, || {
        Ok(last_record(fixture)? > before + 10)
    })
}

#[test]
fn a_writing_debian_with_boot_on_its_second_disk_is_imported_warm() -> Result<()> {
    if test_env::requires_full("importing a running Debian") {
        return Ok(());
    }
    let image = cloud_image("bookworm")?;
    Platform::scenario(NEEDS, |platform| {
        let fixture = Fixture(platform);
        let script = root().join("tests/functional/warm_import/debian.sh");
        fixture.sh(&format!("{} {}", script.display(), image.display()))?;
        define_domain(fixture)?;
        let mut source = fixture.spawn(source_command())?;
        platform.up("--no-first-vm --nodes 1")?;

        wait_for_more_records(fixture)?;
        let first_bytes = fixture.import("web.xml --sync --network br0=shared")?;
        wait_for_more_records(fixture)?;
        let second_bytes = fixture.import("web.xml --sync")?;
        wait_for_more_records(fixture)?;
        source.send_line("system_powerdown")?;
        wait::until_true("the source is off", BOOT_LIMIT_S, || {
            Ok(source.0.try_wait()?.is_some())
        })?;
        let cutover_bytes = fixture.import("web.xml --cutover")?;
        println!("sent {first_bytes}, {second_bytes} and {cutover_bytes} bytes");
        ensure!(second_bytes.max(cutover_bytes) < first_bytes / 10);

        let records = last_record(fixture)?;
        fixture
            .hearth("vm start web --wait-for guest --timeout 600")
            .ok()?;
        check_guest(fixture, records).context("the imported guest")
    })
}

fn check_guest(fixture: Fixture<'_>, records: u64) -> Result<()> {
    let run = |script: &str| fixture.hearth("vm exec web -- sh -ec").arg(script).ok();
    wait::until_ok(
        "the guest has mounted /boot and has an address",
        BOOT_LIMIT_S,
        || {
            run("findmnt /boot; ip route show default")?
                .expect_text(&["/dev/vdb", "dev ens3"])
                .map(drop)
        },
    )?;
    for (slot, mac) in NICS {
        run(&format!("cat /sys/class/net/ens{slot}/address"))?.expect_text(&[mac])?;
    }
    run("cat /sys/class/dmi/id/product_uuid")?.expect_text(&[UUID])?;
    for file in ["/var/records", "/boot/records"] {
        run(&format!(
            "seq {records} >/run/expected; head -n {records} {file} | cmp - /run/expected"
        ))?;
    }
    Ok(())
}
