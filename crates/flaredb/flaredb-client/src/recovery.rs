//! Calls of the placement driver's recovery service (`proto/flaredb/recovery.proto`). They repair two kinds
//! of damage:
//!
//! - The placement driver keeps its records in Chainfire, the metadata store. After a restore of Chainfire,
//!   these records are older than the stores' data. A keyspace that has data but no database record is then
//!   an *orphan*, which can be adopted or deleted.
//! - A region that has lost its quorum for good is *rebuilt*, that is, replaced by a new region.

use crate::wire::own::recovery_client::RecoveryClient;
use crate::wire::own::{
    AdoptOrphanRequest, Database, DeleteOrphanRequest, ListOrphansReply, ListOrphansRequest,
    ReconcileRequest, RecoverRegionsReply, RecoverRegionsRequest, Rules,
};
use crate::{NamingError, Pd, Result};

/// The first `conf_ver` (membership version) of a rebuilt region. Every other region starts at 1, so this
/// value marks a region as rebuilt.
pub const REBUILT_CONF_VER: u64 = 0;

/// Returns how many times a region was rebuilt after losing its quorum. The count is the upper 32 bits of the
/// region's version.
#[must_use]
pub const fn rebuild_count(version: u64) -> u64 {
    version >> 32
}

/// Returns the version for a region's replacement. It is higher than any that the lost replicas can have
/// reached.
#[must_use]
pub const fn rebuilt_version(version: u64) -> u64 {
    (rebuild_count(version) + 1) << 32
}

/// Whether the status comes from a placement driver whose release has no recovery service.
fn is_unsupported(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::Unimplemented
}

impl Pd {
    /// Reports the access rules on a store's disk and returns the current ones. Returns `None` if the
    /// placement driver is too old to support this.
    #[hearth_service::boxed]
    pub async fn reconcile(&self, request: &ReconcileRequest) -> Result<Option<Rules>> {
        self.call(|channel| async move {
            match RecoveryClient::new(channel).reconcile(request.clone()).await {
                Err(status) if is_unsupported(&status) => Ok(None),
                Err(status) => Err(status),
                Ok(reply) => Ok(Some(reply.into_inner())),
            }
        })
        .await
    }

    /// Lists the keyspaces that belong to no database. The list is empty if the placement driver is too old
    /// to support this.
    #[hearth_service::boxed]
    pub async fn orphans(&self) -> Result<ListOrphansReply> {
        self.call(|channel| async move {
            let result = RecoveryClient::new(channel)
                .list_orphans(ListOrphansRequest {})
                .await;
            match result {
                Err(status) if is_unsupported(&status) => Ok(ListOrphansReply::default()),
                Err(status) => Err(status),
                Ok(reply) => Ok(reply.into_inner()),
            }
        })
        .await
    }

    /// Makes an orphaned keyspace a database again, with its data.
    #[hearth_service::boxed]
    pub async fn adopt_orphan(&self, request: &AdoptOrphanRequest) -> Result<Database> {
        Ok(self.try_adopt_orphan(request).await?)
    }

    /// Like [`Pd::adopt_orphan`], but reports a name conflict as a separate error.
    #[hearth_service::boxed]
    pub async fn try_adopt_orphan(
        &self,
        request: &AdoptOrphanRequest,
    ) -> std::result::Result<Database, NamingError> {
        self.call_once(|channel| async move {
            NamingError::from_reply(RecoveryClient::new(channel).adopt_orphan(request.clone()).await)
        })
        .await?
    }

    /// Permanently abandons lost stores, and replaces the regions that have no quorum without them.
    #[hearth_service::boxed]
    pub async fn recover_regions(&self, request: &RecoverRegionsRequest) -> Result<RecoverRegionsReply> {
        let reply = self
            .call(|channel| async move {
                RecoveryClient::new(channel)
                    .recover_regions(request.clone())
                    .await
            })
            .await?;
        Ok(reply.into_inner())
    }

    /// Starts erasing an orphaned keyspace.
    #[hearth_service::boxed]
    pub async fn delete_orphan(&self, keyspace: u32) -> Result<()> {
        let request = DeleteOrphanRequest { keyspace };
        self.call_once(|channel| async move { RecoveryClient::new(channel).delete_orphan(request).await })
            .await
            .map(drop)
    }
}
