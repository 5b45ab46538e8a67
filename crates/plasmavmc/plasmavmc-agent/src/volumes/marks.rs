//! Remembers damage to a disk that a quick look at its files cannot show.
//!
//! A marker file beside the disk keeps the damage known. It names the inode, so it does not apply to a file that
//! replaces the damaged one.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use hearth_disk::durable;
use plasmavmc_hypervisor::kvm::layers::{Chain, has_valid_tables};

/// A kind of damage. Its message follows the disk's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mark {
    /// A running guest's next allocation extends the file again, and the lost part then looks like zeroes that
    /// the guest has written.
    #[error("is truncated, although its guest may have written beyond the cut; restore it from a backup")]
    Truncated,
    /// Only a scrub reads all tables.
    #[error("or a layer below it has an invalid entry in its qcow2 tables; restore it from a backup")]
    Corrupt,
    #[error("differs from its intact replica where the guest has not written; fail over to the replica")]
    Diverged,
}

/// Includes the creation time, where the file system has one, because an inode can be reused.
fn identity(disk: &Path) -> io::Result<String> {
    let metadata = disk.metadata()?;
    let created = metadata.created().unwrap_or(UNIX_EPOCH);
    let created_ns = created.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    Ok(format!("{} {created_ns}\n", metadata.ino()))
}

impl Mark {
    fn path(self, disk: &Path) -> PathBuf {
        disk.with_added_extension(match self {
            Self::Truncated => "truncated",
            Self::Corrupt => "corrupt",
            Self::Diverged => "diverged",
        })
    }

    pub(crate) fn set(self, disk: &Path) -> io::Result<()> {
        durable::write(&self.path(disk), identity(disk)?.as_bytes(), 0o644)
    }

    pub(crate) fn find(disk: &Path) -> Option<Self> {
        let is_set = |mark: &Self| {
            let marker = std::fs::read_to_string(mark.path(disk));
            marker.is_ok_and(|marked| identity(disk).is_ok_and(|current| current == marked))
        };
        [Self::Truncated, Self::Corrupt, Self::Diverged]
            .into_iter()
            .find(is_set)
    }
}

/// Marks a disk that a rollback has given a new top layer, because damage may lie in the layers below it.
/// `former_mark` is that of the discarded top layer.
pub(crate) fn mark_after_rollback(disk: &Path, former_mark: Option<Mark>) -> io::Result<()> {
    if former_mark == Some(Mark::Diverged) {
        return Mark::Diverged.set(disk);
    }
    for layer in Chain::read(disk).map_err(io::Error::other)?.frozen {
        if !has_valid_tables(&disk.with_file_name(layer.as_str()))? {
            return Mark::Corrupt.set(disk);
        }
    }
    Ok(())
}

#[cfg(test)]
mod guard_tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use plasmavmc_image::Qcow2Writer;

    use super::*;

    #[test]
    fn a_rollback_ends_only_the_damage_of_the_discarded_layer() {
        // The writer puts the header, the data and the L2 table into the first three clusters.
        const L2_OFFSET: u64 = 2 << 16;
        let directory = tempfile::tempdir().unwrap();
        let layer_name = format!("layer-{:032x}.qcow2", 1);
        let layer = File::create_new(directory.path().join(&layer_name)).unwrap();
        let mut writer = Qcow2Writer::new(layer.try_clone().unwrap(), 1 << 20).unwrap();
        writer.write(0, &[7; 512]).unwrap();
        writer.finish().unwrap();
        let roll_back = |top: &str, former_mark| {
            let top = directory.path().join(top);
            let writer = Qcow2Writer::new(File::create_new(&top).unwrap(), 1 << 20).unwrap();
            writer.backed_by(layer_name.clone()).finish().unwrap();
            mark_after_rollback(&top, former_mark).unwrap();
            Mark::find(&top)
        };
        assert_eq!(roll_back("a.qcow2", Some(Mark::Corrupt)), None);
        assert_eq!(roll_back("b.qcow2", Some(Mark::Diverged)), Some(Mark::Diverged));
        layer
            .write_all_at(&(1_u64 << 40).to_be_bytes(), L2_OFFSET)
            .unwrap();
        assert_eq!(roll_back("c.qcow2", None), Some(Mark::Corrupt));
    }
}
