//! The cluster's feature level, as Aegis publishes it for all services. The level decides which stored
//! formats and internal protocols are in use. It rises when an administrator finalizes an upgrade.

use chainfire_client::Client;
use feature_tables::FeatureLevel;
use hearth_service::error::{ApiError, ErrorKind};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use crate::records::FeatureLevelRecord;
use crate::{AegisClient, ClientError};

/// The key of the [`FeatureLevelRecord`]. A cluster that an earlier release created has no record until its
/// upgrade is finalized.
pub const KEY: &str = "/aegis/v1/public/settings/feature-level";

/// Reads the cluster's level, linearizably.
///
/// # Errors
/// If Chainfire does not respond, or the record is damaged.
pub async fn read(chainfire: &Client) -> Result<FeatureLevel, ApiError> {
    let stored = chainfire.get(KEY).await.map_err(|error| {
        ApiError::new(
            ErrorKind::Unavailable,
            "cannot read the cluster's feature level from Chainfire",
        )
        .hint("try again; `hearth status` shows the cluster's health")
        .source(error)
    })?;
    let record = stored
        .map(|stored| serde_json::from_slice(&stored.value))
        .transpose();
    let record = record.map_err(|error| ApiError::internal("reading the cluster's feature level", error))?;
    Ok(FeatureLevelRecord::level_of(record))
}

/// The progress of an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FeatureLevelStatus {
    /// The cluster's feature level.
    pub level: u32,
    /// The level of the server's build. If it is higher, the upgrade has not been finalized.
    pub newest: u32,
    /// The processes whose builds have a lower level than `newest`, as `MACHINE/IDENTITY/PROCESS`.
    pub outdated: Vec<String>,
}

/// A request to raise the cluster's feature level.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct FinalizeRequest {
    /// Ignore the outdated processes, because they will never run again.
    pub force: bool,
}

impl AegisClient {
    /// Gets the cluster's feature level.
    ///
    /// # Errors
    /// Not found, if the server's release predates feature levels.
    pub async fn feature_level(&self) -> Result<FeatureLevelStatus, ClientError> {
        self.get("/v1/feature-level").await
    }

    /// Raises the cluster's feature level to that of the server's build.
    ///
    /// # Errors
    /// A failed precondition, while a process is outdated.
    pub async fn finalize_upgrade(
        &self,
        request: &FinalizeRequest,
    ) -> Result<FeatureLevelStatus, ClientError> {
        self.post("/v1/feature-level/finalize", request).await
    }
}
