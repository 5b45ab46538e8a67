//! Ends a long-lived connection when its caller loses the access that it was opened with.

use std::time::{Duration, SystemTime};

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use hearth_types::ProjectId;
use iam_client::{AuthnError, Denied, OpContext, ResourceRef};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Completes, with the reason, when the credential is revoked or the permission is withdrawn.
///
/// The credential is checked as of now, so its expiry ends nothing. Nor does a stale policy: a console is needed most
/// while the cluster is in trouble. The end of a single session is not seen, because access tokens do not name theirs.
pub(super) fn revoked(
    ctx: OpContext,
    headers: &HeaderMap,
    action: &'static str,
    project: ProjectId,
) -> impl Future<Output = String> + Send + use<> {
    let header = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let bearer = header.and_then(|text| Some(text.split_once(' ')?.1.to_owned()));
    let opened = SystemTime::now();
    async move {
        let authorizer = ctx.authorizer();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let holder = bearer
                .as_ref()
                .map(|token| authorizer.authenticate(token, opened));
            if let Some(Err(error @ (AuthnError::Revoked | AuthnError::Key))) = holder {
                return error.to_string();
            }
            match authorizer.check(ctx.actor(), action, &ResourceRef::Project(project)) {
                Ok(_) | Err(Denied::Stale) => {}
                Err(_) => return format!("you no longer have the permission `{action}`"),
            }
        }
    }
}
