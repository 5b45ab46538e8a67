//! Measures FlashDNS's startup cost when many records are stored in Chainfire.

use anyhow::Result;
use chainfire_client::{Op, Txn};
use tokio::runtime::Runtime;

use super::servers::{DnsEnv, Product, SETTLE_TIME, Server};
use crate::bench::cluster::{self, Cluster};
use crate::bench::programs::Programs;

/// The API's limit on names per zone.
const NAMES_PER_PROJECT: usize = 10_000;
const NAMES_PER_TXN: usize = 125;
const TYPE_A: u8 = 1;

fn zone(n: usize) -> String {
    format!("p{}.hearth.internal.", n / NAMES_PER_PROJECT)
}

fn name(n: usize) -> String {
    format!("h{n}.{}", zone(n))
}

/// Returns a put of name `n` in the format that the API stores. Using the API itself would require a login.
fn put(n: usize) -> Op {
    let value = format!(r#"{{"version":1,"sets":[{{"type":1,"ttl_s":300,"data":["0a{n:06x}"]}}]}}"#);
    Op::put(format!("/flashdns/v1/zones/{}/names/{}", zone(n), name(n)), value)
}

/// Starts FlashDNS with `names` names in Chainfire, and then restarts it with the state that it saved to
/// disk.
pub(super) fn run(programs: &Programs, runtime: &Runtime, names: usize) -> Result<()> {
    let cluster = Cluster::start(cluster::Product::Chainfire, 1, programs)?;
    runtime.block_on(cluster.connect())?;
    let env = DnsEnv::new(&cluster, programs, &[])?;
    let store = env.chainfire_client()?;
    let mut revision = 0;
    for first in (0..names).step_by(NAMES_PER_TXN) {
        let puts = (first..names.min(first + NAMES_PER_TXN)).map(put);
        revision = runtime.block_on(store.txn(Txn::new().then(puts)))?.revision;
    }
    // Simulate records that are older than the one hour of history that Chainfire retains.
    runtime.block_on(store.compact(revision))?;
    // Waits until the server answers for name number `n`, and prints its resource usage so far.
    let report = |server: &Server, n, phase: &str| -> Result<()> {
        server.wait_for_records(&env, &[name(n)], TYPE_A)?;
        println!(
            "FlashDNS, {names} stored names, {phase}: {}",
            server.usage_summary()?
        );
        Ok(())
    };
    let first = Server::start(Product::FlashDns, &env)?;
    report(&first, 0, "first start")?;
    std::thread::sleep(SETTLE_TIME);
    report(&first, 0, "and until it has saved them")?;
    drop(first);
    // Add a name that the saved state lacks. The server answers for it only after it has caught up.
    runtime.block_on(store.txn(Txn::new().then([put(names)])))?;
    let server = Server::start(Product::FlashDns, &env)?;
    report(&server, 0, "restart until it answers")?;
    report(&server, names, "and until it has compared all with the store")
}
