//! Scrubs a root disk or volume: checks the tables of its layers, reads every allocated byte, and compares the
//! disk with its replica.
//!
//! The files are read beside the guest, without a lock. A snapshot or merge may rename or remove them at any time.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_scrub::{DutyCycle, UncachedFile, is_bad_sector};
use plasmavmc_client::integrity::CopyId;
use plasmavmc_hypervisor::kvm::layers::{self, Chain, LayeredDisk};
use tokio::time::Instant;

use super::image;
use super::ledger::ScrubPosition;
use super::progress::{Outcome, Progress};
use super::survey::{StoredCopy, check_structure};
use crate::error::VmError;
use crate::node::Node;
use crate::transfer::{Comparison, ReplicatedDisk};
use crate::trash::blocking;
use crate::volumes::VolumeError;
use crate::volumes::marks::Mark;

pub(super) async fn scrub(
    node: &Arc<Node>,
    disk: &StoredCopy,
    progress: &mut Progress<'_>,
) -> Result<Outcome, VmError> {
    let resume_at = progress.position().cloned();
    let (first_file, first_offset) = match resume_at {
        Some(ScrubPosition::Comparing { offset }) => return compare(node, disk, offset, progress).await,
        Some(ScrubPosition::Reading { name, offset }) => (name, offset),
        None => (String::new(), 0),
    };
    let checked_node = node.clone();
    let checked_disk = disk.clone();
    let files = blocking(move || {
        let is_whole = check_structure(&checked_node, &checked_disk);
        is_whole.then(|| file_names(&checked_disk.path)).transpose()
    });
    let Some(mut files) = files.await.map_err(VolumeError::io("read", &disk.path))? else {
        return Ok(Outcome::Postponed);
    };
    files.retain(|name| *name >= first_file);
    for name in files {
        let offset = if name == first_file { first_offset } else { 0 };
        let path = disk.path.with_file_name(&name);
        match scrub_file(&disk.path, name, offset, progress).await {
            Ok(Outcome::Intact) => {}
            Ok(outcome) => {
                node.integrity.survey_requests.notify_one();
                return Ok(outcome);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) if is_bad_sector(&error) => {
                return Ok(Outcome::Damaged(format!(
                    "cannot read `{}`: {error}",
                    path.display()
                )));
            }
            Err(error) => return Err(VolumeError::io("read", &path)(error).into()),
        }
    }
    // An unreachable replica must not keep the damage of an I/O error from ending.
    if progress.is_recheck() {
        return Ok(Outcome::Intact);
    }
    compare(node, disk, 0, progress).await
}

fn is_qcow2(path: &Path) -> bool {
    path.extension().is_some_and(|format| format == "qcow2")
}

/// Returns the names of the top layer and of all frozen layers, sorted. The top layer comes first, so a
/// snapshot moves its data to a name that the scrub has not passed.
fn file_names(top: &Path) -> io::Result<Vec<String>> {
    let layers = LayeredDisk {
        volume: None,
        active: top.to_owned(),
    };
    let mut files = layers.frozen_files().map_err(io::Error::other)?;
    files.retain(|file| is_qcow2(file));
    files.extend(top.file_name().map(PathBuf::from));
    let mut names: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
    names.sort();
    Ok(names)
}

/// Reads one file of the disk whose top layer is `top`, from `offset` on.
async fn scrub_file(
    top: &Path,
    name: String,
    mut offset: u64,
    progress: &mut Progress<'_>,
) -> io::Result<Outcome> {
    let path = top.with_file_name(&name);
    if offset == 0 && is_qcow2(&path) {
        let started = Instant::now();
        let top = top.to_owned();
        let layer = path.clone();
        let outcome = blocking(move || check_tables(&top, &layer)).await?;
        if outcome != Outcome::Intact {
            return Ok(outcome);
        }
        DutyCycle::LOCAL_DISK.pause_after(started).await;
    }
    loop {
        let started = Instant::now();
        // The file is opened for each step, so that a pause does not keep a deleted disk's space in use.
        let path = path.clone();
        let next = blocking(move || UncachedFile::open(&path)?.read_allocated(offset)).await?;
        DutyCycle::LOCAL_DISK.pause_after(started).await;
        let Some(next) = next else {
            return Ok(Outcome::Intact);
        };
        offset = next;
        let name = name.clone();
        if !progress.advance(ScrubPosition::Reading { name, offset }) {
            return Ok(Outcome::Postponed);
        }
    }
}

