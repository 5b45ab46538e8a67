//! Maps each role in `hearth_node::roles` to the crate that implements it.

use anyhow::{Result, bail};

use crate::data_format::{AEGIS, AGENT, CHAINFIRE, FLAREDB, FLASHDNS, GUARD, KINDLING, PLASMAVMC, STATELESS};
use crate::launch::Job;

/// The web console's files, embedded by `build.rs`.
static CONSOLE: &[hearth_proxy::Asset] = include!(concat!(env!("OUT_DIR"), "/console.rs"));

/// Runs `job` with its role's data format and entry point. The generator of the configuration reference
/// parses these match arms.
pub(crate) fn dispatch(job: Job<'_>) -> Result<()> {
    match job.role.name {
        "chainfire" => job.run(CHAINFIRE, chainfire_server::run),
        "aegis" => job.run(AEGIS, iam_server::run),
        "flashdns" => job.run(FLASHDNS, flashdns_server::run),
        "plasmavmc" => job.run(PLASMAVMC, plasmavmc_server::run),
        "kindling" => job.run(KINDLING, kindling_server::run),
        "flaredb-pd" => job.run(STATELESS, flaredb_pd::run),
        "flaredb-server" => job.run(FLAREDB, flaredb_server::run),
        "flaredb-gateway" => job.run(STATELESS, flaredb_gateway::run),
        "metrics" => job.run(STATELESS, flaredb_metrics::run),
        "guard" => job.run(GUARD, plasmavmc_guard::run),
        "agent" => job.run(AGENT, plasmavmc_agent::run),
        "relay" => job.run(STATELESS, kindling_server::relay::run),
        "api" => job.run(STATELESS, |config, tasks| {
            hearth_proxy::run_with_console(config, tasks, CONSOLE)
        }),
        "monitor" => job.run(STATELESS, monitor_server::run),
        "node-monitor" => job.run(STATELESS, monitor_server::node::run),
        other => bail!("this build has no server for the role `{other}`"),
    }
}
