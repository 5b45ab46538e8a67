//! Tests the removal of one of four voters, with control over the delivery of each message.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use raft_host::wire::{Body, PeerMessage};
use raft_host::{ConfChange, DefaultFileSystem, GroupConfig, Host, Input, NodeId, Reply};

use super::GROUP;
use crate::{LineMachine, config, peer, settle};

#[derive(Default)]
struct Cluster {
    hosts: BTreeMap<NodeId, Host<DefaultFileSystem>>,
    replies: Vec<Reply>,
    /// Messages that `deliver` withheld from delivery.
    withheld: Vec<PeerMessage>,
}

fn withhold_nothing(_: &PeerMessage) -> bool {
    false
}

impl Cluster {
    fn start(&mut self, node: NodeId, dir: &Path) {
        let group = GroupConfig {
            id: GROUP,
            initial: (1..=4).map(peer).collect(),
            machine: Box::new(LineMachine::default()),
        };
        let host = Host::open(config(node, dir), Arc::new(DefaultFileSystem), vec![group]);
        self.hosts.insert(node, host.unwrap());
    }

    /// Gives `input` to `node` and delivers messages until none is in flight. Messages that match
    /// `should_withhold` are put into `withheld` instead.
    fn deliver(&mut self, node: NodeId, input: Input, should_withhold: impl Fn(&PeerMessage) -> bool) {
        let mut inputs = VecDeque::from([(node, input)]);
        while let Some((node, input)) = inputs.pop_front() {
            let Some(host) = self.hosts.get_mut(&node) else {
                continue;
            };
            let output = host.round([input]).unwrap();
            let output = settle(host, output);
            self.replies.extend(output.replies);
            for message in output.messages {
                if should_withhold(&message) {
                    self.withheld.push(message);
                } else {
                    inputs.push_back((message.to, Input::Peer(Box::new(message))));
                }
            }
        }
    }

    fn voters(&self, node: NodeId) -> Vec<NodeId> {
        self.hosts[&node].membership(GROUP).unwrap().voters().collect()
    }

    /// Returns a cluster in which node 1 has committed the removal of node 4. Nodes 2 and 3 have the entry
    /// but do not know that it is committed.
    fn during_removal(dir: &Path) -> Cluster {
        let mut cluster = Cluster::default();
        (1..=4).for_each(|node| cluster.start(node, dir));
        cluster.deliver(1, Input::Campaign { group: GROUP }, withhold_nothing);
        let removal_index = cluster.hosts[&1].status(GROUP).unwrap().last_index + 1;
        let removal = Input::ConfChange {
            group: GROUP,
            id: 1,
            change: ConfChange::Remove(4),
        };
        let tells_2_or_3_of_commit = |message: &PeerMessage| {
            let announces_commit =
                matches!(&message.body, Some(Body::Raft(raft)) if raft.commit >= removal_index);
            announces_commit && [2, 3].contains(&message.to)
        };
        cluster.deliver(1, removal, tells_2_or_3_of_commit);
        assert_eq!(cluster.hosts[&1].status(GROUP).unwrap().commit, removal_index);
        cluster
    }
}

#[test]
fn an_acknowledged_removal_survives_the_loss_of_the_leader_and_the_removed_voter() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::during_removal(dir.path());
    // No other remaining voter knows of the commit yet. Until one does, the leader neither applies nor
    // acknowledges the removal.
    assert_eq!(cluster.replies, []);
    assert_eq!(cluster.voters(1), [1, 2, 3, 4]);

    // Once node 2 knows, the removal is acknowledged. Node 3 still hears nothing.
    let withheld = std::mem::take(&mut cluster.withheld);
    let is_for_node_3 = |message: &PeerMessage| message.to == 3;
    for message in withheld.into_iter().filter(|message| message.to == 2) {
        cluster.deliver(2, Input::Peer(Box::new(message)), is_for_node_3);
    }
    assert!(matches!(cluster.replies[..], [Reply::ConfChanged(1, Ok(_))]));
    assert_eq!(cluster.voters(3), [1, 2, 3, 4]);

    // Nodes 1 and 4 fail. The other two must still be able to elect a leader.
    cluster.hosts.retain(|node, _| [2, 3].contains(node));
    for _ in 0..100 {
        cluster.deliver(2, Input::Tick, withhold_nothing);
        cluster.deliver(3, Input::Tick, withhold_nothing);
    }
    let leader = cluster.hosts[&3].leader(GROUP).unwrap().leader;
    assert!(matches!(leader, Some(2 | 3)), "{leader:?}");
    assert_eq!(cluster.voters(3), [1, 2, 3]);
}

#[test]
fn a_leader_that_restarts_remembers_a_removal_that_only_the_removed_voter_knows() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::during_removal(dir.path());
    assert_eq!(cluster.voters(4), [1, 2, 3]);

    // All nodes stop, and only node 1 returns. It must learn of the commit from its own log.
    cluster.hosts.clear();
    cluster.start(1, dir.path());
    cluster.deliver(1, Input::Tick, withhold_nothing);
    assert_eq!(cluster.voters(1), [1, 2, 3]);
}
