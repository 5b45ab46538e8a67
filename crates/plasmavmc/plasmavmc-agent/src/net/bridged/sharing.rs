//! Lets the agents on one host share the bridge of an uplink, which is a host interface that an agent has
//! moved into a bridge.
//!
//! The agents have no directory in common, so the shared state is in the kernel: a file lock on the network
//! namespace, and the list of the bridge's users in its interface alias.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::process::Stdio;
use std::time::Duration;

use tokio::time::Instant;

use crate::net::error::NetError;
use crate::net::ip;

/// Long enough for several agents in a row to roll back.
const LOCK_TIMEOUT: Duration = Duration::from_secs(180);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
const ALIAS_PREFIX: &str = "Hearth uplink ";

/// A lock on the host's uplinks. Changing an uplink requires the exclusive lock.
#[derive(Debug)]
pub(in crate::net) struct Lock(File);

fn lock_error(source: std::io::Error) -> NetError {
    NetError::Io {
        action: "lock the machine's uplinks",
        source,
    }
}

impl Lock {
    /// Takes a shared lock, which prevents changes to the uplinks. Returns `None` while an uplink is being
    /// changed.
    pub(in crate::net) fn try_shared() -> Option<Self> {
        let namespace = File::open("/proc/thread-self/ns/net").ok()?;
        namespace.try_lock_shared().ok()?;
        Some(Self(namespace))
    }

    /// Takes the exclusive lock, waiting up to [`LOCK_TIMEOUT`] for it.
    pub(super) async fn acquire() -> Result<Self, NetError> {
        let namespace = File::open("/proc/thread-self/ns/net").map_err(lock_error)?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match namespace.try_lock() {
                Ok(()) => return Ok(Self(namespace)),
                Err(TryLockError::Error(source)) => return Err(lock_error(source)),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    tokio::time::sleep(LOCK_RETRY_INTERVAL).await
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(NetError::Host(
                        "another process keeps the machine's uplinks locked; find it with `lslocks`"
                            .to_owned(),
                    ));
                }
            }
        }
    }

    /// Returns a read-only duplicate of the locked file. A child process that inherits it holds the lock even
    /// if the agent dies.
    pub(super) fn to_stdio(&self) -> Result<Stdio, NetError> {
        self.0.try_clone().map(Stdio::from).map_err(lock_error)
    }
}

/// The nodes that use an uplink's bridge. The list is stored on the bridge only while the bridge is known to
/// work.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Users {
    /// Whether the interface was up before it was bridged.
    pub(super) was_up: bool,
    pub(super) nodes: BTreeSet<String>,
}

impl Users {
    /// Reads the users from the bridge's alias. Returns `None` if the bridge is missing or lists no users.
    pub(super) async fn of(bridge: &str, _: &Lock) -> Result<Option<Self>, NetError> {
        let link = ip::link(bridge).await?;
        Ok(link.and_then(|link| Self::parse(link["ifalias"].as_str()?)))
    }

    pub(super) async fn store(&self, bridge: &str, _: &Lock) -> Result<(), NetError> {
        ip::batch(&format!("link set dev {bridge} alias \"{}\"\n", self.alias())).await
    }

    fn parse(alias: &str) -> Option<Self> {
        let (state, nodes) = alias.strip_prefix(ALIAS_PREFIX)?.split_once(':')?;
        let nodes: BTreeSet<String> = nodes.split_whitespace().map(str::to_owned).collect();
        if nodes.is_empty() {
            return None;
        }
        Some(Self {
            was_up: state == "(was up)",
            nodes,
        })
    }

    fn alias(&self) -> String {
        let state = if self.was_up { "up" } else { "down" };
        let nodes: Vec<&str> = self.nodes.iter().map(String::as_str).collect();
        format!("{ALIAS_PREFIX}(was {state}): {}", nodes.join(" "))
    }
}
