//! The command line of QEMU.

use std::path::Path;

use serde_json::json;

use super::migration::Guise;
use super::volumes;
use crate::serial::CONSOLE_LOG;
use crate::{AcceleratorKind, Boot, HypervisorError, MachineSpec, NetBackend, NicSpec};

/// Root ports of the machine; what is not used at start is free for hot-plug.
const ROOT_PORTS: usize = 16;
/// The first root port that is free for volumes: those before it are the root disk's, the seed's, the network card's and
/// the random numbers'.
const VOLUME_PORT: usize = 4;
/// Translation cache under TCG in MiB. The default (a part of the memory) costs hundreds of MiB per guest.
const TCG_CACHE_MIB: u32 = 128;
/// x86-64-v2 by name: what today's distributions are built for, without what makes TCG slow.
const TCG_CPU: &str = "qemu64,+cx16,+lahf_lm,+popcnt,+sse3,+ssse3,+sse4.1,+sse4.2,+rdrand";

/// File names in a machine's folder.
pub(crate) const DISK: &str = "disk.qcow2";
pub(crate) const RESCUE_DISK: &str = "rescue.qcow2";
pub(crate) const PID: &str = "qemu.pid";
pub(crate) const MONITOR: &str = "qmp.sock";
pub(crate) const CONSOLE: &str = "console.sock";
pub(crate) const SCREEN: &str = "vnc.sock";
/// The block node of the overlay.
pub(super) const ROOT: &str = "root";

/// The machine type.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Board<'a> {
    /// With firmware, a screen and ports for hot-plug. With a guise it waits for a guest from another host.
    Q35(Option<&'a Guise>),
    /// With none of these; the kernel is the host's.
    Microvm(&'a Boot),
}

impl Board<'_> {
    /// Where the device of that place is plugged in.
    fn bus(self, port: usize) -> String {
        match self {
            Self::Q35(_) => format!("rp{port}"),
            Self::Microvm(_) => "pcie.0".to_owned(),
        }
    }
}

/// Arguments to start `spec` in `folder`. QEMU is started with `folder` as its working folder: the
/// sockets are named relatively, because the path of a Unix socket has at most 107 bytes.
pub(crate) fn arguments(
    spec: &MachineSpec,
    accelerator: AcceleratorKind,
    folder: &Path,
    board: Board<'_>,
) -> Result<Vec<String>, HypervisorError> {
    let folder = folder
        .to_str()
        .ok_or_else(|| HypervisorError::Invalid(format!("folder `{}` is not UTF-8", folder.display())))?;
    let mut args: Vec<String> = Vec::with_capacity(96);
    let mut add = |words: &[&str]| args.extend(words.iter().map(|w| (*w).to_owned()));

    add(&[
        "-name",
        &format!("guest={},debug-threads=on", spec.name.replace(',', ",,")),
    ]);
    if spec.id.as_str().len() == 36 {
        add(&["-uuid", spec.id.as_str()]);
    }
    if let Some(source) = spec.seed_source() {
        add(&["-smbios", &format!("type=1,serial={}", escape(&source))]);
    }
    add(&["-nodefaults", "-no-user-config", "-display", "none"]);
    add(&["-pidfile", &format!("{folder}/{PID}")]);
    add(&[
        "-sandbox",
        "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny",
    ]);
    match accelerator {
        AcceleratorKind::Kvm => add(&["-accel", "kvm", "-cpu", "host"]),
        AcceleratorKind::Tcg => add(&["-accel", &format!("tcg,tb-size={TCG_CACHE_MIB}"), "-cpu", TCG_CPU]),
    }
    add(&[
        "-smp",
        &spec.vcpus.to_string(),
        "-m",
        &format!("{}M", spec.memory_mib),
    ]);
    // A guest that switches off stays as a process until its owner has seen it: so a clean end and a
    // crash can be told apart even by an agent that was not there.
    add(&["-action", "shutdown=pause,reboot=reset"]);
    add_board(&mut add, spec, accelerator, board)?;
    add_root(&mut add, spec, folder, board)?;
    add_seed(&mut add, spec, board)?;
    if let Some(nic) = &spec.nic {
        add(&["-netdev", &netdev(nic)]);
        add(&[
            "-device",
            &format!(
                "virtio-net-pci,netdev=net0,mac={},bus={},romfile=",
                nic.mac,
                board.bus(2)
            ),
        ]);
    }
    add(&[
        "-object",
        "rng-random,id=rng0,filename=/dev/urandom",
        "-device",
        &format!("virtio-rng-pci,rng=rng0,bus={}", board.bus(3)),
    ]);
    for (index, volume) in spec.volumes.iter().enumerate() {
        let path = utf8(&volume.path)?;
        let name = volumes::node_name(&volume.id);
        add(&["-blockdev", &volumes::blockdev(&name, path).to_string()]);
        let port = match board {
            Board::Q35(Some(guise)) => guise.port_of(&volume.id)?.to_owned(),
            _ => board.bus(VOLUME_PORT + index),
        };
        add(&["-device", &volumes::device(&volume.id, &port).to_string()]);
    }
    // logappend opens the log for appending: it can be cut short from outside while it is written.
    add(&[
        "-chardev",
        &format!(
            "socket,id=console,path={CONSOLE},server=on,wait=off,logfile={},logappend=on",
            escape(&format!("{folder}/{CONSOLE_LOG}"))
        ),
        "-serial",
        "chardev:console",
    ]);
    add(&[
        "-chardev",
        &format!("socket,id=monitor,path={MONITOR},server=on,wait=off"),
    ]);
    add(&["-mon", "chardev=monitor,mode=control"]);
    Ok(args)
}

