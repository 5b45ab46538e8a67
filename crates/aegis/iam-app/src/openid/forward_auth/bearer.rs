//! Bearer tokens at forward auth.
//!
//! The proxy passes the `Authorization` header on to the application, and Aegis cannot tell whether a proxy
//! removes it. Only OAuth clients' access tokens that are meant for the application are therefore accepted. An
//! API key or a token for the cluster would let the application act as its caller.

use std::collections::BTreeSet;

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authz::Subject;
use iam_client::Snapshot;

use super::ProtectedApplication;
use super::identity::Identity;
use crate::openid::clients::Client;
use crate::policy::members::all_groups;
use crate::store::openid_records::Grant;

pub(crate) enum BearerDecision {
    Admitted(Identity),
    /// The token is not valid, or not meant for the application.
    InvalidToken,
    /// The token's subject lacks a group or the second factor that the application requires.
    Forbidden,
}

/// Returns the groups that a client's own tokens carry, with the groups that contain them.
fn service_groups(snapshot: &Snapshot, client: &Client) -> BTreeSet<PrincipalId> {
    let world = snapshot.world();
    let mut groups = BTreeSet::new();
    for &group in &client.tokens.service_groups {
        if world.group(group).is_some() {
            groups.insert(group);
            groups.extend(all_groups(world, &Subject::Group(group)));
        }
    }
    groups
}

impl ProtectedApplication<'_> {
    /// Decides whether a bearer token grants access to the application.
    pub(crate) async fn check_bearer(&self, token: &str) -> Result<BearerDecision, ApiError> {
        let Some(token) = self.aegis.verify_live_access_token(token).await? else {
            return Ok(BearerDecision::InvalidToken);
        };
        let is_owner = token.client.record.id == self.client.record.id;
        let audiences = &token.claims.aud;
        // An audience names an application of the token's own realm.
        let is_same_realm = token.client.tokens.protocol.realm == self.client.tokens.protocol.realm;
        let is_audience = is_same_realm && audiences.iter().any(|audience| audience == self.client.id());
        if !is_owner && !is_audience {
            return Ok(BearerDecision::InvalidToken);
        }
        let Some(user_grant) = token.grant else {
            return self.check_client(&token.client);
        };

        // The user may have signed in to another client, and must also meet this application's rules.
        let grant = Grant {
            client: self.client.record.id,
            ..user_grant
        };
        if !self.aegis.is_grant_valid(&self.client, &grant)? {
            return Ok(BearerDecision::Forbidden);
        }
        let snapshot = self.aegis.authorizer().snapshot();
        Ok(BearerDecision::Admitted(Identity::of_user(
            &snapshot,
            &self.client,
            grant.principal,
        )))
    }

    /// Decides about the client credentials token of `caller`, which never counts as a second factor.
    fn check_client(&self, caller: &Client) -> Result<BearerDecision, ApiError> {
        // The groups come from this server's copy of the policy, which must not be stale.
        self.aegis.authorizer().check_freshness("iam.client.get")?;
        let snapshot = self.aegis.authorizer().snapshot();
        let groups = service_groups(&snapshot, caller);
        let allowed = &self.client.record.allowed_groups;
        let is_allowed = allowed.is_empty() || allowed.iter().any(|group| groups.contains(group));
        if !is_allowed || self.client.record.require_mfa {
            return Ok(BearerDecision::Forbidden);
        }
        Ok(BearerDecision::Admitted(Identity::of_client(
            &snapshot,
            &self.client,
            caller,
            &groups,
        )))
    }
}
