//! Runs the contract suite against every hypervisor backend: QEMU, the Firecracker mock, the real Firecracker
//! if `HEARTH_FIRECRACKER` is set, and the in-memory fake.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use plasmavmc_hypervisor::fake::{FakeHost, FakeHypervisor};
use plasmavmc_hypervisor::firecracker::{Settings, toy_kernel};
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, AcceleratorPreference, Capabilities, DirectBoot, DiskSpec, ExitReason,
    FirecrackerBackend, HostSettings, Hypervisor, HypervisorRegistry, ImageFormat, KvmBackend, MachineId,
    MachineSpec, NetBackend, NicSpec,
};
use serde_json::json;

use crate::suite::{self, BackendFixture, kill_process};
use crate::{boot_sector, tiny};

/// The binary of the Firecracker mock.
const MOCK_FIRECRACKER: &str = env!("CARGO_BIN_EXE_firecracker-imitation");
/// The backend name of the in-memory fake.
const IN_MEMORY_BACKEND: &str = "imitation";

fn machine_spec(name: &str, image: &Path, format: ImageFormat) -> MachineSpec {
    MachineSpec {
        id: MachineId::try_from(format!("{name}-{}", std::process::id())).unwrap(),
        // Arbitrary values. The suite checks that the backend returns them unchanged.
        epoch: 3,
        generation: 7,
        name: name.to_owned(),
        vcpus: 1,
        memory_mib: 192,
        hotplug: Default::default(),
        disk: DiskSpec {
            image: image.to_owned(),
            format,
            size_bytes: 0,
        },
        seed: None,
        seed_url: None,
        nic: None,
        movable: false,
        volumes: Vec::new(),
        boot_volume: None,
        rescue: None,
        platform: plasmavmc_hypervisor::Platform::default(),
        hardware: Default::default(),
        uuid: None,
        root_serial: None,
        microvm: Default::default(),
    }
}

/// Creates a root directory deep enough that socket paths in it exceed the Unix socket path limit.
fn long_root(dir: &Path) -> PathBuf {
    let root = dir.join("a".repeat(60)).join("b".repeat(60));
    std::fs::create_dir_all(&root).unwrap();
    root.canonicalize().unwrap()
}

/// Writes 1 MiB of arbitrary bytes, for guests that never read their disk.
fn raw_image(dir: &Path) -> PathBuf {
    let image = dir.join("image.raw");
    std::fs::write(&image, vec![0x5a; 1 << 20]).unwrap();
    image
}

#[tokio::test]
async fn qemu_satisfies_contract() {
    // The suite boots the guest several times but never logs in, so a boot sector suffices outside full test
    // runs.
    if test_env::is_full() {
        run_qemu_suite("contract-qemu", Boot::Firmware).await;
    } else {
        run_qemu_suite_with_boot_sector().await;
    }
}

async fn run_qemu_suite_with_boot_sector() {
    if Command::new("qemu-system-x86_64")
        .arg("--version")
        .output()
        .is_err()
    {
        return test_env::skip("needs `qemu-system-x86_64`");
    }
    let dir = tempfile::tempdir().unwrap();
    let image = dir.path().join("image.raw");
    boot_sector::write_responsive_guest(&image);
    let root = long_root(dir.path());
    let backend_root = root.clone();
    let fixture = BackendFixture {
        open: Box::new(move || Arc::new(KvmBackend::new(&backend_root, tcg_accelerator()).unwrap())),
        spec: machine_spec("contract-qemu", &image, ImageFormat::Raw),
        root: Some(root),
        boot_marker: boot_sector::BOOT_MARKER,
        ready_marker: boot_sector::BOOT_MARKER,
        console_exchange: None,
        tick_marker: None,
        endings: &[],
        // The machine's disk is a copy-on-write overlay of `image`. The guest never writes to that disk, so
        // it reads the replaced boot sector at its next start.
        disable_power_button: Box::new(move || boot_sector::write_unresponsive_guest(&image)),
        crash: Box::new(kill_process),
    };
    suite::run(&fixture).await;
}

fn tcg_accelerator() -> Accelerator {
    Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    }
}

#[tokio::test]
async fn microvm_satisfies_contract() {
    run_qemu_suite("contract-microvm", Boot::Microvm).await;
}

/// How QEMU boots the Linux guest.
#[derive(Clone, Copy)]
enum Boot {
    /// From the disk image, through the firmware.
    Firmware,
    /// As a microvm, into which QEMU loads the kernel directly.
    Microvm,
}

