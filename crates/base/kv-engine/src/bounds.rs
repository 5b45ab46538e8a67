//! Computations on the bounds of a key range.

use std::ops::Bound;

use bytes::Bytes;

pub(crate) type OwnedBounds = (Bound<Bytes>, Bound<Bytes>);

pub(crate) fn to_owned(bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> OwnedBounds {
    let (start, end) = bounds;
    (start.map(Bytes::copy_from_slice), end.map(Bytes::copy_from_slice))
}

/// Whether `bounds` cannot contain any key.
pub(crate) fn is_empty(bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> bool {
    match bounds {
        (Bound::Included(start), Bound::Included(end)) => start > end,
        // At least one end is excluded, so equal keys leave nothing between them.
        (Bound::Included(start) | Bound::Excluded(start), Bound::Included(end) | Bound::Excluded(end)) => {
            start >= end
        }
        _ => false,
    }
}

/// Whether `key` is within `bounds`.
pub(crate) fn contains(bounds: (Bound<&[u8]>, Bound<&[u8]>), key: &[u8]) -> bool {
    let (start, end) = bounds;
    let after_start = match start {
        Bound::Included(a) => key >= a,
        Bound::Excluded(a) => key > a,
        Bound::Unbounded => true,
    };
    let before_end = match end {
        Bound::Included(b) => key <= b,
        Bound::Excluded(b) => key < b,
        Bound::Unbounded => true,
    };
    after_start && before_end
}

/// Returns the smallest key that is greater than every key with `prefix`, or `None` if there is no such key.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    // Increment the last byte that can be incremented, and drop the 0xFF bytes after it.
    let last_index = prefix.iter().rposition(|b| *b != 0xFF)?;
    let mut end = prefix.get(..=last_index)?.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    Some(end)
}
