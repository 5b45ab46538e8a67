//! Tests CPU and memory hot-plug with real QEMUs that boot no OS. `tests/functional/vm_update.rs` checks the
//! result from inside a guest.

use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::{
    AdoptOutcome, HotplugLimits, Hypervisor, MachineSize, MachineSpec, MigrationProgress,
};
use test_env::wait;

use crate::qemu_migration::{Host, spec};
use crate::shell::GUEST_TIMEOUT;
use crate::{sweep, tiny};

const fn size(vcpus: u32, memory_mib: u64) -> MachineSize {
    MachineSize {
        vcpus,
        memory_mib,
        disk_bytes: 0,
    }
}

#[tokio::test]
async fn hot_plugged_cpus_and_memory_survive_adoption_and_migration() {
    if let Err(reason) = tiny::image() {
        return println!("SKIPPED: {reason}");
    }
    let dir = tempfile::tempdir().unwrap();
    let _cleanup = sweep::ProcessCleanup(dir.path().to_owned());
    // The guest starts with 1 vCPU and 128 MiB, and may grow to 4 vCPUs (the default) and 1024 MiB.
    let first_epoch = 1;
    let source_spec = MachineSpec {
        id: format!("qemu-resize-{}", std::process::id()).try_into().unwrap(),
        hotplug: HotplugLimits::new(1, 128, None, Some(1024)),
        ..spec(dir.path(), first_epoch, &[])
    };
    volume_file::create(&source_spec.disk.image, 1 << 20, None)
        .await
        .unwrap();
    let [source, target] = ["a", "b"].map(|name| Host::new(dir.path(), name).backend);
    let mut machine = source.start(&source_spec).await.unwrap();
    // QEMU lists the disk behind a root port only once the firmware has configured the port.
    wait::until_async("the machine can be described", GUEST_TIMEOUT, async || {
        machine.migration_spec().await
    })
    .await;
    machine.pause().await.unwrap();

    // A count or size is ignored if it is above the limits, below the current one, or does not add whole
    // memory blocks of 128 MiB.
    for (requested, expected) in [
        (size(2, 256), size(2, 256)),
        (size(5, 2048), size(2, 256)),
        (size(1, 300), size(2, 256)),
        (size(3, 512), size(3, 512)),
    ] {
        machine.resize(requested).await.unwrap();
        assert_eq!(machine.size().await.unwrap(), Some(expected), "{requested:?}");
    }

    // The node's agent sees the same size after a restart, when it adopts the running process.
    drop(machine);
    let AdoptOutcome::Running(mut machine) = source.adopt(&source_spec.id).await.unwrap() else {
        panic!("the guest is not running");
    };
    assert_eq!(machine.size().await.unwrap(), Some(size(3, 512)));

    // The VM's spec may have a new size that takes effect only at the next start. The agent passes that spec
    // to the target, which must reproduce the running guest's size instead.
    let target_spec = MachineSpec {
        epoch: first_epoch + 1,
        vcpus: 8,
        memory_mib: 64,
        hotplug: HotplugLimits::default(),
        ..source_spec
    };
    let migration_spec = machine.migration_spec().await.unwrap();
    let (mut migrated, mut incoming) = target
        .receive_migration(&target_spec, &migration_spec)
        .await
        .unwrap();
    tokio::io::copy(&mut machine.start_migration().await.unwrap(), &mut incoming)
        .await
        .unwrap();
    drop(incoming);
    wait::until_async("the migration completes", GUEST_TIMEOUT, async || {
        matches!(
            migrated.migration_progress().await.unwrap(),
            MigrationProgress::Complete { .. }
        )
    })
    .await;
    machine.end().await.unwrap();

    // The migrated guest has its old size, and can still grow.
    assert_eq!(migrated.size().await.unwrap(), Some(size(3, 512)));
    migrated.resize(size(4, 640)).await.unwrap();
    assert_eq!(migrated.size().await.unwrap(), Some(size(4, 640)));
    migrated.end().await.unwrap();
}
