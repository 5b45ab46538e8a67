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

const NO_TTL: u64 = 0;
/// Pause between a bank client's transactions. Without it, the clients use a whole core. `./test --full` runs
/// without pauses.
const BANK_CLIENT_PAUSE: Duration = Duration::from_millis(100);

/// How long the register clients use one register before they all move to the next.
const SECONDS_PER_REGISTER: u64 = 2;
/// How many bank transactions must end after each fault.
const TRANSACTIONS_AFTER_FAULT: u64 = 20;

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
    let kills = test_env::size(10_usize, 100);
    let first = retry_transient(|| pd.timestamp()).await.unwrap();
    let mut last = first;
    // The clock jumps forward and back in turn.
    let clock_offsets_s = [0, 1800, 0, 60].into_iter().cycle();
    for offset in clock_offsets_s.take(kills) {
        cluster.pd.environment = shifted_clock_env(offset);
        restart_pd(&mut cluster).await;
        for _ in 0..20 {
            let now = retry_transient(|| pd.timestamp()).await.unwrap();
            assert!(now > last, "{now} after {last}");
            last = now;
        }
    }
    // The timestamps must have followed the jump of 1800 s, or the test has proved nothing.
    assert!(
        flaredb_client::physical_ms(last - first) >= 1_800_000,
        "no clock has jumped"
    );
    println!("{kills} drivers killed");
}

/// Runs random puts, compare-and-swaps and reads on a register, which is a raw key that holds a number.
/// Returns the history for the linearizability check.
async fn run_register_client(db: &Raw, client: u32, started_at: Instant, stop: &Cell<bool>) -> Vec<Record> {
    let micros = || u64::try_from(started_at.elapsed().as_micros()).unwrap();
    let mut rng = SimRng::new(client.into());
    let mut records = Vec::new();
    let mut last_read = 0_u64;
    while !stop.get() {
        sleep(Duration::from_millis(rng.below(30))).await;
        let register = started_at.elapsed().as_secs() / SECONDS_PER_REGISTER;
        let called_at = micros();
        let new = rng.below(u64::MAX);
        let key = register.to_be_bytes();
        let value = new.to_be_bytes();
        // A write that fails may still take effect, so it is recorded with an unknown outcome.
        let (op, is_outcome_known) = match rng.below(3) {
            0 => {
                let result = db.put(&key, &value, NO_TTL).await;
                (Op::Put(new), result.is_ok())
            }
            1 => {
                let expected = last_read.to_be_bytes();
                let result = db
                    .compare_and_swap(&key, Some(&expected), Some(&value), NO_TTL)
                    .await;
                let swapped = result.ok().map(|swap| swap.swapped);
                (Op::Cas(last_read, new, swapped), swapped.is_some())
            }
            _ => {
                // A failed read has no effect, so it is not recorded.
                let Ok(stored) = db.get(&key).await else { continue };
                let stored = stored.map(|bytes| u64::from_be_bytes(bytes[..].try_into().unwrap()));
                last_read = stored.unwrap_or(0);
                (Op::Get(stored), true)
            }
        };
        records.push(Record {
            client,
            key: register,
            op,
            called_at,
            returned_at: is_outcome_known.then(micros),
        });
    }
    records
}

/// Returns a key that sorts directly after the key of `register`.
fn key_after_register(register: u64) -> Vec<u8> {
    let mut key = register.to_be_bytes().to_vec();
    key.push(0);
    key
}

