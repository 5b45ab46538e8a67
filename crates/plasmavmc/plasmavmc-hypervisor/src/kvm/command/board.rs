//! The machine type, its PCIe root ports and its display.

use super::builder::{Board, Launch};
use crate::kvm::host::query::MICROVM_MACHINE;
use crate::kvm::migration::MachineAbi;
use crate::kvm::names::SCREEN;
use crate::kvm::ports::{EXTRA_PORTS, ROOT_PORTS};
use crate::kvm::sandbox::Access;
use crate::{AcceleratorKind, DirectBoot, HypervisorError};

pub(super) fn add(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    match launch.board {
        Board::Q35(incoming) => {
            add_q35(launch, incoming);
            Ok(())
        }
        Board::Microvm(boot) => add_microvm(launch, boot),
    }
}

/// `incoming` describes the source machine if this QEMU is the target of a migration.
fn add_q35(launch: &mut Launch<'_>, incoming: Option<&MachineAbi>) {
    let name = launch.profile.guest.machine_type.as_deref().unwrap_or("q35");
    launch.add(&["-machine", &format!("{name},vmport=off")]);
    launch.add(&["-boot", "strict=on"]);
    // Guests wake from ACPI sleep unreliably, and 64-bit OVMF with SMM does not start if S3 is offered. These
    // options change only the ACPI tables, which migrate with the guest, so they are safe for an incoming
    // migration.
    launch.add(&["-global", "ICH9-LPC.disable_s3=1"]);
    launch.add(&["-global", "ICH9-LPC.disable_s4=1"]);
    // In rescue mode, a rescue image boots from the first port, and the root disk moves to an extra port.
    let port_count = if launch.spec.rescue.is_some() {
        ROOT_PORTS + 1
    } else {
        ROOT_PORTS
    };
    for port in 0..port_count {
        let device = format!(
            "pcie-root-port,id=rp{port},bus=pcie.0,chassis={},slot={port}",
            port + 1
        );
        launch.add(&["-device", &device]);
    }
    if launch.profile.guest.extra_ports {
        add_extra_ports(launch);
    }
    // The target of a migration gets a screen only if its source has one.
    if incoming.is_none_or(|source| source.screen) {
        launch.add(&["-device", "VGA,vgamem_mb=8", "-vnc", &format!("unix:{SCREEN}")]);
    }
    if incoming.is_some() {
        // Wait for the migration's data, and stay paused once it has arrived.
        launch.add(&["-incoming", "defer", "-S"]);
    }
}

fn add_extra_ports(launch: &mut Launch<'_>) {
    const FUNCTIONS_PER_SLOT: usize = 8;
    let addresses = ["0x14", "0x1e"]
        .into_iter()
        .flat_map(|slot| (0..FUNCTIONS_PER_SLOT).map(move |function| format!("{slot}.{function}")));
    for (port, address) in EXTRA_PORTS.zip(addresses) {
        // The I/O space has no room for so many ports, and a virtio disk on PCIe needs none of it.
        let device = format!(
            "pcie-root-port,id=rp{port},bus=pcie.0,addr={address},multifunction=on,chassis={},slot={port},io-reserve=0",
            port + 1
        );
        launch.add(&["-device", &device]);
    }
}

fn add_microvm(launch: &mut Launch<'_>, boot: &DirectBoot) -> Result<(), HypervisorError> {
    let mut cmdline = boot.command_line(launch.spec);
    if launch.accelerator == AcceleratorKind::Tcg {
        // Without kvm-clock, this board has no timer to calibrate the TSC against, and Linux hangs. Under TCG
        // the guest's TSC runs at the host's frequency, so pass that frequency to the kernel.
        cmdline = format!("tsc_early_khz={} tsc=reliable {cmdline}", host_tsc_khz()?);
    }
    launch.add(&["-machine", MICROVM_MACHINE]);
    let kernel = launch.grant_file(&boot.kernel, Access::Read)?;
    launch.add(&["-kernel", &kernel, "-append", &cmdline]);
    if let Some(initrd) = &boot.initrd {
        let initrd = launch.grant_file(initrd, Access::Read)?;
        launch.add(&["-initrd", &initrd]);
    }
    Ok(())
}

/// Returns the host's TSC frequency. On x86, Linux reports "bogomips" as twice that frequency in MHz.
fn host_tsc_khz() -> Result<u64, HypervisorError> {
    let text =
        std::fs::read_to_string("/proc/cpuinfo").map_err(HypervisorError::io("read", "/proc/cpuinfo"))?;
    let bogomips = text
        .lines()
        .find_map(|line| line.strip_prefix("bogomips")?.split_once(':'))
        .map(|(_, value)| value.trim());
    // The value has two decimals, as in `4800.00`, so removing the point gives hundredths.
    let hundredths = bogomips.and_then(|value| value.replace('.', "").parse::<u64>().ok());
    let Some(hundredths) = hundredths else {
        return Err(HypervisorError::Unsupported {
            hypervisor: "microvm",
            operation: "run without KVM on this processor; use `kvm`".to_owned(),
        });
    };
    // One bogomips stands for 500 kHz, so a hundredth stands for 5 kHz.
    Ok(hundredths * 5)
}
