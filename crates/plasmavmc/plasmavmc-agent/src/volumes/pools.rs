//! Named directory pools. A pool stores its volumes in `PATH/NODE/NAME`, so two pools or nodes that are
//! configured with the same path never mistake each other's copy of a volume for their own.

use std::path::PathBuf;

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
        match self.pools.get(pool) {
            _ if pool.is_empty() => self.root(class),
            Some(path) if path.join(POOL_MARKER).is_file() => Ok(path.join(&self.node).join(pool)),
            Some(path) => Err(VolumeError::PoolNotMounted(path.clone())),
            None => Err(VolumeError::NoPool(pool.to_owned())),
        }
    }

    /// Fails if a pool would lose new volumes at a reboot.
    fn check_pool_is_persistent(&self, pool: &str) -> Result<(), VolumeError> {
        let volatility = self
            .pools
            .get(pool)
            .zip(self.local.parent())
            .and_then(|(path, data)| Volatility::relative_to(path, data));
        volatility.map_or(Ok(()), |volatility| Err(VolumeError::PoolVolatile(volatility)))
    }

    /// The directories of all named pools, mounted or not.
    pub(crate) fn pool_directories(&self) -> impl Iterator<Item = PathBuf> {
        self.pools
            .iter()
            .map(|(pool, path)| path.join(&self.node).join(pool))
    }

    /// Returns the usage of the default pool, followed by that of the named pools.
    pub(crate) fn pool_usage(&self) -> Vec<PoolUsage> {
        let named = self.pools.iter().map(|(name, path)| {
            (
                name.as_str(),
                path.as_path(),
                self.pool_root("local", name)
                    .and_then(|_| self.check_pool_is_persistent(name))
                    .err(),
            )
        });
        let all = [(DEFAULT_POOL, self.local.parent().unwrap_or(&self.local), None)]
            .into_iter()
            .chain(named);
        all.map(|(name, path, error)| {
            let space = hearth_disk::Space::of(path).filter(|_| error.is_none());
            PoolUsage {
                device: space
                    .and_then(|_| std::fs::metadata(path).ok())
                    .map_or(0, |metadata| std::os::unix::fs::MetadataExt::dev(&metadata)),
                name: name.to_owned(),
                path: path.display().to_string(),
                total_bytes: space.map_or(0, |space| space.total_bytes),
                free_bytes: space.map_or(0, |space| space.free_bytes),
                error: error.map(|error| error.to_string()).unwrap_or_default(),
            }
        })
        .collect()
    }
}
