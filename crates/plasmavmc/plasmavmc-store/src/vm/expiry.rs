//! The index of the VMs that have a time to live. A VM's record decides; an entry without such a record is stale.

use chainfire_client::Op;
use hearth_types::{ProjectId, VmId};

use crate::records::VmRecord;
use crate::{Store, StoreError, WriteSet, keys, while_doing};

/// An entry whose time has come.
#[derive(Debug)]
pub struct Expiry {
    key: String,
    pub project: ProjectId,
    pub vm: VmId,
}

impl VmRecord {
    pub(crate) fn expiry_key(&self) -> Option<String> {
        Some(format!(
            "{}{}/{}/{}",
            keys::EXPIRIES,
            self.expires_at_ms?,
            self.project_id,
            self.id
        ))
    }

    /// Returns the write that indexes a new VM's time to live.
    pub fn expiry_writes(&self) -> WriteSet {
        WriteSet {
            guards: Vec::new(),
            writes: Vec::from_iter(self.expiry_key().map(|key| Op::put(key, ""))),
        }
    }
}

fn parse_if_due(key: &[u8], now_ms: i64) -> Option<Expiry> {
    let key = std::str::from_utf8(key).ok()?;
    let mut parts = key.strip_prefix(keys::EXPIRIES)?.split('/');
    let expires_at_ms: i64 = parts.next()?.parse().ok()?;
    let expiry = Expiry {
        key: key.to_owned(),
        project: parts.next()?.parse().ok()?,
        vm: parts.next()?.parse().ok()?,
    };
    (expires_at_ms <= now_ms).then_some(expiry)
}

impl Store {
    pub async fn due_expiries(&self, now_ms: i64) -> Result<Vec<Expiry>, StoreError> {
        let listing = self.client().list(keys::EXPIRIES).await;
        let listing = listing.map_err(while_doing("listing expiries"))?;
        Ok(listing
            .kvs
            .iter()
            .filter_map(|item| parse_if_due(&item.key, now_ms))
            .collect())
    }

    pub async fn remove_expiry(&self, expiry: &Expiry) -> Result<(), StoreError> {
        let write_set = WriteSet {
            guards: Vec::new(),
            writes: vec![Op::delete(&expiry.key)],
        };
        self.commit("removing an expiry", write_set).await.map(drop)
    }
}
