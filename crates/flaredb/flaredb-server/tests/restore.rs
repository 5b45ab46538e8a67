//! Tests restoring the placement driver's records from an older backup while the stores keep their data.
//!
//! An orphan is a database that the stores hold but the restored records do not mention. An operator can
//! adopt it under a name, or delete it.

use chainfire_client::{Client, ClientConfig, KeyValue};
use flaredb_client::wire::own::{AdoptOrphanRequest, ChangeRequest, CreateRequest, Database, DatabaseState};
use flaredb_client::{Error, Pd, Raw, gateway, summary};

use crate::common::{Cluster, Options, retry_transient, until};

const NO_TTL: u64 = 0;

async fn create(pd: &Pd, name: &str) -> Database {
    let request = CreateRequest {
        name: name.to_owned(),
        ..CreateRequest::default()
    };
    let database = retry_transient(|| pd.create_database(&request)).await.unwrap();
    assert_eq!(database.state(), DatabaseState::Ready);
    database
}

/// Opens `database` with a certificate for its `generation`. A revocation changes the generation, so a
/// `Database` from before the revocation cannot be opened.
async fn open(cluster: &Cluster, database: &Database) -> Result<Raw, Error> {
    let project = None;
    let identity = cluster.identity(&gateway::client_identity(
        project,
        &database.name,
        database.generation,
    ));
    let endpoints = [cluster.pd_address.clone()];
    retry_transient(|| Raw::open(&endpoints, Some(identity.clone()), &database.name)).await
}

async fn write_salary(cluster: &Cluster, database: &Database) {
    let raw = open(cluster, database).await.unwrap();
    retry_transient(|| raw.put(b"salary", b"secret", NO_TTL))
        .await
        .unwrap();
}

async fn read_salary(cluster: &Cluster, database: &Database) -> Option<bytes::Bytes> {
    let raw = open(cluster, database).await.unwrap();
    retry_transient(|| raw.get(b"salary")).await.unwrap()
}

/// Returns the records as they would be in a backup made by a release without restore detection. Such a
/// backup has no restore record and no leader election keys, and its database records have fewer fields.
async fn back_up_records(chainfire: &Client) -> Vec<KeyValue> {
    let mut records = chainfire.list("/flaredb/").await.unwrap().kvs;
    records.retain(|kv| !kv.key_text().contains("/leader") && !kv.key_text().ends_with("/restore"));
    for kv in records
        .iter_mut()
        .filter(|kv| kv.key_text().contains("/databases/"))
    {
        // Decoding a record as an `OldRecord` drops the newer fields.
        let old_record: OldRecord = prost::Message::decode(&*kv.value).unwrap();
        kv.value = prost::Message::encode_to_vec(&old_record).into();
    }
    records
}

/// The fields of a database's record that the first release wrote for the databases of this test.
#[derive(prost::Message)]
struct OldRecord {
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint64, tag = "7")]
    created_at_ms: u64,
    #[prost(uint64, tag = "9")]
    generation: u64,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_reuses_no_ids_and_newer_databases_become_orphans() {
    let mut cluster = Cluster::prepare(&Options {
        stores: 4,
        ..Options::default()
    });
    cluster.stores[..3]
        .iter_mut()
        .for_each(crate::common::Server::start);
    cluster.raw("tenant/a", "DEFAULT").await;
    let config = ClientConfig::new([cluster.chainfire_address.clone()]);
    let chainfire = Client::connect(&config, Some(cluster.identity("operator/root"))).unwrap();
    let pd = cluster.pd();
    let old = create(&pd, "old").await;
    let backup = back_up_records(&chainfire).await;

    // Make changes that the backup lacks: a revocation, two databases, a store, IDs and timestamps.
    let revoke = ChangeRequest {
        name: "old".to_owned(),
        revoke_credentials: true,
        ..ChangeRequest::default()
    };
    let old_after_revocation = retry_transient(|| pd.change_database(&revoke)).await.unwrap();
    let payroll = create(&pd, "payroll").await;
    let junk = create(&pd, "junk").await;
    write_salary(&cluster, &payroll).await;
    cluster.stores[3].start();
    until("the newer store has a replica", async || {
        let stores = retry_transient(|| pd.status()).await.unwrap().stores;
        stores.len() == 4 && stores[3].replicas > 0
    })
    .await;
    let last_id = retry_transient(|| pd.alloc_ids(5_000)).await.unwrap() + 5_000;
    let last_timestamp = retry_transient(|| pd.timestamp()).await.unwrap();

    // Restore the backup while one store is down.
    cluster.pd.kill();
    cluster.stores[0].kill();
    replace_records(&chainfire, &backup).await;
    cluster.pd.start();

    // Creating a database works immediately after the restore, even with a store down. The new database
    // reuses the name of a forgotten one, but gets a new keyspace and none of the data.
    let new_payroll = create(&pd, "payroll").await;
    assert!(new_payroll.keyspace > junk.keyspace);
    assert_eq!(read_salary(&cluster, &new_payroll).await, None);

    // IDs and timestamps are not issued twice.
    assert!(retry_transient(|| pd.alloc_ids(1)).await.unwrap() > last_id);
    assert!(retry_transient(|| pd.timestamp()).await.unwrap() > last_timestamp);

    // The revocation, which the backup lacks, still holds: only the newer certificate opens `old`.
    assert!(
        open(&cluster, &old).await.is_err(),
        "a revoked certificate must stay revoked"
    );
    assert_eq!(read_salary(&cluster, &old_after_revocation).await, None);

    assert!(
        open(&cluster, &junk).await.is_err(),
        "an orphan must not be served"
    );
    cluster.stores[0].start();
    wait_for_all_reports(&pd).await;

    check_orphans(&cluster, &pd, &payroll, &junk).await;
}

