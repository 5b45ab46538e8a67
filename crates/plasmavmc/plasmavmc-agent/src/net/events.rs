//! Netlink notifications about changes to the host's routing and firewall.
//!
//! nftables sends a notification for every change to a table, or reports that notifications were lost. The
//! agent can therefore tell that the node's tables are unchanged without listing them, which takes seconds
//! with many ports. The agent recognises its own transactions because they begin by creating and deleting a
//! marker table, which no saved ruleset can contain.
//!
//! The kernel numbers the ruleset's versions; each transaction starts a new *generation*.

use std::io::{self, Read};
use std::sync::{Mutex, MutexGuard, PoisonError};

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::Socket;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use super::netlink::{self, Client};
use super::table;

const ROUTING_GROUPS: [u32; 10] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_TC,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV4_NETCONF,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV6_RULE,
    libc::RTNLGRP_IPV6_NETCONF,
];
const NFNLGRP_NFTABLES: u32 = 7;
const NFT_MSG_NEWCHAIN: u16 = 0x0a03;
const NFT_MSG_NEWGEN: u16 = 0x0a0f;
const NFT_MSG_GETGEN: u16 = 0x0a10;
/// Size of `struct nfgenmsg`, with which the body of every nftables message starts.
const NFGENMSG_BYTES: usize = 4;
/// Every nftables object names its table in this attribute.
const TABLE_ATTRIBUTE: u16 = 1;
const CHAIN_NAME_ATTRIBUTE: u16 = 3;
/// Size limit of the socket's receive buffer. The kernel does not allocate it in advance.
const RECEIVE_BUFFER_BYTES: usize = 32 << 20;
/// Maximum number of datagrams that one call of `drain` reads.
const MAX_READS: usize = 100_000;

/// The low 16 bits of a generation, in network byte order.
type Generation = [u8; 2];

/// The changes to the node's nftables tables that have been observed but not yet handled.
#[derive(Debug, Default)]
struct RulesetChanges {
    /// The agent's transaction whose notifications are being read, identified by its generation. `None`
    /// between transactions, and during another program's transaction.
    agent_transaction: Option<Generation>,
    /// The agent changed the node's firewall.
    changed_by_agent: bool,
    /// Another program changed the node's tables, or may have done so.
    changed_by_other: bool,
    /// The gate's generation in the last tables that the agent has written for it.
    gate_generation: Option<u16>,
}

/// Subscriptions to the kernel's routing and nftables notifications.
#[derive(Debug)]
pub(super) struct Events {
    /// The node's tables are named `BASE` or `BASE.SUFFIX`; this is `BASE`.
    base_table: String,
    routing: AsyncFd<Socket>,
    ruleset: AsyncFd<Socket>,
    changes: Mutex<RulesetChanges>,
    /// Ends [`Self::wait`].
    wake: Notify,
    /// Ends [`Self::written`].
    written: Notify,
}

/// Returns the ruleset generation, which is the `res_id` field of `struct nfgenmsg`.
fn generation(body: &[u8]) -> Option<Generation> {
    body.get(2..)?.first_chunk().copied()
}

/// Asks the kernel for the ruleset's generation. Returns `None` if that fails.
fn current_generation() -> Option<Generation> {
    let mut client = Client::open(libc::NETLINK_NETFILTER).ok()?;
    let mut current = None;
    client
        .request(NFT_MSG_GETGEN, netlink::ACK, &[0; NFGENMSG_BYTES], |body| {
            current = generation(body)
        })
        .ok()?;
    current
}

