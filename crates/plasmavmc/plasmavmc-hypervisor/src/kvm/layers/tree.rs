//! The tree of a disk's layers, and the choice of the next step that frees space in it. This module does no
//! I/O.
//!
//! A *layer* is a qcow2 file that is backed by its parent. The guest writes only the *active* layer; all
//! others are *frozen*. A layer is *pinned* if a snapshot needs it, and *shared* if a clone of the disk uses
//! it too. The tree branches where the disk was rolled back to a snapshot.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum number of frozen layers below an active layer. A snapshot that would exceed it is refused.
pub const MAX_DEPTH: usize = 48;
/// Chain depth above which the disk is flattened. A chain only gets this deep through layers that are shared
/// with clones, because those cannot be merged.
const FLATTEN_DEPTH: usize = 40;

/// The file name of a frozen layer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct LayerName(String);

impl LayerName {
    pub(super) fn new(number: u128) -> Self {
        Self(format!("layer-{number:x}.qcow2"))
    }

    /// Returns `None` unless `text` has the form `layer-HEX.qcow2`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let id = text.strip_prefix("layer-")?.strip_suffix(".qcow2")?;
        let valid = (1..=32).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        valid.then(|| Self(text.to_owned()))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for LayerName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| format!("invalid layer name `{text}`"))
    }
}

impl fmt::Display for LayerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FrozenLayer {
    pub(super) parent: Option<LayerName>,
    /// Whether a snapshot needs this layer's contents.
    pub(super) pinned: bool,
    /// Whether another disk has a hard link to this layer.
    pub(super) shared: bool,
}

/// The layers of one disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tree {
    pub(super) frozen: BTreeMap<LayerName, FrozenLayer>,
    /// The frozen layer directly below the active layer, if any.
    pub(super) active_parent: Option<LayerName>,
}

/// A change that frees space or shortens the chain. No step changes the contents of a snapshot or of the
/// guest's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Unlink a layer that nothing depends on.
    Remove(LayerName),
    /// Merge two frozen layers into one with the child's name.
    Commit {
        /// An unpinned layer.
        parent: LayerName,
        /// The parent's only child, which is also frozen.
        child: LayerName,
    },
    /// Merge the active layer with its unpinned parent.
    MergeActive(LayerName),
    /// Copy the data of all frozen layers into the active layer.
    Flatten,
}

impl Tree {
    /// The frozen layers that the active layer reads from, nearest first.
    #[must_use]
    pub fn chain(&self) -> Vec<&LayerName> {
        // The limit ends the walk if damaged headers form a cycle.
        std::iter::successors(self.active_parent.as_ref(), |name| {
            self.frozen.get(*name)?.parent.as_ref()
        })
        .take(self.frozen.len())
        .collect()
    }

    /// Returns the next step, or `None` if nothing more can be freed.
    ///
    /// Only unpinned layers are removed or merged away, and no step writes to a shared layer.
    #[must_use]
    pub fn next_step(&self) -> Option<Step> {
        // A removal copies nothing, so it comes first.
        if let Some(name) = self.unpinned().find(|name| self.is_unused(name)) {
            return Some(Step::Remove(name.clone()));
        }
        if let Some(commit) = self.unpinned().rev().find_map(|name| self.commit_into(name)) {
            return Some(commit);
        }
        // Merging the active layer is the most expensive merge while the guest runs, so it comes last.
        if let Some(parent) = self.unpinned().find(|name| self.can_merge_with_active(name)) {
            return Some(Step::MergeActive(parent.clone()));
        }
        if self.chain().len() > FLATTEN_DEPTH {
            return Some(Step::Flatten);
        }
        None
    }

    fn unpinned(&self) -> impl DoubleEndedIterator<Item = &LayerName> {
        self.frozen
            .iter()
            .filter(|(_, layer)| !layer.pinned)
            .map(|(name, _)| name)
    }

    fn backs_active_layer(&self, name: &LayerName) -> bool {
        self.active_parent.as_ref() == Some(name)
    }

    fn backs_frozen_layer(&self, name: &LayerName) -> bool {
        self.children(name).next().is_some()
    }

    fn is_unused(&self, name: &LayerName) -> bool {
        !self.backs_active_layer(name) && !self.backs_frozen_layer(name)
    }

    fn can_merge_with_active(&self, name: &LayerName) -> bool {
        self.backs_active_layer(name) && !self.backs_frozen_layer(name) && !self.frozen[name].shared
    }

    /// Returns the step that merges `parent` with its only child, if that child is frozen and the merge
    /// touches no shared layer.
    fn commit_into(&self, parent: &LayerName) -> Option<Step> {
        if self.frozen[parent].shared || self.backs_active_layer(parent) {
            return None;
        }
        let children: Vec<_> = self.children(parent).collect();
        let [(child, child_layer)] = children[..] else {
            return None;
        };
        // QEMU also rewrites the header of the layer above the child, so that layer must not be shared
        // either.
        let has_shared_grandchild = self.children(child).any(|(_, grandchild)| grandchild.shared);
        if child_layer.shared || has_shared_grandchild {
            return None;
        }
        Some(Step::Commit {
            parent: parent.clone(),
            child: child.clone(),
        })
    }

    /// The frozen layers that are backed directly by `name`.
    fn children<'a>(&'a self, name: &'a LayerName) -> impl Iterator<Item = (&'a LayerName, &'a FrozenLayer)> {
        let layers = self.frozen.iter();
        layers.filter(move |(_, layer)| layer.parent.as_ref() == Some(name))
    }
}

#[cfg(test)]
#[path = "tree_tests.rs"]
mod tests;
