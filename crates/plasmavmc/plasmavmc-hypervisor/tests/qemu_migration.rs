//! Live migration tests with real QEMUs and the tiny image (a minimal Linux for tests). The guest migrates
//! while it writes a counter to its disk, and keeps running on the source when a migration is cancelled or
//! fails.
//!
//! Both hosts open the same disk file, as with shared storage. QEMU's image lock lets only one of them write.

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
/// The epoch counts a VM's placements on a host, so each migration raises it.
const FIRST_EPOCH: u64 = 1;
/// The path of the counter in the guest's memory.
const COUNTER_IN_MEMORY: &str = "/tmp/count";
/// The path of the counter on the guest's disk.
const COUNTER_ON_DISK: &str = "/data/count";

/// A simulated host: a backend that keeps its machines in a directory of its own.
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

/// Returns the spec of a guest that boots from `dir/boot.qcow2`, which the caller must create. The guest's
/// cloud-init seed drive is filled with the word `seed`.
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
        microvm: Default::default(),
    }
}

/// Counts the processes that have `file` open for writing, according to `/proc`.
fn writer_count(file: &Path) -> usize {
    // Compare by inode, because a confined QEMU may have opened the file under another name.
    let inode = |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    let file_inode = inode(file).unwrap();
    let mut count = 0;
    for process in fs::read_dir("/proc").unwrap().flatten() {
        let handles = fs::read_dir(process.path().join("fd")).into_iter().flatten();
        let is_writer = handles.flatten().any(|handle| {
            let fdinfo = process.path().join("fdinfo").join(handle.file_name());
            inode(&handle.path()).is_ok_and(|target| target == file_inode) && is_open_for_writing(&fdinfo)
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

/// Migrates the guest to `target_host` and returns when it is paused on both sides. Returns the target
/// machine and the source's final progress.
async fn migrate_until_paused(
    source: &mut dyn Machine,
    target_host: &Host,
    spec: &MachineSpec,
) -> (Box<dyn Machine>, MigrationProgress) {
    let migration_spec = source.migration_spec().await.unwrap();
    let (mut target, mut incoming) = target_host
        .backend
        .receive_migration(spec, &migration_spec)
        .await
        .unwrap();
    // The waiting target has not opened the disk for writing. Only the source has.
    assert_eq!(writer_count(&spec.disk.image), 1);
    let mut outgoing = source.start_migration().await.unwrap();
    tokio::io::copy(&mut outgoing, &mut incoming).await.unwrap();
    drop(incoming);
    wait::until_async("the migration completes", GUEST_TIMEOUT, async || {
        matches!(
            target.migration_progress().await.unwrap(),
            MigrationProgress::Complete { .. }
        )
    })
    .await;
    let progress = source.migration_progress().await.unwrap();
    assert!(
        matches!(progress, MigrationProgress::Complete { .. }),
        "{progress:?}"
    );

    // Both sides are paused, and neither has the disk open for writing until it is resumed.
    for machine in [source, &mut *target] {
        assert!(matches!(machine.status().await.unwrap(), RunState::Paused(_)));
    }
    assert_eq!(writer_count(&spec.disk.image), 0);
    (target, progress)
}

/// Makes the guest count upwards in the background. It stores each number first on disk and then in memory.
async fn start_counter(shell: &mut Shell) {
    let wait_for_mount = "until grep -q ' /data ' /proc/mounts; do sleep 0.1; done";
    // Both files are replaced by a rename, so that a reader never finds them empty.
    let store_on_disk = format!("echo $i >/data/n; mv /data/n {COUNTER_ON_DISK}; sync");
    let store_in_memory = format!("echo $i >/tmp/n; mv /tmp/n {COUNTER_IN_MEMORY}");
    let count_forever = format!("i=0; while :; do i=$((i+1)); {store_on_disk}; {store_in_memory}; done");
    shell
        .run(&format!("{wait_for_mount}; {{ ({count_forever}) & }}"))
        .await;
    shell
        .run(&format!("until [ -e {COUNTER_IN_MEMORY} ]; do sleep 0.1; done"))
        .await;
}

async fn read_counter(shell: &mut Shell) -> u64 {
    shell
        .run(&format!("cat {COUNTER_IN_MEMORY}"))
        .await
        .parse()
        .unwrap()
}

/// Asserts that the counter rises above `count_before`, both in memory and on disk.
async fn assert_counter_advances(shell: &mut Shell, count_before: u64) {
    wait::until_async("the counter advances", GUEST_TIMEOUT, async || {
        read_counter(shell).await > count_before
    })
    .await;
    // Drop the guest's page cache, so that the value really comes from the disk.
    let on_disk = shell
        .run(&format!(
            "echo 3 >/proc/sys/vm/drop_caches; cat {COUNTER_ON_DISK}"
        ))
        .await;
    assert!(
        on_disk.parse::<u64>().unwrap() > count_before,
        "{on_disk}, {count_before}"
    );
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
    let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
    let extra_volume = VolumeDisk {
        id: DiskId::try_from("0199c2f2-7d3c-7a53-9b7e-000000000002".to_owned()).unwrap(),
        path: dir.path().join("extra.qcow2"),
        rbd: None,
        serial: None,
    };
    let first_spec = spec(dir.path(), FIRST_EPOCH, &[]);
    let boot_disk = &first_spec.disk.image;
    let base_image = Some((image.as_path(), ImageFormat::Qcow2));
    volume_file::create(boot_disk, 512 * MIB, base_image)
        .await
        .unwrap();
    volume_file::create(&extra_volume.path, 16 * MIB, None)
        .await
        .unwrap();
    let [host_a, host_b] = &["a", "b"].map(|name| Host::new(dir.path(), name));

    // Boot on host A, and start the counter.
    let mut shell = Shell::open(host_a.backend.start(&first_spec).await.unwrap()).await;
    // A hot-plugged volume must migrate too, and keep its port.
    shell.machine.plug(&extra_volume).await.unwrap();
    start_counter(&mut shell).await;
    // This shell variable exists only in the guest's memory.
    shell.run("x=carried").await;
    assert_counter_advances(&mut shell, 0).await;
    assert_eq!(writer_count(boot_disk), 1);

    // A migration from A to B that completes.
    let second_spec = spec(dir.path(), FIRST_EPOCH + 1, std::slice::from_ref(&extra_volume));
    let count_before = read_counter(&mut shell).await;
    let (mut target, progress) = migrate_until_paused(&mut *shell.machine, host_b, &second_spec).await;
    println!("to host b: {progress:?}");
    target.resume().await.unwrap();
    assert_eq!(writer_count(boot_disk), 1);
    // The source cannot resume, because the target now holds the image lock.
    let error = shell.machine.resume().await.unwrap_err().to_string();
    assert!(error.contains("lock"), "{error}");
    shell.machine.end().await.unwrap();
    host_a.backend.delete(&first_spec.id).await.unwrap();

    let console = target.console().await.unwrap();
    let mut shell = Shell::attach(target, console);
    assert_guest_is_intact(&mut shell, &extra_volume, count_before).await;

    // The guest stays on B through three attempts to migrate it back to A.
    let third_spec = spec(dir.path(), FIRST_EPOCH + 2, std::slice::from_ref(&extra_volume));
    check_cancelled_migration(&mut shell, host_a, &third_spec).await;
    check_older_guest_gets_no_agent_channel(&mut shell, host_a, &third_spec).await;
    check_broken_connection(&mut shell, host_a, &third_spec).await;

    // After all of this, no process writes to the disk, and its qcow2 metadata is intact.
    host_a.backend.delete(&third_spec.id).await.unwrap();
    host_b.backend.delete(&third_spec.id).await.unwrap();
    assert_eq!(writer_count(boot_disk), 0);
    assert_image_is_consistent(boot_disk).await;
}

/// A migration is cancelled after everything has been sent. The guest resumes on the source, and the image
/// lock keeps it from resuming on the target too.
async fn check_cancelled_migration(shell: &mut Shell, target_host: &Host, spec: &MachineSpec) {
    let count_before = read_counter(shell).await;
    let (mut target, progress) = migrate_until_paused(&mut *shell.machine, target_host, spec).await;
    println!("to host a: {progress:?}");
    shell.machine.cancel_migration().await.unwrap();
    shell.machine.resume().await.unwrap();
    let error = target.resume().await.unwrap_err().to_string();
    assert!(error.contains("lock"), "{error}");
    target_host.backend.delete(&spec.id).await.unwrap();
    assert_counter_advances(shell, count_before).await;
}

/// A guest that an older release started has no channel to a guest agent, and must not get one on the target.
async fn check_older_guest_gets_no_agent_channel(shell: &mut Shell, target_host: &Host, spec: &MachineSpec) {
    // An older release describes its guests without the `guest_agent` field.
    let mut description = serde_json::to_value(shell.machine.migration_spec().await.unwrap()).unwrap();
    let removed = description.as_object_mut().unwrap().remove("guest_agent");
    assert_eq!(removed, Some(true.into()));
    let older_spec = serde_json::from_value(description).unwrap();

    let (mut target, _incoming) = target_host
        .backend
        .receive_migration(spec, &older_spec)
        .await
        .unwrap();
    let channel = target.probe_guest().await.unwrap().channel;
    assert_eq!(channel, plasmavmc_hypervisor::AgentChannel::Absent);
    drop(target);
    target_host.backend.delete(&spec.id).await.unwrap();
}

/// Checks that a migrated guest has kept its shell variable, its drives and its running counter.
async fn assert_guest_is_intact(shell: &mut Shell, extra_volume: &VolumeDisk, count_before: u64) {
    assert_eq!(shell.run("echo $x").await, "carried");
    // The seed drive (`sr0`) has migrated too, and it does not shift the volume's device name.
    assert_eq!(shell.run("head -c 4 /dev/sr0").await, "seed");
    assert_eq!(shell.run("echo /dev/vd?").await, "/dev/vda /dev/vdb");
    assert_counter_advances(shell, count_before).await;
    let disks = shell.machine.disks().await.unwrap();
    assert!(
        disks
            .iter()
            .any(|disk| disk.id == extra_volume.id && disk.in_guest),
        "{disks:?}"
    );
}

/// The connection to the target breaks during the migration. The guest keeps running on the source.
async fn check_broken_connection(shell: &mut Shell, target_host: &Host, spec: &MachineSpec) {
    let migration_spec = shell.machine.migration_spec().await.unwrap();
    let (target, incoming) = target_host
        .backend
        .receive_migration(spec, &migration_spec)
        .await
        .unwrap();
    let outgoing = shell.machine.start_migration().await.unwrap();
    drop((incoming, outgoing, target));
    wait::until_async("the migration fails", GUEST_TIMEOUT, async || {
        matches!(
            shell.machine.migration_progress().await.unwrap(),
            MigrationProgress::Failed(_)
        )
    })
    .await;
    shell.machine.cancel_migration().await.unwrap();
    let count_before = read_counter(shell).await;
    assert_counter_advances(shell, count_before).await;
}

async fn assert_image_is_consistent(image: &Path) {
    // A process disappears shortly before its last thread releases the image lock.
    let output = wait::until_async("the image is unlocked", GUEST_TIMEOUT, async || {
        let output = Command::new("qemu-img").arg("check").arg(image).output().unwrap();
        let is_locked = String::from_utf8_lossy(&output.stderr).contains("lock");
        if is_locked { None } else { Some(output) }
    })
    .await;
    assert!(output.status.success(), "{output:?}");
}
