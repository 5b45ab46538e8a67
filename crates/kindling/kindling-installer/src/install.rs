//! The work on a disk, step by step. A step is reported before it begins and after it has ended, and what was not reported
//! does not begin.

use std::fs::{self, OpenOptions};
use std::future::Future;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use hearth_service::pki::write_private;
use kindling_client::KindlingClient;
use kindling_client::manifest::{INITRD, KERNEL, SYSTEM};
use kindling_client::metal::{Claim, Order, Outcome, Report, Step};

use crate::disk;
use crate::fetch;
use crate::host::{Found, Host};
use crate::talk::patiently;

/// Boot code and boot manager, which the image has.
const BOOT_CODE: &str = "/usr/share/hearth/gptmbr.bin";
const BOOT_MANAGER: &str = "/usr/share/hearth/systemd-bootx64.efi";
/// Bytes of boot code that fit before the partition table.
const MAX_BOOT_CODE: usize = 440;
/// What the image's DHCP client has got: the address becomes the node's own.
const NETWORK: &str = "/run/network";
/// How long the kernel may take to show new partitions.
const DEVICE_LIMIT: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(100);
/// A partition to start from, for BIOS and UEFI, and one for the rest.
const PARTITIONS: &str = "label: gpt\n\
    name=hearth-boot, size=512MiB, type=C12A7328-F81F-11D2-BA4B-00A0C93EC93B, attrs=LegacyBIOSBootable\n\
    name=hearth, type=4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709\n";

/// Who installs, where, and whom it tells.
pub(crate) struct Installer<'a> {
    pub(crate) host: &'a Host,
    pub(crate) kindling: &'a KindlingClient,
    /// `ADDRESS:PORT` of Kindling, where the machine will join.
    pub(crate) at: &'a str,
    pub(crate) claim: Claim,
    /// A folder in memory.
    pub(crate) memory: &'a Path,
}

/// Where the new system is put together.
struct Target {
    root: PathBuf,
    boot: PathBuf,
}

