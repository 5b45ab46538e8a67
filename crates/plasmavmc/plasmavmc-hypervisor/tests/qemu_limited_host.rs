//! Tests that guests start on a KVM host with few address bits or without Hyper-V support. A wrapper script
//! around the emulator simulates such a host.

use std::fs;
use std::path::Path;
use std::process::Command;

use plasmavmc_hypervisor::kvm::{Confinement, Settings, volume_file};
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, HotplugLimits, Hypervisor, HypervisorError, KvmBackend, MachineSpec,
};

use crate::qemu_migration::spec;
use crate::{sweep, tiny};

/// Returns a backend whose QEMU is the wrapper script, copied to `dir/qemu`, and the spec of a guest with an
/// empty disk.
async fn limited_host(dir: &Path) -> (KvmBackend, MachineSpec) {
    let program = dir.join("qemu");
    let wrapper = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/limited-kvm.sh");
    // Copy with `cp`. If this process wrote the file, a child forked by another test could inherit the open
    // descriptor, and executing the file would fail with ETXTBSY.
    let copied = Command::new("cp").arg(wrapper).arg(&program).status().unwrap();
    assert!(copied.success());
    let settings = Settings {
        program: program.to_str().unwrap().to_owned(),
        confinement: Confinement::Off,
        ..Settings::default()
    };
    let accelerator = Accelerator {
        kind: AcceleratorKind::Kvm,
        reason: "test".to_owned(),
    };
    let epoch = 1;
    let spec = spec(dir, epoch, &[]);
    volume_file::create(&spec.disk.image, 1 << 20, None)
        .await
        .unwrap();
    let backend = KvmBackend::with_settings(&dir.join("vms"), accelerator, settings).unwrap();
    (backend, spec)
}

#[tokio::test]
async fn a_guest_is_fitted_to_36_address_bits() {
    if let Err(reason) = tiny::image() {
        return test_env::skip(reason);
    }
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
    let (backend, mut spec) = limited_host(dir.path()).await;
    // None of these hot-plug limits fits into 36 address bits. The guest must start nevertheless, and still
    // be able to grow. At 2816 MiB, QEMU starts to place memory above 4 GiB, so both sides of that size are
    // tried.
    let huge_limit_mib = Some(512 << 10);
    for (memory_mib, max_mib) in [(4096, None), (2815, huge_limit_mib), (2816, huge_limit_mib)] {
        spec.memory_mib = memory_mib;
        spec.hotplug = HotplugLimits::new(1, memory_mib, None, max_mib);
        let mut machine = backend.start(&spec).await.unwrap();
        assert_eq!(machine.platform().unwrap().address_bits, Some(36));
        let mut size = machine.size().await.unwrap().unwrap();
        size.memory_mib += 128;
        machine.resize(size).await.unwrap();
        assert_eq!(machine.size().await.unwrap(), Some(size));
        machine.end().await.unwrap();
    }
    // With 31 GiB, even the boot memory does not fit beside the PCI window.
    spec.memory_mib = 31 << 10;
    let error = backend.start(&spec).await.unwrap_err().to_string();
    assert!(error.contains("only 36 address bits"), "{error}");
}

#[tokio::test]
async fn windows_starts_without_hyper_v_and_only_an_inconclusive_probe_is_repeated() {
    if let Err(reason) = tiny::image() {
        return test_env::skip(reason);
    }
    // The backend probes Hyper-V support before it starts Windows. A refusal by the kernel is final, but a
    // lack of memory says nothing about Hyper-V, so that probe must be repeated at the next start.
    for (message, is_probe_repeated) in [
        ("kernel doesn't allow setting HyperV VP_INDEX", false),
        (
            "cannot set up guest memory 'pc.ram': Cannot allocate memory",
            true,
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
        let (backend, mut spec) = limited_host(dir.path()).await;
        spec.hardware.windows = true;
        let starts_with_hyper_v = async || {
            let mut machine = backend.start(&spec).await.unwrap();
            let arguments = fs::read_to_string(format!("/proc/{}/cmdline", machine.info().pid)).unwrap();
            let reported = machine.platform().unwrap().hyper_v;
            assert_eq!(reported, arguments.contains("hv-relaxed"), "{arguments}");
            machine.end().await.unwrap();
            reported
        };
        // While this file exists, the wrapper refuses Hyper-V with the file's text.
        let refusal = dir.path().join("qemu.refusal");
        fs::write(&refusal, message).unwrap();
        assert!(!starts_with_hyper_v().await);
        let info = backend.host_info().unwrap();
        assert!(
            info.missing_reason("hyper-v").unwrap().ends_with(message),
            "{info:?}"
        );

        // The host now accepts Hyper-V, but only a repeated probe can find that out.
        fs::remove_file(refusal).unwrap();
        assert_eq!(starts_with_hyper_v().await, is_probe_repeated, "{message}");
    }
}

#[tokio::test]
async fn no_guest_starts_without_a_feature_whose_probe_timed_out() {
    if let Err(reason) = tiny::image() {
        return test_env::skip(reason);
    }
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
    let (backend, mut spec) = limited_host(dir.path()).await;
    spec.hardware.windows = true;
    // While this file exists, the wrapper never answers a probe for Hyper-V.
    let stall = dir.path().join("qemu.stall");
    fs::write(&stall, "").unwrap();
    let error = backend.start(&spec).await.unwrap_err();
    assert!(matches!(error, HypervisorError::Timeout { .. }), "{error}");

    fs::remove_file(stall).unwrap();
    let mut machine = backend.start(&spec).await.unwrap();
    assert!(machine.platform().unwrap().hyper_v);
    machine.end().await.unwrap();
}

#[tokio::test]
async fn no_guest_starts_unconfined_because_the_probe_timed_out() {
    if !nix::unistd::geteuid().is_root() {
        return test_env::unsupported("confinement needs root");
    }
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
    let (_, spec) = limited_host(dir.path()).await;
    let settings = Settings {
        program: dir.path().join("qemu").to_str().unwrap().to_owned(),
        ..Settings::default()
    };
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    let backend = KvmBackend::with_settings(&dir.path().join("vms"), accelerator, settings).unwrap();
    let error = backend.start(&spec).await.unwrap_err();
    assert!(matches!(error, HypervisorError::Timeout { .. }), "{error}");
    let info = backend.host_info().unwrap();
    assert!(
        info.missing_reason("confinement")
            .unwrap()
            .starts_with("not known yet"),
        "{info:?}"
    );
}
