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
use crate::common::{Cluster, Options, answered, until, writers};
use faults::{FAKETIME, FAULTS, Fault, Nemesis, clock};
use flaredb_client::{Pair, Pd, Raw};
use flaredb_sim::bank::{Call, Client, Database, History};
use futures::future::join_all;
use testkit::island::Island;
use testkit::sim::SimRng;
use testkit::sim::registers::history::{self, Op, Record};
use tokio::time::sleep;

/// Pause between a bank client's transactions at the standard test level. Without it, the clients use a whole
/// core.
const TELLER_PAUSE: Duration = Duration::from_millis(100);

/// Kills and restarts the placement driver. Deletes its election key, so that the new process need not wait
/// for the old lease to expire.
async fn replace_driver(cluster: &mut Cluster) {
    cluster.pd.kill();
    let config = chainfire_client::ClientConfig::new([cluster.chainfire_address.clone()]);
    let store = chainfire_client::Client::connect(&config, Some(cluster.identity("operator/root"))).unwrap();
    for candidate in store.list("/flaredb/v1/leader").await.unwrap().kvs {
        store.delete(candidate.key).await.unwrap();
    }
    cluster.pd.start();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_rise_whatever_the_next_driver_s_clock_says() {
    if !std::path::Path::new(FAKETIME).is_file() {
        return println!("SKIPPED: libfaketime is not installed (apt install faketime)");
    }
    let mut cluster = Cluster::start(&Options {
        stores: 0,
        ..Options::default()
    });
    let pd = cluster.pd();
    let kills = test_env::size(10_u64, 100);
    let first = answered(|| pd.timestamp()).await.unwrap();
    let mut last = first;
    for (_, offset) in (0..kills).zip([0, 1800, 0, 60].into_iter().cycle()) {
        cluster.pd.environment = clock(offset);
        replace_driver(&mut cluster).await;
        for _ in 0..20 {
            let now = answered(|| pd.timestamp()).await.unwrap();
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
async fn use_registers(db: &Raw, client: u32, began: Instant, over: &Cell<bool>) -> Vec<Record> {
    let micros = || u64::try_from(began.elapsed().as_micros()).unwrap();
    let mut rng = SimRng::new(client.into());
    let mut records = Vec::new();
    let mut seen = 0_u64;
    while !over.get() {
        sleep(Duration::from_millis(rng.below(30))).await;
        let key = began.elapsed().as_secs() / 2;
        let called = micros();
        let new = rng.below(u64::MAX);
        let name = key.to_be_bytes();
        let value = new.to_be_bytes();
        let (op, is_known) = match rng.below(3) {
            0 => (Op::Put(new), db.put(&name, &value, 0).await.is_ok()),
            1 => {
                let swap = db
                    .compare_and_swap(&name, Some(&seen.to_be_bytes()), Some(&value), 0)
                    .await;
                let swapped = swap.ok().map(|swap| swap.swapped);
                (Op::Cas(seen, new, swapped), swapped.is_some())
            }
            _ => {
                let Ok(found) = db.get(&name).await else { continue };
                let found = found.map(|bytes| u64::from_be_bytes(bytes[..].try_into().unwrap()));
                seen = found.unwrap_or(0);
                (Op::Get(found), true)
            }
        };
        records.push(Record {
            client,
            key,
            op,
            called,
            returned: is_known.then(micros),
        });
    }
    records
}

/// Writes short-lived keys between and after the registers, so that regions keep splitting and merging.
/// Counts the merges that it observes.
async fn churn(db: &Raw, pd: Pd, merged: &Cell<usize>, over: &Cell<bool>) {
    let pair = |n: u8| Pair {
        key: vec![0, 0, 0, 0, 0, 0, n % 2, n, 0].into(),
        value: "x".into(),
    };
    let pairs: Vec<Pair> = (0..250).map(pair).collect();
    let mut before = 0;
    for second in (0..).take_while(|_| !over.get()) {
        if second % 12 == 0 {
            // A failed write is harmless: the next round repeats it.
            let _ = db.put_all(&pairs, 3).await;
        }
        if let Ok(status) = pd.status().await {
            merged.set(merged.get() + usize::from(status.regions.len() < before));
            before = status.regions.len();
        }
        sleep(Duration::from_secs(1)).await;
    }
}

#[test]
fn registers_are_linearizable_and_transactions_isolated_through_faults() {
    Island::run(|island| {
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(Box::pin(work_through_faults(island)))
    })
    .unwrap();
}

async fn work_through_faults(island: Option<&Island>) {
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
    let mut nemesis = Nemesis::start(&mut cluster, island, seed);
    let raw = cluster.raw("tenant/a", "DEFAULT").await;
    let txn = Txn::new(&cluster);
    late_seal_fails_for_good(&txn).await;
    let bank = RefCell::<History>::default();
    let over = Cell::new(false);
    let began = Instant::now();
    let is_paced = Cell::new(false);
    let tellers = (0..4).map(async |teller| {
        let mut client = Client::new(&txn, &bank, seed ^ teller);
        while !over.get() {
            client.act().await;
            if is_paced.get() {
                sleep(TELLER_PAUSE).await;
            }
        }
    });
    let registers = (0..3).map(|client| use_registers(&raw, client, began, &over));
    let merged = Cell::new(0);
    let churning = churn(&raw, cluster.pd(), &merged, &over);
    let faults = async {
        for (_, fault) in (0..test_env::size(FAULTS.len(), 40)).zip(FAULTS.into_iter().cycle()) {
            println!("{:.1?}: {fault:?}", began.elapsed());
            // A store notices a full disk only after it has used up the space that its files have reserved.
            is_paced.set(test_env::size(fault != Fault::FullDisks, false));
            nemesis.strike(&mut cluster, fault).await;
            let enough = bank.borrow().ended() + 20;
            until("progress", async || bank.borrow().ended() >= enough).await;
            cluster.assert_alive();
        }
        until("a merge", async || merged.get() > 0).await;
        over.set(true);
    };
    let (_, records, (), ()) = tokio::join!(join_all(tellers), join_all(registers), churning, faults);
    let mut auditor = Client::new(&txn, &bank, seed);
    until("the last audit", async || auditor.audit_all().await).await;
    writers::covered(&cluster).await;
    let regions = writers::regions(&cluster).await.len();
    let records = records.concat();
    let bank = bank.borrow();
    println!(
        "{regions} regions after {} merges, {} raw operations, {} transactions: {:?}",
        merged.get(),
        records.len(),
        bank.transactions(),
        bank.kinds()
    );
    assert!(records.iter().any(|record| record.returned.is_some()));
    assert_eq!((history::check(&records), bank.check()), (Ok(()), Ok(())));
}

/// Checks that an async-commit prewrite that misses its `max_commit_ts` fails permanently. A reader may roll
/// such a transaction back at any moment, so its client must not be able to commit it.
async fn late_seal_fails_for_good(db: &Txn) {
    use flaredb_core::txn::{Mutation, Prewrite};

    let ask = async |key: &str, call: Call| {
        let mut said = None;
        until("a response", async || {
            said = db.attempt(&common::txn::key(key), &call).await;
            said.is_some()
        })
        .await;
        said.unwrap()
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
        Call::Prewrite(prewrite, false, max_commit_ts)
    };
    let seal = ask("early", prewrite("early", 0)).await.min_commit_ts;
    assert!(seal > start_ts);
    // Repeating a prewrite that succeeded in time returns the same result, even past `max_commit_ts`.
    assert_eq!(
        ask("early", prewrite("early", start_ts)).await.min_commit_ts,
        seal
    );
    assert!(ask("late", prewrite("late", start_ts)).await.error.is_some());
    assert!(ask("late", prewrite("late", 0)).await.error.is_some());
    assert!(
        ask("late", Call::Commit(start_ts, db.now().await))
            .await
            .error
            .is_some()
    );
}
