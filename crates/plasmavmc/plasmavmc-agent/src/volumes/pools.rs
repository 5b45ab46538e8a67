//! Named directory pools. A pool stores its volumes in `PATH/NODE/NAME`, so two pools or nodes that are
//! configured with the same path never mistake each other's copy of a volume for their own.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use hearth_service::volatile::Volatility;
use plasmavmc_client::agent::PoolUsage;
use plasmavmc_client::storage::DEFAULT_POOL;

use super::{VolumeError, Volumes};

/// Marker file that distinguishes a mounted pool from its empty mount point.
pub(crate) const POOL_MARKER: &str = ".hearth-pool";

impl Volumes {
    /// Returns the volume directory of a storage class or, if `pool` is not empty, of that pool. Fails if it
    /// is not mounted.
    pub(crate) fn pool_root(&self, class: &str, pool: &str) -> Result<PathBuf, VolumeError> {
        if pool.is_empty() {
            return self.root(class);
        }
        match self.pools.get(pool) {
            Some(path) if path.join(POOL_MARKER).is_file() => Ok(path.join(&self.node).join(pool)),
            Some(path) => Err(VolumeError::PoolNotMounted(path.clone())),
            None => Err(VolumeError::NoPool(pool.to_owned())),
        }
    }

    /// Fails if a pool would lose new volumes at a reboot.
    fn check_pool_is_persistent(&self, pool: &str) -> Result<(), VolumeError> {
        if let Some(path) = self.pools.get(pool)
            && let Some(data_dir) = self.local.parent()
            && let Some(volatility) = Volatility::relative_to(path, data_dir)
        {
            return Err(VolumeError::PoolVolatile(volatility));
        }
        Ok(())
    }

    /// The directories of all named pools, mounted or not.
    pub(crate) fn pool_directories(&self) -> impl Iterator<Item = PathBuf> {
        self.pools
            .iter()
            .map(|(pool, path)| path.join(&self.node).join(pool))
    }

    /// Returns the usage of the default pool, followed by that of the named pools.
    pub(crate) fn pool_usage(&self) -> Vec<PoolUsage> {
        let data_dir = self.local.parent().unwrap_or(&self.local);
        let mut pools = vec![measure_pool(DEFAULT_POOL, data_dir, None)];
        for (name, path) in &self.pools {
            // A failed pool is not touched, because it may hang.
            let check = match self.pool_failure(name) {
                Some(reason) => Err(VolumeError::PoolFailed(reason)),
                None => self
                    .pool_root("local", name)
                    .and_then(|_| self.check_pool_is_persistent(name)),
            };
            pools.push(measure_pool(name, path, check.err()));
        }
        pools
    }
}

/// Returns a pool's size and free space or, if the pool is unusable, only its `error`.
fn measure_pool(name: &str, path: &Path, error: Option<VolumeError>) -> PoolUsage {
    let mut usage = PoolUsage {
        name: name.to_owned(),
        path: path.display().to_string(),
        ..PoolUsage::default()
    };
    if let Some(error) = error {
        usage.error = error.to_string();
    } else if let Some(space) = hearth_disk::Space::of(path) {
        usage.device = std::fs::metadata(path).map_or(0, |metadata| metadata.dev());
        usage.total_bytes = space.total_bytes;
        usage.free_bytes = space.free_bytes;
    }
    usage
}
