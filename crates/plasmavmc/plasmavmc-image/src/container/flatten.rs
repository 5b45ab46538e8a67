//! Writes the merged tree as one tar archive, in which every path is unique and follows its directory.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::rc::Rc;

use tar::{EntryType, Header};

use super::layer::{Contents, Inode, XATTR_PREFIX};
use super::tree::{Node, Tree};
use crate::ImportError;
use crate::bytes::printable;
use crate::job::Job;

/// The namespaces that SquashFS stores.
const XATTR_NAMESPACES: [&str; 3] = ["user.", "security.", "trusted."];
/// These would steer the guest's overlay.
const OVERLAY_XATTRS: &str = "trusted.overlay.";
const MAX_XATTR_BYTES: usize = 64 << 10;
const MAX_WARNINGS: usize = 5;
const HEADER_BYTES: u64 = 1536;

struct Flattener<'a> {
    job: &'a Job<'a>,
    archives: &'a [PathBuf],
    output: tar::Builder<BufWriter<File>>,
    written_bytes: u64,
    /// The first path of each inode that may have hard links.
    link_targets: HashMap<*const Inode, Vec<u8>>,
    dropped_xattrs: BTreeSet<String>,
}

/// Returns the archive, and warnings about what it lacks. `archives` are the layers.
pub(super) fn write(
    job: &Job<'_>,
    tree: &Tree,
    archives: &[PathBuf],
) -> Result<(PathBuf, Vec<String>), ImportError> {
    let (path, file) = job.scratch_file()?;
    let mut flattener = Flattener {
        job,
        archives,
        output: tar::Builder::new(BufWriter::with_capacity(1 << 20, file)),
        written_bytes: 0,
        link_targets: HashMap::new(),
        dropped_xattrs: BTreeSet::new(),
    };
    flattener.write_children(tree.root(), b"")?;
    flattener
        .output
        .into_inner()?
        .into_inner()
        .map_err(io::Error::from)?;
    let warn = |name| format!("the extended attribute `{name}` cannot be stored, and was left out");
    Ok((path, flattener.dropped_xattrs.iter().map(warn).collect()))
}

impl Flattener<'_> {
    fn write_children(&mut self, directory: &Node, prefix: &[u8]) -> Result<(), ImportError> {
        for (name, node) in &directory.children {
            let path = [prefix, name].concat();
            self.write_inode(&path, &node.inode)?;
            self.write_children(node, &[&path[..], b"/"].concat())?;
        }
        Ok(())
    }

    fn write_inode(&mut self, path: &[u8], inode: &Rc<Inode>) -> Result<(), ImportError> {
        let mut header = Header::new_ustar();
        // The pax header has the real path.
        header.set_path("entry")?;
        header.set_mode(inode.mode);
        header.set_mtime(inode.mtime.into());
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(0);
        let mut pax = vec![
            ("path".to_owned(), path.to_vec()),
            ("uid".to_owned(), inode.uid.to_string().into_bytes()),
            ("gid".to_owned(), inode.gid.to_string().into_bytes()),
        ];
        pax.extend(self.storable_xattrs(inode));

        let mut data: Box<dyn Read> = Box::new(io::empty());
        match (self.link_target(path, inode), &inode.contents) {
            (Some(original), _) => {
                header.set_entry_type(EntryType::Link);
                pax.push(("linkpath".to_owned(), original));
            }
            (None, Contents::Directory) => header.set_entry_type(EntryType::Directory),
            (None, Contents::Symlink(target)) => {
                header.set_entry_type(EntryType::Symlink);
                self.write_symlink_target(target)?;
            }
            (None, Contents::Special { kind, major, minor }) => {
                header.set_entry_type(*kind);
                header.set_device_major(*major)?;
                header.set_device_minor(*minor)?;
            }
            (None, Contents::File { layer, offset, size }) => {
                header.set_entry_type(EntryType::Regular);
                header.set_size(*size);
                let mut archive = File::open(&self.archives[*layer])?;
                archive.seek(SeekFrom::Start(*offset))?;
                data = Box::new(archive.take(*size));
            }
        }
        header.set_cksum();

        // Zeros were free while the layers were unpacked, but they take space here.
        let pax_bytes: usize = pax.iter().map(|(key, value)| key.len() + value.len()).sum();
        self.written_bytes += HEADER_BYTES + pax_bytes as u64 + header.size()?;
        self.job.check_file_size(self.written_bytes)?;
        self.job.check_running()?;
        self.output
            .append_pax_extensions(pax.iter().map(|(key, value)| (key.as_str(), value.as_slice())))?;
        Ok(self.output.append(&header, data)?)
    }

    /// Uses GNU's extension, because `sqfstar` 4.5 strips `/` and `../` from the start of a target in a pax header.
    fn write_symlink_target(&mut self, target: &[u8]) -> io::Result<()> {
        let data = [target, b"\0"].concat();
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::GNULongLink);
        header.set_size(data.len() as u64);
        self.written_bytes += HEADER_BYTES + data.len() as u64;
        self.output.append_data(&mut header, "link", data.as_slice())
    }

    /// Returns the path under which the inode was written before, if it was.
    fn link_target(&mut self, path: &[u8], inode: &Rc<Inode>) -> Option<Vec<u8>> {
        if Rc::strong_count(inode) == 1 {
            return None;
        }
        let first = self
            .link_targets
            .entry(Rc::as_ptr(inode))
            .or_insert_with(|| path.to_vec());
        (first != path).then(|| first.clone())
    }

    fn storable_xattrs(&mut self, inode: &Inode) -> Vec<(String, Vec<u8>)> {
        let mut records = Vec::new();
        for (name, value) in &inode.xattrs {
            let has_namespace = XATTR_NAMESPACES
                .iter()
                .any(|namespace| name.starts_with(namespace));
            if has_namespace && !name.starts_with(OVERLAY_XATTRS) && value.len() <= MAX_XATTR_BYTES {
                records.push((format!("{XATTR_PREFIX}{name}"), value.clone()));
            } else if self.dropped_xattrs.len() < MAX_WARNINGS {
                self.dropped_xattrs.insert(printable(name));
            }
        }
        records
    }
}
