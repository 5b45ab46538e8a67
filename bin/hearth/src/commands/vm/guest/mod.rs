//! Dispatches the commands that interact with a VM's guest.

pub(super) mod boot;
mod copy;
mod exec;
pub(super) mod info;
mod ssh;

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;

use crate::cli::vm::guest::VmGuest;
use crate::commands::env::Env;
use crate::commands::metric_history;

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: VmGuest) -> Result<()> {
    match command {
        VmGuest::Exec(args) => exec::run(env, client, project, args).await,
        VmGuest::Cp { source, destination } => copy::run(client, project, &source, &destination).await,
        VmGuest::Ssh { target, args } => ssh::run(client, project, &target, &args).await,
        VmGuest::Metrics(query) => {
            let history = client.vm_metrics(project, &query.name, query.since).await?;
            metric_history::show(env, &history, query.since)
        }
    }
}
