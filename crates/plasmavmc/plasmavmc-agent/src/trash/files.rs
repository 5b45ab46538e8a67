//! File operations for trash entries that are stored as directories (all but RBD images).
//!
//! A disk is a stack of qcow2 layers: the guest writes to the *active* layer, and snapshots keep the *frozen*
//! ones below it. A *pin* is a snapshot's record in the disk's directory. *State files* hold UEFI variables
//! and TPM state. An *entry* is one disk in the trash, and the entries of one deletion share an *item* id.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use hearth_disk::durable;
use plasmavmc_client::trash::{EntryName, TrashReason};
use plasmavmc_hypervisor::MachineId;
use plasmavmc_hypervisor::kvm::layers::{Chain, LayeredDisk};
use plasmavmc_hypervisor::kvm::{state_files, volume_file};
use uuid::Uuid;

use crate::volumes::DISK_FILE;

pub(super) const TRASH_DIR: &str = ".trash";
/// Temporary subdirectory of a disk's directory in which a trash entry is assembled.
const PARTIAL_ENTRY_DIR: &str = "trash.part";
/// Size of an empty qcow2 file: the header, two reference count clusters and the L1 table.
const BLANK_QCOW2_BYTES: u64 = 4 * (64 << 10);
/// The unit of `MetadataExt::blocks`.
const BLOCK_BYTES: u64 = 512;

/// Returns the path of the entry `name` in the trash directory that is a sibling of `directory`.
pub(super) fn entry_path(directory: &Path, name: &EntryName) -> PathBuf {
    directory.with_file_name(TRASH_DIR).join(name.to_string())
}

/// Lists a directory. A missing directory counts as empty.
fn children(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listing => listing?.map(|child| Ok(child?.path())).collect(),
    }
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Lists the entries of a trash directory. Names that cannot be parsed are skipped.
pub(super) fn list(trash: &Path) -> io::Result<Vec<(EntryName, PathBuf)>> {
    let parse_entry = |path: PathBuf| Some((EntryName::parse(&file_name(&path))?, path));
    Ok(children(trash)?.into_iter().filter_map(parse_entry).collect())
}

fn disk_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = children(directory)?;
    files.retain(|file| {
        file.extension().is_some_and(|format| format == "qcow2") || file.ends_with("disk.raw")
    });
    Ok(files)
}

fn layered_disk(directory: &Path) -> LayeredDisk {
    LayeredDisk {
        volume: None,
        active: directory.join(DISK_FILE),
    }
}

/// Whether the directory has any disk file or state file. Unlike [`is_blank`], this ignores their contents.
pub(super) fn has_data(directory: &Path) -> io::Result<bool> {
    Ok(!disk_files(directory)?.is_empty() || !state_files::list(directory).is_empty())
}

/// Whether the disk is as new: nothing was written to it, and it has no base image and no state files.
pub(super) fn is_blank(directory: &Path) -> io::Result<bool> {
    let is_blank_file = |file: &PathBuf| {
        file.metadata()
            .is_ok_and(|metadata| metadata.len() <= BLANK_QCOW2_BYTES)
            && Chain::read(file).is_ok_and(|chain| chain.image.is_none())
    };
    Ok(disk_files(directory)?.iter().all(is_blank_file) && state_files::list(directory).is_empty())
}

/// Returns the space that the entry's disk files occupy. Unreadable files count as empty.
pub(super) fn used_bytes(entry: &Path) -> u64 {
    let files = disk_files(entry).unwrap_or_default();
    files
        .iter()
        .filter_map(|file| file.metadata().ok())
        .map(|metadata| metadata.blocks() * BLOCK_BYTES)
        .sum()
}

/// Returns the digests of the cached images on which the entry's layers are based.
pub(super) fn base_images(entry: &Path) -> Vec<String> {
    let mut digests = Vec::new();
    for file in disk_files(entry).unwrap_or_default() {
        if let Ok(chain) = Chain::read(&file)
            && let Some(image) = &chain.image
        {
            // A cached image is named after its digest.
            digests.push(file_name(image));
        }
    }
    digests
}

fn create_parent(path: &Path) -> io::Result<()> {
    durable::create_dir_all(path.parent().unwrap_or(path), durable::PRIVATE_DIR_MODE)
}

