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
    let _sweep = sweep::ProcessCleanup(dir.path().to_owned());
    // The guest starts with 1 vCPU and 128 MiB, and may grow to 4 vCPUs (the default) and 1024 MiB.
    let first = MachineSpec {
        id: format!("qemu-resize-{}", std::process::id()).try_into().unwrap(),
        hotplug: HotplugLimits::new(1, 128, None, Some(1024)),
        ..spec(dir.path(), 1, &[])
    };
    volume_file::create(&first.disk.image, 1 << 20, None)
        .await
        .unwrap();
    let [source, target] = ["a", "b"].map(|name| Host::new(dir.path(), name).backend);
    let mut machine = source.start(&first).await.unwrap();
    // QEMU lists the disk behind a root port only once the firmware has configured the port.
    wait::until_async("the machine can be described", GUEST_TIMEOUT, async || {
        machine.migration_spec().await
    })
    .await;
    machine.pause().await.unwrap();

    // A size is ignored if it is above the limits, smaller, or not in whole memory blocks.
    for (requested, expected) in [
        (size(2, 256), size(2, 256)),
        (size(5, 2048), size(2, 256)),
        (size(1, 300), size(2, 256)),
        (size(3, 512), size(3, 512)),
    ] {
        machine.resize(requested).await.unwrap();
        assert_eq!(machine.size().await.unwrap(), Some(expected), "{requested:?}");
    }

    // A restarted agent sees the same size.
    drop(machine);
    let AdoptOutcome::Running(mut machine) = source.adopt(&first.id).await.unwrap() else {
        panic!("the guest is not running");
    };
    assert_eq!(machine.size().await.unwrap(), Some(size(3, 512)));

    // Like the agent, give the target a spec with a pending size that differs from the running guest's.
    let second = MachineSpec {
        epoch: 2,
        vcpus: 8,
        memory_mib: 64,
        hotplug: HotplugLimits::default(),
        ..first
    };
    let migration_spec = machine.migration_spec().await.unwrap();
    let (mut migrated, mut incoming) = target.receive_migration(&second, &migration_spec).await.unwrap();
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
    assert_eq!(migrated.size().await.unwrap(), Some(size(3, 512)));
    migrated.resize(size(4, 640)).await.unwrap();
    assert_eq!(migrated.size().await.unwrap(), Some(size(4, 640)));
    migrated.end().await.unwrap();
}
