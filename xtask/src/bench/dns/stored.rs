//! Measures FlashDNS's startup cost when many records are stored in Chainfire.

use anyhow::Result;
use chainfire_client::{Op, Txn};
use tokio::runtime::Runtime;

use super::servers::{DnsEnv, Product, SETTLE_TIME, Server};
use crate::bench::cluster::{self, Cluster};
use crate::bench::programs::Programs;

/// The API's limit on names per zone. Each project has one zone.
const NAMES_PER_PROJECT: usize = 10_000;
const NAMES_PER_TXN: usize = 125;
const TYPE_A: u8 = 1;

/// Returns the zone that holds a name. The names are numbered, and fill one project's zone after another.
fn zone(name_number: usize) -> String {
    format!("p{}.hearth.internal.", name_number / NAMES_PER_PROJECT)
}

fn name(name_number: usize) -> String {
    format!("h{name_number}.{}", zone(name_number))
}

/// Returns a put of one name in the format that the API stores. Using the API itself would require a login.
fn put(name_number: usize) -> Op {
    // One A record (type 1), whose data is an address in 10.0.0.0/8 in hexadecimal.
    let value =
        format!(r#"{{"version":1,"sets":[{{"type":1,"ttl_s":300,"data":["0a{name_number:06x}"]}}]}}"#);
    Op::put(
        format!(
            "/flashdns/v1/zones/{}/names/{}",
            zone(name_number),
            name(name_number)
        ),
        value,
    )
}

/// Starts FlashDNS with `name_count` names in Chainfire, and then restarts it with the state that it saved to
/// disk.
pub(super) fn run(programs: &Programs, runtime: &Runtime, name_count: usize) -> Result<()> {
    let cluster = Cluster::start(cluster::Product::Chainfire, 1, programs)?;
    runtime.block_on(cluster.connect())?;
    let env = DnsEnv::new(&cluster, programs, &[])?;
    let store = env.chainfire_client()?;
    let mut revision = 0;
    for first in (0..name_count).step_by(NAMES_PER_TXN) {
        let puts = (first..name_count.min(first + NAMES_PER_TXN)).map(put);
        revision = runtime.block_on(store.txn(Txn::new().then(puts)))?.revision;
    }
    // Simulate records that are older than the one hour of history that Chainfire retains.
    runtime.block_on(store.compact(revision))?;

    // Waits until the server answers for the given name, and prints its resource usage so far.
    let report = |server: &Server, name_number, phase: &str| -> Result<()> {
        server.wait_for_records(&env, &[name(name_number)], TYPE_A)?;
        println!(
            "FlashDNS, {name_count} stored names, {phase}: {}",
            server.usage_summary()?
        );
        Ok(())
    };
    let first_name = 0;
    let server = Server::start(Product::FlashDns, &env)?;
    report(&server, first_name, "first start")?;
    std::thread::sleep(SETTLE_TIME);
    report(&server, first_name, "and until it has saved them")?;
    drop(server);

    // Add a name that the saved state lacks. The server answers for it only after it has caught up.
    let added_name = name_count;
    runtime.block_on(store.txn(Txn::new().then([put(added_name)])))?;
    let restarted = Server::start(Product::FlashDns, &env)?;
    report(&restarted, first_name, "restart until it answers")?;
    report(
        &restarted,
        added_name,
        "and until it has compared all with the store",
    )
}
