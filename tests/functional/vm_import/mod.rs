//! Tests that VMs defined with libvirt's tools can be imported, boot with their original identity, and can be
//! exported again.
//!
//! Covers: plasmavmc-image, plasmavmc-agent::transfer, plasmavmc-vms::vm::import, plasmavmc-vms::vm::export,
//! hearth::vm::import, hearth::vm::export, hearth::vm::transfer, hearth::vm::hardware

mod pci_addresses;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, cloud_image, root, tiny_image, wait};
use serde_json::json;

const NEEDS: &[Requirement] = &[
    Requirement::Program("virt-install", "virtinst"),
    Requirement::Program("virsh", "libvirt-clients"),
];
// The identity that the VM has in libvirt, and must keep.
const MAC: &str = "52:54:00:12:34:56";
const UUID: &str = "7b10d7af-b932-4c66-b2c3-3996152ec465";
const BOOT_LIMIT_S: u64 = 600;

/// Runs `hearth` and shell scripts in the sandbox's directory, which holds the disks and the domain XML.
struct ImportFixture<'a> {
    platform: &'a Platform,
}

impl ImportFixture<'_> {
    fn directory(&self) -> &Path {
        self.platform.sandbox().path()
    }

    fn hearth(&self, words: &str) -> Cmd {
        self.platform
            .hearth(words)
            .dir(self.directory())
            .env("TMPDIR", self.directory())
            .timeout_s(BOOT_LIMIT_S)
    }

    fn sh(&self, script: &str) -> Result<()> {
        Cmd::new("sh")
            .arg("-ec")
            .arg(script)
            .dir(self.directory())
            .env("HOME", self.directory())
            .timeout_s(BOOT_LIMIT_S)
            .ok()
            .map(drop)
    }

    /// Writes libvirt's domain XML for the VM `web` to `web.xml`. `options` are passed to `virt-install`.
    /// libvirt's test driver needs no daemon, and completes the XML with defaults as a real host would.
    fn write_domain_xml(&self, options: &str) -> Result<()> {
        // virt-install only prints the XML. It runs with the system's Python, which has libvirt's bindings.
        self.sh(&format!(
            "/usr/bin/python3 $(command -v virt-install) --connect test:///default \
                --name web --uuid {UUID} --vcpus 1 --import --osinfo debian11 \
                --network bridge=br0,mac={MAC},model=virtio {options} --print-xml >new.xml"
        ))?;
        // The test driver forgets a domain when `virsh` exits, so one command both defines and dumps it.
        self.sh("virsh -q -c test:///default 'define new.xml; dumpxml web' >web.xml")
    }

    fn wait_for_guest_output(&self, script: &str, expected: &[&str]) -> Result<()> {
        wait::until_ok(script, BOOT_LIMIT_S, || {
            self.hearth("vm exec web -- sh -ec")
                .arg(script)
                .ok()?
                .expect_text(expected)
                .map(drop)
        })
    }

    /// Starts the VM and checks that the guest has its original MAC address and UUID.
    fn check_boots_with_identity(&self) -> Result<()> {
        self.hearth("vm start web --wait-for guest --timeout 600").ok()?;
        self.wait_for_guest_output(
            "ip route | grep default; cat /sys/class/net/*/address /sys/class/dmi/id/product_uuid",
            &[MAC, UUID],
        )
    }

    fn check_no_leftovers(&self) -> Result<()> {
        for list in ["vm list", "volume list", "trash list"] {
            ensure!(self.platform.json(list)? == json!([]), "`{list}` is not empty");
        }
        // The import has no temporary directory left.
        self.sh("! ls -d hearth-import-*")
    }
}

#[test]
fn a_vm_is_imported_boots_migrates_and_is_exported() -> Result<()> {
    let image = tiny_image()?;
    Platform::scenario(NEEDS, |platform| {
        platform.up("--no-first-vm --nodes 2")?;
        let fixture = ImportFixture { platform };
        create_source_files(&fixture, &image)?;
        fixture.write_domain_xml(
            "--memory 128 --sound ich9 --controller scsi,model=virtio-scsi \
             --disk $PWD/root.qcow2,bus=virtio,driver.type=qcow2 \
             --disk $PWD/scsi.qcow2,bus=scsi,serial=data1,driver.type=qcow2 \
             --disk $PWD/sata.raw,bus=sata,driver.type=raw",
        )?;

        check_dry_run_and_failed_imports(&fixture)?;

        // Import the VM. The third entry of `--volume-bus` is for a volume that is attached later.
        fixture
            .hearth("vm import web.xml --network br0=shared --volume-class shared")
            .ok()?;
        fixture
            .hearth("vm update web --user-data config.ign --volume-bus scsi,sata,scsi --wait")
            .ok()?;
        fixture.check_boots_with_identity()?;

        check_guest_sees_ignition_and_scsi_disk(&fixture)?;
        check_hot_plug_and_migration(&fixture).context("SCSI hot-plug and migration")?;
        check_export(&fixture).context("the export")
    })
}

