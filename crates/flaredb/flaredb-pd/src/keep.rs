//! The placement driver's persistent state in Chainfire. It is loaded at the start of a term, and every write
//! is conditional on leadership.

use bytes::Bytes;
use chainfire_client::{Client, Compare, Error, Leadership, Op, Txn};
use flaredb_core::keys::KeyspaceId;
use flaredb_core::region::Region;
use hearth_service::format::{Format, VersionError};
use prost::Message;

use crate::cluster::{BarrierRecord, Cluster, ClusterRecord, DatabaseRecord, Store, StoreRecord};
use crate::restore::{RESTORE_KEY, RestoreRecord};

pub(crate) const LEADER: &str = "/flaredb/v1/leader";
/// The format version of all records below, as a decimal number. The key is absent in version 1. Version 2
/// means that some database has its own GC life time, which an older release would ignore.
const FORMAT_KEY: &str = "/flaredb/v1/format";
const FORMAT: Format = Format::new("the placement driver's state", 2);
const CLUSTER: &str = "/flaredb/v1/cluster";
const TSO: &str = "/flaredb/v1/tso";
const IDS: &str = "/flaredb/v1/ids";
const GC: &str = "/flaredb/v1/gc";
const GC_KEYSPACES: &str = "/flaredb/v1/gckeyspaces/";
const BARRIERS: &str = "/flaredb/v1/barriers/";
const DATABASES: &str = "/flaredb/v1/databases/";
const STORES: &str = "/flaredb/v1/stores/";
const REGIONS: &str = "/flaredb/v1/regions/";
/// Maximum number of operations per transaction. Chainfire's limit is 128.
const MAX_OPS: usize = 120;

