//! The scenarios that `./test` has no time for. Each takes a CPU-minute or more, and cheaper tests cover its feature.

pub(crate) const REASON: &str = "a long scenario; --full runs it, and --filter at a small size";

/// Each one's name, and the source file that defines it.
pub(crate) const SCENARIOS: [(&str, &str); 8] = [
    (
        "faults::fencing::a_cut_off_node_never_runs_a_guest_twice",
        "tests/faults/fencing.rs",
    ),
    (
        "faults::migration::a_guest_goes_to_and_fro_and_is_on_one_node_whatever_dies",
        "tests/faults/migration.rs",
    ),
    (
        "functional::openapi::schemathesis_fuzzes_the_served_document",
        "tests/functional/openapi.rs",
    ),
    (
        "functional::volumes::a_volume_goes_from_guest_to_guest_through_crashes",
        "tests/functional/volumes.rs",
    ),
    (
        "security::isolation::projects_are_apart_until_a_rule_says_otherwise",
        "tests/security/isolation.rs",
    ),
    (
        "security::trust::what_was_retired_stays_so",
        "tests/security/trust.rs",
    ),
    (
        "contract::qemu_keeps_the_contract",
        "crates/plasmavmc/plasmavmc-contract/tests/contract.rs",
    ),
    ("routed_mode", "crates/plasmavmc/plasmavmc-agent/tests/agent.rs"),
];

/// A nextest filter for all other tests.
pub(crate) fn filter() -> String {
    SCENARIOS
        .map(|(name, _)| format!("not test(={name})"))
        .join(" & ")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    #[test]
    fn every_scenario_exists() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for (name, file) in super::SCENARIOS {
            let function = format!("fn {}(", name.rsplit("::").next().unwrap());
            let source = std::fs::read_to_string(root.join(file)).unwrap();
            assert!(source.contains(&function), "{name} is not in {file}");
        }
    }
}
