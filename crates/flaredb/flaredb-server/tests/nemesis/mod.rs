//! Fault injection on real processes, using the workloads and checkers of the simulation.
//!
//! Processes are killed, paused, partitioned, added and drained; disks fill up and clocks jump. Set `SEED` to
//! reproduce a sequence of faults.
mod faults;
mod kvproto;
mod stores;

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use crate::common;
use crate::common::txn::Txn;
use crate::common::{Cluster, Options, retry_transient, until, writers};
use faults::{FAKETIME, FAULTS, Fault, Nemesis, shifted_clock_env};
use flaredb_client::{Pair, Pd, Raw};
use flaredb_sim::bank::{Client, Database, History, TxnCall};
use futures::future::join_all;
use testkit::isolation::IsolatedNamespace;
use testkit::sim::SimRng;
use testkit::sim::registers::history::{self, Op, Record};
use tokio::time::sleep;

/// Pause between a bank client's transactions at the standard test level. Without it, the clients use a whole
/// core.
const BANK_CLIENT_PAUSE: Duration = Duration::from_millis(100);

/// Kills and restarts the placement driver. Deletes its election key, so that the new process need not wait
/// for the old lease to expire.
async fn restart_pd(cluster: &mut Cluster) {
    cluster.pd.kill();
    let config = chainfire_client::ClientConfig::new([cluster.chainfire_address.clone()]);
    let chainfire =
        chainfire_client::Client::connect(&config, Some(cluster.identity("operator/root"))).unwrap();
    for candidate in chainfire.list("/flaredb/v1/leader").await.unwrap().kvs {
        chainfire.delete(candidate.key).await.unwrap();
    }
    cluster.pd.start();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_increase_across_pd_restarts_with_clock_jumps() {
    if !std::path::Path::new(FAKETIME).is_file() {
        return println!("SKIPPED: libfaketime is not installed (apt install faketime)");
    }
    let mut cluster = Cluster::start(&Options {
        stores: 0,
        ..Options::default()
    });
    let pd = cluster.pd();
    let kills = test_env::size(10_u64, 100);
    let first = retry_transient(|| pd.timestamp()).await.unwrap();
    let mut last = first;
    // The clock jumps forward and back in turn.
    let clock_offsets_s = [0, 1800, 0, 60].into_iter().cycle();
    for (_, offset) in (0..kills).zip(clock_offsets_s) {
        cluster.pd.environment = shifted_clock_env(offset);
        restart_pd(&mut cluster).await;
        for _ in 0..20 {
            let now = retry_transient(|| pd.timestamp()).await.unwrap();
            assert!(now > last, "{now} after {last}");
            last = now;
        }
    }
    assert!(
        flaredb_client::physical_ms(last - first) >= 1_800_000,
        "no clock has jumped"
    );
    println!("{kills} drivers killed");
}

/// Runs random puts, compare-and-swaps and reads on a register, moving to a new register every two seconds.
/// Returns the history for the linearizability check.
async fn run_register_client(db: &Raw, client: u32, started_at: Instant, stop: &Cell<bool>) -> Vec<Record> {
    let micros = || u64::try_from(started_at.elapsed().as_micros()).unwrap();
    let mut rng = SimRng::new(client.into());
    let mut records = Vec::new();
    let mut last_read = 0_u64;
    while !stop.get() {
        sleep(Duration::from_millis(rng.below(30))).await;
        let key = started_at.elapsed().as_secs() / 2;
        let called_at = micros();
        let new = rng.below(u64::MAX);
        let name = key.to_be_bytes();
        let value = new.to_be_bytes();
        let (op, is_known) = match rng.below(3) {
            0 => (Op::Put(new), db.put(&name, &value, 0).await.is_ok()),
            1 => {
                let swap = db
                    .compare_and_swap(&name, Some(&last_read.to_be_bytes()), Some(&value), 0)
                    .await;
                let swapped = swap.ok().map(|swap| swap.swapped);
                (Op::Cas(last_read, new, swapped), swapped.is_some())
            }
            _ => {
                let Ok(stored) = db.get(&name).await else { continue };
                let stored = stored.map(|bytes| u64::from_be_bytes(bytes[..].try_into().unwrap()));
                last_read = stored.unwrap_or(0);
                (Op::Get(stored), true)
            }
        };
        records.push(Record {
            client,
            key,
            op,
            called_at,
            returned_at: is_known.then(micros),
        });
    }
    records
}

/// Writes short-lived keys between and after the registers, so that regions keep splitting and merging.
/// Counts the merges that it observes.
async fn churn(db: &Raw, pd: Pd, merge_count: &Cell<usize>, stop: &Cell<bool>) {
    // A register's key is a big-endian `u64`. The ninth byte keeps these keys distinct from them.
    let pair = |n: u8| Pair {
        key: vec![0, 0, 0, 0, 0, 0, n % 2, n, 0].into(),
        value: "x".into(),
    };
    let pairs: Vec<Pair> = (0..250).map(pair).collect();
    let mut previous_region_count = 0;
    for second in (0..).take_while(|_| !stop.get()) {
        if second % 12 == 0 {
            // A failed write is harmless: the next round repeats it.
            let ttl_s = 3;
            let _ = db.put_all(&pairs, ttl_s).await;
        }
        if let Ok(status) = pd.status().await {
            if status.regions.len() < previous_region_count {
                merge_count.set(merge_count.get() + 1);
            }
            previous_region_count = status.regions.len();
        }
        sleep(Duration::from_secs(1)).await;
    }
}

#[test]
fn registers_are_linearizable_and_transactions_isolated_through_faults() {
    IsolatedNamespace::run(|namespace| {
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(Box::pin(run_workloads_with_faults(namespace)))
    })
    .unwrap();
}

async fn run_workloads_with_faults(namespace: Option<&IsolatedNamespace>) {
    let seed = test_env::seed(1);
    let options = Options {
        stores: 4,
        region_max_keys: 100,
        keep_log_entries: 50,
        sweep_ms: 1_000,
        merge_after_s: 1,
        ..Options::default()
    };
    let mut cluster = Cluster::prepare(&options);
    let mut nemesis = Nemesis::start(&mut cluster, namespace, seed);
    let raw = cluster.raw("tenant/a", "DEFAULT").await;
    let txn = Txn::new(&cluster);
    check_late_async_prewrite_fails_permanently(&txn).await;

    // Three workloads run at once: bank transfers, raw registers, and writes that cause splits and merges.
    let bank = RefCell::<History>::default();
    let stop = Cell::new(false);
    let started_at = Instant::now();
    let is_paced = Cell::new(false);
    let bank_clients = (0..4).map(async |client_index| {
        let mut client = Client::new(&txn, &bank, seed ^ client_index);
        while !stop.get() {
            client.run_transaction().await;
            if is_paced.get() {
                sleep(BANK_CLIENT_PAUSE).await;
            }
        }
    });
    let registers = (0..3).map(|client| run_register_client(&raw, client, started_at, &stop));
    let merge_count = Cell::new(0);
    let churning = churn(&raw, cluster.pd(), &merge_count, &stop);

    // Inject the faults one at a time. The bank must make progress after each.
    let faults = async {
        let fault_count = test_env::size(FAULTS.len(), 40);
        for fault in FAULTS.into_iter().cycle().take(fault_count) {
            println!("{:.1?}: {fault:?}", started_at.elapsed());
            // A store notices a full disk only after it has used up the space that its files have reserved.
            is_paced.set(test_env::size(fault != Fault::FullDisks, false));
            nemesis.inject(&mut cluster, fault).await;
            let target_count = bank.borrow().ended_count() + 20;
            until("progress", async || bank.borrow().ended_count() >= target_count).await;
            cluster.assert_alive();
        }
        until("a merge", async || merge_count.get() > 0).await;
        stop.set(true);
    };
    let (_, records, (), ()) = tokio::join!(join_all(bank_clients), join_all(registers), churning, faults);

    // Read the final state, and check both histories.
    let mut auditor = Client::new(&txn, &bank, seed);
    until("the last audit", async || auditor.audit_all().await).await;
    writers::wait_for_full_coverage(&cluster).await;
    let regions = writers::regions(&cluster).await.len();
    let records = records.concat();
    let bank = bank.borrow();
    println!(
        "{regions} regions after {} merges, {} raw operations, {} transactions: {:?}",
        merge_count.get(),
        records.len(),
        bank.transaction_count(),
        bank.event_counts()
    );
    assert!(records.iter().any(|record| record.returned_at.is_some()));
    assert_eq!(history::check(&records), Ok(()));
    assert_eq!(bank.check(), Ok(()));
}

/// Checks that an async-commit prewrite that misses its `max_commit_ts` fails permanently. A reader may roll
/// such a transaction back at any moment, so its client must not be able to commit it.
async fn check_late_async_prewrite_fails_permanently(db: &Txn) {
    use flaredb_core::txn::{Mutation, Prewrite};

    let send = async |key: &str, call: TxnCall| {
        let mut response = None;
        until("a response", async || {
            response = db.attempt(&common::txn::key(key), &call).await;
            response.is_some()
        })
        .await;
        response.unwrap()
    };
    let start_ts = db.now().await;
    let prewrite = |key: &str, max_commit_ts| {
        let prewrite = Prewrite {
            mutations: vec![Mutation {
                key: common::txn::key(key),
                ..Mutation::default()
            }],
            primary: common::txn::key("early"),
            secondaries: vec![common::txn::key("late")],
            start_ts,
            async_commit: true,
            ..Prewrite::default()
        };
        let one_phase = false;
        TxnCall::Prewrite(prewrite, one_phase, max_commit_ts)
    };
    let no_limit = 0;
    let min_commit_ts = send("early", prewrite("early", no_limit)).await.min_commit_ts;
    assert!(min_commit_ts > start_ts);

    // Repeating a prewrite that succeeded in time returns the same result, even past `max_commit_ts`.
    assert_eq!(
        send("early", prewrite("early", start_ts)).await.min_commit_ts,
        min_commit_ts
    );
    // A first prewrite past the limit fails, and so do a retry and a commit.
    assert!(send("late", prewrite("late", start_ts)).await.error.is_some());
    assert!(send("late", prewrite("late", no_limit)).await.error.is_some());
    assert!(
        send("late", TxnCall::Commit(start_ts, db.now().await))
            .await
            .error
            .is_some()
    );
}