/// Copies the kernel and initrd out of `image` into `dir`.
fn extract_kernel(image: &Path, dir: &Path) -> DirectBoot {
    // `IMAGE@@1M` tells mcopy that the FAT partition starts at 1 MiB, and `::NAME` is a file in it.
    let unpack_script = "qemu-img convert \"$0\" raw && mcopy -i raw@@1M ::kernel ::initrd .";
    // The shell receives `image` as `$0`.
    let unpack_status = Command::new("sh")
        .args(["-c", unpack_script])
        .arg(image)
        .current_dir(dir)
        .status();
    assert!(unpack_status.unwrap().success());
    DirectBoot {
        kernel: dir.join("kernel"),
        initrd: Some(dir.join("initrd")),
        args: "console=ttyS0 quiet mitigations=off no_timer_check".to_owned(),
    }
}

/// Runs the suite with `tiny`, the project's small Linux guest.
async fn run_qemu_suite(name: &str, boot: Boot) {
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    let dir = tempfile::tempdir().unwrap();
    let root = long_root(dir.path());
    let backend_root = root.clone();
    let direct_boot = match boot {
        Boot::Firmware => None,
        Boot::Microvm => Some(extract_kernel(&image, dir.path())),
    };
    let fixture = BackendFixture {
        open: Box::new(move || {
            Arc::new(match &direct_boot {
                Some(direct_boot) => {
                    let qemu = KvmBackend::new(&backend_root, tcg_accelerator()).unwrap();
                    qemu.microvm(&backend_root, Some(direct_boot.clone())).unwrap()
                }
                None => KvmBackend::new(&backend_root, tcg_accelerator()).unwrap(),
            })
        }),
        spec: machine_spec(name, &image, ImageFormat::Qcow2),
        root: Some(root),
        boot_marker: "hearth-tiny: kernel is up",
        ready_marker: "tiny login: ",
        console_exchange: None, // console input is covered by tests/qemu.rs in the hypervisor crate
        tick_marker: None,
        endings: &[],
        disable_power_button: Box::new(|| {}), // a guest that is still booting ignores the power button
        crash: Box::new(kill_process),
    };
    suite::run(&fixture).await;
}

#[tokio::test]
async fn in_memory_backend_satisfies_contract() {
    let dir = tempfile::tempdir().unwrap();
    let image = raw_image(dir.path());
    let host = FakeHost::new();
    let spec = machine_spec("contract-memory", &image, ImageFormat::Raw);
    // Each of the fixture's three closures needs its own handle to the same host.
    let host_for_open = host.clone();
    let host_for_power_button = host.clone();
    let host_for_crash = host;
    let id = spec.id.clone();
    let fixture = BackendFixture {
        open: Box::new(move || Arc::new(FakeHypervisor::named(IN_MEMORY_BACKEND, host_for_open.clone()))),
        spec,
        root: None,
        boot_marker: "imitated console",
        ready_marker: "imitated console",
        console_exchange: None,
        tick_marker: None,
        endings: &[],
        disable_power_button: Box::new(move || host_for_power_button.set_ignore_power_button(true)),
        crash: Box::new(move |_pid| host_for_crash.crash(&id)),
    };
    suite::run(&fixture).await;
}

#[tokio::test]
async fn firecracker_satisfies_contract_against_mock() {
    let jailer = None;
    run_mock_firecracker_suite("contract-firecracker", jailer).await;
}

#[tokio::test]
async fn jailed_firecracker_satisfies_contract() {
    if !nix::unistd::geteuid().is_root() {
        return test_env::unsupported("a jailer needs root");
    }
    // This script stands in for Firecracker's jailer, and runs the mock as another user.
    let jailer = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/jailer");
    run_mock_firecracker_suite("contract-jail", Some(jailer)).await;
}

