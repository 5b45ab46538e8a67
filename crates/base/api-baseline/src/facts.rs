//! Represents an interface as a set of one-line facts about each of its items, and compares two such sets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Marks a fact as a requirement. In `required a|b`, callers must supply `a` or `b`.
const REQUIRED_PREFIX: &str = "required ";

/// Items (a command, a message, a type) with their facts (a flag, a field, a method).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts(BTreeMap<String, BTreeSet<String>>);

impl Facts {
    /// Parses the output of `Display`: each item on its own line, with its facts indented below it.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut facts = Self::default();
        let mut item = "";
        for line in text.lines() {
            if let Some(fact) = line.strip_prefix("  ") {
                facts.add(item, fact);
            } else {
                item = line;
                facts.add_item(item);
            }
        }
        facts
    }

    /// Records that an item exists.
    pub fn add_item(&mut self, item: &str) {
        self.0.entry(item.to_owned()).or_default();
    }

    /// Records a fact about `item` that callers may rely on.
    pub fn add(&mut self, item: &str, fact: impl Into<String>) {
        self.0.entry(item.to_owned()).or_default().insert(fact.into());
    }

    /// Records that callers of `item` must supply a value under one of `names`.
    pub fn require(&mut self, item: &str, names: &[String]) {
        self.add(item, format!("{REQUIRED_PREFIX}{}", names.join("|")));
    }

    /// Returns the breaking changes: everything that `current` has removed from this baseline or newly
    /// requires.
    #[must_use]
    pub fn breaks(&self, current: &Self) -> Vec<String> {
        let mut breaks = vec![];
        for (item, old) in &self.0 {
            let Some(new) = current.0.get(item) else {
                breaks.push(format!("`{item}` is gone"));
                continue;
            };
            // Dropping a requirement breaks no caller.
            let removed = old
                .difference(new)
                .filter(|fact| !fact.starts_with(REQUIRED_PREFIX));
            breaks.extend(removed.map(|fact| format!("{item}: `{fact}` is gone")));
            for names in requirements(new) {
                // Callers already supply one name of each old requirement. If the new requirement accepts
                // all the names of an old one, those callers meet it too.
                let is_already_met = requirements(old).any(|old_names| old_names.is_subset(&names));
                if !is_already_met {
                    let names = Vec::from_iter(names).join("|");
                    breaks.push(format!("{item}: `{names}` is now required"));
                }
            }
        }
        breaks
    }

    /// Like [`Facts::breaks`], for items whose names are private and may change. Each baseline item is
    /// compared with the item of `current` that lacks the fewest of its facts.
    #[must_use]
    pub fn breaks_ignoring_names(&self, current: &Self) -> Vec<String> {
        let mut breaks = vec![];
        for (item, old) in &self.0 {
            let missing_per_candidate = current.0.values().map(|new| Vec::from_iter(old.difference(new)));
            // If `current` has no items at all, every fact is missing.
            let missing = missing_per_candidate
                .min_by_key(Vec::len)
                .unwrap_or_else(|| Vec::from_iter(old));
            breaks.extend(missing.iter().map(|fact| format!("{item}: `{fact}` is gone")));
        }
        breaks
    }

    /// Returns what `current` has added: `ITEM` for a new item, or `ITEM.FACT` for a new fact of an existing
    /// item. A new item with the same facts as a removed one counts as a rename and is left out.
    #[must_use]
    pub fn additions(&self, current: &Self) -> BTreeSet<String> {
        let removed_items = self.0.iter().filter(|(item, _)| !current.0.contains_key(*item));
        let facts_of_removed_items = Vec::from_iter(removed_items.map(|(_, facts)| facts));
        let mut added = BTreeSet::new();
        for (item, facts) in &current.0 {
            if let Some(old) = self.0.get(item) {
                added.extend(facts.difference(old).map(|fact| format!("{item}.{fact}")));
            } else if !facts_of_removed_items.contains(&facts) {
                added.insert(item.clone());
            }
        }
        added
    }
}

/// Returns each requirement among `facts` as the set of names that meet it.
fn requirements(facts: &BTreeSet<String>) -> impl Iterator<Item = BTreeSet<&str>> {
    facts
        .iter()
        .filter_map(|fact| fact.strip_prefix(REQUIRED_PREFIX))
        .map(|names| names.split('|').collect())
}

impl fmt::Display for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (item, facts) in &self.0 {
            writeln!(f, "{item}")?;
            facts.iter().try_for_each(|fact| writeln!(f, "  {fact}"))?;
        }
        Ok(())
    }
}
