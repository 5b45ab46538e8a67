//! Tests of change-based test selection, run against this repository.

use super::*;
use crate::parts;

fn workspace() -> Workspace {
    crate::enter_workspace().unwrap();
    Workspace::load(&crate::git::files().unwrap()).unwrap()
}

/// Returns the selected steps (prefixed `step:`), scenarios and crates, and the parts of `--full` whose
/// results become stale (prefixed `part:`).
fn selected_names(selection: &Selection) -> Vec<String> {
    let steps = selection.steps.iter().map(|step| format!("step:{step}"));
    let modules = selection.modules.iter().map(|test| test.module.clone());
    let stale = parts::PARTS.iter().filter(|part| part.is_affected_by(selection));
    let names = steps.chain(modules).chain(selection.packages.iter().cloned());
    names
        .chain(stale.map(|part| format!("part:{}", part.name)))
        .collect()
}

/// Each case is a changed file, the names that it must select, and the names that it must not select.
const CASES: &[[&str; 3]] = &[
    [
        "crates/plasmavmc/plasmavmc-backups/src/retention.rs",
        "plasmavmc-server functional::backups functional::restore functional::disasters::lost_cluster part:disasters",
        "plasmavmc-agent hearth-tests faults::fencing step:sim-fence part:chainfire part:fencing",
    ],
    [
        "crates/chainfire/chainfire-member/src/node.rs",
        "chainfire-server step:sim-chainfire faults::kill_nine part:chainfire-faults part:etcd-suites part:speed",
        "iam-server flashdns-server step:sim-stores part:aegis",
    ],
    [
        "crates/aegis/iam-app/src/lib.rs",
        "iam-server audit security::sessions part:attacks",
        "flaredb-server part:flashdns",
    ],
    [
        "crates/base/raft-host/src/host.rs",
        "chainfire-server flaredb-server step:sim step:sim-stores faults::rolling_restart",
        "hearth-tests plasmavmc-agent",
    ],
    [
        "crates/plasmavmc/plasmavmc-agent/src/storage/replica.rs",
        "plasmavmc-agent faults::storage::replication",
        "security::isolation plasmavmc-server",
    ],
    [
        "crates/plasmavmc/plasmavmc-agent/src/lib.rs",
        "faults::storage::replication security::isolation",
        "functional::etcd_tools",
    ],
    [
        "crates/plasmavmc/plasmavmc-hypervisor/tests/support/tiny.rs",
        "plasmavmc-hypervisor plasmavmc-agent plasmavmc-contract",
        "plasmavmc-guard functional::main_job",
    ],
    [
        "bin/hearth/src/commands/dns/zone.rs",
        "functional::single_service part:portable",
        "hearth-tests faults::fencing",
    ],
    [
        "bin/hearth/src/main.rs",
        "hearth-tests part:fencing",
        "iam-server",
    ],
    ["crates/base/test-env/src/ports.rs", "hearth-tests iam-server", ""],
    ["tests/src/platform.rs", "hearth-tests", "iam-server"],
    [
        "tests/faults/cut_off.rs",
        "functional::machines",
        "hearth-tests security::sessions",
    ],
    [
        "tests/faults/soak.txt",
        "faults::soak part:soak-random",
        "hearth-tests",
    ],
    [
        "tests/compat/scim/check.py",
        "iam-server step:lint",
        "hearth-tests",
    ],
    [
        "docs/guides/health.md",
        "monitor-core step:console part:lint",
        "hearth-tests step:lint part:portable part:kvm",
    ],
    ["README.md", "functional::first_start", "hearth-tests"],
    [
        "console/dist/index.html",
        "step:console functional::console",
        "hearth-tests",
    ],
    [
        "sdk/go/api/client.go",
        "functional::terraform step:lint",
        "hearth-tests",
    ],
    ["proto/etcd/rpc.proto", "proto-codegen", "hearth-tests"],
];

#[test]
fn changed_file_selects_the_tests_it_can_affect() {
    let workspace = workspace();
    for [file, selected, excluded] in CASES {
        let names = selected_names(&workspace.select(&[(*file).to_owned()]).unwrap());
        for name in selected.split_whitespace() {
            assert!(
                names.iter().any(|actual| actual == name),
                "{file} must select {name}: {names:?}"
            );
        }
        for name in excluded.split_whitespace() {
            assert!(
                names.iter().all(|actual| actual != name),
                "{file} must not select {name}: {names:?}"
            );
        }
    }
    for file in [
        "Cargo.lock",
        "scripts/tools.sh",
        "crates/aegis/deleted/src/lib.rs",
        "new/file",
    ] {
        let files = ["README.md".to_owned(), file.to_owned()];
        assert_eq!(workspace.select(&files).err(), Some(file));
    }
}

#[test]
fn only_the_selected_crates_are_built() {
    let files = ["crates/chainfire/chainfire-server/src/lib.rs".to_owned()];
    let selection = workspace().select(&files).unwrap();
    let built = selection.built_packages();
    assert!(
        built.contains("hearthd") && built.contains("hearth-tests"),
        "{built:?}"
    );
    // The tests of `iam-server` import the changed crate, so they are compiled although they do not run.
    assert!(built.contains("iam-server") && !selection.packages.contains("iam-server"));
    assert!(!built.contains("plasmavmc-agent"), "{built:?}");
}
