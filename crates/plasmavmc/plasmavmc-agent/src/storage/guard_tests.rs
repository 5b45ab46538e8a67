//! Tests of the checks that keep a volume copy or a replica from being destroyed, or from being mistaken for
//! a complete and current one.
//!
//! Each copy of a volume has an epoch, and a request from an earlier epoch is stale. A discard order asks the
//! node to remove a copy. A new copy has a marker file, which is empty until a task has completed the copy,
//! and is removed once the control plane has confirmed the copy as the volume.
//!
//! A replica holds a VM's disks on another node. A run updates it, and its record lists the last committed
//! run. A promotion turns the replica into the VM's disks.

use std::fs;
use std::path::{Path, PathBuf};

use plasmavmc_client::agent::storage_task::Kind;
use plasmavmc_client::agent::{DiscardCopy, MoveVolume, TrashSource, Volume, VolumeCopy};
use plasmavmc_hypervisor::kvm::layers::LayerName;
use tokio_util::sync::CancellationToken;

use super::replica::{NEXT_LAYER_FILE, Record, Replica};
use super::replica_stream::{Run, RunDisk, SyncMode};
use super::{Reporter, copies, move_volume};
use crate::node::Node;
use crate::vm_tests::node_with_disks;
use crate::volumes::{DISK_FILE, INCOMING_MARKER_FILE, VolumeError};

const VOLUME: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
const OTHER_VOLUME: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2e";

/// A discard order without a trash item destroys the copy.
const DESTROY: &str = "";
/// An empty pool name selects the default pool.
const DEFAULT_POOL: &str = "";
/// The VM ID in the reports of a task that belongs to no VM.
const NO_VM: &str = "";

fn copy_in_epoch(epoch: u64) -> VolumeCopy {
    VolumeCopy {
        volume_id: VOLUME.to_owned(),
        class: "local".to_owned(),
        epoch,
        size_bytes: 1 << 20,
        ..VolumeCopy::default()
    }
}

/// Creates the volume in this epoch, and returns its file.
async fn create_in_epoch(node: &Node, epoch: u64) -> PathBuf {
    let new = Volume {
        exists: false,
        ..copies::volume(&copy_in_epoch(epoch))
    };
    node.volumes.prepare(&new, None).await.unwrap().disk.path
}

/// Returns the names of the entries in the volume trash.
fn trash_entries(data_dir: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(data_dir.join("volumes/.trash")) else {
        return Vec::new();
    };
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[tokio::test]
async fn a_discard_order_spares_a_later_copy_and_keeps_a_superseded_one() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let item = uuid::Uuid::now_v7().to_string();
    struct Case<'a> {
        /// The epoch of the order.
        epoch: u64,
        trash_item: &'a str,
        /// Whether the copy is still in place afterwards.
        survives: bool,
        trash_entries: usize,
    }
    // The copy has epoch 5.
    let stale = Case {
        epoch: 4,
        trash_item: DESTROY,
        survives: true,
        trash_entries: 0,
    };
    let destroying = Case {
        epoch: 6,
        trash_item: DESTROY,
        survives: false,
        trash_entries: 0,
    };
    let trashing = Case {
        epoch: 6,
        trash_item: &item,
        survives: false,
        trash_entries: 1,
    };
    for case in [stale, destroying, trashing] {
        let file = create_in_epoch(&node, 5).await;
        let order = DiscardCopy {
            copy: Some(copy_in_epoch(case.epoch)),
            trash_item: case.trash_item.to_owned(),
        };
        copies::discard(&node, &order).await.unwrap();
        assert_eq!(file.exists(), case.survives, "{order:?}");
        assert_eq!(trash_entries(dir.path()).len(), case.trash_entries, "{order:?}");
    }
    assert_eq!(trash_entries(dir.path()), [format!("{item}.{VOLUME}.superseded")]);
}

#[tokio::test]
async fn the_discard_of_an_aborted_copy_spares_an_older_one_that_is_meant_for_the_trash() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let item = uuid::Uuid::now_v7().to_string();
    // A failover has superseded this copy. Its order has not been carried out yet.
    let file = create_in_epoch(&node, 1).await;
    add_order(&node, "failover", copy_in_epoch(2), &item);

    // A migration back to this node is aborted before it has begun its copy.
    let aborted = DiscardCopy {
        copy: Some(copy_in_epoch(4)),
        trash_item: DESTROY.to_owned(),
    };
    copies::discard(&node, &aborted).await.unwrap();
    assert!(!file.exists());
    assert_eq!(trash_entries(dir.path()), [format!("{item}.{VOLUME}.superseded")]);
}

