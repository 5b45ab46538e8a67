//! Tests with real QEMU: what the sandbox lets it read, which host features the guest gets, and whether they
//! survive a migration.
//!
//! A *confined* QEMU runs in the sandbox: as a user of its own, in a mount namespace of its own. The guests
//! run the tiny image, a minimal Linux for tests. The *agent* is the node's service that starts them.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use plasmavmc_hypervisor::kvm::{Confinement, Settings, volume_file};
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, AdoptOutcome, DiskId, ExitReason, Hypervisor, KvmBackend, Machine,
    MachineSpec, MigrationProgress, VolumeDisk, tap,
};
use serde_json::json;
use test_env::wait;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use crate::shell::{GUEST_TIMEOUT, Shell};
use crate::{sweep, tiny};

const MIB: u64 = 1 << 20;

/// A test node. Unlike on a real node, its data directory is world-readable, so only the sandbox protects it.
struct Node {
    _cleanup: sweep::ProcessCleanup,
    dir: tempfile::TempDir,
    image: PathBuf,
}

impl Node {
    /// Returns `None` and reports a skip if guests cannot be confined on this host.
    async fn new() -> Option<Self> {
        let image = match tiny::image() {
            Ok(image) => image,
            Err(reason) => {
                test_env::skip(reason);
                return None;
            }
        };
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
        let node = Self { _cleanup, dir, image };

        // Let a backend probe what this host supports.
        let probe_backend = node.backend("trial", Settings::default());
        probe_backend.refresh().await;
        match probe_backend.host_info().unwrap().missing_reason("confinement") {
            // Missing privileges skip the test: "the agent does not run as root", "the agent lacks
            // CAPABILITY" or an EPERM. Any other reason is a failure.
            Some(reason) if reason.starts_with("the agent") || reason.contains("not permitted") => {
                test_env::unsupported(format!("guests cannot be confined: {reason}"));
                None
            }
            missing => {
                assert_eq!(missing, None);
                Some(node)
            }
        }
    }

    /// Returns a backend that keeps its machines in the subdirectory `name`. Backends with different names
    /// act as different hosts.
    fn backend(&self, name: &str, settings: Settings) -> KvmBackend {
        let accelerator = Accelerator {
            kind: AcceleratorKind::Tcg,
            reason: "test".to_owned(),
        };
        KvmBackend::with_settings(&self.dir.path().join(name), accelerator, settings).unwrap()
    }

    fn spec(&self, id: &str) -> MachineSpec {
        let disk = json!({ "image": self.image, "format": "qcow2", "size_bytes": 0 });
        let id = format!("{id}-{}", std::process::id());
        let spec = json!({ "id": id, "epoch": 1, "generation": 1, "name": id, "vcpus": 1, "memory_mib": 192, "disk": disk });
        serde_json::from_value(spec).unwrap()
    }

    /// Creates an empty volume. `number` only makes its ID unique.
    async fn volume(&self, number: u32) -> VolumeDisk {
        let id = DiskId::try_from(format!("0199c2f2-7d3c-7a53-9b7e-{number:012}")).unwrap();
        let path = self
            .dir
            .path()
            .join("volumes")
            .join(id.as_str())
            .join("disk.qcow2");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        volume_file::create(&path, 8 * MIB, None).await.unwrap();
        serde_json::from_value(json!({ "id": id, "path": path })).unwrap()
    }
}

