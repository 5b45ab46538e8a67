//! A client of the QEMU guest agent (`qemu-ga-ref(7)`).
//!
//! The guest is untrusted: every command has a timeout, every reply has a size limit, and text from the guest
//! is truncated.
//!
//! All futures are cancel-safe: an interrupted command closes the connection, and the next command reconnects
//! and resynchronizes.

mod connection;
mod exec;
mod files;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use connection::Connection;
pub use exec::{ExecOutput, ExecSpec};

/// The name of the channel's socket in the VM's directory.
pub(crate) const SOCKET: &str = "qga.sock";

/// The name of the socket through which Firecracker connects to the guest's vsock ports.
pub(crate) const VSOCK_SOCKET: &str = "vsock.sock";

const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than other commands' timeout, because freezing flushes the guest's page cache and runs its hooks.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);
/// Size limit of a reply that carries no file contents or command output.
const MAX_REPLY_BYTES: usize = 1 << 20;
const MAX_TEXT_CHARS: usize = 256;
const MAX_INTERFACES: usize = 64;
const MAX_ADDRESSES: usize = 32;

/// Why a guest agent command failed.
#[derive(Debug, thiserror::Error)]
pub enum GuestAgentError {
    /// The channel is broken, usually because the VM has stopped.
    #[error("the connection to the guest agent failed: {0}")]
    Io(#[from] std::io::Error),
    /// Nothing in the guest listens on the vsock port.
    #[error("the guest agent is not running")]
    NotListening,
    /// The command timed out, but may still run in the guest.
    #[error("the guest agent did not respond in time")]
    Timeout,
    /// The reply is malformed or too large.
    #[error("the guest agent sent an invalid reply: {0}")]
    InvalidReply(String),
    /// The guest agent reported an error, or has the command disabled.
    #[error("{0}")]
    Rejected(String),
}

/// The guest's operating system. Fields that the guest does not report are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct GuestOs {
    /// `ID` of `os-release(5)`, or `mswindows`.
    pub id: String,
    /// The name and version for display.
    pub pretty_name: String,
    pub kernel_release: String,
}

/// A network interface of the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestInterface {
    /// The interface's name in the guest.
    pub name: String,
    /// The MAC address; empty if the guest reports none.
    pub mac: String,
    /// The addresses with their prefix lengths, excluding loopback addresses.
    pub addresses: Vec<(IpAddr, u8)>,
}

/// An interface as `guest-network-get-interfaces` reports it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Interface {
    name: String,
    hardware_address: String,
    ip_addresses: Vec<Address>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Address {
    ip_address: String,
    prefix: i64,
}

impl Address {
    /// Returns the address and its prefix length, or `None` for a malformed or loopback address. A prefix
    /// length that is out of range becomes the length of the address.
    fn parse(&self) -> Option<(IpAddr, u8)> {
        // Windows appends `%` and the zone to link-local addresses.
        let without_zone = self.ip_address.split('%').next()?;
        let ip: IpAddr = without_zone.parse().ok()?;
        if ip.is_loopback() {
            return None;
        }
        let max_prefix = if ip.is_ipv4() { 32 } else { 128 };
        let prefix = u8::try_from(self.prefix).unwrap_or(max_prefix);
        Some((ip, prefix.min(max_prefix)))
    }
}

/// A client for the guest agent of one VM. QEMU serves one connection at a time, so each VM must have only
/// one client.
#[derive(Debug)]
pub struct GuestAgent {
    directory: PathBuf,
    connection: Option<Connection>,
}

