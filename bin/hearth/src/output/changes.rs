//! Reduces the detail view of an updated resource to the fields that changed.

use std::sync::OnceLock;

/// The names and values of a detail view.
pub(crate) type Fields = Vec<(String, String)>;

/// Fields that a resource reports and that no update sets. Some are missing from the response to an update, and ages
/// change by themselves, so comparing them would report changes that did not happen.
const REPORTED_FIELDS: [&str; 15] = [
    "backend",
    "copy",
    "cpu use",
    "created",
    "disk use",
    "floating ips",
    "integrity",
    "last delivery",
    "last gc",
    "last run",
    "memory use",
    "network use",
    "next run",
    "started",
    "vms",
];
/// Fields that tell what is left to do. They are printed whenever they have a value.
const REMINDER_FIELDS: [&str; 4] = ["pending", "pending reboot", "problem", "warning"];

/// What [`super::Output::show`] does with the fields of a detail view.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum DetailMode {
    #[default]
    Print,
    /// Stores the fields, and prints nothing.
    Record(&'static OnceLock<Fields>),
    /// Prints how the fields differ from these.
    Compare(&'static Fields),
}

/// Returns a row for each field that differs, with `OLD -> NEW` as its value.
pub(super) fn between<'a>(before: &'a Fields, after: &'a Fields) -> Vec<(&'a str, String)> {
    let mut names: Vec<&str> = vec![];
    for (name, _) in after.iter().chain(before) {
        if !names.contains(&name.as_str()) && !REPORTED_FIELDS.contains(&name.as_str()) {
            names.push(name);
        }
    }

    let mut rows = vec![];
    for name in names {
        let old = value_of(before, name);
        let new = value_of(after, name);
        if REMINDER_FIELDS.contains(&name) {
            rows.extend(new.map(|value| (name, value)));
        } else if old != new {
            let old = old.as_deref().unwrap_or("(none)");
            let new = new.as_deref().unwrap_or("(none)");
            rows.push((name, format!("{old} -> {new}")));
        }
    }
    rows
}

/// Joins the values of a field, which may occur several times.
fn value_of(fields: &Fields, name: &str) -> Option<String> {
    let values: Vec<&str> = fields
        .iter()
        .filter(|(field, value)| field == name && !value.is_empty())
        .map(|(_, value)| value.as_str())
        .collect();
    (!values.is_empty()).then(|| values.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(pairs: &[(&str, &str)]) -> Fields {
        let owned = pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        owned.collect()
    }

    #[test]
    fn only_changes_and_reminders_are_listed() {
        let before = fields(&[
            ("name", "web"),
            ("cpus", "1"),
            ("labels", ""),
            ("description", "old"),
            ("floating ips", "192.0.2.7"),
            ("pending reboot", "firmware"),
        ]);
        let after = fields(&[
            ("name", "web"),
            ("cpus", "2"),
            ("labels", "env=prod"),
            ("pending", "firmware"),
        ]);
        let expected = [
            ("cpus", "1 -> 2"),
            ("labels", "(none) -> env=prod"),
            ("pending", "firmware"),
            ("description", "old -> (none)"),
        ];
        assert_eq!(
            between(&before, &after),
            expected.map(|(name, value)| (name, value.to_owned()))
        );
    }
}
