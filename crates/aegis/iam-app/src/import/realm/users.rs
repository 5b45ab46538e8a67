//! Imports the users of a realm.
//!
//! Each import stores digests of what it wrote in an [`ImportRecord`]. A repeated import rewrites only the
//! parts that have changed in the file, so local changes to the other parts are preserved.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::names::FoldedName;
use iam_authz::Subject;
use iam_client::wire::people::{ImportOutcome, ImportedUser};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use super::dry_run::DryRun;
use super::file::{Realm, User, setting_value, setting_values};
use crate::crypto::digest;
use crate::errors::invalid;
use crate::import::writer::Password;
use crate::mutate::Plan;
use crate::policy::checks::refuse_acting_as;
use crate::policy::members::{direct_groups, is_shard};
use crate::policy::paths::find_user;
use crate::policy::provision::{ExternalUser, GroupSpec, UserSpec};
use crate::store::Commit;
use crate::store::records::{FactorRecord, VERSION, factor_key, password_key};
use crate::store::user_records::{Attributes, ImportRecord, import_key};
use crate::users::admin::plan_user;
use crate::users::attributes::check_attributes;

/// Maximum number of authenticator apps per user.
const MAX_AUTHENTICATOR_APPS: usize = 5;
/// The attributes in which an export stores values that Keycloak has no field for.
pub(super) const DISPLAY_NAME: &str = "hearth.displayName";
pub(super) const DIRECTORY_ID: &str = "hearth.directoryId";
pub(super) const REQUIRE_MFA: &str = "hearth.requireMfa";

/// Parses an ID from the file if it can be preserved. It must be a non-reserved UUID in Aegis's canonical
/// form, so that the `sub` claim stays the same string.
pub(super) fn preservable_id(id: Option<&str>) -> Option<PrincipalId> {
    let uuid = Uuid::parse_str(id?).ok().filter(|uuid| !uuid.is_nil())?;
    Some(PrincipalId::from_uuid(uuid)).filter(|parsed| id == Some(&parsed.to_string()) && !is_shard(*parsed))
}

/// Derives a deterministic ID, which is the same in every import of the realm.
pub(super) fn derived_id(realm: &str, kind: &str, name: &str) -> PrincipalId {
    // The shift makes the first byte zero, so that the ID cannot be that of a shard, the hidden
    // subgroup that holds the members of a large group.
    let bytes = (digest(&[realm, kind, name]) >> 8).to_be_bytes();
    PrincipalId::from_uuid(uuid::Builder::from_custom_bytes(bytes).into_uuid())
}

/// Returns a 64-bit digest. It is always `Some`; in an [`ImportRecord`], `None` marks an absent part.
fn short_digest(value: &impl serde::Serialize) -> Option<u64> {
    u64::try_from(digest(value) >> 64).ok()
}

struct SecondFactor {
    /// The TOTP keys that can be imported.
    importable: Option<FactorRecord>,
    /// Whether the user has any second factor in Keycloak, importable or not.
    exists_in_realm: bool,
}

impl User {
    fn attribute(&self, key: &str) -> Option<String> {
        self.attributes.get(key).map(setting_value)
    }

    fn has_required_action(&self, action: &str) -> bool {
        self.required_actions.iter().any(|required| required == action)
    }

    fn profile(&self) -> ExternalUser {
        let names: Vec<_> = self
            .first_name
            .iter()
            .chain(&self.last_name)
            .map(String::as_str)
            .collect();
        ExternalUser {
            name: self.username.clone(),
            display_name: self.attribute(DISPLAY_NAME).or_else(|| Some(names.join(" "))),
            given_name: self.first_name.clone(),
            family_name: self.last_name.clone(),
            email: self.email.clone(),
            email_verified: self.email_verified,
        }
    }

    /// Returns the ID of the user's LDAP entry, so that a directory that is added later adopts the user.
    fn directory_id(&self, realm: &Realm) -> Option<String> {
        let Some(link) = &self.federation_link else {
            return self
                .attribute(DIRECTORY_ID)
                .filter(|id| realm.is_native() && id.len() <= 1024);
        };
        let federation = realm
            .user_federations()
            .find(|provider| provider["id"] == **link)?;
        let id = self.attribute("LDAP_ID").filter(|id| id.len() <= 64)?;
        match setting_value(&federation["config"]["uuidLDAPAttribute"])
            .to_lowercase()
            .as_str()
        {
            // Keycloak stores the GUID as text. The LDAP sync compares its raw bytes, escaped.
            "objectguid" => Some(
                Uuid::parse_str(&id)
                    .ok()?
                    .to_bytes_le()
                    .escape_ascii()
                    .to_string(),
            ),
            "entryuuid" | "nsuniqueid" => Some(id),
            _ => None,
        }
    }

