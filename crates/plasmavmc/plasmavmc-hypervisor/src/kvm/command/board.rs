//! The machine type and its display.

use plasmavmc_core::pci::Chipset;

use super::builder::{Board, Launch};
use super::pci_buses;
use crate::kvm::host::query::MICROVM_MACHINE;
use crate::kvm::migration::MachineAbi;
use crate::kvm::names::SCREEN;
use crate::kvm::sandbox::Access;
use crate::{AcceleratorKind, DirectBoot, HypervisorError};

pub(super) fn add(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    match launch.board {
        Board::Pc(incoming) => {
            add_pc(launch, incoming);
            Ok(())
        }
        Board::Microvm(boot) => add_microvm(launch, boot),
    }
}

/// `incoming` describes the source machine if this QEMU is the target of a migration.
fn add_pc(launch: &mut Launch<'_>, incoming: Option<&MachineAbi>) {
    let name = launch.profile.guest.machine_type.as_deref().unwrap_or("q35");
    launch.add(&["-machine", &format!("{name},vmport=off")]);
    launch.add(&["-boot", "strict=on"]);
    // Guests wake from ACPI sleep unreliably, and 64-bit OVMF with SMM does not start if S3 is offered. These
    // options change only the ACPI tables, which migrate with the guest, so they are safe for an incoming
    // migration.
    let power_management = match launch.profile.guest.chipset() {
        Chipset::Q35 => "ICH9-LPC",
        Chipset::I440fx => "PIIX4_PM",
    };
    launch.add(&["-global", &format!("{power_management}.disable_s3=1")]);
    launch.add(&["-global", &format!("{power_management}.disable_s4=1")]);
    let display_options = pci_buses::add(launch);
    // The target of a migration gets a screen only if its source has one.
    if incoming.is_none_or(|source| source.screen) {
        let display = format!("VGA,vgamem_mb=8{display_options}");
        launch.add(&["-device", &display, "-vnc", &format!("unix:{SCREEN}")]);
    }
    if incoming.is_some() {
        // Wait for the migration's data, and stay paused once it has arrived.
        launch.add(&["-incoming", "defer", "-S"]);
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
