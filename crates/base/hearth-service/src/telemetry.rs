//! Logging setup shared by all servers.

use std::sync::OnceLock;

use tracing_subscriber::{EnvFilter, filter::LevelFilter};

use crate::config::ServiceConfig;

/// The storage engine logs a line at `info` for each table that a checkpoint ingests.
const QUIET_INGESTION: &str = "lsm_tree::tree::ingest=warn";

static BEFORE_WRITE: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// Registers `hook` to run before each log line is written. The hook must not log. Only the first call in a
/// process has an effect.
pub fn before_write(hook: Box<dyn Fn() + Send + Sync>) {
    let _ = BEFORE_WRITE.set(hook);
}

fn writer() -> std::io::Stderr {
    if let Some(hook) = BEFORE_WRITE.get() {
        hook();
    }
    std::io::stderr()
}

/// Removes the libraries' routine messages from a filter whose most verbose level is `info`.
pub fn without_routine_messages(filter: EnvFilter) -> EnvFilter {
    match QUIET_INGESTION.parse() {
        Ok(directive) if filter.max_level_hint() == Some(LevelFilter::INFO) => {
            filter.add_directive(directive)
        }
        _ => filter,
    }
}

/// Sends logs to standard error, one line per event, filtered by `log_level`. An invalid filter falls back to
/// `info` with a warning. Only the first call in a process has an effect.
pub fn init(service: &ServiceConfig) {
    let (filter, filter_error) = match EnvFilter::try_new(&service.log_level) {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new("info"), Some(error)),
    };
    let installed = tracing_subscriber::fmt()
        .with_env_filter(without_routine_messages(filter))
        .with_writer(writer)
        .with_ansi(false)
        // If a log write fails, for example on a full disk, reporting that to the same stream would panic.
        .log_internal_errors(false)
        .with_target(true)
        .try_init()
        .is_ok();
    if installed && let Some(error) = filter_error {
        tracing::warn!(log_level = %service.log_level, %error, "log_level is not a valid filter; using `info`");
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn ingestion_is_logged_only_at_the_debug_level() {
        for (level, expected) in [
            ("error", [false, false]),
            ("info", [false, true]),
            ("debug", [true, true]),
        ] {
            let filter = without_routine_messages(EnvFilter::new(level));
            let subscriber = tracing_subscriber::fmt().with_env_filter(filter).finish();
            let enabled = tracing::subscriber::with_default(subscriber, || {
                [
                    tracing::enabled!(target: "lsm_tree::tree::ingest", Level::INFO),
                    tracing::enabled!(target: "lsm_tree::tree::ingest", Level::WARN),
                ]
            });
            assert_eq!(enabled, expected, "{level}");
        }
    }
}
