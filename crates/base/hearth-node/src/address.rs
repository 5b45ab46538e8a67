//! Assigns or changes a node's address, at which other machines reach the node. A node without an address
//! listens on loopback only.
//!
//! The address is stored twice: in the spec, `conf/node.toml`, and in `conf/cluster.toml`, which records the
//! settings that the node was created with.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use hearth_disk::durable;

use crate::cluster_file::ClusterFile;
use crate::{Layout, NodeError, SpecFile, pki};

impl Layout {
    /// Returns the layout that the node in `data` would have at `address`, or `None` if it already has that
    /// address. Writes nothing. The result has no simulated nodes, so the caller must empty those before it saves
    /// the address.
    ///
    /// # Errors
    /// Fails if the node cannot have an address, or another tool manages its spec and has not given it that one.
    pub fn with_address(data: &Path, address: IpAddr) -> Result<Option<Self>, NodeError> {
        // Read only `cluster.toml`. After an interrupted change the two files have different addresses, and
        // `Layout::load` would refuse that.
        let original = Self::as_created(data)?;
        if original.spec.address == Some(address) {
            return Ok(None);
        }
        let path = SpecFile::path(data);
        let mut spec = match SpecFile::read(&path)? {
            Some(file) => file.spec_as(original.spec.joined)?,
            None => original.spec.clone(),
        };
        if SpecFile::is_managed(data) {
            // The other tool changes the spec first. The node then follows it from one address to another.
            if spec.address != Some(address) || original.spec.address.is_none() {
                return Err(NodeError::ManagedElsewhere(path));
            }
            return Self::new(data, spec).map(Some);
        }
        // A machine with an address is one node, and uses the standard ports.
        for process in original.simulated_processes() {
            spec.overrides.remove(&process.name);
        }
        spec.local_nodes = 1;
        spec.local_members = 1;
        spec.base_port = None;
        if !spec.joined {
            // The cluster's first node is the issuer of user tokens. Unsetting the issuer derives its URL
            // from the new address. Aegis, the identity service, keeps accepting the old one, which other
            // nodes may use.
            spec.issuer = None;
        }
        // Without an address, the node's member of the Chainfire store is called `chainfire-1`. With an
        // address, it is named after the node, so the member's overrides move to that name.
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
    /// `conf/cluster.toml` is written after the other files that hold the address. Until then
    /// [`Layout::with_address`] still sees the old address, so repeating an interrupted change completes it.
    pub fn save_address(&self) -> Result<(), NodeError> {
        let original = Self::as_created(&self.data)?;
        // Setting the first address renames the Chainfire member, so move its data and configuration to the
        // new name.
        let old_members = original.processes_of("chainfire");
        let new_members = self.processes_of("chainfire");
        for (old, new) in old_members.iter().zip(&new_members) {
            // The member's data directory, its configuration file, and that file's unedited copy.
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
        // The certificates lack the new address, so they count as lapsed and are reissued.
        pki::renew_lapsed(self)?;
        self.write_spec(&SpecFile::from_spec(&self.data, &self.spec)?)?;
        self.write_cluster_file()?;
        self.sync()
    }

    /// Returns the machine name in `conf/cluster.toml`. Returns `None` if the file is missing or unreadable,
    /// or if the node has no address.
    pub(crate) fn recorded_machine_name(&self) -> Option<String> {
        match ClusterFile::read(&self.data) {
            Ok(Some(cluster_file)) => cluster_file.machine_name(),
            Ok(None) | Err(_) => None,
        }
    }
}
