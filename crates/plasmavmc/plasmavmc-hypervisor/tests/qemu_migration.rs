//! Live migration tests with real QEMUs and the tiny image. The guest migrates while it writes a counter to
//! its disk, and keeps running on the source when a migration is cancelled or fails.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{
    Accelerator, AcceleratorKind, DiskId, DiskSpec, Hypervisor, ImageFormat, KvmBackend, Machine, MachineId,
    MachineSpec, MigrationProgress, RunState, VolumeDisk,
};
use test_env::wait;

use crate::shell::{GUEST_TIMEOUT, Shell};
use crate::{sweep, tiny};

const MIB: u64 = 1 << 20;
const FIRST_EPOCH: u64 = 1;
/// A guest command that increments a counter in memory and on disk, as fast as the disk allows.
const WRITER: &str = "until grep -q ' /data ' /proc/mounts; do sleep 0.1; done; { (i=0; while :; do i=$((i+1)); \
    echo $i >/data/n; mv /data/n /data/count; sync; echo $i >/tmp/n; mv /tmp/n /tmp/count; done) & }";

pub(crate) struct Host {
    pub(crate) backend: KvmBackend,
}

impl Host {
    pub(crate) fn new(dir: &Path, name: &str) -> Self {
        let accelerator = Accelerator {
            kind: AcceleratorKind::Tcg,
            reason: "test".to_owned(),
        };
        let backend = KvmBackend::new(&dir.join(name), accelerator).unwrap();
        Self { backend }
    }
}

pub(crate) fn spec(dir: &Path, epoch: u64, volumes: &[VolumeDisk]) -> MachineSpec {
    let boot = VolumeDisk {
        id: DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned()).unwrap(),
        path: dir.join("boot.qcow2"),
        rbd: None,
        serial: None,
    };
    fs::write(dir.join("seed.iso"), b"seed".repeat(16 << 10)).unwrap();
    MachineSpec {
        id: MachineId::try_from(format!("qemu-mig-{}", std::process::id())).unwrap(),
        epoch,
        generation: 1,
        name: "wanderer".to_owned(),
        vcpus: 1,
        memory_mib: 128,
        hotplug: Default::default(),
        disk: DiskSpec {
            image: boot.path.clone(),
            format: ImageFormat::Qcow2,
            size_bytes: 0,
        },
        seed: Some(dir.join("seed.iso")),
        seed_url: Some("http://seed.invalid/".to_owned()),
        nic: None,
        movable: false,
        volumes: volumes.to_vec(),
        boot_volume: Some(boot),
        rescue: None,
        platform: plasmavmc_hypervisor::Platform::default(),
        hardware: Default::default(),
        uuid: None,
        root_serial: None,
    }
}

/// Counts the processes that have `file` open for writing, according to `/proc`.
fn writer_count(file: &Path) -> usize {
    // Compare by inode, because a confined QEMU may have opened the file under another name.
    let inode = |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    let file = inode(file).unwrap();
    let mut count = 0;
    for process in fs::read_dir("/proc").unwrap().flatten() {
        let handles = fs::read_dir(process.path().join("fd")).into_iter().flatten();
        let is_writer = handles.flatten().any(|handle| {
            let fdinfo = process.path().join("fdinfo").join(handle.file_name());
            inode(&handle.path()).is_ok_and(|target| target == file) && is_open_for_writing(&fdinfo)
        });
        if is_writer {
            count += 1;
        }
    }
    count
}

fn is_open_for_writing(fdinfo: &Path) -> bool {
    const ACCESS_MODE_MASK: u32 = 0o3;
    const READ_ONLY: u32 = 0;
    let info = fs::read_to_string(fdinfo).unwrap_or_default();
    let Some(octal_flags) = info.lines().find_map(|line| line.strip_prefix("flags:")) else {
        return false;
    };
    u32::from_str_radix(octal_flags.trim(), 8).is_ok_and(|flags| flags & ACCESS_MODE_MASK != READ_ONLY)
}

