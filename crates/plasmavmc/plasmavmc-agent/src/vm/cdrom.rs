//! Changes the media of a running guest's CD-ROM drives to those of its assignment.

use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::VmSpec;
use plasmavmc_hypervisor::Machine;

use crate::error::VmError;
use crate::hardware::{desired_image, fetch_medium};
use crate::node::Node;

/// How long one reconcile step waits for a download. The next step continues it, so the VM's task stays
/// responsive.
const DOWNLOAD_SLICE: Duration = Duration::from_secs(1);

/// The reason that the drives do not yet hold the assigned media.
#[derive(Debug)]
pub(super) enum MediaDelay {
    Downloading,
    Failed(String),
}

impl MediaDelay {
    pub(super) fn reason(&self) -> String {
        match self {
            Self::Downloading => "downloading a CD image".to_owned(),
            Self::Failed(reason) => format!("cannot change a CD: {reason}"),
        }
    }
}

/// Inserts the assigned media. A failure does not affect the running guest, so it is returned as a
/// [`MediaDelay`] to report rather than as an error.
pub(super) async fn reconcile(node: &Node, machine: &mut dyn Machine, spec: &VmSpec) -> Option<MediaDelay> {
    let result = change_media(node, machine, spec).await;
    result.unwrap_or_else(|error| Some(MediaDelay::Failed(chain(&error))))
}

async fn change_media(
    node: &Node,
    machine: &mut dyn Machine,
    spec: &VmSpec,
) -> Result<Option<MediaDelay>, VmError> {
    for (drive, inserted) in machine.media().await?.into_iter().enumerate() {
        let desired = desired_image(spec, drive);
        // Cached images are named by their digest, so the inserted file's name can be compared with it.
        if inserted == desired.map(|image| image.sha256.to_ascii_lowercase()) {
            continue;
        }
        let Ok(medium) = tokio::time::timeout(DOWNLOAD_SLICE, fetch_medium(node, desired)).await else {
            return Ok(Some(MediaDelay::Downloading));
        };
        machine.change_medium(drive, medium?.as_ref()).await?;
    }
    Ok(None)
}
