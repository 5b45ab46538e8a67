//! Checks that the database in a stopped etcd's data directory is complete, so that it can be imported like a
//! snapshot.
//!
//! Each member imports its own database. No acknowledged write is lost, for three reasons:
//!
//! 1. Every acknowledged write is in the write-ahead log (WAL) of a majority.
//! 2. A member imports its database only if the database contains everything in its WAL.
//! 3. Only members that imported identical content can form a cluster.

use std::{
    fs::{File, TryLockError},
    io,
    path::Path,
};

use super::{
    snapshot::{Snapshot, to_backup_error},
    wal::{self, RestoredCluster},
};

/// Returns the cluster of a stopped etcd member, and a file lock that keeps etcd from starting on its
/// database.
pub(crate) fn stopped_cluster(database: &Path, wal_dir: &Path) -> io::Result<(RestoredCluster, File)> {
    let lock = File::open(database)?;
    lock.try_lock_shared().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::other("etcd is still running"),
        TryLockError::Error(error) => error,
    })?;
    let unreadable = |error| io::Error::other(to_backup_error(database, error));
    let snapshot = Snapshot::open(database).map_err(unreadable)?;
    let mut cluster = wal::check_applied(wal_dir, snapshot.applied_index())?;
    cluster.members = snapshot.members().map_err(unreadable)?;
    if !cluster.members.iter().any(|member| member.id == cluster.own_id) {
        return Err(io::Error::other("this member was removed from its cluster"));
    }
    // Every imported member becomes a voter, so learners and members that never started are refused. A member
    // has no name until it has started once.
    if cluster
        .members
        .iter()
        .any(|member| member.is_learner || member.name.is_empty())
    {
        return Err(io::Error::other(
            "its cluster has a learner, or a member that never started",
        ));
    }
    Ok((cluster, lock))
}
