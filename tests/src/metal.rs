//! Emulated bare-metal machines with blank disks, on the link of [`Machines`]. They boot real firmware, iPXE,
//! a kernel and the installer. Kindling is the Hearth service that netboots and installs such machines.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use serde_json::Value;

use crate::machines::{Machine, Machines};
use crate::{Cmd, Requirement};

/// The DHCP server that directs netbooting machines to Kindling.
pub const NEEDS_DNSMASQ: Requirement = Requirement::Program("dnsmasq", "dnsmasq-base");
/// Options of `hearth metal dhcp` for a link that has no other DHCP server.
pub const DHCP_RANGE_ARGS: &str = "--first 10.90.0.100 --last 10.90.0.199";
/// Kernel arguments that speed up an emulated boot and avoid contacting public NTP servers.
pub(crate) const KERNEL_ARGS: &str =
    "console=ttyS0,115200 quiet loglevel=3 no_timer_check mitigations=off norandmaps hearth.ntp=127.0.0.1";
/// Size of each disk. The disks are sparse files.
const DISK_BYTES: u64 = 8 << 30;
/// Maximum time without console output or disk writes. It is long because emulated machines are slow,
/// especially when tests run in parallel.
const STALL_TIMEOUT: Duration = Duration::from_secs(240);
/// Maximum total time of one wait. A machine in a retry loop keeps printing, so `STALL_TIMEOUT` alone would never
/// expire.
const WAIT_TIMEOUT: Duration = Duration::from_secs(900);
/// A CPU model that QEMU emulates well, with the features that the binaries are compiled for. Without the AES
/// and carry-less multiplication instructions, emulated TLS is twelve times slower.
pub const CPU: &str =
    "qemu64,+svm,+npt,+cx16,+lahf_lm,+popcnt,+sse3,+ssse3,+sse4.1,+sse4.2,+rdrand,+aes,+pclmulqdq";

/// Starts a cluster on `first` and sets up netbooting from it, as described in `docs/guides/bare-metal.md`.
pub fn start_netboot_cluster(first: &Machine, image_dir: &Path, dhcp_args: &str) -> Result<()> {
    first
        .hearth(&format!("up --no-first-vm --address {}", first.address))
        .ok()?;
    let kernel = format!("--kernel-args={KERNEL_ARGS}");
    first.hearth("metal publish").arg(image_dir).arg(kernel).ok()?;
    first
        .hearth(&format!("metal dhcp --serve --interface eth0 {dhcp_args}"))
        .ok()
        .map(drop)
}

/// The firmware that a machine boots with.
#[derive(Clone, Copy, Debug)]
pub enum Firmware {
    /// BIOS, with iPXE in the network card's ROM.
    Bios,
    /// UEFI from Debian's `ovmf`. iPXE is loaded over the network.
    Uefi,
    /// UEFI with flash memory for its variables. Without flash, OVMF stores them in a file on the first FAT
    /// partition.
    UefiWithNvram,
}

/// A disk controller.
#[derive(Clone, Copy, Debug)]
pub enum Controller {
    /// virtio-blk.
    Virtio,
    /// NVMe, with 4 KiB sectors.
    Nvme4Kn,
    /// An LSI MegaRAID SAS 2108.
    MegaRaid,
}

