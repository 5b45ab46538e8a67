//! Tests the installer on typical server disks, controllers and networks, with Debian's full kernel.
//!
//! The system is mirrored on the disks `NVME` and `SAS`, and the data on `DATA1` and `DATA2`. `OLDER` holds
//! an unrelated installation that must stay untouched, and `SPARE` later replaces `NVME`.
//!
//! Disks are named by their serial numbers. `first` runs the cluster that installs `metal`, the emulated
//! machine.
//!
//! Covers: kindling-installer

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::metal::{self, Controller, Firmware, MetalMachine};
use hearth_tests::{Cmd, Output, Requirement, metal_image_for_servers, root, wait};

const DISK_BYTES: u64 = 4 << 30;
/// The address of the installed machine.
pub(super) const ADDRESS: &str = "10.90.0.77";
/// The MAC address of the machine's second network card, which is bonded with the first.
const SECOND_MAC: &str = "52:54:00:00:01:07";
/// Serial numbers of the disks that start with data on them.
const USED_DISKS: [&str; 4] = ["OLDER", "SAS", "DATA1", "DATA2"];
/// Every disk except `SPARE`. `MetalMachine::power_on` boots from the last disk of its list.
const INITIAL_DISKS: [&str; 5] = ["OLDER", "DATA1", "DATA2", "SAS", "NVME"];
pub(super) const NEEDS: [Requirement; 3] = [
    metal::NEEDS_DNSMASQ,
    Requirement::Program("ssh", "openssh-client"),
    Requirement::Program("python3", "python3"),
];

fn script_path(name: &str) -> PathBuf {
    root().join("tests/functional/server_hardware").join(name)
}

/// A root shell on the installed machine.
pub(super) struct Ssh<'a> {
    pub(super) from: &'a Machine,
    pub(super) key: &'a Path,
}

impl Ssh<'_> {
    pub(super) fn command(&self, script_line: &str) -> Cmd {
        let ssh = self.from.run("ssh").arg("-i").arg(self.key);
        ssh.words("-F none -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null")
            .words("-o ConnectTimeout=30 -o LogLevel=error -l root")
            .arg(ADDRESS)
            .arg(format!(
                "export PATH=/sbin:/usr/sbin:/bin:/usr/bin; {script_line}"
            ))
            .timeout_s(300)
    }

    /// Repeats a command until it succeeds.
    fn retry(&self, script_line: &str) -> Result<Output> {
        wait::until(script_line, 300, || self.command(script_line).ok().map(Some))
    }
}

/// A running `switch.py`, connected to the machines' network. Its two trunk ports carry only VLAN 7, and it
/// serves NTP at 10.90.0.254.
struct Switch(Child);

impl Switch {
    fn start() -> Result<Self> {
        for args in [
            "tuntap add dev trunk mode tap",
            "link set trunk master lan up",
            "address add 10.90.0.254/24 dev lan",
        ] {
            Cmd::new("ip").words(args).ok()?;
        }
        let mut python = Cmd::new("python3").arg(script_path("switch.py")).into_command();
        Ok(Self(python.stdin(Stdio::null()).spawn()?))
    }

