//! Tests of a VM's volumes with a fake hypervisor and real files, including guests that do not release a
//! volume and agents that are killed during an operation.

use std::sync::Arc;

use plasmavmc_client::agent::{Assignment, Observed, Power, VmSpec, VmState, Volume, VolumeTask, VolumeWork};
use plasmavmc_hypervisor::DiskId;
use plasmavmc_hypervisor::kvm::volume_file;
use tokio::runtime::Runtime;

use crate::vm_tests::{World, id, start_node, wanted};
use crate::volume_reconciler::VolumeReconciler;

const MIB: u64 = 1 << 20;

fn volume(epoch: u64, mib: u64) -> Volume {
    Volume {
        volume_id: "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".to_owned(),
        epoch,
        class: "local".to_owned(),
        size_bytes: mib * MIB,
        ..Default::default()
    }
}

fn disk() -> DiskId {
    DiskId::try_from(volume(1, 1).volume_id).unwrap()
}

fn having(generation: u64, power: Power, volumes: Vec<Volume>) -> Assignment {
    let plain = wanted(power);
    Assignment {
        generation,
        power_generation: 1,
        spec: Some(VmSpec {
            volumes,
            ..plain.spec.clone().unwrap()
        }),
        ..plain
    }
}

/// Waits until the VM is reported as running at `generation`, with a volume list that satisfies `fits`.
async fn told(world: &World, generation: u64, fits: impl Fn(&Observed) -> bool) -> Observed {
    world
        .observed_with(VmState::Running, |seen| {
            seen.observed_generation == generation && seen.volumes_known && fits(seen)
        })
        .await
}

fn no_qemu_img() -> bool {
    let missing = std::process::Command::new("qemu-img")
        .arg("--version")
        .output()
        .is_err();
    if missing {
        println!("SKIPPED: qemu-img is not installed");
    }
    missing
}

#[tokio::test]
async fn a_running_guest_gets_a_volume_sees_it_grow_and_lets_go() {
    let Some(mut world) = World::new().await.filter(|_| !no_qemu_img()) else {
        return;
    };
    world.assign(having(1, Power::On, Vec::new())).unwrap();
    told(&world, 1, |seen| seen.volumes.is_empty()).await;
    world.assign(having(2, Power::On, vec![volume(2, 1)])).unwrap();
    let seen = told(&world, 2, |seen| {
        seen.volumes.iter().any(|v| v.plugged && v.size_bytes == MIB)
    })
    .await;
    assert_eq!((seen.volumes.len(), seen.volumes[0].epoch), (1, 2));
    world.assign(having(3, Power::On, vec![volume(2, 3)])).unwrap();
    told(&world, 3, |seen| {
        seen.volumes.iter().any(|v| v.size_bytes == 3 * MIB)
    })
    .await;

    // A restarted agent finds the volume still plugged in. It also reports a guest that refuses to release
    // the volume.
    world.restart().await;
    told(&world, 3, |seen| seen.volumes.iter().any(|v| v.plugged)).await;
    world.host.clinging_guests(true);
    world.assign(having(4, Power::On, Vec::new())).unwrap();
    let seen = told(&world, 4, |seen| seen.volumes.iter().any(|v| v.kept)).await;
    assert!(
        seen.volumes[0].trouble.contains("did not release the volume"),
        "{seen:?}"
    );
    assert_eq!(
        seen.volumes[0].epoch, 2,
        "the epoch comes from the volume's owner record"
    );
    world.assign(having(5, Power::On, vec![volume(2, 3)])).unwrap();
    told(&world, 5, |seen| {
        seen.volumes.iter().all(|v| v.plugged && !v.kept)
    })
    .await;
    world.host.clinging_guests(false);
    world.assign(having(6, Power::On, Vec::new())).unwrap();
    told(&world, 6, |seen| seen.volumes.is_empty()).await;
    assert_eq!(world.host.disks(&id()), []);
    assert_eq!(world.host.starts(), 1);

    // A volume that is attached to a stopped VM is plugged in at the next start.
    world
        .assign(having(7, Power::OffForced, vec![volume(4, 3)]))
        .unwrap();
    world
        .observed_with(VmState::Stopped, |seen| {
            seen.observed_generation == 7 && seen.volumes_known && seen.volumes.iter().all(|v| v.plugged)
        })
        .await;
    let on = Assignment {
        power_generation: 8,
        ..having(8, Power::On, vec![volume(4, 3)])
    };
    world.assign(on).unwrap();
    told(&world, 8, |seen| seen.volumes.iter().any(|v| v.plugged)).await;
    assert_eq!(world.host.disks(&id()), [disk()]);
    world.stop_agent().await;
}

