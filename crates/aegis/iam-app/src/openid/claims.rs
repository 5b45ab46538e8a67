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
    pub(super) fn of(snapshot: &Snapshot, user: PrincipalId, scopes: &Scopes) -> Self {
        let mut info = Self {
            sub: user,
            preferred_username: None,
            name: None,
            given_name: None,
            family_name: None,
            email: None,
            email_verified: None,
            groups: None,
        };
        let profile = snapshot.profile(user);
        if scopes.has("profile") {
            info.preferred_username = snapshot.name_of(user).map(str::to_owned);
            if let Some(profile) = profile {
                info.name = profile.display_name.clone();
                info.given_name = profile.given_name.clone();
                info.family_name = profile.family_name.clone();
            }
            if info.name.is_none() {
                info.name = info.preferred_username.clone();
            }
        }
        if scopes.has("email")
            && let Some(profile) = profile
            && let Some(email) = &profile.email
        {
            info.email = Some(email.clone());
            info.email_verified = Some(profile.email_verified);
        }
        if scopes.has("groups") {
            info.groups = Some(group_names(snapshot, user));
        }
        info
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
