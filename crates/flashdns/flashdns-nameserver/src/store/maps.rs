//! Helpers for the persistent maps of zones.

use imbl::{OrdMap, ordmap::DiffItem};

/// Returns each key that differs, with its old and new value. If both maps are versions of the same map, the
/// time is proportional to the number of differences.
pub(crate) fn changes<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> Vec<(&'a K, Option<&'a V>, Option<&'a V>)> {
    let change = |item| match item {
        DiffItem::Add(key, new) => (key, None, Some(new)),
        DiffItem::Update {
            old: (_, old),
            new: (key, new),
        } => (key, Some(old), Some(new)),
        DiffItem::Remove(key, old) => (key, Some(old), None),
    };
    old.diff(new).map(change).collect()
}

/// The entries whose keys begin with a prefix.
pub(crate) fn with_prefix<V>(map: &OrdMap<Vec<u8>, V>, prefix: Vec<u8>) -> impl Iterator<Item = &V> {
    let rest = map.range(prefix.clone()..);
    rest.take_while(move |(key, _)| key.starts_with(&prefix))
        .map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn no_change_is_missed(size in 0..600_u16, edits in vec((0..700_u16, option::of(0..3_u8)), 0..400)) {
            let old: OrdMap<u16, u8> = (0..size).map(|key| (key, 0_u8)).collect();
            let mut new = old.clone();
            for (key, value) in edits {
                match value {
                    Some(value) => new.insert(key, value),
                    None => new.remove(&key),
                };
            }
            let expected = (0..700_u16).filter(|key| old.get(key) != new.get(key));
            prop_assert!(changes(&old, &new).into_iter().map(|(key, ..)| *key).eq(expected));
        }
    }

    /// A value that counts how often it is compared.
    #[derive(Clone)]
    struct CountingValue<'a> {
        comparisons: &'a Cell<usize>,
        is_changed: bool,
    }

    impl PartialEq for CountingValue<'_> {
        fn eq(&self, other: &Self) -> bool {
            self.comparisons.set(self.comparisons.get() + 1);
            self.is_changed == other.is_changed
        }
    }

    #[test]
    fn one_change_among_many_entries_compares_few() {
        let comparisons = Cell::new(0);
        let value = |is_changed| CountingValue {
            comparisons: &comparisons,
            is_changed,
        };
        let unchanged = value(false);
        let changed = value(true);
        let old: OrdMap<u32, CountingValue<'_>> =
            (0..20_000_u32).map(|key| (key, unchanged.clone())).collect();
        let new = old.update(12_345, changed);
        assert_eq!(changes(&old, &new).len(), 1);
        assert!(comparisons.get() < 200, "{comparisons:?}");
    }
}
