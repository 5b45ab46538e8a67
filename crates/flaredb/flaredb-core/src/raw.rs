//! Values without versions: how they are stored with the moment of their end, and compare-and-swap.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A stored value: eight bytes for the second at which it ends (0: never), then the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawValue {
    /// Second since 1970 at which it ends; 0: never.
    pub ends_at_s: u64,
    /// What the user wrote.
    pub value: Bytes,
}

impl RawValue {
    /// The stored form.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(8 + self.value.len());
        out.put_u64(self.ends_at_s);
        out.put_slice(&self.value);
        out.freeze()
    }

    /// Reads the stored form; `None`: it is damaged.
    pub fn decode(mut stored: Bytes) -> Option<RawValue> {
        let ends_at_s = stored.try_get_u64().ok()?;
        Some(RawValue {
            ends_at_s,
            value: stored,
        })
    }

    /// Whether somebody who reads at this second still sees it.
    pub fn is_alive(&self, now_s: u64) -> bool {
        self.ends_at_s == 0 || now_s < self.ends_at_s
    }

    /// Seconds left; 0: it never ends.
    pub fn ttl_s(&self, now_s: u64) -> u64 {
        self.ends_at_s.saturating_sub(now_s)
    }
}

/// The second at which something written at `now_s` with this time to live ends; 0: never.
pub fn end_of(ttl_s: u64, now_s: u64) -> u64 {
    if ttl_s == 0 {
        0
    } else {
        now_s.saturating_add(ttl_s)
    }
}

/// Whether compare-and-swap goes on: what is there (still alive) is what was expected.
pub fn swaps(found: Option<&Bytes>, expected: Option<&Bytes>) -> bool {
    found == expected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_ends_at_its_second() {
        let value = RawValue {
            ends_at_s: end_of(10, 100),
            value: "v".into(),
        };
        assert_eq!(RawValue::decode(value.encode()), Some(value.clone()));
        assert!(value.is_alive(109) && !value.is_alive(110));
        assert_eq!((value.ttl_s(100), value.ttl_s(109), value.ttl_s(200)), (10, 1, 0));
        let forever = RawValue {
            ends_at_s: end_of(0, 100),
            value: "v".into(),
        };
        assert!(forever.is_alive(u64::MAX));
        assert_eq!(end_of(u64::MAX, 5), u64::MAX);
        assert_eq!(RawValue::decode(Bytes::from_static(b"short")), None);
    }

    #[test]
    fn a_swap_wants_exactly_what_is_there() {
        let a = Bytes::from("a");
        let b = Bytes::from("b");
        for (found, expected, goes) in [
            (None, None, true),
            (Some(&a), None, false),
            (None, Some(&a), false),
            (Some(&a), Some(&a), true),
            (Some(&a), Some(&b), false),
        ] {
            assert_eq!(swaps(found, expected), goes, "{found:?} {expected:?}");
        }
    }
}