/// An error that ends the leader's term.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeepError {
    #[error("chainfire: {0}")]
    Chainfire(#[from] Error),
    #[error("another placement driver is now the leader")]
    Deposed,
    #[error("it resigned because its machine is being removed")]
    Resigned,
    #[error("the stored {0} is corrupt")]
    Damaged(&'static str),
    #[error(transparent)]
    Version(#[from] VersionError),
}

/// Access to the persistent state for one term. Writes fail once another process is the leader.
#[derive(Clone, Debug)]
pub(crate) struct Keep {
    client: Client,
    guard: Compare,
}

/// The state that earlier terms persisted.
pub(crate) struct Kept {
    pub(crate) cluster: Cluster,
    pub(crate) tso_until_ms: u64,
    pub(crate) next_id: u64,
}

fn number(bytes: &Bytes, what: &'static str) -> Result<u64, KeepError> {
    let text = std::str::from_utf8(bytes).ok();
    text.and_then(|text| text.parse().ok())
        .ok_or(KeepError::Damaged(what))
}

impl Keep {
    pub(crate) fn new(client: Client, leadership: &Leadership) -> Keep {
        Keep {
            client,
            guard: leadership.guard(),
        }
    }

    async fn number(&self, key: &str, what: &'static str) -> Result<u64, KeepError> {
        match self.client.get(key).await? {
            None => Ok(0),
            Some(kv) => number(&kv.value, what),
        }
    }

    pub(crate) async fn load(&self) -> Result<Kept, KeepError> {
        if let Some(kv) = self.client.get(FORMAT_KEY).await? {
            FORMAT.check_text(FORMAT_KEY, &kv.value)?;
        }
        let mut cluster = Cluster::default();
        if let Some(kv) = self.client.get(CLUSTER).await? {
            cluster.record = ClusterRecord::decode(kv.value).map_err(|_| KeepError::Damaged("cluster"))?;
        }
        for kv in self.client.list(STORES).await?.kvs {
            let record = StoreRecord::decode(kv.value).map_err(|_| KeepError::Damaged("store"))?;
            let store = Store {
                record,
                ..Store::default()
            };
            cluster.stores.insert(store.record.id, store);
        }
        for kv in self.client.list(REGIONS).await?.kvs {
            let region = Region::decode(kv.value).map_err(|_| KeepError::Damaged("region"))?;
            cluster.regions.load(region);
        }
        cluster.gc_safe_point = self.number(GC, "safe point").await?;
        for kv in self.client.list(GC_KEYSPACES).await?.kvs {
            let id = kv.key_text().trim_start_matches(GC_KEYSPACES).parse();
            let id = KeyspaceId(id.map_err(|_| KeepError::Damaged("safe point"))?);
            cluster
                .gc_safe_points
                .insert(id, number(&kv.value, "safe point")?);
        }
        for kv in self.client.list(BARRIERS).await?.kvs {
            let name = kv.key_text().trim_start_matches(BARRIERS).to_owned();
            let record = BarrierRecord::decode(kv.value).map_err(|_| KeepError::Damaged("barrier"))?;
            cluster.barriers.insert(name, record);
        }
        for kv in self.client.list(DATABASES).await?.kvs {
            let record = DatabaseRecord::decode(kv.value).map_err(|_| KeepError::Damaged("database"))?;
            cluster.databases.insert(KeyspaceId(record.id), record);
        }
        cluster.index_readers();
        Ok(Kept {
            cluster,
            tso_until_ms: self.number(TSO, "timestamp").await?,
            next_id: self.number(IDS, "number").await?.max(1),
        })
    }

    /// Applies `ops` atomically if this process is still the leader.
    ///
    /// A write with an unknown outcome is retried once. This is safe because every operation sets or deletes
    /// a whole value, and is therefore idempotent.
    async fn write(&self, ops: Vec<Op>) -> Result<(), KeepError> {
        let txn = Txn::new().when([self.guard.clone()]).then(ops);
        let outcome = match self.client.txn(txn.clone()).await {
            Err(Error::UnknownOutcome { .. }) => self.client.txn(txn).await?,
            done => done?,
        };
        if outcome.succeeded {
            Ok(())
        } else {
            Err(KeepError::Deposed)
        }
    }

    pub(crate) async fn cluster(&self, record: &ClusterRecord, regions: &[Region]) -> Result<(), KeepError> {
        let mut ops = vec![Op::put(CLUSTER, record.encode_to_vec())];
        ops.extend(regions.iter().map(put_region));
        self.write(ops).await
    }

    pub(crate) async fn tso(&self, until_ms: u64) -> Result<(), KeepError> {
        self.write(vec![Op::put(TSO, until_ms.to_string())]).await
    }

    pub(crate) async fn ids(&self, next: u64) -> Result<(), KeepError> {
        self.write(vec![Op::put(IDS, next.to_string())]).await
    }

    pub(crate) async fn restore(&self, record: &RestoreRecord) -> Result<(), KeepError> {
        self.write(vec![Op::put(RESTORE_KEY, record.encode_to_vec())])
            .await
    }

    pub(crate) async fn gc(&self, safe_point: u64) -> Result<(), KeepError> {
        self.write(vec![Op::put(GC, safe_point.to_string())]).await
    }

    pub(crate) async fn gc_of(&self, keyspace: KeyspaceId, safe_point: u64) -> Result<(), KeepError> {
        let key = format!("{GC_KEYSPACES}{}", keyspace.0);
        self.write(vec![Op::put(key, safe_point.to_string())]).await
    }

    /// Saves a database's record together with the format version. `needs_format_v2` says whether any record
    /// needs version 2 after this write.
    pub(crate) async fn database(&self, record: &DatabaseRecord, version_2: bool) -> Result<(), KeepError> {
        let key = format!("{DATABASES}{:08x}", record.id);
        let format = if version_2 {
            Op::put(FORMAT_KEY, "2")
        } else {
            Op::delete(FORMAT_KEY)
        };
        self.write(vec![Op::put(key, record.encode_to_vec()), format])
            .await
    }

    /// Saves a barrier, or deletes it if `record` is `None`.
    pub(crate) async fn barrier(&self, name: &str, record: Option<&BarrierRecord>) -> Result<(), KeepError> {
        let key = format!("{BARRIERS}{name}");
        let op = match record {
            Some(record) => Op::put(key, record.encode_to_vec()),
            None => Op::delete(key),
        };
        self.write(vec![op]).await
    }

    pub(crate) async fn store(&self, record: &StoreRecord) -> Result<(), KeepError> {
        self.write(vec![Op::put(store_key(record.id), record.encode_to_vec())])
            .await
    }

    pub(crate) async fn forget_store(&self, id: u64) -> Result<(), KeepError> {
        self.write(vec![Op::delete(store_key(id))]).await
    }

    /// Saves the `changed` regions and deletes the `removed` ones. More than [`MAX_OPS`] operations take
    /// several transactions; the saves come first.
    pub(crate) async fn regions(&self, changed: &[Region], gone: &[u64]) -> Result<(), KeepError> {
        let mut ops: Vec<Op> = changed.iter().map(put_region).collect();
        ops.extend(gone.iter().map(|id| Op::delete(region_key(*id))));
        let mut rest = ops.as_slice();
        while !rest.is_empty() {
            let (now, later) = rest.split_at(rest.len().min(MAX_OPS));
            self.write(now.to_vec()).await?;
            rest = later;
        }
        Ok(())
    }
}

fn store_key(id: u64) -> String {
    format!("{STORES}{id:016x}")
}

fn region_key(id: u64) -> String {
    format!("{REGIONS}{id:016x}")
}

fn put_region(region: &Region) -> Op {
    Op::put(region_key(region.id), region.encode_to_vec())
}

/// Reads the cluster ID, for a placement driver that is not the leader. Returns 0 if none is assigned yet.
pub(crate) async fn cluster_id(client: &Client) -> Result<u64, Error> {
    let kept = client.get(CLUSTER).await?;
    let record = kept.and_then(|kv| ClusterRecord::decode(kv.value).ok());
    Ok(record.map_or(0, |record| record.id))
}

/// Reads the common safe point, for a placement driver that is not the leader.
pub(crate) async fn safe_point(client: &Client) -> Result<u64, KeepError> {
    let stored = client.get(GC).await?;
    stored.map_or(Ok(0), |kv| number(&kv.value, "safe point"))
}
