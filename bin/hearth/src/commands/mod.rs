//! Dispatches the parsed command line to the commands, which have one module per resource.

mod audit;
mod authorization;
pub(crate) mod backup;
mod backup_chain;
mod bmc;
mod bridge;
mod cdrom;
mod chainfire;
#[cfg(target_os = "linux")]
mod cluster_restore;
mod console;
mod context;
mod databases;
mod db;
mod db_backup;
#[cfg(target_os = "linux")]
mod db_recover;
mod device;
mod dns;
mod edge;
mod events;
mod fetch;
mod group;
mod guest;
mod guest_data;
mod iam;
mod image;
mod inventory;
mod listing;
mod local_disk;
mod logs;
mod maintenance;
mod man;
mod metal;
mod metrics;
mod network;
mod network_trace;
mod nic;
mod node;
mod node_remove;
mod notification;
pub(crate) mod op;
mod orphan;
mod overlay;
mod pools;
mod quota;
mod replication;
mod rotate_keys;
mod security;
mod session;
mod text_file;
mod trash;
mod trust;
mod upgrade;
mod usage;
pub(crate) mod vm;
mod vm_backup;
mod vm_batch;
mod vm_export;
mod vm_import;
mod vm_snapshot;
mod vm_update;
mod vnc;
mod volume;
mod volume_contents;

use std::ffi::OsString;
#[cfg(target_os = "linux")]
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;

use crate::cli::{Cli, Cluster, Command, Global, Join, Node, TOKEN_VARIABLE, Up};
use crate::cluster::status;
#[cfg(target_os = "linux")]
use crate::cluster::unit_files::InstallUnits;
#[cfg(target_os = "linux")]
use crate::cluster::{config, doctor, down, init, join, up};
use crate::context::Context;
use crate::output::{Output, note};

/// The output format, context and global options that every command receives.
pub(crate) struct Env {
    pub(crate) out: Output,
    pub(crate) context: Context,
    pub(crate) global: Global,
}

impl Env {
    /// Returns a PlasmaVMC client that acts as the signed-in user.
    pub(crate) async fn plasmavmc(&self) -> Result<PlasmaClient> {
        self.context.plasmavmc().await
    }

    /// Returns the project that the user selected, or else the context's default project.
    pub(crate) fn project(&self) -> Result<Name> {
        self.context.project(self.global.project.as_ref())
    }
}

/// Returns the context that the command runs in.
fn context_for(cli: &Cli) -> Context {
    // These commands ignore the idempotency key: they make many unrelated changes, and are safe to repeat
    // without one.
    let is_setup = matches!(cli.command, Command::Up(_) | Command::Join(_));
    let ignores_key = is_setup || matches!(cli.command, Command::Node(Node::Remove { .. }));
    let idempotency_key = if ignores_key {
        None
    } else {
        cli.global.idempotency_key.clone()
    };
    let context = Context::new(cli.global.context.clone()).with_idempotency_key(idempotency_key);
    let edits_context = is_setup
        || matches!(
            cli.command,
            Command::Login(_)
                | Command::Logout
                | Command::Context(_)
                | Command::Reset { .. }
                | Command::Cluster(Cluster::Restore(_))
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
    let env = Env {
        out,
        context: context_for(&cli),
        global: cli.global,
    };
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
        | Command::Cluster(Cluster::Init(_) | Cluster::Restore(_)) => crate::failure::needs_linux(),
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
        Command::Cluster(Cluster::Backup(command)) => backup::cluster::run(&env, command).await,
        #[cfg(target_os = "linux")]
        Command::Cluster(Cluster::Restore(options)) => {
            Box::pin(cluster_restore::run(&data, *options, &env)).await
        }
        Command::Cluster(Cluster::RestoreStatus) => {
            backup::cluster::show_restore(env.out, &env.plasmavmc().await?.cluster_restore().await?)
        }
        Command::Cluster(Cluster::RotateKeys { force, yes }) => {
            Box::pin(rotate_keys::run(&env, force, yes)).await
        }
        Command::Cluster(Cluster::Releases) => upgrade::list(&env).await,
        Command::Cluster(Cluster::Upgrade {
            program,
            finalize,
            force,
        }) => upgrade::upgrade(&env, program.as_deref(), finalize, force).await,
        Command::Cluster(Cluster::Rollback { to, dry_run, force }) => {
            upgrade::rollback(&env, to, dry_run, force).await
        }
        Command::Login(login) => session::login(&env, login).await,
        Command::Logout => session::logout(&env.context).await,
        Command::Context(command) => context::run(&env, command).await,
        Command::Whoami => session::whoami(&env).await,
        Command::Image(command) => image::run(&env, command).await,
        Command::Vm(command) => vm::run(&env, command).await,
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
        Command::Bridge(command) => bridge::run(&env, command).await,
        Command::Overlay(command) => overlay::run(&env, command).await,
        Command::IpPool(command) => edge::ip_pool::run(&env, command).await,
        Command::FloatingIp(command) => edge::floating_ip::run(&env, command).await,
        Command::PortForward(command) => edge::floating_ip::run_forward(&env, command).await,
        Command::LoadBalancer(command) => edge::load_balancer::run(&env, command).await,
        Command::SecurityGroup(command) => security::run(&env, command).await,
        Command::Quota(command) => quota::run(&env, command).await,
        Command::Chainfire(command) => chainfire::run(&env, command).await,
        Command::Notification(command) => notification::run(&env, command).await,
        Command::Trash(command) => trash::run(&env, command).await,
        Command::Orphan(command) => orphan::run(&env, command).await,
        Command::Metrics(command) => metrics::run(&env, command).await,
        Command::Db(command) => db::run(&env, command).await,
        Command::Dns(command) => dns::run(&env, command).await,
        Command::Iam(command) => iam::run(&env, command).await,
        Command::Project(command) => iam::run(&env, crate::cli::iam::Iam::Project(command)).await,
        Command::Audit(command) => audit::run(&env, command).await,
        Command::Man { directory } => man::write(&directory),
        Command::Completion { shell } => {
            // Generate into a buffer, because the generator panics on a write error.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut crate::cli::command(), "hearth", &mut script);
            crate::output::print(String::from_utf8_lossy(&script).trim_end())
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
            Some("") => token = remaining_args.next(),
            Some(rest) => token = rest.strip_prefix('=').map(OsString::from),
            None => other_args.push(arg),
        }
    }
    let Some(token) = token else { return Ok(()) };
    let executable = std::env::current_exe().context("cannot find the path of this executable")?;
    let error = std::process::Command::new(executable)
        .args(other_args)
        .env(TOKEN_VARIABLE, token)
        .exec();
    Err(error).context("cannot re-execute without the token on the command line")
}

/// Returns the data directory: `--data-dir` if set, otherwise /var/lib/hearth for root and a directory under
/// `XDG_DATA_HOME` for other users.
fn data_dir(global: &Global) -> PathBuf {
    if let Some(dir) = &global.data_dir {
        return dir.clone();
    }
    #[cfg(target_os = "linux")]
    if nix::unistd::geteuid().is_root() {
        return "/var/lib/hearth".into();
    }
    let home = std::env::var_os("XDG_DATA_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/share")));
    home.unwrap_or_else(std::env::temp_dir).join("hearth")
}

/// Reads a secret from standard input and strips the trailing newline.
pub(crate) fn secret_from_stdin() -> Result<String> {
    const MAX_SECRET_BYTES: u64 = 8 << 10;
    let text = text_file::read_up_to("secret on standard input", "-".as_ref(), MAX_SECRET_BYTES)?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}
