//! Runs the same load against etcd and Chainfire.
//!
//! Both use the same disk (never a tmpfs, because fsync must be measured), plaintext client connections, and
//! their own defaults. Chainfire's members use mutual TLS between themselves, while etcd's use plaintext.
//!
//! The client and the servers share the host, so only the ratios are meaningful. The rate also depends on the
//! client's share of the cores, so the servers' CPU time per operation is printed next to it.
//!
//! Rounds are interleaved (etcd, Chainfire, etcd, ...), and every row includes the load average. On a busy
//! host the ratios are unreliable, and the report says so.
//!
//! Run it with `cargo xtask-release bench chainfire`, because an unoptimised client takes CPU time away from
//! the servers.

pub(super) mod loads;
mod table;

use std::time::Duration;

use anyhow::{Context, Result};

use self::loads::BenchCase;
use self::table::Measurements;
use crate::bench::args::{BenchArgs, Load};
use crate::bench::cluster::{Cluster, Product};
use crate::bench::procfs::load_average;
use crate::bench::programs::{etcd_version, programs_with_etcd};

/// Default numbers of concurrent clients.
const CLIENT_COUNTS: [usize; 3] = [1, 100, 1000];

/// Default numbers of cluster members.
const CLUSTER_SIZES: [usize; 2] = [1, 3];

pub(super) fn run(args: &BenchArgs) -> Result<()> {
    let programs = programs_with_etcd(args)?;
    let or_default = |requested: &[usize], default: &[usize]| {
        if requested.is_empty() {
            default.to_vec()
        } else {
            requested.to_vec()
        }
    };
    let loads = if args.load.is_empty() {
        <Load as clap::ValueEnum>::value_variants().to_vec()
    } else {
        args.load.clone()
    };
    let client_counts = or_default(&args.clients, &CLIENT_COUNTS);
    let duration = Duration::from_secs(args.seconds());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut measurements = Measurements::new();
    for round in 1..=args.rounds() {
        for members in or_default(&args.members, &CLUSTER_SIZES) {
            for product in [Product::Etcd, Product::Chainfire] {
                eprintln!(
                    "round {round}: {product:?}, {members} member(s), load average {:.2}",
                    load_average()
                );
                let cluster = Cluster::start(product, members, &programs)?;
                let channels = runtime.block_on(cluster.connect())?;
                runtime.block_on(loads::fill(&channels))?;
                for load in &loads {
                    for clients in &client_counts {
                        let case = BenchCase {
                            members,
                            load: *load,
                            clients: *clients,
                        };
                        let measurement = runtime
                            .block_on(loads::measure(&cluster, &channels, case, duration))
                            .with_context(|| format!("{product:?}, {case:?}"))?;
                        measurements.entry((case, product)).or_default().push(measurement);
                    }
                }
            }
        }
    }
    table::print(&measurements, args, &etcd_version(&programs));
    Ok(())
}
