//! A compact, ordered map of FlashDNS's Chainfire entries. It takes about fifty bytes per entry, and clones
//! share their pages.
//!
//! ```text
//!   first key ──> page: row, row, ...
//! ```
//!
//! Rows are prefix-compressed: each stores only the suffix of its key and of its value that differs from the
//! previous row. An edit rewrites one page. Pages are saved to disk unchanged (see `persist`).

use std::{
    collections::BTreeMap,
    ops::{
        Bound::{Included, Unbounded},
        Range,
    },
};

use bytes::Bytes;
use prost::Message;

/// Target number of entries per page when loading in key order. An edited page is split when it reaches twice
/// this number.
const PAGE_ENTRIES: usize = 32;
/// Target size of a page's values, applied in the same way as [`PAGE_ENTRIES`].
const PAGE_BYTES: usize = 16 << 10;

/// A key-value pair from Chainfire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    pub mod_revision: i64,
}

#[derive(Message)]
struct Page {
    /// Four lengths per row: the key prefix shared with the previous row, the key suffix, and the same two
    /// for the value.
    #[prost(uint64, repeated, tag = "1")]
    lengths: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    revisions: Vec<i64>,
    /// The concatenated key and value suffixes of all rows.
    #[prost(bytes = "vec", tag = "3")]
    suffixes: Vec<u8>,
}

impl Page {
    /// Appends a key or a value, leaving out the prefix that it shares with that of the previous row.
    fn push_field(&mut self, field: &[u8], previous: &[u8]) {
        let prefix_len = previous.iter().zip(field).take_while(|(a, b)| a == b).count();
        let suffix = &field[prefix_len..];
        self.lengths.extend([prefix_len as u64, suffix.len() as u64]);
        self.suffixes.extend_from_slice(suffix);
    }
}

fn pack(entries: &[Entry]) -> Bytes {
    let mut page = Page::default();
    let mut previous_key: &[u8] = &[];
    let mut previous_value: &[u8] = &[];
    for entry in entries {
        page.push_field(&entry.key, previous_key);
        page.push_field(&entry.value, previous_value);
        previous_key = &entry.key;
        previous_value = &entry.value;
        page.revisions.push(entry.mod_revision);
    }
    page.encode_to_vec().into()
}

/// Decodes up to `limit` entries of a page into one shared buffer. Returns `None` if the page is malformed.
fn unpack(page: &[u8], limit: usize) -> Option<Vec<Entry>> {
    let page = Page::decode(page).ok()?;
    let mut suffixes = page.suffixes.as_slice();
    // The expanded rows are larger than their suffixes. The factor is only an estimate.
    let mut buffer = Vec::with_capacity(4 * suffixes.len());
    // Appends a key or a value to the buffer and returns its range. `previous` is the range of the same field
    // in the previous row, from which the prefix is copied.
    let mut expand_field = |previous: Range<usize>, prefix_len: u64, suffix_len: u64| {
        let prefix_len = usize::try_from(prefix_len).ok()?;
        let suffix_len = usize::try_from(suffix_len).ok()?;
        if prefix_len > previous.len() {
            return None;
        }
        let start = buffer.len();
        buffer.extend_from_within(previous.start..previous.start + prefix_len);
        buffer.extend_from_slice(suffixes.split_off(..suffix_len)?);
        Some(start..buffer.len())
    };

    let mut ranges = Vec::new();
    let mut key_range = 0..0;
    let mut value_range = 0..0;
    let (row_lengths, _) = page.lengths.as_chunks::<4>();
    for &[key_prefix, key_suffix, value_prefix, value_suffix] in row_lengths.iter().take(limit) {
        key_range = expand_field(key_range, key_prefix, key_suffix)?;
        value_range = expand_field(value_range, value_prefix, value_suffix)?;
        ranges.push((key_range.clone(), value_range.clone()));
    }

    let buffer = Bytes::from(buffer);
    let rows = ranges.into_iter().zip(page.revisions);
    let entries = rows.map(|((key, value), mod_revision)| Entry {
        key: buffer.slice(key),
        value: buffer.slice(value),
        mod_revision,
    });
    Some(entries.collect())
}

