//! The running state hash after each recent log entry, for comparison with other members.

use std::collections::VecDeque;

use chainfire_core::Digest;

/// Number of entries whose hash is retained. At 10,000 entries per second, this covers members that are a
/// second apart.
const MAX_RETAINED_HASHES: usize = 16_384;

/// The running hash after applying the entry at `index`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash {
    pub index: u64,
    /// The hash covers the entries after this index.
    pub since: u64,
    pub digest: Digest,
}

/// The hashes of the most recent entries, with consecutive indexes.
#[derive(Debug)]
pub(crate) struct Digests {
    hashes: VecDeque<StateHash>,
    newest: StateHash,
}

impl Digests {
    pub(crate) fn new(newest: StateHash) -> Digests {
        Digests {
            hashes: VecDeque::from([newest]),
            newest,
        }
    }

    /// The hash after the newest entry.
    pub(crate) fn newest(&self) -> StateHash {
        self.newest
    }

    pub(crate) fn push(&mut self, hash: StateHash) {
        assert!(hash.index > self.newest.index, "entries come in order");
        if hash.index != self.newest.index + 1 {
            // Indexes can jump, because a group's log does not begin at entry 1.
            self.hashes.clear();
        }
        if self.hashes.len() == MAX_RETAINED_HASHES {
            self.hashes.pop_front();
        }
        self.hashes.push_back(hash);
        self.newest = hash;
    }

    /// Returns the hash after the entry at `index`, if it is still retained.
    pub(crate) fn at(&self, index: u64) -> Option<StateHash> {
        let first = self.hashes.front()?.index;
        let offset = usize::try_from(index.checked_sub(first)?).ok()?;
        self.hashes.get(offset).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retains_only_the_latest_consecutive_hashes() {
        let hash = |index| StateHash {
            index,
            since: 0,
            digest: Digest::resume(index * 7),
        };
        let mut digests = Digests::new(hash(5));
        assert_eq!(digests.at(5), Some(hash(5)));
        assert_eq!(digests.at(4), None);
        assert_eq!(digests.at(6), None);
        let last = 5 + MAX_RETAINED_HASHES as u64;
        for index in 6..=last {
            digests.push(hash(index));
        }
        assert_eq!(digests.newest(), hash(last));
        assert_eq!(digests.at(last), Some(hash(last)));
        assert_eq!(digests.at(5), None);
        assert_eq!(digests.at(6), Some(hash(6)));
        digests.push(hash(last + 2));
        assert_eq!(digests.at(last), None);
        assert_eq!(digests.at(last + 1), None);
        assert_eq!(digests.at(last + 2), Some(hash(last + 2)));
    }
}