    fn password(&self, realm: &Realm) -> Result<Password, String> {
        let credential = self
            .credentials
            .iter()
            .find(|candidate| candidate.kind == "password")
            .ok_or("the file has none")?;
        // Keycloak would not complete a sign-in with the password in these cases either.
        if credential.temporary || self.has_required_action("UPDATE_PASSWORD") {
            return Err("it had to be changed".to_owned());
        }
        if self.email.as_ref().is_some_and(|email| !email.is_empty())
            && !self.email_verified
            && (realm.verify_email || self.has_required_action("VERIFY_EMAIL"))
        {
            return Err("the email address had to be verified first".to_owned());
        }
        credential.password()
    }

    /// Returns the attributes except Hearth's own. If they are invalid, returns none and adds a note.
    fn importable_attributes(&self, notes: &mut Vec<String>) -> Attributes {
        let user_attributes = self
            .attributes
            .iter()
            .filter(|(key, _)| !key.starts_with("hearth."));
        let mut attributes: Attributes = user_attributes
            .map(|(key, value)| (key.clone(), setting_values(value)))
            .collect();
        if let Err(error) = check_attributes(&attributes) {
            notes.push(format!("no attributes: {}", error.message));
            attributes.clear();
        }
        attributes
    }

    fn second_factor(&self, notes: &mut Vec<String>) -> SecondFactor {
        let mut keys = Vec::new();
        let mut shared_parameters = None;
        let mut has_second_factor = self.totp;
        for credential in self
            .credentials
            .iter()
            .filter(|credential| !matches!(credential.kind.as_str(), "password" | "password-history"))
        {
            has_second_factor |= !matches!(credential.kind.as_str(), "webauthn-passwordless" | "kerberos");
            // A user's apps share one set of parameters, which the first app determines.
            match credential.totp() {
                Some((key, parameters))
                    if *shared_parameters.get_or_insert(parameters) == parameters
                        && keys.len() < MAX_AUTHENTICATOR_APPS =>
                {
                    keys.push(key)
                }
                _ => notes.push(format!(
                    "a credential of the type `{:.40}` is not imported",
                    credential.kind
                )),
            }
        }
        let record = keys.pop().map(|key| FactorRecord {
            v: VERSION,
            key,
            other_keys: keys,
            parameters: shared_parameters.filter(|parameters| *parameters != Default::default()),
            confirmed: true,
            ..FactorRecord::default()
        });
        SecondFactor {
            importable: record,
            exists_in_realm: has_second_factor,
        }
    }
}

/// A user to import. `password` and `factor` are set only if they differ from the previous import.
pub(super) struct ImportedAccount<'a> {
    pub(super) user: &'a User,
    /// The user's place in the file, counted from 1. The report shows it instead of a line number.
    position: u64,
    pub(super) id: PrincipalId,
    /// The record of the previous import; `None` for a new user.
    pub(super) previous_import: Option<ImportRecord>,
    record: ImportRecord,
    /// An earlier import created the user, who has since been deleted here.
    was_deleted: bool,
    directory_id: Option<String>,
    attributes: Attributes,
    pub(super) password: Option<Password>,
    factor: Option<FactorRecord>,
}

