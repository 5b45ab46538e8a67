//! Tests of two hosts that are connected over loopback.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use hearth_service::client::{ChannelOptions, ConnectError, Security, connect_raw};
use hearth_service::raw::RawStream;
use prost::Message;
use raft_host::net::{self, AdmittedPeer, PeerLink};
use raft_host::{DefaultFileSystem, HostHandle, NodeId, PeerMessage, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::Status;

use crate::{GROUP, LineMachine, config, group_config, peer, propose, wait_until};

const REFUSAL: &str = "not now";
const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// How both nodes treat connections, and what they have seen.
#[derive(Default)]
struct Network {
    /// Node 1's greeting names another node.
    is_impostor: AtomicBool,
    is_refusing: AtomicBool,
    /// Listeners answer as an HTTP server does.
    is_previous_release: AtomicBool,
    grpc_messages: AtomicUsize,
    received_bytes: AtomicUsize,
    failures: Mutex<Vec<String>>,
}

struct Outbox(mpsc::Sender<PeerMessage>);

impl Transport for Outbox {
    fn send(&mut self, message: PeerMessage) {
        let _ = self.0.try_send(message);
    }

    fn peer_changed(&mut self, _node: NodeId, _address: Option<&str>) {}
}

struct Link {
    sender: u8,
    address: SocketAddr,
    receiver: HostHandle,
    network: Arc<Network>,
}

impl PeerLink for Link {
    async fn connect(&self) -> Result<RawStream, ConnectError> {
        connect_raw(
            &self.address.to_string(),
            Security::Plaintext,
            &ChannelOptions::default(),
        )
        .await
    }

    fn greeting(&self) -> Vec<u8> {
        let is_impostor = self.network.is_impostor.load(Ordering::SeqCst);
        vec![if is_impostor { 9 } else { self.sender }]
    }

    async fn stream_over_grpc(&self, mut batches: mpsc::Receiver<Vec<Bytes>>) -> Status {
        while let Some(batch) = batches.recv().await
            && self.network.is_previous_release.load(Ordering::SeqCst)
        {
            for message in batch {
                self.network.grpc_messages.fetch_add(1, Ordering::SeqCst);
                self.receiver.step(PeerMessage::decode(message).unwrap());
            }
        }
        Status::unavailable("the peer has restarted")
    }

    fn report_failure(&self, error: &Status, _is_new: bool) {
        self.network
            .failures
            .lock()
            .unwrap()
            .push(error.message().to_owned());
    }
}

async fn listen(listener: TcpListener, host: HostHandle, network: Arc<Network>) {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        if network.is_previous_release.load(Ordering::SeqCst) {
            assert!(stream.read(&mut [0; 64]).await.unwrap() > 0);
            stream
                .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                .await
                .unwrap();
            continue;
        }
        let network = network.clone();
        let admit = |greeting: Bytes| {
            if network.is_refusing.load(Ordering::SeqCst) {
                return Err(REFUSAL.to_owned());
            }
            Ok(AdmittedPeer {
                id: greeting[0].into(),
                max_message_bytes: MAX_MESSAGE_BYTES,
                monitor: Box::new(move |bytes| {
                    network.received_bytes.fetch_add(bytes, Ordering::SeqCst);
                    !network.is_refusing.load(Ordering::SeqCst)
                }),
            })
        };
        net::receive(&host, RawStream::Plain(stream), admit).await;
    }
}

struct Pair {
    hosts: Vec<HostHandle>,
    machines: [LineMachine; 2],
    network: Arc<Network>,
    _tasks: JoinSet<()>,
    _dir: tempfile::TempDir,
}

impl Pair {
    async fn start(network: Network) -> Pair {
        let dir = tempfile::tempdir().unwrap();
        let network = Arc::new(network);
        let machines = [LineMachine::default(), LineMachine::default()];
        let mut hosts = Vec::new();
        let mut queues = Vec::new();
        for (node, machine) in (1..).zip(&machines) {
            let (sender, queue) = mpsc::channel(1024);
            let groups = vec![group_config(&[1, 2].map(peer), machine)];
            let host = raft_host::start(
                config(node, dir.path()),
                Arc::new(DefaultFileSystem),
                Outbox(sender),
                groups,
            );
            hosts.push(host.unwrap());
            queues.push(queue);
        }
        let mut tasks = JoinSet::new();
        for (index, queue) in (0_u8..).zip(queues) {
            let receiver = hosts[usize::from(1 - index)].clone();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let link = Link {
                sender: index + 1,
                address: listener.local_addr().unwrap(),
                receiver: receiver.clone(),
                network: network.clone(),
            };
            tasks.spawn(listen(listener, receiver, network.clone()));
            tasks.spawn(net::deliver(link, queue, hosts[usize::from(index)].clone()));
        }
        Pair {
            hosts,
            machines,
            network,
            _tasks: tasks,
            _dir: dir,
        }
    }

    /// Proposes `line` on each host, and checks that the other has it.
    async fn replicate(&self, line: &str) {
        for (proposer, reader) in [(0, 1), (1, 0)] {
            propose(&self.hosts[proposer], line.to_owned()).await;
            self.hosts[reader].read_index(GROUP).await.unwrap();
            assert!(
                self.machines[reader]
                    .lines()
                    .last()
                    .is_some_and(|last| last == line)
            );
        }
    }

    async fn wait_for_failure(&self, text: &str) {
        let has_failed = async || {
            self.network
                .failures
                .lock()
                .unwrap()
                .iter()
                .any(|failure| failure.contains(text))
        };
        wait_until(text, has_failed).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_any_size_arrive_and_a_refused_sender_learns_why() {
    let pair = Pair::start(Network::default()).await;
    pair.replicate("small").await;
    pair.replicate(&"large".repeat(400_000)).await;
    assert_eq!(pair.network.grpc_messages.load(Ordering::SeqCst), 0);

    pair.network.is_refusing.store(true, Ordering::SeqCst);
    pair.wait_for_failure(REFUSAL).await;
    pair.network.is_refusing.store(false, Ordering::SeqCst);
    pair.replicate("after reconnecting").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_carries_only_the_messages_of_the_admitted_node() {
    let pair = Pair::start(Network {
        is_impostor: true.into(),
        ..Network::default()
    })
    .await;
    pair.wait_for_failure("closed").await;
    assert!(pair.network.received_bytes.load(Ordering::SeqCst) > 0);
    for host in &pair.hosts {
        assert_eq!(crate::known_leader(host), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_gets_grpc_until_it_is_upgraded() {
    let pair = Pair::start(Network {
        is_previous_release: true.into(),
        ..Network::default()
    })
    .await;
    pair.replicate("before the upgrade").await;
    assert_eq!(pair.network.received_bytes.load(Ordering::SeqCst), 0);

    pair.network.is_previous_release.store(false, Ordering::SeqCst);
    pair.replicate("after the upgrade").await;
    assert!(pair.network.received_bytes.load(Ordering::SeqCst) > 0);
}
