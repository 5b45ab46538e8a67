//! Converts the desired state of a user or group into store writes. The API, imports, SCIM, LDAP and
//! federation all use this module, so names and email addresses follow one set of rules. The caller is
//! responsible for permission checks.
//!
//! A user or group has a *name*, such as `Jane.Doe@example.org`, and a *label*: a form of that name which is
//! a valid resource name. The `name` field of a `Principal` or `Group` holds the label. The profile stores
//! the name, and only if the two differ.
//!
//! The `Snapshot` is this server's copy of the users, groups and permissions. The methods that this module
//! adds to `Commit` compare a spec with the snapshot, and add only the writes that change something.

use std::collections::BTreeMap;

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, PrincipalId};
use iam_authn::names::{self, NameKind};
use iam_authz::{Change, Group, Principal, PrincipalKind, Subject};
use iam_client::records::{ProfileRecord, VERSION, profile_key};
use iam_client::{IndexKey, Snapshot};

use super::members::{direct_groups, members};
use super::paths::{find_by_email, find_group, find_user};
use crate::errors::invalid;
use crate::store::{Commit, StoreError};

/// Maximum length of a free-text field such as the display name, in characters.
const MAX_TEXT_LENGTH: usize = 200;

/// The desired state of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserSpec {
    pub(crate) name: String,
    pub(crate) disabled: bool,
    /// Revokes all sessions and API keys even if `disabled` does not change.
    pub(crate) revoke_tokens: bool,
    /// The new user's ID comes from an import, so a user who was deleted earlier may have had the same ID.
    pub(crate) has_imported_id: bool,
    pub(crate) profile: ProfileRecord,
}

/// The desired state of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupSpec {
    pub(crate) name: String,
    pub(crate) members: Vec<Subject>,
    pub(crate) profile: ProfileRecord,
}

/// A user as another identity provider describes it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExternalUser {
    pub(crate) name: String,
    pub(crate) display_name: Option<String>,
    pub(crate) given_name: Option<String>,
    pub(crate) family_name: Option<String>,
    pub(crate) email: Option<String>,
    pub(crate) email_verified: bool,
}

impl UserSpec {
    /// Returns the user's current state, or an empty spec if the user does not exist.
    pub(crate) fn current(snapshot: &Snapshot, id: PrincipalId) -> Self {
        Self {
            name: snapshot.name_of(id).unwrap_or_default().to_owned(),
            disabled: snapshot.world().principal(id).is_some_and(|user| user.disabled),
            revoke_tokens: false,
            has_imported_id: false,
            profile: snapshot.profile(id).cloned().unwrap_or_default(),
        }
    }

    /// Sets the email address. A new address counts as verified, because an administrator supplied it.
    pub(crate) fn set_email(&mut self, email: Option<String>) {
        if self.profile.email != email {
            self.profile.email = email;
            self.profile.email_verified = true;
        }
    }

    /// Ensures that only one user has an address as verified. An unverified address receives no reset links,
    /// and an address that two users have signs in only the one who has it verified.
    ///
    /// An address is *confirmed* if a directory or an import has vouched for it. If another user already has
    /// that address as verified, this user's stays unverified, and `shared_email` remembers that it is
    /// confirmed. A later call can then verify the address once the other user has given it up.
    pub(crate) fn resolve_email_conflict(&mut self, snapshot: &Snapshot, id: PrincipalId) {
        let profile = &mut self.profile;
        let was_confirmed_earlier = profile.shared_email == profile.email;
        let is_confirmed = profile.email_verified || was_confirmed_earlier;

        profile.email_verified = false;
        profile.shared_email = None;
        if is_confirmed && let Some(email) = &profile.email {
            let is_free = refuse_taken_email(snapshot, id, email).is_ok();
            if is_free {
                profile.email_verified = true;
            } else {
                profile.shared_email = Some(email.clone());
            }
        }
    }

    /// Copies a provider's profile. Invalid values are dropped, because they must not prevent the user from
    /// signing in.
    pub(crate) fn apply_external_profile(
        &mut self,
        snapshot: &Snapshot,
        id: PrincipalId,
        user: &ExternalUser,
    ) {
        let valid_or_none = |text: &Option<String>| clean_text("name", text.as_deref()).ok().flatten();
        self.profile.display_name = valid_or_none(&user.display_name);
        self.profile.given_name = valid_or_none(&user.given_name);
        self.profile.family_name = valid_or_none(&user.family_name);
        self.profile.email = clean_email(user.email.as_deref()).ok().flatten();
        self.profile.email_verified = user.email_verified;
        self.profile.shared_email = None;
        self.resolve_email_conflict(snapshot, id);
    }
}