impl Installer<'_> {
    /// Everything, from the signed manifest to a disk that starts.
    pub(crate) async fn install(&self, order: &Order) -> Result<()> {
        self.step(Step::Verify, async {
            Ok(((), fetch::everything(self.kindling, order, self.memory).await?))
        })
        .await?;
        let device = self
            .step(Step::Disk, async {
                let found = chosen(self.host.disks(), order)?;
                let log = format!(
                    "{} ({}, {} bytes)",
                    order.disk, found.disk.name, found.disk.size_bytes
                );
                Ok((found.device, log))
            })
            .await?;
        let target = Target {
            root: self.memory.join("root"),
            boot: self.memory.join("root/boot"),
        };
        // Of an attempt that failed.
        target.release();
        self.step(Step::Partition, async {
            disk::erase(&device)?;
            disk::remember(&device, &self.claim.secret)?;
            Ok(((), partition(&device)?))
        })
        .await?;
        let (boot, root) = (partition_device(&device, 1), partition_device(&device, 2));
        let id = fs::read_to_string("/proc/sys/kernel/random/uuid")
            .context("cannot generate a file system UUID")?;
        let id = id.trim();
        self.step(Step::Format, async { Ok(((), format_both(&boot, &root, id)?)) })
            .await?;
        self.step(Step::Copy, async {
            fs::create_dir_all(&target.root)?;
            run("mount", &["-t", "ext4", &text(&root), &text(&target.root)], "")?;
            let system = text(&self.memory.join(SYSTEM));
            Ok(((), run("tar", &["-xzf", &system, "-C", &text(&target.root)], "")?))
        })
        .await?;
        self.step(Step::Configure, async {
            self.configure(&target.root, order).await?;
            Ok(((), String::new()))
        })
        .await?;
        self.step(Step::Boot, async {
            fs::create_dir_all(&target.boot)?;
            run("mount", &["-t", "vfat", &text(&boot), &text(&target.boot)], "")?;
            let arguments = format!("hearth.root=UUID={id} {}", order.kernel_args);
            Ok(((), self.make_bootable(&target.boot, &device, arguments.trim())?))
        })
        .await?;
        self.step(Step::Finish, async {
            run("umount", &[&text(&target.boot)], "")?;
            run("umount", &[&text(&target.root)], "")?;
            run("sync", &[], "")?;
            Ok(((), String::new()))
        })
        .await?;
        // Not before Kindling knows: cut off until then, the machine must be known again.
        disk::forget(&device).context("cannot remove the installer's secret from the disk")
    }

    /// Erases a disk that an earlier installation has written to.
    pub(crate) async fn erase(&self, serial: &str) -> Result<()> {
        self.step(Step::Erase, async {
            let found = with_serial(self.host.disks(), serial)?;
            disk::zero(&found.device).context("cannot zero the disk")?;
            Ok(((), format!("zeroed all {} bytes", found.disk.size_bytes)))
        })
        .await
    }

    /// Reports a step, does it, and reports what became of it.
    async fn step<T>(&self, step: Step, work: impl Future<Output = Result<(T, String)>>) -> Result<T> {
        self.report(step, Outcome::Begun, String::new()).await?;
        match work.await {
            Ok((value, log)) => {
                self.report(step, Outcome::Done, log).await?;
                Ok(value)
            }
            Err(error) => {
                self.report(step, Outcome::Failed, format!("{error:#}")).await?;
                Err(error).with_context(|| format!("the step `{step}` failed"))
            }
        }
    }

    async fn report(&self, step: Step, outcome: Outcome, log: String) -> Result<()> {
        println!("hearth: {step} {outcome}");
        let report = Report {
            claim: self.claim.clone(),
            step,
            outcome,
            log,
        };
        Ok(patiently(async || self.kindling.report(&report).await).await?)
    }

    /// Writes who the machine is. The token comes last, into a file that only root reads.
    async fn configure(&self, root: &Path, order: &Order) -> Result<()> {
        let folder = root.join("etc/hearth");
        fs::create_dir_all(&folder)?;
        fs::write(root.join("etc/hostname"), format!("{}\n", order.node))?;
        let machine = format!(
            "NODE={}\nMAC={}\nKINDLING={}\n",
            order.node,
            self.claim.machine.with_colons(),
            self.at
        );
        fs::write(folder.join("machine"), machine)?;
        fs::copy(NETWORK, folder.join("network")).with_context(|| format!("cannot copy `{NETWORK}`"))?;
        let made = patiently(async || self.kindling.claim_token(&self.claim).await).await?;
        write_private(&folder.join("token"), made.token.as_bytes())?;
        Ok(())
    }

    /// For BIOS: extlinux, and code in the disk's first sector. For UEFI: systemd-boot, where every firmware looks.
    fn make_bootable(&self, boot: &Path, device: &Path, arguments: &str) -> Result<String> {
        for name in [KERNEL, INITRD] {
            fs::copy(self.memory.join(name), boot.join(name))
                .with_context(|| format!("cannot copy `{name}`"))?;
        }
        let bios = format!(
            "DEFAULT hearth\nPROMPT 0\nTIMEOUT 0\nLABEL hearth\n  KERNEL /{KERNEL}\n  INITRD /{INITRD}\n  APPEND {arguments}\n"
        );
        fs::write(boot.join("syslinux.cfg"), bios)?;
        fs::create_dir_all(boot.join("EFI/BOOT"))?;
        fs::create_dir_all(boot.join("loader/entries"))?;
        fs::copy(BOOT_MANAGER, boot.join("EFI/BOOT/BOOTX64.EFI"))
            .with_context(|| format!("cannot copy `{BOOT_MANAGER}`"))?;
        fs::write(boot.join("loader/loader.conf"), "timeout 0\n")?;
        let uefi = format!("title Hearth\nlinux /{KERNEL}\ninitrd /{INITRD}\noptions {arguments}\n");
        fs::write(boot.join("loader/entries/hearth.conf"), uefi)?;
        let mut log = run("extlinux", &["--install", &text(boot)], "")?;
        let code = fs::read(BOOT_CODE).with_context(|| format!("cannot read `{BOOT_CODE}`"))?;
        ensure!(code.len() <= MAX_BOOT_CODE, "the boot code is too long");
        let mut disk = OpenOptions::new().write(true).open(device)?;
        disk.write_all(&code)?;
        disk.sync_all()?;
        if self.host.is_uefi() {
            // Most firmware boots the disk without an entry, and some cannot store one.
            let added = run("add-boot-entry", &[&text(device)], "");
            log = format!(
                "{log}\n{}",
                added.unwrap_or_else(|error| format!("warning: {error:#}"))
            );
        }
        Ok(log)
    }
}

