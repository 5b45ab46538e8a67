//! Each check that keeps a copy of a volume or a replica from being destroyed or taken for what it is not.

use std::fs;
use std::path::{Path, PathBuf};

use plasmavmc_client::agent::{DiscardCopy, TrashSource, Volume, VolumeCopy};

use super::copies;
use super::replica::{NEXT, Record, Replica};
use super::replica_stream::{Mode, Run, RunDisk};
use crate::node::Node;
use crate::vm_tests::node_with_disks;
use crate::volumes::{DISK, INCOMING, VolumeError};

const VOLUME: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

fn copy(epoch: u64) -> VolumeCopy {
    VolumeCopy {
        volume_id: VOLUME.to_owned(),
        class: "local".to_owned(),
        epoch,
        size_bytes: 1 << 20,
        ..VolumeCopy::default()
    }
}

/// Creates the volume in this epoch, and returns its file.
async fn create(node: &Node, epoch: u64) -> PathBuf {
    let new = Volume {
        exists: false,
        ..copies::volume(&copy(epoch))
    };
    node.volumes.ready(&new, None).await.unwrap().disk.path
}

/// The names of the volumes' trash entries.
fn trash(data_dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(data_dir.join("volumes/.trash"))
        .into_iter()
        .flatten();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[tokio::test]
async fn a_discard_order_spares_a_later_copy_and_keeps_a_superseded_one() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let item = uuid::Uuid::now_v7().to_string();
    for (epoch, trash_item, is_left, entries) in [(4, "", true, 0), (6, "", false, 0), (6, &*item, false, 1)]
    {
        let file = create(&node, 5).await;
        let order = DiscardCopy {
            copy: Some(copy(epoch)),
            trash_item: trash_item.to_owned(),
        };
        copies::discard(&node, &order).await.unwrap();
        assert_eq!(file.exists(), is_left, "{order:?}");
        assert_eq!(trash(dir.path()).len(), entries, "{order:?}");
    }
    assert_eq!(trash(dir.path()), [format!("{item}.{VOLUME}.superseded")]);
}

#[tokio::test]
async fn a_new_copy_destroys_only_an_unfinished_one() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let file = create(&node, 5).await;
    assert!(matches!(
        copies::begin(&node, &copy(4)).await,
        Err(VolumeError::Refused(_))
    ));
    assert!(file.exists());

    // Each step: the new copy's epoch, whether the control plane then records it, and the entries once it has begun.
    for (epoch, is_recorded, entries) in [(6, false, 1), (8, true, 1), (10, false, 2)] {
        drop(copies::begin(&node, &copy(epoch)).await.unwrap());
        assert_eq!(trash(dir.path()).len(), entries, "epoch {epoch}");
        create(&node, epoch).await;
        if is_recorded {
            node.volumes
                .confirm_copy(&copies::volume(&copy(epoch + 1)))
                .await
                .unwrap();
        }
        assert_eq!(file.with_file_name(INCOMING).exists(), !is_recorded);
    }
}

#[tokio::test]
async fn a_volume_that_has_existed_is_never_created_anew() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let file = create(&node, 1).await;
    let known = copies::volume(&copy(1));
    node.volumes.ready(&known, None).await.unwrap();
    fs::write(&file, "damaged").unwrap();
    assert!(matches!(
        node.volumes.ready(&known, None).await,
        Err(VolumeError::Damaged(_))
    ));
    fs::remove_file(&file).unwrap();
    assert!(matches!(
        node.volumes.ready(&known, None).await,
        Err(VolumeError::Missing(_))
    ));
    assert!(!file.exists());

    fs::write(file.with_file_name(crate::volumes::NOTE), "{").unwrap();
    node.volumes.claim_for_import(&known).await.unwrap_err();

    let pool = dir.path().join("pool");
    fs::create_dir(&pool).unwrap();
    let points = hearth_service::fail_points::FailPoints::here();
    let mut volumes = crate::volumes::Volumes::new("node01".to_owned(), dir.path(), None, points);
    volumes.pools.insert("ssd".to_owned(), pool.clone());
    assert!(matches!(
        volumes.pool_root("local", "ssd"),
        Err(VolumeError::PoolNotMounted(_))
    ));
    fs::write(pool.join(crate::volumes::pools::MARK), "").unwrap();
    volumes.pool_root("local", "ssd").unwrap();
}

#[tokio::test]
async fn a_volume_that_a_process_has_open_is_neither_removed_nor_replaced() {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};

    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let item = uuid::Uuid::now_v7().to_string();
    let volume = copies::volume(&copy(1));
    create(&node, 1).await;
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
    let restored = Volume {
        restore: Some(source),
        ..volume.clone()
    };

    let file = create(&node, 1).await;
    let mut user = Command::new("qemu-io")
        .arg(&file)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = user.stdin.take().unwrap();
    let mut output = BufReader::new(user.stdout.take().unwrap());
    writeln!(input, "length").unwrap();
    output.read_line(&mut String::new()).unwrap();
    node.volumes.remove(&volume).await.unwrap_err();
    node.volumes.restore(&restored, None).await.unwrap_err();
    assert!(file.exists());

    drop(input);
    user.wait().unwrap();
    assert!(node.volumes.restore(&restored, None).await.unwrap());
    node.volumes.remove(&volume).await.unwrap();
}

#[tokio::test]
async fn a_replica_takes_only_committed_runs_and_knows_when_it_is_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let replica = Replica::new(&node, "vm-1").unwrap();
    let disks = ["root", VOLUME].map(|name| RunDisk {
        name: name.to_owned(),
        pool: String::new(),
        size_bytes: 1 << 20,
        mode: Mode::Full,
    });
    let mut directories = Vec::new();
    for disk in &disks {
        let files = replica.disk(&disk.name, "").unwrap();
        files
            .create_root(&plasmavmc_hypervisor::DiskSpec::empty(1 << 20))
            .await
            .unwrap();
        fs::write(files.dir().join(NEXT), "half of a run").unwrap();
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
    };
    replica.write(&record).unwrap();
    assert!(replica.is_intact(&replica.settle().await.unwrap().unwrap()));
    assert!(directories.iter().all(|directory| !directory.join(NEXT).exists()));

    let path = replica.home.join("replica.json");
    let newer = fs::read_to_string(&path)
        .unwrap()
        .replacen('{', r#"{"version":2,"#, 1);
    for unreadable in [newer.as_str(), "{"] {
        fs::write(&path, unreadable).unwrap();
        assert!(replica.settle().await.is_err(), "{unreadable}");
        assert!(replica.is_intact(&record));
    }
    replica.write(&record).unwrap();

    // A promotion keeps the copy of the volume that this node already has.
    create(&node, 1).await;
    fs::remove_file(directories[0].join(DISK)).unwrap();
    assert!(!replica.is_intact(&record));
    replica
        .promote(&[copy(2)], &dir.path().join("vms/vm-1"))
        .await
        .unwrap();
    assert_eq!(trash(dir.path()).len(), 1);
    assert!(matches!(
        node.volumes.claim(&copies::volume(&copy(1))).await,
        Err(VolumeError::Refused(_))
    ));
    node.volumes.claim(&copies::volume(&copy(2))).await.unwrap();
}

#[tokio::test]
async fn the_marker_of_an_unfinished_copy_survives_a_power_cut() {
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    scenario.ignore("lock");
    let node = node_with_disks(scenario.dir()).await;
    scenario.assume_durable();
    copies::begin(&node, &copy(1)).await.unwrap();
    scenario.acknowledge("begin a copy");
}
