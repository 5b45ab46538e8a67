//! The guard is a node's fencing agent: a small process that runs beside the node agent. When the node loses
//! its lease in Chainfire, the guard pauses and then kills the highly available (HA) guests, so that the
//! control plane can safely restart them on other nodes.
//!
//! The guard does not know what VMs are for, who owns them or where else they could run, and it never starts
//! one. The fencing logic is in `plasmavmc_core::fence`. This crate supplies the clock, the lease and the
//! signals.
//!
//! ```text
//!   lease task ───Held, Gone, Fenced──┐
//!   rounds task ──leader status──────>│ Guard ──level──> enforcer thread: sends SIGSTOP, SIGCONT or SIGKILL
//!                                     │                  to a process identified by pid, start time and boot id
//!                                     └──> DATA/guard.json: read by the agent and by a restarted guard
//! ```
//!
//! The *level* is run, pause or kill. A *round* asks each Chainfire member whether it has a leader, because
//! guests may keep running without a lease while the whole cluster has no quorum.
//!
//! Entry points: [`Config`], [`run`], `GET /status` on `DATA/control.sock`.
//!
//! Invariants:
//! * The guard only signals HA guests, which are the VMs whose record is marked `movable`.
//! * The enforcer never waits for Chainfire, and it signals the guests it knows of before it reads from disk.
//! * Guests are not signalled when the guard exits or crashes; the next guard resumes the same countdown. If
//!   the guard is killed while HA guests run and no other guard starts within 10 s, the watchdog resets the
//!   host.

mod clock;
mod config;
mod enforcer;
mod lease;
mod memory;
mod rounds;
mod shared;
mod status;
mod watchdog;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{Identity, TlsError};

use shared::Shared;

pub use config::{Config, GuardConfig};

/// An error that prevents the guard from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the certificate is `{found}`; this is the guard of node `{node}` and needs `node/{node}`")]
    WrongIdentity { found: String, node: String },
    #[error("`fence_timeout_s` is {0}; it must be between 20 and 600")]
    FenceTimeout(u64),
    #[error("cannot use the data directory `{path}`")]
    DataDir { path: PathBuf, source: std::io::Error },
    #[error("another guard uses the data directory `{0}`; stop it first")]
    Locked(PathBuf),
    #[error(transparent)]
    Chainfire(#[from] chainfire_client::Error),
    #[error("cannot start the thread that stops guests")]
    Thread(#[source] std::io::Error),
    #[error("the thread that stops guests exited")]
    EnforcerEnded,
}

/// Runs the guard until `tasks` is stopped.
///
/// On shutdown, guests keep running and the lease is left to expire, so the control plane does not notice a
/// quick restart of the guard.
///
/// # Errors
/// Returns an error if startup fails. Later failures stop the task group through `tasks`.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<GuardError> {
    Box::pin(async move {
        let identity = Identity::load(&config.tls)?;
        let found = identity.local_identity().path;
        let node = config.guard.node.to_string();
        if found != format!("node/{node}") {
            return Err(GuardError::WrongIdentity { found, node });
        }

        let data_dir = config.service.data_dir.clone();
        let data_dir_error = |source| GuardError::DataDir {
            path: data_dir.clone(),
            source,
        };
        fs::create_dir_all(&data_dir).map_err(data_dir_error)?;
        let _lock = lock_data_dir(&data_dir)?;
        let memory_status = memory::lock();
        tracing::info!(memory = memory_status, "guard of node {node}");
        let socket = status::bind(&data_dir).map_err(data_dir_error)?;
        let shared = Arc::new(Shared::open(
            &data_dir,
            config::fence_timings(config.guard.fence_timeout_s)?,
            watchdog::Watchdog::open(&config.guard.watchdog),
        ));

        let enforcer = enforcer::start(shared.clone(), config.guard.agent_data_dir.clone());
        let enforcer_exit = enforcer.map_err(GuardError::Thread)?;
        let shutdown = tasks.clone();
        tasks.spawn("enforcer", Kind::Critical, async move {
            tokio::select! {
                _ = enforcer_exit => Err(GuardError::EnforcerEnded.into()),
                () = shutdown.stopping() => Ok(()),
            }
        });

        let chainfire = chainfire_client::Client::connect(&config.chainfire_client, Some(identity.clone()))?;
        let holder = lease::LeaseHolder::new(chainfire.clone(), shared.clone(), &config.guard);
        spawn_until_shutdown(&tasks, "lease", holder.run());
        let member_watch = rounds::refresh_members(chainfire, shared.clone());
        spawn_until_shutdown(&tasks, "members", member_watch);
        let leader_polling = rounds::poll_leaders(identity, shared.clone());
        spawn_until_shutdown(&tasks, "rounds", leader_polling);
        let state_writer = shared::persist_state(shared.clone(), data_dir.clone());
        spawn_until_shutdown(&tasks, "state file", state_writer);
        let status_server = status::serve(socket, shared.clone(), node, memory_status, tasks.clone());
        tasks.spawn("status", Kind::Critical, async move { Ok(status_server.await?) });

        tasks.stopping().await;
        shared.watchdog.close();
        Ok(())
    })
}

/// Runs `work` as a critical task, and drops it when the guard shuts down.
fn spawn_until_shutdown(tasks: &Tasks, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let shutdown = tasks.clone();
    tasks.spawn(name, Kind::Critical, async move {
        tokio::select! {
            () = work => {}
            () = shutdown.stopping() => {}
        }
        Ok(())
    });
}

/// Takes an exclusive lock on the data directory. Two guards on one node would keep each other's lease alive.
fn lock_data_dir(data_dir: &Path) -> Result<nix::fcntl::Flock<fs::File>, GuardError> {
    let path = data_dir.join("guard.lock");
    let file = fs::File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(|source| GuardError::DataDir {
            path: data_dir.to_owned(),
            source,
        })?;
    nix::fcntl::Flock::lock(file, nix::fcntl::FlockArg::LockExclusiveNonblock)
        .map_err(|_| GuardError::Locked(data_dir.to_owned()))
}
