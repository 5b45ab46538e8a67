//! Tests of pausing and resetting a fake guest, with the agent restarted at each step.
//!
//! An assignment's `generation` rises with every change, and its `resets` counts the requested resets. To
//! reset a guest in place, the agent journals the reset as pending, pauses the guest, resets it, journals the
//! reset as done, and resumes the guest.

use plasmavmc_client::agent::{Assignment, Power, VmState};

use crate::journal::{Entry, Journal, Progress};
use crate::vm_tests::{AgentFixture, id, vm_assignment};

/// Returns an assignment for an unpaused guest. Its `power_generation` is fixed, so that a later generation
/// is not a new request to power the guest on.
fn unpaused_in(generation: u64) -> Assignment {
    Assignment {
        generation,
        power_generation: 1,
        ..vm_assignment(Power::On)
    }
}

fn paused_in(generation: u64) -> Assignment {
    Assignment {
        paused: true,
        ..unpaused_in(generation)
    }
}

fn with_resets(resets: u64, assignment: Assignment) -> Assignment {
    Assignment { resets, ..assignment }
}

/// Returns the assignment that requests reset `number`. Generation 1 started the guest.
fn requesting_reset(number: u64) -> Assignment {
    with_resets(number, unpaused_in(1 + number))
}

/// Writes the journal entry of an agent that crashed during reset `number`. The agent must be stopped.
fn journal_crash(fixture: &AgentFixture, number: u64, progress: Progress) {
    let entry = Entry {
        // The epoch of `vm_assignment`.
        highest_epoch: 5,
        assignment: Some(requesting_reset(number)),
        progress,
        ..Entry::default()
    };
    let (journal, _) = Journal::open(&fixture.dir.path().join("journal")).unwrap();
    journal.put(&id(), &entry).unwrap();
}

/// How far a reset had come when the agent crashed.
struct CrashPoint {
    journaled: Progress,
    guest_was_paused: bool,
    guest_was_reset: bool,
}

/// Returns the crash points of resets 1 to 4, each one step later than the one before.
fn crash_points() -> [CrashPoint; 4] {
    // A reset in place ignores the pid that is journaled with it.
    let any_pid = 1;
    let pending = |number| Progress {
        resets: number - 1,
        pending_reset: Some((number, any_pid)),
        paused_by_agent: true,
        ..Progress::default()
    };
    let done = |number| Progress {
        resets: number,
        paused_by_agent: true,
        ..Progress::default()
    };
    [
        CrashPoint {
            journaled: pending(1),
            guest_was_paused: false,
            guest_was_reset: false,
        },
        CrashPoint {
            journaled: pending(2),
            guest_was_paused: true,
            guest_was_reset: false,
        },
        CrashPoint {
            journaled: pending(3),
            guest_was_paused: true,
            guest_was_reset: true,
        },
        CrashPoint {
            journaled: done(4),
            guest_was_paused: true,
            guest_was_reset: true,
        },
    ]
}

#[tokio::test]
async fn pause_survives_agent_restarts_until_resumed() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(paused_in(1)).unwrap();
    let paused = fixture.wait_for_state_with(VmState::Running, |o| o.paused).await;
    fixture.restart().await;
    let still_paused = fixture.wait_for_state_with(VmState::Running, |o| o.paused).await;
    assert_eq!(still_paused.pid, paused.pid);
    assert_eq!(still_paused.reason.as_str(), "");

    // The guest is resumed by an agent process other than the one that paused it.
    fixture.stop_agent().await;
    fixture.restart().await;
    fixture.assign(unpaused_in(2)).unwrap();
    let resumed = fixture
        .wait_for_state_with(VmState::Running, |o| !o.paused && o.observed_generation == 2)
        .await;
    assert_eq!(resumed.pid, paused.pid);
    assert_eq!(fixture.host.starts(), 1);

    // A graceful stop resumes a paused guest, which could not react to the power button otherwise.
    fixture.assign(paused_in(3)).unwrap();
    fixture.wait_for_state_with(VmState::Running, |o| o.paused).await;
    let stop = Assignment {
        generation: 4,
        graceful_stop_timeout_s: 3600,
        ..vm_assignment(Power::Off)
    };
    fixture.assign(stop).unwrap();
    fixture.wait_for_state(VmState::Stopped).await;
    fixture.stop_agent().await;
}

#[tokio::test]
async fn externally_paused_guest_is_not_resumed() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(unpaused_in(1)).unwrap();
    fixture.wait_for_state(VmState::Running).await;
    fixture.host.pause_externally(&id());
    let paused_externally = fixture
        .wait_for_state_with(VmState::Running, |o| !o.reason.is_empty())
        .await;
    // `paused` reports only a pause that the assignment asks for.
    assert!(!paused_externally.paused);
    assert_eq!(paused_externally.reason.as_str(), "the guest is paused: paused");
    fixture.restart().await;
    fixture
        .wait_for_state_with(VmState::Running, |o| o.reason == paused_externally.reason)
        .await;
    fixture.stop_agent().await;
}