/// Decodes a whole page. Errors are not expected, because every page was either packed by this process or
/// read from a checksummed file.
fn entries_of(page: &Bytes) -> Vec<Entry> {
    unpack(page, usize::MAX).unwrap_or_default()
}

/// Returns whether `entries` fill at least `pages` pages, by count or by size.
fn fills_pages(entries: &[Entry], pages: usize) -> bool {
    let bytes: usize = entries.iter().map(|entry| entry.value.len()).sum();
    entries.len() >= pages * PAGE_ENTRIES || bytes >= pages * PAGE_BYTES
}

/// Entries in key order, stored as a map from each page's first key to the packed page.
#[derive(Clone, Default)]
pub struct Entries {
    pages: BTreeMap<Bytes, Bytes>,
}

impl Entries {
    /// Rebuilds the map from the output of [`Entries::pages`]. Returns `None` if a page's first entry cannot
    /// be decoded.
    pub(crate) fn from_pages(pages: Vec<Bytes>) -> Option<Self> {
        let with_first_key = |page: Bytes| {
            let first_entry = unpack(&page, 1)?.pop()?;
            Some((Bytes::copy_from_slice(&first_entry.key), page))
        };
        let pages = pages.into_iter().map(with_first_key).collect::<Option<_>>()?;
        Some(Self { pages })
    }

    pub(crate) fn pages(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.pages.values()
    }

    /// Returns the first key and the contents of the page that holds `key`, or would hold it.
    fn page_of(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        let mut previous = self.pages.range::<[u8], _>((Unbounded, Included(key)));
        previous.next_back().or_else(|| self.pages.first_key_value())
    }

    pub fn get(&self, key: &[u8]) -> Option<Entry> {
        self.with_prefix(key).next().filter(|entry| *entry.key == *key)
    }

    pub fn iter(&self) -> impl Iterator<Item = Entry> {
        self.pages.values().flat_map(entries_of)
    }

    /// Returns the entries whose keys start with `prefix`.
    pub(crate) fn with_prefix(&self, prefix: &[u8]) -> impl Iterator<Item = Entry> {
        let first_key = match self.page_of(prefix) {
            Some((first_key, _)) => &first_key[..],
            None => prefix,
        };
        let pages = self.pages.range::<[u8], _>((Included(first_key), Unbounded));
        pages
            .flat_map(|(_, page)| entries_of(page))
            .skip_while(|entry| *entry.key < *prefix)
            .take_while(|entry| entry.key.starts_with(prefix))
    }

    /// Returns the entries whose keys do not start with `prefix`. Pages that lie entirely within the prefix
    /// are not unpacked.
    pub(crate) fn without_prefix(&self, prefix: &[u8]) -> impl Iterator<Item = Entry> {
        // Keys are sorted, so a page is entirely within the prefix if both its own first key and that of the
        // next page are. The last page has no next page, and is always unpacked.
        let next_page_matches = self
            .pages
            .keys()
            .skip(1)
            .map(|first_key| first_key.starts_with(prefix))
            .chain([false]);
        self.pages
            .iter()
            .zip(next_page_matches)
            .filter(|((first_key, _), next_matches)| {
                let is_entirely_within = first_key.starts_with(prefix) && *next_matches;
                !is_entirely_within
            })
            .flat_map(|((_, page), _)| entries_of(page))
            .filter(|entry| !entry.key.starts_with(prefix))
    }

    pub fn insert(&mut self, entry: Entry) {
        self.replace(&entry.key.clone(), Some(entry));
    }

    /// Stores `entry` at `key`, or removes the key if `entry` is `None`. Returns the previous entry.
    pub fn replace(&mut self, key: &[u8], entry: Option<Entry>) -> Option<Entry> {
        // Take the page out of the map, because the edit may change its first key.
        let first_key = self.page_of(key).map(|(first_key, _)| first_key.clone());
        let page = first_key.and_then(|first_key| self.pages.remove(&first_key));
        let mut entries = page.as_ref().map(entries_of).unwrap_or_default();

        let position = entries.partition_point(|existing| *existing.key < *key);
        let is_present = entries
            .get(position)
            .is_some_and(|existing| *existing.key == *key);
        let old = is_present.then(|| entries.remove(position));
        if let Some(entry) = entry {
            entries.insert(position, entry);
        }

        if fills_pages(&entries, 2) {
            let (left, right) = entries.split_at(entries.len() / 2);
            self.add_page(left);
            self.add_page(right);
        } else {
            self.add_page(&entries);
        }
        old
    }

