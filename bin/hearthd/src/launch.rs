//! Loads the configuration of one process, and validates it, prints it or runs the role with it.

use std::future::Future;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use hearth_disk::durable;
use hearth_node::Role;
use hearth_service::config::{ServiceConfig, TlsConfig};
use hearth_service::format::Format;
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::Identity;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::source::{self, NodeProcess, Source};
use crate::{RoleArgs, certificate, roles, store_check, supervise};

/// Roles that run on a single-threaded runtime. They have little work and no deadlines, so several workers
/// would only wake each other.
///
/// The guard (the fencing agent) is left out of this list although it also has little work. On one
/// thread, a certificate renewal on a slow disk would block its lease renewals.
const SINGLE_THREADED_ROLES: [&str; 3] = ["metrics", "monitor", "node-monitor"];

/// An action to perform on a process's configuration. `roles::dispatch` supplies the configuration's type.
pub(crate) struct Job<'a> {
    pub(crate) role: &'static Role,
    source: &'a Source,
    action: Action,
}

#[derive(Clone, Copy)]
enum Action {
    Check,
    Dump,
    Serve { supervised: bool },
}

/// The tables that every role's configuration has.
#[derive(Deserialize)]
struct CommonConfig {
    service: ServiceConfig,
    tls: TlsConfig,
}

/// Implements `hearthd ROLE`.
pub(crate) fn run(role: &'static Role, args: &RoleArgs) -> Result<()> {
    let (source, path) = match (&args.config, &args.node) {
        (Some(file), _) => (Source::from_config_file(role, file)?, file),
        (None, Some(spec)) => (Source::from_node_spec(role, spec, args.process.as_deref())?, spec),
        (None, None) => bail!("specify --node or --config"),
    };
    let action = if args.check_config {
        Action::Check
    } else if args.dump_config {
        Action::Dump
    } else {
        // The supervisor passes the hidden flag `--own-session` to its processes.
        Action::Serve {
            supervised: args.own_session,
        }
    };
    roles::dispatch(Job {
        role,
        source: &source,
        action,
    })?;
    if args.check_config {
        // The dispatch has parsed the configuration. Chainfire also checks its values and its certificate.
        if role.name == "chainfire" {
            chainfire_server::check(&source.load()?)?;
        }
        println!("{} is valid", path.display());
    }
    Ok(())
}

/// Implements `hearthd validate`: checks the configuration of each of the node's processes, then lists them.
pub(crate) fn validate(spec: &Path, data: Option<&Path>, spec_only: bool) -> Result<()> {
    let layout = source::load_node(spec, data)?;
    let edits = if spec_only {
        source::FileEdits::Ignore
    } else {
        source::FileEdits::Apply
    };
    let processes = layout.processes();
    for process in &processes {
        let source = Source::node(layout.clone(), process.clone(), edits);
        roles::dispatch(Job {
            role: process.role,
            source: &source,
            action: Action::Check,
        })?;
    }
    for process in processes {
        println!("{} {}", process.name, process.role.name);
    }
    Ok(())
}