/// Passes all queued datagrams to `on_datagram`. Returns `false` if some were lost or left unread.
fn drain(mut socket: &Socket, mut on_datagram: impl FnMut(&[u8])) -> bool {
    let mut buffer = vec![0; netlink::BUFFER_BYTES];
    let mut is_complete = true;
    for _ in 0..MAX_READS {
        match socket.read(&mut buffer) {
            Ok(length) => on_datagram(buffer.get(..length).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return is_complete,
            Err(_) => is_complete = false,
        }
    }
    false
}

impl Events {
    pub(super) fn subscribe(node: &str) -> io::Result<Self> {
        let ruleset = netlink::subscribe(libc::NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?;
        // Exceeding the system's limit needs a privilege. Without it, take what the limit allows.
        if setsockopt(ruleset.get_ref(), sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES).is_err() {
            ruleset.get_ref().set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        }
        Ok(Self {
            base_table: table::name_of(node),
            routing: netlink::subscribe(libc::NETLINK_ROUTE, &ROUTING_GROUPS)?,
            ruleset,
            changes: Mutex::default(),
            wake: Notify::new(),
            written: Notify::new(),
        })
    }

    /// Processes the queued notifications, wakes the tasks that wait for a change, and returns the changes to
    /// the node's tables so far.
    fn poll_changes(&self) -> MutexGuard<'_, RulesetChanges> {
        let mut changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        let was_changed_by_agent = changes.changed_by_agent;
        let was_changed_by_other = changes.changed_by_other;
        let is_complete = drain(self.ruleset.get_ref(), |datagram| {
            for (kind, body) in netlink::messages(datagram) {
                self.record_notification(&mut changes, kind, body);
            }
        });
        if !is_complete {
            // Notifications were lost, so assume that the firewall has changed. They were all the agent's own
            // if the loss hit an agent's transaction, and no other transaction has followed.
            let interrupted_transaction = changes.agent_transaction.take();
            let lost_only_own =
                interrupted_transaction.is_some() && interrupted_transaction == current_generation();
            if !lost_only_own {
                changes.changed_by_other = true;
            }
            changes.changed_by_agent = true;
        }
        if changes.changed_by_agent && !was_changed_by_agent {
            self.written.notify_one();
        }
        if changes.changed_by_other && !was_changed_by_other {
            self.wake.notify_one();
        }
        changes
    }

    fn record_notification(&self, changes: &mut RulesetChanges, kind: u16, body: &[u8]) {
        // `NFT_MSG_NEWGEN` is the last message of each transaction.
        if kind == NFT_MSG_NEWGEN {
            changes.agent_transaction = None;
            return;
        }
        let attributes = body.get(NFGENMSG_BYTES..).unwrap_or_default();
        let name = netlink::text(attributes, TABLE_ATTRIBUTE).unwrap_or_default();
        if name == table::MARKER_TABLE {
            changes.agent_transaction = generation(body);
            return;
        }
        let (base, suffix) = name.split_once('.').unwrap_or((name, ""));
        if base != self.base_table {
            return;
        }
        let is_agents_transaction = changes.agent_transaction.is_some();
        if !is_agents_transaction {
            changes.changed_by_other = true;
        } else if suffix != super::gate::TABLE_SUFFIX {
            // The gate, which drops guest traffic while the firewall is outdated, rewrites its own table
            // after every change of the firewall. If that counted as a change too, the rewriting would never
            // end.
            changes.changed_by_agent = true;
        } else if kind == NFT_MSG_NEWCHAIN
            && let Some(chain) = netlink::text(attributes, CHAIN_NAME_ATTRIBUTE)
            && let Some(generation) = super::gate::generation_of_chain(chain)
        {
            changes.gate_generation = Some(generation);
        }
    }

    /// Returns a future that ends when the agent has committed the gate's tables of `generation`, after this call.
    /// The kernel sends notifications only for a transaction that is already in force. The future never ends if
    /// the notification is lost. Cancel-safe.
    pub(super) fn gate_commit(&self, generation: u16) -> impl Future<Output = ()> {
        self.poll_changes().gate_generation = None;
        async move {
            while self.poll_changes().gate_generation != Some(generation) {
                match self.ruleset.readable().await {
                    Ok(mut ready) => ready.clear_ready(),
                    Err(_) => std::future::pending().await,
                }
            }
        }
    }

    /// Whether the agent has changed the node's firewall since the last call.
    pub(super) fn take_written(&self) -> bool {
        std::mem::take(&mut self.poll_changes().changed_by_agent)
    }

    /// Whether another program has changed the node's tables since the last call.
    pub(super) fn take_tampered(&self) -> bool {
        std::mem::take(&mut self.poll_changes().changed_by_other)
    }

    /// Waits until the agent has changed the firewall. [`Self::wait`] must run concurrently, because it reads
    /// the notifications. Cancel-safe.
    pub(super) async fn written(&self) {
        self.written.notified().await;
    }

    /// Ends the current or next [`Self::wait`].
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Waits until the host's network may differ from the desired state. Cancel-safe.
    pub(super) async fn wait(&self) -> io::Result<()> {
        loop {
            tokio::select! {
                () = self.wake.notified() => return Ok(()),
                ready = self.routing.readable() => {
                    ready?.clear_ready();
                    drain(self.routing.get_ref(), |_| {});
                    return Ok(());
                }
                // If another program has changed the tables, `poll_changes` wakes the first branch.
                ready = self.ruleset.readable() => {
                    ready?.clear_ready();
                    drop(self.poll_changes());
                }
            }
        }
    }
}
