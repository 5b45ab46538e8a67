//! Holds: a VM is kept stopped, and its disks as they are, while they are being replaced.

use hearth_service::error::{ApiError, ErrorKind};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::VmRecord;

/// Keeps a VM from being started, moved or given other disks. It can still be deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The job that releases it.
    pub id: Uuid,
    /// Completes "the VM is ...".
    pub reason: String,
}

impl VmRecord {
    pub fn check_not_held(&self) -> Result<(), ApiError> {
        self.hold.as_ref().map_or(Ok(()), |hold| {
            let message = format!("VM `{}` is {}", self.name, hold.reason);
            Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("wait until that has finished"))
        })
    }
}