/// Returns a field of `/proc/PID/status`, with single spaces between its values.
fn status_field(pid: u32, name: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Whether a shell command succeeds with the user, the groups and the mounts of a process. The script gets
/// `path` as `$0`.
fn succeeds_as(pid: u32, script: &str, path: &Path) -> bool {
    let owner = fs::metadata(format!("/proc/{pid}")).unwrap();
    // `nsenter` enters the mount namespace and runs `setpriv`, which changes the user and runs `sh`.
    let output = Command::new("nsenter")
        .args(["--mount", "--target", &pid.to_string()])
        .args(["setpriv", "--groups", &status_field(pid, "Groups")])
        .args(["--reuid", &owner.uid().to_string()])
        .args(["--regid", &owner.gid().to_string()])
        .args(["sh", "-c", script])
        .arg(path)
        .output()
        .unwrap();
    output.status.success()
}

fn can_read(pid: u32, path: &Path) -> bool {
    assert!(path.is_file(), "{} does not exist", path.display());
    succeeds_as(pid, r#"head -c 1 "$0""#, path)
}

fn can_open_for_writing(pid: u32, path: &Path) -> bool {
    // Appending nothing opens or creates the file without changing its contents.
    succeeds_as(pid, r#": >>"$0""#, path)
}

fn command_line(machine: &dyn Machine) -> String {
    fs::read_to_string(format!("/proc/{}/cmdline", machine.info().pid))
        .unwrap()
        .replace('\0', " ")
}

#[tokio::test]
async fn the_qemu_user_can_read_no_key_and_no_foreign_disk() {
    let Some(node) = Node::new().await else { return };

    // Two guests run on a node that has a world-readable key. The test looks from the side of the guest
    // `own`, whose volume is attached only later.
    let key = node.dir.path().join("node.key");
    fs::write(&key, "a key").unwrap();
    fs::set_permissions(&key, Permissions::from_mode(0o644)).unwrap();
    let backend = node.backend("vms", Settings::default());
    let own_volume = node.volume(1).await;
    let other_volume = node.volume(2).await;
    let unattached = node.volume(3).await;
    let own_spec = node.spec("own");
    let mut other_spec = node.spec("other");
    other_spec.volumes.push(other_volume.clone());
    // Neither guest needs to boot, so pause them.
    let mut own = backend.start(&own_spec).await.unwrap();
    own.pause().await.unwrap();
    let mut other = backend.start(&other_spec).await.unwrap();
    other.pause().await.unwrap();
    let pid = own.info().pid;
    let other_pid = other.info().pid;

    assert_separate_unprivileged_users(pid, other_pid);

    // QEMU reads only its own disks, and a volume only once that is attached.
    let own_dir = backend.machine_dir(&own_spec.id);
    let other_dir = backend.machine_dir(&other_spec.id);
    let own_disk = own_dir.join("disk.qcow2");
    let other_disk = other_dir.join("disk.qcow2");
    assert!(can_read(pid, &own_disk) && can_read(pid, &node.image));
    assert!(can_read(other_pid, &other_disk) && can_read(other_pid, &other_volume.path));
    for foreign in [
        &key,
        &other_disk,
        &other_volume.path,
        &unattached.path,
        &own_volume.path,
    ] {
        assert!(!can_read(pid, foreign), "{} is readable", foreign.display());
    }
    own.plug(&own_volume).await.unwrap();
    assert!(can_read(pid, &own_volume.path) && !can_read(other_pid, &own_volume.path));

    // QEMU can write its disk, but not the image or the agent's record of the machine. Nor can it create a
    // file in the machine's directory.
    assert!(can_open_for_writing(pid, &own_disk));
    for protected in [&node.image, &own_dir.join("intent.json"), &own_dir.join("new")] {
        assert!(
            !can_open_for_writing(pid, protected),
            "{} is writable",
            protected.display()
        );
    }
    own.end().await.unwrap();
    other.end().await.unwrap();

    check_unconfined_guest(&node, &backend, &own_spec, &own_volume, &key).await;
}

/// Each QEMU has its own, unprivileged user.
fn assert_separate_unprivileged_users(pid: u32, other_pid: u32) {
    assert_ne!(status_field(pid, "Uid"), status_field(other_pid, "Uid"));
    assert!(!status_field(pid, "Uid").split(' ').any(|uid| uid == "0"));
    assert_eq!(status_field(pid, "CapPrm"), "0000000000000000");
    assert_eq!(status_field(pid, "NoNewPrivs"), "1");
}

/// Control case: the key is visible in the mounts of an unconfined QEMU. `backend`, which confines its own
/// guests, must still be able to take over (adopt) that guest and attach a volume to it.
async fn check_unconfined_guest(
    node: &Node,
    backend: &KvmBackend,
    own_spec: &MachineSpec,
    own_volume: &VolumeDisk,
    key: &Path,
) {
    let unconfined = Settings {
        confinement: Confinement::Off,
        ..Settings::default()
    };
    let started = node.backend("vms", unconfined).start(own_spec).await.unwrap();
    let pid = started.info().pid;
    drop(started);
    assert!(fs::read(format!("/proc/{pid}/root{}", key.display())).is_ok());
    let AdoptOutcome::Running(mut adopted) = backend.adopt(&own_spec.id).await.unwrap() else {
        panic!("the guest was not adopted")
    };
    assert!(!adopted.platform().unwrap().confined);
    adopted.plug(own_volume).await.unwrap();
    adopted.end().await.unwrap();
}

#[tokio::test]
async fn the_machine_type_is_pinned_and_unknown_models_are_refused() {
    let Some(node) = Node::new().await else { return };
    let backend = node.backend("vms", Settings::default());
    let mut spec = node.spec("pinned");
    // The second start requests no type, and must keep that of the first.
    for requested in [Some("pc-q35-6.2"), None] {
        spec.platform.machine_type = requested.map(str::to_owned);
        let mut machine = backend.start(&spec).await.unwrap();
        assert_eq!(machine.platform().unwrap().machine_type, "pc-q35-6.2");
        machine.end().await.unwrap();
    }
    // TCG has no AVX-512.
    spec.platform.cpu_model = Some("x86-64-v4".to_owned());
    let error = backend.start(&spec).await.unwrap_err().to_string();
    assert!(error.contains("cannot run the CPU model `x86-64-v4`"), "{error}");
}

#[tokio::test]
async fn user_mode_networking_keeps_only_the_capability_for_its_low_ports() {
    let Some(node) = Node::new().await else { return };
    enter_network_namespace();
    let mut spec = node.spec("ports");
    let user = json!({ "forwards": [{ "host": "0.0.0.0:22", "guest_port": 22 }], "outbound": false });
    spec.nic =
        serde_json::from_value(json!({ "mac": "02:00:00:00:00:09", "backend": { "user": user } })).unwrap();
    let mut machine = node
        .backend("vms", Settings::default())
        .start(&spec)
        .await
        .unwrap();
    // Bit 10 is CAP_NET_BIND_SERVICE.
    assert_eq!(status_field(machine.info().pid, "CapPrm"), "0000000000000400");
    machine.end().await.unwrap();
}

/// Waits until the machine reports a crash, ends its process, and returns the reported reason.
async fn wait_for_crash(machine: &mut dyn Machine) -> &'static str {
    let reason = wait::until_async("a crash is reported", GUEST_TIMEOUT, async || {
        machine.status().await.unwrap().crash_reason()
    })
    .await;
    assert_eq!(machine.end().await.unwrap(), ExitReason::Crashed);
    reason
}

/// Live-migrates a guest that boots from a volume.
async fn migrate(shell: Shell, to: &KvmBackend, spec: &MachineSpec) -> Shell {
    let mut source = shell.machine;
    let (mut target, mut incoming) = to
        .receive_migration(spec, &source.migration_spec().await.unwrap())
        .await
        .unwrap();
    tokio::io::copy(&mut source.start_migration().await.unwrap(), &mut incoming)
        .await
        .unwrap();
    drop(incoming);
    wait::until_async("the migration completes", GUEST_TIMEOUT, async || {
        matches!(
            target.migration_progress().await.unwrap(),
            MigrationProgress::Complete { .. }
        )
    })
    .await;
    target.resume().await.unwrap();
    source.end().await.unwrap();
    let console = target.console().await.unwrap();
    Shell::attach(target, console)
}

/// Returns the spec of a guest that boots from a volume with a copy of the tiny image.
async fn with_boot_volume(node: &Node, id: &str) -> MachineSpec {
    let mut spec = node.spec(id);
    let volume = node.volume(9).await;
    fs::copy(&node.image, &volume.path).unwrap();
    spec.boot_volume = Some(volume);
    spec
}

/// Creates the multiqueue tap `name` in this thread's network namespace and connects the guest's NIC to it.
fn use_tap(spec: &mut MachineSpec, name: &str) {
    let multiqueue = true;
    tap::create(name, multiqueue).unwrap();
    let nic = json!({ "mac": "02:00:00:00:00:09", "backend": { "tap": { "ifname": name } } });
    spec.nic = serde_json::from_value(nic).unwrap();
}

/// A command that crashes the guest, and the reason that must be reported.
struct Crash {
    command: &'static str,
    reason: &'static str,
}

const PANIC: Crash = Crash {
    command: "echo c >/proc/sysrq-trigger",
    reason: "the guest's kernel panicked",
};
/// The tiny guest has no driver for the i6300esb watchdog, so the command writes to the device's PCI
/// configuration space. The first write selects the fast clock (register 0x60), and the second arms the timer
/// (register 0x68).
const WATCHDOG: Crash = Crash {
    command: r"cd /sys/bus/pci/devices/*:1a.0; printf '\7\0' | dd of=config bs=2 seek=48; printf '\2' | dd of=config bs=1 seek=104",
    reason: "the guest's watchdog expired",
};

/// Boots a guest with every feature on `source`, migrates it to `target`, and crashes it there.
async fn use_every_feature(node: &Node, source: &KvmBackend, target: &KvmBackend, crash: Crash) {
    let mut spec = with_boot_volume(node, "features").await;
    spec.vcpus = 2;
    spec.platform.cpu_model = Some("x86-64-v3".to_owned());
    use_tap(&mut spec, "first0");
    let machine = source.start(&spec).await.unwrap();
    let machine_type = machine.platform().unwrap().machine_type.clone();

    // QEMU uses an I/O thread and direct I/O exactly if the host supports them.
    let cmdline = command_line(&*machine);
    assert_eq!(
        cmdline.contains(r#""iothread":"io0""#),
        source.host_info().unwrap().has_feature("iothread"),
        "{cmdline}"
    );
    assert_eq!(
        cmdline.contains(r#""direct":true"#),
        source.host_info().unwrap().has_feature("direct-io"),
        "{cmdline}"
    );

    // Load the drivers of the balloon and panic devices. The guest is offered no sleep state between running
    // (S0) and off (S5).
    let mut shell = Shell::open(machine).await;
    shell.run("modprobe -a virtio_balloon pvpanic-mmio").await;
    let sleep_states = shell.run("dmesg | grep 'ACPI.*supports S'").await;
    assert!(sleep_states.contains("(supports S0 S5)"), "{sleep_states}");

    // The guest still has every feature after the migration.
    use_tap(&mut spec, "second0");
    let mut shell = migrate(shell, target, &spec).await;
    assert_eq!(shell.machine.platform().unwrap().machine_type, machine_type);
    assert_guest_sees_every_feature(&mut shell).await;
    check_volume_access(node, &mut shell).await;

    // Crash the guest.
    shell
        .console
        .write_all(format!("{}\n", crash.command).as_bytes())
        .await
        .unwrap();
    // Keep draining the console, because the guest blocks while its output is not read.
    let mut output = tokio::io::sink();
    let (_, reported) = tokio::join!(
        tokio::io::copy(&mut shell.console, &mut output),
        wait_for_crash(&mut *shell.machine)
    );
    assert_eq!(reported, crash.reason);
    source.delete(&spec.id).await.unwrap();
    target.delete(&spec.id).await.unwrap();
}

async fn assert_guest_sees_every_feature(shell: &mut Shell) {
    // The NIC has one receive queue for each of the two vCPUs.
    assert_eq!(shell.run("ls /sys/class/net/eth0/queues | grep -c rx").await, "2");
    // x86-64-v3 has AVX2. RDRAND would show that the guest got the default model instead.
    let flags = shell.run("grep -m1 ^flags /proc/cpuinfo").await;
    assert!(flags.contains(" avx2 ") && !flags.contains(" rdrand "), "{flags}");
    // The `features` file has one digit for each bit. The sixth is bit 5, VIRTIO_BALLOON_F_REPORTING.
    let negotiated = shell
        .run("cut -c6 /sys/bus/virtio/drivers/virtio_balloon/virtio*/features")
        .await;
    assert_eq!(negotiated, "1");
    // 0x25ab is the PCI device ID of the i6300esb watchdog.
    let watchdogs = shell
        .run("grep -l 0x25ab /sys/bus/pci/devices/*/device | wc -l")
        .await;
    assert_eq!(watchdogs, "1");
}

/// QEMU can read a volume only while it is attached.
async fn check_volume_access(node: &Node, shell: &mut Shell) {
    let extra = node.volume(8).await;
    shell.machine.plug(&extra).await.unwrap();
    shell.run("until [ -b /dev/vdb ]; do sleep 0.1; done").await;
    let pid = shell.machine.info().pid;
    let started = Instant::now();
    assert!(can_read(pid, &extra.path));
    // The guest releases the device asynchronously, so repeat the request until QEMU has closed the volume.
    loop {
        let disks = shell.machine.disks().await.unwrap();
        if !disks.iter().any(|disk| disk.id == extra.id) {
            break;
        }
        assert!(started.elapsed() < GUEST_TIMEOUT, "the volume is not detached");
        shell.machine.unplug(&extra.id).await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    assert!(!can_read(pid, &extra.path));
}

/// Gives this thread and the processes that it starts a network of their own, for taps and low ports.
fn enter_network_namespace() {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
}

#[tokio::test]
async fn a_guest_has_every_feature_keeps_it_across_a_migration_and_reports_its_panic() {
    let Some(node) = Node::new().await else { return };
    enter_network_namespace();
    let source = node.backend("a", Settings::default());
    let target = node.backend("b", Settings::default());
    use_every_feature(&node, &source, &target, PANIC).await;
}

#[tokio::test]
async fn qemu_10_accepts_every_option_and_migration_from_the_installed_qemu() {
    if test_env::requires_full("it downloads Debian 13's QEMU") {
        return;
    }
    let Some(node) = Node::new().await else { return };

    // Build QEMU 10 from the packages of Debian 13 (trixie), unless an earlier run has done so.
    let prefix = Path::new(env!("CARGO_TARGET_TMPDIR")).join("qemu-trixie");
    let program = prefix.join("bin/qemu-system-x86_64");
    if !program.exists() {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images/qemu/build.sh");
        let built = Command::new(script).arg(&prefix).output().unwrap();
        if !built.status.success() {
            return test_env::skip(String::from_utf8_lossy(&built.stderr));
        }
    }
    let settings = Settings {
        program: program.to_str().unwrap().to_owned(),
        confinement: Confinement::Required,
        ..Settings::default()
    };
    let qemu_10 = node.backend("a", settings.clone());
    let other_qemu_10 = node.backend("b", settings);
    qemu_10.refresh().await;
    assert!(
        qemu_10.host_info().unwrap().qemu_version.starts_with("10."),
        "{:?}",
        qemu_10.host_info()
    );

    // Migrate between two hosts with QEMU 10, and then from the installed QEMU to QEMU 10.
    enter_network_namespace();
    use_every_feature(&node, &qemu_10, &other_qemu_10, WATCHDOG).await;
    let installed = node.backend("c", Settings::default());
    use_every_feature(&node, &installed, &qemu_10, PANIC).await;
}

#[tokio::test]
async fn a_guest_without_the_optional_devices_migrates_without_them() {
    if test_env::requires_full("it boots another guest") {
        return;
    }
    let Some(node) = Node::new().await else { return };
    let minimal_settings = Settings {
        confinement: Confinement::Off,
        disable: [
            "balloon",
            "watchdog",
            "pvpanic",
            "iothread",
            "direct-io",
            "cgroup",
        ]
        .map(str::to_owned)
        .into(),
        ..Settings::default()
    };
    let spec = with_boot_volume(&node, "bare").await;
    let shell = Shell::open(node.backend("a", minimal_settings).start(&spec).await.unwrap()).await;
    let target = node.backend("b", Settings::default());
    let mut shell = migrate(shell, &target, &spec).await;

    // The target applies its own I/O thread and sandbox, which the guest cannot see. It adds no devices.
    let cmdline = command_line(&*shell.machine);
    assert_eq!(
        cmdline.contains("iothread"),
        target.host_info().unwrap().has_feature("iothread")
    );
    assert!(
        !cmdline.contains("balloon") && !cmdline.contains("i6300esb"),
        "{cmdline}"
    );
    assert!(shell.machine.platform().unwrap().confined);
    assert_eq!(
        shell.run("echo kept >/data/f && sync && cat /data/f").await,
        "kept"
    );
    shell.machine.end().await.unwrap();
}
