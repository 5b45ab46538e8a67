//! Lifecycle tests of a real guest, from first start to deletion, using QEMU with TCG and the tiny image (a
//! minimal Linux for tests).
//!
//! A guest outlives the node's agent that started it. After a restart, the agent *adopts* the running
//! process.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use plasmavmc_hypervisor::kvm::probe::decide;
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, AcceleratorPreference, AdoptOutcome, ConsoleStream, DiskSpec, ExitReason,
    Forward, Hypervisor, HypervisorError, ImageFormat, KvmBackend, Machine, MachineId, MachineSpec,
    NetBackend, NicSpec, RunState,
};
use test_env::wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::{sweep, tiny};

const EPOCH: u64 = 3;
const GENERATION: u64 = 7;
const ECHO_PORT: u16 = 7;
const SSH_PORT: u16 = 22;
/// A guest port is forwarded from the host port that is this much higher.
const HOST_PORT_OFFSET: u16 = 10_000;

/// Long enough for a guest under TCG on a host that is also running builds.
const BOOT_TIMEOUT: Duration = Duration::from_secs(90);

fn backend(root: &Path) -> KvmBackend {
    let accelerator = Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: "test".to_owned(),
    };
    KvmBackend::new(root, accelerator).unwrap()
}

fn spec(image: &Path, host: Ipv4Addr) -> MachineSpec {
    let forward = |port| Forward {
        host: std::net::SocketAddrV4::new(host, HOST_PORT_OFFSET + port),
        guest_port: port,
    };
    MachineSpec {
        id: MachineId::try_from(format!("qemu-test-{}", std::process::id())).unwrap(),
        epoch: EPOCH,
        generation: GENERATION,
        name: "qemu-test".to_owned(),
        vcpus: 1,
        memory_mib: 192,
        hotplug: Default::default(),
        disk: DiskSpec {
            image: image.to_owned(),
            format: ImageFormat::Qcow2,
            size_bytes: 0,
        },
        seed: None,
        seed_url: None,
        nic: Some(NicSpec {
            mac: "02:00:00:00:00:09".to_owned(),
            backend: NetBackend::User {
                forwards: vec![forward(ECHO_PORT), forward(SSH_PORT)],
                outbound: false,
            },
        }),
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

async fn read_until(console: &mut Box<dyn ConsoleStream>, marker: &str) -> String {
    let mut output = Vec::new();
    let reading = async {
        let mut buffer = [0; 4096];
        while !String::from_utf8_lossy(&output).contains(marker) {
            let n = console.read(&mut buffer).await.unwrap();
            assert!(
                n > 0,
                "the console closed before `{marker}`: {}",
                String::from_utf8_lossy(&output)
            );
            output.extend_from_slice(&buffer[..n]);
        }
    };
    let in_time = timeout(BOOT_TIMEOUT, reading).await.is_ok();
    let text = String::from_utf8_lossy(&output).into_owned();
    assert!(in_time, "no `{marker}` in time: {text}");
    text
}

/// Sends a line to the guest's echo service, and returns the reply.
async fn echo(address: Ipv4Addr) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect((address, HOST_PORT_OFFSET + ECHO_PORT)).await?;
    stream.write_all(b"hello guest\n").await?;
    let mut reply = vec![0; 12];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

/// Retries until the guest echoes, because QEMU accepts connections before the guest is listening.
async fn echo_until_answered(address: Ipv4Addr) {
    let reply = wait::until_async(
        "the guest echoes",
        Duration::from_secs(30),
        async || match timeout(Duration::from_secs(5), echo(address)).await {
            Ok(Ok(reply)) => Ok(reply),
            other => Err(format!("{other:?}")),
        },
    )
    .await;
    assert_eq!(reply, b"hello guest\n");
}

fn sha256_of(path: &Path) -> String {
    let output = std::process::Command::new("sha256sum")
        .arg(path)
        .output()
        .unwrap();
    String::from_utf8_lossy(&output.stdout)
        .split(' ')
        .next()
        .unwrap()
        .to_owned()
}

/// Whether the process runs. A zombie still has a `/proc` entry, but no open files.
fn is_running(pid: u32) -> bool {
    Path::new(&format!("/proc/{pid}/fd/0")).exists()
}

/// Returns the targets of all file descriptors that a process has open.
fn open_files(pid: u32) -> Vec<String> {
    let links = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    links
        .flatten()
        .filter_map(|entry| std::fs::read_link(entry.path()).ok())
        .map(|target| target.to_string_lossy().into_owned())
        .collect()
}

#[tokio::test]
async fn a_guest_is_started_adopted_stopped_and_deleted() {
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    let dir = tempfile::tempdir().unwrap();
    // The backend must work in a directory whose path exceeds the limit for Unix sockets.
    let root = dir.path().join("a".repeat(60)).join("b".repeat(60));
    let _cleanup = sweep::ProcessCleanup(root.clone());
    // Derive a loopback address from the pid, so that concurrent runs do not share forwarded ports.
    let pid_bytes = std::process::id().to_be_bytes();
    let address = Ipv4Addr::new(127, 78, pid_bytes[2], pid_bytes[3] | 1);
    let image_hash = sha256_of(&image);
    let spec = spec(&image, address);

    // Boot the guest, and use its console and network.
    let old_backend = backend(&root);
    let started = Instant::now();
    let machine = old_backend.start(&spec).await.unwrap();
    assert!(matches!(
        old_backend.start(&spec).await,
        Err(HypervisorError::AlreadyRunning(_))
    ));
    let pid = machine.info().pid;
    let mut console = machine.console().await.unwrap();
    let text = read_until(&mut console, "login: ").await;
    println!("login after {:.2} s", started.elapsed().as_secs_f64());
    assert!(
        text.contains("hearth-tiny: kernel is up") && text.contains("tiny login: "),
        "{text}"
    );
    echo_until_answered(address).await;
    console.write_all(b"root\n").await.unwrap();
    read_until(&mut console, "# ").await;
    console.write_all(b"echo 6 times 7 is $((6*7))\n").await.unwrap();
    read_until(&mut console, "6 times 7 is 42").await;

    assert_no_inherited_files(pid, &image);

    // Simulate an agent restart: a new backend adopts the same process, with its whole console history.
    drop((console, machine, old_backend));
    let new_backend = backend(&root);
    let AdoptOutcome::Running(mut machine) = new_backend.adopt(&spec.id).await.unwrap() else {
        panic!("not adopted")
    };
    let info = machine.info().clone();
    assert_eq!(info.pid, pid);
    assert_eq!(info.epoch, EPOCH);
    assert_eq!(info.generation, GENERATION);
    assert_eq!(info.accelerator.as_str(), "tcg");
    let history = machine.console_history(1 << 16).unwrap();
    assert!(String::from_utf8_lossy(&history).contains("6 times 7 is 42"));
    let inventory = new_backend.inventory().unwrap();
    assert_eq!(inventory.machines, vec![spec.id.clone()]);
    assert_eq!(inventory.orphans, Vec::<String>::new());
    pause_and_resume(&mut machine, address).await;

    check_clean_shutdown(&new_backend, &spec, &mut machine, pid).await;
    check_crash_is_detected(&new_backend, &spec).await;
    check_deletion(&new_backend, &spec, &root).await;
    assert_eq!(image_hash, sha256_of(&image), "the base image was written to");
}

/// QEMU has only devices, its own files and the image open.
fn assert_no_inherited_files(pid: u32, image: &Path) {
    let unexpected_files: Vec<String> = open_files(pid)
        .into_iter()
        .filter(|file| {
            // Sockets and pipes have no path.
            let is_path = file.starts_with('/');
            let is_device = file.starts_with("/dev/");
            // The name of the backend's root directory consists of the letter `b`.
            let is_own_file = file.contains("/bbb");
            is_path && !is_device && !is_own_file && *file != image.to_string_lossy()
        })
        .collect();
    assert!(
        unexpected_files.is_empty(),
        "inherited files: {unexpected_files:?}"
    );
}

/// A clean shutdown ends the process and is recorded.
async fn check_clean_shutdown(
    new_backend: &KvmBackend,
    spec: &MachineSpec,
    machine: &mut Box<dyn Machine>,
    pid: u32,
) {
    let stop_started = Instant::now();
    assert_eq!(
        machine.stop(Duration::from_secs(20)).await.unwrap(),
        ExitReason::PoweredOff
    );
    println!("stopped after {:.2} s", stop_started.elapsed().as_secs_f64());
    assert!(!is_running(pid));
    let AdoptOutcome::Ended {
        epoch: EPOCH,
        generation: GENERATION,
        reason: ExitReason::PoweredOff,
    } = new_backend.adopt(&spec.id).await.unwrap()
    else {
        panic!("the shutdown was not recorded")
    };
}

/// Starts the guest again with the same disk, and kills its process.
async fn check_crash_is_detected(new_backend: &KvmBackend, spec: &MachineSpec) {
    let mut machine = new_backend.start(spec).await.unwrap();
    let pid = machine.info().pid;
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(pid.cast_signed()),
        nix::sys::signal::SIGKILL,
    )
    .unwrap();
    timeout(Duration::from_secs(60), async {
        while machine.status().await.unwrap() != RunState::Gone {
            machine.changed().await;
        }
    })
    .await
    .unwrap();
    drop(machine);
    assert!(matches!(
        new_backend.adopt(&spec.id).await.unwrap(),
        AdoptOutcome::Ended {
            reason: ExitReason::Crashed,
            ..
        }
    ));
}

/// Deleting a running VM kills its process.
async fn check_deletion(new_backend: &KvmBackend, spec: &MachineSpec, root: &Path) {
    let machine = new_backend.start(spec).await.unwrap();
    let pid = machine.info().pid;
    drop(machine);
    new_backend.delete(&spec.id).await.unwrap();
    assert!(!is_running(pid));
    assert_eq!(std::fs::read_dir(root).unwrap().count(), 0);
    assert!(matches!(
        new_backend.adopt(&spec.id).await.unwrap(),
        AdoptOutcome::Absent
    ));
    // Deleting the VM again is not an error.
    new_backend.delete(&spec.id).await.unwrap();
}

async fn pause_and_resume(machine: &mut Box<dyn Machine>, address: Ipv4Addr) {
    machine.pause().await.unwrap();
    assert_eq!(
        machine.status().await.unwrap(),
        RunState::Paused("paused".to_owned())
    );
    assert!(
        timeout(Duration::from_millis(700), echo(address)).await.is_err(),
        "a paused guest answered"
    );
    machine.resume().await.unwrap();
    assert_eq!(machine.status().await.unwrap(), RunState::Running);
    echo_until_answered(address).await;
}

#[tokio::test]
async fn a_failed_start_leaves_neither_process_nor_disk() {
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    let dir = tempfile::tempdir().unwrap();
    let backend = backend(dir.path());
    let mut spec = spec(&image, Ipv4Addr::new(127, 78, 0, 1));
    let nic = NicSpec {
        mac: "02:00:00:00:00:09".to_owned(),
        // This address does not belong to the host, so QEMU cannot listen on it.
        backend: NetBackend::User {
            forwards: vec![Forward {
                host: "192.0.2.1:10007".parse().unwrap(),
                guest_port: ECHO_PORT,
            }],
            outbound: false,
        },
    };
    spec.nic = Some(nic);
    let error = backend.start(&spec).await.unwrap_err();
    assert!(
        error.to_string().contains("hostfwd") || error.to_string().contains("forward"),
        "{error}"
    );
    assert!(matches!(
        backend.adopt(&spec.id).await.unwrap(),
        AdoptOutcome::Ended {
            reason: ExitReason::NeverRan,
            ..
        }
    ));

    // A missing image leaves no disk.
    spec.disk.image = dir.path().join("missing.qcow2");
    backend.delete(&spec.id).await.unwrap();
    assert!(backend.start(&spec).await.is_err());
    assert!(!backend.machine_dir(&spec.id).join("disk.qcow2").exists());
}

#[tokio::test]
async fn kvm_probe_boots_a_real_kernel_and_is_cached() {
    let image = match tiny::image() {
        Ok(image) => image,
        Err(reason) => return println!("SKIPPED: {reason}"),
    };
    if !Path::new("/dev/kvm").exists() {
        return test_env::unsupported("this machine has no /dev/kvm");
    }
    let dir = tempfile::tempdir().unwrap();

    // The first call boots a guest to find out whether KVM works. The second call reuses the result.
    let image_hash = sha256_of(&image);
    let first = decide(AcceleratorPreference::Auto, Some(&image), dir.path())
        .await
        .unwrap();
    println!("{first:?}");
    let second_probe_started = Instant::now();
    let second = decide(AcceleratorPreference::Auto, Some(&image), dir.path())
        .await
        .unwrap();
    assert_eq!(first, second);
    assert!(
        second_probe_started.elapsed() < Duration::from_secs(1),
        "the probe result was not cached"
    );

    // The probe neither writes to the image nor leaves its console log, `kvm-try-PID.log`, behind.
    assert_eq!(image_hash, sha256_of(&image));
    let leftovers: Vec<_> = std::fs::read_dir(dir.path())
        .unwrap()
        .flatten()
        .map(|entry| entry.file_name())
        .collect();
    assert!(
        !leftovers
            .iter()
            .any(|name| name.to_string_lossy().starts_with("kvm-try")),
        "{leftovers:?}"
    );
}