/// Marks the disk if the guest reads through invalid tables, because a backup or replication run would copy
/// wrong data. Damage to a layer that only a snapshot needs leaves the disk in use.
fn check_tables(top: &Path, layer: &Path) -> io::Result<Outcome> {
    // Check twice, because a concurrent merge may rewrite the layer.
    if layers::has_valid_tables(layer)? || layers::has_valid_tables(layer)? {
        return Ok(Outcome::Intact);
    }
    let chain = Chain::read(top).map_err(io::Error::other)?;
    let is_in_use = layer == top || chain.frozen.iter().any(|name| layer.ends_with(name.as_str()));
    if is_in_use {
        Mark::Corrupt.set(top)?;
        return Ok(Outcome::Postponed);
    }
    Ok(Outcome::Damaged(format!(
        "`{}`, the layer of a snapshot, has an invalid entry in its qcow2 tables",
        layer.display()
    )))
}

async fn compare(
    node: &Node,
    disk: &StoredCopy,
    mut offset: u64,
    progress: &mut Progress<'_>,
) -> Result<Outcome, VmError> {
    let mut has_checked_image = false;
    loop {
        let Some(replicated) = ReplicatedDisk::find(node, &disk.id) else {
            return Ok(Outcome::Intact);
        };
        if !progress.advance(ScrubPosition::Comparing { offset }) {
            return Ok(Outcome::Postponed);
        }
        // A difference may be the base image's fault. The disk is marked only once the image is ruled out.
        let suspect_image = replicated.base_image().filter(|_| !has_checked_image);
        let disk_to_mark = suspect_image.is_none().then_some(disk.path.as_path());
        let comparison = match Box::pin(replicated.compare_slice(node, offset, disk_to_mark)).await {
            Ok(comparison) => comparison,
            Err(error) => {
                tracing::info!(copy = %disk.id, %error, "cannot compare a disk with its replica now");
                return Ok(Outcome::Postponed);
            }
        };
        match (comparison, suspect_image) {
            (Comparison::Continue(next), _) => offset = next,
            (Comparison::Complete, _) => return Ok(Outcome::Intact),
            (Comparison::Differs, None) => {
                node.integrity.survey_requests.notify_one();
                return Ok(Outcome::Postponed);
            }
            (Comparison::Differs, Some(sha256)) => {
                let image_id = CopyId::Image(sha256.clone());
                let image_progress = Progress::resume(&node.integrity, &image_id);
                let outcome = image::scrub(node, &sha256).await?;
                has_checked_image = outcome == Outcome::Intact;
                image_progress.finish(outcome);
                if !has_checked_image {
                    return Ok(Outcome::Postponed);
                }
            }
        }
    }
}

#[cfg(test)]
mod guard_tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::volumes::{DISK_FILE, check_layers};

    #[tokio::test]
    async fn a_flipped_bit_in_a_table_makes_the_disk_count_as_missing() {
        const L1_OFFSET_AT: u64 = 40;
        let directory = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(directory.path()).await;
        node.integrity.set_scrub_interval(1);
        let disk = StoredCopy {
            id: CopyId::Root("vm-1".to_owned()),
            path: directory.path().join(DISK_FILE),
        };
        let file = std::fs::File::create_new(&disk.path).unwrap();
        let mut writer = plasmavmc_image::Qcow2Writer::new(file.try_clone().unwrap(), 1 << 20).unwrap();
        writer.write(0, &[7; 512]).unwrap();
        writer.finish().unwrap();
        let scrub = async || {
            let mut progress = Progress::resume(&node.integrity, &disk.id);
            scrub(&node, &disk, &mut progress).await.unwrap()
        };
        assert_eq!(scrub().await, Outcome::Intact);

        // The first cluster now lies a TiB beyond the end of the file, where QEMU would read zeroes.
        let read_word = |offset| {
            let mut word = [0; 8];
            file.read_exact_at(&mut word, offset).unwrap();
            u64::from_be_bytes(word)
        };
        let l2_offset = read_word(read_word(L1_OFFSET_AT)) & u64::from(u32::MAX);
        let entry = read_word(l2_offset) ^ (1 << 40);
        file.write_all_at(&entry.to_be_bytes(), l2_offset).unwrap();
        check_layers(&disk.path).unwrap();
        assert_ne!(scrub().await, Outcome::Intact);
        let error = check_layers(&disk.path).unwrap_err();
        assert!(matches!(error, VolumeError::Marked(_, Mark::Corrupt)), "{error}");
    }
}
