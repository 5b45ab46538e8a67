//! `hearthd`: every server of Hearth, one process per role, and the supervisor that starts them.
//!
//! Does not know: what a role does. It reads a role's configuration file, starts logging, hands both
//! to the role's crate, and turns signals into an ordered stop.
//! Entry points: `hearthd ROLE --config FILE` (see `roles`), `hearthd supervise --data-dir DIR`,
//! `hearthd process NAME --data-dir DIR`.
//! Invariants: one role per process; a role's failure is a non-zero exit, so that the supervisor or
//! systemd sees it.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

mod allocator;
mod chainfire_tool;
mod data_format;
mod roles;
mod supervise;

#[derive(Parser)]
#[command(
    name = "hearthd",
    version,
    about = "The servers of Hearth, one process per role"
)]
struct Cli {
    #[command(subcommand)]
    role: Role,
}

#[derive(Subcommand)]
enum Role {
    /// Run a Chainfire member
    Chainfire(RoleArgs),
    /// Run Aegis: sign-in, permissions and certificates
    Aegis(RoleArgs),
    /// Run the DNS server
    Flashdns(RoleArgs),
    /// Run FlareDB's placement driver
    FlaredbPd(RoleArgs),
    /// Run a FlareDB store
    FlaredbServer(RoleArgs),
    /// Run FlareDB's REST gateway
    FlaredbGateway(RoleArgs),
    /// Run the metrics collector
    Metrics(RoleArgs),
    /// Run Kindling, which joins and removes machines
    Kindling(RoleArgs),
    /// Run PlasmaVMC's control plane
    Plasmavmc(RoleArgs),
    /// Run a node's agent, which runs its VMs
    Agent(RoleArgs),
    /// Run a node's fencing agent, which stops HA guests when the node loses its lease
    Guard(RoleArgs),
    /// Work on stopped Chainfire members (used by `hearth chainfire`)
    #[command(subcommand, hide = true)]
    ChainfireTool(chainfire_tool::Tool),
    /// Start and supervise the processes of DIR/conf/processes.toml
    Supervise {
        /// The data directory that `hearth cluster init` created
        #[arg(long)]
        data_dir: PathBuf,
        /// Leave the caller's session, so that closing its terminal stops nothing
        #[arg(long)]
        detach: bool,
    },
    /// Run one process of DIR/conf/processes.toml as the supervisor would, for systemd's units
    Process {
        /// Its name there, such as `aegis`
        name: String,
        /// The data directory that `hearth cluster init` created
        #[arg(long)]
        data_dir: PathBuf,
    },
}

/// What every role understands.
#[derive(Args)]
struct RoleArgs {
    /// The configuration file
    #[arg(long)]
    config: PathBuf,
    /// Validate the configuration and exit
    #[arg(long)]
    check_config: bool,
    /// Print the configuration with all defaults and exit
    #[arg(long, conflicts_with = "check_config")]
    dump_config: bool,
    /// Leave the supervisor's session (the supervisor passes this)
    #[arg(long, hide = true)]
    own_session: bool,
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().role {
        Role::Chainfire(args) => roles::chainfire(&args),
        Role::Aegis(args) => roles::aegis(&args),
        Role::Flashdns(args) => roles::flashdns(&args),
        Role::FlaredbPd(args) => roles::flaredb_pd(&args),
        Role::FlaredbServer(args) => roles::flaredb_server(&args),
        Role::FlaredbGateway(args) => roles::flaredb_gateway(&args),
        Role::Metrics(args) => roles::metrics(&args),
        Role::Kindling(args) => roles::kindling(&args),
        Role::Plasmavmc(args) => roles::plasmavmc(&args),
        Role::Agent(args) => roles::agent(&args),
        Role::Guard(args) => roles::guard(&args),
        Role::ChainfireTool(tool) => match chainfire_tool::run(tool) {
            Ok(true) => Ok(()),
            // It has said why, for the program that called it.
            Ok(false) => return ExitCode::FAILURE,
            Err(error) => Err(error),
        },
        Role::Supervise { data_dir, detach } => supervise::run(&data_dir, detach),
        Role::Process { name, data_dir } => supervise::become_process(&data_dir, &name),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The one place where the whole chain is printed.
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_keeps_the_baseline() {
        let current = api_baseline::command_line::describe(<Cli as clap::CommandFactory>::command());
        api_baseline::assert_compatible(&api_baseline::baseline("hearthd").unwrap().breaks(&current));
    }
}
