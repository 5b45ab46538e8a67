//! The background tasks for users: password reset messages and directory synchronization.

use std::time::Duration;

use hearth_service::tasks::{Kind, Tasks, chain};
use iam_app::Aegis;
use iam_app::ldap::Ldap;

/// How often to check whether a directory is due for synchronization.
const DIRECTORY_PERIOD: Duration = Duration::from_secs(30);

pub(crate) fn spawn(aegis: &Aegis, tasks: &Tasks) {
    let app = aegis.clone();
    let stop = tasks.clone();
    tasks.spawn("aegis-reset-mail", Kind::Background, async move {
        loop {
            tokio::select! {
                () = app.process_password_reset() => {}
                () = stop.stopping() => return Ok(()),
            }
        }
    });
    let app = aegis.clone();
    let stop = tasks.clone();
    tasks.spawn("aegis-directories", Kind::Background, async move {
        loop {
            let round = async {
                tokio::time::sleep(DIRECTORY_PERIOD).await;
                if let Err(error) = Ldap::new(&app).sync_due_directories().await {
                    tracing::warn!(error = %chain(&error), "cannot synchronize directories; retrying later");
                }
            };
            // Cancelling is safe: the next synchronization completes an interrupted one.
            tokio::select! {
                () = round => {}
                () = stop.stopping() => return Ok(()),
            }
        }
    });
}