impl<'a> ImportedAccount<'a> {
    fn read(
        realm: &Realm,
        position: u64,
        user: &'a User,
        id: PrincipalId,
        previous_import: Option<ImportRecord>,
        notes: &mut Vec<String>,
    ) -> Self {
        let directory_id = user.directory_id(realm);
        let password = match (&directory_id, user.password(realm)) {
            (Some(_), _) => Err("no password until you add the LDAP directory".to_owned()),
            (None, password) => {
                password.map_err(|reason| format!("no password, because {reason}; send an invitation"))
            }
        };
        let mut password = match password {
            Ok(password) => Some(password),
            Err(note) => {
                notes.push(note);
                None
            }
        };

        let second_factor = user.second_factor(notes);
        let mut factor = second_factor.importable;
        let must_enrol = factor.is_none()
            && (second_factor.exists_in_realm
                || user.has_required_action("CONFIGURE_TOTP")
                || user.has_required_action("webauthn-register"));
        let attributes = user.importable_attributes(notes);

        let mut note = |text: &str| notes.push(text.to_owned());
        if must_enrol {
            note("must set up a second factor at the next sign-in");
        }
        if user.enabled.is_none() {
            note("disabled, because `enabled` is missing");
        }
        if !user.federated_identities.is_empty() {
            note("links to identity providers are not imported");
        }
        if user.id.as_ref().is_some_and(|old| *old != id.to_string()) {
            note("gets a new `sub`, because the ID is not a UUID in lower case");
        }

        let old = previous_import.clone().unwrap_or_default();

        let flow = realm.browser_flow.as_deref().unwrap_or("browser");
        let record = ImportRecord {
            v: VERSION,
            realm: realm.realm.clone(),
            enabled: user.enabled == Some(true) && realm.enabled != Some(false),
            require_mfa: must_enrol
                || user.attributes.contains_key(REQUIRE_MFA)
                || realm.flow_requires_mfa(flow, &mut BTreeSet::new()),
            profile: short_digest(&(
                &user.username,
                &user.first_name,
                &user.last_name,
                user.attribute(DISPLAY_NAME),
                &user.email,
                user.email_verified,
            )),
            attributes: short_digest(&attributes),
            password: match &password {
                Some(Password::Hash(hash)) => short_digest(hash),
                // Store a constant instead, because a fast digest of a plaintext password could be cracked.
                Some(Password::Plain(_)) => Some(0),
                // The password was reset in the realm, so the previously imported one must be removed.
                None if user
                    .credentials
                    .iter()
                    .any(|credential| credential.kind == "password") =>
                {
                    None
                }
                None => old.password,
            },
            factor: match &factor {
                Some(factor) => short_digest(&(&factor.key, &factor.other_keys)),
                // A file without credentials says nothing about the factor.
                None if user.credentials.is_empty() => old.factor,
                None => None,
            },
        };

        // Credentials that the file has not changed must not overwrite local changes.
        if record.password == old.password {
            password = None;
        }
        if record.factor == old.factor {
            factor = None;
        }
        Self {
            user,
            position,
            was_deleted: false,
            id,
            previous_import,
            directory_id,
            attributes,
            password,
            factor,
            record,
        }
    }

    pub(super) fn needs_invitation(&self) -> bool {
        self.record.enabled && self.record.password.is_none() && self.directory_id.is_none()
    }

    pub(super) fn needs_write(&self) -> bool {
        self.previous_import.as_ref() != Some(&self.record)
    }

    /// Plans the writes for the parts that differ from the previous import. `hash` is that of `self.password`;
    /// a dry run passes `None`.
    pub(super) fn plan(
        &self,
        context: &OpContext,
        snapshot: &Snapshot,
        hash: Option<&str>,
    ) -> Result<Plan<()>, ApiError> {
        let id = self.id;
        let new = &self.record;
        let is_new = self.previous_import.is_none();
        let should_exist = !is_new;
        let exists = snapshot.name_of(id).is_some();
        if exists != should_exist {
            return Err(ApiError::new(
                ErrorKind::Conflict,
                "a user was created or deleted meanwhile",
            ));
        }

        let old = self.previous_import.clone().unwrap_or_default();
        let mut spec = UserSpec::current(snapshot, id);
        if is_new {
            spec.has_imported_id = true;
            spec.profile.directory_id = self.directory_id.clone();
        }
        if is_new || old.enabled != new.enabled {
            spec.disabled = !new.enabled || self.was_deleted;
        }
        if new.require_mfa && !old.require_mfa {
            spec.profile.require_mfa = true;
        }
        spec.revoke_tokens = old.password != new.password || old.factor != new.factor;
        // Whoever sets a user's credentials or attributes can pose as that user.
        if !is_new && (spec.revoke_tokens || old.attributes != new.attributes) {
            refuse_acting_as(context, snapshot, &Subject::User(id))?;
        }
        if old.profile != new.profile && spec.profile.directory.is_none() {
            spec.apply_external_profile(snapshot, id, &self.user.profile());
            // Keep the old name if the new one is unusable, so that the user can still be disabled.
            let renamed = UserSpec {
                name: self.user.username.clone(),
                ..spec.clone()
            };
            if is_new || Commit::default().put_user(snapshot, id, &renamed).is_ok() {
                spec = renamed;
            }
        }

        // Add the credentials and attributes that have changed.
        let mut plan = plan_user(context, snapshot, id, spec, None)?;
        plan.commit = plan.commit.put(import_key(id), new);
        match hash {
            Some(hash) => plan.commit = plan.commit.put_password(id, hash),
            None if old.password != new.password => plan.commit = plan.commit.delete(password_key(id)),
            None => {}
        }
        if old.factor != new.factor {
            plan.commit = plan.commit.replace(factor_key(id), None, self.factor.as_ref());
        }
        if old.attributes != new.attributes {
            plan.commit = plan.commit.put_attributes(id, &self.attributes);
        }
        Ok(plan)
    }

