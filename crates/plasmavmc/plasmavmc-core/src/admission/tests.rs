//! Safety properties of the admission table, and a check that the guide shows the same table.

use super::Activity::*;
use super::{Activity, Verdict, admit, admit_behind};

fn all_activities() -> impl Iterator<Item = Activity> {
    Activity::REQUESTS
        .into_iter()
        .chain([Provision, Hold, Stalled, FailingCopy])
}

#[test]
fn disks_in_use_cannot_be_deleted_replaced_or_moved() {
    for current in [Snapshot, Rollback, Clone, Export, Import, Restore, Copy] {
        for requested in [Delete, Rollback, Import, Restore, Migrate, Move, Detach, Resize] {
            assert!(
                admit(current, requested) >= Verdict::Queue,
                "{requested:?} during {current:?}"
            );
        }
    }
}

#[test]
fn nothing_reads_disks_that_are_being_replaced() {
    for current in [Rollback, Import, Restore, Provision] {
        for requested in [Snapshot, Clone, Export, Copy, Migrate, Move] {
            assert!(
                admit(current, requested) >= Verdict::Queue,
                "{requested:?} during {current:?}"
            );
        }
    }
}

#[test]
fn a_guest_can_always_be_stopped_and_a_stuck_vm_deleted() {
    // `Delete` and `Restore` stop the guest themselves.
    for current in all_activities().filter(|current| !matches!(current, Delete | Restore)) {
        assert!(admit(current, Stop) < Verdict::Queue, "{current:?}");
    }
    for current in [Start, Stop, Migrate, Move, Provision, Hold, Stalled] {
        assert!(admit(current, Delete) < Verdict::Queue, "{current:?}");
    }
}

#[test]
fn volume_activities_delay_only_requests_that_use_disks() {
    for requested in all_activities().filter(|requested| !requested.uses_disks()) {
        for current in [Resize, Attach, Detach, Copy, FailingCopy, DeleteVolume] {
            assert_eq!(
                admit(current, requested),
                Verdict::Run,
                "{requested:?} during {current:?}"
            );
        }
    }
}

#[test]
fn the_table_in_the_guide_is_up_to_date() {
    let name = |activity| serde_json::json!(activity).as_str().unwrap().replace('_', " ");
    let mut table =
        "| during | these supersede it | these are queued | these are refused |\n|---|---|---|---|\n"
            .to_owned();
    for current in all_activities() {
        let cells = [Verdict::Supersede, Verdict::Queue, Verdict::Refuse].map(|verdict| {
            let requests = Activity::REQUESTS
                .into_iter()
                .filter(|requested| admit(current, *requested) == verdict);
            requests.map(name).collect::<Vec<_>>().join(", ")
        });
        table += &format!("| **{}** | {} |\n", name(current), cells.join(" | "));
    }
    for queued in Activity::REQUESTS {
        let skips_queue = |requested: &Activity| admit_behind(queued, *requested) < Verdict::Queue;
        let exceptions = Vec::from_iter(Activity::REQUESTS.into_iter().filter(skips_queue).map(name));
        if exceptions != ["stop"] {
            let except = if exceptions.is_empty() {
                String::new()
            } else {
                format!(" except {}", exceptions.join(", "))
            };
            table += &format!(
                "| **a queued {}** |  | all{except} | as in its row |\n",
                name(queued)
            );
        }
    }
    table += "| **any other queued request** |  | all except stop | as in its row, but never stop |\n";
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../docs/guides/vm-operations.md"
    );
    let guide = std::fs::read_to_string(path).unwrap();
    let (before, rest) = guide.split_once("| during |").unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap();
    expect_test::expect_file![path].assert_eq(&format!("{before}{table}\n{after}"));
}
