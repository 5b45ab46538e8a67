//! Import tests. The source is the keyspace DEFAULT of the same cluster, read only through kvproto.

use flaredb_client::backup::KeyspaceHandle;
use flaredb_client::import::{ApiVersion, Import, ImportError, OnConflict, Source, SourceTls, Summary};
use flaredb_client::{KeyspaceId, Mode, Pair, Raw};

use crate::common::txn::{Txn, put};
use crate::common::{Cluster, pairs, retry_transient};

const NO_TTL: u64 = 0;

async fn run_import(
    source: &Source,
    target: &KeyspaceHandle,
    on_conflict: OnConflict,
) -> Result<Summary, ImportError> {
    Import::open(source).await?.run(target, on_conflict, |_| {}).await
}

/// Imports through API V1 and V2, in raw and transactional mode. `source_client` is a client of DEFAULT.
/// Expects the source and the target to have the same keys with different values, in several regions.
pub(crate) async fn check_import_from_every_api(
    cluster: &Cluster,
    source_client: &Raw,
    target_keyspace: KeyspaceId,
) {
    let target = KeyspaceHandle {
        pd: cluster.pd(),
        identity: Some(cluster.identity("operator/root")),
        keyspace: target_keyspace,
    };
    let target_client = source_client.in_keyspace(target_keyspace);

    write_raw_keys(source_client).await;

    let db = Txn::new(cluster);
    abandon_transactions(&db).await;

    // `prefixed_count` is the number of keys that start with `i`. The uncommitted `i3` is not among them.
    for (mode, address, prefixed_count) in [
        (Mode::Raw, &cluster.v1_raw_address, 300),
        (Mode::Txn, &cluster.v1_txn_address, 2),
    ] {
        let original = source_client.kv(mode);
        let copy = target_client.kv(mode);

        // Through API V1: a conflicting key fails the import, which then changes nothing.
        let mut source = Source::new(vec![address.clone()], mode);
        let before = pairs(&copy, b"", b"").await;
        let result = run_import(&source, &target, OnConflict::Fail).await;
        assert!(matches!(result, Err(ImportError::Conflict(_))), "{result:?}");
        assert_eq!(pairs(&copy, b"", b"").await, before);

        // The keys with this prefix do not conflict. Importing them again writes nothing.
        source.prefix = "i".into();
        let imported = run_import(&source, &target, OnConflict::Fail).await.unwrap();
        assert_eq!(imported.written, prefixed_count);
        let repeated = run_import(&source, &target, OnConflict::Fail).await.unwrap();
        assert_eq!(repeated.written, 0);
        assert_eq!(repeated.unchanged, prefixed_count);

        // A sync, here through API V2 with TLS, also deletes the keys that the source lacks.
        retry_transient(|| copy.set(b"extra", Some(b""), NO_TTL))
            .await
            .unwrap();
        let mut source = Source::new(vec![cluster.pd_address.clone()], mode);
        let files = cluster.tls_files("tenant/a");
        source.api = ApiVersion::V2;
        source.tls = Some(SourceTls::load(&files.ca, Some((&files.cert, &files.key))).unwrap());
        let synced = run_import(&source, &target, OnConflict::Sync).await.unwrap();
        assert_eq!(synced.deleted, 1);
        assert_eq!(synced.unchanged, prefixed_count);
        assert_eq!(pairs(&copy, b"", b"").await, pairs(&original, b"", b"").await);

        // An unknown keyspace is reported by name.
        source.keyspace = "nothing".to_owned();
        let missing = Import::open(&source).await.unwrap_err().to_string();
        assert!(missing.contains("no keyspace `nothing`"), "{missing}");
    }

    // The import has preserved the TTL of `j`.
    let mut cursor = target_client.kv(Mode::Raw).scan(b"j", b"k").await.unwrap();
    let expiring = cursor.next().await.unwrap().unwrap();
    assert!(expiring.ends_at_s > hearth_service::clock::now_s());

    // No import still holds back garbage collection.
    let status = retry_transient(|| target.pd.status()).await.unwrap();
    assert!(
        status
            .keyspaces
            .iter()
            .all(|keyspace| keyspace.held_by.is_empty()),
        "{status:?}"
    );
}

/// Writes 300 keys that start with `i`, which is more than one page, and the key `j` with a TTL.
async fn write_raw_keys(source_client: &Raw) {
    let pair = |number| Pair {
        key: format!("i{number:03}").into(),
        value: format!("{number}").into(),
    };
    let raw_pairs: Vec<Pair> = (0..300).map(pair).collect();
    retry_transient(|| source_client.put_all(&raw_pairs, NO_TTL))
        .await
        .unwrap();
    retry_transient(|| source_client.put(b"j", b"brief", 3_600))
        .await
        .unwrap();
}

/// Simulates two crashed clients. The first has committed only its primary key, so `i1` and `i2` count as
/// written. The second has committed nothing, so `i3` does not.
async fn abandon_transactions(db: &Txn) {
    let long_ttl_ms = 600_000;
    let start = db.now().await;
    for key in ["i1", "i2"] {
        assert_eq!(
            db.prewrite(&put(key, "committed"), "i1", start, long_ttl_ms)
                .await,
            []
        );
    }
    assert_eq!(db.commit("i1", start, db.now().await).await, None);

    let short_ttl_ms = 1;
    assert_eq!(
        db.prewrite(&put("i3", "lost"), "i3", db.now().await, short_ttl_ms)
            .await,
        []
    );
}
