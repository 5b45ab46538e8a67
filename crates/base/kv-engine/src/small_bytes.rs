//! The keys and values of the write buffer.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;

use bytes::Bytes;

/// With this many bytes, a [`SmallBytes`] takes 48.
const INLINE_BYTES: usize = 46;
/// Shared bytes of at least this size are assumed to fill most of their allocation.
const MIN_UNCOPIED_BYTES: usize = 64 << 10;

/// Bytes that are stored in place if they are short. A search then follows no pointer to compare a key, and a
/// short record needs no allocation.
#[derive(Clone, Debug)]
pub(crate) enum SmallBytes {
    Inline { len: u8, buffer: [u8; INLINE_BYTES] },
    Allocated(Bytes),
}

impl SmallBytes {
    pub(crate) fn copy(bytes: &[u8]) -> SmallBytes {
        SmallBytes::inline(bytes).unwrap_or_else(|| SmallBytes::Allocated(Bytes::copy_from_slice(bytes)))
    }

    /// Takes over the allocation of `bytes`, unless they are a slice of a whole request or block. The write
    /// buffer would keep that alive without counting it.
    pub(crate) fn take(bytes: impl AsRef<[u8]> + Into<Bytes>) -> SmallBytes {
        if let Some(inline) = SmallBytes::inline(bytes.as_ref()) {
            return inline;
        }
        let bytes: Bytes = bytes.into();
        if bytes.len() >= MIN_UNCOPIED_BYTES || bytes.is_unique() {
            return SmallBytes::Allocated(bytes);
        }
        SmallBytes::copy(&bytes)
    }

    fn inline(bytes: &[u8]) -> Option<SmallBytes> {
        let len = u8::try_from(bytes.len()).ok()?;
        let mut buffer = [0; INLINE_BYTES];
        buffer.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(SmallBytes::Inline { len, buffer })
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        match self {
            SmallBytes::Inline { .. } => Bytes::copy_from_slice(self),
            SmallBytes::Allocated(bytes) => bytes.clone(),
        }
    }
}

impl Deref for SmallBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            SmallBytes::Inline { len, buffer } => &buffer[..usize::from(*len)],
            SmallBytes::Allocated(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for SmallBytes {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for SmallBytes {
    #[inline]
    fn cmp(&self, other: &SmallBytes) -> Ordering {
        (**self).cmp(&**other)
    }
}

impl PartialOrd for SmallBytes {
    fn partial_cmp(&self, other: &SmallBytes) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for SmallBytes {
    fn eq(&self, other: &SmallBytes) -> bool {
        **self == **other
    }
}

impl Eq for SmallBytes {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_and_order_do_not_depend_on_the_length() {
        let lengths = [0, 1, INLINE_BYTES - 1, INLINE_BYTES, INLINE_BYTES + 1, 256, 300];
        let samples: Vec<Vec<u8>> = lengths
            .into_iter()
            .flat_map(|len| [vec![0; len], vec![0xFF; len]])
            .collect();
        for a in &samples {
            assert_eq!(SmallBytes::take(a.clone()).to_bytes(), a);
            for b in &samples {
                assert_eq!(SmallBytes::copy(a).cmp(&SmallBytes::take(b.clone())), a.cmp(b));
            }
        }
    }

    #[test]
    fn a_slice_does_not_keep_its_buffer_alive() {
        let request = Bytes::from(vec![7; 1 << 20]);
        let value = SmallBytes::take(request.slice(..1000));
        assert!(request.is_unique());
        assert_eq!(*value, [7; 1000]);
    }
}
