//! Tests of what a host does while its jobs have not run, with control over each job and message.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raft_host::{DefaultFileSystem, Host, Input, Job, JobKind, NodeId, ProposeError, Reply, Role};

use crate::{GROUP, LineMachine, SLOW_COMMAND, config, group_config, peer};

const LEADER: NodeId = 1;
const FOLLOWER: NodeId = 2;

/// Three hosts, of which node 1 leads.
struct Cluster {
    hosts: BTreeMap<NodeId, Host<DefaultFileSystem>>,
    machines: BTreeMap<NodeId, LineMachine>,
    /// The jobs of these nodes and kinds are put into `waiting_jobs` instead of being run.
    stalled_workers: Vec<(NodeId, JobKind)>,
    waiting_jobs: Vec<(NodeId, Job)>,
    /// The nodes that get no messages.
    isolated: Vec<NodeId>,
    _dir: tempfile::TempDir,
}

/// What followed an input.
#[derive(Debug, Default)]
struct Effects {
    replies: Vec<Reply>,
    messages: usize,
}

impl Cluster {
    fn start() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let machines: BTreeMap<_, _> = (1..=3).map(|node| (node, LineMachine::default())).collect();
        let open = |node| {
            let group = group_config(&[1, 2, 3].map(peer), &machines[&node]);
            Host::open(config(node, dir.path()), Arc::new(DefaultFileSystem), vec![group]).unwrap()
        };
        let mut cluster = Cluster {
            hosts: (1..=3).map(|node| (node, open(node))).collect(),
            machines,
            stalled_workers: Vec::new(),
            waiting_jobs: Vec::new(),
            isolated: Vec::new(),
            _dir: dir,
        };
        cluster.run(LEADER, Some(Input::Campaign { group: GROUP }));
        cluster
    }

    /// Runs a round on `node`, and all jobs and rounds that follow from it.
    fn run(&mut self, node: NodeId, input: Option<Input>) -> Effects {
        let mut effects = Effects::default();
        let mut rounds = VecDeque::from([(node, input)]);
        while let Some((node, input)) = rounds.pop_front() {
            let output = self.hosts.get_mut(&node).unwrap().round(input).unwrap();
            effects.replies.extend(output.replies);
            effects.messages += output.messages.len();
            for message in output.messages {
                if !self.isolated.contains(&message.to) {
                    rounds.push_back((message.to, Some(Input::Peer(Box::new(message)))));
                }
            }
            for job in output.jobs {
                if self.stalled_workers.contains(&(node, job.kind())) {
                    self.waiting_jobs.push((node, job));
                } else {
                    job.run();
                    rounds.push_back((node, None));
                }
            }
            if output.is_unfinished {
                rounds.push_back((node, None));
            }
        }
        effects
    }

    fn resume_workers(&mut self) -> Vec<Reply> {
        self.stalled_workers.clear();
        let mut replies = Vec::new();
        for (node, job) in std::mem::take(&mut self.waiting_jobs) {
            job.run();
            replies.extend(self.run(node, None).replies);
        }
        replies
    }

    fn propose(&mut self, node: NodeId, command: &'static [u8]) -> Effects {
        let data = command.into();
        self.run(
            node,
            Some(Input::Propose {
                group: GROUP,
                id: 1,
                data,
            }),
        )
    }

    fn read(&mut self, node: NodeId) -> Effects {
        self.run(node, Some(Input::ReadIndex { group: GROUP, id: 2 }))
    }
}

#[track_caller]
fn assert_applied(replies: &[Reply]) {
    assert!(matches!(replies, [Reply::Proposed(_, Ok(_))]), "{replies:?}");
}

#[track_caller]
fn assert_read(replies: &[Reply]) {
    assert!(matches!(replies, [Reply::Read(_, Ok(_))]), "{replies:?}");
}

#[test]
fn one_stalled_disk_delays_no_write_and_no_read() {
    for stalled in [LEADER, FOLLOWER] {
        let mut cluster = Cluster::start();
        cluster.stalled_workers = vec![(stalled, JobKind::WriteLog)];
        for node in 1..=3 {
            assert_applied(&cluster.propose(node, b"line").replies);
            assert_read(&cluster.read(stalled).replies);
            assert_eq!(cluster.machines[&stalled].lines().len() as u64, node);
        }
    }
}

