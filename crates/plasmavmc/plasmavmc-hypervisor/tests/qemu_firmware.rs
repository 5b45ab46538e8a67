//! Tests UEFI, Secure Boot and the TPM with real QEMU, OVMF and swtpm, but without an operating system.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use plasmavmc_hypervisor::kvm::{firmware, state_files};
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, DiskSpec, Firmware, Hardware, Hypervisor, ImageFormat, KvmBackend, Machine,
    MachineSpec, Medium,
};
use serde_json::json;
use test_env::wait;

use crate::sweep::ProcessCleanup;

/// An unsigned UEFI program from the ipxe package.
const UNSIGNED_LOADER: &str = "/boot/ipxe.efi";

/// On an overloaded machine, emulated OVMF takes minutes to reach a loader.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);

async fn wait_for_console(machine: &dyn Machine, marker: &str) -> String {
    wait::until_async(
        &format!("the console shows `{marker}`"),
        BOOT_TIMEOUT,
        async || {
            let output = String::from_utf8_lossy(&machine.console_history(64 << 10).unwrap()).into_owned();
            if output.contains(marker) {
                Ok(output)
            } else {
                Err(output)
            }
        },
    )
    .await
}

/// Builds a CD named `unsigned` that boots [`UNSIGNED_LOADER`].
fn unsigned_cd(directory: &Path) -> Medium {
    // Put the loader at the default boot path of a FAT image, and make that image the CD's EFI boot image.
    let script = format!(
        "mkdir cd; mformat -C -f 2880 -i cd/efi.img ::; mmd -i cd/efi.img ::/EFI ::/EFI/BOOT
         mcopy -i cd/efi.img {UNSIGNED_LOADER} ::/EFI/BOOT/BOOTX64.EFI
         genisoimage -quiet -e efi.img -no-emul-boot -o unsigned cd"
    );
    let output = Command::new("sh")
        .args(["-ec", &script])
        .current_dir(directory)
        .output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    Medium {
        path: directory.join("unsigned"),
        format: ImageFormat::Raw,
    }
}

/// Counts the swtpm processes that keep their state in `directory`.
fn tpm_processes(directory: &Path) -> usize {
    let argument = format!("dir={}", directory.display());
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let command_lines =
        processes.filter_map(|process| fs::read_to_string(process.path().join("cmdline")).ok());
    command_lines.filter(|line| line.contains(&argument)).count()
}

#[tokio::test]
async fn secure_boot_refuses_an_unsigned_loader_that_plain_uefi_starts() {
    if firmware::host_features() != ["uefi", "secure_boot", "tpm"] || !Path::new(UNSIGNED_LOADER).exists() {
        println!("SKIPPED: the packages ovmf, swtpm and ipxe are needed");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let _cleanup = ProcessCleanup(directory.path().to_owned());
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    let backend = KvmBackend::new(&directory.path().join("vms"), accelerator).unwrap();
    let cd = unsigned_cd(directory.path());
    let mut spec: MachineSpec = serde_json::from_value(json!({
        "id": format!("uefi-{}", std::process::id()), "epoch": 1, "generation": 1, "name": "uefi",
        "vcpus": 1, "memory_mib": 128, "disk": DiskSpec::empty(16 << 20),
        "nic": { "mac": "02:00:00:00:00:01", "backend": { "user": { "forwards": [], "outbound": false } } },
    }))
    .unwrap();
    spec.hardware = Hardware {
        firmware: Firmware::SecureBoot,
        tpm: true,
        sata: true,
        e1000: true,
        windows: true,
        boot_order: Vec::new(),
        cdroms: vec![Some(cd.clone()), None],
        ..Hardware::default()
    };
    let vm_directory = backend.machine_dir(&spec.id);

    // Secure Boot refuses the loader.
    let mut machine = backend.start(&spec).await.unwrap();
    let output = wait_for_console(&*machine, "Access Denied").await;
    assert!(!output.contains("iPXE"), "{output}");
    assert_eq!(tpm_processes(&vm_directory), 1);

    // Move the CD to the second drive. `media` reports the file name of the CD in each drive.
    let name = Some("unsigned".to_owned());
    assert_eq!(machine.media().await.unwrap(), [name.clone(), None]);
    machine.change_medium(0, None).await.unwrap();
    machine.change_medium(1, Some(&cd)).await.unwrap();
    assert_eq!(machine.media().await.unwrap(), [None, name]);

    // swtpm exits with the VM, and the firmware state remains.
    machine.end().await.unwrap();
    assert_eq!(tpm_processes(&vm_directory), 0);
    let names: Vec<_> = state_files::list(&vm_directory)
        .iter()
        .map(|file| file.name)
        .collect();
    assert_eq!(names, ["efivars-secure.fd", "tpm2-00.permall"]);

    // Plain UEFI starts the same loader.
    spec.hardware.firmware = Firmware::Uefi;
    let machine = backend.start(&spec).await.unwrap();
    wait_for_console(&*machine, "iPXE").await;
    drop(machine);
    backend.delete(&spec.id).await.unwrap();
    assert_eq!(tpm_processes(&vm_directory), 0);
}