/// Creates the VM's three disks, a damaged disk and an Ignition configuration.
fn create_source_files(fixture: &ImportFixture<'_>, image: &Path) -> Result<()> {
    // The root disk is an overlay on the test image.
    fixture.sh(&format!(
        "qemu-img create -f qcow2 -F qcow2 -b {} root.qcow2",
        image.display()
    ))?;

    // The first line of each data disk names its bus.
    for bus in ["scsi", "sata"] {
        fixture.sh(&format!("echo on-{bus} >{bus}.raw; truncate -s 2M {bus}.raw"))?;
    }
    fixture.sh("qemu-img convert -O qcow2 scsi.raw scsi.qcow2")?;

    // The damaged disk lacks its last 512 bytes.
    fixture.sh("head -c -512 scsi.qcow2 >cut.qcow2")?;

    // The configuration is 34 bytes of JSON, followed by 40000 spaces.
    fixture.sh(r#"printf '{"ignition": {"version": "3.4.0"}}%40000s' '' >config.ign"#)
}

fn check_guest_sees_ignition_and_scsi_disk(fixture: &ImportFixture<'_>) -> Result<()> {
    // QEMU offers `config.ign` under two names, so `wc` counts its 40034 bytes twice.
    fixture.wait_for_guest_output(
        "modprobe qemu_fw_cfg; wc -c /sys/firmware/qemu_fw_cfg/by_name/opt/*/config/raw",
        &["80068 total"],
    )?;
    // Print the SCSI disk's first line and its serial number, which is in the VPD page 0x80.
    fixture.wait_for_guest_output(
        "modprobe sd_mod; head -n 1 /dev/sda; strings /sys/block/sda/device/vpd_pg80",
        &["on-scsi", "data1"],
    )
}

/// Neither a dry run nor a failed import leaves anything behind.
fn check_dry_run_and_failed_imports(fixture: &ImportFixture<'_>) -> Result<()> {
    // The report lists the sound card that is dropped, the volumes' buses and the MAC address.
    fixture
        .hearth("vm import web.xml --dry-run")
        .ok()?
        .expect_text(&["not kept: <sound>", "scsi,sata", MAC])?;
    fixture
        .hearth("vm import web.xml --disk sda=cut.qcow2")
        .expect_failure()?
        .expect_text(&["cut.qcow2`", "truncated"])?;
    // The VM has no NIC in `br1`. The error lists the NIC that it has.
    fixture
        .hearth("vm import web.xml --network br1=shared")
        .expect_failure()?
        .expect_text(&["net0 in `br0`"])?;
    fixture.check_no_leftovers()?;
    Ok(())
}

/// Attaches a second SCSI disk, and uses both SCSI disks after a migration. Leaves the line `written` at the
/// start of the imported SCSI disk.
fn check_hot_plug_and_migration(fixture: &ImportFixture<'_>) -> Result<()> {
    fixture
        .hearth("volume create extra --size 1MiB --class shared --wait")
        .ok()?;
    fixture.hearth("volume attach extra web --wait").ok()?;
    // The guest reports the new disk's 1 MiB in sectors of 512 bytes.
    fixture.wait_for_guest_output("cat /sys/block/sdb/size", &["2048"])?;

    fixture.hearth("vm migrate web --wait").ok()?;
    // Write to the imported disk and read the new one. The commands only have to succeed.
    let any_output = &[];
    fixture.wait_for_guest_output(
        "echo written | dd of=/dev/sda conv=fsync; dd if=/dev/sdb of=/dev/null iflag=direct bs=64k",
        any_output,
    )?;
    fixture.hearth("volume detach extra --wait").ok().map(drop)
}

/// Exports `web` as an OVA, and imports that again as `copy` with VMware's device models.
fn check_export(fixture: &ImportFixture<'_>) -> Result<()> {
    fixture.hearth("vm export web").ok()?;
    // The manifest's checksums must be right, and the third disk must still equal the imported SATA disk.
    fixture.sh("tar -xf web.ova; sha256sum -c web.mf; qemu-img compare sata.raw web-disk3.vmdk")?;

    // The copy cannot keep the UUID, because `web` still has it. The import warns of that.
    fixture
        .hearth("vm import web.ova --name copy --nic-model vmxnet3 --disk-bus pvscsi")
        .ok()?
        .expect_text(&["a VM of this cluster has that UUID"])?;
    fixture.hearth("vm start copy --wait-for running").ok()?;
    // The second disk is the SCSI disk that `check_hot_plug_and_migration` has written to.
    fixture.hearth("volume download copy-disk2 copy.raw").ok()?;
    fixture.sh("[ $(head -n 1 copy.raw) = written ]")?;

    check_detach_keeps_other_volumes_bus(fixture)
}

/// The VM `copy` has two volumes. After the first is detached, the second must still be on its own bus.
fn check_detach_keeps_other_volumes_bus(fixture: &ImportFixture<'_>) -> Result<()> {
    fixture.hearth("vm stop copy --force --wait").ok()?;
    fixture
        .hearth("vm update copy --volume-bus pvscsi,sata --wait")
        .ok()?;
    fixture.hearth("volume detach copy-disk2 --wait").ok()?;
    let buses = &fixture.platform.json("vm show copy")?["settings"]["volume_buses"];
    ensure!(*buses == json!(["sata"]), "the other volume has moved: {buses}");
    Ok(())
}

pub(super) fn check_split_and_preallocated_disk_import(platform: &Platform) -> Result<()> {
    let fixture = ImportFixture { platform };
    // Create a VMDK that is split into 2 GiB files, and write data across the first boundary.
    fixture.sh("qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse split.vmdk 3G")?;
    fixture.sh("qemu-io -c 'write 2047M 2M' split.vmdk")?;
    fixture.sh("qemu-img create -f qcow2 -o preallocation=metadata,cluster_size=2M large.qcow2 100G")?;

    fixture.hearth("image import split.vmdk").ok()?;
    fixture
        .hearth("image import large.qcow2")
        .ok()?
        .expect_text(&["100 GiB"])?;

    // The split disk's contents arrive intact. It can also be uploaded directly into a volume.
    fixture.hearth("volume create data --image split --wait").ok()?;
    fixture.hearth("volume download data data.raw").ok()?;
    fixture.sh("qemu-img compare split.vmdk data.raw")?;
    fixture.hearth("volume upload data split.vmdk").ok().map(drop)
}

#[test]
fn a_uefi_debian_boots_with_its_mac_address_and_mounts() -> Result<()> {
    if test_env::requires_full("importing an installed Debian") {
        return Ok(());
    }
    let image = cloud_image("bookworm")?;
    Platform::scenario(NEEDS, |platform| {
        let fixture = ImportFixture { platform };
        // The script makes the cloud image look like an installed system. That system boots only through an
        // entry in the UEFI variables (`vars.fd`), finds `data.raw` by its serial number, and configures its
        // NIC by MAC address.
        fixture.sh(&format!(
            "{} {} {MAC}",
            root().join("tests/functional/vm_import/debian.sh").display(),
            image.display()
        ))?;
        fixture.write_domain_xml(
            "--xml ./devices/interface/address/@type=pci --xml ./devices/interface/address/@slot=0x03 \
             --memory 512 --controller scsi,model=virtio-scsi \
             --disk $PWD/root.qcow2,bus=scsi,driver.type=qcow2 \
             --disk $PWD/data.raw,bus=virtio,serial=data1,driver.type=raw \
             --boot loader=/usr/share/OVMF/OVMF_CODE_4M.fd,loader.readonly=yes,loader.type=pflash,nvram=$PWD/vars.fd",
)?;

        platform.up("--no-first-vm --nodes 1")?;
        fixture.hearth("vm import web.xml").ok()?;
        fixture.check_boots_with_identity()?;
        // `/srv/file` is on the data disk, and contains `kept`.
        fixture.wait_for_guest_output(
            "test -d /sys/firmware/efi; cat /srv/file /proc/mounts; ls /sys/class/net",
            &["kept", "ens3", "/dev/sda2 / ext4", "/dev/vda /srv ext4"],
        )
    })
}
