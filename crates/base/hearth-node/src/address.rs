//! Gives a node another address, or its first one.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use hearth_disk::durable;

use crate::cluster_file::ClusterFile;
use crate::{Layout, NodeError, SpecFile, pki};

impl Layout {
    /// The node in `data` as it would be at `address`; `None` if it has that address. Writes nothing.
    ///
    /// # Errors
    /// When the node cannot have an address, or another tool manages its spec.
    pub fn with_address(data: &Path, address: IpAddr) -> Result<Option<Self>, NodeError> {
        // Not `load`: an interrupted change leaves the two files at different addresses.
        let before = Self::as_created(data)?;
        if before.spec.address == Some(address) {
            return Ok(None);
        }
        let path = SpecFile::path(data);
        if path.is_symlink() {
            return Err(NodeError::ManagedElsewhere(path));
        }
        let mut spec = SpecFile::read(&path)?.map_or_else(|| Ok(before.spec.clone()), |file| file.spec())?;
        if spec.local_nodes > 1 || spec.base_port.is_some() {
            let reason = "a cluster that was created with several local nodes or with --base-port cannot take an address; \
                          back it up, then run `hearth cluster restore --address ADDRESS` with another data directory";
            return Err(NodeError::invalid("address", reason));
        }
        if !spec.joined {
            // It follows the address. Aegis keeps accepting the old issuer, which other nodes may still use.
            spec.issuer = None;
        }
        if let Some(overrides) = spec.overrides.remove("chainfire-1") {
            spec.overrides
                .insert(format!("chainfire-{}", spec.name), overrides);
        }
        spec.address = Some(address);
        spec.validate()?;
        Self::new(data, spec).map(Some)
    }

    /// Makes the result of [`Layout::with_address`] the node in its data directory. Its processes must be stopped.
    /// `conf/cluster.toml` is written last, so an interrupted change is completed by repeating it.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn save_address(&self) -> Result<(), NodeError> {
        let before = Self::as_created(&self.data)?;
        let members = before.processes_of("chainfire").into_iter();
        for (old, new) in members.zip(self.processes_of("chainfire")) {
            for path in [Self::state, Self::conf, Self::baseline_path] {
                let from = path(self, &old.name);
                let to = path(self, &new.name);
                match durable::rename(&from, &to) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    renamed => renamed.map_err(NodeError::io("rename", &from))?,
                }
            }
        }
        pki::renew_lapsed(self)?;
        self.write_spec(&SpecFile::of(&self.data, &self.spec)?)?;
        self.write_cluster_file()?;
        self.sync()
    }

    /// The machine name that the node was created with, if it has an address.
    pub(crate) fn recorded_machine_name(&self) -> Option<String> {
        ClusterFile::read(&self.data).ok()??.machine_name()
    }
}
