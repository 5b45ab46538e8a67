//! Reads a bbolt file page by page, so memory use does not depend on the file's size. Every length and page
//! number in the file is validated.

use std::{fs::File, os::unix::fs::FileExt};

use bytes::Bytes;
use chainfire_member::config::fnv;

use super::bolt::{
    BRANCH_PAGE, BUCKET_ELEMENT, BUCKET_HEADER_BYTES, ELEMENT_BYTES, LEAF_PAGE, MAGIC, META_BYTES,
    PAGE_HEADER_BYTES, VERSION,
};

/// Maximum tree depth. A deeper tree could not fit on any disk, so it indicates corruption.
const MAX_DEPTH: usize = 48;

/// Byte offsets of the fields that [`super::bolt`] describes.
mod offsets {
    pub(super) const PAGE_ID: usize = 0;
    pub(super) const PAGE_KIND: usize = 8;
    pub(super) const PAGE_ELEMENT_COUNT: usize = 10;
    pub(super) const PAGE_OVERFLOW: usize = 12;
    pub(super) const BRANCH_CHILD: usize = 8;
    pub(super) const META_MAGIC: usize = 0;
    pub(super) const META_VERSION: usize = 4;
    pub(super) const META_PAGE_SIZE: usize = 8;
    pub(super) const META_ROOT: usize = 16;
    pub(super) const META_PAGES: usize = 40;
    pub(super) const META_TRANSACTION: usize = 48;
}

/// An error from reading a bbolt file.
#[derive(Debug)]
pub(super) enum ReadError {
    Io(std::io::Error),
    Damaged {
        offset: u64,
        reason: String,
    },
    /// The file structure is intact, but its content is unusable.
    Content(String),
}

/// Callback that receives a bucket's keys and values.
pub(super) type Visit<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> Result<(), ReadError>;

/// An open bbolt file.
#[derive(Debug)]
pub(super) struct Reader {
    file: File,
    meta: Meta,
}

#[derive(Debug, Clone, Copy)]
struct Meta {
    page_size: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

/// Reads an `N`-byte little-endian integer at offset `at`.
fn read_le<const N: usize>(bytes: &[u8], at: usize) -> Option<u64> {
    let bytes: &[u8; N] = bytes.get(at..)?.first_chunk()?;
    Some(
        bytes
            .iter()
            .rev()
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte)),
    )
}

fn damaged(offset: u64, reason: &str) -> ReadError {
    let reason = reason.to_owned();
    ReadError::Damaged { offset, reason }
}

/// Whether the file starts with bbolt's magic number.
pub(super) fn has_magic(file: &File) -> bool {
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, PAGE_HEADER_BYTES as u64).is_ok() && magic == MAGIC.to_le_bytes()
}

impl Meta {
    /// Reads the meta page at `offset`. Returns `None` if it is unreadable or invalid.
    fn read(file: &File, offset: u64) -> Option<Meta> {
        // The fields, and their 64-bit checksum.
        let mut body = [0; META_BYTES + 8];
        file.read_exact_at(&mut body, offset + PAGE_HEADER_BYTES as u64)
            .ok()?;
        let meta = Meta {
            page_size: read_le::<4>(&body, offsets::META_PAGE_SIZE)?,
            root: read_le::<8>(&body, offsets::META_ROOT)?,
            pages: read_le::<8>(&body, offsets::META_PAGES)?,
            transaction: read_le::<8>(&body, offsets::META_TRANSACTION)?,
        };
        let valid = read_le::<4>(&body, offsets::META_MAGIC)? == u64::from(MAGIC)
            && read_le::<4>(&body, offsets::META_VERSION)? == u64::from(VERSION)
            && read_le::<8>(&body, META_BYTES)? == fnv(&[&body[..META_BYTES]])
            && (512..=1 << 20).contains(&meta.page_size);
        valid.then_some(meta)
    }
}

impl Reader {
    pub(super) fn open(file: File) -> Result<Reader, ReadError> {
        let length = file.metadata().map_err(ReadError::Io)?.len();
        // bbolt writes its two meta pages in turn. The newer valid one applies.
        let first = Meta::read(&file, 0).ok_or_else(|| damaged(0, "its first page is invalid"))?;
        let second = Meta::read(&file, first.page_size);
        let meta = second
            .filter(|second| second.transaction > first.transaction)
            .unwrap_or(first);
        if meta.pages.saturating_mul(meta.page_size) > length {
            return Err(damaged(length, "it is truncated"));
        }
        Ok(Reader { file, meta })
    }

