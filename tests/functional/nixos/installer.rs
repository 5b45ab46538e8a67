//! Runs `nix/netboot/install.sh` with the real Nix and a stand-in system. The programs that would write to a
//! disk are stubs.
//!
//! Covers: nix/netboot/

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, root};

use super::{find_files, skip_without_nix};

/// Stub for the programs that the installer calls. It logs each call to `$HOME/calls`, except for these:
///
/// - `hearth-kindling greet` reports that there is no provisioning server, so the inventory alone decides.
/// - `wipefs --no-act` reports a partition table.
/// - `wipefs --all` fails if the kernel command line contains `write-protected`.
/// - `blockdev` reports a read-only or a small disk if the kernel command line contains `read-only` or `small`.
/// - `lsblk` lists the disk `right`.
const STUB_SCRIPT: &str = r#"#!/bin/sh
program=$(basename "$0")
has() { grep -q "$1" "$HOME/command-line"; }
case "$program $1" in
'hearth-kindling greet')
    echo alone ;;
'wipefs --no-act')
    echo dos ;;
'wipefs --all')
    if has write-protected; then
        echo 'cannot wipe'
        exit 1
    fi
    echo "$program $*" >>"$HOME/calls" ;;
'blockdev --getro')
    if has read-only; then echo 1; else echo 0; fi ;;
'blockdev --getsize64')
    if has small; then echo $((1 << 30)); else echo $((2 << 30)); fi ;;
'lsblk --noheadings')
    echo "$HOME/disks/right" ;;
*)
    echo "$program $*" >>"$HOME/calls" ;;
esac
"#;
/// How the stubs log the calls that write to the disk.
const WIPE_CALL: &str = "wipefs --all";
const PARTITION_CALL: &str = "partition \n";
/// The only file of the stand-in system.
const KERNEL: &str = "a kernel";

/// What the installer finds on the machine that it runs on.
#[derive(Clone, Copy)]
pub(super) struct FakeMachine<'a> {
    mac: &'a str,
    /// The serial number of the only disk, which always holds data.
    disk_serial: &'a str,
    /// The path that exists below the machine's `/sys/firmware`.
    firmware: &'a str,
    kernel_command_line: &'a str,
}

/// The only machine in the installer's inventory, booted with this kernel command line.
pub(super) fn node02(kernel_command_line: &str) -> FakeMachine<'_> {
    FakeMachine {
        mac: "52:54:00:90:00:02",
        disk_serial: "right",
        firmware: "efi/efivars/BootOrder",
        kernel_command_line,
    }
}

/// An installer whose inventory has node02, with a system that needs UEFI.
pub(super) struct Installer {
    dir: PathBuf,
}

impl Installer {
    pub(super) fn build(dir: &Path) -> Result<Self> {
        let installer = Self { dir: dir.to_owned() };
        let netboot = installer.netboot();
        fs::create_dir_all(&netboot)?;
        fs::write(netboot.join("bzImage"), "")?;
        fs::write(netboot.join("initrd"), "")?;
        let script = "#!ipxe\nkernel bzImage init=/init initrd=initrd hearth.script=${filename} ${cmdline}\n";
        fs::write(netboot.join("netboot.ipxe"), script)?;

        fs::create_dir(dir.join("files"))?;
        fs::write(dir.join("files/kernel"), KERNEL)?;
        Cmd::new("bash")
            .arg(root().join("tests/functional/nixos/publish-system.sh"))
            .arg(dir.join("files"))
            .arg(dir.join("system"))
            .arg(netboot.join("cache"))
            .env("HOME", dir)
            .ok()?;
        fs::write(dir.join("system/firmware"), "uefi")?;
        write_program(&dir.join("system/partition"), STUB_SCRIPT)?;

        fs::create_dir(dir.join("bin"))?;
        for program in [
            "blockdev",
            "hearth-kindling",
            "lsblk",
            "nixos-install",
            "systemctl",
            "udevadm",
            "umount",
            "wipefs",
        ] {
            write_program(&dir.join("bin").join(program), STUB_SCRIPT)?;
        }
        let digest_script = fs::read_to_string(root().join("nix/netboot/closure-digest.sh"))?;
        write_program(&dir.join("bin/hearth-closure-digest"), &digest_script)?;
        fs::write(dir.join("nix.conf"), "build-users-group =\n")?;
        Ok(installer)
    }

    /// Returns the stand-in for the result of `nix build ./nix#netboot`.
    pub(super) fn netboot(&self) -> PathBuf {
        self.dir.join("netboot")
    }

    fn home(&self) -> PathBuf {
        self.dir.join("machine")
    }

