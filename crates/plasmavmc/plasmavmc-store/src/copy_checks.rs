//! The results of the checks of disks, replicas and image copies. Each *holder*, a node or a server, reports all
//! of its results, and only that holder's report changes them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use chainfire_client::{Compare, Op};
use hearth_text::format::truncate;
use hearth_types::Name;
use plasmavmc_client::agent::CopyCheck;
use plasmavmc_client::integrity::{CopyId, Integrity};
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, VERSION};
use crate::db::write_set::delete_record_writes;
use crate::time::rfc3339;
use crate::{Store, StoreError, WriteSet, encode};

/// Holds a [`CheckRecord`] at `KIND/ID/HOLDER`.
const CHECKS: &str = "/plasmavmc/v1/copychecks/";
const MAX_DAMAGE_CHARS: usize = 1000;
/// Keeps a transaction below Chainfire's limit on operations.
const MAX_WRITES_PER_TRANSACTION: usize = 64;
const ACTION: &str = "recording the integrity of copies";

/// Who has a copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyHolder {
    Node(Name),
    Server(SocketAddr),
}

impl fmt::Display for CopyHolder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => name.fmt(formatter),
            Self::Server(address) => address.fmt(formatter),
        }
    }
}

/// The stored form of the agent protocol's `CopyCheck`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckRecord {
    version: u32,
    copy: String,
    pub holder: CopyHolder,
    pub checked_at_ms: i64,
    pub damage: Option<String>,
    pub counts_as_missing: bool,
}

impl Record for CheckRecord {}

impl CheckRecord {
    fn key(&self) -> String {
        format!("{CHECKS}{}/{}", self.copy, self.holder)
    }

    /// Returns `None` for a kind of copy that only a newer release knows.
    pub fn copy(&self) -> Option<CopyId> {
        CopyId::parse(&self.copy)
    }

    pub fn is_on_node(&self, node: &str) -> bool {
        matches!(&self.holder, CopyHolder::Node(name) if name.as_str() == node)
    }

    pub fn integrity(&self) -> Integrity {
        let detail = self.damage.clone().unwrap_or_default();
        Integrity::checked(self.damage.is_none(), rfc3339(self.checked_at_ms), detail)
    }
}

/// Stores the reports of one holder. It remembers what is stored, so that only its first report reads records.
pub struct CheckWriter {
    holder: CopyHolder,
    stored: Option<BTreeMap<String, CheckRecord>>,
}

impl CheckWriter {
    pub const fn new(holder: CopyHolder) -> Self {
        Self { holder, stored: None }
    }

    /// Makes `checks` the holder's only records.
    #[hearth_service::boxed]
    pub async fn replace(&mut self, store: &Store, checks: &[CopyCheck]) -> Result<(), StoreError> {
        let by_key = |record: CheckRecord| (record.key(), record);
        // After a failure, `stored` stays empty, and the next call reads the records again.
        let before = match self.stored.take() {
            Some(stored) => stored,
            None => {
                let mut records = store.all_copy_checks().await?;
                records.retain(|record| record.holder == self.holder);
                records.into_iter().map(by_key).collect()
            }
        };
        let records = checks.iter().map(|check| CheckRecord {
            version: VERSION,
            copy: check.copy.clone(),
            holder: self.holder.clone(),
            checked_at_ms: check.checked_at_ms,
            damage: (!check.damage.is_empty()).then(|| truncate(&check.damage, MAX_DAMAGE_CHARS)),
            counts_as_missing: check.counts_as_missing,
        });
        let after: BTreeMap<_, _> = records
            .filter(|record| record.copy().is_some())
            .map(by_key)
            .collect();

        let mut writes = Vec::new();
        for (key, record) in &after {
            if before.get(key) != Some(record) {
                writes.push(encode(key, record)?);
            }
        }
        let removed_keys = before.keys().filter(|key| !after.contains_key(*key));
        writes.extend(removed_keys.map(Op::delete));
        for part in writes.chunks(MAX_WRITES_PER_TRANSACTION) {
            let change = WriteSet {
                guards: Vec::new(),
                writes: part.to_vec(),
            };
            store.commit(ACTION, change).await?;
        }
        self.stored = Some(after);
        Ok(())
    }
}

impl Store {
    /// Returns each holder's last check of a copy.
    pub async fn copy_checks(&self, copy: &CopyId) -> Result<Vec<CheckRecord>, StoreError> {
        let records = self.list_all(&format!("{CHECKS}{copy}/")).await?;
        Ok(records.into_iter().map(|stored| stored.value).collect())
    }

    pub async fn all_copy_checks(&self) -> Result<Vec<CheckRecord>, StoreError> {
        let records = self.list_all(CHECKS).await?;
        Ok(records.into_iter().map(|stored| stored.value).collect())
    }

    /// Deletes the records of removed nodes, and of servers that are gone.
    pub(crate) async fn sweep_copy_checks(&self, leader: &Compare) -> Result<(), StoreError> {
        let records = self.list_all::<CheckRecord>(CHECKS).await?;
        if records.is_empty() {
            return Ok(());
        }
        let nodes = self.nodes().await?;
        let servers = self.servers().await?;
        for record in records {
            let holder_exists = match &record.value.holder {
                CopyHolder::Node(name) => nodes.iter().any(|node| node.name == *name),
                CopyHolder::Server(address) => servers.contains(address),
            };
            if !holder_exists {
                let mut change = delete_record_writes(&record.value.key(), record.revision);
                change.guards.push(leader.clone());
                self.commit(ACTION, change).await?;
            }
        }
        Ok(())
    }
}