async fn run_mock_firecracker_suite(name: &str, jailer: Option<PathBuf>) {
    let jailed = jailer.is_some();
    if !enter_network_namespace() {
        return;
    }
    if Command::new("qemu-img").arg("--version").output().is_err() {
        return println!("SKIPPED: `qemu-img` is not installed (package qemu-utils)");
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(&dir, PermissionsExt::from_mode(0o700)).unwrap();
    let kernel = dir.path().join("kernel");
    let seed = dir.path().join("seed.iso");
    std::fs::write(&kernel, "kernel").unwrap();
    std::fs::write(&seed, "seed").unwrap();
    let mut spec = machine_spec(name, &raw_image(dir.path()), ImageFormat::Raw);
    spec.disk.size_bytes = 8 << 20;
    spec.seed = Some(seed);
    spec.nic = Some(create_tap());
    let settings = Settings {
        program: MOCK_FIRECRACKER.into(),
        jailer,
        kernel: Some(kernel),
        initrd: None,
        boot_args: "console=ttyS0 reboot=k panic=1".to_owned(),
    };
    let root = long_root(dir.path());
    let backend_root = root.clone();
    let fixture = BackendFixture {
        open: Box::new(move || Arc::new(FirecrackerBackend::new(&backend_root, settings.clone()).unwrap())),
        spec,
        root: Some(root),
        boot_marker: "imitation: kernel is up",
        ready_marker: "imitation: kernel is up",
        console_exchange: Some(("hello\n", "heard: hello")),
        tick_marker: Some("tick "),
        endings: &[
            ("poweroff\n", ExitReason::PoweredOff),
            ("panic\n", ExitReason::Crashed),
            ("reboot\n", ExitReason::Rebooted),
        ],
        // The suite stops this guest with a grace period of zero, which the mock's shutdown always exceeds.
        disable_power_button: Box::new(|| {}),
        crash: Box::new(move |pid| {
            // Only this hook receives the PID, so the jail is checked here: only a jailed process runs as
            // another user.
            assert_eq!(runs_as_other_user(pid), jailed);
            kill_process(pid);
        }),
    };
    suite::run(&fixture).await;
}

/// Gives this thread and the processes that it starts a network of their own, for taps. Returns `false`, and skips
/// the test, without the privilege for that.
pub(crate) fn enter_network_namespace() -> bool {
    let result = nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET);
    if result.is_err() {
        test_env::unsupported("a tap needs root");
    }
    result.is_ok()
}

/// Creates a tap as the agent does: without an owner.
fn create_tap() -> NicSpec {
    let ifname = "hearth0a".to_owned();
    let multiqueue = false;
    plasmavmc_hypervisor::tap::create(&ifname, multiqueue).unwrap();
    NicSpec {
        mac: "02:00:00:00:00:0a".to_owned(),
        backend: NetBackend::Tap { ifname },
    }
}

fn runs_as_other_user(pid: u32) -> bool {
    let uid = std::fs::metadata(format!("/proc/{pid}")).unwrap().uid();
    uid != nix::unistd::geteuid().as_raw()
}

/// Uses a toy kernel of a few instructions that prints ticks and resets on Ctrl+Alt+Del, because ordinary
/// kernels hang under nested KVM on many test machines. The backend uses the jailer if it is in the same
/// directory as the `firecracker` binary.
#[tokio::test]
async fn real_firecracker_satisfies_contract() {
    let Some(program) = std::env::var_os("HEARTH_FIRECRACKER").map(PathBuf::from) else {
        return test_env::unsupported("HEARTH_FIRECRACKER names no firecracker binary");
    };
    if let Err(error) = std::fs::File::options().read(true).write(true).open("/dev/kvm") {
        return test_env::unsupported(format_args!("/dev/kvm cannot be opened: {error}"));
    }
    let dir = tempfile::tempdir().unwrap();
    let kernel = dir.path().join("kernel");
    std::fs::write(&kernel, toy_kernel::kernel()).unwrap();
    let settings = Settings {
        program: program.canonicalize().unwrap(),
        jailer: None,
        kernel: Some(kernel.clone()),
        initrd: None,
        boot_args: "console=ttyS0 reboot=k panic=1".to_owned(),
    };
    let mut spec = machine_spec("contract-real", &raw_image(dir.path()), ImageFormat::Raw);
    // The guest ignores its cloud-init seed drive, so any file will do.
    spec.seed = Some(raw_image(dir.path()));
    if !enter_network_namespace() {
        return;
    }
    spec.nic = Some(create_tap());
    let is_jailed = settings.program.with_file_name("jailer").exists();
    let root = long_root(dir.path());
    let backend_root = root.clone();
    let fixture = BackendFixture {
        open: Box::new(move || Arc::new(FirecrackerBackend::new(&backend_root, settings.clone()).unwrap())),
        spec,
        root: Some(root),
        boot_marker: toy_kernel::BOOT_MARKER,
        ready_marker: toy_kernel::BOOT_MARKER,
        console_exchange: None,
        tick_marker: Some(toy_kernel::TICK_MARKER),
        endings: &[],
        disable_power_button: Box::new(move || {
            // `test al, 1` becomes `test al, 0`, so the guest never sees a key.
            let mut code = toy_kernel::kernel();
            let test = code.windows(3).position(|bytes| bytes == [0xa8, 0x01, 0x75]);
            code[test.unwrap() + 1] = 0;
            std::fs::write(&kernel, code).unwrap();
        }),
        crash: Box::new(move |pid| {
            assert_eq!(runs_as_other_user(pid), is_jailed);
            kill_process(pid);
        }),
    };
    suite::run(&fixture).await;
}