impl GroupSpec {
    /// Returns the group's current state without deleted members, or an empty spec if the group does not
    /// exist.
    pub(crate) fn current(snapshot: &Snapshot, id: PrincipalId) -> Self {
        let members = members(snapshot.world(), id);
        let exists = |member: &&Subject| member.id().is_some_and(|id| snapshot.name_of(id).is_some());
        Self {
            name: snapshot.name_of(id).unwrap_or_default().to_owned(),
            members: members.filter(exists).cloned().collect(),
            profile: snapshot.profile(id).cloned().unwrap_or_default(),
        }
    }
}

/// Trims and validates free text; empty text becomes `None`. Control characters are refused because they
/// could forge lines of output, and bidirectional controls because they could reorder text.
pub(crate) fn clean_text(field: &str, text: Option<&str>) -> Result<Option<String>, ApiError> {
    let text = text.unwrap_or_default().trim();
    // The ranges are Unicode's line and paragraph separators and its bidirectional controls.
    let is_control =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if text.chars().count() > MAX_TEXT_LENGTH || text.contains(is_control) {
        let message =
            format!("the {field} must be one line of at most {MAX_TEXT_LENGTH} printable characters");
        return Err(invalid(message));
    }
    Ok((!text.is_empty()).then(|| text.to_owned()))
}

/// Trims and validates an email address; an empty one becomes `None`.
pub(crate) fn clean_email(text: Option<&str>) -> Result<Option<String>, ApiError> {
    let text = text.unwrap_or_default().trim();
    if text.is_empty() {
        return Ok(None);
    }
    let is_plain = |c: char| c.is_alphanumeric() || (c.is_ascii_graphic() && !"\"<>[]".contains(c));
    if text.len() > names::MAX_LENGTH || !text.chars().all(is_plain) || !hearth_mail::is_address(text) {
        let escaped: String = text.chars().take(80).flat_map(char::escape_debug).collect();
        return Err(
            invalid(format!("`{escaped}` is not an email address")).hint("use the form name@example.org")
        );
    }
    Ok(Some(text.to_owned()))
}

fn refuse_taken_email(snapshot: &Snapshot, id: PrincipalId, email: &str) -> Result<(), ApiError> {
    match find_by_email(snapshot, email) {
        Some((other, _)) if other != id => {
            let message = format!("another user has the email address `{email}`");
            Err(ApiError::new(ErrorKind::AlreadyExists, message))
        }
        _ => Ok(()),
    }
}

/// Validates a name, and returns the validated name and its label. Fails if another principal of the same
/// `kind` has the same name or a confusable one.
fn check_new_name(
    snapshot: &Snapshot,
    id: PrincipalId,
    text: &str,
    kind: NameKind,
) -> Result<(String, Name), ApiError> {
    let name = names::validate(text, kind).map_err(|error| invalid(error.to_string()))?;
    let label = names::label(&name, id).map_err(|error| invalid(error.to_string()))?;
    let world = snapshot.world();
    let noun = match kind {
        NameKind::User => "user",
        NameKind::Group => "group",
    };
    let is_same_kind = |other: PrincipalId| match kind {
        NameKind::User => world
            .principal(other)
            .is_some_and(|principal| principal.kind == PrincipalKind::User),
        NameKind::Group => world.group(other).is_some(),
    };
    let find_by_name = |name: &str| match kind {
        NameKind::User => find_user(snapshot, name).map(|(id, _)| id),
        NameKind::Group => find_group(snapshot, name).map(|(id, _)| id),
    };
    let already_exists = |message| Err(ApiError::new(ErrorKind::AlreadyExists, message));

    // Neither the name nor its label may already find another user or group.
    for form in [name.as_str(), label.as_str()] {
        if let Some(other) = find_by_name(form)
            && other != id
        {
            let other_name = snapshot.name_of(other).unwrap_or_default();
            return already_exists(format!("{noun} `{other_name}` already exists"));
        }
    }

    // Names that look alike share a skeleton (Unicode TS 39), by which they are indexed.
    let mut others = names::skeletons(&name)
        .into_iter()
        .flat_map(|skeleton| snapshot.candidates(IndexKey::Skeleton(&skeleton)))
        .filter(|other| *other != id && is_same_kind(*other))
        .filter_map(|other| snapshot.name_of(other));
    match others.find(|other| names::confusable(&name, other)) {
        Some(other) => already_exists(format!(
            "`{name}` looks like the existing {noun} `{other}`; choose another name"
        )),
        None => Ok((name, label)),
    }
}

