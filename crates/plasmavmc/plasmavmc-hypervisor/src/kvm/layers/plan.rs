//! Chooses the direction of a merge, and checks that there is space for it.
//!
//! A merge joins two neighbouring qcow2 files (*layers*) of a disk: a child, and the parent that backs it. A
//! *commit* copies the child down, and a *stream* copies the parent up; `qemu-img` calls a stream a *rebase*.
//! The guest writes the top, *active* layer; the others are *frozen*.

use std::path::PathBuf;

use super::chain::allocated_bytes;
use super::header::{Backing, Header};
use super::{Chain, LayerName, LayeredDisk, Step, clusters};
use crate::HypervisorError;
use crate::space::Reserve;

/// Cost factor of `qemu-img rebase` relative to a commit. A rebase syncs every write, so it is chosen only
/// for a much smaller layer.
const REBASE_SLOWDOWN: u64 = 4;
/// If the parent has no backing file, a rebase also reads all holes. That is about this many times faster
/// than copying data.
const HOLE_SPEEDUP: u64 = 32;

/// Which program performs a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeMode {
    /// The QEMU of the running guest.
    Live,
    /// `qemu-img`.
    Offline,
}

/// The direction in which a merge copies data.
#[derive(Debug)]
pub(super) enum Direction {
    /// Copy the child down into this parent, which then takes the child's name.
    Commit(LayerName),
    /// Copy the parent up into the child, which then gets this backing file.
    Stream(Backing),
}

/// A merge for which there is enough free space.
#[derive(Debug)]
pub(super) struct Plan {
    /// The upper layer; `None` for the active one.
    pub(super) child: Option<LayerName>,
    pub(super) direction: Direction,
    /// Checks during the merge that the file system keeps its minimum of free space.
    pub(super) reserve: Reserve,
}

impl LayeredDisk {
    pub(super) fn path_or_active(&self, layer: Option<&LayerName>) -> PathBuf {
        layer.map_or_else(|| self.active.clone(), |layer| self.path(layer))
    }

    /// Chooses the direction that copies faster. If the free space may not suffice for it, chooses the
    /// direction that needs less new space.
    pub(super) async fn plan(&self, step: &Step, mode: MergeMode) -> Result<Plan, HypervisorError> {
        let reserve = Reserve::new(self.dir());
        let (parent, child) = match step {
            Step::Remove(_) => {
                return Err(HypervisorError::Invalid(
                    "removing a layer is not a merge".to_owned(),
                ));
            }
            Step::Flatten => return self.plan_flatten(reserve),
            Step::Commit { parent, child } => (parent, Some(child.clone())),
            Step::MergeActive(parent) => (parent, None),
        };

        // Estimate each direction's cost from the size of the layer that it copies.
        let parent_path = self.path(parent);
        let child_path = self.path_or_active(child.as_ref());
        let Header {
            backing,
            size_bytes: parent_size_bytes,
            ..
        } = Header::read(&parent_path)?;
        let bytes_to_stream = allocated_bytes(&parent_path)?;
        let bytes_to_commit = allocated_bytes(&child_path)?;
        let stream_cost = match mode {
            MergeMode::Live => bytes_to_stream,
            MergeMode::Offline => rebase_cost(bytes_to_stream, parent_size_bytes, &backing),
        };
        // While QEMU streams, a read beyond the end of a shorter parent succeeds without filling the guest's
        // buffer. The guest would read garbage, so such a parent is streamed only offline.
        // The same goes for a child with subclusters: QEMU 7.2 aborts when it streams into a partly written cluster.
        let child_header = Header::read(&child_path)?;
        let can_stream_live = parent_size_bytes >= child_header.size_bytes && !child_header.has_subclusters;
        let can_stream = mode == MergeMode::Offline || can_stream_live;
        let mut use_stream = can_stream && stream_cost < bytes_to_commit;

        let estimated_bytes = if use_stream {
            bytes_to_stream
        } else {
            bytes_to_commit
        };
        if reserve.check(estimated_bytes).is_err() {
            // The estimate does not fit, but it is too high if the layers overlap: a cluster that both have
            // needs no new space. Such merges free the most, so compute the exact growth before giving up.
            let task = tokio::task::spawn_blocking(move || clusters::growth(&parent_path, &child_path));
            let result = task.await.map_err(std::io::Error::other).flatten();
            let growth = result.map_err(HypervisorError::io("read the layers in", self.dir()))?;
            // A stream makes the child grow, and a commit the parent.
            use_stream = can_stream && growth.child_bytes < growth.parent_bytes;
            let needed_bytes = if use_stream {
                growth.child_bytes
            } else {
                growth.parent_bytes
            };
            reserve.check(needed_bytes)?;
        }

        let direction = if use_stream {
            Direction::Stream(backing)
        } else {
            Direction::Commit(parent.clone())
        };
        Ok(Plan {
            child,
            direction,
            reserve,
        })
    }

    /// Plans a stream of all frozen layers into the active one.
    fn plan_flatten(&self, reserve: Reserve) -> Result<Plan, HypervisorError> {
        let chain = Chain::read(&self.active)?;
        let mut frozen_bytes: u64 = 0;
        for layer in &chain.frozen {
            frozen_bytes += allocated_bytes(&self.path(layer))?;
        }
        // The active layer holds at most the disk's size, however much the frozen layers hold.
        reserve.check(frozen_bytes.min(chain.size_bytes))?;
        Ok(Plan {
            child: None,
            direction: Direction::Stream(self.base_backing()?),
            reserve,
        })
    }
}

/// Returns the cost of a rebase, as the number of bytes that a commit copies in the same time.
fn rebase_cost(bytes_to_stream: u64, parent_size_bytes: u64, parent_backing: &Backing) -> u64 {
    let copy_cost = bytes_to_stream * REBASE_SLOWDOWN;
    if *parent_backing == Backing::None {
        copy_cost + parent_size_bytes / HOLE_SPEEDUP
    } else {
        copy_cost
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use super::*;
    use crate::kvm::volume_file;

    #[tokio::test]
    async fn a_running_guest_never_streams_from_a_shorter_parent() {
        let dir = tempfile::tempdir().unwrap();
        let disk = LayeredDisk {
            volume: None,
            active: dir.path().join("disk.qcow2"),
        };
        let parent = LayerName::parse("layer-0000000000000001.qcow2").unwrap();
        volume_file::create_empty(&disk.path(&parent), 1 << 20)
            .await
            .unwrap();
        // The active layer first has the parent's size, and then is larger.
        for (active_size_bytes, expects_stream) in [(1 << 20, true), (8 << 20, false)] {
            disk.create_active(&parent, active_size_bytes).await.unwrap();
            // Append to the active layer's file, so that the parent is cheaper to copy.
            let mut active = fs::File::options().append(true).open(&disk.active).unwrap();
            active.write_all(&vec![1; 1 << 20]).unwrap();
            let plan = disk
                .plan(&Step::MergeActive(parent.clone()), MergeMode::Live)
                .await
                .unwrap();
            assert_eq!(matches!(plan.direction, Direction::Stream(_)), expects_stream);
        }
    }
}
