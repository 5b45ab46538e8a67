//! Authorizes reads of health and metrics.
//!
//! These are needed most when Chainfire has no quorum, and then the authorization policy cannot be refreshed.
//! A credential that recently passed a check is therefore still accepted, as long as the last known policy
//! allows it.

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

/// How long after its last successful check a credential is accepted without a current policy.
const GRACE_S: u64 = 24 * 3600;
const ACTION: &str = "cluster.health.get";
const MAX_CREDENTIALS: usize = 1024;

/// A bearer token as used from one address. A grant may depend on the source address.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Credential {
    token_digest: [u8; 32],
    source: Option<IpAddr>,
}

/// What is remembered of a credential's last successful check.
#[derive(Debug)]
struct Accepted {
    actor: Actor,
    grace_ends_s: u64,
}

/// The credentials that passed their last check.
#[derive(Debug, Default)]
pub(crate) struct CredentialCache(Mutex<HashMap<Credential, Accepted>>);

/// Checks `actor` against the last known revocations and policy, even if they are out of date.
fn check_with_last_known_policy(authorizer: &Authorizer, actor: &Actor) -> Result<(), ApiError> {
    authorizer.revalidate(actor)?;
    // Unlike a regular check, `explain` does not require a current policy.
    let explanation = authorizer.explain(actor.subject(), ACTION, &ResourceRef::Root, actor.context());
    if !explanation.decision.allowed {
        let denied = Denied::Forbidden {
            action: ACTION.to_owned(),
        };
        return Err(denied.into());
    }
    Ok(())
}

impl CredentialCache {
    /// Decides a request from `regular_check`, the result of authorizing it against the current policy.
    ///
    /// - If that check passed, the credential is cached for the grace period, but not beyond its own expiry.
    /// - If it was unavailable, a cached credential is checked against the last known revocations and policy.
    /// - Any other error evicts the credential, so that a rejected credential cannot be used in a later
    ///   outage.
    fn authorize(
        &self,
        authorizer: &Authorizer,
        credential: Credential,
        regular_check: Result<Actor, ApiError>,
        now_s: u64,
    ) -> Result<(), ApiError> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|_, accepted| accepted.grace_ends_s > now_s);
        match regular_check {
            Ok(actor) => {
                let has_room = entries.len() < MAX_CREDENTIALS || entries.contains_key(&credential);
                if has_room {
                    let expires_s = actor.expires_s().unwrap_or(u64::MAX);
                    let grace_ends_s = expires_s.min(now_s + GRACE_S);
                    entries.insert(credential, Accepted { actor, grace_ends_s });
                }
                Ok(())
            }
            Err(error) if error.kind == ErrorKind::Unavailable => {
                let accepted = entries.get(&credential).ok_or(error)?;
                check_with_last_known_policy(authorizer, &accepted.actor)
            }
            Err(error) => {
                entries.remove(&credential);
                Err(error)
            }
        }
    }
}

/// Extractor that requires the permission `cluster.health.get`.
pub(crate) struct HealthReader;

impl FromRequestParts<App> for HealthReader {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        let regular_check = OpContext::from_request_parts(parts, app).await.and_then(|ctx| {
            ctx.check(ACTION, &ResourceRef::Root)?;
            Ok(ctx.actor().clone())
        });
        let Some(token) = parts.headers.get(AUTHORIZATION) else {
            // Without a token, there is no credential to cache or to look up.
            regular_check?;
            return Ok(Self);
        };
        let source = parts.extensions.get::<ConnectInfo<SocketAddr>>();
        let credential = Credential {
            token_digest: Sha256::digest(token.as_bytes()).into(),
            source: source.map(|peer| peer.0.ip()),
        };
        app.credential_cache
            .authorize(&Authorizer::from_ref(app), credential, regular_check, now_s())?;
        Ok(Self)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use iam_client::testing::TestWorld;
    use iam_client::{Node, Role};

    use super::*;

    /// Returns a credential without a source address. Different numbers stand for different tokens.
    const fn numbered_credential(token: u8) -> Credential {
        Credential {
            token_digest: [token; 32],
            source: None,
        }
    }