    pub(super) fn view(&self, before: &Snapshot, after: &Snapshot) -> ImportedUser {
        let [old, new] =
            [before, after].map(|snapshot| direct_groups(snapshot.world(), &Subject::User(self.id)));
        let outcome = match self.previous_import {
            None => ImportOutcome::Created,
            Some(_) if self.needs_write() || old != new => ImportOutcome::Updated,
            Some(_) => ImportOutcome::Unchanged,
        };
        let spec = UserSpec::current(after, self.id);
        let mut view = ImportedUser::new(self.position, spec.name, outcome);
        view.display_name = spec.profile.display_name;
        view.email = spec.profile.email;
        view.disabled = spec.disabled;
        view.groups = new
            .into_iter()
            .filter_map(|id| after.name_of(id))
            .map(str::to_owned)
            .collect();
        view.groups.sort();
        view
    }
}

impl<'a> DryRun<'a> {
    /// Rewrites the groups that list `id`, as the real import will. That drops the ID of a deleted user.
    fn rewrite_groups_of(&mut self, id: PrincipalId) -> Result<(), ApiError> {
        for group in direct_groups(self.snapshot.world(), &Subject::User(id)) {
            let spec = GroupSpec::current(&self.snapshot, group);
            let commit = Commit::default().put_group(&self.snapshot, group, &spec)?;
            commit.apply_to(&mut self.snapshot);
        }
        Ok(())
    }

    /// Plans the import of one user and applies it to the dry run's snapshot.
    pub(super) fn plan_account(&mut self, position: u64, user: &'a User) -> Result<(), ApiError> {
        let realm = &self.realm.realm;
        let name = FoldedName::new(&user.username);
        let id = preservable_id(user.id.as_deref())
            .unwrap_or_else(|| derived_id(realm, "user", user.id.as_deref().unwrap_or(name.as_str())));
        if !self.seen_ids.insert(id) {
            return Err(invalid("an earlier user in the file has the same ID"));
        }

        let was_deleted = self.snapshot.name_of(id).is_none() && self.previous_imports.contains_key(&id);
        let previous_import = match (self.snapshot.name_of(id), self.previous_imports.remove(&id)) {
            (None, _) if self.reserved_ids.contains(&id) => {
                return Err(invalid(
                    "a policy, a deleted project or a client refers to the ID",
                ));
            }
            (None, _) if find_user(&self.snapshot, &user.username).is_some() => {
                return Err(invalid("another user has the name; rename that one and repeat"));
            }
            (None, _) => None,
            (Some(_), Some(previous_import)) if previous_import.realm == *realm => Some(previous_import),
            (Some(_), _) => return Err(invalid("the ID exists here, and does not come from this realm")),
        };
        let mut notes = Vec::new();
        let account = ImportedAccount {
            was_deleted,
            ..ImportedAccount::read(self.realm, position, user, id, previous_import, &mut notes)
        };
        if was_deleted {
            notes.push("was deleted here, so it returns disabled".to_owned());
        }

        if account.needs_write() {
            let was_disabled = UserSpec::current(&self.snapshot, id).disabled;
            if account.previous_import.is_none() {
                self.rewrite_groups_of(id)?;
            }
            let password_hash = None;
            let plan = account.plan(self.context, &self.snapshot, password_hash)?;
            plan.commit.apply_to(&mut self.snapshot);

            // Report where the result may surprise the administrator.
            let stored = UserSpec::current(&self.snapshot, id);
            if was_disabled && !stored.disabled {
                notes.push("is enabled again, as in the file".to_owned());
            }
            let has_email = user.email.as_ref().is_some_and(|email| !email.is_empty());
            let lost_verification = user.email_verified && !stored.profile.email_verified;
            if has_email && (stored.profile.email.is_none() || lost_verification) {
                notes.push("the email address is invalid, or another user's and not verified".to_owned());
            }
            if account.previous_import.is_some() && !name.matches(&stored.name) {
                notes.push(format!("keeps the name `{}`", stored.name));
            }
        }
        for note in notes {
            self.skipped.add("user", &user.username, note);
        }
        self.accounts.push(account);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_or_non_canonical_ids_are_not_preserved() {
        assert!(preservable_id(Some("0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d")).is_some());
        for id in [
            // The nil UUID.
            "00000000-0000-0000-0000-000000000000",
            // The prefix of group shards.
            "ffffffff-7d3c-7a53-9b7e-2f6f0a4b1c2d",
            // Upper case.
            "0199C2F2-7D3C-7A53-9B7E-2F6F0A4B1C2D",
        ] {
            assert!(preservable_id(Some(id)).is_none(), "{id}");
        }
    }
}
