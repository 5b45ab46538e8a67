//! The code that runs inside a [`Server`](crate::Server) process. That process is the test binary itself,
//! started again, so it is always built from the code under test.
//!
//! A test binary that starts servers has an ignored test `common::child`, which calls [`run`] or
//! [`run_chainfire`].

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hearth_service::tasks::{Tasks, chain};
use tokio::runtime::Runtime;

const ROLE_ENV_VAR: &str = "HEARTH_TEST_CHILD_ROLE";
const CONFIG_ENV_VAR: &str = "HEARTH_TEST_CHILD_CONFIG";

/// Default time that a child's tasks get to finish after SIGTERM.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// The result of starting a role.
pub type StartResult = Result<(), Box<dyn Error>>;

/// Calls `start` with the role and the configuration file, then runs until a signal arrives. On failure,
/// prints the error and exits with code 1. Does nothing in a process that is not a child.
pub fn run(shutdown_grace: Duration, start: impl AsyncFnOnce(&str, &Path, Tasks) -> StartResult) {
    let (Ok(role), Some(config)) = (std::env::var(ROLE_ENV_VAR), std::env::var_os(CONFIG_ENV_VAR)) else {
        return;
    };
    let outcome: StartResult = runtime().block_on(async {
        let tasks = Tasks::new();
        start(&role, config.as_ref(), tasks.clone()).await?;
        Ok(tasks.run_until_signal(shutdown_grace).await?)
    });
    if let Err(error) = outcome {
        eprintln!("{}", chain(error.as_ref()));
        std::process::exit(1);
    }
}

/// Calls [`run`] for a test binary whose only children are Chainfire members.
pub fn run_chainfire() {
    run(SHUTDOWN_GRACE, async |_, config, tasks| {
        start_chainfire(config, tasks).await
    });
}

/// Starts the role `chainfire`.
pub async fn start_chainfire(config: &Path, tasks: Tasks) -> StartResult {
    let config: chainfire_server::Config = hearth_service::config::load(config)?;
    hearth_service::telemetry::init(&config.service);
    Ok(chainfire_server::run(config, tasks).await?)
}

pub(crate) fn command(role: &str, config: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "common::child", "--ignored", "--nocapture"]);
    command.env(ROLE_ENV_VAR, role).env(CONFIG_ENV_VAR, config);
    command
}

/// Builds a runtime with two worker threads regardless of the CPU count, because many tests run at once.
pub(crate) fn runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().unwrap()
}