/// An emulated bare-metal machine.
#[derive(Debug)]
pub struct MetalMachine {
    /// The MAC address, which also identifies the machine in Kindling's inventory.
    pub mac: String,
    /// The controllers of the disks that do not use virtio-blk, by serial number.
    pub controllers: Vec<(&'static str, Controller)>,
    pub firmware: Firmware,
    /// Whether the machine has a network card on the link and boots from it first.
    pub netboot: bool,
    /// Extra QEMU arguments. Any serial ports among them are numbered before the console.
    pub devices: String,
    name: String,
    dir: PathBuf,
    cpus: u8,
    qemu: Option<Child>,
}

impl MetalMachine {
    /// Creates a powered-off machine and connects its tap device to the link.
    pub fn new(machines: &Machines, number: u8, firmware: Firmware, cpus: u8) -> Result<MetalMachine> {
        let name = format!("metal{number}");
        let dir = machines.path().join(&name);
        fs::create_dir_all(&dir)?;
        Cmd::new("ip")
            .words(&format!("tuntap add dev {name} mode tap"))
            .ok()?;
        Cmd::new("ip")
            .words(&format!("link set {name} master lan up"))
            .ok()?;
        Ok(MetalMachine {
            mac: format!("52:54:00:00:00:{number:02}"),
            controllers: vec![],
            netboot: true,
            devices: String::new(),
            name,
            dir,
            firmware,
            cpus,
            qemu: None,
        })
    }

    /// Powers the machine on with the disks that have the given serial numbers, first cutting the power if it
    /// is on. The last disk is the boot disk.
    pub fn power_on(&mut self, disks: &[&str]) -> Result<()> {
        self.cut_power();

        let firmware_args = self.firmware_args()?;
        // An empty `romfile=` removes iPXE from the network card, so that UEFI uses its own PXE client.
        let rom_option = match self.firmware {
            Firmware::Bios => "",
            Firmware::Uefi | Firmware::UefiWithNvram => ",romfile=",
        };

        let mut qemu = Cmd::new("qemu-system-x86_64")
            .words("-nodefaults -no-user-config -display none -machine q35 -accel tcg,thread=single")
            .words(&format!("-cpu {CPU} -smp {} -m 2560", self.cpus));
        if self.netboot {
            qemu = qemu.words(&format!(
                "-netdev tap,id=lan,ifname={},script=no,downscript=no -device virtio-net-pci,netdev=lan,mac={},bootindex=0{rom_option}",
                self.name, self.mac
            ));
        }
        qemu = qemu
            .words(&firmware_args)
            .words(&self.devices)
            .words("-serial stdio");

        for serial in disks {
            let boot_index = if disks.last() == Some(serial) {
                ",bootindex=1"
            } else {
                ""
            };
            let drive = format!(
                "if=none,id={serial},format=raw,cache=unsafe,discard=unmap,detect-zeroes=unmap,file={}",
                self.disk(serial)?.display()
            );
            let kind = match self.controller_of(serial) {
                Controller::Virtio => "virtio-blk-pci",
                Controller::Nvme4Kn => "nvme,logical_block_size=4096,physical_block_size=4096",
                Controller::MegaRaid => {
                    qemu = qemu.words("-device megasas-gen2");
                    "scsi-hd"
                }
            };
            let device = format!("{kind},drive={serial},serial={serial}{boot_index}");
            qemu = qemu.arg("-drive").arg(drive).arg("-device").arg(device);
        }

        self.qemu = Some(
            qemu.into_command()
                .stdin(Stdio::piped())
                .stdout(fs::File::create(self.dir.join("console"))?)
                .spawn()
                .context("cannot start QEMU")?,
        );
        Ok(())
    }

    /// Returns QEMU's arguments for the firmware, and creates the NVRAM file if it is needed and missing.
    fn firmware_args(&self) -> Result<String> {
        let uefi = "-device virtio-rng-pci -fw_cfg name=opt/org.tianocore/IPv6Support,string=no";
        match self.firmware {
            Firmware::Bios => Ok("-boot reboot-timeout=1000".to_owned()),
            Firmware::Uefi => Ok(format!("{uefi} -bios /usr/share/ovmf/OVMF.fd")),
            Firmware::UefiWithNvram => {
                let nvram = self.dir.join("nvram");
                if !nvram.exists() {
                    fs::copy("/usr/share/OVMF/OVMF_VARS_4M.fd", &nvram)?;
                }
                let code_flash =
                    "-drive if=pflash,format=raw,file=/usr/share/OVMF/OVMF_CODE_4M.fd,readonly=on";
                let variables_flash = format!("-drive if=pflash,format=raw,file={}", nvram.display());
                Ok(format!("{uefi} {code_flash} {variables_flash}"))
            }
        }
    }