#[tokio::test]
async fn a_copy_whose_removal_came_first_is_never_created() {
    // An aborted move of a root disk deletes the new volume. Any other move discards its copy.
    for is_root_disk in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let node = node_with_disks(dir.path()).await;
        let copy = copy_in_epoch(5);
        if is_root_disk {
            copies::delete(&node, &copies::volume(&copy)).await.unwrap();
        } else {
            let order = DiscardCopy {
                copy: Some(copy.clone()),
                trash_item: DESTROY.to_owned(),
            };
            copies::discard(&node, &order).await.unwrap();
        }

        // The VM's task has not seen yet that its move was aborted.
        let late_copy = copies::begin(&node, &copy).await;
        assert!(
            !dir.path().join("volumes").join(VOLUME).exists(),
            "root disk: {is_root_disk}"
        );
        assert!(late_copy.is_err());

        // The next move has another epoch.
        copies::begin(&node, &copy_in_epoch(6)).await.unwrap();
    }
}

#[tokio::test]
async fn a_new_copy_destroys_only_an_unfinished_one() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let file = create_in_epoch(&node, 5).await;
    // A copy in an earlier epoch than the existing one is refused.
    assert!(matches!(
        copies::begin(&node, &copy_in_epoch(4)).await,
        Err(VolumeError::Refused(_))
    ));
    assert!(file.exists());

    // Each step begins a new copy over the previous step's. A row has the new copy's epoch, whether the
    // control plane then confirms that copy, and the expected number of trash entries after `begin`.
    for (epoch, is_confirmed, entries) in [
        // The finished copy of epoch 5 goes to the trash.
        (6, false, 1),
        // The unfinished copy of epoch 6 is destroyed.
        (8, true, 1),
        // The copy of epoch 8 was confirmed, so it goes to the trash too.
        (10, false, 2),
    ] {
        drop(copies::begin(&node, &copy_in_epoch(epoch)).await.unwrap());
        assert_eq!(trash_entries(dir.path()).len(), entries, "epoch {epoch}");
        create_in_epoch(&node, epoch).await;
        if is_confirmed {
            // The control plane makes a copy the volume in a later epoch.
            node.volumes
                .confirm_copy(&copies::volume(&copy_in_epoch(epoch + 1)))
                .await
                .unwrap();
        }
        assert_eq!(file.with_file_name(INCOMING_MARKER_FILE).exists(), !is_confirmed);
    }
}

#[tokio::test]
async fn a_missing_or_damaged_volume_is_not_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let file = create_in_epoch(&node, 1).await;
    let existing = copies::volume(&copy_in_epoch(1));
    node.volumes.prepare(&existing, None).await.unwrap();
    fs::write(&file, "damaged").unwrap();
    assert!(matches!(
        node.volumes.prepare(&existing, None).await,
        Err(VolumeError::Damaged(_))
    ));
    fs::remove_file(&file).unwrap();
    assert!(matches!(
        node.volumes.prepare(&existing, None).await,
        Err(VolumeError::Missing(_))
    ));
    assert!(!file.exists());

    // Even an import, which needs no data, is refused if the owner record is unreadable.
    fs::write(file.with_file_name(crate::volumes::OWNER_FILE), "{").unwrap();
    node.volumes.claim_for_import(&existing).await.unwrap_err();
}

#[tokio::test]
async fn a_pool_is_usable_only_while_it_has_its_marker_file() {
    let dir = tempfile::tempdir().unwrap();
    let pool = dir.path().join("pool");
    fs::create_dir(&pool).unwrap();
    let points = hearth_service::fail_points::FailPoints::in_process();
    let mut volumes = crate::volumes::Volumes::new("node01".to_owned(), dir.path(), None, points);
    volumes.pools.insert("ssd".to_owned(), pool.clone());
    assert!(matches!(
        volumes.pool_root("local", "ssd"),
        Err(VolumeError::PoolNotMounted(_))
    ));
    // The marker shows that the pool's file system is mounted.
    fs::write(pool.join(crate::volumes::pools::POOL_MARKER), "").unwrap();
    volumes.pool_root("local", "ssd").unwrap();
}

