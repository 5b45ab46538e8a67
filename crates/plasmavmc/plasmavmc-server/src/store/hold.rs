//! Holds: a VM is kept stopped, and its disks as they are, while they are being replaced.

use chainfire_client::Retry;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{ProjectId, VmId};
use plasmavmc_core::Desired;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Store;
use super::records::VmRecord;
use super::requests::Along;

/// Keeps a VM from being started, moved or given other disks. It can still be deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hold {
    /// The job that releases it.
    pub(crate) id: Uuid,
    /// Completes "the VM is ...".
    pub(crate) reason: String,
}

impl VmRecord {
    pub(crate) fn check_not_held(&self) -> Result<(), ApiError> {
        self.hold.as_ref().map_or(Ok(()), |hold| {
            let message = format!("VM `{}` is {}", self.name, hold.reason);
            Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("wait until that has finished"))
        })
    }
}

fn contended() -> ApiError {
    ApiError::new(ErrorKind::Unavailable, "too many concurrent changes to the VM").hint("try again")
}

impl Store {
    /// Holds a stopped VM and returns its record. Repeating it with the same id changes nothing.
    pub(crate) async fn hold_vm(
        &self,
        project: ProjectId,
        vm: VmId,
        hold: Hold,
    ) -> Result<VmRecord, ApiError> {
        let mut retry = Retry::new();
        while retry.attempt().await.is_ok() {
            let view = self.vm(project, vm).await?;
            let view = view.filter(|view| view.record.value.desired != Desired::Deleted);
            let before = view
                .ok_or_else(|| ApiError::new(ErrorKind::NotFound, "the VM was deleted"))?
                .record;
            let mut record = before.value.clone();
            if record.hold.as_ref().is_some_and(|held| held.id == hold.id) {
                return Ok(record);
            }
            record.check_not_held()?;
            record.check_disks_idle()?;
            if record.desired != Desired::Stopped || record.migration.is_some() {
                let (name, kind) = (&record.name, ErrorKind::FailedPrecondition);
                return Err(ApiError::new(kind, format!("VM `{name}` is not stopped"))
                    .hint(format!("stop it with `hearth vm stop {name} --wait`")));
            }
            record.hold = Some(hold.clone());
            if self.note_operation(&before, &record, Along::default()).await? {
                return Ok(record);
            }
        }
        Err(contended())
    }

    /// Releases the hold with this id, if the VM still has it.
    pub(crate) async fn release_hold(&self, project: ProjectId, vm: VmId, id: Uuid) -> Result<(), ApiError> {
        let mut retry = Retry::new();
        while retry.attempt().await.is_ok() {
            let Some(view) = self.vm(project, vm).await? else {
                return Ok(());
            };
            let mut record = view.record.value.clone();
            if record.hold.take_if(|hold| hold.id == id).is_none()
                || self
                    .note_operation(&view.record, &record, Along::default())
                    .await?
            {
                return Ok(());
            }
        }
        Err(contended())
    }
}
