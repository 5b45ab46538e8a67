//! A running hash of the effects of all applied commands. If two members have different hashes at the same
//! log index, their states have diverged.
//!
//! The hash is not cryptographic. It detects bugs and memory errors, but not tampering.

use crate::{ApplyOutcome, Event, EventKind, Version};

const SEED: u64 = 0x9e37_79b9_7f4a_7c15;
const PRIME: u64 = 0xff51_afd7_ed55_8ccd;

/// The current state of the running hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest(u64);

impl Default for Digest {
    fn default() -> Digest {
        Digest(SEED)
    }
}

/// A tag that is hashed before each effect, so that effects of different kinds hash differently. Existing
/// numbers must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Effect {
    Change = 1,
    LeaseGranted = 2,
    LeaseEnded = 3,
    Compacted = 4,
    Alarms = 5,
    Auth = 6,
    Members = 7,
    LeaseCheckpoint = 8,
}

impl Digest {
    /// Resumes hashing from a stored value.
    pub fn resume(value: u64) -> Digest {
        Digest(value)
    }

    /// Returns the value to store and to compare between members.
    pub fn value(self) -> u64 {
        self.0
    }

    fn mix_word(&mut self, word: u64) {
        let mixed = (self.0 ^ word).wrapping_mul(PRIME);
        self.0 = mixed ^ (mixed >> 29);
    }

    fn mix_bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            self.mix_word(u64::from_le_bytes(*word));
        }
        // The remaining bytes are padded with zeros to a whole word.
        let mut last = [0; 8];
        for (to, from) in last.iter_mut().zip(rest) {
            *to = *from;
        }
        self.mix_word(u64::from_le_bytes(last));
        // Hashing the length distinguishes trailing zeros from padding, and separates consecutive parts.
        self.mix_word(bytes.len() as u64);
    }

    /// Hashes one effect. Every change that a command makes goes through this function.
    ///
    /// Callers must pass only actual changes, in log order, and never data that is local to one member.
    pub fn add(&mut self, effect: Effect, numbers: &[i64], parts: &[&[u8]]) {
        self.mix_word(u64::from(effect as u8));
        for number in numbers {
            self.mix_word(number.cast_unsigned());
        }
        for part in parts {
            self.mix_bytes(part);
        }
    }

    /// Hashes all effects of an applied command. A refused command has none.
    pub fn add_applied(&mut self, applied: &ApplyOutcome) {
        for (revision, events) in &applied.changes {
            for event in events {
                self.add_event(*revision, event);
            }
        }
        if let Some(lease) = applied.granted {
            self.add(Effect::LeaseGranted, &[lease.id, lease.ttl_s], &[]);
        }
        for lease in &applied.checkpoints {
            let numbers = [lease.id, lease.ttl_s, lease.remaining_s];
            self.add(Effect::LeaseCheckpoint, &numbers, &[]);
        }
        for id in &applied.ended_leases {
            self.add(Effect::LeaseEnded, &[*id], &[]);
        }
        if let Some(revision) = applied.compacted {
            self.add(Effect::Compacted, &[revision], &[]);
        }
        for (alarm, is_raised) in &applied.alarms {
            let numbers = [
                alarm.kind as i64,
                alarm.member.cast_signed(),
                i64::from(*is_raised),
            ];
            self.add(Effect::Alarms, &numbers, &[]);
        }
    }

    fn add_event(&mut self, revision: i64, event: &Event) {
        let kv = &event.kv;
        let numbers = [
            revision,
            i64::from(event.kind == EventKind::Put),
            kv.create_revision,
            kv.version,
            kv.lease,
        ];
        self.add(Effect::Change, &numbers, &[&kv.key, &kv.value]);
    }

    /// Hashes a stored version of a key. Used to hash a whole state.
    pub fn add_version(&mut self, key: &[u8], version: &Version, value_crc: u32) {
        let numbers = [
            version.revision.main,
            i64::from(version.revision.sub),
            version.create_revision,
            version.version,
            version.lease,
            i64::from(value_crc),
        ];
        self.add(Effect::Change, &numbers, &[key]);
    }

    /// Folds the hash into 32 bits, for protocol fields of that size.
    pub fn folded(self) -> u32 {
        let folded = self.0 ^ (self.0 >> 32);
        u32::try_from(folded & u64::from(u32::MAX)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest_of(parts: &[&[u8]]) -> u64 {
        let mut digest = Digest::default();
        digest.add(Effect::Change, &[1, 2], parts);
        digest.value()
    }

    #[test]
    fn different_inputs_hash_differently() {
        let base = digest_of(&[b"key", b"value"]);
        assert_eq!(base, digest_of(&[b"key", b"value"]));
        for other in [
            digest_of(&[b"keyv", b"alue"]),
            digest_of(&[b"key", b"value\0"]),
            digest_of(&[b"key", b"valuf"]),
            digest_of(&[b"key"]),
            digest_of(&[b"key", b"value", b""]),
        ] {
            assert_ne!(base, other);
        }
        let mut resumed = Digest::resume(base);
        resumed.add(Effect::LeaseEnded, &[7], &[]);
        assert_ne!(resumed.value(), base);
    }

    /// Members that run different releases compare their hashes, so the function must not change.
    #[test]
    fn hash_function_is_stable() {
        assert_eq!(digest_of(&[b"key", b"a longer value"]), EXPECTED_HASH);
    }

    const EXPECTED_HASH: u64 = 417_744_740_131_844_491;
}
