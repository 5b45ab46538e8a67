//! Safety properties of the admission table, and a check that the guide shows the same table.
//!
//! Verdicts are ordered by strictness. `>= Verdict::Queue` means that the request waits or is refused, and
//! `< Verdict::Queue` means that it runs now.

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
    for current in [Rollback, Import, Restore, Sync, Provision] {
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
    for current in [Start, Stop, Migrate, Move, Sync, Provision, Hold, Stalled] {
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

/// Returns the activity's name in the guide, such as `delete snapshot`.
fn guide_name(activity: Activity) -> String {
    serde_json::json!(activity).as_str().unwrap().replace('_', " ")
}

/// Returns the names of the requests that satisfy `predicate`, separated by commas.
fn list_requests(predicate: impl Fn(Activity) -> bool) -> String {
    let names: Vec<String> = Activity::REQUESTS
        .into_iter()
        .filter(|requested| predicate(*requested))
        .map(guide_name)
        .collect();
    names.join(", ")
}

/// Renders the admission table in Markdown.
fn render_table() -> String {
    let mut table =
        "| during | these supersede it | these are queued | these are refused |\n|---|---|---|---|\n"
            .to_owned();

    // One row for each activity in progress.
    for current in all_activities() {
        let cells = [Verdict::Supersede, Verdict::Queue, Verdict::Refuse]
            .map(|verdict| list_requests(|requested| admit(current, requested) == verdict));
        table += &format!("| **{}** | {} |\n", guide_name(current), cells.join(" | "));
    }

    // Most queued requests can be overtaken only by a stop, and share the last row. The others get a row
    // each.
    for queued in Activity::REQUESTS {
        let overtaking = list_requests(|requested| admit_behind(queued, requested) < Verdict::Queue);
        let except = match overtaking.as_str() {
            "stop" => continue,
            "" => String::new(),
            names => format!(" except {names}"),
        };
        table += &format!(
            "| **a queued {}** |  | all{except} | as in its row |\n",
            guide_name(queued)
        );
    }
    table += "| **any other queued request** |  | all except stop | as in its row, but never stop |\n";
    table
}

#[test]
fn the_table_in_the_guide_is_up_to_date() {
    let table = render_table();
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../docs/guides/vm-operations.md"
    );
    // The guide's table reaches from its header to the next blank line. Replacing it must change nothing.
    let guide = std::fs::read_to_string(path).unwrap();
    let (before, rest) = guide.split_once("| during |").unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap();
    expect_test::expect_file![path].assert_eq(&format!("{before}{table}\n{after}"));
}
