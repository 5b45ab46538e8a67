//! Writes a bbolt file sequentially from sorted keys. Only the current leaf page and the first key of each
//! earlier leaf are held in memory.
//!
//! The meta pages come first but describe the whole file, so writing takes two passes. The first discards its
//! output and only computes the [`Layout`].

use bytes::BufMut;
use chainfire_member::config::fnv;

use super::bolt::{
    BRANCH_PAGE, BUCKET_ELEMENT, ELEMENT_BYTES, FREELIST_PAGE, LEAF_PAGE, MAGIC, META_PAGE,
    PAGE_HEADER_BYTES, VERSION,
};

const PAGE_SIZE: usize = 4096;
const FREELIST_PAGE_ID: u64 = 2;
static PADDING: [u8; PAGE_SIZE] = [0; PAGE_SIZE];

/// Receives the file's bytes.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), String>;

/// The root page ID and page count, which are stored in the meta pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    pub(super) fn bytes(self) -> u64 {
        self.pages * PAGE_SIZE as u64
    }
}

/// A finished page, as its parent branch refers to it.
struct ChildPage {
    first_key: Vec<u8>,
    id: u64,
}

/// A file being written. Buckets are written one after the other, each with [`Writer::put`] and
/// [`Writer::end_bucket`].
pub(super) struct Writer<'a> {
    sink: Sink<'a>,
    next_page: u64,
    /// The elements of the unfinished leaf page, and their size.
    leaf: Vec<(Vec<u8>, Vec<u8>)>,
    leaf_bytes: usize,
    /// The flags of each leaf element: 0 for data, and [`BUCKET_ELEMENT`] in the root bucket.
    leaf_flags: u32,
    /// The finished leaves of the current bucket.
    leaves: Vec<ChildPage>,
    /// The name and root page of each finished bucket.
    buckets: Vec<(&'static str, u64)>,
}

fn to_u32(bytes: usize) -> Result<u32, String> {
    u32::try_from(bytes).map_err(|_| "a value is too large for etcd".to_owned())
}

