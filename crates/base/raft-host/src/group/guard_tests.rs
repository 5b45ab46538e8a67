//! Tests of a group's safety checks. They set the Raft state directly instead of running elections.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use raft_engine::env::DefaultFileSystem;

use super::{Group, ReplayMode};
use crate::log::Log;
use crate::wire::Refuse;
use crate::{
    Committed, ConfChange, ConfChangeError, GroupConfig, HostConfig, LogConfig, MachineError, Output, Peer,
    Reply, SnapshotSink, SnapshotSource, StateMachine,
};

/// The number that identifies this start of the process. Every restart has a different one.
const INCARNATION: u64 = 5;
const REQUEST: u64 = 7;
const LEASE_TICKS: u64 = 3;
const TICK: Duration = Duration::from_secs(1);
/// The clock reading from which every lease in these tests runs.
const START: Duration = Duration::from_secs(1);

struct StubMachine;

impl StateMachine for StubMachine {
    fn applied_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        Err("unused".into())
    }

    fn set_log_sync(&mut self, _: crate::LogSync) {}

    fn checkpoint(&mut self) -> crate::Checkpoint {
        Box::new(|| Ok(0))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        Err("unused".into())
    }

    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Err("unused".into())
    }

    fn restore(&mut self, _: u64, _: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
        Err("unused".into())
    }
}

fn peer(id: u64) -> Peer {
    Peer {
        id,
        address: format!("n{id}"),
    }
}

/// Node 1 of the voters 1, 2 and 3.
struct Fixture {
    log: Log<DefaultFileSystem>,
    config: HostConfig,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let config = HostConfig {
            node: 1,
            incarnation: INCARNATION,
            tick: TICK,
            lease_ticks: LEASE_TICKS,
            log: LogConfig {
                prefill_bytes: 0,
                ..LogConfig::default()
            },
            ..HostConfig::default()
        };
        let log = Log::open(dir.path(), &config.log, Arc::new(DefaultFileSystem)).unwrap();
        Fixture {
            log,
            config,
            _dir: dir,
        }
    }

    fn follower(&mut self) -> Group<DefaultFileSystem> {
        let group = GroupConfig {
            id: 1,
            initial: vec![peer(1), peer(2), peer(3)],
            machine: Box::new(StubMachine),
        };
        Group::open(&self.config, &mut self.log, group, ReplayMode::Committed).unwrap()
    }

    fn leader(&mut self) -> Group<DefaultFileSystem> {
        let mut group = self.follower();
        group.node.raft.become_candidate();
        group.node.raft.become_leader();
        group
    }
}

#[test]
fn a_lease_expires_on_time_and_needs_a_clock() {
    let mut fixture = Fixture::new();
    let mut group = fixture.leader();
    assert!(
        !group.holds_lease(Some(START)),
        "no majority has confirmed the leader"
    );
    group.renew_lease(START);
    let end = START + TICK * u32::try_from(LEASE_TICKS).unwrap();
    assert!(group.holds_lease(Some(end - Duration::from_nanos(1))));
    assert!(!group.holds_lease(Some(end)));
    let no_clock_reading = None;
    assert!(!group.holds_lease(no_clock_reading));
    group.end_lease();
    assert!(!group.holds_lease(Some(START)));
}

#[test]
fn a_lease_belongs_to_the_leader_of_one_term() {
    let mut fixture = Fixture::new();
    let mut group = fixture.leader();
    group.renew_lease(START);
    assert!(group.holds_lease(Some(START)));
    group.node.raft.term += 1;
    assert!(!group.holds_lease(Some(START)), "the lease is of an earlier term");

    group.node.raft.state = StateRole::Follower;
    group.renew_lease(START);
    group.node.raft.state = StateRole::Leader;
    assert!(!group.holds_lease(Some(START)), "a follower gets no lease");

    group.renew_lease(START);
    assert!(group.holds_lease(Some(START)));
    group.node.raft.state = StateRole::Follower;
    assert!(!group.holds_lease(Some(START)), "the leader has stepped down");
}

#[test]
fn a_leadership_transfer_disables_leases_for_the_term() {
    let mut fixture = Fixture::new();
    let mut group = fixture.leader();
    group.renew_lease(START);

    // A transfer to node 2 starts, and is then abandoned.
    group.node.raft.lead_transferee = Some(2);
    assert!(!group.holds_lease(Some(START)));
    group.node.raft.lead_transferee = None;
    group.renew_lease(START);
    assert!(
        !group.holds_lease(Some(START)),
        "the transfer message may still arrive"
    );

    // Leases work again in the next term.
    group.node.raft.term += 1;
    group.renew_lease(START);
    assert!(group.holds_lease(Some(START)));
}

