//! Dispatches the parsed command line to the commands, which have one module per resource.

mod audit;
mod backup;
mod chainfire;
mod cluster;
pub(crate) mod completion;
mod context;
mod db;
mod device;
mod dns;
mod env;
mod events;
mod file_transfer;
mod group;
mod iam;
mod image;
mod input;
mod integrity;
mod inventory;
mod listing;
mod logs;
mod man;
mod metal;
mod metric_history;
mod metrics;
mod network;
mod node;
mod notification;
mod op;
mod orphan;
mod quota;
mod session;
mod top;
mod trash;
mod usage;
mod vm;
mod volume;

use std::ffi::OsString;
#[cfg(target_os = "linux")]
use std::os::unix::process::CommandExt;
use std::path::Path;

use anyhow::{Context as _, Result};

use self::env::{Env, data_dir};
use crate::cli::cluster::{Cluster, Join, TOKEN_VARIABLE, Up};
use crate::cli::iam::Iam;
use crate::cli::node::Node;
use crate::cli::{Cli, Command};
use crate::cluster::status;
#[cfg(target_os = "linux")]
use crate::cluster::unit_files::InstallUnits;
#[cfg(target_os = "linux")]
use crate::cluster::{config, doctor, down, init, join, up};
use crate::context::Context;
use crate::output::{Output, note};

/// Returns the context that the command runs in.
fn context_for(cli: &Cli) -> Context {
    // `up`, `join`, `node remove` and `cluster repair` ignore the idempotency key: they make many unrelated changes, and are
    // safe to repeat without a key.
    let is_setup = matches!(cli.command, Command::Up(_) | Command::Join(_));
    let ignores_key = is_setup
        || matches!(
            cli.command,
            Command::Node(Node::Remove { .. }) | Command::Cluster(Cluster::Repair { .. })
        );
    let idempotency_key = if ignores_key {
        None
    } else {
        cli.global.idempotency_key.clone()
    };
    let context = Context::new(cli.global.context.clone()).with_idempotency_key(idempotency_key);

    // Environment variables override the saved context, except in the commands that edit the saved context.
    let edits_context = is_setup
        || matches!(
            cli.command,
            Command::Login(_)
                | Command::Logout
                | Command::Context(_)
                | Command::Reset { .. }
                | Command::Cluster(Cluster::Restore(_) | Cluster::Repair { .. })
        );
    if edits_context && std::env::var_os("HEARTH_API_KEY").is_some() {
        note("this command uses the saved context; the others use HEARTH_API_KEY while it is set");
    }
    if edits_context {
        context
    } else {
        context.with_environment()
    }
}

