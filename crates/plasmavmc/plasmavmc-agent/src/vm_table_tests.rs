//! Tests of `VmTable` without VM tasks: which assignments it accepts, what it journals, and which images and
//! volumes it reports as in use.

use std::fs;
use std::path::Path;

use plasmavmc_client::agent::{Assignment, ImageRef, Power, Volume};

use crate::journal::{ActionRecord, Journal, Progress};
use crate::observations::Observations;
use crate::vm_table::{AssignError, Mailbox, VmTable};
use crate::vm_tests::{id, vm_assignment};

fn open(directory: &Path) -> VmTable {
    let (journal, entries) = Journal::open(directory).unwrap();
    VmTable::new(journal, entries)
}

fn assign(table: &VmTable, assignment: Assignment) -> Result<Option<Mailbox>, AssignError> {
    table.assign(assignment, &Observations::new())
}

fn assignment_at_epoch(epoch: u64) -> Assignment {
    Assignment {
        epoch,
        ..vm_assignment(Power::On)
    }
}

#[test]
fn root_rescue_and_cd_images_are_in_use_until_the_vm_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let table = open(dir.path());
    let image = |sha256: &str| ImageRef {
        sha256: sha256.to_owned(),
        ..ImageRef::default()
    };
    let mut assignment = vm_assignment(Power::Off);
    let spec = assignment.spec.as_mut().unwrap();
    spec.image = Some(image("AA"));
    spec.rescue = Some(image("bb"));
    spec.cdroms.insert(1, image("cc"));
    let epoch = assignment.epoch;
    assign(&table, assignment).unwrap();
    assert_eq!(Vec::from_iter(table.images_in_use()), ["aa", "bb", "cc"]);
    table.save_gone(&id(), epoch).unwrap();
    assert!(table.images_in_use().is_empty());
}

#[test]
fn both_boot_and_data_volumes_count_as_attached() {
    let dir = tempfile::tempdir().unwrap();
    let table = open(dir.path());
    let volume = |volume_id: &str| Volume {
        volume_id: volume_id.to_owned(),
        ..Volume::default()
    };
    let mut assignment = vm_assignment(Power::On);
    let spec = assignment.spec.as_mut().unwrap();
    spec.boot_volume = Some(volume("boot"));
    spec.volumes = vec![volume("data")];
    assign(&table, assignment).unwrap();
    let attached = ["boot", "data", "other"].map(|volume_id| table.commands_for_volume(volume_id).is_some());
    assert_eq!(attached, [true, true, false]);
}

#[test]
fn an_assignment_from_the_journal_is_unconfirmed_until_it_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    assign(&open(dir.path()), assignment_at_epoch(5)).unwrap();

    // After a restart, the VM has no `assigned_ms` until the control plane's next valid assignment.
    let table = open(dir.path());
    assert_eq!(table.recover().len(), 1);
    assert_eq!(table.assigned_ms(&id()), None);
    assign(&table, assignment_at_epoch(4)).unwrap_err();
    assert_eq!(table.assigned_ms(&id()), None);
    assign(&table, assignment_at_epoch(5)).unwrap();
    assert!(table.assigned_ms(&id()).is_some());
}

#[test]
fn an_assignment_that_cannot_be_journaled_has_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    let directory = dir.path().join("journal");
    let table = open(&directory);
    let mailbox = assign(&table, assignment_at_epoch(5)).unwrap().unwrap();
    // Replace the journal's directory with a file, so that every write fails.
    fs::remove_dir_all(&directory).unwrap();
    fs::write(&directory, "not a directory").unwrap();
    for delete in [false, true] {
        let result = assign(
            &table,
            Assignment {
                delete,
                ..assignment_at_epoch(6)
            },
        );
        assert!(matches!(result, Err(AssignError::Journal(_))), "{result:?}");
        assert_eq!(mailbox.desired.borrow().epoch, 5);
        assert_eq!(table.assignments(), [assignment_at_epoch(5)]);
    }
}

#[test]
fn progress_survives_a_new_assignment_but_not_a_removal() {
    let dir = tempfile::tempdir().unwrap();
    let stored_entry = || {
        let (_, mut entries) = Journal::open(dir.path()).unwrap();
        let (_, entry) = entries.remove(0);
        entry
    };
    let table = open(dir.path());
    let progress = Progress {
        resets: 2,
        ..Progress::default()
    };
    assign(&table, assignment_at_epoch(5)).unwrap();
    table.save_progress(&id(), &progress).unwrap();
    assign(&table, assignment_at_epoch(6)).unwrap();
    assert_eq!(stored_entry().progress, progress);

    table.save_gone(&id(), 6).unwrap();
    assert_eq!(
        stored_entry().assignment,
        None,
        "the assignment holds SSH keys and user data, so it must be erased"
    );
    assert!(matches!(
        assign(&table, assignment_at_epoch(6)),
        Err(AssignError::Removed)
    ));
    assign(&table, assignment_at_epoch(7)).unwrap();
    assert_eq!(stored_entry().progress, Progress::default());
}

#[test]
fn a_task_ends_only_if_its_vm_was_not_assigned_again() {
    let dir = tempfile::tempdir().unwrap();
    let table = open(dir.path());
    let mut mailbox = assign(&table, assignment_at_epoch(5)).unwrap().unwrap();
    assign(&table, assignment_at_epoch(6)).unwrap();
    assert!(!table.retire(&id(), &mut mailbox.desired));
    // Once the task has seen the new assignment and removed the VM again, it may end.
    mailbox.desired.mark_unchanged();
    table.save_gone(&id(), 6).unwrap();
    assert!(table.retire(&id(), &mut mailbox.desired));
    assert_eq!(table.assigned_ms(&id()), None);
}

#[tokio::test]
async fn an_interrupted_reset_is_not_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, entries) = Journal::open(dir.path()).unwrap();
    let unfinished_record = ActionRecord {
        id: "begun".to_owned(),
        outcome: None,
    };
    journal.put_action(unfinished_record).unwrap();
    let table = VmTable::new(journal, entries);
    for (action, expected) in [("begun", "was interrupted"), ("new", "not on this node")] {
        let error = table.reset_once(action, "vm-1", 5).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_vm_that_returns_during_its_removal_stays_assigned() {
    let dir = tempfile::tempdir().unwrap();
    let table = open(dir.path());
    let removal = Assignment {
        delete: true,
        ..assignment_at_epoch(5)
    };
    assign(&table, removal).unwrap();
    assign(&table, assignment_at_epoch(7)).unwrap();
    table.save_gone(&id(), 5).unwrap();

    assert_eq!(open(dir.path()).assignments(), [assignment_at_epoch(7)]);
    assign(&table, assignment_at_epoch(7)).unwrap();
}

#[test]
fn a_task_does_not_retire_while_a_repeated_removal_is_journaled() {
    let dir = tempfile::tempdir().unwrap();
    let table = open(dir.path());
    let removal = Assignment {
        delete: true,
        ..assignment_at_epoch(5)
    };
    let mut mailbox = assign(&table, removal.clone()).unwrap().unwrap();
    table.save_gone(&id(), 5).unwrap();
    assign(&table, removal).unwrap();
    assert!(!table.retire(&id(), &mut mailbox.desired));

    table.save_gone(&id(), 5).unwrap();
    assert!(table.retire(&id(), &mut mailbox.desired));
}