#[test]
fn a_write_waits_for_the_disks_of_a_majority_but_a_read_does_not() {
    for stalled in [[1, 2], [2, 3]] {
        let mut cluster = Cluster::start();
        cluster.stalled_workers = stalled.map(|node| (node, JobKind::WriteLog)).into();
        assert_eq!(cluster.propose(LEADER, b"line").replies, []);
        for node in 1..=3 {
            assert_read(&cluster.read(node).replies);
            assert!(cluster.machines[&node].lines().is_empty());
        }
        assert_applied(&cluster.resume_workers());
    }
}

#[test]
fn a_leader_whose_disk_hangs_hands_over() {
    for kind in [JobKind::WriteLog, JobKind::Apply] {
        let mut cluster = Cluster::start();
        cluster.stalled_workers = vec![(LEADER, kind)];
        cluster.propose(LEADER, SLOW_COMMAND);
        let mut leader_after = |ticks| {
            for _ in 0..ticks {
                cluster.run(LEADER, Some(Input::Tick));
            }
            cluster.hosts[&3].leader(GROUP).unwrap().leader
        };
        assert_eq!(leader_after(15), Some(LEADER));
        assert_eq!(leader_after(100), Some(FOLLOWER), "{kind:?}");
    }
}

#[test]
fn a_member_counts_as_disconnected_until_its_next_message() {
    let mut cluster = Cluster::start();
    let disconnected = |cluster: &Cluster| -> Vec<NodeId> {
        let progress = cluster.hosts[&LEADER].status(GROUP).unwrap().progress;
        assert!(progress.iter().all(|follower| follower.active));
        let followers = progress.iter().filter(|follower| follower.is_disconnected);
        followers.map(|follower| follower.id).collect()
    };
    cluster.isolated = vec![FOLLOWER];
    cluster.run(LEADER, Some(Input::Unreachable { node: FOLLOWER }));
    cluster.run(LEADER, Some(Input::Tick));
    assert_eq!(disconnected(&cluster), [FOLLOWER]);
    cluster.isolated.clear();
    cluster.run(LEADER, Some(Input::Tick));
    assert_eq!(disconnected(&cluster), [0; 0]);
}

#[test]
fn a_sole_voter_replays_its_last_write_before_any_election() {
    let dir = tempfile::tempdir().unwrap();
    let run = |inputs: Vec<Input>| {
        let machine = LineMachine::default();
        let groups = vec![group_config(&[peer(1)], &machine)];
        let mut host = Host::open(config(1, dir.path()), Arc::new(DefaultFileSystem), groups).unwrap();
        for input in inputs {
            let output = host.round([input]).unwrap();
            crate::settle(&mut host, output);
        }
        machine.lines()
    };
    let proposal = Input::Propose {
        group: GROUP,
        id: 1,
        data: "last".into(),
    };
    assert_eq!(run(vec![Input::Campaign { group: GROUP }, proposal]), ["last"]);
    assert_eq!(run(vec![Input::Tick]), ["last"]);
}

#[test]
fn a_leader_keeps_replicating_while_it_applies_a_slow_entry() {
    let mut cluster = Cluster::start();
    cluster.stalled_workers = vec![(LEADER, JobKind::Apply)];
    assert_eq!(cluster.propose(LEADER, SLOW_COMMAND).replies, []);
    assert_applied(&cluster.propose(FOLLOWER, b"line").replies);
    assert!(cluster.run(LEADER, Some(Input::Tick)).messages > 0, "heartbeats");
    assert_eq!(cluster.read(LEADER).replies, [], "the read must see both entries");

    assert_eq!(cluster.resume_workers().len(), 2);
    assert_eq!(cluster.machines[&LEADER].lines(), ["slow", "line"]);
}

#[test]
fn a_partial_read_waits_only_for_the_commands_that_affect_it() {
    let mut cluster = Cluster::start();
    cluster.stalled_workers = vec![(LEADER, JobKind::Apply)];
    let partial_read = Input::PartialRead {
        group: GROUP,
        id: 2,
        is_affected_by: |command| command == b"relevant",
    };
    cluster.propose(FOLLOWER, SLOW_COMMAND);
    cluster.propose(FOLLOWER, b"line");
    assert_read(&cluster.run(LEADER, Some(partial_read.clone())).replies);

    cluster.propose(FOLLOWER, b"relevant");
    assert_eq!(cluster.run(LEADER, Some(partial_read)).replies, []);
    assert_read(&cluster.resume_workers());
}

