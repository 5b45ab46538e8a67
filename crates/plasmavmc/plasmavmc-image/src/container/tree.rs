//! Merges layers into one tree in memory, by the rules of the OCI image specification.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::digest::damaged;
use super::layer::{Contents, Entry, Inode, Target};
use crate::ImportError;

const WHITEOUT_PREFIX: &[u8] = b".wh.";
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";
/// The limits on all layers together, which bound the server's memory.
const MAX_NODES: usize = 1_000_000;
const MAX_METADATA_BYTES: usize = 256 << 20;
/// The memory for an attribute besides its name and value.
const XATTR_OVERHEAD_BYTES: usize = 64;
/// Linux's limits, and one on the depth, which bounds recursion.
const MAX_NAME_BYTES: usize = 255;
const MAX_PATH_BYTES: usize = 4095;
const MAX_SYMLINKS: usize = 40;
const MAX_DEPTH: usize = 128;

type Name = Vec<u8>;

pub(super) struct Node {
    /// Hard links share their inode.
    pub(super) inode: Rc<Inode>,
    /// The last layer that has written this node or anything below it.
    layer: usize,
    pub(super) children: BTreeMap<Name, Node>,
}

impl Node {
    fn new(inode: Rc<Inode>, layer: usize) -> Self {
        Self {
            inode,
            layer,
            children: BTreeMap::new(),
        }
    }

    /// A directory that a layer uses without listing it.
    fn implicit_directory(layer: usize) -> Self {
        let inode = Inode {
            contents: Contents::Directory,
            mode: 0o755,
            uid: 0,
            gid: 0,
            mtime: 0,
            xattrs: Vec::new(),
        };
        Self::new(Rc::new(inode), layer)
    }

    fn is_directory(&self) -> bool {
        matches!(self.inode.contents, Contents::Directory)
    }

    /// Removes what earlier layers have put below this node. A whiteout never hides its own layer's files.
    fn hide_lower_layers(&mut self, layer: usize) {
        self.children.retain(|_, child| child.layer == layer);
        for child in self.children.values_mut() {
            child.hide_lower_layers(layer);
        }
    }
}

pub(super) struct Tree {
    root: Node,
    created_nodes: usize,
    metadata_bytes: usize,
    newest_mtime: u32,
}

fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !matches!(*name, b"" | b"."))
}

impl Tree {
    pub(super) fn new() -> Self {
        Self {
            root: Node::implicit_directory(0),
            created_nodes: 0,
            metadata_bytes: 0,
            newest_mtime: 0,
        }
    }

    pub(super) const fn root(&self) -> &Node {
        &self.root
    }

    pub(super) const fn newest_mtime(&self) -> u32 {
        self.newest_mtime
    }

    pub(super) fn apply(&mut self, entry: Entry, layer: usize) -> Result<(), ImportError> {
        self.metadata_bytes += entry.path.len();
        if let Target::New(inode) = &entry.target {
            self.newest_mtime = self.newest_mtime.max(inode.mtime);
            for (name, value) in &inode.xattrs {
                self.metadata_bytes += name.len() + value.len() + XATTR_OVERHEAD_BYTES;
            }
            if let Contents::Symlink(target) = &inode.contents {
                self.metadata_bytes += target.len();
            }
        }
        self.created_nodes += 1;
        if self.created_nodes > MAX_NODES || self.metadata_bytes > MAX_METADATA_BYTES {
            let message = format!(
                "the image's layers have more than {MAX_NODES} entries, or {} MiB of names and attributes",
                MAX_METADATA_BYTES >> 20
            );
            return Err(ImportError::unusable(
                message,
                "remove files from the image, or squash its layers",
            ));
        }
        self.insert(&entry.path, entry.target, layer).map_err(|problem| {
            let path = hearth_text::format::truncate(&String::from_utf8_lossy(&entry.path), 100);
            damaged(format!("layer {}: `{path}` {problem}", layer + 1))
        })
    }