/// Only the registry knows which backends exist. Naming the in-memory fake in the configuration is therefore
/// enough to use it like any other backend.
#[tokio::test]
async fn registry_selects_additional_backend_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let host = HostSettings {
        data_dir: dir.path().to_owned(),
        accelerator: AcceleratorPreference::Tcg,
        probe_image: None,
        probe_cache_dir: dir.path().to_owned(),
    };
    let settings = BTreeMap::from([(IN_MEMORY_BACKEND.to_owned(), json!({}))]);
    let registry = HypervisorRegistry::open(&host, &settings).await.unwrap();
    // QEMU's backends are registered even if the configuration does not name them.
    let names: Vec<_> = registry.iter().map(|backend| backend.name()).collect();
    assert_eq!(names, [IN_MEMORY_BACKEND, "kvm", "microvm"]);

    // The selected backend takes a machine through its lifecycle.
    let backend = registry.get(IN_MEMORY_BACKEND).unwrap().clone();
    let mut spec = machine_spec("third", &raw_image(dir.path()), ImageFormat::Raw);
    spec.seed = None;
    let hypervisor: Arc<dyn Hypervisor> = backend.clone();
    let mut machine = hypervisor.start(&spec).await.unwrap();
    machine.pause().await.unwrap();
    machine.resume().await.unwrap();
    machine.end().await.unwrap();
    backend.delete(&spec.id).await.unwrap();
}

#[tokio::test]
async fn firecracker_reports_and_enforces_its_capabilities() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = dir.path().join("kernel");
    std::fs::write(&kernel, "kernel").unwrap();
    let settings = Settings {
        program: MOCK_FIRECRACKER.into(),
        jailer: None,
        kernel: Some(kernel),
        initrd: None,
        boot_args: String::new(),
    };
    let backend = FirecrackerBackend::new(&dir.path().join("vms"), settings).unwrap();
    let expected = Capabilities {
        max_vcpus: 32,
        user_network: false,
        reboot_by_guest: false,
        reset_in_place: false,
        vnc: false,
        hot_plug_disks: false,
        live_migration: false,
    };
    assert_eq!(backend.capabilities(), expected);

    // A machine that needs a missing capability is rejected, and leaves nothing behind.
    let mut spec = machine_spec("user-network", &raw_image(dir.path()), ImageFormat::Raw);
    spec.nic = Some(NicSpec {
        mac: "02:00:00:00:00:0b".to_owned(),
        backend: NetBackend::User {
            forwards: Vec::new(),
            outbound: false,
        },
    });
    let error = backend.start(&spec).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("firecracker cannot use the user-mode network"),
        "{error}"
    );
    assert!(backend.inventory().unwrap().machines.is_empty());
}

#[tokio::test]
async fn firecracker_is_offered_only_after_it_has_started_a_machine() {
    let dir = tempfile::tempdir().unwrap();
    let truncated_bzimage = dir.path().join("vmlinuz");
    std::fs::write(&truncated_bzimage, [&[0; 0x202][..], b"HdrS"].concat()).unwrap();
    for (program, kernel, problem) in [
        (MOCK_FIRECRACKER, None, None),
        ("/bin/false", None, Some("firecracker failed")),
        (
            MOCK_FIRECRACKER,
            Some(truncated_bzimage),
            Some("the bzImage is truncated"),
        ),
    ] {
        let settings = serde_json::from_value(json!({ "program": program, "kernel": kernel })).unwrap();
        let backend = FirecrackerBackend::new(&dir.path().join("vms"), settings).unwrap();
        assert!(backend.unavailable_reason().is_some(), "offered before its probe");
        backend.probe().await;
        match (backend.unavailable_reason(), problem) {
            (Some(reason), Some(problem)) => assert!(reason.contains(problem), "{reason}"),
            (reason, problem) => assert_eq!(reason.as_deref(), problem),
        }
        assert!(!dir.path().join("vms.probe").exists());
    }
}