fn add_board(
    add: &mut impl FnMut(&[&str]),
    spec: &MachineSpec,
    accelerator: AcceleratorKind,
    board: Board<'_>,
) -> Result<(), HypervisorError> {
    match board {
        Board::Q35(guise) => {
            let name = guise.map_or("q35", |guise| guise.board.as_str());
            add(&["-machine", &format!("{name},vmport=off"), "-boot", "strict=on"]);
            for port in 0..ROOT_PORTS + usize::from(spec.rescue.is_some()) {
                add(&[
                    "-device",
                    &format!(
                        "pcie-root-port,id=rp{port},bus=pcie.0,chassis={},slot={port}",
                        port + 1
                    ),
                ]);
            }
            if guise.is_none_or(|guise| guise.screen) {
                add(&["-device", "VGA,vgamem_mb=8", "-vnc", &format!("unix:{SCREEN}")]);
            }
            if guise.is_some() {
                add(&["-incoming", "defer", "-S"]);
            }
        }
        Board::Microvm(boot) => {
            let mut line = boot.command_line(spec);
            if accelerator == AcceleratorKind::Tcg {
                // Without kvm-clock there is no timer on this board to measure the TSC by, and Linux hangs. TCG's is the host's.
                line = format!("tsc_early_khz={} tsc=reliable {line}", host_tsc_khz()?);
            }
            add(&["-machine", "microvm,acpi=on,pcie=on,rtc=on"]);
            add(&["-kernel", utf8(&boot.kernel)?, "-append", &line]);
            if let Some(initrd) = &boot.initrd {
                add(&["-initrd", utf8(initrd)?]);
            }
        }
    }
    Ok(())
}

/// On x86, Linux computes its "bogomips" as twice the frequency of the TSC.
fn host_tsc_khz() -> Result<u64, HypervisorError> {
    let text =
        std::fs::read_to_string("/proc/cpuinfo").map_err(HypervisorError::io("read", "/proc/cpuinfo"))?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix("bogomips")?.split_once(':'));
    let hundredths = value.and_then(|(_, value)| value.trim().replace('.', "").parse::<u64>().ok());
    hundredths
        .map(|value| value * 5)
        .ok_or_else(|| HypervisorError::Unsupported {
            hypervisor: "microvm",
            what: "run without KVM on this processor; use `kvm`".to_owned(),
        })
}

/// The guest's own root disk, and in a rescue the one that takes its place.
fn add_root(
    add: &mut impl FnMut(&[&str]),
    spec: &MachineSpec,
    folder: &str,
    board: Board<'_>,
) -> Result<(), HypervisorError> {
    let port = board.bus(if spec.rescue.is_some() { ROOT_PORTS } else { 0 });
    let (node, mut device) = match &spec.boot_volume {
        Some(volume) => (
            volumes::blockdev(&volumes::node_name(&volume.id), utf8(&volume.path)?).to_string(),
            volumes::device(&volume.id, &port),
        ),
        None => (
            blockdev(ROOT, &format!("{folder}/{DISK}"), "qcow2", false),
            json!({ "driver": "virtio-blk-pci", "drive": ROOT, "bus": port }),
        ),
    };
    if spec.rescue.is_some() {
        add(&[
            "-blockdev",
            &blockdev("rescue", &format!("{folder}/{RESCUE_DISK}"), "qcow2", false),
        ]);
        add(&["-device", "virtio-blk-pci,drive=rescue,bus=rp0,bootindex=0"]);
        device["serial"] = "rescued".into();
    } else if matches!(board, Board::Q35(_)) {
        // In a microvm the kernel has that place.
        device["bootindex"] = 0.into();
    }
    add(&["-blockdev", &node, "-device", &device.to_string()]);
    Ok(())
}

