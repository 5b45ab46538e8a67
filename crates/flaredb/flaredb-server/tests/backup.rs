//! Tests that a backup taken during concurrent bank transfers is a consistent snapshot, and that an
//! interrupted restore can be resumed.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::common::txn::{Txn, delete, put};
use crate::common::{Cluster, Options, WAIT_TIMEOUT, retry_transient};
use flaredb_client::backup::{Backup, BackupError, Header, KeyspaceHandle, Totals, save};
use flaredb_client::wire::own::{CreateRequest, Database, DatabaseState};
use flaredb_client::{Item, KeyspaceCursor, KeyspaceId, Mode, Raw};
use flaredb_core::keys::DEFAULT;
use test_env::wait;

const CLIENTS: usize = 4;
/// Number of accounts per client. Only that client transfers between them.
const ACCOUNTS_PER_CLIENT: usize = 30;
const OPENING_BALANCE: i64 = 100;
const NO_TTL: u64 = 0;
const NO_QUOTA: u64 = 0;
/// The quota in the backup's header. Any non-zero value shows that the header records it.
const HEADER_QUOTA_BYTES: u64 = 1;
/// A TTL that outlasts the test.
const LONG_TTL_S: u64 = 100_000;
/// Number of long-lived raw keys, `raw000` and up.
const RAW_KEYS: u32 = 150;
const LARGE_VALUE_BYTES: usize = 300_000;
/// Long enough that the locks of a running transfer never expire.
const TRANSFER_LOCK_TTL_MS: u64 = 120_000;
const ABANDONED_LOCK_TTL_MS: u64 = 100;

/// Returns an account's key. The order of its parts spreads each client's accounts over different regions.
fn account(client: usize, number: usize) -> String {
    format!("account-{number:02}-{client}")
}

/// Transfers money between the client's accounts until `stop` is set.
async fn transfer(db: &Txn, client: usize, stop: &AtomicBool, transfer_count: &AtomicU64) {
    let mut balances = [OPENING_BALANCE; ACCOUNTS_PER_CLIENT];
    let mut round = 0;
    while !stop.load(Ordering::Relaxed) {
        // Arbitrary strides vary the pair of accounts.
        let from = round * 7 % ACCOUNTS_PER_CLIENT;
        let to = (round * 11 + 13) % ACCOUNTS_PER_CLIENT;
        round += 1;
        if from == to {
            continue;
        }
        let amount = 1 + client as i64;
        balances[from] -= amount;
        balances[to] += amount;
        let updates = [
            (account(client, from), balances[from]),
            (account(client, to), balances[to]),
        ];

        // Write both accounts in one two-phase commit.
        let start_ts = db.now().await;
        let (primary, _) = &updates[0];
        for (name, balance) in &updates {
            let mutation = put(name, &balance.to_string());
            assert_eq!(
                db.prewrite(&mutation, primary, start_ts, TRANSFER_LOCK_TTL_MS)
                    .await,
                []
            );
        }
        let commit_ts = db.now().await;
        for (name, _) in &updates {
            assert_eq!(db.commit(name, start_ts, commit_ts).await, None);
        }
        transfer_count.fetch_add(1, Ordering::Relaxed);
    }
}

fn open_keyspace(cluster: &Cluster, keyspace: KeyspaceId) -> KeyspaceHandle {
    KeyspaceHandle {
        pd: cluster.pd(),
        identity: Some(cluster.identity("operator/root")),
        keyspace,
    }
}

fn description_for_header(name: &str) -> Database {
    Database {
        name: name.to_owned(),
        quota_bytes: HEADER_QUOTA_BYTES,
        ..Database::default()
    }
}

async fn read_all(handle: &KeyspaceHandle) -> Vec<Item> {
    let now = retry_transient(|| handle.pd.timestamp()).await.unwrap();
    let mut content = KeyspaceCursor::new(&handle.pd, handle.identity.clone(), handle.keyspace, now);
    let mut items = Vec::new();
    while let Some(item) = content.next().await.unwrap() {
        items.push(item);
    }
    items
}

fn by_key(items: &[Item], mode: Mode) -> BTreeMap<String, String> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let matching = items.iter().filter(|item| item.mode == mode);
    matching
        .map(|item| (text(&item.key), text(&item.value)))
        .collect()
}