#[tokio::test]
async fn a_volume_that_a_process_has_open_is_neither_removed_nor_replaced() {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};

    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let item = uuid::Uuid::now_v7().to_string();
    let volume = copies::volume(&copy_in_epoch(1));

    // Put an earlier volume into the trash, and prepare a request to restore it.
    create_in_epoch(&node, 1).await;
    node.volumes
        .remove(&Volume {
            trash_item: item.clone(),
            ..volume.clone()
        })
        .await
        .unwrap();
    let source = TrashSource {
        entry: format!("{item}.{VOLUME}.deleted"),
        replaced_item: String::new(),
    };
    let restore_request = Volume {
        restore: Some(source),
        ..volume.clone()
    };

    // A new volume takes its place, and `qemu-io` opens it.
    let file = create_in_epoch(&node, 1).await;
    // `qemu-io` holds the image lock. Its reply to a command shows that it has opened the file.
    let mut qemu_io = Command::new("qemu-io")
        .arg(&file)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = qemu_io.stdin.take().unwrap();
    let mut output = BufReader::new(qemu_io.stdout.take().unwrap());
    writeln!(input, "length").unwrap();
    output.read_line(&mut String::new()).unwrap();
    node.volumes.remove(&volume).await.unwrap_err();
    node.volumes.restore(&restore_request, None).await.unwrap_err();
    assert!(file.exists());

    // Once `qemu-io` has exited, both operations succeed.
    drop(input);
    qemu_io.wait().unwrap();
    let was_restored = node.volumes.restore(&restore_request, None).await.unwrap();
    assert!(was_restored);
    node.volumes.remove(&volume).await.unwrap();
}

#[tokio::test]
async fn a_replica_applies_only_committed_runs_and_detects_damage() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let replica = Replica::new(&node, "vm-1").unwrap();

    // Each disk has a complete layer, and a layer left by a run that was never committed.
    let disks = ["root", VOLUME].map(|name| RunDisk {
        name: name.to_owned(),
        pool: DEFAULT_POOL.to_owned(),
        size_bytes: 1 << 20,
        mode: SyncMode::Full,
    });
    let mut directories = Vec::new();
    for disk in &disks {
        let files = replica.disk(&disk.name, DEFAULT_POOL).unwrap();
        files
            .create_root(&plasmavmc_hypervisor::DiskSpec::empty(1 << 20))
            .await
            .unwrap();
        fs::write(files.dir().join(NEXT_LAYER_FILE), "half of a run").unwrap();
        directories.push(files.dir().to_owned());
    }
    let run = Run {
        checkpoint: String::new(),
        taken_at_ms: 1,
        generation: 1,
        request: 1,
        disks: disks.into(),
    };
    let record = Record {
        run,
        sent_bytes: 0,
        duration_ms: 0,
        state_files: Default::default(),
        staged: None,
        health: Default::default(),
    };

    // The record has no staged layers, so recovery removes the leftovers.
    replica.write(&record).unwrap();
    let recovered = replica.recover().await.unwrap().unwrap();
    assert!(replica.is_intact(&recovered));
    assert!(
        directories
            .iter()
            .all(|directory| !directory.join(NEXT_LAYER_FILE).exists())
    );

    // An unreadable record is an error, and does not cause the disks to be removed.
    let path = replica.root_dir.join("replica.json");
    let newer_format = fs::read_to_string(&path)
        .unwrap()
        .replacen('{', r#"{"version":2,"#, 1);
    for unreadable in [newer_format.as_str(), "{"] {
        fs::write(&path, unreadable).unwrap();
        assert!(replica.recover().await.is_err(), "{unreadable}");
        assert!(replica.is_intact(&record));
    }
    replica.write(&record).unwrap();

    // A missing layer of the root disk is detected.
    create_in_epoch(&node, 1).await;
    fs::remove_file(directories[0].join(DISK_FILE)).unwrap();
    assert!(!replica.is_intact(&record));

    // A promotion moves this node's copy of epoch 1 to the trash instead of destroying it. Afterwards, the
    // volume can be claimed only in the promotion's epoch.
    replica
        .promote(&[copy_in_epoch(2)], &dir.path().join("vms/vm-1"))
        .await
        .unwrap();
    assert_eq!(trash_entries(dir.path()).len(), 1);
    assert!(matches!(
        node.volumes.claim(&copies::volume(&copy_in_epoch(1))).await,
        Err(VolumeError::Refused(_))
    ));
    node.volumes
        .claim(&copies::volume(&copy_in_epoch(2)))
        .await
        .unwrap();
}