impl<'a> Writer<'a> {
    /// Writes the two meta pages and an empty freelist. `layout` is the result of the first pass, or the
    /// default during that pass.
    pub(super) fn begin(sink: Sink<'a>, layout: Layout) -> Result<Writer<'a>, String> {
        let mut writer = Writer {
            sink,
            next_page: 0,
            leaf: Vec::new(),
            leaf_bytes: 0,
            leaf_flags: 0,
            leaves: Vec::new(),
            buckets: Vec::new(),
        };
        for transaction in 0..2 {
            let mut meta = Vec::new();
            meta.put_u32_le(MAGIC);
            meta.put_u32_le(VERSION);
            meta.put_u32_le(to_u32(PAGE_SIZE)?);
            meta.put_u32_le(0); // flags
            meta.put_u64_le(layout.root);
            meta.put_u64_le(0); // the root bucket's sequence
            meta.put_u64_le(FREELIST_PAGE_ID);
            meta.put_u64_le(layout.pages);
            meta.put_u64_le(transaction);
            meta.put_u64_le(fnv(&[&meta]));
            writer.write_page(META_PAGE, 0, &[&meta])?;
        }
        writer.write_page(FREELIST_PAGE, 0, &[])?;
        Ok(writer)
    }

    /// Adds a pair to the current bucket. Keys must be added in ascending order.
    pub(super) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<(), String> {
        let bytes = ELEMENT_BYTES + key.len() + value.len();
        if !self.leaf.is_empty() && PAGE_HEADER_BYTES + self.leaf_bytes + bytes > PAGE_SIZE {
            self.end_leaf()?;
        }
        self.leaf_bytes += bytes;
        self.leaf.push((key, value));
        Ok(())
    }

    pub(super) fn end_bucket(&mut self, name: &'static str) -> Result<(), String> {
        let root = self.end_tree()?;
        self.buckets.push((name, root));
        Ok(())
    }

    /// Writes the root bucket, which lists the other buckets, and returns the file's layout.
    pub(super) fn finish(mut self) -> Result<Layout, String> {
        self.leaf_flags = BUCKET_ELEMENT;
        self.buckets.sort_unstable();
        for (name, root) in std::mem::take(&mut self.buckets) {
            let sequence = 0_u64;
            let bucket_header = [root.to_le_bytes(), sequence.to_le_bytes()].concat();
            self.put(name.into(), bucket_header)?;
        }
        Ok(Layout {
            root: self.end_tree()?,
            pages: self.next_page,
        })
    }

    /// Writes the unfinished leaf page: first its fixed-size elements, then their keys and values.
    fn end_leaf(&mut self) -> Result<(), String> {
        let elements = std::mem::take(&mut self.leaf);
        self.leaf_bytes = 0;
        let mut headers = Vec::with_capacity(elements.len() * ELEMENT_BYTES);
        let mut data_bytes = 0;
        for (index, (key, value)) in elements.iter().enumerate() {
            headers.put_u32_le(self.leaf_flags);
            // The offset counts from this element, past the remaining elements and the earlier data.
            let key_offset = (elements.len() - index) * ELEMENT_BYTES + data_bytes;
            headers.put_u32_le(to_u32(key_offset)?);
            headers.put_u32_le(to_u32(key.len())?);
            headers.put_u32_le(to_u32(value.len())?);
            data_bytes += key.len() + value.len();
        }
        let mut body = vec![headers.as_slice()];
        body.extend(
            elements
                .iter()
                .flat_map(|(key, value)| [key.as_slice(), value.as_slice()]),
        );
        let id = self.write_page(LEAF_PAGE, elements.len(), &body)?;
        // The only leaf of an empty bucket has no first key.
        let (first_key, _) = elements.into_iter().next().unwrap_or_default();
        self.leaves.push(ChildPage { first_key, id });
        Ok(())
    }

    /// Writes the last leaf and the branches above the leaves; returns the root page.
    fn end_tree(&mut self) -> Result<u64, String> {
        self.end_leaf()?;
        // Build the tree bottom-up, until one page is left.
        let mut level = std::mem::take(&mut self.leaves);
        while level.len() > 1 {
            level = self.write_parent_level(&level)?;
        }
        Ok(level[0].id)
    }

    /// Spreads `children` evenly over as few branch pages as can hold them, and returns those pages.
    fn write_parent_level(&mut self, children: &[ChildPage]) -> Result<Vec<ChildPage>, String> {
        let longest_key = children
            .iter()
            .map(|page| page.first_key.len())
            .max()
            .unwrap_or(0);
        let children_per_page = (PAGE_SIZE - PAGE_HEADER_BYTES) / (ELEMENT_BYTES + longest_key);
        // bbolt requires at least two children per branch. An even split with a fan-out of at least three
        // guarantees that.
        let fan_out = children_per_page.max(3);
        let branch_count = children.len().div_ceil(fan_out);
        let mut branches = Vec::new();
        for index in 0..branch_count {
            let start = index * children.len() / branch_count;
            let end = (index + 1) * children.len() / branch_count;
            branches.push(self.write_branch(&children[start..end])?);
        }
        Ok(branches)
    }

    fn write_branch(&mut self, children: &[ChildPage]) -> Result<ChildPage, String> {
        let mut body = Vec::new();
        let mut keys = Vec::new();
        for (index, child) in children.iter().enumerate() {
            let key = &child.first_key;
            let key_offset = (children.len() - index) * ELEMENT_BYTES + keys.len();
            body.put_u32_le(to_u32(key_offset)?);
            body.put_u32_le(to_u32(key.len())?);
            body.put_u64_le(child.id);
            keys.extend_from_slice(key);
        }
        Ok(ChildPage {
            first_key: children[0].first_key.clone(),
            id: self.write_page(BRANCH_PAGE, children.len(), &[&body, &keys])?,
        })
    }

    /// Writes a page of `count` elements, padded to whole pages, and returns its ID. The parts of `body` go to
    /// the sink without being copied.
    fn write_page(&mut self, kind: u16, count: usize, body: &[&[u8]]) -> Result<u64, String> {
        let id = self.next_page;
        let used_bytes = PAGE_HEADER_BYTES + body.iter().map(|part| part.len()).sum::<usize>();
        let pages = used_bytes.div_ceil(PAGE_SIZE);
        let mut header = Vec::with_capacity(PAGE_HEADER_BYTES);
        header.put_u64_le(id);
        header.put_u16_le(kind);
        header.put_u16_le(u16::try_from(count).map_err(|_| "a page has too many elements")?);
        let overflow_pages = pages - 1;
        header.put_u32_le(to_u32(overflow_pages)?);
        (self.sink)(&header)?;
        for part in body {
            (self.sink)(part)?;
        }
        (self.sink)(&PADDING[..pages * PAGE_SIZE - used_bytes])?;
        self.next_page += pages as u64;
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::offline::etcd::bolt_reader::{ReadError, Reader};

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    fn write_file(pairs: &Pairs) -> Vec<u8> {
        let mut file = Vec::new();
        let mut layout = Layout::default();
        // The first pass finds the layout, and the second writes it into the meta pages.
        for _ in 0..2 {
            file.clear();
            let mut sink = |bytes: &[u8]| file.write_all(bytes).map_err(|error| error.to_string());
            let mut writer = Writer::begin(&mut sink, layout).unwrap();
            for (key, value) in pairs.clone() {
                writer.put(key, value).unwrap();
            }
            writer.end_bucket("b").unwrap();
            layout = writer.finish().unwrap();
        }
        assert_eq!(layout.bytes(), file.len() as u64);
        file
    }

    fn read(bytes: &[u8]) -> Result<Pairs, ReadError> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        let mut pairs = Vec::new();
        Reader::open(file)?.visit_bucket("b", &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            Ok(())
        })?;
        Ok(pairs)
    }

    /// Returns `count` pairs with keys of 1500 bytes, so that a few pairs already form a deep tree. The
    /// values have 0 to 6000 bytes, so some leaves need overflow pages.
    fn pairs(count: usize) -> Pairs {
        let pair = |n: usize| (format!("{n:01500}").into_bytes(), vec![7; n % 4 * 2000]);
        (0..count).map(pair).collect()
    }

    #[test]
    fn trees_of_every_shape_are_read_back() {
        for count in 0..40 {
            assert!(
                read(&write_file(&pairs(count))).unwrap() == pairs(count),
                "{count} keys"
            );
        }
    }

    #[test]
    fn damaged_pages_never_panic_or_loop() {
        let file = write_file(&pairs(6));
        let mut rejected = 0;
        // Damage each byte of every page's header and first two elements.
        let damaged_bytes_per_page = PAGE_HEADER_BYTES + 2 * ELEMENT_BYTES;
        for at in (0..file.len()).filter(|at| at % PAGE_SIZE < damaged_bytes_per_page) {
            let mut damaged = file.clone();
            // Alternate between a small and a large error.
            let error = if at % 2 == 0 { 1 } else { 0x80 };
            damaged[at] = damaged[at].wrapping_add(error);
            if read(&damaged).is_err() {
                rejected += 1;
            }
        }
        // Not all damage can be detected, because only the meta pages have a checksum.
        assert!(rejected > 100, "{rejected}");
        assert!(read(&file[..file.len() - 1]).is_err());
    }
}
