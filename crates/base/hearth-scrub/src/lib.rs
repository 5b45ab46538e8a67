//! What all scrubs share: their pace, and reading files past the page cache. A *scrub* reads stored copies back
//! to find damage.
//!
//! This crate does not know which copies exist, or what happens to a damaged one.
//!
//! Entry points: [`is_due`], [`DutyCycle`], [`UncachedFile`], [`has_sha256`]; [`Reader`] and [`confirm`] for the
//! files of a store.
//!
//! Invariant: a scrub pauses in proportion to the time that it has read, so it slows down on a busy disk.

mod file;
mod pace;
mod reader;

pub use file::{UncachedFile, drop_from_cache, has_sha256, is_bad_sector};
pub use pace::{DutyCycle, is_due, poll_interval};
pub use reader::{CheckError, Reader, confirm, numbered_entries};
