//! Raw (unversioned) values: their storage format, expiry and compare-and-swap.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A raw value. It is stored as an eight-byte expiry time followed by the user's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawValue {
    /// Expiry time in Unix seconds, or 0 if the value never expires.
    pub expires_at_s: u64,
    pub value: Bytes,
}

impl RawValue {
    /// Returns the stored form.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(8 + self.value.len());
        out.put_u64(self.expires_at_s);
        out.put_slice(&self.value);
        out.freeze()
    }

    /// Parses the stored form. Returns `None` if it is corrupt.
    pub fn decode(mut stored: Bytes) -> Option<RawValue> {
        let expires_at_s = stored.try_get_u64().ok()?;
        Some(RawValue {
            expires_at_s,
            value: stored,
        })
    }

    /// Returns whether the value is still unexpired at `now_s`.
    pub fn is_alive(&self, now_s: u64) -> bool {
        self.expires_at_s == 0 || now_s < self.expires_at_s
    }

    /// Returns the remaining lifetime in seconds, which is 0 for a value without expiry or an expired one.
    pub fn ttl_s(&self, now_s: u64) -> u64 {
        self.expires_at_s.saturating_sub(now_s)
    }
}

/// Returns the expiry time of a value written at `now_s`. A TTL of 0 gives 0, meaning no expiry.
pub fn expiry_time(ttl_s: u64, now_s: u64) -> u64 {
    if ttl_s == 0 {
        0
    } else {
        now_s.saturating_add(ttl_s)
    }
}

/// Returns whether a compare-and-swap succeeds, given the key's current unexpired value.
pub fn cas_succeeds(current: Option<&Bytes>, expected: Option<&Bytes>) -> bool {
    current == expected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_expires_at_its_expiry_time() {
        let value = RawValue {
            expires_at_s: expiry_time(10, 100),
            value: "v".into(),
        };
        assert_eq!(RawValue::decode(value.encode()), Some(value.clone()));
        assert!(value.is_alive(109));
        assert!(!value.is_alive(110));
        assert_eq!(value.ttl_s(100), 10);
        assert_eq!(value.ttl_s(109), 1);
        assert_eq!(value.ttl_s(200), 0);
        let forever = RawValue {
            expires_at_s: expiry_time(0, 100),
            value: "v".into(),
        };
        assert!(forever.is_alive(u64::MAX));
        assert_eq!(expiry_time(u64::MAX, 5), u64::MAX);
        assert_eq!(RawValue::decode(Bytes::from_static(b"short")), None);
    }

    #[test]
    fn cas_requires_the_expected_value() {
        let a = Bytes::from("a");
        let b = Bytes::from("b");
        for (current, expected, succeeds) in [
            (None, None, true),
            (Some(&a), None, false),
            (None, Some(&a), false),
            (Some(&a), Some(&a), true),
            (Some(&a), Some(&b), false),
        ] {
            assert_eq!(
                cas_succeeds(current, expected),
                succeeds,
                "{current:?} {expected:?}"
            );
        }
    }
}