#[tokio::test]
async fn a_paused_guest_is_not_asked_to_release_a_volume() {
    let Some(world) = World::new().await.filter(|_| !no_qemu_img()) else {
        return;
    };
    let paused = |generation, volumes| Assignment {
        paused: true,
        ..having(generation, Power::On, volumes)
    };
    world.assign(paused(1, vec![volume(2, 1)])).unwrap();
    told(&world, 1, |seen| seen.paused).await;
    world.assign(paused(2, Vec::new())).unwrap();
    told(&world, 2, |seen| seen.volumes.iter().all(|v| v.kept)).await;
    assert_eq!(world.host.disks(&id()), [disk()]);
    world.stop_agent().await;
}

#[tokio::test]
async fn the_volume_of_a_stopped_vm_grows() {
    let Some(mut world) = World::new().await.filter(|_| !no_qemu_img()) else {
        return;
    };
    let path = world
        .node
        .volumes
        .ready(&volume(1, 1), None)
        .await
        .unwrap()
        .disk
        .path;
    let reported = async |world: &World, generation: u64, mib: u64| {
        let is_it = |seen: &Observed| {
            seen.observed_generation == generation && seen.volumes.iter().any(|v| v.size_bytes == mib * MIB)
        };
        world
            .observed_with(VmState::Stopped, is_it)
            .await
            .volumes
            .remove(0)
    };
    for (generation, mib) in [(1, 1), (2, 3)] {
        world
            .assign(having(generation, Power::OffForced, vec![volume(2, mib)]))
            .unwrap();
        let seen = reported(&world, generation, mib).await;
        assert!(
            seen.plugged && seen.epoch == 2 && seen.trouble.is_empty(),
            "{seen:?}"
        );
    }
    // If the agent dies after growing the volume, its successor still reports the new size.
    world.restart().await;
    reported(&world, 2, 3).await;

    drop(world.node.volumes.claim(&volume(9, 3)).await.unwrap());
    world
        .assign(having(3, Power::OffForced, vec![volume(2, 5)]))
        .unwrap();
    let refused = reported(&world, 3, 0).await;
    assert!(
        refused.trouble.contains("epoch 9, which is later than 2"),
        "{refused:?}"
    );
    assert_eq!(volume_file::size(&path).await.unwrap(), Some(3 * MIB));

    // A detached volume disappears from the report, which tells the control plane that it is released.
    world.assign(having(4, Power::OffForced, Vec::new())).unwrap();
    let released =
        |seen: &Observed| seen.observed_generation == 4 && seen.volumes_known && seen.volumes.is_empty();
    world.observed_with(VmState::Stopped, released).await;
    assert_eq!(world.host.starts(), 0);
    world.stop_agent().await;
}

#[tokio::test]
async fn what_another_has_opened_later_is_not_opened_and_the_guest_goes_on_without() {
    let Some(world) = World::new().await.filter(|_| !no_qemu_img()) else {
        return;
    };
    drop(world.node.volumes.claim(&volume(9, 1)).await.unwrap());
    world.assign(having(1, Power::On, Vec::new())).unwrap();
    told(&world, 1, |_| true).await;
    world.assign(having(2, Power::On, vec![volume(8, 1)])).unwrap();
    let seen = told(&world, 2, |seen| !seen.volumes.is_empty()).await;
    assert!(!seen.volumes[0].plugged);
    assert!(
        seen.volumes[0].trouble.contains("epoch 9, which is later than 8"),
        "{seen:?}"
    );
    assert_eq!(world.host.disks(&id()), []);
    world.stop_agent().await;
}