/// Gives a user or group a new name. Stores the name in `profile` if it differs from its label, and returns
/// the label.
fn assign_name(
    snapshot: &Snapshot,
    id: PrincipalId,
    text: &str,
    kind: NameKind,
    profile: &mut ProfileRecord,
) -> Result<Name, ApiError> {
    let (name, label) = check_new_name(snapshot, id, text, kind)?;
    profile.name = if name == label.as_str() { None } else { Some(name) };
    Ok(label)
}

/// Updates a profile's modification time, if it has one. Only the profiles that SCIM has written do.
fn update_modified_time(profile: &mut ProfileRecord) {
    if profile.modified_ms.is_some() {
        profile.modified_ms = Some(now_ms());
    }
}

/// Returns whether a profile has nothing but its format version.
fn is_empty_profile(profile: &ProfileRecord) -> bool {
    let mut empty = ProfileRecord::default();
    empty.v = profile.v;
    *profile == empty
}

/// Trims and validates the texts in a user's profile. A verified address must not be another user's.
fn clean_user_profile(
    snapshot: &Snapshot,
    id: PrincipalId,
    profile: &mut ProfileRecord,
) -> Result<(), ApiError> {
    profile.display_name = clean_text("display name", profile.display_name.as_deref())?;
    profile.given_name = clean_text("given name", profile.given_name.as_deref())?;
    profile.family_name = clean_text("family name", profile.family_name.as_deref())?;
    profile.external_id = clean_text("external ID", profile.external_id.as_deref())?;
    profile.email = clean_email(profile.email.as_deref())?;
    match &profile.email {
        Some(email) if profile.email_verified => refuse_taken_email(snapshot, id, email)?,
        _ => profile.email_verified = false,
    }
    Ok(())
}

/// Returns the user's epoch after the change. Credentials carry the epoch at the time of their issue, so
/// raising the epoch revokes them. `old` is `None` for a new user.
fn next_epoch(old: Option<&Principal>, spec: &UserSpec) -> u64 {
    let Some(old) = old else {
        // A deleted user may have had an imported ID, and that user's credentials must stay invalid. The
        // current time is higher than any epoch that the deleted user reached.
        return if spec.has_imported_id { now_ms() } else { 1 };
    };
    let revokes_credentials = spec.revoke_tokens || old.disabled != spec.disabled;
    if revokes_credentials {
        old.epoch + 1
    } else {
        old.epoch
    }
}

impl Commit {
    /// Returns whether the commit has no writes.
    pub fn is_empty(&self) -> bool {
        self.puts.is_empty()
            && self.deletes.is_empty()
            && self.delete_prefixes.is_empty()
            && self.staged.is_empty()
    }

    /// The snapshot as it will be after this commit.
    pub(crate) fn applied_to(&self, snapshot: &Snapshot) -> Snapshot {
        let mut next = snapshot.clone();
        self.apply_to(&mut next);
        next
    }

    /// Applies the writes to `snapshot`. The `staged` writes, which are earlier transactions of a change that
    /// is too large for one, come first.
    pub(crate) fn apply_to(&self, snapshot: &mut Snapshot) {
        for stage in &self.staged {
            stage.apply_to(snapshot);
        }
        for key in &self.deletes {
            snapshot.apply(key, None);
        }
        for (key, value) in &self.puts {
            snapshot.apply(key, Some(value));
        }
    }

    /// Writes a profile if it differs, or deletes one that has become empty.
    pub(crate) fn put_profile(
        self,
        snapshot: &Snapshot,
        id: PrincipalId,
        mut profile: ProfileRecord,
    ) -> Result<Self, ApiError> {
        let old = snapshot.profile(id);
        // Rewriting a newer build's profile would drop the fields that this build does not know.
        if old.is_some_and(|old| old.v > VERSION) {
            return Err(StoreError::Record(profile_key(id)).into());
        }
        // An import vouches for one unverified address. The mark does not return when that address does.
        if profile.email_verified || profile.sign_in_email != profile.email {
            profile.sign_in_email = None;
        }
        let is_empty = is_empty_profile(&profile);
        profile.v = VERSION;
        if old != Some(&profile) {
            update_modified_time(&mut profile);
        }
        let new = if is_empty { None } else { Some(&profile) };
        if old == new {
            return Ok(self);
        }
        Ok(self.replace(profile_key(id), old, new))
    }

    /// Creates a user, or writes the records that change.
    pub(crate) fn put_user(
        self,
        snapshot: &Snapshot,
        id: PrincipalId,
        spec: &UserSpec,
    ) -> Result<Self, ApiError> {
        let (commit, _) = self.put_and_return_user(snapshot, id, spec)?;
        Ok(commit)
    }

