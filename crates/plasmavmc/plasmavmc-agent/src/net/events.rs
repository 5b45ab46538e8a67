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
const NFT_MSG_NEWGEN: u16 = 0x0a0f;
const NFT_MSG_GETGEN: u16 = 0x0a10;
/// Size of `struct nfgenmsg`, with which the body of every nftables message starts.
const NFGENMSG_BYTES: usize = 4;
/// Every nftables object names its table in this attribute.
const TABLE_ATTRIBUTE: u16 = 1;
/// Size limit of the socket's receive buffer. The kernel does not allocate it in advance.
const RECEIVE_BUFFER_BYTES: usize = 32 << 20;
/// Maximum number of datagrams that one call of `drain` reads.
const MAX_READS: usize = 100_000;

/// The changes to the node's nftables tables that have been observed but not yet handled.
#[derive(Debug, Default)]
struct RulesetChanges {
    /// The generation of the transaction whose notifications are being read. `None` between transactions, and
    /// if the transaction is not an agent's.
    own_generation: Option<[u8; 2]>,
    /// The agent changed the node's firewall.
    is_written: bool,
    /// Another program changed the node's tables, or may have done so.
    is_tampered: bool,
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
fn generation(body: &[u8]) -> Option<[u8; 2]> {
    body.get(2..)?.first_chunk().copied()
}

fn current_generation() -> Option<[u8; 2]> {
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

    /// Processes the queued notifications and returns the changes to the node's tables so far.
    fn poll_changes(&self) -> MutexGuard<'_, RulesetChanges> {
        let mut changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        let was_written = changes.is_written;
        let was_tampered = changes.is_tampered;
        let is_complete = drain(self.ruleset.get_ref(), |datagram| {
            for (kind, body) in netlink::messages(datagram) {
                self.record_notification(&mut changes, kind, body);
            }
        });
        if !is_complete {
            // The loss is harmless only if it hit an agent's transaction, and no other transaction has
            // followed: the lost notifications were then all the agent's own.
            let own_generation = changes.own_generation.take();
            let is_harmless = own_generation.is_some() && own_generation == current_generation();
            changes.is_tampered |= !is_harmless;
            changes.is_written = true;
        }
        if changes.is_written && !was_written {
            self.written.notify_one();
        }
        if changes.is_tampered && !was_tampered {
            self.wake.notify_one();
        }
        changes
    }

    fn record_notification(&self, changes: &mut RulesetChanges, kind: u16, body: &[u8]) {
        // `NFT_MSG_NEWGEN` is the last message of each transaction.
        if kind == NFT_MSG_NEWGEN {
            changes.own_generation = None;
            return;
        }
        let name = body
            .get(NFGENMSG_BYTES..)
            .and_then(|attributes| netlink::text(attributes, TABLE_ATTRIBUTE))
            .unwrap_or_default();
        if name == table::MARKER_TABLE {
            changes.own_generation = generation(body);
            return;
        }
        let (base, suffix) = name.split_once('.').unwrap_or((name, ""));
        if base != self.base_table {
            return;
        }
        let is_agents_transaction = changes.own_generation.is_some();
        if !is_agents_transaction {
            changes.is_tampered = true;
        } else if suffix != super::gate::TABLE_SUFFIX {
            // The `gate` module rewrites its table after every change of the firewall. If that counted as a
            // change too, the rewriting would never end.
            changes.is_written = true;
        }
    }

    /// Whether the agent has changed the node's firewall since the last call.
    pub(super) fn take_written(&self) -> bool {
        std::mem::take(&mut self.poll_changes().is_written)
    }

    /// Whether another program has changed the node's tables since the last call.
    pub(super) fn take_tampered(&self) -> bool {
        std::mem::take(&mut self.poll_changes().is_tampered)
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
