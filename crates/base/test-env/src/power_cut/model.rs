//! A file system model that tracks which changes a power cut could undo. It assumes only the guarantees of
//! POSIX. An operation returns `None` if the model does not know its path.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};

/// An index into [`FileSystem::inodes`].
pub(super) type InodeId = usize;

const ROOT: InodeId = 0;

/// A file or directory. A file has no entries, and a directory has no data.
#[derive(Default)]
struct Inode {
    has_data: bool,
    has_unsynced_data: bool,
    /// The directory's entries as a running process sees them.
    entries: BTreeMap<OsString, InodeId>,
    /// The directory's entries at its last sync, to which a power cut may return them.
    synced_entries: BTreeMap<OsString, InodeId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ChangeKind {
    Contents,
    /// A directory entry was added, or now points to another inode.
    Name,
    Removal,
}

/// A change that a power cut could undo.
pub(super) struct Change {
    pub(super) path: PathBuf,
    pub(super) kind: ChangeKind,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match self.kind {
            ChangeKind::Contents => write!(f, "the contents of `{path}` are not synced"),
            ChangeKind::Name => write!(f, "the name `{path}` is not synced"),
            ChangeKind::Removal => write!(f, "the removal of `{path}` is not synced"),
        }
    }
}

pub(super) struct FileSystem {
    inodes: Vec<Inode>,
}

impl FileSystem {
    pub(super) fn new() -> Self {
        Self {
            inodes: vec![Inode::default()],
        }
    }

    pub(super) fn find(&self, path: &Path) -> Option<InodeId> {
        path.iter()
            .try_fold(ROOT, |dir, name| self.inodes[dir].entries.get(name).copied())
    }

    /// Resolves `path` as it would be if a power cut undid every unsynced change.
    pub(super) fn find_synced(&self, path: &Path) -> Option<InodeId> {
        path.iter().try_fold(ROOT, |dir, name| {
            self.inodes[dir].synced_entries.get(name).copied()
        })
    }

    /// Returns whether `path` names a complete file, whichever changes a power cut undoes.
    pub(super) fn survives(&self, path: &Path) -> bool {
        let is_complete =
            |inode: InodeId| self.inodes[inode].has_data && !self.inodes[inode].has_unsynced_data;
        self.find(path).is_some_and(is_complete) && self.find_synced(path).is_some_and(is_complete)
    }

    pub(super) fn has_data(&self, path: &Path) -> bool {
        self.find(path).is_some_and(|inode| self.inodes[inode].has_data)
    }

    pub(super) fn create(&mut self, path: &Path) -> Option<()> {
        if self.find(path).is_none() {
            self.inodes.push(Inode::default());
            self.link(self.inodes.len() - 1, path)?;
        }
        Some(())
    }

    pub(super) fn link(&mut self, inode: InodeId, path: &Path) -> Option<()> {
        let (dir, name) = self.parent_and_name(path)?;
        dir.entries.insert(name.to_owned(), inode);
        Some(())
    }

    pub(super) fn unlink(&mut self, path: &Path) -> Option<InodeId> {
        let (dir, name) = self.parent_and_name(path)?;
        dir.entries.remove(name)
    }

    pub(super) fn write(&mut self, path: &Path) -> Option<()> {
        let inode = self.find(path)?;
        self.inodes[inode].has_data = true;
        self.inodes[inode].has_unsynced_data = true;
        Some(())
    }

    pub(super) fn sync(&mut self, path: &Path) -> Option<()> {
        let inode = self.find(path)?;
        self.inodes[inode].sync();
        Some(())
    }

    pub(super) fn sync_everything(&mut self) {
        self.inodes.iter_mut().for_each(Inode::sync);
    }

    /// Returns the unsynced changes to the file `root`, or below the directory `root`. The directory entry of
    /// `root` itself is not included.
    pub(super) fn unsynced(&self, root: &Path) -> Vec<Change> {
        let mut changes = Vec::new();
        for path in self.tree(root) {
            let Some(inode_id) = self.find(&path) else {
                continue;
            };
            let inode = &self.inodes[inode_id];
            let names: BTreeSet<_> = inode.entries.keys().chain(inode.synced_entries.keys()).collect();
            for name in names {
                let current = inode.entries.get(name);
                if current == inode.synced_entries.get(name) {
                    continue;
                }
                let kind = if current.is_some() {
                    ChangeKind::Name
                } else {
                    ChangeKind::Removal
                };
                changes.push(Change {
                    path: path.join(name),
                    kind,
                });
            }
            if inode.has_unsynced_data {
                changes.push(Change {
                    path,
                    kind: ChangeKind::Contents,
                });
            }
        }
        changes
    }

    /// Returns `path` and every path below it.
    pub(super) fn tree(&self, path: &Path) -> Vec<PathBuf> {
        let mut paths = vec![path.to_owned()];
        if let Some(inode) = self.find(path) {
            for name in self.inodes[inode].entries.keys() {
                paths.extend(self.tree(&path.join(name)));
            }
        }
        paths
    }

    /// Returns the parent directory of `path`, and the name of `path` in it.
    fn parent_and_name<'a>(&mut self, path: &'a Path) -> Option<(&mut Inode, &'a OsStr)> {
        let dir = self.find(path.parent()?)?;
        Some((&mut self.inodes[dir], path.file_name()?))
    }
}

impl Inode {
    fn sync(&mut self) {
        self.has_unsynced_data = false;
        self.synced_entries = self.entries.clone();
    }
}
