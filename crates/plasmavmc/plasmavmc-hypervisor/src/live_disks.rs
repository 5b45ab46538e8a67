//! The optional disk operations of a running VM: snapshots, merges and mirrors.
//!
//! A disk is a chain of qcow2 *layers*, of which the guest writes only the top, *active* one. A snapshot
//! *freezes* that layer and puts a new one on top. See [`crate::kvm::layers`].
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.

use std::io;

use futures::future::BoxFuture;
use tokio::net::UnixListener;

use crate::kvm::layers::{LayerName, LayeredDisk, Step};
use crate::{ConsoleStream, DiskId, HypervisorError, VolumeDisk};

/// Snapshot and merge operations on the disks of a running guest.
pub trait LiveLayers: Send {
    /// Freezes the active layers of all `disks` at one point in time and returns their new names, in the same
    /// order.
    ///
    /// # Errors
    /// Fails if a disk is busy or not open. In that case nothing has changed.
    fn freeze<'a>(
        &'a mut self,
        disks: &'a [LayeredDisk],
    ) -> BoxFuture<'a, Result<Vec<LayerName>, HypervisorError>>;

    /// Starts the merge that `step` describes. Returns `false`, having done nothing, if another job is
    /// running.
    ///
    /// The call may only prepare the disk for the merge. So once [`Self::merge_is_done`] returns `true`, the
    /// caller must compute the next step again instead of assuming that this step is complete.
    ///
    /// # Errors
    /// Fails if there is not enough space or QEMU rejects the job.
    fn begin_merge<'a>(
        &'a mut self,
        disk: &'a LayeredDisk,
        step: &'a Step,
    ) -> BoxFuture<'a, Result<bool, HypervisorError>>;

    /// Returns whether the merge has completed.
    ///
    /// # Errors
    /// Returns the reason if the merge failed.
    fn merge_is_done(&mut self) -> BoxFuture<'_, Result<bool, HypervisorError>>;

    /// Cancels any merge and undoes an interrupted snapshot, so that QEMU's backing chains match the files.
    /// Must be called after reconnecting to a running guest, before anything else touches its disks.
    ///
    /// # Errors
    /// Fails if the QMP monitor does not respond.
    fn reconcile_layers(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>>;
}

pub(crate) type MirrorFuture<'a, T = ()> = BoxFuture<'a, Result<T, HypervisorError>>;

/// The progress of all mirrors of a guest.
#[derive(Debug, Clone, Copy)]
pub struct MirrorProgress {
    pub sent_bytes: u64,
    pub remaining_bytes: u64,
    /// Whether every mirror has caught up with the guest at least once.
    pub is_ready: bool,
}

/// Controls the disk mirrors of a guest. A disk is identified by its volume ID, or by `None` for a root disk
/// that is not a volume.
pub trait Mirrors: Send {
    /// On the source: creates the socket that [`Self::start`] connects to, once for each disk. The owner
    /// relays each connection to one of the streams that [`Self::open_incoming`] returns on the target.
    fn listen_for_outgoing(&self) -> io::Result<UnixListener>;

    /// On the target: exports the disks as writable over NBD, and opens one connection for each.
    fn open_incoming<'a>(
        &'a mut self,
        disks: &'a [Option<DiskId>],
    ) -> MirrorFuture<'a, Vec<Box<dyn ConsoleStream>>>;

    /// On the target: stops the NBD server once the guest has arrived, so that nothing else can write to its
    /// disks.
    fn close_incoming(&mut self) -> MirrorFuture<'_>;

    /// On the source: starts mirroring disks to the target. Once the mirrors are ready, call
    /// [`crate::Machine::start_migration`]; the migration completes them.
    fn start<'a>(&'a mut self, disks: &'a [Option<DiskId>]) -> MirrorFuture<'a>;

    /// Returns the combined progress, or an error if any mirror has failed.
    fn progress(&mut self) -> MirrorFuture<'_, MirrorProgress>;

    /// Starts mirroring a disk into a volume on this host. Nothing else may touch the disks until
    /// [`Self::end_move`].
    fn start_move<'a>(&'a mut self, from: &'a LayeredDisk, to: &'a VolumeDisk) -> MirrorFuture<'a>;

    /// Makes both copies identical and durable, and suspends the guest's I/O to the disk. Call it once the
    /// mirror is ready.
    fn hold_move(&mut self) -> MirrorFuture<'_>;

    /// Lets the guest continue on the new copy if `switch` is set, and on the old one otherwise. Does nothing
    /// if no move is in progress, so a restarted owner may safely repeat the call.
    fn end_move(&mut self, switch: bool) -> MirrorFuture<'_>;
}
