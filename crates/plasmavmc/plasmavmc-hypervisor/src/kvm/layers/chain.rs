//! Reads a layer's backing chain from the qcow2 headers, and measures its files.
//!
//! A *layer* is one qcow2 file of a disk. The guest writes the top, *active* layer; the others are *frozen*.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::LayerName;
use super::header::{self, Backing, Header};
use crate::HypervisorError;

/// The backing chain of a layer: the files that its data is read from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// The frozen layers below the top layer, nearest first.
    pub frozen: Vec<LayerName>,
    /// The path of the base image, from the header of the lowest layer.
    pub image: Option<PathBuf>,
    /// The virtual size of the top layer.
    pub size_bytes: u64,
}

impl Chain {
    /// The number of files, including the top layer and the image.
    #[must_use]
    pub fn file_count(&self) -> usize {
        let layers = 1 + self.frozen.len();
        if self.image.is_some() { layers + 1 } else { layers }
    }

    /// Reads the chain below a layer. Works while QEMU has the files open.
    ///
    /// # Errors
    /// Fails if a layer is missing or damaged.
    pub fn read(top: &Path) -> Result<Self, HypervisorError> {
        let mut header = Header::read(top)?;
        let mut chain = Self {
            frozen: Vec::new(),
            image: None,
            size_bytes: header.size_bytes,
        };
        loop {
            match header.backing {
                Backing::None => return Ok(chain),
                Backing::Image { path, .. } => {
                    chain.image = Some(path);
                    return Ok(chain);
                }
                Backing::Layer(name) if chain.frozen.contains(&name) => {
                    return Err(header::damaged(top, "its backing chain is a cycle"));
                }
                Backing::Layer(name) => {
                    header = Header::read(&top.with_file_name(name.as_str()))?;
                    chain.frozen.push(name);
                }
            }
        }
    }
}

pub(super) fn allocated_bytes(path: &Path) -> Result<u64, HypervisorError> {
    const STAT_BLOCK_BYTES: u64 = 512;
    let metadata = fs::metadata(path).map_err(HypervisorError::io("read", path))?;
    Ok(metadata.blocks() * STAT_BLOCK_BYTES)
}

/// Returns the allocated size of a disk's largest layer. Layers may overlap, so this is a low estimate of the
/// space that a copy of the disk needs.
///
/// # Errors
/// Fails if a layer is missing or damaged.
pub fn largest_layer_bytes(active: &Path) -> Result<u64, HypervisorError> {
    let chain = Chain::read(active)?;
    let mut largest = allocated_bytes(active)?;
    for layer in &chain.frozen {
        let path = active.with_file_name(layer.as_str());
        largest = largest.max(allocated_bytes(&path)?);
    }
    Ok(largest)
}