    /// Like [`Self::put_user`], and also returns the user as written.
    pub(crate) fn put_and_return_user(
        mut self,
        snapshot: &Snapshot,
        id: PrincipalId,
        spec: &UserSpec,
    ) -> Result<(Self, Principal), ApiError> {
        let old = snapshot.world().principal(id);
        let mut profile = spec.profile.clone();
        let keeps_name = snapshot.name_of(id) == Some(spec.name.as_str());
        let label = match old {
            Some(old) if keeps_name => old.name.clone(),
            _ => assign_name(snapshot, id, &spec.name, NameKind::User, &mut profile)?,
        };
        clean_user_profile(snapshot, id, &mut profile)?;

        let user = Principal {
            kind: PrincipalKind::User,
            name: label,
            disabled: spec.disabled,
            epoch: next_epoch(old, spec),
            project: None,
            boundary: old.and_then(|old| old.boundary),
        };
        if old != Some(&user) {
            update_modified_time(&mut profile);
            self = self.change(snapshot.world(), &Change::PutPrincipal(id, user.clone()));
        }
        Ok((self.put_profile(snapshot, id, profile)?, user))
    }

    /// Creates a group, or writes the records that change.
    pub(crate) fn put_group(
        self,
        snapshot: &Snapshot,
        id: PrincipalId,
        spec: &GroupSpec,
    ) -> Result<Self, ApiError> {
        let (commit, _) = self.put_and_return_group(snapshot, id, spec)?;
        Ok(commit)
    }

    /// Like [`Self::put_group`], and also returns the group as written.
    pub(crate) fn put_and_return_group(
        mut self,
        snapshot: &Snapshot,
        id: PrincipalId,
        spec: &GroupSpec,
    ) -> Result<(Self, Group), ApiError> {
        let old = snapshot.world().group(id);
        let mut profile = spec.profile.clone();
        let keeps_name = snapshot.name_of(id) == Some(spec.name.as_str());
        let label = match old {
            Some(old) if keeps_name => old.name.clone(),
            _ => assign_name(snapshot, id, &spec.name, NameKind::Group, &mut profile)?,
        };
        profile.external_id = clean_text("external ID", profile.external_id.as_deref())?;

        // Drop duplicate members, and keep the order.
        let mut seen = std::collections::BTreeSet::new();
        let members: Vec<_> = spec
            .members
            .iter()
            .filter(|member| seen.insert(*member))
            .cloned()
            .collect();
        if members
            .iter()
            .any(|member| matches!(member, Subject::Workload(_)))
        {
            return Err(invalid(
                "workloads cannot be members of groups; bind roles to them",
            ));
        }

        let group = Group { name: label, members };
        let writes = Self::default().put_members(snapshot.world(), id, &group)?;
        if !writes.is_empty() {
            update_modified_time(&mut profile);
        }
        self = self.and(writes);
        Ok((self.put_profile(snapshot, id, profile)?, group))
    }

    /// Creates a user of another identity provider.
    pub(crate) fn create_external_user(
        self,
        snapshot: &Snapshot,
        id: PrincipalId,
        user: &ExternalUser,
    ) -> Result<Self, ApiError> {
        let mut spec = UserSpec {
            name: user.name.clone(),
            ..UserSpec::default()
        };
        spec.apply_external_profile(snapshot, id, user);
        self.put_user(snapshot, id, &spec)
    }

    /// Updates the profile of another identity provider's user. The name is not changed.
    pub(crate) fn update_external_user(
        self,
        snapshot: &Snapshot,
        id: PrincipalId,
        user: &ExternalUser,
    ) -> Self {
        let mut spec = UserSpec::current(snapshot, id);
        spec.apply_external_profile(snapshot, id, user);
        // `put_profile` fails only for a profile that a newer build wrote. That profile is left unchanged.
        let updated = self.clone().put_profile(snapshot, id, spec.profile);
        updated.unwrap_or(self)
    }

    /// Adds the user to the groups that are mapped to true, and removes the user from those mapped to false.
    pub(crate) fn set_memberships(
        mut self,
        snapshot: &Snapshot,
        user: PrincipalId,
        desired: &BTreeMap<PrincipalId, bool>,
    ) -> Result<Self, ApiError> {
        let member = Subject::User(user);
        let current = direct_groups(snapshot.world(), &member);
        for (&id, &should_be_member) in desired {
            let is_deleted = snapshot.world().group(id).is_none();
            if is_deleted || current.contains(&id) == should_be_member {
                continue;
            }
            let mut spec = GroupSpec::current(snapshot, id);
            spec.members.retain(|other| *other != member);
            if should_be_member {
                spec.members.push(member.clone());
            }
            self = self.put_group(snapshot, id, &spec)?;
        }
        Ok(self)
    }
}
