//! Builds the QEMU command line, with one module for each kind of device.
//!
//! The target of a live migration must create the same devices at the same PCI addresses as the source. QEMU
//! assigns free slots in command-line order, so a new kind of device on `pcie.0` needs a fixed `addr`: an
//! unused function of a slot from 0x14 to 0x1e. The device must be left out for an incoming guest that was started without
//! it.

mod board;
mod builder;
mod console;
mod cpu;
mod disks;
mod guest;
mod hardware;
mod health;
mod net;
mod passthrough;
mod pci_buses;
mod resources;
mod seed;

use std::path::Path;

use super::names::PID;
use super::profile::{IOTHREAD, Profile};
use super::sandbox::Access;
use crate::{AcceleratorKind, HypervisorError, MachineSpec};
use builder::{RNG_PORT, escape};

pub(super) use builder::{Board, Launch};

/// The length of a UUID in text form.
const UUID_CHARS: usize = 36;

impl<'a> Launch<'a> {
    /// The command line that starts `spec` in `vm_dir`.
    pub(super) fn build(
        spec: &'a MachineSpec,
        accelerator: AcceleratorKind,
        vm_dir: &'a Path,
        board: Board<'a>,
        profile: Profile,
    ) -> Result<Self, HypervisorError> {
        let mut launch = Self {
            spec,
            accelerator,
            vm_dir,
            board,
            profile,
            args: Vec::new(),
            inherited: Vec::new(),
            locked_bytes: None,
            grants: Vec::new(),
        };
        launch.add_process()?;
        cpu::add(&mut launch);
        resources::add(&mut launch);
        board::add(&mut launch)?;
        disks::add_root(&mut launch)?;
        disks::add_container(&mut launch)?;
        seed::add(&mut launch)?;
        seed::add_ignition(&mut launch)?;
        hardware::add(&mut launch)?;
        net::add(&mut launch)?;
        launch.add_rng();
        disks::add_volumes(&mut launch)?;
        net::add_secondary(&mut launch)?;
        guest::add(&mut launch);
        health::add(&mut launch);
        console::add(&mut launch)?;
        Ok(launch)
    }

    fn add_process(&mut self) -> Result<(), HypervisorError> {
        let spec = self.spec;
        self.add(&["-name", &format!("guest={},debug-threads=on", escape(&spec.name))]);
        let uuid = spec.uuid.as_deref().unwrap_or_else(|| spec.id.as_str());
        // The machine's ID serves as the default UUID. If that ID is not a UUID, the guest gets no UUID.
        if uuid.len() == UUID_CHARS {
            self.add(&["-uuid", uuid]);
        }
        // The *seed* is the guest's cloud-init data. cloud-init reads its URL from the SMBIOS serial number.
        if let Some(source) = spec.seed_source() {
            self.add(&["-smbios", &format!("type=1,serial={}", escape(&source))]);
        }
        self.add(&["-nodefaults", "-no-user-config", "-display", "none"]);
        let pid_file = self.grant_file(&self.vm_dir.join(PID), Access::Create)?;
        self.add(&["-pidfile", &pid_file]);
        self.add(&[
            "-sandbox",
            "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny",
        ]);
        // When the guest powers off, QEMU pauses instead of exiting. The agent can then distinguish a clean
        // shutdown from a crash, even if it was not running at the time.
        self.add(&["-action", "shutdown=pause,reboot=reset"]);
        if self.profile.iothread {
            self.add(&["-object", &format!("iothread,id={IOTHREAD}")]);
        }
        Ok(())
    }

