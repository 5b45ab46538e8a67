//! RBD images in Hearth's trash.
//!
//! A trashed image is only renamed. Ceph's own trash is not used, because it already holds the deleted
//! parents of clones, and an operator's `rbd trash purge` would empty it.

use serde_json::Value;

use super::pool::{IGNORE_NOTHING, TIMEOUT};
use super::{RbdImage, RbdPool};
use crate::HypervisorError;

/// The dot prevents these names from being parsed as volume ids.
const PREFIX: &str = "hearth-trash.";

impl RbdPool {
    /// The image of a trash entry, whether or not it exists.
    #[must_use]
    pub fn trash_image(&self, entry: &str) -> RbdImage {
        RbdImage::new(self, format!("{PREFIX}{entry}"))
    }

    /// The names of the trash entries.
    pub async fn trash_entries(&self) -> Result<Vec<String>, HypervisorError> {
        let entry = |name: &String| name.strip_prefix(PREFIX).map(str::to_owned);
        Ok(self.names().await?.iter().filter_map(entry).collect())
    }

    /// Returns the used fraction (0 to 1) of the pool's capacity or of its quota, whichever is higher.
    pub async fn fullness(&self) -> Result<f64, HypervisorError> {
        let args = ["df", "detail", "--format", "json"];
        let output = self.run("ceph", &args, IGNORE_NOTHING, TIMEOUT).await?;
        let report: Value = serde_json::from_slice(&output).unwrap_or_default();
        let mut pools = report["pools"].as_array().into_iter().flatten();
        let pool = pools.find(|pool| pool["name"] == self.config.pool);
        let stat = |name: &str| pool.and_then(|pool| pool["stats"][name].as_f64());
        // Despite its name, `percent_used` is a fraction.
        let capacity_used = stat("percent_used").ok_or_else(|| HypervisorError::Program {
            program: "ceph",
            message: format!("it reports no usage of pool `{}`", self.config.pool),
        })?;
        let quota_used = match (stat("stored"), stat("quota_bytes")) {
            (Some(stored), Some(quota)) if quota > 0.0 => stored / quota,
            _ => 0.0,
        };
        Ok(quota_used.max(capacity_used))
    }
}

impl RbdImage {
    /// Renames the image with its snapshots.
    pub async fn rename(&self, to: &Self) -> Result<(), HypervisorError> {
        let args = ["rename", &self.spec(), &to.spec()];
        self.pool()
            .run("rbd", &args, IGNORE_NOTHING, TIMEOUT)
            .await
            .map(drop)
    }

    /// Returns whether the image has no data and is not a clone, which would read data from its parent.
    pub async fn is_blank(&self) -> Result<bool, HypervisorError> {
        let info: Option<Value> = self
            .pool()
            .query(&["info", &self.spec()], IGNORE_NOTHING, TIMEOUT)
            .await?;
        if info.is_some_and(|info| info.get("parent").is_some()) {
            return Ok(false);
        }
        // `rbd du` lists the image and each of its snapshots.
        let usage: Option<Value> = self
            .pool()
            .query(&["du", &self.spec()], IGNORE_NOTHING, TIMEOUT)
            .await?;
        let images = usage.as_ref().and_then(|usage| usage.get("images")?.as_array());
        let is_unused = |image: &Value| image.get("used_size").and_then(Value::as_u64) == Some(0);
        Ok(images.is_some_and(|images| images.iter().all(is_unused)))
    }
}
