//! `hearth cluster upgrade --finalize`: turns on the new formats, after which the cluster cannot roll back.

use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_types::ErrorKind;
use iam_client::ClientError;
use iam_client::feature_level::FinalizeRequest;

use super::machine::retry_for;
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::note;

/// How long restarted processes may take to report their build to Aegis.
const BUILD_REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until all processes have reported their new build after an upgrade. A timeout is ignored, because
/// finalizing lists the processes that are still outdated.
pub(super) async fn wait_for_reports(env: &Env) {
    let check_reports = async || {
        let status = env.context.aegis().await?.feature_level().await?;
        ensure!(status.outdated.is_empty(), "some processes are outdated");
        Ok(())
    };
    let _ = retry_for(BUILD_REPORT_TIMEOUT, check_reports).await;
}

pub(super) async fn finalize(env: &Env, force: bool) -> Result<()> {
    let mut request = FinalizeRequest::default();
    request.force = force;
    let status = match env.context.aegis().await?.finalize_upgrade(&request).await {
        Err(
            ClientError::Api {
                kind: ErrorKind::NotFound,
                ..
            }
            | ClientError::Unexpected { status: 404 },
        ) => {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                "cannot finalize the upgrade, because the server still runs an older build",
                "upgrade all machines first",
            ));
        }
        result => result?,
    };
    note("the upgrade is finalized; the cluster can no longer roll back");
    env.out
        .show(&status, &[("feature level", status.level.to_string())])
}
