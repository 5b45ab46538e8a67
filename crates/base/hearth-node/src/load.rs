//! Loads an existing node from the files in its data directory.

use std::path::Path;

use crate::cluster_file::ClusterFile;
use crate::{Layout, NodeError, SpecFile};

impl Layout {
    /// Returns whether `hearth up`, `hearth cluster init` or `hearth join` has finished creating a node in
    /// `data`.
    #[must_use]
    pub fn exists(data: &Path) -> bool {
        ClusterFile::path(data).exists()
    }

    /// Loads the node in a data directory. For a node from release 0.1.0, the spec is inferred. Writes
    /// nothing.
    ///
    /// # Errors
    /// Fails if there is no node, or its spec is unreadable, invalid, or changes an immutable setting.
    pub fn load(data: &Path) -> Result<Self, NodeError> {
        let cluster_file =
            ClusterFile::read(data)?.ok_or_else(|| NodeError::NotInitialized(data.to_owned()))?;
        let Some(file) = SpecFile::read(&SpecFile::path(data))? else {
            return Self::new(data, cluster_file.to_spec()?);
        };
        Self::with_history(data, &file, &cluster_file)
    }

    /// Returns the layout that `file` describes, for a node in `data` that need not exist yet.
    ///
    /// # Errors
    /// Fails if the spec is invalid, or changes an immutable setting of an existing node.
    pub fn from_spec_file(data: &Path, file: &SpecFile) -> Result<Self, NodeError> {
        match ClusterFile::read(data)? {
            Some(cluster_file) => Self::with_history(data, file, &cluster_file),
            None => Self::new(data, file.spec()?),
        }
    }

    fn with_history(data: &Path, file: &SpecFile, cluster_file: &ClusterFile) -> Result<Self, NodeError> {
        let spec = file.spec_as(cluster_file.joined())?;
        cluster_file.check_unchanged(&spec)?;
        Self::new(data, spec)
    }

    /// Loads the node from `conf/cluster.toml` alone, for use when its spec cannot be read.
    pub fn as_created(data: &Path) -> Result<Self, NodeError> {
        let cluster_file =
            ClusterFile::read(data)?.ok_or_else(|| NodeError::NotInitialized(data.to_owned()))?;
        Self::new(data, cluster_file.to_spec()?)
    }

    /// Fails with [`NodeError::Immutable`] if the node exists and the spec changes a setting that was fixed
    /// at its creation.
    pub fn check_unchanged(&self) -> Result<(), NodeError> {
        match ClusterFile::read(&self.data)? {
            Some(cluster_file) => cluster_file.check_unchanged(&self.spec),
            None => Ok(()),
        }
    }
}
