//! Who may read health and metrics. These matter most when Chainfire has no quorum, and then only the last known policy can be checked.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};

use axum::extract::{ConnectInfo, FromRef, FromRequestParts};
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{Actor, Authorizer, Denied, OpContext, ResourceRef};
use sha2::{Digest, Sha256};

use crate::app::App;

/// How long after its last check a credential is accepted without a current policy.
const GRACE_S: u64 = 24 * 3600;
const ACTION: &str = "cluster.health.get";
const MAX_CREDENTIALS: usize = 1024;

/// The digest of a bearer token, and the address that it came from: a grant may depend on that.
type Credential = ([u8; 32], Option<IpAddr>);

/// The credentials that passed their last check, each with its caller and the end of its grace period.
#[derive(Debug, Default)]
pub(crate) struct Accepted(Mutex<HashMap<Credential, (Actor, u64)>>);

impl Accepted {
    /// Records the result of a check and decides.
    fn decide(
        &self,
        authorizer: &Authorizer,
        credential: Credential,
        check: Result<Actor, ApiError>,
        now_s: u64,
    ) -> Result<(), ApiError> {
        let mut accepted = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        accepted.retain(|_, (_, until_s)| *until_s > now_s);
        match check {
            Ok(actor) => {
                if accepted.len() < MAX_CREDENTIALS || accepted.contains_key(&credential) {
                    let until_s = actor.expires_s().unwrap_or(u64::MAX).min(now_s + GRACE_S);
                    accepted.insert(credential, (actor, until_s));
                }
                Ok(())
            }
            Err(error) if error.kind == ErrorKind::Unavailable => {
                let (actor, _) = accepted.get(&credential).ok_or(error)?;
                authorizer.revalidate(actor)?;
                let last_known =
                    authorizer.explain(actor.subject(), ACTION, &ResourceRef::Root, actor.context());
                if last_known.decision.allowed {
                    Ok(())
                } else {
                    Err(Denied::Forbidden {
                        action: ACTION.to_owned(),
                    }
                    .into())
                }
            }
            Err(error) => {
                accepted.remove(&credential);
                Err(error)
            }
        }
    }
}

/// A caller with the permission `cluster.health.get`.
pub(crate) struct HealthReader;

impl FromRequestParts<App> for HealthReader {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        let check = OpContext::from_request_parts(parts, app).await.and_then(|ctx| {
            ctx.check(ACTION, &ResourceRef::Root)?;
            Ok(ctx.actor().clone())
        });
        let Some(token) = parts.headers.get(AUTHORIZATION) else {
            return check.map(|_| Self);
        };
        let source = parts.extensions.get::<ConnectInfo<SocketAddr>>();
        let credential = (
            Sha256::digest(token.as_bytes()).into(),
            source.map(|peer| peer.0.ip()),
        );
        app.accepted
            .decide(&Authorizer::from_ref(app), credential, check, now_s())
            .map(|()| Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recently_accepted_credential_outlives_the_policy() {
        let accepted = Accepted::default();
        let decide = |token: u8, check: Result<Option<u64>, ErrorKind>, now_s| {
            let check = check.map_err(|kind| ApiError::new(kind, ""));
            accepted.decide(([token; 32], None), check, now_s).is_ok()
        };
        let stale = Err(ErrorKind::Unavailable);
        assert!(decide(1, Ok(None), 0) && decide(2, Ok(Some(10)), 0) && decide(3, Ok(None), 0));
        assert!(!decide(3, Err(ErrorKind::Unauthenticated), 1));
        assert!(decide(1, stale, 9) && decide(2, stale, 9));
        assert!(!decide(3, stale, 9), "revoked");
        assert!(!decide(4, stale, 9), "never seen");
        assert!(!decide(2, stale, 10), "expired");
        assert!(decide(1, stale, GRACE_S - 1) && !decide(1, stale, GRACE_S));
    }
}
