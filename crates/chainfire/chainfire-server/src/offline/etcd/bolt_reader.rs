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
/// Depth of a tree's root page.
const ROOT_DEPTH: usize = 0;
const MIN_PAGE_SIZE: u64 = 512;
const MAX_PAGE_SIZE: u64 = 1 << 20;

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
    let mut widened = [0; 8];
    widened[..N].copy_from_slice(bytes);
    Some(u64::from_le_bytes(widened))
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
        let magic = read_le::<4>(&body, offsets::META_MAGIC)?;
        let version = read_le::<4>(&body, offsets::META_VERSION)?;
        let checksum = read_le::<8>(&body, META_BYTES)?;
        let is_valid = magic == u64::from(MAGIC)
            && version == u64::from(VERSION)
            && checksum == fnv(&[&body[..META_BYTES]])
            && (MIN_PAGE_SIZE..=MAX_PAGE_SIZE).contains(&meta.page_size);
        is_valid.then_some(meta)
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
        // The file's root tree maps each bucket's name to that bucket's header.
        let mut bucket_value = None;
        self.walk()
            .visit_page(self.meta.root, ROOT_DEPTH, &mut |flags, key, value| {
                if flags & BUCKET_ELEMENT != 0 && key == name.as_bytes() {
                    bucket_value = Some(value);
                }
                Ok(())
            })?;
        let Some(bucket) = bucket_value else {
            return Ok(false);
        };

        // The file's root page holds the header, so damage to it is reported at that page's offset.
        let error_offset = self.meta.root * self.meta.page_size;
        let bucket_root = bucket
            .get(..BUCKET_HEADER_BYTES)
            .and_then(|header| read_le::<8>(header, 0))
            .ok_or_else(|| damaged(error_offset, "a bucket is malformed"))?;
        let mut visit_element = |_flags, key, value| visit(key, value);
        // A root page of 0 means that the bucket's only page is stored inline, after its header.
        if bucket_root == 0 {
            let inline_page = bucket.slice(BUCKET_HEADER_BYTES..);
            self.walk()
                .visit_elements(&inline_page, error_offset, ROOT_DEPTH, &mut visit_element)?;
        } else {
            self.walk()
                .visit_page(bucket_root, ROOT_DEPTH, &mut visit_element)?;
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
        let page_count = 1 + read_le::<4>(&header, offsets::PAGE_OVERFLOW).ok_or_else(invalid)?;
        if read_le::<8>(&header, offsets::PAGE_ID) != Some(id) || id + page_count > meta.pages {
            return Err(invalid());
        }
        self.pages_left = self.pages_left.checked_sub(page_count).ok_or_else(invalid)?;
        let page_bytes = usize::try_from(page_count * meta.page_size).map_err(|_| invalid())?;
        let mut page = vec![0; page_bytes];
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
        for index in 0..count as usize {
            let at = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
            if kind == u64::from(BRANCH_PAGE) {
                let child = read_le::<8>(page, at + offsets::BRANCH_CHILD).ok_or_else(invalid)?;
                self.visit_page(child, depth + 1, visit)?;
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
    let flags = u32::try_from(field(0)?).ok()?;
    let key_offset = field(1)?;
    let key_length = field(2)?;
    let value_length = field(3)?;
    let key_start = at + key_offset;
    let value_start = key_start + key_length;
    let end = value_start + value_length;
    if end > page.len() {
        return None;
    }
    Some((
        flags,
        page.slice(key_start..value_start),
        page.slice(value_start..end),
    ))
}
