//! Logging: one initialisation for every server.

use std::sync::OnceLock;

use tracing_subscriber::EnvFilter;

use crate::config::ServiceConfig;

static BEFORE_WRITE: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// Calls `hook` before each log line is written. It must not log. A second call in one process changes nothing.
pub fn before_write(hook: Box<dyn Fn() + Send + Sync>) {
    let _ = BEFORE_WRITE.set(hook);
}

fn writer() -> std::io::Stderr {
    if let Some(hook) = BEFORE_WRITE.get() {
        hook();
    }
    std::io::stderr()
}

/// Sends logs to standard error, one line an event, filtered by `log_level`. A filter that does not parse falls back
/// to `info` and says so. A second call in one process changes nothing.
pub fn init(service: &ServiceConfig) {
    let (filter, complaint) = match EnvFilter::try_new(&service.log_level) {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new("info"), Some(error)),
    };
    let installed = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_ansi(false)
        // Reporting a failed write to the same full disk would panic.
        .log_internal_errors(false)
        .with_target(true)
        .try_init()
        .is_ok();
    if installed && let Some(error) = complaint {
        tracing::warn!(log_level = %service.log_level, %error, "log_level is not a valid filter; using `info`");
    }
}
