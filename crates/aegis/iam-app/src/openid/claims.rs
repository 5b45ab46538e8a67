//! The claims about a user that scopes release, in ID tokens and at the userinfo endpoint.

use hearth_types::PrincipalId;
use iam_client::Snapshot;
use serde::Serialize;
use utoipa::ToSchema;

use super::scopes::Scopes;
use crate::policy::members::groups_of;

/// Claims about the user (OpenID Connect Core section 5.3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct UserInfo {
    /// The user's ID, which is never reused.
    #[schema(value_type = String)]
    pub sub: PrincipalId,
    /// The username. Requires the scope `profile`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preferred_username: Option<String>,
    /// The display name, or else the username. Requires the scope `profile`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The given name. Requires the scope `profile`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_name: Option<String>,
    /// The family name. Requires the scope `profile`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub family_name: Option<String>,
    /// The email address. Requires the scope `email`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// Whether the address is known to be the user's. Present with `email`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub email_verified: Option<bool>,
    /// Names of the user's groups. Requires the scope `groups`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<String>>,
}

impl UserInfo {
    pub(super) fn of(snapshot: &Snapshot, user: PrincipalId, scopes: Scopes) -> Self {
        let profile = |scope| snapshot.profile(user).filter(|_| scopes.has(scope));
        let names = profile("profile");
        let contact = profile("email");
        let username = snapshot
            .name_of(user)
            .filter(|_| scopes.has("profile"))
            .map(str::to_owned);
        let email = contact.and_then(|profile| profile.email.clone());
        Self {
            sub: user,
            name: names
                .and_then(|profile| profile.display_name.clone())
                .or_else(|| username.clone()),
            preferred_username: username,
            given_name: names.and_then(|profile| profile.given_name.clone()),
            family_name: names.and_then(|profile| profile.family_name.clone()),
            email_verified: contact
                .filter(|_| email.is_some())
                .map(|profile| profile.email_verified),
            email,
            groups: scopes.has("groups").then(|| group_names(snapshot, user)),
        }
    }
}

fn group_names(snapshot: &Snapshot, user: PrincipalId) -> Vec<String> {
    let names = groups_of(snapshot, user)
        .into_iter()
        .filter_map(|id| snapshot.name_of(id))
        .map(str::to_owned);
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}