#[tokio::test]
async fn reset_happens_exactly_once_despite_agent_crash() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(unpaused_in(1)).unwrap();
    let first = fixture.wait_for_state(VmState::Running).await;

    for (number, crash) in (1..).zip(crash_points()) {
        fixture.stop_agent().await;
        journal_crash(&fixture, number, crash.journaled);
        if crash.guest_was_paused {
            fixture.host.pause_externally(&id());
        }
        if crash.guest_was_reset {
            fixture.host.reset_while_paused(&id());
        }

        // The next agent completes the reset in the same process, and resumes the guest.
        fixture.restart().await;
        let observed = fixture
            .wait_for_state_with(VmState::Running, |o| o.resets == number && o.reason.is_empty())
            .await;
        assert_eq!(observed.pid, first.pid);
        assert!(!observed.paused);
        assert_eq!(
            u64::from(fixture.host.resets(&id())),
            number,
            "crash point {number}"
        );

        // Repeating the assignment does not reset the guest again.
        fixture.assign(requesting_reset(number)).unwrap();
        fixture.restart().await;
        fixture
            .wait_for_state_with(VmState::Running, |o| o.resets == number)
            .await;
        assert_eq!(
            u64::from(fixture.host.resets(&id())),
            number,
            "repeated assignment {number}"
        );
    }
    check_reset_of_a_paused_guest(&fixture).await;
    assert_eq!(fixture.host.starts(), 1);
    fixture.stop_agent().await;
}

/// A paused guest is reset and stays paused. Expects that four resets have happened, in generations below 9.
async fn check_reset_of_a_paused_guest(fixture: &AgentFixture) {
    fixture.assign(with_resets(5, paused_in(9))).unwrap();
    fixture
        .wait_for_state_with(VmState::Running, |o| o.paused && o.resets == 5)
        .await;
    assert_eq!(
        fixture.host.resets(&id()),
        4,
        "the guest counts the reset only once it resumes"
    );
    fixture.assign(with_resets(5, unpaused_in(10))).unwrap();
    fixture.wait_for_state_with(VmState::Running, |o| !o.paused).await;
    assert_eq!(fixture.host.resets(&id()), 5);
}

#[tokio::test]
async fn pid_shows_whether_a_process_replacing_reset_completed() {
    let Some(mut fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.host.replace_on_reset(true);
    fixture.assign(unpaused_in(1)).unwrap();
    let mut pid = fixture.wait_for_state(VmState::Running).await.pid;
    // The agent crashes during two resets: before the process is replaced, and then after it. Either way, the
    // guest must be reset exactly once.
    for (number, was_replaced) in [(1, false), (2, true)] {
        fixture.stop_agent().await;
        let progress = Progress {
            resets: number - 1,
            pending_reset: Some((number, pid)),
            ..Progress::default()
        };
        journal_crash(&fixture, number, progress);
        if was_replaced {
            fixture.host.replace_process(&id());
        }
        fixture.restart().await;
        let observed = fixture
            .wait_for_state_with(VmState::Running, |o| o.resets == number)
            .await;
        assert_ne!(observed.pid, pid);
        assert_eq!(
            u64::from(fixture.host.resets(&id())),
            number,
            "done: {was_replaced}"
        );
        pid = observed.pid;
    }
    fixture.stop_agent().await;
}

#[tokio::test]
async fn pause_and_reset_do_not_start_a_guest_that_powered_itself_off() {
    let Some(fixture) = AgentFixture::new().await else {
        return;
    };
    fixture.assign(unpaused_in(1)).unwrap();
    fixture.wait_for_state(VmState::Running).await;
    fixture.host.power_off(&id());
    fixture.wait_for_state(VmState::Stopped).await;

    // The reset is acknowledged, but neither it nor the pause does anything.
    fixture.assign(with_resets(1, paused_in(2))).unwrap();
    let stopped = fixture
        .wait_for_state_with(VmState::Stopped, |o| o.observed_generation == 2)
        .await;
    assert_eq!(stopped.resets, 1, "resetting a stopped guest has no effect");
    assert!(!stopped.paused, "resetting a stopped guest has no effect");
    assert_eq!(fixture.host.starts(), 1);

    // Only a new power request starts the guest, and the earlier reset is not applied then.
    let start = Assignment {
        power_generation: 3,
        ..with_resets(1, unpaused_in(3))
    };
    fixture.assign(start).unwrap();
    fixture
        .wait_for_state_with(VmState::Running, |o| o.observed_generation == 3)
        .await;
    assert_eq!(fixture.host.starts(), 2);
    assert_eq!(fixture.host.resets(&id()), 0);
    fixture.stop_agent().await;
}