pub(crate) async fn run(cli: Cli, out: Output) -> Result<()> {
    let mut env = Env {
        out,
        context: context_for(&cli),
        global: cli.global,
    };
    env.resolve_project_id().await?;
    let data = data_dir(&env.global);
    match cli.command {
        #[cfg(target_os = "linux")]
        Command::Up(options) => up::run(&data, &up_options(options), &env.context).await,
        #[cfg(target_os = "linux")]
        Command::Join(options) => join_cluster(&data, options, &env.context).await,
        #[cfg(target_os = "linux")]
        Command::Down(options) => down::run(&data, &options).await,
        #[cfg(target_os = "linux")]
        Command::Reset { yes } => crate::cluster::reset::run(&data, yes, &env.context).await,
        #[cfg(target_os = "linux")]
        Command::Config(command) => config::run(&data, command, env.out).await,
        Command::Status { local } => status::run(&data, local, &env.context, env.out).await,
        #[cfg(target_os = "linux")]
        Command::Doctor { options, local } => {
            doctor::run(&data, &options, local, &env.context, env.out).await
        }
        #[cfg(not(target_os = "linux"))]
        Command::Doctor { local, .. } => status::run(&data, local, &env.context, env.out).await,
        #[cfg(not(target_os = "linux"))]
        Command::Up(_)
        | Command::Join(_)
        | Command::Down(_)
        | Command::Reset { .. }
        | Command::Config(_)
        | Command::Cluster(Cluster::Init(_) | Cluster::Restore(_) | Cluster::Repair { .. }) => {
            crate::failure::needs_linux()
        }
        Command::Top(args) => top::run(&env, args).await,
        Command::Logs(args) => logs::run(&env, &data, args).await,
        Command::SupportBundle { file } => logs::support_bundle(&env, &data, file).await,
        #[cfg(target_os = "linux")]
        Command::Cluster(Cluster::Init(options)) => {
            let (layout, is_new) = init::run(&data, &options)?;
            note(format!(
                "{} in {}; start it with `hearth up`, or each process with `hearthd ROLE --config {}/conf/NAME.toml`",
                if is_new {
                    "created a new cluster"
                } else {
                    "the cluster already exists"
                },
                layout.data.display(),
                layout.data.display()
            ));
            Ok(())
        }
        Command::Cluster(Cluster::Backup(command)) => cluster::backup::run(&env, command).await,
        #[cfg(target_os = "linux")]
        Command::Cluster(Cluster::Restore(options)) => {
            Box::pin(cluster::restore::run(&data, *options, &env)).await
        }
        #[cfg(target_os = "linux")]
        Command::Cluster(Cluster::Repair { options, yes }) => {
            Box::pin(cluster::repair::run(&env, options, yes)).await
        }
        Command::Cluster(Cluster::RestoreStatus) => {
            cluster::backup::show_restore(env.out, &env.plasmavmc().await?.cluster_restore().await?)
        }
        Command::Cluster(Cluster::RotateKeys { force, yes }) => {
            Box::pin(cluster::rotate_keys::run(&env, force, yes)).await
        }
        Command::Cluster(Cluster::Releases) => cluster::upgrade::list(&env).await,
        Command::Cluster(Cluster::Upgrade {
            program,
            finalize,
            force,
        }) => cluster::upgrade::upgrade(&env, program.as_deref(), finalize, force).await,
        Command::Cluster(Cluster::Rollback { to, dry_run, force }) => {
            cluster::upgrade::rollback(&env, to, dry_run, force).await
        }
        Command::Cluster(Cluster::Rollout(command)) => Box::pin(cluster::rollout::run(&env, command)).await,
        Command::Login(login) => session::login(&env, login).await,
        Command::Logout => session::logout(&env.context).await,
        Command::Context(command) => context::run(&env, command).await,
        Command::Whoami => session::whoami(&env).await,
        Command::Image(command) => image::run(&env, command).await,
        Command::Vm(command) => vm::run(&env, command).await,
        Command::Run(args) => Box::pin(vm::run::run(&env, *args)).await,
        Command::Op(command) => op::run(&env, command).await,
        Command::Events { after } => events::run(&env, after).await,
        Command::Inventory(args) => inventory::run(&env, args).await,
        Command::Node(command) => node::run(&env, command).await,
        Command::Metal(command) => metal::run(&env, &data, command).await,
        Command::Volume(command) => volume::run(&env, command).await,
        Command::Backup(command) => backup::run(&env, command).await,
        Command::Group(command) => group::run(&env, command).await,
        Command::Network(command) => network::run(&env, command).await,
        Command::Device(command) => device::run(&env, command).await,
        Command::Bridge(command) => network::bridge::run(&env, command).await,
        Command::Overlay(command) => network::overlay::run(&env, command).await,
        Command::IpPool(command) => network::edge::ip_pool::run(&env, command).await,
        Command::FloatingIp(command) => network::edge::floating_ip::run(&env, command).await,
        Command::PortForward(command) => network::edge::floating_ip::run_forward(&env, command).await,
        Command::LoadBalancer(command) => network::edge::load_balancer::run(&env, command).await,
        Command::SecurityGroup(command) => network::security_group::run(&env, command).await,
        Command::Quota(command) => quota::run(&env, command).await,
        Command::Chainfire(command) => chainfire::run(&env, command).await,
        Command::Notification(command) => notification::run(&env, command).await,
        Command::Trash(command) => trash::run(&env, command).await,
        Command::Orphan(command) => orphan::run(&env, command).await,
        Command::Metrics(command) => metrics::run(&env, command).await,
        Command::Db(command) => db::run(&env, command).await,
        Command::Dns(command) => dns::run(&env, command).await,
        Command::Iam(command) => iam::run(&env, command).await,
        Command::Project(command) => iam::run(&env, Iam::Project(command)).await,
        Command::Audit(command) => audit::run(&env, command).await,
        Command::Man { directory } => man::write(&directory),
        Command::Completion { shell } => completion::print_script(shell),
        Command::Version => {
            let version = env!("HEARTH_VERSION");
            let document = serde_json::json!({ "version": version });
            env.out.show(&document, &[("hearth", version.to_owned())])
        }
    }
}

#[cfg(target_os = "linux")]
fn up_options(options: Up) -> up::Options {
    up::Options {
        units: InstallUnits::from_flags(options.install_units, options.yes),
        cluster: options.cluster,
        first_vm: !options.no_first_vm,
        accept_data_loss: options.accept_data_loss,
        image: options.tiny_image,
    }
}

#[cfg(target_os = "linux")]
async fn join_cluster(data: &Path, options: Join, context: &Context) -> Result<()> {
    hide_token()?;
    let options = join::Options {
        units: InstallUnits::from_flags(options.install_units, options.yes),
        cluster_address: options.at,
        token: options.token,
        address: options.address,
        image: options.tiny_image,
    };
    join::run(data, &options, context).await
}

/// If the command line has a join token, re-executes this program with the token in the environment instead.
/// Every user can read a process's command line, but only its owner can read its environment.
#[cfg(target_os = "linux")]
fn hide_token() -> Result<()> {
    let mut other_args = vec![];
    let mut token = None;
    let mut remaining_args = std::env::args_os().skip(1);
    while let Some(arg) = remaining_args.next() {
        match arg.to_str().and_then(|arg| arg.strip_prefix("--token")) {
            // `--token VALUE`
            Some("") => token = remaining_args.next(),
            // `--token=VALUE`
            Some(rest) => token = rest.strip_prefix('=').map(OsString::from),
            None => other_args.push(arg),
        }
    }
    let Some(token) = token else { return Ok(()) };
    let executable = std::env::current_exe().context("cannot find the path of this executable")?;
    // `exec` returns only if it fails.
    let error = std::process::Command::new(executable)
        .args(other_args)
        .env(TOKEN_VARIABLE, token)
        .exec();
    Err(error).context("cannot re-execute without the token on the command line")
}