    /// Runs the installer with `bash`. Returns the output and the logged calls.
    fn run(&self, bash: Cmd, machine: FakeMachine<'_>) -> Result<(Output, String)> {
        let home = self.home();
        let _ = fs::remove_dir_all(&home);
        for subdir in [
            "net/eth0",
            "disks",
            "target",
            &format!("firmware/{}", machine.firmware),
        ] {
            fs::create_dir_all(home.join(subdir))?;
        }
        fs::write(home.join("calls"), "")?;
        fs::write(home.join("net/eth0/address"), format!("{}\n", machine.mac))?;
        fs::write(home.join("command-line"), machine.kernel_command_line)?;
        let listed = node02("");
        let system = self.dir.join("system");
        let inventory = format!(
            "{} node02 {} {}\n",
            listed.mac,
            listed.disk_serial,
            system.display()
        );
        fs::write(home.join("machines"), inventory)?;
        // No driver has this device number, so the file looks like a disk but cannot be written to.
        Cmd::new("mknod")
            .arg(home.join("disks").join(machine.disk_serial))
            .words("b 250 250")
            .ok()?;

        let path = format!("{}:{}", self.dir.join("bin").display(), std::env::var("PATH")?);
        let output = bash
            .arg(root().join("nix/netboot/install.sh"))
            .env("PATH", path)
            .env("HOME", &home)
            .env("NIX_CONF_DIR", &self.dir)
            .env("no_proxy", "*")
            .env("HEARTH_MACHINES", home.join("machines"))
            .env("HEARTH_COMMAND_LINE", home.join("command-line"))
            .env("HEARTH_DISKS", home.join("disks"))
            .env("HEARTH_EFI", home.join("firmware/efi"))
            .env("HEARTH_KINDLING_STATE", home.join("state"))
            .env("HEARTH_NET", home.join("net"))
            .env("HEARTH_TARGET", home.join("target"))
            .run()?;
        Ok((output, fs::read_to_string(home.join("calls"))?))
    }

    /// Checks that the installer fails with `message` before it writes to the disk.
    pub(super) fn check_refuses(&self, bash: Cmd, machine: FakeMachine<'_>, message: &str) -> Result<()> {
        let (output, calls) = self.run(bash, machine)?;
        output.expect_text(&[message])?;
        let has_written = calls.contains(WIPE_CALL) || calls.contains(PARTITION_CALL);
        ensure!(output.code != Some(0) && !has_written, "{output}\n{calls}");
        Ok(())
    }

    /// Checks that every step runs in order, and that the system's dependency arrives too.
    pub(super) fn check_installs(&self, bash: Cmd, machine: FakeMachine<'_>) -> Result<()> {
        let (output, calls) = self.run(bash, machine)?;
        let order = [
            WIPE_CALL,
            PARTITION_CALL,
            "nixos-install",
            "hearth-kindling token",
            "umount",
            "systemctl reboot",
        ];
        let positions: Vec<_> = order.iter().map(|call| calls.find(call)).collect();
        ensure!(
            positions.is_sorted() && positions.iter().all(Option::is_some),
            "{output}\n{calls}"
        );
        let read_installed =
            |path: &str| fs::read_to_string(format!("{}/target{path}", self.home().display()));
        let dependency = read_installed(&fs::read_to_string(self.dir.join("system/toplevel"))?)?;
        ensure!(read_installed(&format!("{dependency}/kernel"))? == KERNEL);
        Ok(())
    }
}

fn write_program(path: &Path, script: &str) -> Result<()> {
    fs::write(path, script)?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

/// Returns the description and the archive of the system's dependency in a binary cache.
pub(super) fn dependency_files(cache: &Path) -> Result<(PathBuf, PathBuf)> {
    for narinfo in find_files(cache, "narinfo")? {
        let text = fs::read_to_string(&narinfo)?;
        if text
            .lines()
            .any(|line| line.starts_with("StorePath: ") && line.ends_with("-files"))
        {
            let url = text.lines().find_map(|line| line.strip_prefix("URL: "));
            return Ok((narinfo, cache.join(url.context("no URL")?)));
        }
    }
    anyhow::bail!("the cache lacks the system's dependency")
}

#[test]
fn the_installer_writes_only_to_the_right_disk_of_a_machine_that_can_boot() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    if !nix::unistd::Uid::effective().is_root() {
        test_env::unsupported("needs root, to make device files");
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let installer = Installer::build(dir.path())?;
    let bash = || Cmd::new("bash");
    let cache = format!("hearth.cache=file://{}/cache", installer.netboot().display());
    let may_wipe = format!("{cache} hearth.wipe=node02");
    let ready = node02(&may_wipe);

    for (machine, message) in [
        (
            FakeMachine {
                mac: "52:54:00:90:00:99",
                ..ready
            },
            "in the inventory",
        ),
        (
            FakeMachine {
                disk_serial: "other",
                ..ready
            },
            "available disks: other",
        ),
        (
            FakeMachine {
                firmware: "acpi",
                ..ready
            },
            "booted with BIOS, but the system of node02 needs UEFI",
        ),
        (
            FakeMachine {
                firmware: "efi/efivars",
                ..ready
            },
            "no EFI variables",
        ),
        (
            node02("hearth.wipe=node02 hearth.script=boot.ipxe"),
            "Add hearth.cache=URL",
        ),
        // The disk holds data, and no wipe is allowed.
        (node02(&cache), "is not empty"),
        (node02(&format!("{cache} hearth.wipe=node01")), "is not empty"),
        (node02(&format!("{may_wipe} write-protected")), "cannot wipe"),
        (node02(&format!("{may_wipe} read-only")), "is read-only"),
        (node02(&format!("{may_wipe} small")), "has 1024 MiB"),
    ] {
        installer.check_refuses(bash(), machine, message)?;
    }
    installer.check_installs(bash(), ready)
}
