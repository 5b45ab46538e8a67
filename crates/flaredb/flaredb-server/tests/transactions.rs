//! Transactions as clients step through them: commit in one phase, and deadlocks.

use std::time::Instant;

use crate::common;
use crate::common::txn::{Txn, put};
use crate::common::{Cluster, Options, PATIENCE};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_phase_is_enough_and_circles_are_found() {
    let mut cluster = Cluster::start(&Options::default());
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let db = Txn::new(&cluster);

    let start = db.now().await;
    let seen_before = db.now().await;
    assert_eq!(db.get("a", seen_before).await, Ok(None));
    let both = [put("a", "1"), put("b", "1")];
    let at = db.at_once(&both, start).await.unwrap();
    // Committed behind everybody who has read without it, and there is nothing left to do.
    assert!(at > seen_before);
    assert_eq!(db.get("a", seen_before).await, Ok(None));
    for key in ["a", "b"] {
        assert_eq!(db.get(key, at).await.unwrap().as_deref(), Some(&b"1"[..]));
    }
    // Again is well, and says the same; another one that began before it fails.
    assert_eq!(db.at_once(&both, start).await, Ok(at));
    let late = db.at_once(&both, seen_before).await.unwrap_err();
    assert!(late[0].conflict.is_some(), "{late:?}");

    circle(&db).await;
    cluster.assert_alive();
}

/// Five transactions, each with a lock, each waiting for the next one's: the last to ask hears of the circle.
async fn circle(db: &Txn) {
    const MEMBERS: usize = 5;
    let key = |member: usize| format!("ring{}", member % MEMBERS);
    let mut starts = Vec::new();
    for member in 0..MEMBERS {
        let start = db.now().await;
        assert_eq!(db.claim(&key(member), &key(member), start).await, []);
        starts.push(start);
    }
    // Waits are forgotten unless they are said again, as clients do: on a slow machine some rounds are needed.
    let end = Instant::now() + PATIENCE;
    let deadlock = 'found: loop {
        assert!(Instant::now() < end, "nobody hears of the circle");
        for (member, start) in starts.iter().enumerate() {
            let errors = db.claim(&key(member + 1), &key(member), *start).await;
            if let Some(deadlock) = &errors[0].deadlock {
                break 'found (member, deadlock.clone());
            }
            assert!(errors[0].locked.is_some(), "{errors:?}");
        }
    };
    let (member, told) = deadlock;
    assert_eq!(told.lock_ts, starts[(member + 1) % MEMBERS]);
    assert_eq!(told.wait_chain.len(), MEMBERS);
    assert_eq!(told.deadlock_key, common::txn::key(&key(member)));
}
