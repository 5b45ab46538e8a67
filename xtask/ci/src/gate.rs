//! The data-safety and access-control tests that every unfiltered `./test` must pass. Renaming, ignoring or
//! filtering out one of them fails the run.

/// Each entry must be a substring of the name of a test that passed.
pub(crate) const REQUIRED_TESTS: [&str; 13] = [
    "faults::fencing::a_cut_off_node_never_runs_a_guest_twice",
    "faults::kill_nine::",
    "faults::migration::",
    "faults::rolling_restart::",
    "faults::soak::fixed_script",
    "functional::machines::compute_only::",
    "functional::old_data::data_of_2da93797",
    "functional::old_data::data_of_42771329",
    "functional::old_data::data_of_9542c81",
    "qemu_final_sync::",
    "security::isolation::",
    "security::sessions::",
    "upgrade::members_restart_one_by_one_and_no_call_fails",
];

#[cfg(test)]
mod tests {
    #[test]
    fn at_most_five_named_tests_are_retried() {
        // Blank lines separate the sections of nextest's configuration.
        let sections = include_str!("../../../.config/nextest.toml").split("\n\n");
        let retried: Vec<_> = sections.filter(|section| section.contains("\nretries")).collect();
        assert!(retried.len() <= 5, "{retried:#?}");
        for section in retried {
            let name = exact_test_name(section).expect("a retry needs the exact name of one test");
            assert!(section.starts_with('#'), "{name} needs a comment with the cause");
            let is_required = super::REQUIRED_TESTS
                .iter()
                .any(|required| name.contains(required));
            assert!(!is_required, "{name} is in the gate");
        }
    }

    /// Returns `NAME` if the section's filter is exactly `test(=NAME)`.
    fn exact_test_name(section: &str) -> Option<&str> {
        let name = section
            .lines()
            .find_map(|line| line.strip_prefix("filter = \"test(=")?.strip_suffix(")\""))?;
        let has_further_terms = name.contains(')');
        if has_further_terms {
            return None;
        }
        Some(name)
    }
}
