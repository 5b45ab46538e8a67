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
        let sections = include_str!("../../../.config/nextest.toml").split("\n\n");
        let retried: Vec<_> = sections.filter(|section| section.contains("\nretries")).collect();
        assert!(retried.len() <= 5, "{retried:#?}");
        for section in retried {
            let name = section
                .lines()
                .find_map(|line| line.strip_prefix("filter = \"test(=")?.strip_suffix(")\""));
            let name = name
                .filter(|name| !name.contains(')'))
                .expect("a retry needs the exact name of one test");
            assert!(section.starts_with('#'), "{name} needs a comment with the cause");
            assert!(
                !super::REQUIRED_TESTS
                    .iter()
                    .any(|required| name.contains(required)),
                "{name} is in the gate"
            );
        }
    }
}
