//! The local control socket: HTTP over the Unix socket `DATA/control.sock`, which only its owner can access.
//!
//! * `GET /guests`: the observed state of every VM.
//! * `GET /internal/health` and `GET /metrics`: for the monitor.
//! * `GET /registered`: whether the cluster lists this node as ready.
//! * `POST /stop-guests?deadline_s=30&total_s=1200`: shuts the guests down in order, and keeps them stopped
//!   until the agent exits. The next run of the agent starts them again. See [`StopQuery`] for the timeouts.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use hearth_service::health::{Health, metrics_router};
use hearth_service::tasks::Kind;
use plasmavmc_client::startup::StopReport;
use plasmavmc_hypervisor::MachineId;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;

use crate::lifecycle::{ANNOUNCE_TIMEOUT, announce_shutdown};
use crate::node::Node;
use crate::shutdown::{self, ShutdownLimits};

const SOCKET: &str = "control.sock";
const DEFAULT_DEADLINE_S: u64 = 30;
const MAX_DEADLINE_S: u64 = 3600;
const MAX_TOTAL_S: u64 = 86_400;
const EXIT_ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// One row of `GET /guests`.
#[derive(Debug, Serialize)]
struct GuestRow {
    vm_id: String,
    name: String,
    epoch: u64,
    state: String,
    reason: String,
    pid: u32,
    accelerator: String,
    /// Number of packets from or to the guest that the firewall dropped, by reason.
    dropped: BTreeMap<&'static str, u64>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct StopQuery {
    /// Shutdown timeout for VMs that do not set their own.
    deadline_s: Option<u64>,
    /// Timeout for all guests together. Defaults to `deadline_s`, because an older CLI waits no longer than
    /// that.
    total_s: Option<u64>,
}

/// Binds the socket, replacing one that an earlier run left behind.
pub(crate) fn bind(data_dir: &Path) -> io::Result<UnixListener> {
    let path = data_dir.join(SOCKET);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    // A socket path is limited to 107 bytes. Binding through the directory's file descriptor works for any
    // path length.
    let dir = File::open(data_dir)?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves the socket until the agent stops.
pub(crate) async fn serve(listener: UnixListener, node: Arc<Node>, health: Health) -> io::Result<()> {
    let tasks = node.tasks.clone();
    let router = Router::new()
        .route("/guests", get(guests))
        .route("/registered", get(registered))
        .route("/stop-guests", post(stop_guests))
        .route("/internal/health", get(crate::health::report))
        .with_state(node.clone())
        .merge(metrics_router(health));
    axum::serve(listener, router)
        .with_graceful_shutdown(async move {
            tasks.stopping().await;
            // If the guests have been stopped, the node's other services are about to stop too.
            let whole_node = node.vms.is_shutting_down();
            announce_shutdown(&node, whole_node, EXIT_ANNOUNCE_TIMEOUT).await;
        })
        .await
}

async fn guests(State(node): State<Arc<Node>>) -> Json<Vec<GuestRow>> {
    let rows = node.observations.all().into_values().map(|observed| GuestRow {
        name: node.vms.name_of(&observed.vm_id),
        dropped: MachineId::try_from(observed.vm_id.clone())
            .map(|id| node.dropped_packets(&id))
            .unwrap_or_default(),
        // For example, `VM_STATE_RUNNING` becomes `running`.
        state: observed
            .state()
            .as_str_name()
            .trim_start_matches("VM_STATE_")
            .to_ascii_lowercase(),
        vm_id: observed.vm_id,
        epoch: observed.epoch,
        reason: observed.reason,
        pid: observed.pid,
        accelerator: observed.accelerator,
    });
    Json(rows.collect())
}

async fn stop_guests(
    State(node): State<Arc<Node>>,
    Query(query): Query<StopQuery>,
) -> Result<Json<StopReport>, StatusCode> {
    let deadline_s = query.deadline_s.unwrap_or(DEFAULT_DEADLINE_S).min(MAX_DEADLINE_S);
    let limits = ShutdownLimits {
        guest: Duration::from_secs(deadline_s),
        total: Duration::from_secs(query.total_s.unwrap_or(deadline_s).min(MAX_TOTAL_S)),
    };
    let (done, report) = tokio::sync::oneshot::channel();
    // Run in a separate task, so that an interrupted `hearth down` does not leave the shutdown half done.
    node.tasks
        .clone()
        .spawn("guest shutdown", Kind::Background, async move {
            let assignments = node.vms.assignments();
            node.session
                .published
                .send_modify(|session| session.is_stopping = true);
            // Announce the shutdown first, so that the control plane waits for this node instead of failing
            // its guests over.
            let whole_node = true;
            let is_announced = announce_shutdown(&node, whole_node, ANNOUNCE_TIMEOUT).await;
            let outcomes = node.vms.stop_guests(limits).await;
            // Sending fails only if the client has disconnected.
            drop(done.send(shutdown::report(outcomes, &assignments, is_announced)));
            Ok(())
        });
    report
        .await
        .map(Json)
        .map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}

async fn registered(State(node): State<Arc<Node>>) -> Json<bool> {
    Json(node.session.is_registered())
}
