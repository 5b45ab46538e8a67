//! Serves `GET /status` on the Unix socket `DATA/control.sock`, for the host's operator.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use hearth_service::tasks::Tasks;
use serde::Serialize;
use tokio::net::UnixListener;

use crate::shared::{FencingStatus, Shared};

const SOCKET: &str = "control.sock";

#[derive(Debug, Clone)]
struct StatusState {
    shared: Arc<Shared>,
    node: String,
    memory: &'static str,
}

#[derive(Debug, Serialize)]
struct StatusResponse {
    node: String,
    memory: &'static str,
    #[serde(rename = "standing")]
    fencing: FencingStatus,
}

/// Binds the control socket, replacing one that a previous run left behind.
pub(crate) fn bind(data_dir: &Path) -> io::Result<UnixListener> {
    let path = data_dir.join(SOCKET);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    // A socket path is limited to 107 bytes. Binding through the directory's descriptor works for a path of
    // any length.
    let dir = File::open(data_dir)?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves the socket until the guard stops.
pub(crate) async fn serve(
    listener: UnixListener,
    shared: Arc<Shared>,
    node: String,
    memory: &'static str,
    tasks: Tasks,
) -> io::Result<()> {
    let state = StatusState { shared, node, memory };
    let router = Router::new().route("/status", get(status)).with_state(state);
    axum::serve(listener, router)
        .with_graceful_shutdown(async move { tasks.stopping().await })
        .await
}

async fn status(State(state): State<StatusState>) -> Json<StatusResponse> {
    Json(StatusResponse {
        node: state.node,
        memory: state.memory,
        fencing: state.shared.status(),
    })
}
