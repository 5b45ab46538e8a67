//! Real processes that are killed, paused, stopped, added and drained, under the clients and checks of the simulation.
//! `FLAREDB_FAULTS` and `FLAREDB_DRIVER_KILLS` say how many; `SEED` repeats the choice of faults.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "in tests a failure is a panic"
)]

#[path = "../common/mod.rs"]
mod common;
mod kvproto;
mod stores;

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use common::txn::Txn;
use common::{Cluster, Options, answered, until, writers};
use flaredb_client::Raw;
use flaredb_client::wire::own::StoreChange;
use flaredb_sim::bank::{Call, Client, Database, History};
use futures::future::join_all;
use nix::sys::signal::Signal;
use testkit::sim::SimRng;
use testkit::sim::registers::history::{self, Op, Record};
use tokio::time::sleep;

const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// The role of a child process; nothing when it is run as a test.
#[test]
fn child() {
    common::child();
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// Kills the placement driver and starts it again, without the wait for the end of its lease.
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
    let (pd, kills) = (cluster.pd(), setting("FLAREDB_DRIVER_KILLS", 10));
    let first = answered(|| pd.timestamp()).await.unwrap();
    let mut last = first;
    for (_, offset) in (0..kills).zip(["+0", "+1800", "+0", "+60"].into_iter().cycle()) {
        cluster.pd.environment = vec![
            ("LD_PRELOAD", FAKETIME),
            ("FAKETIME", offset),
            ("DONT_FAKE_MONOTONIC", "1"),
        ];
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

/// Puts, exchanges and reads of one register after the other.
async fn use_registers(db: &Raw, client: u32, began: Instant, over: &Cell<bool>) -> Vec<Record> {
    let micros = || u64::try_from(began.elapsed().as_micros()).unwrap();
    let (mut rng, mut records, mut seen) = (SimRng::new(client.into()), Vec::new(), 0_u64);
    while !over.get() {
        sleep(Duration::from_millis(rng.below(30))).await;
        let (key, called, new) = (began.elapsed().as_secs() / 2, micros(), rng.below(u64::MAX));
        let (name, value) = (key.to_be_bytes(), new.to_be_bytes());
        let (op, is_known) = match rng.below(3) {
            0 => (Op::Put(new), db.put(&name, &value, 0).await.is_ok()),
            1 => {
                let swap = db
                    .compare_and_swap(&name, Some(&seen.to_be_bytes()), &value)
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

/// One fault, and its end.
async fn strike(cluster: &mut Cluster, fault: u64, rng: &mut SimRng) {
    let victim = usize::try_from(rng.below(4)).unwrap();
    let lasting = sleep(Duration::from_millis(rng.between(2_000, 5_000)));
    match fault % 5 {
        0 => {
            cluster.stores[victim].kill();
            lasting.await;
            cluster.stores[victim].start();
        }
        1 => {
            cluster.stores[victim].signal(Signal::SIGSTOP);
            lasting.await;
            cluster.stores[victim].signal(Signal::SIGCONT);
        }
        2 => replace_driver(cluster).await,
        3 => {
            let (pd, name) = (cluster.pd(), format!("store-{}", victim + 1));
            until("a drain", async || {
                pd.change_store(&name, StoreChange::Drain).await.is_ok()
            })
            .await;
            lasting.await;
            answered(|| pd.change_store(&name, StoreChange::Undrain))
                .await
                .unwrap();
        }
        _ => {
            cluster.stores.iter_mut().for_each(common::Server::kill);
            cluster.stores.iter_mut().for_each(common::Server::start);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registers_are_linearizable_and_transactions_isolated_through_faults() {
    let seed = setting("SEED", rand::random());
    println!("SEED={seed}");
    let options = Options {
        stores: 4,
        region_max_keys: 100,
        keep_log_entries: 50,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    let (raw, txn) = (cluster.raw("tenant/a", "DEFAULT").await, Txn::new(&cluster));
    late_seal_fails_for_good(&txn).await;
    let (bank, over, began) = (RefCell::<History>::default(), Cell::new(false), Instant::now());
    let tellers = (0..4).map(async |teller| {
        let mut client = Client::new(&txn, &bank, seed ^ teller);
        while !over.get() {
            client.act().await;
        }
    });
    let registers = (0..3).map(|client| use_registers(&raw, client, began, &over));
    let faults = async {
        let mut rng = SimRng::new(seed);
        for fault in 0..setting("FLAREDB_FAULTS", 5) {
            strike(&mut cluster, fault, &mut rng).await;
            let enough = bank.borrow().ended() + 20;
            until("progress", async || bank.borrow().ended() >= enough).await;
            cluster.assert_alive();
        }
        over.set(true);
    };
    let (_, records, ()) = tokio::join!(join_all(tellers), join_all(registers), faults);
    let mut auditor = Client::new(&txn, &bank, seed);
    until("the last audit", async || auditor.audit_all().await).await;
    writers::covered(&cluster).await;
    let (regions, records) = (writers::regions(&cluster).await.len(), records.concat());
    let bank = bank.borrow();
    println!(
        "{regions} regions, {} raw operations, {} transactions: {:?}",
        records.len(),
        bank.transactions(),
        bank.kinds()
    );
    assert!(records.iter().any(|record| record.returned.is_some()));
    assert_eq!((history::check(&records), bank.check()), (Ok(()), Ok(())));
}

/// A reader may roll such a transaction back at any moment, so its client must not be able to commit it.
async fn late_seal_fails_for_good(db: &Txn) {
    use flaredb_core::txn::{Mutation, Prewrite};

    let ask = async |key: &str, call: Call| {
        let mut said = None;
        until("an answer", async || {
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
    // What was sealed in time stays so, however late it is asked again.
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