impl GuestAgent {
    /// Creates a client for the VM in `directory`. It connects on first use.
    #[must_use]
    pub const fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            connection: None,
        }
    }

    /// Checks that the guest agent responds.
    pub async fn ping(&mut self) -> Result<(), GuestAgentError> {
        self.call::<IgnoredAny>("guest-ping", json!({})).await.map(drop)
    }

    /// Returns the guest's operating system.
    pub async fn os(&mut self) -> Result<GuestOs, GuestAgentError> {
        let os: GuestOs = self.call("guest-get-osinfo", json!({})).await?;
        Ok(GuestOs {
            id: truncate(&os.id),
            pretty_name: truncate(&os.pretty_name),
            kernel_release: truncate(&os.kernel_release),
        })
    }

    /// Returns the guest's host name.
    pub async fn hostname(&mut self) -> Result<String, GuestAgentError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "kebab-case")]
        struct Reply {
            host_name: String,
        }
        let reply: Reply = self.call("guest-get-host-name", json!({})).await?;
        Ok(truncate(&reply.host_name))
    }

    /// Returns the interfaces that have an address other than loopback.
    pub async fn interfaces(&mut self) -> Result<Vec<GuestInterface>, GuestAgentError> {
        let reply: Vec<Interface> = self.call("guest-network-get-interfaces", json!({})).await?;
        let interfaces = reply.iter().map(|interface| {
            let addresses = interface.ip_addresses.iter().filter_map(Address::parse);
            GuestInterface {
                name: truncate(&interface.name),
                mac: truncate(&interface.hardware_address),
                addresses: addresses.take(MAX_ADDRESSES).collect(),
            }
        });
        let with_addresses = interfaces.filter(|interface| !interface.addresses.is_empty());
        Ok(with_addresses.take(MAX_INTERFACES).collect())
    }

    /// Flushes and freezes the guest's file systems, and returns how many were frozen.
    ///
    /// After a timeout, the guest may still freeze them.
    pub async fn freeze(&mut self) -> Result<u32, GuestAgentError> {
        self.call_with_limits(
            "guest-fsfreeze-freeze",
            json!({}),
            FREEZE_TIMEOUT,
            MAX_REPLY_BYTES,
        )
        .await
    }

    /// Thaws the file systems if the guest agent froze them, and returns how many were thawed.
    pub async fn thaw(&mut self) -> Result<u32, GuestAgentError> {
        // An unconditional thaw would run the guest's hooks and undo a freeze by the guest's administrator.
        let status: String = self.call("guest-fsfreeze-status", json!({})).await?;
        if status != "frozen" {
            return Ok(0);
        }
        self.call("guest-fsfreeze-thaw", json!({})).await
    }

    /// Sets the guest's clock to the host's.
    pub async fn set_clock(&mut self) -> Result<(), GuestAgentError> {
        // Connect before reading the clock, so that the time is not stale when it is sent.
        self.ping().await?;
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let time = i64::try_from(now.as_nanos()).unwrap_or(i64::MAX);
        self.call::<IgnoredAny>("guest-set-time", json!({ "time": time }))
            .await
            .map(drop)
    }

    /// Sends a signal, given by its name or number, to a container's command.
    pub async fn signal_command(&mut self, signal: &str) -> Result<(), GuestAgentError> {
        self.call::<IgnoredAny>("hearth-signal", json!({ "signal": signal }))
            .await
            .map(drop)
    }

    /// Makes a container write its page cache to its disks.
    pub async fn sync_container(&mut self) -> Result<(), GuestAgentError> {
        self.call::<IgnoredAny>("hearth-sync", json!({})).await.map(drop)
    }

    /// Whether the guest agent is `hearth-init`, which has commands in place of shell scripts.
    async fn is_init(&mut self) -> Result<bool, GuestAgentError> {
        if self.connection.is_none() {
            self.ping().await?;
        }
        Ok(self
            .connection
            .as_ref()
            .is_some_and(|connection| connection.is_init))
    }

    async fn call<T: DeserializeOwned>(
        &mut self,
        command: &str,
        arguments: Value,
    ) -> Result<T, GuestAgentError> {
        self.call_with_limits(command, arguments, COMMAND_TIMEOUT, MAX_REPLY_BYTES)
            .await
    }

    async fn call_with_limits<T: DeserializeOwned>(
        &mut self,
        command: &str,
        arguments: Value,
        timeout: Duration,
        max_bytes: usize,
    ) -> Result<T, GuestAgentError> {
        // Deserialize directly into a typed value. A tree of arbitrary JSON could take 30 times the reply's
        // size.
        #[derive(Deserialize)]
        struct Reply<T> {
            r#return: Option<T>,
            error: Option<Failure>,
        }
        #[derive(Deserialize)]
        struct Failure {
            desc: String,
        }
        let request = json!({ "execute": command, "arguments": arguments });
        let line = self.exchange(&request, timeout, max_bytes).await?;
        let invalid = |reason: &str| GuestAgentError::InvalidReply(truncate(reason));
        match serde_json::from_slice::<Reply<T>>(&line) {
            Ok(Reply {
                r#return: Some(value),
                ..
            }) => Ok(value),
            Ok(Reply {
                error: Some(failure), ..
            }) => Err(GuestAgentError::Rejected(truncate(&failure.desc))),
            // After a malformed reply, the next command reconnects and so resynchronizes.
            Ok(_) => {
                self.connection = None;
                Err(invalid("it has no result"))
            }
            Err(error) => {
                self.connection = None;
                Err(invalid(&error.to_string()))
            }
        }
    }

    async fn exchange(
        &mut self,
        request: &Value,
        timeout: Duration,
        max_bytes: usize,
    ) -> Result<Vec<u8>, GuestAgentError> {
        let exchange = async {
            // The connection is put back only after a complete exchange. An error or a cancellation drops it.
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => Connection::open(&self.directory).await?,
            };
            let line = connection.exchange(request, max_bytes).await?;
            // Keep the connection open. Without one, the guest agent polls for the host, which costs the
            // guest CPU time.
            self.connection = Some(connection);
            Ok(line)
        };
        let result = tokio::time::timeout(timeout, exchange).await;
        result.unwrap_or(Err(GuestAgentError::Timeout))
    }
}

fn truncate(text: &str) -> String {
    hearth_text::format::truncate(text, MAX_TEXT_CHARS)
}

fn decode_base64(base64: &str) -> Result<Vec<u8>, GuestAgentError> {
    base64::Engine::decode(&base64::engine::general_purpose::STANDARD, base64)
        .map_err(|error| GuestAgentError::InvalidReply(error.to_string()))
}

fn encode_base64(bytes: &[u8]) -> String {
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bytes)
}
