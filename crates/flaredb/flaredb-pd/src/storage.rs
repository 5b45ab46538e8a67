//! The placement driver's persistent state in Chainfire. It is loaded at the start of a term, and every write
//! is conditional on leadership.

use bytes::Bytes;
use chainfire_client::{Client, Compare, Error, Leadership, Op, Txn};
use flaredb_core::keys::KeyspaceId;
use flaredb_core::region::Region;
use hearth_service::format::{Format, VersionError};
use prost::Message;

use crate::cluster::{
    BarrierRecord, Cluster, ClusterRecord, DatabaseRecord, RestoreRecord, Store, StoreRecord,
};

pub(crate) const LEADER_KEY: &str = "/flaredb/v1/leader";
/// The format version of all records below, as a decimal number. The key is absent in version 1. Version 2
/// means that some database has its own GC life time, which an older release would ignore.
const FORMAT_KEY: &str = "/flaredb/v1/format";
const FORMAT: Format = Format::new("the placement driver's state", 2);
pub(crate) const RESTORE_KEY: &str = "/flaredb/v1/restore";
const CLUSTER_KEY: &str = "/flaredb/v1/cluster";
const TSO_KEY: &str = "/flaredb/v1/tso";
const IDS_KEY: &str = "/flaredb/v1/ids";
const GC_KEY: &str = "/flaredb/v1/gc";
const GC_KEYSPACES_PREFIX: &str = "/flaredb/v1/gckeyspaces/";
const BARRIERS_PREFIX: &str = "/flaredb/v1/barriers/";
const DATABASES_PREFIX: &str = "/flaredb/v1/databases/";
const STORES_PREFIX: &str = "/flaredb/v1/stores/";
const REGIONS_PREFIX: &str = "/flaredb/v1/regions/";
/// Maximum number of operations per transaction. Chainfire's limit is 128.
const MAX_OPS: usize = 120;

