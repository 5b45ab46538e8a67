//! Background tasks that advance key rotations and update the node's file of revoked grants when the policy
//! changes.
//!
//! A *grant* is the credential and the permissions under which a user's client certificate was issued. Servers
//! that do not read the policy learn from the file which certificates to reject.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_disk::durable;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::{Kind, Tasks, chain};
use iam_app::Aegis;

/// The pause between two rounds, which also bounds the work that a burst of policy changes causes.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// When a task needs its next round.
enum NextRound {
    AfterInterval,
    AfterPolicyChange,
}

/// Spawns both tasks. `revoked_grants_file` is rewritten whenever the list of revoked grants changes.
pub(crate) fn spawn(aegis: &Aegis, revoked_grants_file: PathBuf, tasks: &Tasks) {
    spawn_rounds("aegis-key-rotation", aegis, tasks, |aegis| async move {
        let is_in_progress = aegis.advance_key_rotation().await?;
        if is_in_progress {
            Ok(NextRound::AfterInterval)
        } else {
            Ok(NextRound::AfterPolicyChange)
        }
    });
    spawn_rounds("aegis-grants", aegis, tasks, move |aegis| {
        let file = revoked_grants_file.clone();
        async move {
            write_revoked_grants(&aegis, &file).await?;
            Ok(NextRound::AfterPolicyChange)
        }
    });
}

async fn write_revoked_grants(aegis: &Aegis, file: &Path) -> Result<(), ApiError> {
    let text = aegis.revoked_grants().await?.join("\n");
    if std::fs::read_to_string(file).unwrap_or_default() == text {
        return Ok(());
    }
    durable::write(file, text.as_bytes(), 0o644)
        .map_err(|error| ApiError::internal("writing the revoked grants", error))
}

/// Spawns a task that runs `round` repeatedly. The result of each round says when the next round is due. A
/// failed round is retried after `ROUND_INTERVAL`.
fn spawn_rounds<F>(
    name: &'static str,
    aegis: &Aegis,
    tasks: &Tasks,
    round: impl Fn(Aegis) -> F + Send + 'static,
) where
    F: Future<Output = Result<NextRound, ApiError>> + Send + 'static,
{
    let aegis = aegis.clone();
    let stop = tasks.clone();
    let work = async move {
        let mut previous_round_failed = false;
        loop {
            // The revision is read before the round, so that a policy change during the round is not missed.
            let revision = aegis.authorizer().snapshot().revision();
            let round_future = Box::pin(round(aegis.clone()));
            let outcome = round_future.await;

            // A conflict does not count as a failure. It only means that another server was faster.
            let failure = match &outcome {
                Err(error) if error.kind != ErrorKind::Conflict => Some(error),
                _ => None,
            };
            // Of consecutive failures, only the first is logged.
            if !previous_round_failed && let Some(error) = failure {
                tracing::warn!(task = name, error = %chain(error), "a background task failed; retrying");
            }
            previous_round_failed = failure.is_some();

            tokio::time::sleep(ROUND_INTERVAL).await;
            if matches!(outcome, Ok(NextRound::AfterPolicyChange)) {
                aegis.authorizer().changed_since(revision).await;
            }
        }
    };
    tasks.spawn(name, Kind::Background, async move {
        tokio::select! {
            () = work => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });
}