    /// Visits a top-level bucket in key order. Returns `false` if there is no such bucket.
    pub(super) fn visit_bucket(&self, name: &str, visit: Visit<'_>) -> Result<bool, ReadError> {
        let mut bucket_value = None;
        self.walk()
            .visit_page(self.meta.root, 0, &mut |flags, key, value| {
                if flags & BUCKET_ELEMENT != 0 && key == name.as_bytes() {
                    bucket_value = Some(value);
                }
                Ok(())
            })?;
        let Some(bucket) = bucket_value else {
            return Ok(false);
        };
        let mut visit = |_, key, value| visit(key, value);
        let root_offset = self.meta.root * self.meta.page_size;
        let root = bucket
            .get(..BUCKET_HEADER_BYTES)
            .and_then(|header| read_le::<8>(header, 0));
        match root {
            // A root page of 0 means that the bucket's only page is stored inline, after its header.
            Some(0) => self.walk().visit_elements(
                &bucket.slice(BUCKET_HEADER_BYTES..),
                root_offset,
                0,
                &mut visit,
            )?,
            Some(root) => self.walk().visit_page(root, 0, &mut visit)?,
            None => return Err(damaged(root_offset, "a bucket is malformed")),
        }
        Ok(true)
    }

    fn walk(&self) -> TreeWalk<'_> {
        TreeWalk {
            reader: self,
            pages_left: self.meta.pages,
        }
    }
}

/// Callback that receives a leaf element's flags, key and value.
type VisitElement<'a> = &'a mut dyn FnMut(u32, Bytes, Bytes) -> Result<(), ReadError>;

/// One depth-first traversal of a B+tree.
struct TreeWalk<'a> {
    reader: &'a Reader,
    /// Detects cycles: a tree cannot have more pages than the file.
    pages_left: u64,
}

impl TreeWalk<'_> {
    fn visit_page(&mut self, id: u64, depth: usize, visit: VisitElement<'_>) -> Result<(), ReadError> {
        let Reader { file, meta } = self.reader;
        let offset = id.saturating_mul(meta.page_size);
        let invalid = || damaged(offset, "a page is invalid");
        if id >= meta.pages || depth > MAX_DEPTH {
            return Err(invalid());
        }
        let mut header = [0; PAGE_HEADER_BYTES];
        file.read_exact_at(&mut header, offset).map_err(ReadError::Io)?;
        // A large page continues into the overflow pages that follow it.
        let pages = 1 + read_le::<4>(&header, offsets::PAGE_OVERFLOW).ok_or_else(invalid)?;
        if read_le::<8>(&header, offsets::PAGE_ID) != Some(id) || id + pages > meta.pages {
            return Err(invalid());
        }
        self.pages_left = self.pages_left.checked_sub(pages).ok_or_else(invalid)?;
        let mut page = vec![0; usize::try_from(pages * meta.page_size).map_err(|_| invalid())?];
        file.read_exact_at(&mut page, offset).map_err(ReadError::Io)?;
        self.visit_elements(&page.into(), offset, depth, visit)
    }

    /// Visits a leaf's elements, or descends into a branch's children. `offset` is only for error messages.
    fn visit_elements(
        &mut self,
        page: &Bytes,
        offset: u64,
        depth: usize,
        visit: VisitElement<'_>,
    ) -> Result<(), ReadError> {
        let invalid = || damaged(offset, "a page is invalid");
        let kind = read_le::<2>(page, offsets::PAGE_KIND).ok_or_else(invalid)?;
        let count = read_le::<2>(page, offsets::PAGE_ELEMENT_COUNT).ok_or_else(invalid)?;
        if kind != u64::from(BRANCH_PAGE) && kind != u64::from(LEAF_PAGE) {
            return Err(invalid());
        }
        for at in (0..count as usize).map(|index| PAGE_HEADER_BYTES + index * ELEMENT_BYTES) {
            if kind == u64::from(BRANCH_PAGE) {
                self.visit_page(
                    read_le::<8>(page, at + offsets::BRANCH_CHILD).ok_or_else(invalid)?,
                    depth + 1,
                    visit,
                )?;
            } else {
                let (flags, key, value) = leaf_element(page, at).ok_or_else(invalid)?;
                visit(flags, key, value)?;
            }
        }
        Ok(())
    }
}

/// Returns the flags, key and value of the element at offset `at`. An element is four `u32` fields: its
/// flags, the offset of its key, the key's length and the value's length.
fn leaf_element(page: &Bytes, at: usize) -> Option<(u32, Bytes, Bytes)> {
    let field = |index: usize| usize::try_from(read_le::<4>(page, at + 4 * index)?).ok();
    let key_start = at + field(1)?;
    let value_start = key_start + field(2)?;
    let end = value_start + field(3)?;
    let flags = u32::try_from(field(0)?).ok()?;
    if end > page.len() {
        return None;
    }
    Some((
        flags,
        page.slice(key_start..value_start),
        page.slice(value_start..end),
    ))
}