    fn add_rng(&mut self) {
        self.add(&["-object", "rng-random,id=rng0,filename=/dev/urandom"]);
        self.add(&[
            "-device",
            &format!("virtio-rng-pci,rng=rng0,{}", self.locate_number(RNG_PORT)),
        ]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DirectBoot, DiskSpec, Forward, ImageFormat, MachineId, NetBackend, NicSpec};

    /// A q35 board for a normal start, without an incoming migration.
    const Q35: Board<'static> = Board::Pc(None);

    /// The number of drives of each kind that hold the seed file.
    #[derive(Debug, PartialEq, Eq)]
    struct SeedDrives {
        cdroms: usize,
        virtio_disks: usize,
    }

    const NO_DRIVE: SeedDrives = SeedDrives {
        cdroms: 0,
        virtio_disks: 0,
    };
    const ONE_CDROM: SeedDrives = SeedDrives {
        cdroms: 1,
        virtio_disks: 0,
    };
    const ONE_VIRTIO_DISK: SeedDrives = SeedDrives {
        cdroms: 0,
        virtio_disks: 1,
    };

    fn arguments(spec: &MachineSpec, accelerator: AcceleratorKind, board: Board<'_>) -> Vec<String> {
        let launch = Launch::build(spec, accelerator, Path::new("/v/a"), board, Profile::default());
        launch.unwrap().args
    }

    fn seed_drives(spec: &MachineSpec, board: Board<'_>) -> SeedDrives {
        let args = arguments(spec, AcceleratorKind::Kvm, board);
        let count = |driver: &str| {
            args.iter()
                .filter(|arg| arg.contains(driver) && arg.contains("seed"))
                .count()
        };
        SeedDrives {
            cdroms: count("scsi-cd"),
            virtio_disks: count("virtio-blk-pci"),
        }
    }

    /// Returns a machine with a comma in its name and in its seed URL. It has no seed file.
    fn spec_with_commas() -> MachineSpec {
        MachineSpec {
            id: MachineId::try_from("a".to_owned()).unwrap(),
            epoch: 1,
            generation: 1,
            name: "x,debug-threads=off".to_owned(),
            vcpus: 1,
            memory_mib: 64,
            hotplug: Default::default(),
            disk: DiskSpec {
                image: "/i".into(),
                format: ImageFormat::Raw,
                size_bytes: 0,
            },
            seed: None,
            seed_url: Some("http://192.0.2.1/a,b/".to_owned()),
            nic: Some(NicSpec {
                mac: "02:00:00:00:00:01".to_owned(),
                backend: NetBackend::User {
                    forwards: vec![Forward {
                        host: "127.77.0.5:22".parse().unwrap(),
                        guest_port: 22,
                    }],
                    outbound: false,
                },
            }),
            movable: false,
            volumes: Vec::new(),
            boot_volume: None,
            rescue: None,
            platform: crate::Platform::default(),
            hardware: Default::default(),
            uuid: None,
            root_serial: None,
            microvm: Default::default(),
        }
    }

    #[test]
    fn escapes_commas_and_selects_the_seed_device() {
        let mut spec = spec_with_commas();
        let args = arguments(&spec, AcceleratorKind::Tcg, Q35);

        // A comma is escaped by doubling it, so neither the name nor the URL can add an option.
        assert!(args.contains(&"guest=x,,debug-threads=off,debug-threads=on".to_owned()));
        assert!(args.contains(&"type=1,serial=ds=nocloud;dsmode=net;s=http://192.0.2.1/a,,b/".to_owned()));

        // The NIC, the accelerator and the board's 16 PCIe root ports are on the command line.
        assert!(args.contains(&"user,id=net0,restrict=on,hostfwd=tcp:127.77.0.5:22-:22".to_owned()));
        assert!(args.iter().any(|arg| arg == "tcg,tb-size=128,thread=single"));
        let root_ports = args.iter().filter(|arg| arg.starts_with("pcie-root-port"));
        assert_eq!(root_ports.count(), 16);

        // Without a seed file there is no drive.
        assert_eq!(seed_drives(&spec, Q35), NO_DRIVE);

        // With both a seed file and a seed URL, q35 gets a CD-ROM. A microvm always gets a virtio disk.
        spec.seed = Some("/seed.iso".into());
        let boot = DirectBoot {
            kernel: "/k".into(),
            initrd: None,
            args: String::new(),
        };
        assert_eq!(seed_drives(&spec, Q35), ONE_CDROM);
        assert_eq!(seed_drives(&spec, Board::Microvm(&boot)), ONE_VIRTIO_DISK);

        // Without the URL, q35 gets a virtio disk too.
        spec.seed_url = None;
        assert_eq!(seed_drives(&spec, Q35), ONE_VIRTIO_DISK);
    }
}
