//! Tests pinned vCPUs and huge pages with a real QEMU.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;
use plasmavmc_hypervisor::kvm::{Settings, huge_pages};
use plasmavmc_hypervisor::{Accelerator, AcceleratorKind, Hypervisor, ImageFormat, KvmBackend, MachineSpec};

use crate::{qemu_volumes, sweep};

fn backend(dir: &Path, pinned_cpus: Vec<usize>) -> KvmBackend {
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    let settings = Settings {
        pinned_cpus,
        ..Settings::default()
    };
    KvmBackend::with_settings(&dir.join("vms"), accelerator, settings).unwrap()
}

/// Returns a machine with an empty disk, which stays in its firmware.
fn blank_guest(dir: &Path, name: &str) -> MachineSpec {
    let image = dir.join(format!("{name}.raw"));
    fs::write(&image, vec![0; 1 << 20]).unwrap();
    let mut spec = qemu_volumes::spec(name, &image, Vec::new());
    spec.disk.format = ImageFormat::Raw;
    spec
}

/// Returns the CPUs that the vCPU thread of an emulating QEMU may use, as the kernel lists them.
fn vcpu_affinity(pid: u32) -> String {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let mut statuses =
        threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok());
    let status = statuses
        .find(|status| status.starts_with("Name:\tALL CPUs/TCG"))
        .unwrap();
    let list = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    list.unwrap().trim().to_owned()
}

#[tokio::test]
async fn a_host_cpu_belongs_to_one_guest_until_its_process_ends() {
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().join("vms"));
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap();
    let cpu = (0..CpuSet::count())
        .rfind(|cpu| allowed.is_set(*cpu).unwrap())
        .unwrap();
    let [first, second] = ["first", "second"].map(|name| {
        let mut spec = blank_guest(dir.path(), name);
        spec.hardware.pinned_cpus = true;
        spec
    });
    let mut machine = backend(dir.path(), vec![cpu]).start(&first).await.unwrap();
    assert_eq!(vcpu_affinity(machine.info().pid), cpu.to_string());

    // A new backend, as after a restart of the agent, finds the CPU taken.
    let backend = backend(dir.path(), vec![cpu]);
    let error = backend.start(&second).await.err().unwrap().to_string();
    assert!(error.contains("pin 1 vCPUs, because 0 of its 1"), "{error}");
    machine.stop(Duration::ZERO).await.unwrap();
    let mut machine = backend.start(&second).await.unwrap();
    assert_eq!(vcpu_affinity(machine.info().pid), cpu.to_string());
    machine.stop(Duration::ZERO).await.unwrap();
}

#[tokio::test]
async fn a_guest_gets_huge_pages_or_the_reason_why_not() {
    const PAGE_BYTES: u64 = 2 << 20;
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().join("vms"));
    let mut spec = blank_guest(dir.path(), "huge");
    spec.hardware.huge_page_bytes = Some(PAGE_BYTES);
    let started = backend(dir.path(), Vec::new()).start(&spec).await;
    if !huge_pages::has_pool(PAGE_BYTES) {
        let error = started.err().unwrap().to_string();
        assert!(
            error.contains("64 huge pages of 2 MiB, because 0 are free"),
            "{error}"
        );
        test_env::unsupported("starting a guest on huge pages needs 64 of 2 MiB, and the host has none");
        return;
    }
    let mut machine = started.unwrap();
    let mappings = fs::read_to_string(format!("/proc/{}/smaps", machine.info().pid)).unwrap();
    let mut page_sizes = mappings
        .lines()
        .filter_map(|line| line.strip_prefix("KernelPageSize:"));
    assert!(page_sizes.any(|size| size.trim() == "2048 kB"));
    machine.stop(Duration::ZERO).await.unwrap();
}
