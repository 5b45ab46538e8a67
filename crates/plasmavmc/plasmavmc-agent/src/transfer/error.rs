//! Errors of disk transfers. Their messages are shown to users.

use std::io;
use std::path::{Path, PathBuf};

use plasmavmc_core::fence::OpenRefused;
use plasmavmc_hypervisor::HypervisorError;

use crate::error::VmError;
use crate::volumes::VolumeError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    /// The same request may succeed later.
    #[error("{0}")]
    Busy(&'static str),
    #[error("{0}")]
    Refused(String),
    #[error("the VM was started, stopped, moved or deleted, or its disks were changed")]
    Cancelled,
    #[error("the connection to the control plane was lost")]
    Disconnected,
    #[error("the control plane sent an invalid request")]
    Protocol,
    #[error("cannot compress a chunk")]
    Compress(#[source] io::Error),
    #[error("a chunk of the backup is damaged; run `hearth backup verify`, or restore with `--skip-damaged`")]
    Decompress(#[source] io::Error),
    #[error(transparent)]
    Vm(#[from] VmError),
    #[error("cannot write `{path}`")]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl From<HypervisorError> for TransferError {
    fn from(error: HypervisorError) -> Self {
        match error {
            HypervisorError::Busy(reason) => Self::Busy(reason),
            other => Self::Vm(other.into()),
        }
    }
}

impl TransferError {
    pub(super) fn write(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Write {
            path: path.to_owned(),
            source,
        }
    }

    pub(super) const fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Busy(_)
                | Self::Cancelled
                | Self::Disconnected
                | Self::Vm(VmError::Volume(VolumeError::Refused(
                    OpenRefused::Locked(_) | OpenRefused::LockedByUnknown
                )))
        )
    }
}