#[tokio::test]
async fn the_marker_of_an_unfinished_copy_survives_a_power_cut() {
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    scenario.ignore("lock");
    let node = node_with_disks(scenario.dir()).await;
    scenario.assume_durable();
    copies::begin(&node, &copy_in_epoch(1)).await.unwrap();
    scenario.acknowledge("begin a copy");
}

/// Registers a discard order without starting its task.
fn add_order(node: &Node, task: &str, copy: VolumeCopy, trash_item: &str) {
    let order = DiscardCopy {
        copy: Some(copy),
        trash_item: trash_item.to_owned(),
    };
    let cancel = CancellationToken::new().drop_guard();
    let mut tasks = node.storage.tasks.lock().unwrap();
    tasks.insert(task.to_owned(), (Kind::Discard(order), cancel));
}

#[tokio::test]
async fn a_finished_copy_that_no_order_names_goes_to_the_trash() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let file = create_in_epoch(&node, 5).await;
    fs::write(&file, "data").unwrap();

    // All four orders would destroy their copy, but none applies to this one. They name another volume,
    // another class, another pool and an earlier epoch.
    let mut other_volume = copy_in_epoch(5);
    other_volume.volume_id = OTHER_VOLUME.to_owned();
    let other_directory = dir.path().join("volumes").join(OTHER_VOLUME);
    fs::create_dir(&other_directory).unwrap();
    add_order(&node, "volume", other_volume, DESTROY);
    // This node has neither this class nor this pool, so carrying out either order would fail.
    let mut other_class = copy_in_epoch(5);
    other_class.class = "shared".to_owned();
    add_order(&node, "class", other_class, DESTROY);
    let mut other_pool = copy_in_epoch(5);
    other_pool.pool = "ssd".to_owned();
    add_order(&node, "pool", other_pool, DESTROY);
    add_order(&node, "earlier copy", copy_in_epoch(4), DESTROY);

    copies::clear(&node, &copies::volume(&copy_in_epoch(6)))
        .await
        .unwrap();
    assert!(!file.exists());
    assert!(other_directory.exists());
    let entry = trash_entries(dir.path()).pop().unwrap();
    assert!(entry.ends_with(".replaced"), "{entry}");
    let trashed_disk = dir.path().join("volumes/.trash").join(entry).join(DISK_FILE);
    assert_eq!(fs::read_to_string(trashed_disk).unwrap(), "data");
}

#[tokio::test]
async fn the_lowest_epoch_order_decides_how_an_existing_copy_is_retired() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let new = copies::volume(&copy_in_epoch(8));
    // With only the order of epoch 7, the copy is destroyed.
    let file = create_in_epoch(&node, 5).await;
    add_order(&node, "a", copy_in_epoch(7), DESTROY);
    copies::clear(&node, &new).await.unwrap();
    assert!(!file.exists());
    assert!(trash_entries(dir.path()).is_empty());

    // That order is still pending, but the new one has a lower epoch and sends the copy to the trash.
    create_in_epoch(&node, 5).await;
    let item = uuid::Uuid::now_v7().to_string();
    add_order(&node, "b", copy_in_epoch(6), &item);
    copies::clear(&node, &new).await.unwrap();
    assert_eq!(trash_entries(dir.path()), [format!("{item}.{VOLUME}.superseded")]);
}

#[tokio::test]
async fn a_discard_order_fails_if_the_owner_record_is_unreadable() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let file = create_in_epoch(&node, 5).await;
    fs::write(file.with_file_name(crate::volumes::OWNER_FILE), "{").unwrap();
    let order = DiscardCopy {
        copy: Some(copy_in_epoch(6)),
        trash_item: DESTROY.to_owned(),
    };
    copies::discard(&node, &order).await.unwrap_err();
    assert!(file.exists());
}