#[test]
fn the_log_is_compacted_only_after_its_checkpoint_and_nothing_waits_for_that() {
    let mut cluster = Cluster::start();
    let first_index = |cluster: &Cluster| cluster.hosts[&LEADER].status(GROUP).unwrap().first_index;
    let initial = first_index(&cluster);
    cluster.stalled_workers = vec![(LEADER, JobKind::Compact)];
    for _ in 0..70 {
        assert_applied(&cluster.propose(LEADER, SLOW_COMMAND).replies);
    }
    assert_eq!(first_index(&cluster), initial);
    cluster.resume_workers();
    assert!(first_index(&cluster) > initial);
}

/// Returns a cluster whose follower has received a snapshot of 70 lines, and waits for its worker.
fn cluster_with_stalled_restore() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.isolated = vec![FOLLOWER];
    for _ in 0..70 {
        assert_applied(&cluster.propose(LEADER, b"line").replies);
    }
    cluster.isolated.clear();
    cluster.stalled_workers = vec![(FOLLOWER, JobKind::Restore)];
    cluster.run(LEADER, Some(Input::Tick));
    assert_eq!(cluster.waiting_jobs.len(), 1);
    assert!(cluster.machines[&FOLLOWER].lines().is_empty());
    cluster
}

#[test]
fn a_snapshot_is_restored_on_a_worker_and_reads_wait_for_it() {
    let mut cluster = cluster_with_stalled_restore();

    // The follower starts no election, however long the restore takes.
    assert_applied(&cluster.propose(LEADER, b"later").replies);
    for _ in 0..50 {
        assert_eq!(cluster.run(FOLLOWER, Some(Input::Tick)).messages, 0);
    }
    let observed = cluster.hosts[&FOLLOWER].leader(GROUP).unwrap();
    assert_eq!((observed.role, observed.leader), (Role::Follower, Some(LEADER)));
    assert_eq!(cluster.read(FOLLOWER).replies, []);

    let mut replies = cluster.resume_workers();
    replies.extend(cluster.run(LEADER, Some(Input::Tick)).replies);
    assert_read(&replies);
    assert_eq!(cluster.machines[&FOLLOWER].lines().len(), 71);
}

#[test]
fn a_write_that_the_leader_refuses_during_a_restore_fails_at_once() {
    let mut cluster = cluster_with_stalled_restore();
    // A leader refuses writes while it hands over.
    cluster.isolated = vec![3];
    let transfer = Input::Transfer {
        group: GROUP,
        id: 3,
        to: 3,
    };
    cluster.run(LEADER, Some(transfer));
    let refused = ProposeError::NotLeader { leader: Some(LEADER) };
    assert_eq!(
        cluster.propose(FOLLOWER, b"line").replies,
        [Reply::Proposed(1, Err(refused))]
    );
}

#[test]
fn a_write_that_is_lost_during_a_restore_is_forwarded_again() {
    let mut cluster = cluster_with_stalled_restore();
    cluster.isolated = vec![LEADER];
    assert_eq!(cluster.propose(FOLLOWER, b"lost").replies, []);
    cluster.isolated.clear();
    let mut replies = cluster.resume_workers();
    for _ in 0..10 {
        replies.extend(cluster.run(FOLLOWER, Some(Input::Tick)).replies);
        replies.extend(cluster.run(LEADER, Some(Input::Tick)).replies);
    }
    assert_applied(&replies);
    assert_eq!(cluster.machines[&FOLLOWER].lines().len(), 71);
}

#[test]
fn a_read_takes_two_messages_and_a_write_six() {
    let mut cluster = Cluster::start();
    // The leader's first read finds out who answers first.
    cluster.read(LEADER);
    for node in 1..=3 {
        let read = cluster.read(node);
        assert_read(&read.replies);
        assert_eq!(read.messages, 2);
    }
    // Each follower gets the entry, acknowledges it, and hears that it is committed.
    assert_eq!(cluster.propose(LEADER, b"line").messages, 6);
}

#[test]
fn a_read_asks_the_other_follower_at_the_next_tick() {
    let mut cluster = Cluster::start();
    cluster.read(LEADER);
    cluster.isolated = vec![2, 3];
    assert_eq!(cluster.read(LEADER).replies, []);
    cluster.isolated = vec![2];
    assert_read(&cluster.run(LEADER, Some(Input::Tick)).replies);
    assert_read(&cluster.read(LEADER).replies);
}
