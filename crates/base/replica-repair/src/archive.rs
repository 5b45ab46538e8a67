//! Moves damaged files into a subdirectory of the data directory, where they stay until someone deletes them.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use hearth_disk::{Space, durable};
use hearth_node::damage::{
    ARCHIVE_PREFIX, PEERS_FILE, REASON_FILE, REPAIR_FILE, Repair, RepairObstacle, archives,
};
use hearth_node::stored::{CHAINFIRE_BALLAST_FILE, LOSS_ARCHIVE_PREFIX};
use hearth_service::fail_points::FailPoints;
use hearth_service::format::MARKER_FILE;

use crate::{LOG_DIR, STATE_DIR};

/// With this many archives, a replica is not rebuilt again, because its machine is evidently broken.
const MAX_ARCHIVES: usize = 20;
/// The space that a new replica needs besides its data: for a journal, a Raft log and the disk's last reserve.
const HEADROOM_BYTES: u64 = 128 << 20;
/// The unit in which `stat` counts a file's blocks.
const STAT_BLOCK_BYTES: u64 = 512;

/// Returns the disk space of the files under `dir`. Whatever cannot be read counts as empty.
pub(crate) fn allocated_bytes(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => allocated_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * STAT_BLOCK_BYTES,
        Err(_) => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

/// Checks that the replica's files can be set aside, and that a new copy fits beside them.
pub(crate) fn check_room(dir: &Path) -> Result<(), RepairObstacle> {
    if archives(dir).len() >= MAX_ARCHIVES {
        return Err(RepairObstacle::Repeated);
    }
    let own_device = dir.metadata().map(|metadata| metadata.dev()).ok();
    for path in [LOG_DIR, STATE_DIR].map(|part| dir.join(part)) {
        let is_mount_point = path
            .symlink_metadata()
            .is_ok_and(|part| Some(part.dev()) != own_device);
        if is_mount_point && !hearth_node::stored::is_empty(&path) {
            return Err(RepairObstacle::MountPoint { path });
        }
    }
    let needed_bytes = allocated_bytes(&dir.join(STATE_DIR)) + HEADROOM_BYTES;
    match Space::of(dir) {
        Some(space) if space.free_bytes < needed_bytes => Err(RepairObstacle::NoSpace {
            missing_bytes: (needed_bytes - space.free_bytes).next_multiple_of(HEADROOM_BYTES),
        }),
        _ => Ok(()),
    }
}

/// Moves a replica's files aside. Repeating the call after a crash moves the rest to the same place.
pub(crate) async fn set_aside(dir: &Path, repair: &Repair, fail_points: &FailPoints) -> io::Result<()> {
    // The ballast has no contents, and the new replica needs its space.
    durable::remove_file(&dir.join(CHAINFIRE_BALLAST_FILE))?;
    for entry in fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()? {
        let name = entry.file_name();
        // An empty directory may be a mount point.
        if belongs_to_replica(&name.to_string_lossy()) && !hearth_node::stored::is_empty(&entry.path()) {
            let archive = create_archive(dir, repair.found_ms, &repair.reason)?;
            durable::rename(&entry.path(), &archive.join(name))?;
            fail_points.reach("repair.moved-one").await;
        }
    }
    Ok(())
}

fn belongs_to_replica(name: &str) -> bool {
    let is_archive = name.starts_with(ARCHIVE_PREFIX) || name.starts_with(LOSS_ARCHIVE_PREFIX);
    !is_archive && ![REPAIR_FILE, PEERS_FILE, MARKER_FILE, "lost+found", "fail-points"].contains(&name)
}

fn create_archive(dir: &Path, found_ms: u64, reason: &str) -> io::Result<PathBuf> {
    let archive = dir.join(format!("{ARCHIVE_PREFIX}{found_ms}"));
    durable::create_dir_all(&archive, durable::DEFAULT_DIR_MODE)?;
    let reason_file = archive.join(REASON_FILE);
    if !reason_file.exists() {
        durable::write(&reason_file, format!("{reason}\n").as_bytes(), 0o666)?;
    }
    Ok(archive)
}

/// Keeps the `contents` of the damaged file `dir/name`, which the caller then replaces.
///
/// # Errors
/// Fails if the copy cannot be written.
pub fn set_file_aside(dir: &Path, name: &str, contents: &[u8]) -> io::Result<()> {
    let reason = format!("`{}` was damaged", dir.join(name).display());
    let archive = create_archive(dir, hearth_service::clock::now_ms(), &reason)?;
    tracing::warn!(kept_in = %archive.display(), "{reason}; replacing it");
    durable::write(&archive.join(name.replace('/', "-")), contents, 0o666)
}