#[tokio::test]
async fn a_repeated_move_keeps_the_copy_that_it_has_completed() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let file = create_in_epoch(&node, 5).await;
    // The marker names the task with the ID `completed`.
    fs::write(file.with_file_name(INCOMING_MARKER_FILE), "completed").unwrap();
    // The source does not exist, so a second attempt to copy it fails.
    let mut source = copy_in_epoch(4);
    source.volume_id = OTHER_VOLUME.to_owned();
    let task = MoveVolume {
        from: Some(source),
        to: Some(copy_in_epoch(5)),
        ..MoveVolume::default()
    };
    let same_task = Reporter::new(&node.storage, "completed", NO_VM);
    Box::pin(move_volume::run(&node, &task, &same_task))
        .await
        .unwrap();
    assert!(file.exists());
    let other_task = Reporter::new(&node.storage, "other", NO_VM);
    Box::pin(move_volume::run(&node, &task, &other_task))
        .await
        .unwrap_err();
}

/// Returns the record of an incremental replication run of these disks.
fn record_of(names: &[&str]) -> Record {
    let disks = names.iter().map(|name| RunDisk {
        name: (*name).to_owned(),
        pool: DEFAULT_POOL.to_owned(),
        size_bytes: 1 << 20,
        mode: SyncMode::Dirty,
    });
    let run = Run {
        checkpoint: String::new(),
        taken_at_ms: 1,
        generation: 1,
        request: 1,
        disks: disks.collect(),
    };
    Record {
        run,
        sent_bytes: 0,
        duration_ms: 0,
        state_files: Default::default(),
        staged: None,
        health: Default::default(),
    }
}

#[tokio::test]
async fn an_incremental_run_keeps_its_backing_layer_and_is_applied_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let replica = Replica::new(&node, "vm-1").unwrap();
    let files = replica.disk(VOLUME, DEFAULT_POOL).unwrap();
    files.create_dir().unwrap();
    fs::write(&files.active, "old").unwrap();
    let mut record = record_of(&[VOLUME]);
    record.staged = LayerName::parse("layer-0a.qcow2");
    replica.write(&record).unwrap();
    // The first recovery applies the staged layer, and clears `staged` in the record. The second therefore
    // treats the next layer as uncommitted, and changes nothing.
    for next in ["committed", "not committed"] {
        fs::write(files.dir().join(NEXT_LAYER_FILE), next).unwrap();
        replica.recover().await.unwrap();
        assert_eq!(fs::read_to_string(&files.active).unwrap(), "committed");
        let backing_layer = files.dir().join("layer-0a.qcow2");
        assert_eq!(fs::read_to_string(backing_layer).unwrap(), "old");
    }
}

#[tokio::test]
async fn a_promotion_replaces_no_volume_that_the_replica_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let replica = Replica::new(&node, "vm-1").unwrap();
    let vm_directory = dir.path().join("vms/vm-1");
    // The node has the volume, while the replica has only a root disk.
    let file = create_in_epoch(&node, 2).await;
    let root = replica.disk("root", DEFAULT_POOL).unwrap();
    let empty = plasmavmc_hypervisor::DiskSpec::empty(1 << 20);
    root.create_root(&empty).await.unwrap();
    assert!(replica.is_intact(&record_of(&["root"])));
    assert!(!replica.is_intact(&record_of(&["root", VOLUME])));

    replica.promote(&[copy_in_epoch(2)], &vm_directory).await.unwrap();
    assert!(!vm_directory.exists(), "no run was committed");

    // Now the record lists the volume, as after a promotion that crashed once it had moved the volume into
    // place. The volume must stay.
    root.create_root(&empty).await.unwrap();
    replica.write(&record_of(&["root", VOLUME])).unwrap();
    replica.promote(&[copy_in_epoch(2)], &vm_directory).await.unwrap();
    assert!(vm_directory.join(DISK_FILE).exists());
    assert!(file.exists());
}

#[tokio::test]
async fn a_complete_copy_that_is_not_confirmed_yet_goes_to_the_trash() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    // An empty marker belongs to an unfinished copy, which is destroyed.
    for (completed_by, entries) in [("", 0), ("task", 1)] {
        let file = create_in_epoch(&node, 5).await;
        fs::write(file.with_file_name(INCOMING_MARKER_FILE), completed_by).unwrap();
        copies::clear(&node, &copies::volume(&copy_in_epoch(6)))
            .await
            .unwrap();
        assert!(!file.exists());
        assert_eq!(
            trash_entries(dir.path()).len(),
            entries,
            "completed by `{completed_by}`"
        );
    }
}