/// Returns the path for a new trash entry of `directory`. If the name is taken, a new item id is used, so
/// that an existing entry is never replaced.
fn new_entry(directory: &Path, item: Uuid, reason: TrashReason) -> io::Result<PathBuf> {
    let mut name = EntryName {
        item,
        disk: file_name(directory),
        reason: Some(reason),
    };
    if entry_path(directory, &name).try_exists()? {
        name.item = Uuid::now_v7();
    }
    let entry = entry_path(directory, &name);
    tracing::info!(entry = %entry.display(), "moving a disk to the trash");
    create_parent(&entry)?;
    Ok(entry)
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

pub(super) fn move_to_trash(directory: &Path, item: Uuid, reason: TrashReason) -> io::Result<()> {
    let moved = new_entry(directory, item, reason).and_then(|entry| durable::rename(directory, &entry));
    match moved {
        // Deleting a disk must work on a full file system. The entry would be purged for space immediately
        // anyway, so remove the disk instead.
        Err(error) if reason == TrashReason::Deleted && is_out_of_space(&error) => remove(directory),
        result => result,
    }
}

/// Creates a trash entry from hard links to the disk's layers. No data needs copying: frozen layers are
/// immutable, and the caller replaces the active layer by a rename. The disk keeps its snapshots.
pub(super) fn link_into_trash(directory: &Path, item: Uuid) -> io::Result<()> {
    let disk = layered_disk(directory);
    let partial_entry = directory.join(PARTIAL_ENTRY_DIR);
    // Start from an empty directory, because an interrupted attempt may have left files.
    remove(&partial_entry)?;
    create_parent(&partial_entry.join(DISK_FILE))?;
    let mut files = disk.frozen_files().map_err(io::Error::other)?;
    if disk.active.try_exists()? {
        files.push(DISK_FILE.into());
    }
    for file in files {
        let link = partial_entry.join(&file);
        create_parent(&link)?;
        durable::hard_link(&directory.join(&file), &link)?;
    }
    copy_state(directory, &partial_entry)?;
    let entry = new_entry(directory, item, TrashReason::Replaced)?;
    durable::rename(&partial_entry, &entry)
}

fn copy_state(from: &Path, to: &Path) -> io::Result<()> {
    for (name, bytes) in state_files::read(from).map_err(io::Error::other)? {
        state_files::write(to, name, &bytes).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Prepares an entry to be restored, possibly under another VM or volume id. If `vm` is given, the entry's
/// snapshots are handed over to that VM.
pub(super) fn prepare_restore(entry: &Path, vm: Option<&MachineId>) -> io::Result<()> {
    let disk = layered_disk(entry);
    // After an interrupted overwrite, the entry still shares its active layer with the original disk. Break
    // the hard link.
    if disk.active.metadata().is_ok_and(|metadata| metadata.nlink() > 1) {
        let copy = disk.active.with_extension("part");
        fs::copy(&disk.active, &copy)?;
        volume_file::rename_into_place(&copy, &disk.active).map_err(io::Error::other)?;
    }
    // The hypervisor's record of the last start contains the old id, so remove it.
    durable::remove_file(&entry.join("intent.json"))?;
    // The state files belong to the old VM's Unix user. Copying them onto themselves makes them the agent's.
    copy_state(entry, entry)?;
    let Some(vm) = vm else { return Ok(()) };
    for snapshot in disk.snapshots().map_err(io::Error::other)? {
        let pin = disk.read_pin(&snapshot).map_err(io::Error::other)?;
        if let Some(mut pin) = pin
            && pin.vm != *vm
        {
            pin.vm = vm.clone();
            disk.pin(&snapshot, &pin).map_err(io::Error::other)?;
        }
    }
    Ok(())
}

fn ignore_not_found(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Removes a disk's directory. A volume's directory also holds a record of its owner, which locks out former
/// owners. The disk files are removed first, so that this record protects them for as long as they exist.
pub(super) fn remove(directory: &Path) -> io::Result<()> {
    for file in disk_files(directory)? {
        durable::remove_file(&file)?;
    }
    durable::remove_dir_all(directory)
}

/// Removes a disk with its snapshots, and leaves the other files of its directory.
pub(super) fn remove_layers(directory: &Path) -> io::Result<()> {
    let disk = layered_disk(directory);
    for snapshot in disk.snapshots().map_err(io::Error::other)? {
        disk.unpin(&snapshot).map_err(io::Error::other)?;
    }
    let mut files = disk.frozen_files().map_err(io::Error::other)?;
    files.push(DISK_FILE.into());
    for file in files {
        ignore_not_found(fs::remove_file(directory.join(file)))?;
    }
    durable::sync_dir(directory)
}

/// Destroys an entry's data and returns the path of its tombstone, an empty directory. The entry is renamed
/// first, so that a concurrent restore gets either all of it or nothing.
pub(super) fn purge(name: &EntryName, entry: &Path) -> io::Result<PathBuf> {
    // A name without a reason marks a purged entry.
    let tombstone_name = EntryName {
        reason: None,
        ..name.clone()
    };
    let tombstone = entry.with_file_name(tombstone_name.to_string());
    match durable::rename(entry, &tombstone) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            // Even a rename can need space. Purging is what frees space, so give up atomicity here.
            remove(entry)?;
            durable::create_dir_all(&tombstone, durable::DEFAULT_DIR_MODE)?;
        }
        result => ignore_not_found(result)?,
    }
    for child in children(&tombstone)? {
        let removed = if child.is_dir() {
            fs::remove_dir_all(child)
        } else {
            fs::remove_file(child)
        };
        ignore_not_found(removed)?;
    }
    ignore_not_found(durable::sync_dir(&tombstone))?;
    Ok(tombstone)
}
