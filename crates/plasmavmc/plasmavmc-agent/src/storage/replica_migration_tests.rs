//! Tests of the checks that keep a migration from building on a wrong replica, or from leaving a wrong one.

use std::fs;
use std::path::Path;
use std::process::Command;

use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_hypervisor::kvm::layers::{Chain, LayeredDisk};
use plasmavmc_hypervisor::{DiskSpec, ImageFormat};

use super::checksums::{Journal, apply_journal};
use super::replica::{DEFAULT_POOL, DiskHealth, Record, Replica, SEED_FILE};
use super::replica_check::verify;
use super::replica_link::WantedDisk;
use super::replica_seed::{FrozenDisk, FrozenDisks};
use crate::error::VmError;
use crate::node::Node;
use crate::vm_tests::node_with_disks;

const REPLICA: &str = "replica-1";
const DISK_BYTES: usize = 1 << 20;
const IMAGE_BYTE: u8 = 7;

fn disk_in(dir: &Path, name: &str) -> LayeredDisk {
    LayeredDisk {
        volume: None,
        active: dir.join(name).join("disk.qcow2"),
    }
}

fn contents(disk: &LayeredDisk) -> Vec<u8> {
    let raw = tempfile::NamedTempFile::new().unwrap();
    let mut convert = Command::new("qemu-img");
    convert
        .args(["convert", "-O", "raw"])
        .arg(&disk.active)
        .arg(raw.path());
    assert!(convert.status().unwrap().success());
    fs::read(raw.path()).unwrap()
}

/// Creates a root disk on an image in the directory `vm`, and freezes it.
async fn frozen_root(dir: &Path) -> (FrozenDisks, DiskSpec) {
    let spec = DiskSpec {
        image: dir.join("image"),
        format: ImageFormat::Raw,
        size_bytes: 0,
    };
    fs::write(&spec.image, vec![IMAGE_BYTE; DISK_BYTES]).unwrap();
    let files = disk_in(dir, "vm");
    files.create_root(&spec).await.unwrap();
    let disk = FrozenDisk {
        name: ROOT_FILE.to_owned(),
        pool: DEFAULT_POOL.to_owned(),
        layer: files.freeze().await.unwrap(),
        files,
    };
    let frozen = FrozenDisks {
        disks: vec![disk],
        state_files: Vec::new(),
        taken_at_ms: 1,
        generation: 1,
    };
    (frozen, spec)
}

/// Leaves the seed of a VM that has left the node.
async fn create_seed(replica: &Replica<'_>, dir: &Path) {
    let (frozen, spec) = frozen_root(dir).await;
    replica.create_seed(frozen, Some(spec)).await.unwrap();
    fs::remove_dir_all(dir.join("vm")).unwrap();
}

async fn create_replica(replica: &Replica<'_>, dir: &Path) -> Record {
    create_seed(replica, dir).await;
    let mut record = replica.adopt_seed().await.unwrap().unwrap();
    assert!(record.needs_comparison(), "nothing has checked the old disks");
    replica.merge(&record).await.unwrap();

    // Store the checksums as the first run would.
    let root = replica.disk(ROOT_FILE, DEFAULT_POOL).unwrap();
    let journal = Journal::create(root.dir()).unwrap();
    journal.add_data(0, &contents(&root)).unwrap();
    journal.finish(root.dir()).unwrap();
    let describes_whole_disk = true;
    apply_journal(root.dir(), describes_whole_disk).unwrap();
    record
        .health
        .insert(ROOT_FILE.to_owned(), DiskHealth::Checksummed);
    replica.write(&record).unwrap();
    replica.recover().await.unwrap().unwrap()
}

#[tokio::test]
async fn a_seed_becomes_a_replica_only_with_all_its_data() {
    for lost_file in [None, Some("image"), Some("layer-"), Some(SEED_FILE)] {
        let dir = tempfile::tempdir().unwrap();
        let node = node_with_disks(dir.path()).await;
        let replica = Replica::new(&node, REPLICA).unwrap();
        create_seed(&replica, dir.path()).await;
        assert!(!replica.exists(), "a seed is no replica");

        let entries = [dir.path(), &replica.root_dir]
            .into_iter()
            .flat_map(|dir| fs::read_dir(dir).unwrap());
        for entry in entries.flatten() {
            let name = entry.file_name().into_string().unwrap();
            if lost_file.is_some_and(|lost| name.starts_with(lost)) && entry.path().is_file() {
                fs::remove_file(entry.path()).unwrap();
            }
        }
        replica.adopt_seed().await.unwrap();
        let record = replica.recover().await.unwrap();
        let root = replica.disk(ROOT_FILE, DEFAULT_POOL).unwrap();
        assert_eq!(record.is_some(), lost_file.is_none(), "{lost_file:?}");
        assert_eq!(root.active.exists(), lost_file.is_none(), "{lost_file:?}");
        assert!(!replica.root_dir.join(SEED_FILE).exists());
        if lost_file.is_none() {
            assert_eq!(Chain::read(&root.active).unwrap().image, None);
            assert!(contents(&root) == [IMAGE_BYTE; DISK_BYTES]);
        }
    }
}