/// An error that ends the leader's term.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TermError {
    #[error("chainfire: {0}")]
    Chainfire(#[from] Error),
    #[error("another placement driver is now the leader")]
    Deposed,
    #[error("it resigned because its machine is being removed")]
    Resigned,
    #[error("the stored {0} is corrupt")]
    Corrupt(&'static str),
    #[error(transparent)]
    Version(#[from] VersionError),
}

/// Access to the persistent state for one term. Writes fail once another process is the leader.
#[derive(Clone, Debug)]
pub(crate) struct Storage {
    client: Client,
    /// The condition on every write: this process is still the leader.
    guard: Compare,
}

/// The state that earlier terms persisted.
pub(crate) struct StoredState {
    pub(crate) cluster: Cluster,
    /// All issued timestamps are before this millisecond.
    pub(crate) tso_until_ms: u64,
    pub(crate) next_id: u64,
}

fn parse_number(bytes: &Bytes, description: &'static str) -> Result<u64, TermError> {
    let text = std::str::from_utf8(bytes).ok();
    text.and_then(|text| text.parse().ok())
        .ok_or(TermError::Corrupt(description))
}

impl Storage {
    pub(crate) fn new(client: Client, leadership: &Leadership) -> Storage {
        Storage {
            client,
            guard: leadership.guard(),
        }
    }

    /// Reads a decimal number. A missing key counts as 0.
    async fn read_number(&self, key: &str, description: &'static str) -> Result<u64, TermError> {
        match self.client.get(key).await? {
            None => Ok(0),
            Some(kv) => parse_number(&kv.value, description),
        }
    }

    pub(crate) async fn load(&self) -> Result<StoredState, TermError> {
        if let Some(kv) = self.client.get(FORMAT_KEY).await? {
            FORMAT.check_text(FORMAT_KEY, &kv.value)?;
        }
        let mut cluster = Cluster::default();
        if let Some(kv) = self.client.get(CLUSTER_KEY).await? {
            cluster.record = ClusterRecord::decode(kv.value).map_err(|_| TermError::Corrupt("cluster"))?;
        }
        for kv in self.client.list(STORES_PREFIX).await?.kvs {
            let record = StoreRecord::decode(kv.value).map_err(|_| TermError::Corrupt("store"))?;
            let store = Store {
                record,
                ..Store::default()
            };
            cluster.stores.insert(store.record.id, store);
        }
        for kv in self.client.list(REGIONS_PREFIX).await?.kvs {
            let region = Region::decode(kv.value).map_err(|_| TermError::Corrupt("region"))?;
            cluster.regions.load(region);
        }
        cluster.gc_safe_point = self.read_number(GC_KEY, "safe point").await?;
        for kv in self.client.list(GC_KEYSPACES_PREFIX).await?.kvs {
            let id = kv.key_text().trim_start_matches(GC_KEYSPACES_PREFIX).parse();
            let id = KeyspaceId(id.map_err(|_| TermError::Corrupt("safe point"))?);
            cluster
                .gc_safe_points
                .insert(id, parse_number(&kv.value, "safe point")?);
        }
        for kv in self.client.list(BARRIERS_PREFIX).await?.kvs {
            let name = kv.key_text().trim_start_matches(BARRIERS_PREFIX).to_owned();
            let record = BarrierRecord::decode(kv.value).map_err(|_| TermError::Corrupt("barrier"))?;
            cluster.barriers.insert(name, record);
        }
        load_databases(&self.client, &mut cluster).await?;
        Ok(StoredState {
            cluster,
            tso_until_ms: self.read_number(TSO_KEY, "timestamp").await?,
            next_id: self.read_number(IDS_KEY, "number").await?.max(1),
        })
    }

    /// Applies `ops` atomically if this process is still the leader.
    ///
    /// A write with an unknown outcome is retried once. This is safe because every operation sets or deletes
    /// a whole value, and is therefore idempotent.
    async fn write(&self, ops: Vec<Op>) -> Result<(), TermError> {
        let txn = Txn::new().when([self.guard.clone()]).then(ops);
        let outcome = match self.client.txn(txn.clone()).await {
            Err(Error::UnknownOutcome { .. }) => self.client.txn(txn).await?,
            result => result?,
        };
        if outcome.succeeded {
            Ok(())
        } else {
            Err(TermError::Deposed)
        }
    }

    pub(crate) async fn save_cluster(
        &self,
        record: &ClusterRecord,
        regions: &[Region],
    ) -> Result<(), TermError> {
        let mut ops = vec![Op::put(CLUSTER_KEY, record.encode_to_vec())];
        ops.extend(regions.iter().map(put_region));
        self.write(ops).await
    }

    pub(crate) async fn save_tso_limit(&self, until_ms: u64) -> Result<(), TermError> {
        self.write(vec![Op::put(TSO_KEY, until_ms.to_string())]).await
    }

    pub(crate) async fn save_id_limit(&self, next: u64) -> Result<(), TermError> {
        self.write(vec![Op::put(IDS_KEY, next.to_string())]).await
    }

    pub(crate) async fn save_restore_record(&self, record: &RestoreRecord) -> Result<(), TermError> {
        self.write(vec![Op::put(RESTORE_KEY, record.encode_to_vec())])
            .await
    }

    pub(crate) async fn save_safe_point(&self, safe_point: u64) -> Result<(), TermError> {
        self.write(vec![Op::put(GC_KEY, safe_point.to_string())]).await
    }

    pub(crate) async fn save_keyspace_safe_point(
        &self,
        keyspace: KeyspaceId,
        safe_point: u64,
    ) -> Result<(), TermError> {
        let key = format!("{GC_KEYSPACES_PREFIX}{}", keyspace.0);
        self.write(vec![Op::put(key, safe_point.to_string())]).await
    }

    /// Saves a database's record together with the format version. `needs_format_v2` says whether any record
    /// needs version 2 after this write.
    pub(crate) async fn save_database(
        &self,
        record: &DatabaseRecord,
        needs_format_v2: bool,
    ) -> Result<(), TermError> {
        let key = format!("{DATABASES_PREFIX}{:08x}", record.id);
        let format = if needs_format_v2 {
            Op::put(FORMAT_KEY, "2")
        } else {
            Op::delete(FORMAT_KEY)
        };
        self.write(vec![Op::put(key, record.encode_to_vec()), format])
            .await
    }

    /// Saves a barrier (a service's hold on garbage collection), or deletes it if `record` is `None`.
    pub(crate) async fn save_barrier(
        &self,
        name: &str,
        record: Option<&BarrierRecord>,
    ) -> Result<(), TermError> {
        let key = format!("{BARRIERS_PREFIX}{name}");
        let op = match record {
            Some(record) => Op::put(key, record.encode_to_vec()),
            None => Op::delete(key),
        };
        self.write(vec![op]).await
    }

    pub(crate) async fn save_store(&self, record: &StoreRecord) -> Result<(), TermError> {
        self.write(vec![Op::put(store_key(record.id), record.encode_to_vec())])
            .await
    }

    pub(crate) async fn delete_store(&self, id: u64) -> Result<(), TermError> {
        self.write(vec![Op::delete(store_key(id))]).await
    }

    /// Saves the `changed` regions and deletes the `removed` ones. More than [`MAX_OPS`] operations take
    /// several transactions; the saves come first.
    pub(crate) async fn save_regions(&self, changed: &[Region], removed: &[u64]) -> Result<(), TermError> {
        let mut ops: Vec<Op> = changed.iter().map(put_region).collect();
        ops.extend(removed.iter().map(|id| Op::delete(region_key(*id))));
        for batch in ops.chunks(MAX_OPS) {
            self.write(batch.to_vec()).await?;
        }
        Ok(())
    }
}

async fn load_databases(client: &Client, cluster: &mut Cluster) -> Result<(), TermError> {
    for kv in client.list(DATABASES_PREFIX).await?.kvs {
        let record = DatabaseRecord::decode(kv.value).map_err(|_| TermError::Corrupt("database"))?;
        cluster.databases.insert(KeyspaceId(record.id), record);
    }
    cluster.rebuild_access_index();
    Ok(())
}

fn store_key(id: u64) -> String {
    format!("{STORES_PREFIX}{id:016x}")
}

fn region_key(id: u64) -> String {
    format!("{REGIONS_PREFIX}{id:016x}")
}

fn put_region(region: &Region) -> Op {
    Op::put(region_key(region.id), region.encode_to_vec())
}

/// Reads the cluster ID, for a placement driver that is not the leader. Returns 0 if none is assigned yet.
pub(crate) async fn cluster_id(client: &Client) -> Result<u64, Error> {
    let stored = client.get(CLUSTER_KEY).await?;
    let record = stored.and_then(|kv| ClusterRecord::decode(kv.value).ok());
    Ok(record.map_or(0, |record| record.id))
}

/// Reads the keyspaces of the databases that list `identity`, for a placement driver that is not the leader.
pub(crate) async fn keyspaces_of(client: &Client, identity: &str) -> Result<Vec<KeyspaceId>, TermError> {
    let mut cluster = Cluster::default();
    load_databases(client, &mut cluster).await?;
    Ok(cluster
        .access_index
        .remove(identity)
        .into_iter()
        .flatten()
        .collect())
}

/// Reads the common safe point, for a placement driver that is not the leader.
pub(crate) async fn safe_point(client: &Client) -> Result<u64, TermError> {
    let stored = client.get(GC_KEY).await?;
    stored.map_or(Ok(0), |kv| parse_number(&kv.value, "safe point"))
}