async fn create_database(cluster: &Cluster, name: &str, quota_bytes: u64) -> KeyspaceId {
    let pd = cluster.pd();
    let request = CreateRequest {
        name: name.to_owned(),
        quota_bytes,
        ..CreateRequest::default()
    };
    wait::until_async(&format!("`{name}` is created"), WAIT_TIMEOUT, async || {
        // The database may have been created even if the response is lost.
        let _ = pd.create_database(&request).await;
        let databases = retry_transient(|| pd.databases()).await.unwrap();
        let database = databases.iter().find(|database| database.name == name)?;
        let is_created = database.state() != DatabaseState::Making;
        is_created.then_some(KeyspaceId(database.keyspace))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_during_transfers_is_consistent_and_restorable() {
    let options = Options {
        // Use small regions, so that they split during the backup and the restore.
        region_max_keys: 60,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    let raw = cluster.raw("tenant/a", "DEFAULT").await;
    let db = Txn::new(&cluster);

    write_raw_keys(&raw).await;

    // Open the accounts. Add a deleted key, a large value and the locks of crashed clients.
    let start_ts = db.now().await;
    for client in 0..CLIENTS {
        let names = (0..ACCOUNTS_PER_CLIENT).map(|number| account(client, number));
        for name in names {
            db.commit_one_phase(&[put(&name, &OPENING_BALANCE.to_string())], start_ts)
                .await
                .unwrap();
        }
    }
    db.write(put("deleted", "x")).await;
    db.write(delete("deleted")).await;
    db.write(put("large", &"v".repeat(LARGE_VALUE_BYTES))).await;
    abandon_transactions(&db).await;

    // The backup file opens only if it is complete.
    let (header, totals, file) = back_up_under_load(&mut cluster, &db).await;
    let mut backup = Backup::open(Cursor::new(file.clone())).unwrap();
    assert_eq!(backup.header(), &header);
    assert_eq!(backup.totals(), totals);
    // A truncated file is reported as such (`Cut`), or as not being a backup at all (`Foreign`).
    for length in [0, 40, file.len() / 2, file.len() - 1] {
        let truncated = Backup::open(Cursor::new(file[..length].to_vec()));
        assert!(
            matches!(truncated, Err(BackupError::Cut | BackupError::Foreign)),
            "{truncated:?}"
        );
    }

    check_restore_refuses_other_data(&cluster, &mut backup).await;

    let copy = restore_with_interruption(&cluster, &mut backup, totals).await;
    check_restored_content(&copy).await;
    cluster.assert_alive();
}

/// Writes [`RAW_KEYS`] keys, each with its number as the value. The odd ones have a long TTL. Also writes the
/// key `short`, which expires in a second.
async fn write_raw_keys(raw: &Raw) {
    for number in 0..RAW_KEYS {
        let key = format!("raw{number:03}");
        let value = number.to_string();
        let ttl_s = if number % 2 == 0 { NO_TTL } else { LONG_TTL_S };
        retry_transient(|| raw.put(key.as_bytes(), value.as_bytes(), ttl_s))
            .await
            .unwrap();
    }
    let short_ttl_s = 1;
    retry_transient(|| raw.put(b"short", b"gone soon", short_ttl_s))
        .await
        .unwrap();
}

/// A restore refuses a database that holds other data, and leaves it unchanged.
async fn check_restore_refuses_other_data(cluster: &Cluster, backup: &mut Backup<Cursor<Vec<u8>>>) {
    let other = open_keyspace(cluster, create_database(cluster, "other", NO_QUOTA).await);
    let endpoints = [cluster.pd_address.clone()];
    let identity = cluster.identity("operator/root");
    let other_client = retry_transient(|| Raw::open(&endpoints, Some(identity.clone()), "other"))
        .await
        .unwrap();

    // Back up the database while it is still empty, for the second case below.
    let mut empty_file = Vec::new();
    save(&other, &description_for_header("other"), &mut empty_file, |_| {})
        .await
        .unwrap();

    // The database has a key that sorts between the backup's keys.
    retry_transient(|| other_client.put(b"raw000x", b"mine", NO_TTL))
        .await
        .unwrap();
    let result = backup.restore(&other, |_| {}).await;
    assert!(
        matches!(&result, Err(BackupError::NotEmpty(key)) if key == "raw000x"),
        "{result:?}"
    );
    assert_eq!(read_all(&other).await.len(), 1);

    // The database has a key after the backup's last key. With an empty backup, that holds for any key.
    let mut empty = Backup::open(Cursor::new(empty_file)).unwrap();
    let result = empty.restore(&other, |_| {}).await;
    assert!(
        matches!(&result, Err(BackupError::NotEmpty(key)) if key == "raw000x"),
        "{result:?}"
    );

    // The database has one of the backup's keys, with a different value.
    retry_transient(|| other_client.put(b"raw000", b"mine", NO_TTL))
        .await
        .unwrap();
    let result = backup.restore(&other, |_| {}).await;
    assert!(
        matches!(&result, Err(BackupError::NotEmpty(key)) if key == "raw000"),
        "{result:?}"
    );
}

/// Leaves two transactions as crashed clients would.
async fn abandon_transactions(db: &Txn) {
    // Only the primary key of this one is committed. That commits it, so both keys belong in the backup.
    let start_ts = prewrite_briefly(db, "half-1", "half-2").await;
    let commit_ts = db.now().await;
    assert_eq!(db.commit("half-1", start_ts, commit_ts).await, None);

    // This one is not committed, so neither key belongs in the backup.
    prewrite_briefly(db, "none-1", "none-2").await;
}

/// Prewrites two keys with locks that soon expire. Returns the transaction's start timestamp.
async fn prewrite_briefly(db: &Txn, primary: &str, secondary: &str) -> u64 {
    let start_ts = db.now().await;
    for name in [primary, secondary] {
        let errors = db
            .prewrite(&put(name, "x"), primary, start_ts, ABANDONED_LOCK_TTL_MS)
            .await;
        assert_eq!(errors, []);
    }
    start_ts
}

/// Waits until `more` additional transfers have completed.
async fn wait_for_transfers(transfer_count: &AtomicU64, more: u64) {
    let target = transfer_count.load(Ordering::Relaxed) + more;
    wait::until_async("the bank makes progress", WAIT_TIMEOUT, async || {
        transfer_count.load(Ordering::Relaxed) >= target
    })
    .await;
}

/// Takes a backup while clients write and one store is down.
async fn back_up_under_load(cluster: &mut Cluster, db: &Txn) -> (Header, Totals, Vec<u8>) {
    let stop = AtomicBool::new(false);
    let transfer_count = AtomicU64::new(0);
    let bank = open_keyspace(cluster, DEFAULT);
    let clients =
        futures::future::join_all((0..CLIENTS).map(|client| transfer(db, client, &stop, &transfer_count)));
    let back_up = async {
        wait_for_transfers(&transfer_count, 20).await;
        cluster.stores[1].kill();
        let mut file = Vec::new();
        let (header, totals) = save(&bank, &description_for_header("DEFAULT"), &mut file, |_| {})
            .await
            .unwrap();
        cluster.stores[1].start();
        wait_for_transfers(&transfer_count, 20).await;
        stop.store(true, Ordering::Relaxed);
        (header, totals, file)
    };
    let (_, (header, totals, file)) = tokio::join!(clients, back_up);
    assert_eq!(header.name.as_str(), "DEFAULT");
    assert_eq!(header.quota_bytes, HEADER_QUOTA_BYTES);
    println!("{totals:?}, {} transfers", transfer_count.load(Ordering::Relaxed));
    (header, totals, file)
}

/// Restores into a new database, interrupts the restore and resumes it. Returns that database.
async fn restore_with_interruption(
    cluster: &Cluster,
    backup: &mut Backup<Cursor<Vec<u8>>>,
    totals: Totals,
) -> KeyspaceHandle {
    // The restore exceeds this quota, which does not apply to the operator.
    let quota_bytes = 20_000;
    let copy = open_keyspace(cluster, create_database(cluster, "copy", quota_bytes).await);
    let pairs_read = AtomicU64::new(0);
    {
        let restoring = backup.restore(&copy, |progress| {
            pairs_read.store(progress.pairs(), Ordering::Relaxed)
        });
        // Interrupt ten pairs into the transactional data. Raw pairs come first in the file, so they are all
        // written by then.
        let interruption = async {
            while pairs_read.load(Ordering::Relaxed) < totals.raw + 10 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            result = restoring => println!("restored before it was interrupted: {result:?}"),
            () = interruption => {}
        }
    }

    // Resume. A restore returns the number of pairs that were already present.
    let already_present = backup.restore(&copy, |_| {}).await.unwrap();
    assert!(already_present >= u64::from(RAW_KEYS), "{already_present}");

    // Repeating the restore changes nothing. Only the expired key `short` may be missing.
    let already_present = backup.restore(&copy, |_| {}).await.unwrap();
    assert!(already_present >= totals.pairs() - 1);
    copy
}

/// The restored database is a consistent snapshot of what the test wrote.
async fn check_restored_content(copy: &KeyspaceHandle) {
    let items = read_all(copy).await;
    let raw_pairs = by_key(&items, Mode::Raw);
    let txn_pairs = by_key(&items, Mode::Txn);

    // The raw keys keep their TTLs. `write_raw_keys` gave none to the even ones.
    assert_eq!(raw_pairs.len(), RAW_KEYS as usize);
    for item in items.iter().filter(|item| item.mode == Mode::Raw) {
        let number: u32 = String::from_utf8(item.value.to_vec()).unwrap().parse().unwrap();
        let never_expires = item.ends_at_s == 0;
        assert_eq!(never_expires, number.is_multiple_of(2), "{item:?}");
    }

    // Besides the accounts, there are only the large value and the half-committed transaction's two keys.
    assert_eq!(txn_pairs.len(), CLIENTS * ACCOUNTS_PER_CLIENT + 3);
    assert_eq!(txn_pairs["large"].len(), LARGE_VALUE_BYTES);
    assert_eq!(txn_pairs["half-1"].as_str(), "x");
    assert_eq!(txn_pairs["half-2"].as_str(), "x");

    // Each client's accounts keep their total, so no transfer is in the backup only in part.
    for client in 0..CLIENTS {
        let balance_of = |number| txn_pairs[&account(client, number)].parse::<i64>().unwrap();
        let total: i64 = (0..ACCOUNTS_PER_CLIENT).map(balance_of).sum();
        assert_eq!(
            total,
            OPENING_BALANCE * ACCOUNTS_PER_CLIENT as i64,
            "client {client}"
        );
    }
}