#[tokio::test]
async fn the_image_is_never_copied_into_a_layer_of_another_disk() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let replica = Replica::new(&node, REPLICA).unwrap();
    let (frozen, spec) = frozen_root(dir.path()).await;
    let root = &frozen.disks[0];
    disk_in(dir.path(), "clone")
        .clone_from(&root.files, &root.layer)
        .await
        .unwrap();
    replica.create_seed(frozen, Some(spec)).await.unwrap_err();

    // The VM's own directory delays the adoption for as long as it exists.
    for name in ["clone", "vm"] {
        fs::remove_dir_all(dir.path().join(name)).unwrap();
    }
    let (frozen, spec) = frozen_root(dir.path()).await;
    replica.create_seed(frozen, Some(spec)).await.unwrap();
    let adoption = tokio::time::timeout(std::time::Duration::from_secs(1), replica.adopt_seed());
    assert!(adoption.await.is_err());
    assert!(
        Chain::read(&disk_in(dir.path(), "vm").active)
            .unwrap()
            .image
            .is_some()
    );
    fs::remove_dir_all(dir.path().join("vm")).unwrap();
    assert!(replica.adopt_seed().await.unwrap().is_some());
}

#[tokio::test]
async fn a_seed_and_its_adoption_survive_a_power_cut() {
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    let node = node_with_disks(scenario.dir()).await;
    let (frozen, spec) = frozen_root(scenario.dir()).await;
    scenario.assume_durable();
    // The `inode-*` links are only aliases of the layer files.
    scenario.ignore("inode-*");
    let replica = Replica::new(&node, REPLICA).unwrap();
    replica.create_seed(frozen, Some(spec)).await.unwrap();
    scenario.acknowledge("create a seed");
    fs::remove_dir_all(scenario.dir().join("vm")).unwrap();
    scenario.assume_durable();
    replica.adopt_seed().await.unwrap().unwrap();
    scenario.acknowledge("adopt a seed");
}

#[tokio::test]
async fn a_replica_passes_its_verification_only_if_it_matches_its_checksums() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let replica = Replica::new(&node, REPLICA).unwrap();
    let record = create_replica(&replica, dir.path()).await;
    let passes = async |record| verify(&replica, record, &mut tokio::io::sink()).await.is_ok();
    assert!(record.has_checksums(ROOT_FILE));
    assert!(passes(Some(record.clone())).await);
    assert!(!passes(None).await);

    let path = replica.disk(ROOT_FILE, DEFAULT_POOL).unwrap().active;
    let mut bytes = fs::read(&path).unwrap();
    let data_page = bytes
        .chunks_mut(4096)
        .find(|page| page.iter().all(|byte| *byte == IMAGE_BYTE));
    data_page.unwrap()[9] ^= 1;
    fs::write(&path, bytes).unwrap();
    assert!(!passes(Some(record)).await);
}

/// Links `wanted` into `disk`, while the replica's task has `record`.
async fn link(
    node: &Node,
    record: Option<Record>,
    wanted: WantedDisk,
    disk: &LayeredDisk,
) -> Result<(), VmError> {
    let replica = Replica::new(node, REPLICA)?;
    let links = &node.storage.replica_links;
    let mut requests = links.register(REPLICA);
    let task = async { requests.recv().await.unwrap().serve(&replica, record).await };
    tokio::join!(links.link(REPLICA, wanted, disk), task).0
}

#[tokio::test]
async fn a_migration_links_only_the_undamaged_run_that_it_has_sent() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_disks(dir.path()).await;
    let replica = Replica::new(&node, REPLICA).unwrap();
    let record = create_replica(&replica, dir.path()).await;
    let wanted = |checkpoint: &str, pool: &str| WantedDisk {
        checkpoint: checkpoint.to_owned(),
        name: ROOT_FILE.to_owned(),
        pool: pool.to_owned(),
    };
    let checkpoint = record.run.checkpoint.as_str();
    let mut damaged = record.clone();
    damaged
        .health
        .insert(ROOT_FILE.to_owned(), DiskHealth::Mismatch(String::new()));
    let disk = disk_in(dir.path(), "incoming");
    for (case, record, wanted) in [
        ("another run", Some(record.clone()), wanted("other", DEFAULT_POOL)),
        ("another pool", Some(record.clone()), wanted(checkpoint, "ssd")),
        ("damage", Some(damaged), wanted(checkpoint, DEFAULT_POOL)),
        ("no replica", None, wanted(checkpoint, DEFAULT_POOL)),
    ] {
        assert!(link(&node, record, wanted, &disk).await.is_err(), "{case}");
        assert!(!disk.active.exists(), "{case}");
    }

    // Neither the incoming disk's writes nor a merge of the replica change the other one.
    link(
        &node,
        Some(record.clone()),
        wanted(checkpoint, DEFAULT_POOL),
        &disk,
    )
    .await
    .unwrap();
    let write = Command::new("qemu-io")
        .args(["-c", "write -P 9 0 4k"])
        .arg(&disk.active)
        .output();
    assert!(write.unwrap().status.success());
    replica.merge(&record).await.unwrap();
    assert!(contents(&replica.disk(ROOT_FILE, DEFAULT_POOL).unwrap()) == [IMAGE_BYTE; DISK_BYTES]);
    replica.delete().await.unwrap();
    assert!(contents(&disk)[4095..4097] == [9, IMAGE_BYTE]);
}