/// Migrates the guest to `to` and returns when it is paused on both sides. Returns the target machine and the
/// source's final progress.
async fn migrate_until_paused(
    from: &mut dyn Machine,
    to: &Host,
    spec: &MachineSpec,
) -> (Box<dyn Machine>, MigrationProgress) {
    let migration_spec = from.migration_spec().await.unwrap();
    let (mut machine, mut incoming) = to.backend.receive_migration(spec, &migration_spec).await.unwrap();
    assert_eq!(writer_count(&spec.disk.image), 1);
    let mut outgoing = from.start_migration().await.unwrap();
    tokio::io::copy(&mut outgoing, &mut incoming).await.unwrap();
    drop(incoming);
    wait::until_async("the migration completes", GUEST_TIMEOUT, async || {
        matches!(
            machine.migration_progress().await.unwrap(),
            MigrationProgress::Complete { .. }
        )
    })
    .await;
    let progress = from.migration_progress().await.unwrap();
    assert!(
        matches!(progress, MigrationProgress::Complete { .. }),
        "{progress:?}"
    );
    for machine in [from, &mut *machine] {
        assert!(matches!(machine.status().await.unwrap(), RunState::Paused(_)));
    }
    assert_eq!(writer_count(&spec.disk.image), 0);
    (machine, progress)
}

async fn read_counter(shell: &mut Shell) -> u64 {
    shell.run("cat /tmp/count").await.parse().unwrap()
}

/// Asserts that the counter rises above `before`, both in memory and on disk.
async fn assert_counter_advances(shell: &mut Shell, before: u64) {
    wait::until_async("the counter advances", GUEST_TIMEOUT, async || {
        read_counter(shell).await > before
    })
    .await;
    let on_disk = shell
        .run("echo 3 >/proc/sys/vm/drop_caches; cat /data/count")
        .await;
    assert!(on_disk.parse::<u64>().unwrap() > before, "{on_disk}, {before}");
}

fn tiny_image_or_skip(dir: &Path) -> Option<PathBuf> {
    match tiny::image() {
        Ok(image) => Some(image),
        Err(reason) => {
            println!("SKIPPED: {reason} ({})", dir.display());
            None
        }
    }
}