/// `payroll` and `junk` are the databases created after the backup. A new database has taken the name
/// `payroll`.
async fn check_orphans(cluster: &Cluster, pd: &Pd, payroll: &Database, junk: &Database) {
    // The databases that the backup lacks are orphans, which a tenant may not list.
    let orphans = retry_transient(|| pd.orphans()).await.unwrap().orphans;
    let listed: Vec<_> = orphans.iter().map(|o| (o.keyspace, o.name.as_str())).collect();
    assert_eq!(listed, [(payroll.keyspace, "payroll"), (junk.keyspace, "junk")]);
    let tenant = Pd::connect(
        std::slice::from_ref(&cluster.pd_address),
        Some(cluster.identity("tenant/a")),
    )
    .unwrap();
    assert!(matches!(tenant.orphans().await, Err(Error::Refused(_))));

    // An orphan can be adopted under a free name, and keeps its data.
    let adopt = |name: &str| AdoptOrphanRequest {
        keyspace: payroll.keyspace,
        name: name.to_owned(),
        project: None,
    };
    let name_conflict = pd.adopt_orphan(&adopt("payroll")).await;
    assert!(
        matches!(&name_conflict, Err(Error::Invalid(message)) if message.ends_with("already exists")),
        "{name_conflict:?}"
    );
    let adopted = pd.adopt_orphan(&adopt("payroll-old")).await.unwrap();
    assert_eq!(
        read_salary(cluster, &adopted).await.as_deref(),
        Some(&b"secret"[..])
    );
    assert!(
        pd.delete_orphan(adopted.keyspace).await.is_err(),
        "an adopted database is no longer an orphan"
    );

    // Deleting the other orphan erases it, which leaves `old`, `payroll` and `payroll-old`.
    pd.delete_orphan(junk.keyspace).await.unwrap();
    until("the deleted orphan is erased", async || {
        retry_transient(|| pd.databases()).await.unwrap().len() == 3
    })
    .await;
    assert_eq!(retry_transient(|| pd.orphans()).await.unwrap().orphans, []);
}

async fn replace_records(chainfire: &Client, backup: &[KeyValue]) {
    for kv in chainfire.list("/flaredb/").await.unwrap().kvs {
        chainfire.delete(&kv.key).await.unwrap();
    }
    for kv in backup {
        chainfire.put(&kv.key, kv.value.clone()).await.unwrap();
    }
}

async fn wait_for_all_reports(pd: &Pd) {
    until(
        "all stores have sent heartbeats and all regions are known",
        async || {
            let status = retry_transient(|| pd.status()).await.unwrap();
            // `silent_s` is `None` until a store has sent its first heartbeat to this placement driver.
            let reporting = status.stores.iter().filter(|store| store.silent_s.is_some());
            let (_, covers_all_keys) = summary::regions(&status);
            reporting.count() == 4 && covers_all_keys
        },
    )
    .await;
}
