//! Which host files a sandboxed process may use, and how.

use std::path::{Path, PathBuf};

use serde_json::Value;

/// What a process may do with a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Read an existing file, which other VMs may read too.
    Read,
    /// Read and write an existing file.
    Write,
    /// Like `Write`, but the file is created empty if it is missing.
    Create,
    /// Own a directory inside the VM's directory, which is created if it is missing. Its contents are
    /// untrusted afterwards: open them with `O_NOFOLLOW`.
    Directory,
    /// Use a character device through a private device node. This can be granted only when the process
    /// starts.
    Device,
}

/// One path that a process may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(super) path: PathBuf,
    pub(super) access: Access,
}

impl Grant {
    /// `path` must be absolute.
    pub(crate) fn new(path: &Path, access: Access) -> Self {
        Self {
            path: path.to_owned(),
            access,
        }
    }

    /// Returns grants for all files in a block graph given as `blockdev-add` options. Backing files are
    /// read-only, as they are in QEMU.
    pub(crate) fn for_blockdev(node: &Value) -> Vec<Self> {
        let mut grants = Vec::new();
        let inherited_read_only = false;
        collect(node, inherited_read_only, &mut grants);
        grants
    }
}

/// Adds the grants for `node` and for all nodes nested in it.
fn collect(node: &Value, inherited_read_only: bool, grants: &mut Vec<Grant>) {
    let Some(options) = node.as_object() else { return };
    let read_only = node["read-only"].as_bool().unwrap_or(inherited_read_only);
    if let Some(path) = node["filename"].as_str() {
        let access = if read_only { Access::Read } else { Access::Write };
        grants.push(Grant::new(Path::new(path), access));
    }
    // The configuration file of an RBD node holds a key. Grant `Write`, which keeps a file private to this
    // VM. `Read` would expose the file to the group that all VMs share.
    if let Some(path) = node["conf"].as_str() {
        grants.push(Grant::new(Path::new(path), Access::Write));
    }
    for (name, child) in options {
        collect(child, read_only || name == "backing", grants);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_top_of_a_backing_chain_is_writable() {
        let file = |path: &str| json!({ "driver": "file", "filename": path });
        let base = json!({ "driver": "raw", "file": file("/base") });
        let mut grants =
            Grant::for_blockdev(&json!({ "driver": "qcow2", "file": file("/top"), "backing": base }));
        grants.sort_by(|a, b| a.path.cmp(&b.path));
        let grant = |path: &str, access| Grant::new(Path::new(path), access);
        assert_eq!(
            grants,
            [grant("/base", Access::Read), grant("/top", Access::Write)]
        );
        let rbd = json!({ "driver": "rbd", "read-only": true, "conf": "/key" });
        assert_eq!(Grant::for_blockdev(&rbd), [grant("/key", Access::Write)]);
        let cdrom = json!({ "driver": "raw", "read-only": true, "file": file("/iso") });
        assert_eq!(Grant::for_blockdev(&cdrom), [grant("/iso", Access::Read)]);
    }
}