#[tokio::test]
async fn a_writing_guest_survives_completed_cancelled_and_failed_migrations() {
    if test_env::requires_full("migration without an agent") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let Some(image) = tiny_image_or_skip(dir.path()) else {
        return;
    };
    let _sweep = sweep::ProcessCleanup(dir.path().to_owned());
    let extra = VolumeDisk {
        id: DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-000000000002".to_owned()).unwrap(),
        path: dir.path().join("extra.qcow2"),
        rbd: None,
        serial: None,
    };
    let first_spec = spec(dir.path(), FIRST_EPOCH, &[]);
    let boot = Some((image.as_path(), ImageFormat::Qcow2));
    volume_file::create(&first_spec.disk.image, 512 * MIB, boot)
        .await
        .unwrap();
    volume_file::create(&extra.path, 16 * MIB, None).await.unwrap();
    let hosts = ["a", "b"].map(|name| Host::new(dir.path(), name));
    let [host_a, host_b] = &hosts;

    let mut shell = Shell::open(host_a.backend.start(&first_spec).await.unwrap()).await;
    // A hot-plugged volume must migrate too, and keep its port.
    shell.machine.plug(&extra).await.unwrap();
    shell.run(WRITER).await;
    shell.run("until [ -e /tmp/count ]; do sleep 0.1; done").await;
    shell.run("x=carried").await;
    assert_counter_advances(&mut shell, 0).await;
    assert_eq!(writer_count(&first_spec.disk.image), 1);

    // A migration that completes.
    let second_spec = spec(dir.path(), FIRST_EPOCH + 1, std::slice::from_ref(&extra));
    let mut before = read_counter(&mut shell).await;
    let (mut machine, progress) = migrate_until_paused(&mut *shell.machine, host_b, &second_spec).await;
    println!("to host b: {progress:?}");
    machine.resume().await.unwrap();
    assert_eq!(writer_count(&first_spec.disk.image), 1);
    // The source cannot resume, because the target now holds the image lock.
    let error = shell.machine.resume().await.unwrap_err().to_string();
    assert!(error.contains("lock"), "{error}");
    shell.machine.end().await.unwrap();
    host_a.backend.delete(&first_spec.id).await.unwrap();

    let console = machine.console().await.unwrap();
    let mut shell = Shell::attach(machine, console);
    assert_guest_is_intact(&mut shell, &extra, before).await;

    // Cancel a migration after everything has been sent. The source resumes, and the target must not be able
    // to.
    before = read_counter(&mut shell).await;
    let third_spec = spec(dir.path(), FIRST_EPOCH + 2, std::slice::from_ref(&extra));
    let (mut machine, progress) = migrate_until_paused(&mut *shell.machine, host_a, &third_spec).await;
    println!("to host a: {progress:?}");
    shell.machine.cancel_migration().await.unwrap();
    shell.machine.resume().await.unwrap();
    let error = machine.resume().await.unwrap_err().to_string();
    assert!(error.contains("lock"), "{error}");
    host_a.backend.delete(&third_spec.id).await.unwrap();
    assert_counter_advances(&mut shell, before).await;

    // A guest that an older build started has no guest agent channel, and must not get one on the target.
    let mut older_spec = serde_json::to_value(shell.machine.migration_spec().await.unwrap()).unwrap();
    assert_eq!(
        older_spec.as_object_mut().unwrap().remove("guest_agent"),
        Some(true.into())
    );
    let older_spec = serde_json::from_value(older_spec).unwrap();
    let (mut machine, _incoming) = host_a
        .backend
        .receive_migration(&third_spec, &older_spec)
        .await
        .unwrap();
    let channel = machine.probe_guest().await.unwrap().channel;
    assert_eq!(channel, plasmavmc_hypervisor::AgentChannel::Absent);
    drop(machine);
    host_a.backend.delete(&third_spec.id).await.unwrap();

    check_broken_connection(&mut shell, host_a, &third_spec).await;
    host_a.backend.delete(&third_spec.id).await.unwrap();
    host_b.backend.delete(&third_spec.id).await.unwrap();
    assert_eq!(writer_count(&first_spec.disk.image), 0);

    assert_image_is_consistent(&first_spec.disk.image).await;
}

async fn assert_guest_is_intact(shell: &mut Shell, extra: &VolumeDisk, before: u64) {
    assert_eq!(shell.run("echo $x").await, "carried");
    // The NoCloud drive has migrated too, and it does not shift the volume's device name.
    assert_eq!(shell.run("head -c 4 /dev/sr0").await, "seed");
    assert_eq!(shell.run("echo /dev/vd?").await, "/dev/vda /dev/vdb");
    assert_counter_advances(shell, before).await;
    let disks = shell.machine.disks().await.unwrap();
    assert!(
        disks.iter().any(|disk| disk.id == extra.id && disk.in_guest),
        "{disks:?}"
    );
}

/// The connection to the target breaks during the migration. The guest keeps running on the source.
async fn check_broken_connection(shell: &mut Shell, host_a: &Host, third_spec: &MachineSpec) {
    let migration_spec = shell.machine.migration_spec().await.unwrap();
    let (machine, incoming) = host_a
        .backend
        .receive_migration(third_spec, &migration_spec)
        .await
        .unwrap();
    let outgoing = shell.machine.start_migration().await.unwrap();
    drop((incoming, outgoing, machine));
    wait::until_async("the migration fails", GUEST_TIMEOUT, async || {
        matches!(
            shell.machine.migration_progress().await.unwrap(),
            MigrationProgress::Failed(_)
        )
    })
    .await;
    shell.machine.cancel_migration().await.unwrap();
    let before = read_counter(shell).await;
    assert_counter_advances(shell, before).await;
}

async fn assert_image_is_consistent(image: &Path) {
    // A process disappears shortly before its last thread releases the image lock.
    let output = wait::until_async("the image is unlocked", GUEST_TIMEOUT, async || {
        let output = Command::new("qemu-img").arg("check").arg(image).output().unwrap();
        let is_locked = String::from_utf8_lossy(&output.stderr).contains("lock");
        (!is_locked).then_some(output)
    })
    .await;
    assert!(output.status.success(), "{output:?}");
}
