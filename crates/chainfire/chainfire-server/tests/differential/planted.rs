//! Validates the fuzzer: it must detect every bug that is injected into the Chainfire member.

use std::time::Duration;

use super::ServerPair;

/// Number of requests within which every bug must be found.
const MAX_REQUESTS: usize = 6000;
/// The seed that is used for every bug.
const SEED: u64 = 7;

#[tokio::test(flavor = "multi_thread")]
async fn planted_bugs_are_found() {
    for bug in chainfire_core::planted::ALL {
        let Some(mut pair) = ServerPair::start(Some(bug.name())).await else {
            println!("SKIPPED: etcd is not installed (apt install etcd-server)");
            return;
        };
        // An event that does not arrive within this time counts as lost.
        pair.watch_timeout = Duration::from_secs(3);
        match pair.compare_requests(SEED, MAX_REQUESTS).await {
            Ok(_) => panic!("{} was not found in {MAX_REQUESTS} requests", bug.name()),
            Err(difference) => println!(
                "{}: {}",
                bug.name(),
                difference.lines().next().unwrap_or_default()
            ),
        }
    }
}