impl Job<'_> {
    /// Loads the configuration as a `C` and performs the action. `format` is the format of the role's data
    /// directory, and `run_role` is the role's entry point.
    pub(crate) fn run<C, R, F, E>(self, format: Format, run_role: R) -> Result<()>
    where
        C: DeserializeOwned + Serialize + Send + 'static,
        R: FnOnce(C, Tasks) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: std::error::Error + Send + Sync + 'static,
    {
        let config: C = self.source.load()?;
        match self.action {
            Action::Check => Ok(()),
            Action::Dump => {
                print!(
                    "{}",
                    toml::to_string(&config).context("cannot print the configuration")?
                );
                Ok(())
            }
            Action::Serve { supervised } => {
                let spawn_role = |tasks: &Tasks| {
                    let role_tasks = tasks.clone();
                    tasks.spawn("role", Kind::Critical, async move {
                        run_role(config, role_tasks.clone()).await?;
                        // A role may return as soon as it has spawned its own tasks. Keep this critical task
                        // alive until the process shuts down.
                        role_tasks.stopping().await;
                        Ok(())
                    });
                };
                self.serve(format, supervised, spawn_role)
            }
        }
    }

    /// Checks the data directory's format, starts logging, and creates the directory if it is new.
    fn prepare_data_dir_and_logging(&self, format: Format, service: &ServiceConfig) -> Result<()> {
        format.check_directory(&service.data_dir)?;
        hearth_service::telemetry::init(service);
        // If the role's data has gone missing, this blocks until the data is back.
        store_check::wait_for_store(self.role, self.source, service);

        // Check again, because the directory may have been restored during the wait.
        format.check_directory(&service.data_dir)?;
        crate::log_rotation::start();
        durable::create_dir_all(&service.data_dir, durable::DEFAULT_DIR_MODE)
            .with_context(|| format!("cannot create the data directory {}", service.data_dir.display()))?;
        Ok(())
    }

    fn build_runtime(&self) -> std::io::Result<tokio::runtime::Runtime> {
        let mut builder = if SINGLE_THREADED_ROLES.contains(&self.role.name) {
            tokio::runtime::Builder::new_current_thread()
        } else {
            tokio::runtime::Builder::new_multi_thread()
        };
        builder.enable_all().build()
    }

    /// Returns the process's place in its node, or `None` if it runs from a standalone configuration file.
    fn node(&self) -> Option<&NodeProcess> {
        match self.source {
            Source::Node(node) => Some(node.as_ref()),
            Source::File(_) => None,
        }
    }

    /// Spawns the background tasks that only a process of a node has.
    fn spawn_node_tasks(&self, node: &NodeProcess, tls: &TlsConfig, supervised: bool, tasks: &Tasks) {
        // An old supervisor does not know the roles that later releases added. Kindling, the service that
        // carries out upgrades, runs these roles in its place.
        if supervised && self.role.name == supervise::KINDLING {
            supervise::spawn_added_roles(&node.layout.data, tasks);
        }
        if uses_node_certificate(node, tls) {
            certificate::spawn_lapse_check(node.layout.clone(), &node.process, tasks);
        }
        // Record that the process has data, so that a later start notices if the data has gone missing.
        store_check::spawn_recorder(node.layout.clone(), node.process.clone(), tasks);
    }

    /// Runs the role until a signal or the failure of a critical task.
    fn serve(&self, format: Format, supervised: bool, spawn_role: impl FnOnce(&Tasks)) -> Result<()> {
        let CommonConfig { service, tls } = self.source.load()?;
        if supervised {
            nix::unistd::setsid().context("cannot start a new session")?;
        }
        self.prepare_data_dir_and_logging(format, &service)?;

        // A crash may have left a renewed certificate only partly installed.
        iam_client::certs::recover(&tls).context("cannot finish the renewal of the certificate")?;
        tracing::info!(
            service = service.name,
            version = hearth_service::version(),
            "starting"
        );
        let runtime = self.build_runtime()?;

        if let Some(node) = self.node() {
            if let Err(error) = node.record_config() {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot record the configuration for `hearth config apply`"
                );
            }
            if uses_node_certificate(node, &tls) {
                runtime.block_on(certificate::ensure(&node.layout, &node.process))?;
            }
        }

        // Spawn the background tasks and the role, and run them until shutdown.
        let outcome = runtime.block_on(async {
            let tasks = Tasks::new();
            spawn_certificate_renewer(&service, &tls, &tasks);
            if let Some(node) = self.node() {
                self.spawn_node_tasks(node, &tls, supervised, &tasks);
            }
            spawn_role(&tasks);
            tasks
                .run_until_signal(Duration::from_secs(service.shutdown_grace_s))
                .await
        });

        // Leftover blocking work, such as a file read, must not keep the process from exiting.
        runtime.shutdown_timeout(Duration::from_secs(1));
        match &outcome {
            Ok(()) => tracing::info!(service = service.name, "stopped"),
            Err(failure) => {
                tracing::error!(
                    service = service.name,
                    error = hearth_service::tasks::chain(failure),
                    "failed"
                );
            }
        }
        Ok(outcome?)
    }
}

/// Returns whether `tls` names the certificate files that the node manages, rather than an operator's own.
fn uses_node_certificate(node: &NodeProcess, tls: &TlsConfig) -> bool {
    node.layout.tls(&node.process.name) == *tls
}

/// Spawns the routine renewal of the certificate, if the configuration says where to renew it.
fn spawn_certificate_renewer(service: &ServiceConfig, tls: &TlsConfig, tasks: &Tasks) {
    let Some(aegis_url) = &service.renew_certificate_at else {
        return;
    };
    match Identity::load(tls) {
        Ok(identity) => iam_client::certs::spawn_renewer(identity, &service.name, aegis_url, tasks),
        // The role loads the same files, so it will report this error itself.
        Err(error) => tracing::debug!(%error, "no renewal"),
    }
}