    /// Returns QEMU's arguments, with a leading space, for a network card on `port` (1 or 2) of the switch.
    /// The switch listens on UDP port 7000, and sends to 7001 and 7002.
    fn nic_args(port: u8, mac: &str) -> String {
        format!(
            " -netdev socket,id=port{port},udp=127.0.0.1:7000,localaddr=127.0.0.1:700{port} \
             -device virtio-net-pci,netdev=port{port},mac={mac},romfile="
        )
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Creates disk files with an older installation and with real LVM and RAID signatures, and one blank disk.
fn create_used_disks(directory: &Path) -> Result<()> {
    fs::File::create(directory.join("BLANK"))?.set_len(DISK_BYTES)?;
    let mut devices = vec![];
    for name in USED_DISKS {
        let file = directory.join(name);
        fs::File::create(&file)?.set_len(DISK_BYTES)?;
        devices.push(format!(
            "-drive file={},format=raw,if=none,id={name},discard=unmap -device virtio-blk-pci,drive={name}",
            file.display()
        ));
    }
    // The script runs in a helper guest, which sees the four disks as vdb to vde.
    let guest = Cmd::new(root().join("images/run-in-guest.sh"))
        .env("HEARTH_GUEST_DEVICES", devices.join(" "))
        .arg(script_path("used-disks.sh"))
        .words("/dev/vdb /dev/vdc /dev/vdd /dev/vde");
    guest
        .timeout_s(900)
        .ok()?
        .expect_text(&["ok: the disks are used"])
        .map(drop)
}

fn ensure_identical(actual: &Path, expected: &Path) -> Result<()> {
    let compare = Cmd::new("qemu-img").words("compare -f raw -F raw");
    compare.arg(actual).arg(expected).timeout_s(600).ok().map(drop)
}

/// Searches the disk through `tar --sparse`, which skips the holes of the file.
fn holds_a_private_key(disk: &Path) -> Result<bool> {
    let search = Cmd::new("sh")
        .arg("-c")
        .arg("tar --sparse -cPf - \"$0\" | grep -q -a -F -e '-----END PRIVATE KEY-----'")
        .arg(disk);
    Ok(search.timeout_s(600).run()?.code == Some(0))
}

/// Covers all cases on one machine, because each emulated installation takes minutes. The two halves of the
/// mirror are booted with different firmware. `SAS` needs a BIOS, because the emulated UEFI cannot boot from
/// its MegaRAID controller. `NVME` needs UEFI, because a BIOS cannot boot from its 4 KiB sectors.
#[test]
fn a_mirror_of_4kn_nvme_and_megaraid_with_data_disks_on_a_bonded_vlan() -> Result<()> {
    if test_env::requires_full("an installation with the full kernel") {
        return Ok(());
    }
    let (image_files, key) = metal_image_for_servers()?;
    let temp_dir = tempfile::tempdir()?;
    let original_disks = temp_dir.path();
    create_used_disks(original_disks)?;
    Machines::scenario(1, &NEEDS, |machines| {
        let first = machines.get(1)?;
        metal::start_netboot_cluster(first, &image_files, metal::DHCP_RANGE_ARGS)?;
        let _switch = Switch::start()?;
        let machine_number = 7;
        let cpus = 1;
        let mut metal = MetalMachine::new(machines, machine_number, Firmware::Bios, cpus)?;
        metal.controllers = vec![("NVME", Controller::Nvme4Kn), ("SAS", Controller::MegaRaid)];

        // The machine works on copies, so that its disks can be compared with the originals later.
        let copy_disk = |original: &str, serial: &str| {
            Cmd::new("cp")
                .arg(original_disks.join(original))
                .arg(metal.disk(serial)?)
                .ok()
        };
        for serial in USED_DISKS {
            copy_disk(serial, serial)?;
        }
        for serial in ["NVME", "SPARE"] {
            copy_disk("BLANK", serial)?;
        }

        let ssh = Ssh {
            from: first,
            key: &key,
        };
        let mac = metal.mac.clone();
        discover_and_approve(first, &mut metal, &mac)?;
        install(first, &mut metal, &mac)?;
        check_installed_layout(&ssh, &mut metal)?;
        check_link_and_data_disk_failures(&ssh)?;

        // Leave a file for `check_degraded_boots` to find on each half of the system mirror.
        ssh.retry("hearth down && echo mirrored >/marker && sync")?;
        metal.cut_power();
        check_degraded_boots(&ssh, &mut metal)?;

        check_wipe(first, &mut metal, original_disks)
    })
}

/// A wipe erases the installation's four disks, and spares the unrelated one.
fn check_wipe(first: &Machine, metal: &mut MetalMachine, original_disks: &Path) -> Result<()> {
    ensure!(holds_a_private_key(&metal.disk("DATA1")?)?, "no key to erase");
    first.hearth_ok("node remove node07 --force")?;
    first.hearth_ok(&format!("metal wipe {}", metal.mac))?;
    metal.netboot = true;
    metal.devices = String::new();
    metal.power_on(&INITIAL_DISKS)?;
    metal.wait_for_console_text("erase done")?;
    metal.cut_power();
    for name in ["NVME", "SAS", "DATA1", "DATA2"] {
        ensure_identical(&metal.disk(name)?, &original_disks.join("BLANK"))?;
    }
    ensure_identical(&metal.disk("OLDER")?, &original_disks.join("OLDER"))
}

/// Boots the machine from the network once, so that it reports its hardware, and approves its installation.
fn discover_and_approve(first: &Machine, metal: &mut MetalMachine, mac: &str) -> Result<()> {
    metal.devices = Switch::nic_args(2, SECOND_MAC);
    metal.power_on(&INITIAL_DISKS)?;
    metal.wait_for_console_text("booting from the local disk")?;
    metal.cut_power();
    let inventory_record = metal.inventory_record(first)?;

    // Looks up an identifier, such as the WWID, of the disk that the kernel calls `name`.
    let disk_identifier = |name: &str, kind: &str| {
        let mut disks = inventory_record["devices"]["disks"]
            .as_array()
            .into_iter()
            .flatten();
        let matching = disks.find(|disk| disk["name"] == name);
        matching.and_then(|disk| disk[kind].as_str()).unwrap_or("none")
    };
    // Name the two system disks by WWID and by path, instead of by serial number.
    let system_disks = format!(
        "--disk {} --mirror {}",
        disk_identifier("nvme0n1", "wwid"),
        disk_identifier("sda", "path")
    );
    let data_disks = "--data-disk DATA1 --data-disk DATA2";
    let network = format!("--bond {SECOND_MAC} --bond-mode active-backup --vlan 7 --address {ADDRESS}/24");
    let approve = format!(
        "metal approve {mac} --as node07 --roles compute {system_disks} {data_disks} {network} \
         --ntp 10.90.0.254 --console ttyS1,115200"
    );

    // The disks hold data, so the approval needs `--wipe`.
    first
        .hearth(&approve)
        .expect_failure()?
        .expect_text(&["is not empty", "--wipe"])?;
    let approved = first.hearth_ok(&format!("{approve} --wipe"))?;
    approved.expect_text(&["mirror", "DATA1, DATA2 (raid1)", "active-backup"])?;
    Ok(())
}

/// Boots the approved machine from the network, which installs the system.
fn install(first: &Machine, metal: &mut MetalMachine, mac: &str) -> Result<()> {
    metal.firmware = Firmware::UefiWithNvram;
    metal.power_on(&INITIAL_DISKS)?;
    metal.wait_until("the installation ends", || {
        let console = metal.console();
        Ok(console.contains("Restarting system") || console.contains("FAILED"))
    })?;
    metal.cut_power();
    let log = first.hearth_ok(&format!("-o json metal log {mac}"))?;
    ensure!(metal.inventory_record(first)?["state"] == "installed", "{log}");
    // Each half of the mirror gets a boot entry.
    ensure!(
        log.stdout.matches("added the UEFI boot entry").count() == 2,
        "{log}"
    );
    Ok(())
}

/// Boots the installed system, checks its layout, and leaves it running. Both cards are now on trunk ports,
/// the console is the second serial port, and the clock is years behind.
fn check_installed_layout(ssh: &Ssh<'_>, metal: &mut MetalMachine) -> Result<()> {
    metal.netboot = false;
    // `-serial null` takes the first serial port.
    metal.devices = format!(
        "-serial null -rtc base=2020-01-01{}{}",
        Switch::nic_args(1, &metal.mac),
        Switch::nic_args(2, SECOND_MAC)
    );
    metal.power_on(&INITIAL_DISKS)?;
    metal.wait_for_console_text("hearth: node07 runs")?;
    let state = ssh.retry("cat /proc/mdstat /proc/mounts; ip address; chronyc -n sources")?;
    state.expect_text(&[
        "/dev/md0 / ",
        "/dev/md1 /var/lib/hearth ",
        "bond0.7",
        // chrony marks the server that it follows with `^*`.
        "^* 10.90.0.254",
    ])?;
    // There are exactly two mirrors, system and data. `[UU]` in mdstat means that both halves are up.
    ensure!(state.stdout.matches("[UU]").count() == 2, "{state}");
    ensure!(state.stdout.matches(" : active").count() == 2, "{state}");
    Ok(())
}

/// Fails the bond's active link and the data disk `DATA2`, which the kernel calls vdc. The machine must stay
/// reachable, and report the failed disk.
fn check_link_and_data_disk_failures(ssh: &Ssh<'_>) -> Result<()> {
    ssh.command("ip link set $(cat /sys/class/net/bond0/bonding/active_slave) down")
        .ok()?;
    ssh.retry("sync && mdadm /dev/md1 --fail /dev/vdc1")?;
    ssh.retry("hearth doctor 2>&1 | grep '/dev/md1 lacks 1 of its disks'")?;
    Ok(())
}

/// Checks that each half of the system mirror boots alone, and that a spare disk can replace the lost half.
fn check_degraded_boots(ssh: &Ssh<'_>, metal: &mut MetalMachine) -> Result<()> {
    let boot_degraded = |metal: &mut MetalMachine, disks: &[&str]| {
        metal.power_on(disks)?;
        metal.wait_for_console_text("/dev/md0 is degraded")?;
        metal.wait_for_console_text("hearth: node07 at")?;
        ssh.retry("cat /marker")?.expect_text(&["mirrored"]).map(drop)
    };

    // Boot from the NVMe half of the mirror alone, without the data disks.
    metal.devices = format!("-serial null{}", Switch::nic_args(1, &metal.mac));
    boot_degraded(metal, &["OLDER", "NVME"])?;
    metal.wait_for_console_text("waiting for the data disks")?;

    // Boot from the other half, rebuild the mirror onto a spare disk, and boot from that.
    metal.firmware = Firmware::Bios;
    metal.devices = format!("-serial null{}", Switch::nic_args(2, SECOND_MAC));
    boot_degraded(metal, &["SPARE", "OLDER", "SAS"])?;

    // Only the blank disk is accepted as a replacement.
    let sas_device = "/dev/sda";
    let spare_device = "/dev/vda";
    let older_device = "/dev/vdb";
    for (device, message) in [(sas_device, "in use"), (older_device, "not empty")] {
        let replace = ssh.command(&format!("hearth-replace-disk {device}"));
        replace.expect_failure()?.expect_text(&[message])?;
    }
    ssh.command(&format!("hearth-replace-disk {spare_device}")).ok()?;
    let rebuilt = ssh.command("mdadm --wait /dev/md0; sync; cat /proc/mdstat");
    rebuilt.timeout_s(1800).ok()?.expect_text(&["[UU]"])?;
    boot_degraded(metal, &["SPARE"])?;
    metal.cut_power();
    Ok(())
}

#[test]
fn the_iso_installs_a_first_node_that_serves_the_installer() -> Result<()> {
    if test_env::requires_full("an installation from the ISO image") {
        return Ok(());
    }
    let (image_files, key) = metal_image_for_servers()?;
    let iso = format!(
        "-drive if=none,id=iso,format=raw,readonly=on,file={}",
        image_files.join("hearth.iso").display()
    );
    Machines::scenario(1, &NEEDS, |machines| {
        // Under UEFI, check only that the ISO boots. The installation runs under BIOS.
        let machine_number = 7;
        let cpus = 1;
        let mut metal = MetalMachine::new(machines, machine_number, Firmware::UefiWithNvram, cpus)?;
        metal.netboot = false;
        metal.devices = format!("{iso} -device ide-cd,drive=iso,bootindex=0");
        metal.power_on(&[])?;
        metal.wait_for_console_text("hearth-iso#")?;

        // Install from the ISO's shell. A disk that does not exist is refused. Without `netboot` the machine
        // has no network card, so add one that has no boot ROM.
        let card = format!(
            "-netdev tap,id=lan,ifname=metal7,script=no,downscript=no -device virtio-net-pci,netdev=lan,mac={},romfile=",
            metal.mac
        );
        metal.firmware = Firmware::Bios;
        metal.devices = format!("{card} {iso} -device ide-cd,drive=iso,bootindex=0");
        metal.power_on(&["DISK"])?;
        metal.wait_for_console_text("hearth-iso#")?;
        let install = format!("hearth-install --name alpha --address {ADDRESS}/24 --ntp 127.0.0.1 --disk");
        metal.type_line(&format!("{install} TYPO"))?;
        metal.wait_for_console_text("available disks: DISK")?;
        ensure!(
            metal.is_untouched("DISK")?,
            "a refused installation wrote to the disk"
        );
        metal.type_line(&format!("{install} DISK"))?;
        metal.wait_for_console_text("alpha is installed")?;

        // Boot without the ISO. The new node can then install further machines over the network.
        metal.devices = card;
        metal.power_on(&["DISK"])?;
        metal.wait_for_console_text("hearth: alpha runs")?;
        let client = machines.get(1)?;
        let ssh = Ssh {
            from: client,
            key: &key,
        };
        ssh.retry("hearth node list")?.expect_text(&["alpha"])?;
        ssh.command("hearth metal publish /usr/share/hearth/metal").ok()?;
        ssh.command(&format!(
            "hearth metal dhcp --serve --interface eth0 {}",
            metal::DHCP_RANGE_ARGS
        ))
        .ok()?;
        let download_script = client.run("curl").words(&format!(
            "--silent --fail --noproxy * http://{ADDRESS}:8446/boot.ipxe"
        ));
        download_script.ok()?.expect_text(&["#!ipxe"]).map(drop)
    })
}