#[test]
fn a_restarted_member_ignores_elections_for_one_timeout() {
    let mut fixture = Fixture::new();
    // The last argument of `must_ignore_vote_request` is the number of ticks since the start.
    let timeout = fixture.config.election_ticks as u64;
    let fresh = fixture.follower();
    // The first call created the group in the log, so opening it again counts as a restart.
    let restarted = fixture.follower();
    for kind in [MessageType::MsgRequestVote, MessageType::MsgRequestPreVote] {
        let mut message = Message::default();
        message.set_msg_type(kind);
        assert!(!fresh.must_ignore_vote_request(&message, timeout));
        assert!(restarted.must_ignore_vote_request(&message, timeout));
        assert!(!restarted.must_ignore_vote_request(&message, timeout + 1));
        // A vote request with any context belongs to a leadership transfer, and is not ignored.
        message.context = b"handover".to_vec().into();
        assert!(!restarted.must_ignore_vote_request(&message, timeout));
    }
    let mut append = Message::default();
    append.set_msg_type(MessageType::MsgAppend);
    assert!(!restarted.must_ignore_vote_request(&append, timeout));
}

#[test]
fn a_refusal_for_an_earlier_incarnation_fails_no_proposal() {
    let mut fixture = Fixture::new();
    let mut group = fixture.follower();
    let term = 1;
    let deadline = 100;
    let seq = group.proposals.add(REQUEST, term, deadline);
    // Sequence numbers restart with the process, so a refusal from before a restart can have the same one.
    let refuse = |incarnation| Refuse {
        incarnation,
        seq,
        busy: false,
    };
    let mut out = Output::default();
    group.handle_refusal(&refuse(INCARNATION - 1), &mut out);
    assert!(out.replies.is_empty());
    group.handle_refusal(&refuse(INCARNATION), &mut out);
    assert!(matches!(out.replies[..], [Reply::Proposed(REQUEST, Err(_))]));
}

/// Requests `change`. Returns the error with which it is refused, or `None` if it is proposed.
fn conf_change_error(group: &mut Group<DefaultFileSystem>, change: &ConfChange) -> Option<ConfChangeError> {
    let mut out = Output::default();
    let now = 0;
    let request_id = 1;
    group.conf_change(request_id, change, now, &mut out);
    match out.replies.pop() {
        Some(Reply::ConfChanged(_, outcome)) => outcome.err(),
        _ => None,
    }
}

#[test]
fn only_one_valid_membership_change_at_a_time_is_proposed() {
    let mut fixture = Fixture::new();
    let valid = ConfChange::AddLearner(peer(4));
    let on_follower = conf_change_error(&mut fixture.follower(), &valid);
    assert!(matches!(on_follower, Some(ConfChangeError::NotLeader { .. })));

    let mut group = fixture.leader();
    // A new leader assumes that its log may hold an unapplied change. Rule that out.
    group.node.raft.pending_conf_index = 0;
    for change in [
        // Id 0 is not allowed.
        ConfChange::AddVoter(peer(0)),
        // Node 2 already is a voter.
        ConfChange::AddVoter(peer(2)),
        ConfChange::AddLearner(peer(2)),
        // Node 4 is not a member.
        ConfChange::Update(peer(4)),
        // Neither node is a learner.
        ConfChange::Promote(2),
        ConfChange::Promote(4),
        // Node 4 is not a member.
        ConfChange::Remove(4),
        // A joint change must not be empty, nested or partly invalid.
        ConfChange::Joint(Vec::new()),
        ConfChange::Joint(vec![ConfChange::Joint(vec![valid.clone()])]),
        ConfChange::Joint(vec![valid.clone(), ConfChange::Remove(5)]),
    ] {
        let refusal = conf_change_error(&mut group, &change);
        assert!(
            matches!(refusal, Some(ConfChangeError::Invalid(_))),
            "{change:?}: {refusal:?}"
        );
    }

    // Node 1 is the leader itself.
    assert_eq!(
        conf_change_error(&mut group, &ConfChange::Remove(1)),
        Some(ConfChangeError::IsLeader)
    );

    // The valid change is proposed, and blocks the next one because it is not applied yet.
    assert_eq!(conf_change_error(&mut group, &valid), None);
    assert_eq!(
        conf_change_error(&mut group, &ConfChange::Remove(2)),
        Some(ConfChangeError::Pending)
    );
}