    /// Packs `entries` into a new page. Does nothing if there are none.
    fn add_page(&mut self, entries: &[Entry]) {
        if let Some(first) = entries.first() {
            // Copy the key, because it may be a slice that would keep a whole Chainfire response in memory.
            self.pages
                .insert(Bytes::copy_from_slice(&first.key), pack(entries));
        }
    }
}

impl Extend<Entry> for Entries {
    /// Fast for entries that arrive in key order and sort after all existing ones.
    fn extend<I: IntoIterator<Item = Entry>>(&mut self, entries: I) {
        let last_page = self.pages.values().next_back();
        let last_entry = last_page.and_then(|page| entries_of(page).pop());
        let mut greatest_key = last_entry.map(|entry| entry.key);
        // Entries that arrive in order are collected here until they fill a page.
        let mut pending = Vec::new();
        for entry in entries {
            let is_in_order = greatest_key.as_ref().is_none_or(|greatest| *greatest < entry.key);
            // An entry that is out of order may belong among the pending ones, so they are stored first.
            if !is_in_order || fills_pages(&pending, 1) {
                self.add_page(&pending);
                pending.clear();
            }
            if is_in_order {
                greatest_key = Some(entry.key.clone());
                pending.push(entry);
            } else {
                self.insert(entry);
            }
        }
        self.add_page(&pending);
    }
}

impl FromIterator<Entry> for Entries {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}

impl PartialEq for Entries {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl std::fmt::Debug for Entries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    /// Returns an entry whose value is its key, repeated `repeats` times.
    fn entry(key: &str, repeats: usize) -> Entry {
        Entry {
            key: key.to_owned().into(),
            value: key.repeat(repeats).into(),
            mod_revision: repeats.try_into().unwrap(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        // An edit is a key with its value's repeat count, or `None` to delete the key. The rare count of 5000
        // makes a value so large that its page is split by size.
        #[test]
        fn behaves_like_a_map_and_clones_are_unaffected_by_edits(
            mut initial_keys in vec("[a-d]{0,5}", 0..200),
            is_sorted: bool,
            edits in vec(("[a-d]{0,5}", option::of(prop_oneof![30 => 0..9_usize, 1 => Just(5000)])), 0..300),
        ) {
            if is_sorted {
                initial_keys.sort();
            }
            let mut model: BTreeMap<_, _> = initial_keys.iter().map(|key| (key.clone(), entry(key, 1))).collect();
            let mut entries: Entries = initial_keys.iter().map(|key| entry(key, 1)).collect();
            let snapshot = entries.clone();
            let snapshot_model = model.clone();
            for (key, repeats) in edits {
                let new = repeats.map(|repeats| entry(&key, repeats));
                prop_assert_eq!(entries.replace(key.as_bytes(), new.clone()), model.remove(&key));
                prop_assert_eq!(&entries.get(key.as_bytes()), &new);
                if let Some(new) = new {
                    model.insert(key.clone(), new);
                }
                let within = model.values().filter(|entry| entry.key.starts_with(key.as_bytes()));
                prop_assert!(entries.with_prefix(key.as_bytes()).eq(within.cloned()));
            }
            let reloaded = Entries::from_pages(entries.pages().cloned().collect()).unwrap();
            prop_assert!(reloaded.iter().eq(model.into_values()));
            prop_assert!(snapshot.iter().eq(snapshot_model.into_values()));
        }
    }

    #[test]
    fn a_stored_name_takes_less_than_sixty_bytes() {
        let name = |n: i64| Entry {
            key: format!("/flashdns/v1/zones/shop.hearth.internal./names/h{n:05}.shop.hearth.internal.")
                .into(),
            value: format!(r#"{{"version":1,"sets":[{{"type":1,"ttl_s":300,"data":["{n:08x}"]}}]}}"#).into(),
            mod_revision: 1_000_000 + n,
        };
        let entries: Entries = (0..10_000).map(name).collect();
        let bytes: usize = entries
            .pages
            .iter()
            .map(|(key, page)| key.len() + page.len())
            .sum();
        assert!(bytes < 60 * 10_000, "{bytes}");
    }
}