/// Starts an agent on its own runtime, so that the test can kill it at any await point.
async fn agent_of_its_own(world: &mut World) -> Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let dir = world.dir.path().to_owned();
    let host = world.host.clone();
    let starting = runtime.spawn(async move { start_node(&dir, &host).await });
    (world.node, world.tasks) = starting.await.unwrap();
    runtime
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_cut_off_anywhere_leaves_one_volume_plugged_or_none() {
    for point in [
        "agent.volume.claimed",
        "agent.volume.made",
        "agent.volume.plugged",
        "agent.volume.grown.live",
        "agent.volume.unplugging",
    ] {
        let Some(mut world) = World::new().await.filter(|_| !no_qemu_img()) else {
            return;
        };
        world.stop_agent().await;
        let first = agent_of_its_own(&mut world).await;
        {
            // Enter the agent's runtime, so that the VM's task is spawned on it too.
            let _inside = first.enter();
            world.assign(having(1, Power::On, Vec::new())).unwrap();
        }
        told(&world, 1, |_| true).await;
        if point.ends_with("unplugging") {
            world.assign(having(2, Power::On, vec![volume(2, 1)])).unwrap();
            told(&world, 2, |seen| seen.volumes.iter().any(|v| v.plugged)).await;
        }
        let reached = world.node.fail_points.arm(point);
        let next = if point.ends_with("unplugging") {
            Vec::new()
        } else {
            vec![volume(2, 1)]
        };
        world.assign(having(3, Power::On, next)).unwrap();
        let reached = tokio::time::timeout(std::time::Duration::from_secs(20), reached).await;
        assert!(matches!(reached, Ok(Ok(()))), "`{point}` was not reached");
        first.shutdown_background();
        let second = agent_of_its_own(&mut world).await;
        world.assign(having(4, Power::On, vec![volume(2, 1)])).unwrap();
        told(&world, 4, |seen| seen.volumes.iter().any(|v| v.plugged)).await;
        assert_eq!(world.host.disks(&id()), [disk()], "{point}");
        world.assign(having(5, Power::On, Vec::new())).unwrap();
        told(&world, 5, |seen| seen.volumes.is_empty()).await;
        assert_eq!(
            (world.host.disks(&id()), world.host.starts()),
            (Vec::new(), 1),
            "{point}"
        );
        world.stop_agent().await;
        second.shutdown_background();
    }
}

#[tokio::test]
async fn work_on_a_volume_that_no_vm_has_is_done_and_done_again() {
    let Some(world) = World::new().await.filter(|_| !no_qemu_img()) else {
        return;
    };
    let reconciler = Arc::new(VolumeReconciler::new(world.node.clone()));
    let give = |epoch, generation, mib, delete| {
        let task = VolumeTask {
            volume: Some(volume(epoch, mib)),
            generation,
            delete,
        };
        let work = VolumeWork {
            tasks: vec![task],
            ..Default::default()
        };
        reconciler.apply(work);
    };
    let result = async |generation: u64| {
        let mut changed = reconciler.subscribe();
        let waiting = async {
            loop {
                let results = reconciler.results();
                if let Some(result) = results.values().find(|result| result.generation == generation) {
                    return result.clone();
                }
                changed.changed().await.unwrap();
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), waiting)
            .await
            .unwrap()
    };
    give(1, 1, 2, false);
    assert_eq!(result(1).await.size_bytes, 2 * MIB);
    give(2, 2, 4, false);
    assert_eq!(result(2).await.size_bytes, 4 * MIB);
    give(1, 3, 4, true);
    assert!(result(3).await.trouble.contains("which is later than 1"));
    give(3, 4, 4, true);
    let gone = result(4).await;
    assert!(gone.gone && gone.trouble.is_empty(), "{gone:?}");
    reconciler.apply(VolumeWork {
        full: true,
        ..VolumeWork::default()
    });
    assert!(reconciler.results().is_empty());
    assert_eq!(
        std::fs::read_dir(world.dir.path().join("volumes"))
            .unwrap()
            .count(),
        0
    );
    world.stop_agent().await;
}