/// The NoCloud drive.
fn add_seed(
    add: &mut impl FnMut(&[&str]),
    spec: &MachineSpec,
    board: Board<'_>,
) -> Result<(), HypervisorError> {
    let Some(seed) = &spec.seed else { return Ok(()) };
    add(&["-blockdev", &blockdev("seed", utf8(seed)?, "raw", true)]);
    if spec.has_seed_cdrom() && matches!(board, Board::Q35(_)) {
        // SCSI and not the board's SATA controller, for which Debian's cloud kernel has no driver.
        add(&[
            "-device",
            &format!("virtio-scsi-pci,id=seed-scsi,bus={}", board.bus(1)),
            "-device",
            "scsi-cd,bus=seed-scsi.0,drive=seed",
        ]);
    } else {
        // As JSON like the root disk, which it must follow: QEMU makes such devices after all others.
        let disk = json!({ "driver": "virtio-blk-pci", "drive": "seed", "bus": board.bus(1) });
        add(&["-device", &disk.to_string()]);
    }
    Ok(())
}

fn utf8(path: &Path) -> Result<&str, HypervisorError> {
    path.to_str()
        .ok_or_else(|| HypervisorError::Invalid(format!("path `{}` is not UTF-8", path.display())))
}

/// A comma separates QEMU's options; doubled it stands for itself.
fn escape(value: &str) -> String {
    value.replace(',', ",,")
}

/// As JSON, so that no character of a path has a meaning.
fn blockdev(name: &str, path: &str, format: &str, read_only: bool) -> String {
    json!({
        "driver": format, "node-name": name, "read-only": read_only,
        "file": { "driver": "file", "filename": path },
    })
    .to_string()
}

fn netdev(nic: &NicSpec) -> String {
    match &nic.backend {
        NetBackend::Tap { ifname } => format!("tap,id=net0,ifname={ifname},script=no,downscript=no"),
        NetBackend::User { forwards, outbound } => {
            let restrict = if *outbound { "off" } else { "on" };
            let mut text = format!("user,id=net0,restrict={restrict}");
            for forward in forwards {
                text.push_str(&format!(",hostfwd=tcp:{}-:{}", forward.host, forward.guest_port));
            }
            text
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DiskSpec, Forward, ImageFormat, MachineId};

    #[test]
    fn a_comma_in_a_name_stays_in_the_name() {
        let spec = MachineSpec {
            id: MachineId::try_from("a".to_owned()).unwrap(),
            epoch: 1,
            generation: 1,
            name: "x,debug-threads=off".to_owned(),
            vcpus: 1,
            memory_mib: 64,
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
        };
        let args = arguments(&spec, AcceleratorKind::Tcg, Path::new("/v/a"), Board::Q35(None)).unwrap();
        assert!(args.contains(&"guest=x,,debug-threads=off,debug-threads=on".to_owned()));
        assert!(args.contains(&"user,id=net0,restrict=on,hostfwd=tcp:127.77.0.5:22-:22".to_owned()));
        assert!(args.contains(&"type=1,serial=ds=nocloud;dsmode=net;s=http://192.0.2.1/a,,b/".to_owned()));
        assert!(args.iter().any(|a| a.contains("tb-size=128")));
        assert_eq!(
            args.iter().filter(|a| a.starts_with("pcie-root-port")).count(),
            16
        );

        let seed_devices = |spec: &MachineSpec, board| {
            let args = arguments(spec, AcceleratorKind::Kvm, Path::new("/v/a"), board).unwrap();
            let count = |driver| {
                args.iter()
                    .filter(|a| a.contains(driver) && a.contains("seed"))
                    .count()
            };
            (count("scsi-cd"), count("virtio-blk-pci"))
        };
        let boot = Boot {
            kernel: "/k".into(),
            initrd: None,
            args: String::new(),
        };
        assert_eq!(seed_devices(&spec, Board::Q35(None)), (0, 0));
        let mut spec = spec;
        spec.seed = Some("/seed.iso".into());
        assert_eq!(seed_devices(&spec, Board::Q35(None)), (1, 0));
        assert_eq!(seed_devices(&spec, Board::Microvm(&boot)), (0, 1));
        spec.seed_url = None;
        assert_eq!(seed_devices(&spec, Board::Q35(None)), (0, 1));
    }
}
