//! The layout of a bbolt file. Numbers are little-endian, as on amd64 and arm64.
//!
//! ```text
//!   page     id u64 | kind u16 | element count u16 | overflow pages u32 | elements | keys and values
//!   branch   offset u32 | key length u32 | child page u64
//!   leaf     flags u32 | offset u32 | key length u32 | value length u32
//!   bucket   root page u64 (0: the page follows inline) | sequence u64
//!   meta     magic u32 | version u32 | page size u32 | flags u32 | root bucket | freelist u64 | pages u64 | txid u64 | FNV-1a
//! ```
//! An element's offset counts from the element itself. Pages 0 and 1 are meta pages; the newer valid one applies.

pub(super) const MAGIC: u32 = 0xed0c_daed;
pub(super) const VERSION: u32 = 2;
pub(super) const PAGE_HEADER_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;
pub(super) const BUCKET_HEADER_BYTES: usize = 16;
/// Bytes of a meta page's body that its checksum covers.
pub(super) const META_BYTES: usize = 56;

pub(super) const BRANCH_PAGE: u16 = 0x01;
pub(super) const LEAF_PAGE: u16 = 0x02;
pub(super) const META_PAGE: u16 = 0x04;
pub(super) const FREELIST_PAGE: u16 = 0x10;
/// Flag of a leaf element whose value is a bucket.
pub(super) const BUCKET_ELEMENT: u32 = 0x01;
