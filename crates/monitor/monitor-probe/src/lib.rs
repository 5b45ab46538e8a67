//! Gathers the facts, logs and metrics of a node, and asks the other nodes' monitors for theirs. The monitor and the CLI
//! both use it, so a node can be diagnosed while none of its services runs.
//!
//! What it does not know: what the facts mean (`monitor-core`), or users and their permissions.
//!
//! Entry points: [`Probe`]; [`Known`] for pid files; [`control`] for the sockets of agents and guards.
//!
//! Invariants:
//! - every call has a timeout and a size limit, and whatever fails becomes a fact, not an error;
//! - it writes nothing but the cached list of machines;
//! - no private key or password file is ever part of a result.

mod bundle;
mod chainfire;
mod cluster;
pub mod control;
mod host;
mod http;
mod liveness;
mod logs;
mod machines;
mod metrics;
mod node;
mod pid;
mod raid;
mod sync_latency;

use std::path::Path;

use hearth_node::{Layout, NodeError};
use hearth_service::tls::{Identity, TlsError};

pub use self::http::Http;
pub use self::machines::Member;
pub use self::pid::Known;

/// Where a monitor serves the other monitors.
pub mod paths {
    /// The node's facts.
    pub const FACTS: &str = "/internal/facts";
    /// Its processes that do not respond.
    pub const LIVENESS: &str = "/internal/liveness";
    /// Its state of notifications.
    pub const LEDGER: &str = "/internal/notifications";
    /// The notification targets whose last delivery failed.
    pub const FAILING_TARGETS: &str = "/internal/failing-targets";
    /// Its logs.
    pub const LOGS: &str = "/internal/logs";
    /// Its part of a support bundle.
    pub const FILES: &str = "/internal/files";
    /// Followed by a process's name: its metrics.
    pub const METRICS: &str = "/internal/metrics/";
}

/// Why a request for one node or process has no result.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// No node has this name.
    #[error("node `{0:.64}` not found; `hearth status` lists the nodes")]
    UnknownNode(String),
    /// No process has this name.
    #[error("process `{0:.64}` not found; `hearth status` lists the processes")]
    UnknownProcess(String),
    /// It does not respond.
    #[error("{0} does not respond: {1}")]
    Unavailable(String, String),
}

/// A node's view of itself and of its cluster.
#[derive(Clone, Debug)]
pub struct Probe {
    layout: Layout,
    /// Why the spec cannot be used; `layout` is then the node as it was created.
    spec_error: Option<String>,
    http: Http,
}

impl Probe {
    /// The node in a data directory, with its monitor's certificate, or else that of its local tools.
    ///
    /// # Errors
    /// When there is no node.
    pub fn open(data: &Path) -> Result<Self, NodeError> {
        let mut probe = Self::with(data, Http::default())?;
        let layout = &probe.layout;
        let load = |name: &str| Identity::load(&layout.tls(name));
        let monitor = machines::monitor_of(layout).and_then(|monitor| load(&monitor.name).ok());
        // The node's facts say why no certificate loads.
        let identity = monitor.or_else(|| load(&layout.operator()).ok());
        probe.http = identity.map(Http::new).unwrap_or_default();
        Ok(probe)
    }

    /// The same with existing connections.
    ///
    /// # Errors
    /// When there is no node.
    pub fn with(data: &Path, http: Http) -> Result<Self, NodeError> {
        let (layout, spec_error) = match Layout::load(data) {
            Ok(layout) => (layout, None),
            Err(error @ NodeError::Version(_)) => return Err(error),
            Err(error) => (Layout::as_created(data)?, Some(host::summary(&error))),
        };
        Ok(Self {
            layout,
            spec_error,
            http,
        })
    }

    /// A node with the certificate of its local tools, which suffices to check its processes.
    ///
    /// # Errors
    /// When that certificate cannot be loaded.
    pub fn of(layout: &Layout) -> Result<Self, TlsError> {
        Ok(Self {
            http: Http::new(Identity::load(&layout.tls(&layout.operator()))?),
            layout: layout.clone(),
            spec_error: None,
        })
    }

    /// The node.
    #[must_use]
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Whether the node is part of a cluster whose other machines it may not ask.
    #[must_use]
    pub fn is_compute_only(&self) -> bool {
        self.layout.spec.runs("node-monitor")
    }
}