/// Writes short-lived keys between and after the registers, so that regions keep splitting and merging.
/// Counts the merges that it observes.
async fn cause_splits_and_merges(db: &Raw, pd: Pd, merge_count: &Cell<usize>, stop: &Cell<bool>) {
    // The registers count up from 0. Even keys lie among them, and odd keys are moved 256 further on.
    let pair = |n: u64| {
        let register = if n.is_multiple_of(2) { n } else { n + 256 };
        Pair {
            key: key_after_register(register).into(),
            value: "x".into(),
        }
    };
    let pairs: Vec<Pair> = (0..250).map(pair).collect();
    let mut previous_region_count = 0;
    let mut second = 0;
    while !stop.get() {
        // Write the keys every 12 s. They cause splits, and then merges once they have expired.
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
        second += 1;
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
    let bank_history = RefCell::<History>::default();
    let stop = Cell::new(false);
    let started_at = Instant::now();
    let bank_clients_pause = Cell::new(false);
    let bank_clients = (0..4).map(async |client_index| {
        let mut client = Client::new(&txn, &bank_history, seed ^ client_index);
        while !stop.get() {
            client.run_transaction().await;
            if bank_clients_pause.get() {
                sleep(BANK_CLIENT_PAUSE).await;
            }
        }
    });
    let register_clients = (0..3).map(|client| run_register_client(&raw, client, started_at, &stop));
    let merge_count = Cell::new(0);
    let splitting_client = cause_splits_and_merges(&raw, cluster.pd(), &merge_count, &stop);

    // Inject the faults one at a time. The bank must make progress after each.
    let faults = async {
        let fault_count = test_env::size(FAULTS.len(), 40);
        for fault in FAULTS.into_iter().cycle().take(fault_count) {
            println!("{:.1?}: {fault:?}", started_at.elapsed());
            // A store notices a full disk only after it has used up the space that its files have reserved.
            // The clients therefore write at full speed during that fault.
            let needs_full_speed = test_env::is_full() || fault == Fault::FullDisks;
            bank_clients_pause.set(!needs_full_speed);
            nemesis.inject(&mut cluster, fault).await;
            let target_count = bank_history.borrow().ended_count() + TRANSACTIONS_AFTER_FAULT;
            until("progress", async || {
                bank_history.borrow().ended_count() >= target_count
            })
            .await;
            cluster.assert_alive();
        }
        until("a merge", async || merge_count.get() > 0).await;
        stop.set(true);
    };
    let (_, register_records, (), ()) = tokio::join!(
        join_all(bank_clients),
        join_all(register_clients),
        splitting_client,
        faults
    );

    // Read the final state, and check both histories.
    let mut auditor = Client::new(&txn, &bank_history, seed);
    until("the last audit", async || auditor.audit_all().await).await;
    writers::wait_for_full_coverage(&cluster).await;
    let regions = writers::regions(&cluster).await.len();
    let register_records = register_records.concat();
    let bank_history = bank_history.borrow();
    println!(
        "{regions} regions after {} merges, {} raw operations, {} transactions: {:?}",
        merge_count.get(),
        register_records.len(),
        bank_history.transaction_count(),
        bank_history.event_counts()
    );
    assert!(register_records.iter().any(|record| record.returned_at.is_some()));
    assert_eq!(history::check(&register_records), Ok(()));
    assert_eq!(bank_history.check(), Ok(()));
}

/// Checks that an async-commit prewrite fails permanently if it arrives after its deadline, `max_commit_ts`.
/// A reader may roll such a transaction back at any moment, so its client must not be able to commit it.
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

    // The transaction has two keys: `early` is prewritten in time, and `late` is not.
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
    let no_deadline = 0;
    let missed_deadline = start_ts;
    let in_time = send("early", prewrite("early", no_deadline)).await;
    assert!(in_time.min_commit_ts > start_ts);

    // Repeating a prewrite that succeeded in time returns the same result, even after the deadline.
    let repeated = send("early", prewrite("early", missed_deadline)).await;
    assert_eq!(repeated.min_commit_ts, in_time.min_commit_ts);

    // A first prewrite after the deadline fails, and so do a retry and a commit.
    assert!(
        send("late", prewrite("late", missed_deadline))
            .await
            .error
            .is_some()
    );
    assert!(send("late", prewrite("late", no_deadline)).await.error.is_some());
    let commit = TxnCall::Commit(start_ts, db.now().await);
    assert!(send("late", commit).await.error.is_some());
}
