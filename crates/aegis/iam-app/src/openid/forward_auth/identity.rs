//! What an application behind forward auth learns about the caller.

use std::collections::BTreeSet;

use hearth_types::PrincipalId;
use iam_client::Snapshot;

use crate::openid::clients::Client;
use crate::policy::members::groups_of;

/// A user, or an OAuth client that calls the application on its own behalf.
pub(crate) struct Identity {
    pub(crate) subject: PrincipalId,
    pub(crate) username: String,
    pub(crate) display_name: String,
    pub(crate) verified_email: Option<String>,
    pub(crate) groups: Vec<String>,
    /// The caller's roles in the application.
    pub(crate) roles: Vec<String>,
}

fn group_names(snapshot: &Snapshot, groups: &BTreeSet<PrincipalId>) -> Vec<String> {
    let names = groups.iter().filter_map(|id| snapshot.name_of(*id));
    let mut names: Vec<String> = names.map(str::to_owned).collect();
    names.sort();
    names
}

fn role_names(application: &Client, groups: &BTreeSet<PrincipalId>) -> Vec<String> {
    application
        .roles_of(groups)
        .into_iter()
        .map(str::to_owned)
        .collect()
}

impl Identity {
    pub(super) fn of_user(snapshot: &Snapshot, application: &Client, user: PrincipalId) -> Self {
        let groups = groups_of(snapshot, user).into_iter().collect();
        let username = snapshot.name_of(user).unwrap_or_default();
        let profile = snapshot.profile(user);
        let display_name = profile.and_then(|profile| profile.display_name.as_deref());
        let verified_profile = profile.filter(|profile| profile.email_verified);
        Self {
            subject: user,
            username: username.to_owned(),
            display_name: display_name.unwrap_or(username).to_owned(),
            verified_email: verified_profile.and_then(|profile| profile.email.clone()),
            groups: group_names(snapshot, &groups),
            roles: role_names(application, &groups),
        }
    }

    /// Describes the client `caller`, which is in `groups`.
    pub(super) fn of_client(
        snapshot: &Snapshot,
        application: &Client,
        caller: &Client,
        groups: &BTreeSet<PrincipalId>,
    ) -> Self {
        Self {
            subject: caller.service_subject(),
            // No username contains a slash, so the application cannot mistake the client for a user.
            username: format!("client/{}", caller.record.name),
            display_name: caller.id().to_owned(),
            verified_email: None,
            groups: group_names(snapshot, groups),
            roles: role_names(application, groups),
        }
    }
}