    /// The error completes a sentence about the path.
    fn insert(&mut self, path: &[u8], target: Target, layer: usize) -> Result<(), &'static str> {
        let inode = match target {
            Target::New(inode) => Rc::new(inode),
            Target::Link(original) => self.link_target(&original)?,
        };
        if let Contents::Symlink(link) = &inode.contents
            && (link.is_empty() || link.len() > MAX_PATH_BYTES || link.contains(&0))
        {
            return Err("is a symbolic link with an invalid target");
        }
        let is_directory = matches!(inode.contents, Contents::Directory);
        let mut names = self.resolve(path)?;
        let Some(name) = names.pop() else {
            if !is_directory {
                return Err("replaces the root directory");
            }
            self.root.inode = inode;
            return Ok(());
        };
        // AUFS has left its own directories in some old images.
        if names.iter().any(|parent| parent.starts_with(WHITEOUT_PREFIX)) {
            return Ok(());
        }

        let hidden = name.strip_prefix(WHITEOUT_PREFIX);
        if hidden.is_some() && self.get(&names).is_some_and(|parent| !parent.is_directory()) {
            // The layer has replaced the directory with a file, which hides its contents anyway.
            return Ok(());
        }
        let parent = self.create_directories(names, layer)?;
        if name == OPAQUE_WHITEOUT {
            parent.hide_lower_layers(layer);
        } else if let Some(hidden) = hidden {
            match parent.children.get_mut(hidden) {
                Some(node) if node.layer == layer => node.hide_lower_layers(layer),
                _ => drop(parent.children.remove(hidden)),
            }
        } else {
            let mut node = Node::new(inode, layer);
            // A directory keeps its contents when a layer lists it again.
            if is_directory && let Some(previous) = parent.children.remove(&name) {
                node.children = previous.children;
            }
            parent.children.insert(name, node);
        }
        Ok(())
    }

    fn link_target(&self, path: &[u8]) -> Result<Rc<Inode>, &'static str> {
        let node = self.get(&self.resolve(path)?).filter(|node| !node.is_directory());
        Ok(node
            .ok_or("is a hard link to a file that the image lacks")?
            .inode
            .clone())
    }

    fn get(&self, names: &[Name]) -> Option<&Node> {
        names
            .iter()
            .try_fold(&self.root, |node, name| node.children.get(name))
    }

    /// Returns the names from the root to a path's last component. Symbolic links before that component are
    /// followed as the guest would follow them, so a layer can write to `/lib` if that is a link to `usr/lib`.
    fn resolve(&self, path: &[u8]) -> Result<Vec<Name>, &'static str> {
        if path.len() > MAX_PATH_BYTES || path.contains(&0) {
            return Err("is not a valid path");
        }
        if components(path).any(|name| name == b"..") {
            return Err("has `..` in its path");
        }
        let mut resolved: Vec<Name> = Vec::new();
        // The next component is the last element.
        let mut pending: Vec<&[u8]> = components(path).rev().collect();
        let mut followed_links = 0;
        while let Some(name) = pending.pop() {
            if name == b".." {
                resolved.pop();
                continue;
            }
            if name.len() > MAX_NAME_BYTES || resolved.len() == MAX_DEPTH {
                return Err("has too long a name, or is nested too deeply");
            }
            resolved.push(name.to_vec());
            if !pending.is_empty()
                && let Some(node) = self.get(&resolved)
                && let Contents::Symlink(link) = &node.inode.contents
            {
                followed_links += 1;
                if followed_links > MAX_SYMLINKS {
                    return Err("is behind a loop of symbolic links");
                }
                resolved.pop();
                if link.starts_with(b"/") {
                    resolved.clear();
                }
                pending.extend(components(link).rev());
            }
        }
        Ok(resolved)
    }

    fn create_directories(&mut self, names: Vec<Name>, layer: usize) -> Result<&mut Node, &'static str> {
        let mut node = &mut self.root;
        for name in names {
            let name_bytes = name.len();
            node = node.children.entry(name).or_insert_with(|| {
                self.created_nodes += 1;
                self.metadata_bytes += name_bytes;
                Node::implicit_directory(layer)
            });
            if !node.is_directory() {
                return Err("is below a file that is not a directory");
            }
            node.layer = layer;
        }
        Ok(node)
    }
}
