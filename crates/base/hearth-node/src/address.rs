//! Assigns or changes a node's address.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use hearth_disk::durable;

use crate::cluster_file::ClusterFile;
use crate::{Layout, NodeError, SpecFile, pki};

impl Layout {
    /// Returns the layout that the node in `data` would have at `address`, or `None` if it already has that
    /// address. Writes nothing.
    ///
    /// # Errors
    /// Fails if the node cannot have an address, or another tool manages its spec.
    pub fn with_address(data: &Path, address: IpAddr) -> Result<Option<Self>, NodeError> {
        // `load` would fail after an interrupted change, which leaves different addresses in `node.toml` and
        // `cluster.toml`.
        let original = Self::as_created(data)?;
        if original.spec.address == Some(address) {
            return Ok(None);
        }
        let path = SpecFile::path(data);
        if path.is_symlink() {
            return Err(NodeError::ManagedElsewhere(path));
        }
        let mut spec = match SpecFile::read(&path)? {
            Some(file) => file.spec()?,
            None => original.spec,
        };
        if spec.local_nodes > 1 || spec.base_port.is_some() {
            let reason = "a cluster that was created with several local nodes or with --base-port cannot take an address; \
                          back it up, then run `hearth cluster restore --address ADDRESS` with another data directory";
            return Err(NodeError::invalid("address", reason));
        }
        if !spec.joined {
            // Let the issuer be derived from the new address. Aegis keeps accepting the old issuer, which
            // other nodes may still use.
            spec.issuer = None;
        }
        // A node without an address numbers its Chainfire member. With one, the member is named after the node.
        if let Some(overrides) = spec.overrides.remove("chainfire-1") {
            spec.overrides
                .insert(format!("chainfire-{}", spec.name), overrides);
        }
        spec.address = Some(address);
        spec.validate()?;
        Self::new(data, spec).map(Some)
    }

    /// Writes the result of [`Layout::with_address`] to the data directory. The node's processes must be
    /// stopped.
    ///
    /// `conf/cluster.toml` is written after the other files that hold the address, so repeating an
    /// interrupted change completes it.
    pub fn save_address(&self) -> Result<(), NodeError> {
        let original = Self::as_created(&self.data)?;
        // Setting the first address renames the Chainfire member, so move its data and configuration to the
        // new name.
        let members = original.processes_of("chainfire").into_iter();
        for (old, new) in members.zip(self.processes_of("chainfire")) {
            for path_of in [Self::state_dir, Self::conf, Self::baseline_path] {
                let from = path_of(self, &old.name);
                let to = path_of(self, &new.name);
                match durable::rename(&from, &to) {
                    // An interrupted earlier attempt may already have moved it.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    result => result.map_err(NodeError::io("rename", &from))?,
                }
            }
        }
        pki::renew_lapsed(self)?;
        self.write_spec(&SpecFile::from_spec(&self.data, &self.spec)?)?;
        self.write_cluster_file()?;
        self.sync()
    }

    /// Returns the machine name in `conf/cluster.toml`, which only a node with an address has.
    pub(crate) fn recorded_machine_name(&self) -> Option<String> {
        ClusterFile::read(&self.data).ok()??.machine_name()
    }
}
