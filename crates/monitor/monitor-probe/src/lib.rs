//! Gathers the facts, logs and metrics of a node, and requests those of other nodes from their monitors. Both
//! the monitor and the CLI use this crate, so a node can be diagnosed while none of its services is running.
//!
//! This crate does not know what the facts mean (`monitor-core`), and knows nothing of users and their
//! permissions.
//!
//! Entry points: [`Probe`]; [`ProcessHandle`] for pid files; [`control`] for the sockets of agents and guards.
//!
//! Invariants:
//! - every call has a timeout and a size limit, and a failure is recorded as a fact instead of returned as an
//!   error;
//! - the only file that it writes is the cached list of machines;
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
pub use self::pid::ProcessHandle;

/// The routes that a monitor serves to other monitors.
pub mod paths {
    /// The node's facts.
    pub const FACTS: &str = "/internal/facts";
    /// The node's processes that do not respond.
    pub const LIVENESS: &str = "/internal/liveness";
    /// The monitor's notification ledger.
    pub const LEDGER: &str = "/internal/notifications";
    /// The notification targets whose last delivery failed.
    pub const FAILING_TARGETS: &str = "/internal/failing-targets";
    /// The node's logs.
    pub const LOGS: &str = "/internal/logs";
    /// The node's part of a support bundle.
    pub const FILES: &str = "/internal/files";
    /// A process's metrics. The process name follows this prefix.
    pub const METRICS: &str = "/internal/metrics/";
}

/// The error of a request that addresses one node or process.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("node `{0:.64}` not found; `hearth status` lists the nodes")]
    UnknownNode(String),
    #[error("process `{0:.64}` not found; `hearth status` lists the processes")]
    UnknownProcess(String),
    /// The target does not respond. Holds its name and the reason.
    #[error("{0} does not respond: {1}")]
    Unavailable(String, String),
}

/// Gathers information about the local node and, through their monitors, about the other nodes.
#[derive(Clone, Debug)]
pub struct Probe {
    layout: Layout,
    /// Why the node spec cannot be used. If set, `layout` describes the node as it was first created.
    spec_error: Option<String>,
    http: Http,
}

impl Probe {
    /// Opens the node in the data directory `data`. Uses the monitor's certificate, or else that of the local
    /// tools (see [`Layout::operator`]).
    ///
    /// # Errors
    /// Fails if the directory does not hold a node.
    pub fn open(data: &Path) -> Result<Self, NodeError> {
        let mut probe = Self::with_http(data, Http::default())?;
        let layout = &probe.layout;
        let load = |name: &str| Identity::load(&layout.tls(name));
        let monitor_identity = machines::monitor_of(layout).and_then(|monitor| load(&monitor.name).ok());
        // A missing certificate is not an error here, because the node's facts report it.
        let identity = monitor_identity.or_else(|| load(&layout.operator()).ok());
        probe.http = identity.map(Http::new).unwrap_or_default();
        Ok(probe)
    }

    /// Like [`Self::open`], but uses an existing HTTP client.
    pub fn with_http(data: &Path, http: Http) -> Result<Self, NodeError> {
        let (layout, spec_error) = match Layout::load(data) {
            Ok(layout) => (layout, None),
            Err(error @ NodeError::Version(_)) => return Err(error),
            // A broken spec must not prevent the diagnosis. It is reported as a fact instead.
            Err(error) => (Layout::as_created(data)?, Some(host::error_summary(&error))),
        };
        Ok(Self {
            layout,
            spec_error,
            http,
        })
    }

    /// Creates a probe with the certificate of the local tools, which is sufficient for checking the node's
    /// own processes.
    ///
    /// # Errors
    /// Fails if that certificate cannot be loaded.
    pub fn from_layout(layout: &Layout) -> Result<Self, TlsError> {
        Ok(Self {
            http: Http::new(Identity::load(&layout.tls(&layout.operator()))?),
            layout: layout.clone(),
            spec_error: None,
        })
    }

    #[must_use]
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Whether this is a compute-only node, which is not allowed to query the other machines.
    #[must_use]
    pub fn is_compute_only(&self) -> bool {
        // Only compute-only nodes run this variant of the monitor.
        self.layout.spec.runs("node-monitor")
    }
}
