//! Tests of the checks that prevent the trash from losing a disk's data.
//!
//! To *retire* a disk is to destroy it or to move it to the trash. There it is an *entry* named
//! `ITEM.DISK.REASON`, where `ITEM` is the id of the deletion.

use std::fs;

use super::*;

const VOLUME: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

/// Creates the directory of the VM `vm-1` with one file, and returns the directory.
fn directory_with(parent: &Path, file: &str, contents: &str) -> PathBuf {
    let directory = parent.join("vm-1");
    let path = directory.join(file);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, contents).unwrap();
    directory
}

/// Returns the contents of `file` from every trash entry, sorted.
fn contents_in_trash(parent: &Path, file: &str) -> Vec<String> {
    let entries = files::list(&parent.join(files::TRASH_DIR)).unwrap();
    let mut contents: Vec<_> = entries
        .iter()
        .filter_map(|(_, entry)| fs::read_to_string(entry.join(file)).ok())
        .collect();
    contents.sort();
    contents
}

#[tokio::test]
async fn every_kind_of_guest_data_goes_to_the_trash() {
    for (file, is_trashed) in [
        ("disk.qcow2", true),
        ("layer-1.qcow2", true),
        ("disk.raw", true),
        ("efivars.fd", true),
        ("tpm/tpm2-00.permall", true),
        ("intent.json", false),
    ] {
        let parent = tempfile::tempdir().unwrap();
        let item = Uuid::now_v7().to_string();
        // Both disks are retired under the same entry name; the second must not replace the first.
        for contents in ["first", "second"] {
            let directory = directory_with(parent.path(), file, contents);
            retire(GuestDisk::Directory(&directory), Disposal::of_deletion(&item))
                .await
                .unwrap();
            assert!(!directory.exists());
        }
        let expected: &[&str] = if is_trashed { &["first", "second"] } else { &[] };
        assert_eq!(contents_in_trash(parent.path(), file), expected, "{file}");
    }
}

#[test]
fn only_a_deletion_without_a_trash_item_destroys_the_disk() {
    assert_eq!(Disposal::of_deletion(""), Disposal::Destroy);
    // An item id that cannot be parsed must not be taken for an absent one.
    assert!(matches!(
        Disposal::of_deletion("a later format"),
        Disposal::Trash(..)
    ));
}

#[tokio::test]
async fn a_disk_is_kept_if_moving_it_to_the_trash_fails() {
    let parent = tempfile::tempdir().unwrap();
    let directory = directory_with(parent.path(), "disk.qcow2", "data");
    // A file in the place of the trash directory makes every move fail.
    fs::write(parent.path().join(files::TRASH_DIR), "not a directory").unwrap();
    for reason in [
        TrashReason::Deleted,
        TrashReason::Replaced,
        TrashReason::Superseded,
    ] {
        retire(
            GuestDisk::Directory(&directory),
            Disposal::Trash(Uuid::now_v7(), reason),
        )
        .await
        .unwrap_err();
        assert!(directory.join("disk.qcow2").exists());
    }
}

#[tokio::test]
async fn restore_trashes_the_replaced_disk_and_is_idempotent() {
    let parent = tempfile::tempdir().unwrap();
    let item = Uuid::now_v7();
    let directory = directory_with(parent.path(), "disk.qcow2", "old");
    let disk = GuestDisk::Directory(&directory);
    retire(disk, Disposal::Trash(item, TrashReason::Deleted))
        .await
        .unwrap();
    // A new disk takes the place of the deleted one.
    directory_with(parent.path(), "disk.qcow2", "new");
    let source = TrashSource {
        entry: format!("{item}.vm-1.deleted"),
        replaced_item: String::new(),
    };
    // The first restore swaps the two disks, and the second does nothing.
    for _ in 0..2 {
        restore(disk, &source, None).await.unwrap();
        assert_eq!(fs::read_to_string(directory.join("disk.qcow2")).unwrap(), "old");
        assert_eq!(contents_in_trash(parent.path(), "disk.qcow2"), ["new"]);
    }
}

#[tokio::test]
async fn only_an_unwritten_disk_is_blank_and_a_trashed_disk_retains_its_image() {
    let dir = tempfile::tempdir().unwrap();
    let node = crate::vm_tests::node_with_disks(dir.path()).await;
    let directory = dir.path().join("volumes").join(VOLUME);
    fs::create_dir_all(&directory).unwrap();
    let file = directory.join("disk.qcow2");
    let disk_is_blank = async || is_blank(GuestDisk::Directory(&directory)).await.unwrap();
    let write_disk = |data: &[u8]| {
        let mut writer =
            plasmavmc_image::Qcow2Writer::new(fs::File::create(&file).unwrap(), 1 << 20).unwrap();
        writer.write(0, data).unwrap();
        writer.finish().unwrap();
    };

    // Only an empty, readable qcow2 file without other layers or state files is blank.
    write_disk(&vec![7; 64 << 10]);
    assert!(!disk_is_blank().await, "the disk has data");
    fs::write(&file, "damaged").unwrap();
    assert!(!disk_is_blank().await, "the disk is unreadable");
    plasmavmc_hypervisor::kvm::volume_file::create_empty(&file, 1 << 20)
        .await
        .unwrap();
    assert!(disk_is_blank().await);
    let layer = directory.join("layer-1.qcow2");
    fs::write(&layer, "of a snapshot").unwrap();
    assert!(!disk_is_blank().await, "the disk has another layer");
    fs::remove_file(&layer).unwrap();
    plasmavmc_hypervisor::kvm::state_files::write(&directory, "tpm2-00.permall", b"keys").unwrap();
    assert!(!disk_is_blank().await, "the disk has TPM state");

    // Recreate the disk on top of the cached image `base`.
    fs::remove_dir_all(&directory).unwrap();
    let image = dir.path().join("images/base");
    fs::write(&image, vec![7; 1 << 20]).unwrap();
    let spec = plasmavmc_hypervisor::DiskSpec {
        image,
        format: plasmavmc_hypervisor::ImageFormat::Raw,
        size_bytes: 1 << 20,
    };
    let layers = plasmavmc_hypervisor::kvm::layers::LayeredDisk {
        volume: None,
        active: file.clone(),
    };
    layers.create_root(&spec).await.unwrap();
    assert!(!disk_is_blank().await, "the disk has a base image");

    // No VM is assigned to the node, so the image counts as used only once the disk is in the trash.
    assert!(images_in_use(&node).is_empty());
    retire(
        GuestDisk::Directory(&directory),
        Disposal::Trash(Uuid::now_v7(), TrashReason::Deleted),
    )
    .await
    .unwrap();
    assert_eq!(Vec::from_iter(images_in_use(&node)), ["base"]);

    // Purging cannot free this much space, so the entry is not purged and keeps its image.
    let unattainable_bytes = u64::MAX / 2;
    assert!(!ensure_free_space(&node, dir.path(), unattainable_bytes).await);
    assert_eq!(
        images_in_use(&node).len(),
        1,
        "a purge could not free enough space"
    );
}

#[tokio::test]
async fn the_image_of_a_stopped_vm_stays_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let node = crate::vm_tests::node_with_disks(dir.path()).await;
    assert!(images_in_use(&node).is_empty());
    // The assigned VM has one base image.
    let assignment = crate::vm_tests::vm_assignment(plasmavmc_client::agent::Power::Off);
    node.vms.assign(assignment, &node.observations).unwrap();
    assert_eq!(images_in_use(&node).len(), 1);
}
