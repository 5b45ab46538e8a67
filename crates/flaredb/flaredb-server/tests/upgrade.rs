//! Tests that stores of this build and of the previous release, found in `HEARTH_BASELINE_PROGRAMS`, can
//! serve the same regions.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use flaredb_client::wire::kvrpcpb as kv;
use futures::future::join_all;

use crate::common::txn::{Txn, put};
use crate::common::writers::{check_writers, write_until};
use crate::common::{Cluster, Options, until};

/// Names a directory with one subdirectory of programs for each earlier release.
const BASELINE: &str = "HEARTH_BASELINE_PROGRAMS";
/// A release is named by its commit hash.
const PREVIOUS_RELEASE: &str = "42771329";
const RETAINED_LOG_ENTRIES: usize = 50;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_upgrade_from_the_previous_release_and_roll_back_without_a_lost_write() {
    if test_env::requires_full("the upgrade from the baseline release") {
        return;
    }
    let Some(baseline_dir) = std::env::var_os(BASELINE) else {
        return test_env::skip(format_args!("{BASELINE} is not set; ./test --full sets it"));
    };
    let old_program = PathBuf::from(baseline_dir).join(PREVIOUS_RELEASE).join("hearthd");
    let mut cluster = Cluster::prepare(&Options {
        keep_log_entries: RETAINED_LOG_ENTRIES as u64,
        sweep_ms: 1_000,
        is_finalized: false,
        ..Options::default()
    });
    for store in &mut cluster.stores {
        store.release = Some(old_program.clone());
        store.start();
    }
    let raw = cluster.raw("tenant/a", "DEFAULT").await;
    let txn = Txn::new(&cluster);
    let stop = AtomicBool::new(false);
    let write_count = AtomicUsize::new(0);
    let keys_per_writer = 50;
    let writers =
        join_all((0..4).map(|writer| write_until(&raw, &stop, &write_count, writer, keys_per_writer)));
    let steps = async {
        let mut versions = Vec::new();

        // Each step restarts one store. Steps 0 to 2 upgrade the three stores, and steps 3 to 5 downgrade
        // them. Step 6 stops the first store again, so that the two stores downgraded last form the quorum.
        for step in 0..7 {
            let store = &mut cluster.stores[step % 3];
            store.kill();

            // Write more entries than the log retains, so that the store must catch up from a snapshot.
            let target_count = write_count.load(Ordering::Relaxed) + 4 * RETAINED_LOG_ENTRIES;
            until("the other two stores accept writes", async || {
                write_count.load(Ordering::Relaxed) > target_count
            })
            .await;

            // Add a version of `row`, and a lock record, which leaves the value unchanged. Every version so
            // far must be readable at the timestamp of its lock record.
            let value = step.to_string();
            txn.write(put("row", &value)).await;
            let mut lock = put("row", "");
            lock.set_op(kv::Op::Lock);
            let lock_commit_ts = txn.write(lock).await;
            versions.push((lock_commit_ts, value));
            for (ts, value) in &versions {
                assert_eq!(txn.get("row", *ts).await, Ok(Some(value.clone().into())));
            }

            // Without a `release`, the store runs this build.
            let is_downgrade = step >= 3;
            store.release = if is_downgrade {
                Some(old_program.clone())
            } else {
                None
            };
            store.start();
        }
        stop.store(true, Ordering::Relaxed);
    };
    let (written, ()) = tokio::join!(writers, steps);
    // Each of the four writers has written all of its 50 keys.
    assert_eq!(check_writers(&raw, written).await, 200);
    cluster.assert_alive();
}
