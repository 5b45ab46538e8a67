//! Tests of change-based test selection, run against this repository.
//!
//! A selection consists of CI steps, whole crates, and scenarios (modules of end-to-end tests). The crate
//! `hearth-tests` holds all scenarios, so selecting it means that every scenario runs.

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

/// What a change to `file` selects. Both lists are space-separated names in the form of [`selected_names`].
struct Case {
    file: &'static str,
    /// Some of the names that must be selected.
    selected: &'static str,
    /// Some of the names that must not be selected.
    excluded: &'static str,
}

const CASES: &[Case] = &[
    Case {
        file: "crates/plasmavmc/plasmavmc-backups/src/retention.rs",
        selected: "plasmavmc-server functional::backups functional::restore functional::disasters::lost_cluster part:disasters",
        excluded: "plasmavmc-agent hearth-tests faults::fencing step:sim-fence part:chainfire part:fencing",
    },
    Case {
        file: "crates/chainfire/chainfire-member/src/node.rs",
        selected: "chainfire-server step:sim-chainfire faults::kill_nine part:chainfire-faults part:etcd-suites part:speed",
        excluded: "iam-server flashdns-server step:sim-stores part:aegis",
    },
    Case {
        file: "crates/aegis/iam-app/src/lib.rs",
        selected: "iam-server audit security::sessions part:attacks",
        excluded: "flaredb-server part:flashdns",
    },
    Case {
        file: "crates/base/raft-host/src/host.rs",
        selected: "chainfire-server flaredb-server step:sim step:sim-stores faults::rolling_restart",
        excluded: "hearth-tests plasmavmc-agent",
    },
    Case {
        file: "crates/plasmavmc/plasmavmc-agent/src/storage/replica.rs",
        selected: "plasmavmc-agent faults::storage::replication",
        excluded: "security::isolation plasmavmc-server",
    },
    Case {
        file: "crates/plasmavmc/plasmavmc-agent/src/lib.rs",
        selected: "faults::storage::replication security::isolation",
        excluded: "functional::etcd_tools",
    },
    Case {
        file: "crates/plasmavmc/plasmavmc-hypervisor/tests/support/tiny.rs",
        selected: "plasmavmc-hypervisor plasmavmc-agent plasmavmc-contract",
        excluded: "plasmavmc-guard functional::main_job",
    },
    Case {
        file: "bin/hearth/src/commands/dns/zone.rs",
        selected: "functional::single_service part:portable",
        excluded: "hearth-tests faults::fencing",
    },
    Case {
        file: "bin/hearth/src/main.rs",
        selected: "hearth-tests part:fencing",
        excluded: "iam-server",
    },
    Case {
        file: "crates/base/test-env/src/ports.rs",
        selected: "hearth-tests iam-server",
        excluded: "",
    },
    Case {
        file: "tests/src/platform.rs",
        selected: "hearth-tests",
        excluded: "iam-server",
    },
    Case {
        file: "tests/faults/cut_off.rs",
        selected: "functional::machines",
        excluded: "hearth-tests security::sessions",
    },
    Case {
        file: "tests/faults/soak.txt",
        selected: "faults::soak part:soak-random",
        excluded: "hearth-tests",
    },
    Case {
        file: "tests/compat/scim/check.py",
        selected: "iam-server step:lint",
        excluded: "hearth-tests",
    },
    Case {
        file: "docs/guides/health.md",
        selected: "monitor-core step:console part:lint",
        excluded: "hearth-tests step:lint part:portable part:kvm",
    },
    Case {
        file: "README.md",
        selected: "functional::first_start",
        excluded: "hearth-tests",
    },
    Case {
        file: "console/dist/index.html",
        selected: "step:console functional::console",
        excluded: "hearth-tests",
    },
    Case {
        file: "sdk/go/api/client.go",
        selected: "functional::terraform step:lint",
        excluded: "hearth-tests",
    },
    Case {
        file: "proto/etcd/rpc.proto",
        selected: "proto-codegen",
        excluded: "hearth-tests",
    },
];

#[test]
fn changed_file_selects_the_tests_it_can_affect() {
    let workspace = workspace();
    for Case {
        file,
        selected,
        excluded,
    } in CASES
    {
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
}

#[test]
fn global_or_unknown_file_prevents_a_selection() {
    let workspace = workspace();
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
