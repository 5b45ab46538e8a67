//! Measures three FlareDB stores under go-ycsb's `tikv` driver, optionally beside a previous release. The CPU
//! time is that of the stores and the placement driver.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use flaredb_client::Mode;

use super::go_clients;
use super::servers::FlareDbCluster;
use crate::bench::measurement::wait_until_idle;
use crate::bench::programs::Programs;
use crate::bench::summary::table::{Sample, Side, Table};

const STORES: usize = 3;
/// The properties of every run. A record has ten fields of 100 bytes.
const COMMON_PROPERTIES: &str =
    "threadcount=64 recordcount=6400 requestdistribution=uniform tikv.one_pc=true";
/// The properties of go-ycsb's files `workloads/workloada`, `workloade` and `workloadf`.
const A: &str = "readproportion=0.5 updateproportion=0.5";
const E: &str =
    "readproportion=0 updateproportion=0 scanproportion=0.95 insertproportion=0.05 maxscanlength=1";
const F: &str = "readproportion=0.5 updateproportion=0 readmodifywriteproportion=0.5";
const WORKLOADS: [(&str, Mode, &str); 4] = [
    ("raw A", Mode::Raw, A),
    ("transactional A", Mode::Txn, A),
    ("transactional E", Mode::Txn, E),
    ("transactional F", Mode::Txn, F),
];

/// Adds the rows to `table`. The release in `previous_hearthd` fills the peer's column.
pub(in crate::bench) fn measure(
    table: &mut Table,
    programs: &Programs,
    previous_hearthd: Option<&Path>,
    rounds: usize,
    duration: Duration,
) -> Result<()> {
    let ycsb = go_clients::build("ycsb", programs)?;
    let mut releases = vec![(Side::Hearth, programs.clone())];
    if let Some(path) = previous_hearthd {
        let hearthd = path
            .canonicalize()
            .with_context(|| format!("no {}", path.display()))?;
        let previous = Programs {
            hearthd,
            ..programs.clone()
        };
        releases.push((Side::Peer, previous));
    }
    let runtime = tokio::runtime::Runtime::new()?;
    // Every round has new clusters, so that the faster release does not accumulate more versions.
    for _ in 0..rounds {
        for (side, programs) in &releases {
            let cluster = FlareDbCluster::start(STORES, programs)?;
            runtime.block_on(cluster.open())?;
            for mode in [Mode::Raw, Mode::Txn] {
                go_clients::run(Command::new(&ycsb).args(properties(&cluster, mode)))?;
            }
            let pids = cluster.driver_and_store_pids();
            for (name, mode, mix) in WORKLOADS {
                wait_until_idle(&pids)?;
                let mut command = Command::new(&ycsb);
                command.arg(format!("-for={}s", duration.as_secs()));
                command.args(properties(&cluster, mode)).args(mix.split(' '));
                let cpu_us = go_clients::cpu_us_per_operation(&mut command, &pids)?;
                let title = format!("FlareDB, {STORES} stores: go-ycsb, {name}");
                table.add(&title, *side, Sample::rate(1e6 / cpu_us, None));
            }
        }
    }
    Ok(())
}

/// Returns the properties that loading and running share.
fn properties(cluster: &FlareDbCluster, mode: Mode) -> Vec<String> {
    let client_type = match mode {
        Mode::Raw => "raw",
        Mode::Txn => "txn",
    };
    let mut properties: Vec<String> = COMMON_PROPERTIES.split(' ').map(str::to_owned).collect();
    properties.push(format!("tikv.type={client_type}"));
    properties.push(format!("tikv.pd={}", cluster.v1_address(mode)));
    properties
}