    #[test]
    fn only_recently_accepted_credentials_work_during_an_outage() {
        let cache = CredentialCache::default();
        let world = TestWorld::new().unwrap();
        let start_s = now_s();
        let authorizer = world.authorizer();
        let user = world.user("ada").unwrap();
        let binding = world.bind(user, Role::Viewer, Node::Root);
        // Returns whether a request is allowed, `after_s` seconds into the test, if its regular check has
        // the result `check`.
        let decide = |token: u8, check: Result<Actor, ErrorKind>, after_s: u64| {
            let check = check.map_err(|kind| ApiError::new(kind, ""));
            cache
                .authorize(&authorizer, numbered_credential(token), check, start_s + after_s)
                .is_ok()
        };
        // Creates an API key, caches it through a successful check, and returns its ID.
        let accept = |token, lifetime_s: u64| {
            let (id, secret) = world.api_key(user, None, start_s + lifetime_s).unwrap();
            let actor = authorizer.authenticate(&secret, SystemTime::now()).unwrap();
            assert!(decide(token, Ok(actor), 0));
            id
        };
        let works_in_outage = |token, after_s| decide(token, Err(ErrorKind::Unavailable), after_s);

        // The token numbers of the API keys, named after what happens to each key.
        let long_lived = 1;
        let short_lived = 2;
        let rejected = 3;
        let unseen = 4;
        let revoked = 5;
        let without_role = 6;

        // Before the outage, four keys are accepted. Then one of them is revoked, and another is rejected.
        accept(long_lived, 2 * GRACE_S);
        accept(short_lived, 1000);
        accept(rejected, GRACE_S);
        let revoked_id = accept(revoked, GRACE_S);
        world.revoke_api_key(revoked_id);
        assert!(!decide(rejected, Err(ErrorKind::Unauthenticated), 1));

        assert!(works_in_outage(long_lived, 999) && works_in_outage(short_lived, 999));
        assert!(!works_in_outage(rejected, 999), "rejected after it was accepted");
        assert!(!works_in_outage(unseen, 999), "never seen");
        assert!(!works_in_outage(revoked, 999), "revoked after its last use");
        assert!(!works_in_outage(short_lived, 1000), "expired");
        // The grace period also ends for a key that has not expired.
        assert!(works_in_outage(long_lived, GRACE_S - 1) && !works_in_outage(long_lived, GRACE_S));

        accept(without_role, GRACE_S);
        world.unbind(binding);
        assert!(
            !works_in_outage(without_role, 1),
            "lost its role after its last use"
        );
    }

    fn outage() -> Result<Actor, ApiError> {
        Err(ApiError::new(ErrorKind::Unavailable, ""))
    }

    /// Grants `user` a role that may read the cluster's health, and authenticates the user with an access
    /// token.
    fn viewer(world: &TestWorld, user: hearth_types::PrincipalId) -> Actor {
        world.bind(user, Role::Viewer, Node::Root);
        let token = world.token(user).unwrap();
        world
            .authorizer()
            .authenticate(&token, SystemTime::now())
            .unwrap()
    }

    #[test]
    fn a_cached_token_is_rejected_after_revocation_even_if_its_role_remains() {
        let world = TestWorld::new().unwrap();
        let user = world.user("ada").unwrap();
        let actor = viewer(&world, user);
        let cache = CredentialCache::default();
        let decide = |check| cache.authorize(&world.authorizer(), numbered_credential(1), check, now_s());
        decide(Ok(actor)).unwrap();
        decide(outage()).unwrap();
        world.revoke_credentials(user, "ada").unwrap();
        assert_eq!(decide(outage()).unwrap_err().kind, ErrorKind::Unauthenticated);
    }

    #[test]
    fn a_token_is_cached_per_address_and_evicted_by_any_rejection() {
        let world = TestWorld::new().unwrap();
        let actor = viewer(&world, world.user("ada").unwrap());
        let cache = CredentialCache::default();
        // All requests carry the same token.
        let cached_address = IpAddr::from([192, 0, 2, 1]);
        let other_address = IpAddr::from([192, 0, 2, 2]);
        let allows = |source: IpAddr, check: Result<Actor, ApiError>| {
            let credential = Credential {
                source: Some(source),
                ..numbered_credential(1)
            };
            cache
                .authorize(&world.authorizer(), credential, check, now_s())
                .is_ok()
        };
        for kind in [
            ErrorKind::Unauthenticated,
            ErrorKind::PermissionDenied,
            ErrorKind::Internal,
        ] {
            assert!(allows(cached_address, Ok(actor.clone())));
            assert!(allows(cached_address, outage()));
            assert!(!allows(other_address, outage()));

            // After one rejection, the token no longer works in an outage.
            assert!(!allows(cached_address, Err(ApiError::new(kind, ""))), "{kind:?}");
            assert!(!allows(cached_address, outage()), "{kind:?}");
        }
    }
}
