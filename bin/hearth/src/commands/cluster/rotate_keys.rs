//! `hearth cluster rotate-keys`: starts a key rotation and shows its progress. Aegis, the identity service,
//! does the work: it replaces the CA, the token signing key, and the seal keys, which encrypt stored secrets.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_service::error::ErrorKind;
use iam_client::wire::rotation::{RotationPhase, RotationRequest, RotationStatus};

use crate::commands::env::Env;
use crate::commands::input::prompt::confirm;
use crate::failure::fail;
use crate::output::{Progress, note};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The command stops waiting when the rotation has made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const CONFIRMATION_PROMPT: &str = "All access tokens and database certificates become invalid, clients should get the new CA certificate, and \
    earlier releases no longer start. Keep removed machines off the network, and pause cluster backups to targets that they \
    can read.\nRotate the keys?";
pub(crate) const COMPLETION_MESSAGE: &str = "rotated the CA, the seal keys and the token signing key. Next:
  - issue new database certificates: the old ones have ended
  - give clients the new CA certificate soon (`hearth iam authority export`): they keep working with the old one, but
    until then they also trust whoever has a removed machine's disk
  - replace what a removed machine could read and Hearth cannot replace: the first administrator's password, sessions saved
    on that machine, TOTP secrets, TSIG and DNSSEC keys, the public certificate's key, and the credentials of backup targets,
    BMCs, Ceph, LDAP, SMTP and identity providers (docs/guides/key-rotation.md)
  - then back up the cluster to a new repository: the backup contains the new keys";

fn describe(status: &RotationStatus) -> String {
    let step = match status.phase {
        RotationPhase::DistributingSealKey | RotationPhase::ActivatingSealKey => "replacing the seal keys",
        RotationPhase::Resealing => "encrypting records with the new seal key",
        _ => "replacing the CA",
    };
    if status.waiting_for.is_empty() {
        return step.to_owned();
    }
    let max_listed = 1;
    let awaited = hearth_text::format::list(status.waiting_for.as_slice(), max_listed);
    format!("{step}; waiting for {awaited}")
}

async fn poll(env: &Env) -> Result<RotationStatus> {
    Ok(env.context.aegis().await?.key_rotation().await?)
}

/// Starts a rotation unless one is in progress, and waits for it to end. `force` locks out the processes that
/// do not respond, and is also sent to a rotation that is in progress.
pub(crate) async fn run(env: &Env, force: bool, is_confirmed: bool) -> Result<()> {
    let mut status = poll(env).await?;
    let is_idle = status.phase == RotationPhase::Idle;
    if is_idle && !is_confirmed && !confirm(CONFIRMATION_PROMPT)? {
        return Err(fail(
            ErrorKind::InvalidArgument,
            "cancelled",
            "nothing was changed",
        ));
    }
    if is_idle || force {
        let mut request = RotationRequest::default();
        request.force = force;
        status = env.context.aegis().await?.rotate_keys(&request).await?;
    }

    let mut progress = Progress::new();
    let mut last_progress_at = Instant::now();
    while status.phase != RotationPhase::Idle {
        tokio::time::sleep(POLL_INTERVAL).await;
        // A failed poll is not an error yet. The advice is shown only if the rotation stalls.
        let (state, advice) = match poll(env).await {
            Ok(latest) => {
                if latest != status {
                    status = latest;
                    last_progress_at = Instant::now();
                }
                (
                    describe(&status),
                    "start or remove those machines, or skip processes that are gone with --force",
                )
            }
            Err(error) => (
                format!("{error:#}"),
                "run this command again on a control-plane node",
            ),
        };
        if last_progress_at.elapsed() > STALL_TIMEOUT {
            let hint = format!("the rotation continues, and `hearth status` shows it; {advice}");
            return Err(fail(
                ErrorKind::Unavailable,
                format!("stopped waiting: {state}"),
                hint,
            ));
        }
        progress.show(state);
    }
    drop(progress);
    COMPLETION_MESSAGE.lines().for_each(note);
    Ok(())
}
