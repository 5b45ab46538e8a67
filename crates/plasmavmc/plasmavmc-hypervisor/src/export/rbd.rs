//! Imports data into an RBD image in place. Replacing the image by a rename would lose its snapshots.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use crate::HypervisorError;
use crate::kvm::disk::qemu_img;
use crate::rbd::RbdImage;

const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

impl RbdImage {
    /// Overwrites the image with a qcow2 file of the same size. This is not atomic: repeat it after a
    /// failure.
    ///
    /// # Errors
    /// Fails if the image is in use or cannot be written.
    pub async fn overwrite(&self, file: &Path) -> Result<(), HypervisorError> {
        let target = self.uri(None)?;
        // `-n` writes into the existing image, and `-W` allows writes out of order.
        let options = [
            "convert",
            "-q",
            "-n",
            "-W",
            "-t",
            "writeback",
            "-f",
            "qcow2",
            "-O",
            "raw",
            "--",
        ];
        let args = [
            &options.map(OsStr::new)[..],
            &[file.as_os_str(), OsStr::new(&target)],
        ]
        .concat();
        qemu_img(&args, COPY_TIMEOUT).await.map(drop)
    }
}