impl Target {
    /// Unmounts what is mounted there, if anything is.
    fn release(&self) {
        for path in [&self.boot, &self.root] {
            let _ = run("umount", &[&text(path)], "");
        }
    }
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

fn with_serial(disks: Vec<Found>, serial: &str) -> Result<Found> {
    let there: Vec<String> = disks
        .iter()
        .map(|found| format!("`{}` ({})", found.disk.serial, found.disk.name))
        .collect();
    let mut same = disks.into_iter().filter(|found| found.disk.serial == serial);
    match (same.next(), same.next()) {
        (Some(found), None) if !serial.is_empty() => Ok(found),
        (Some(_), Some(_)) => bail!("several disks have the serial number `{serial}`; nothing was written"),
        _ => bail!(
            "there is no disk with the serial number `{serial}`; nothing was written; available disks: {}",
            there.join(", ")
        ),
    }
}

/// The disk that was approved, as it was approved.
fn chosen(disks: Vec<Found>, order: &Order) -> Result<Found> {
    let found = with_serial(disks, &order.disk)?;
    ensure!(
        order.wipe || !found.disk.in_use,
        "disk `{}` is not empty and was approved without --wipe; nothing was written",
        order.disk
    );
    Ok(found)
}

/// `sda1`, but `nvme0n1p1`.
fn partition_device(device: &Path, number: u32) -> PathBuf {
    let name = text(device);
    let between = if name.ends_with(|c: char| c.is_ascii_digit()) {
        "p"
    } else {
        ""
    };
    PathBuf::from(format!("{name}{between}{number}"))
}

fn partition(device: &Path) -> Result<String> {
    let log = run(
        "sfdisk",
        &["--wipe", "always", "--wipe-partitions", "always", &text(device)],
        PARTITIONS,
    )?;
    let begin = Instant::now();
    while !partition_device(device, 2).exists() {
        ensure!(
            begin.elapsed() < DEVICE_LIMIT,
            "timed out waiting for the new partition devices"
        );
        std::thread::sleep(LOOK);
    }
    Ok(log)
}

fn format_both(boot: &Path, root: &Path, id: &str) -> Result<String> {
    // With larger clusters, a disk with 4 KiB sectors would have too few for FAT32, and firmware would not read it.
    let mut log = run(
        "mkfs.fat",
        &["-F", "32", "-s", "1", "-n", "HEARTH", &text(boot)],
        "",
    )?;
    let root = text(root);
    log.push_str(&run(
        "mkfs.ext4",
        &["-q", "-F", "-L", "hearth", "-U", id, &root],
        "",
    )?);
    Ok(log)
}

/// Runs a program of the image with this standard input, and gives what it says.
fn run(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let shown = || format!("`{program} {}`", arguments.join(" "));
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {}", shown()))?;
    if let Some(mut stdin) = child.stdin.take() {
        // Whoever reads nothing may have ended already.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said).trim().to_owned();
    ensure!(
        output.status.success(),
        "{} failed ({}): {said}",
        shown(),
        output.status
    );
    Ok(said)
}

/// Starts the machine anew.
pub(crate) fn restart() -> Result<()> {
    run("sync", &[], "")?;
    run("reboot", &["-f"], "").map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tests::machine;

    fn order(disk: &str, wipe: bool) -> Order {
        Order {
            node: "node07".parse().unwrap(),
            disk: disk.into(),
            wipe,
            artifacts: String::new(),
            key: String::new(),
            kernel_args: String::new(),
        }
    }

    #[test]
    fn only_the_disk_that_was_approved_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        let host = machine(
            dir.path(),
            &[
                ("sys/block/sda/size", b"8"),
                ("sys/block/sda/device/serial", b"BLANK"),
                ("dev/sda", &[0; 4096]),
                ("sys/block/sdb/size", b"8"),
                ("sys/block/sdb/device/serial", b"FULL"),
                ("dev/sdb", &[1; 4096]),
                ("sys/block/sdc/size", b"8"),
                ("sys/block/sdc/device/serial", b"TWIN"),
                ("dev/sdc", &[0; 4096]),
                ("sys/block/sdd/size", b"8"),
                ("sys/block/sdd/device/serial", b"TWIN"),
                ("dev/sdd", &[0; 4096]),
                ("sys/block/sde/size", b"8"),
                ("sys/block/sde/device/model", b"nameless"),
                ("dev/sde", &[0; 4096]),
            ],
        );
        let name = |serial, wipe| {
            chosen(host.disks(), &order(serial, wipe))
                .map(|found| found.disk.name)
                .map_err(|error| error.to_string())
        };
        assert_eq!(name("BLANK", false).unwrap(), "sda");
        assert_eq!(name("FULL", true).unwrap(), "sdb");
        assert!(name("FULL", false).unwrap_err().contains("is not empty"));
        assert!(name("TWIN", true).unwrap_err().contains("several disks"));
        assert!(name("OTHER", true).unwrap_err().contains("`BLANK` (sda)"));
        assert!(name("", true).is_err());
    }

    #[test]
    fn partitions_have_names_by_the_kind_of_disk() {
        for (device, expected) in [
            ("/dev/sda", "/dev/sda2"),
            ("/dev/nvme0n1", "/dev/nvme0n1p2"),
            ("/dev/mmcblk0", "/dev/mmcblk0p2"),
        ] {
            assert_eq!(partition_device(Path::new(device), 2), Path::new(expected));
        }
    }

    #[test]
    fn a_program_that_fails_is_quoted() {
        assert_eq!(run("cat", &[], "text\n").unwrap(), "text");
        let error = run("sh", &["-c", "echo why >&2; exit 3"], "")
            .unwrap_err()
            .to_string();
        assert!(error.contains("why") && error.contains('3'), "{error}");
    }
}
