//! `hearthd`: all of Hearth's servers, one process per role, and the supervisor that starts them.
//!
//! This crate contains no role logic. It derives a role's configuration from the node spec, starts logging,
//! passes the configuration to the role's crate, and turns signals into an orderly shutdown.
//!
//! Entry points:
//! - `hearthd ROLE --node FILE` or `--config FILE` (see `roles`)
//! - `hearthd supervise --data-dir DIR`
//! - `hearthd process NAME --data-dir DIR`
//! - `hearthd validate --node FILE`
//!
//! Each process runs exactly one role. A role's failure results in a non-zero exit, so that the supervisor or
//! systemd notices it.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{ArgGroup, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use hearth_allocator as _;
use hearth_node::roles::ROLES;

mod certificate;
mod chainfire_tool;
mod data_format;
mod etcd;
mod launch;
mod log_rotation;
mod roles;
mod source;
mod store_check;
mod supervise;

#[derive(Parser)]
#[command(
    name = "hearthd",
    version = env!("HEARTH_VERSION"),
    about = "The servers of Hearth, one process per role"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// The subcommands that are not roles.
#[derive(Subcommand)]
enum Command {
    /// Start and supervise this node's processes
    Supervise {
        /// The node's data directory
        #[arg(long)]
        data_dir: PathBuf,
        /// Start a new session, so that closing the terminal stops nothing
        #[arg(long)]
        detach: bool,
    },
    /// Run one of this node's processes without the supervisor, for systemd units
    Process {
        /// The process, such as `aegis`
        name: String,
        /// The node's data directory
        #[arg(long)]
        data_dir: PathBuf,
    },
    /// Validate a node spec and the configuration of all its processes, and list them with their roles
    Validate {
        /// The node spec
        #[arg(long, value_name = "FILE")]
        node: PathBuf,
        /// The node's data directory (default: the one whose `conf/` holds the spec)
        #[arg(long)]
        data_dir: Option<PathBuf>,
        /// Ignore edits in `conf/NAME.toml`
        #[arg(long)]
        spec_only: bool,
    },
    /// Update `conf/` and print the processes that this build runs (used by the supervisor)
    #[command(hide = true)]
    Plan {
        #[arg(long)]
        data_dir: PathBuf,
    },
    /// List the stored formats that this build reads (used by `hearth cluster rollback`)
    #[command(hide = true)]
    Formats,
    /// Undo a stopped agent's changes to the host's network (used by `hearth down`)
    #[command(hide = true)]
    RestoreHost {
        #[arg(long)]
        agent_dir: PathBuf,
    },
    /// Shut down the guests of a stopped agent, and print the result as JSON (used by `hearth down`)
    #[command(hide = true)]
    StopGuests {
        #[arg(long)]
        config: PathBuf,
        #[arg(long)]
        guest_timeout: u32,
        #[arg(long)]
        timeout: u32,
    },
    /// Work on stopped Chainfire members (used by `hearth chainfire`)
    #[command(subcommand, hide = true)]
    ChainfireTool(chainfire_tool::Tool),
}

// The arguments that all roles share.
#[derive(Args)]
#[command(group = ArgGroup::new("source").required(true))]
struct RoleArgs {
    /// The configuration file. For one in a node's `conf/`, the node spec applies too
    #[arg(long, value_name = "FILE", group = "source")]
    config: Option<PathBuf>,
    /// The node spec (`conf/node.toml`) to derive the configuration from
    #[arg(long, value_name = "FILE", group = "source")]
    node: Option<PathBuf>,
    /// Which process to run, if the node has several of this role
    #[arg(long, value_name = "NAME", conflicts_with = "config")]
    process: Option<String>,
    /// Validate the configuration and exit
    #[arg(long)]
    check_config: bool,
    /// Print the configuration with all defaults and exit
    #[arg(long, conflicts_with = "check_config")]
    dump_config: bool,
    /// Start a new session (the supervisor passes this)
    #[arg(long, hide = true)]
    own_session: bool,
}

fn command() -> clap::Command {
    let roles = ROLES
        .iter()
        .map(|role| RoleArgs::augment_args(clap::Command::new(role.name)).about(role.about));
    Cli::command().subcommands(roles).subcommand(etcd::command())
}

fn run() -> Result<ExitCode> {
    if let Some(arguments) = etcd::arguments() {
        return etcd::run(arguments).map(|()| ExitCode::SUCCESS);
    }
    let matches = command().get_matches();
    if let Some((name, args)) = matches.subcommand()
        && let Some(role) = hearth_node::roles::find(name)
    {
        launch::run(role, &RoleArgs::from_arg_matches(args)?)?;
        return Ok(ExitCode::SUCCESS);
    }

    match Cli::from_arg_matches(&matches)?.command {
        Command::Supervise { data_dir, detach } => supervise::run(&data_dir, detach)?,
        Command::Process { name, data_dir } => supervise::exec_process(&data_dir, &name)?,
        Command::Validate {
            node,
            data_dir,
            spec_only,
        } => launch::validate(&node, data_dir.as_deref(), spec_only)?,
        Command::Plan { data_dir } => supervise::print_plan(&data_dir)?,
        Command::Formats => kindling_server::readable_formats().for_each(|id| println!("{id}")),
        Command::RestoreHost { agent_dir } => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(plasmavmc_agent::restore_host(&agent_dir))?;
        }
        Command::StopGuests {
            config,
            guest_timeout,
            timeout,
        } => {
            let limits = plasmavmc_agent::ShutdownLimits {
                guest: std::time::Duration::from_secs(guest_timeout.into()),
                total: std::time::Duration::from_secs(timeout.into()),
            };
            stop_guests(&config, limits)?;
        }
        Command::ChainfireTool(tool) => {
            // The tool has already printed the error as JSON for its caller.
            if !chainfire_tool::run(tool)? {
                return Ok(ExitCode::FAILURE);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn stop_guests(config_file: &std::path::Path, limits: plasmavmc_agent::ShutdownLimits) -> Result<()> {
    let config: plasmavmc_agent::Config = hearth_service::config::load(config_file)?;
    hearth_service::telemetry::init(&config.service);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let report = runtime.block_on(plasmavmc_agent::stop_guests(config, limits))?;
    println!("{}", serde_json::to_string(&report)?);
    Ok(())
}

fn main() -> ExitCode {
    hearth_service::set_version(env!("HEARTH_VERSION"));
    run().unwrap_or_else(|error| {
        // This is the only place where the whole error chain is printed.
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_is_compatible_with_the_baseline() {
        let current = api_baseline::command_line::describe(command());
        api_baseline::assert_compatible(&api_baseline::breaks("hearthd", &current).unwrap());
    }
}