    fn controller_of(&self, serial: &str) -> Controller {
        match self.controllers.iter().find(|(disk, _)| *disk == serial) {
            Some((_, controller)) => *controller,
            None => Controller::Virtio,
        }
    }

    /// Types a line on the console. Fails if the machine is off.
    pub fn type_line(&mut self, line: &str) -> Result<()> {
        let console = self.qemu.as_mut().and_then(|qemu| qemu.stdin.as_mut());
        Ok(writeln!(console.context("the machine is off")?, "{line}")?)
    }

    /// Kills QEMU. Anything that the machine has not written to its disks is lost.
    pub fn cut_power(&mut self) {
        if let Some(mut qemu) = self.qemu.take() {
            let _ = qemu.kill();
            let _ = qemu.wait();
        }
    }

    /// Returns the path of a disk's file, creating a blank disk if necessary.
    pub fn disk(&self, serial: &str) -> Result<PathBuf> {
        let path = self.dir.join(format!("{serial}.raw"));
        if !path.exists() {
            fs::File::create(&path)?.set_len(DISK_BYTES)?;
        }
        Ok(path)
    }

    /// Whether nothing has ever been written to a disk.
    pub fn is_untouched(&self, serial: &str) -> Result<bool> {
        Ok(fs::metadata(self.disk(serial)?)?.blocks() == 0)
    }

    /// Returns Kindling's record of this machine, queried from `client`.
    pub fn inventory_record(&self, client: &Machine) -> Result<Value> {
        client
            .hearth_ok(&format!("-o json metal show {}", self.mac))?
            .json()
    }

    /// Returns the console output since the machine was powered on.
    #[must_use]
    pub fn console(&self) -> String {
        let bytes = fs::read(self.dir.join("console")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns a measure of the console output and disk writes so far. While it changes, the machine is slow
    /// rather than stuck.
    fn progress(&self) -> u64 {
        let Ok(files) = fs::read_dir(&self.dir) else {
            return 0;
        };
        // A write to a sparse disk adds blocks, and console output adds length.
        files
            .flatten()
            .filter_map(|file| file.metadata().ok())
            .map(|metadata| metadata.blocks() + metadata.len())
            .sum()
    }

    /// Waits until the text appears on the console.
    pub fn wait_for_console_text(&self, text: &str) -> Result<()> {
        self.wait_until(text, || Ok(self.console().contains(text)))
    }

    /// Waits until `condition` returns true, as long as the machine keeps making progress. An error from `condition`
    /// counts as false.
    ///
    /// # Errors
    /// Fails with the tail of the console output after `STALL_TIMEOUT` without progress, or after `WAIT_TIMEOUT` in total.
    pub fn wait_until(&self, description: &str, condition: impl Fn() -> Result<bool>) -> Result<()> {
        let started_at = Instant::now();
        let mut last_progress = self.progress();
        let mut last_progress_at = started_at;
        loop {
            let last_error = match condition() {
                Ok(true) => return Ok(()),
                Ok(false) => anyhow!("the condition is false"),
                Err(error) => error,
            };
            if last_progress != self.progress() {
                last_progress = self.progress();
                last_progress_at = Instant::now();
            }
            if last_progress_at.elapsed() > STALL_TIMEOUT || started_at.elapsed() > WAIT_TIMEOUT {
                let text = self.console();
                let lines: Vec<&str> = text.lines().collect();
                let tail = lines[lines.len().saturating_sub(40)..].join("\n");
                return Err(last_error.context(format!(
                    "{}, {description}: timed out after {:.0?}\n{tail}",
                    self.name,
                    started_at.elapsed()
                )));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

impl Drop for MetalMachine {
    fn drop(&mut self) {
        self.cut_power();
    }
}
