//! Imports the users of a Keycloak realm.
//!
//! Each import stores digests of what it wrote in an [`ImportRecord`]. A repeated import rewrites only the
//! parts that have changed in the file, so local changes to the other parts are preserved.
//!
//! *Notes* tell the administrator what was not imported as written.

use std::collections::BTreeSet;

use feature_tables::tables::aegis::IMPORTED_EMAIL_SIGN_IN;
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
use crate::policy::paths::{find_by_login_name, find_user};
use crate::policy::provision::{ExternalUser, GroupSpec, UserSpec};
use crate::store::Commit;
use crate::store::records::{FactorRecord, VERSION, factor_key, password_key};
use crate::store::user_records::{Attributes, ImportRecord, import_key};
use crate::users::admin::plan_user;
use crate::users::attributes::check_attributes;

/// Maximum number of authenticator apps per user.
const MAX_AUTHENTICATOR_APPS: usize = 5;
/// Stands in for the digest of a password in plain text, because a fast digest of it could be cracked.
const PLAIN_PASSWORD_DIGEST: u64 = 0;
/// Maximum length of a directory ID in a file that Hearth exported.
const MAX_DIRECTORY_ID_BYTES: usize = 1024;
/// Maximum length of Keycloak's attribute `LDAP_ID`.
const MAX_LDAP_ID_BYTES: usize = 64;

// The attributes in which an export stores values that Keycloak has no field for.
pub(super) const DISPLAY_NAME_ATTRIBUTE: &str = "hearth.displayName";
pub(super) const DIRECTORY_ID_ATTRIBUTE: &str = "hearth.directoryId";
pub(super) const EMAIL_SIGN_IN_ATTRIBUTE: &str = "hearth.emailSignIn";
pub(super) const REQUIRE_MFA_ATTRIBUTE: &str = "hearth.requireMfa";

/// Parses an ID from the file if the user or group can keep it. It must be a UUID in Aegis's canonical form,
/// so that the `sub` claim stays the same string. The nil UUID is reserved, and so are the IDs of shards: the
/// hidden subgroups that hold the members of a large group.
pub(super) fn preservable_id(id: Option<&str>) -> Option<PrincipalId> {
    let text = id?;
    let uuid = Uuid::parse_str(text).ok()?;
    let parsed = PrincipalId::from_uuid(uuid);
    let canonical_text = parsed.to_string();
    let is_reserved = uuid.is_nil() || is_shard(parsed);
    if canonical_text != text || is_reserved {
        return None;
    }
    Some(parsed)
}

/// Derives a deterministic ID, which is the same in every import of the realm.
pub(super) fn derived_id(realm: &str, kind: &str, name: &str) -> PrincipalId {
    // The shift makes the first byte zero. A shard's ID starts with `0xff`, so the two cannot collide.
    let bytes = (digest(&[realm, kind, name]) >> 8).to_be_bytes();
    PrincipalId::from_uuid(uuid::Builder::from_custom_bytes(bytes).into_uuid())
}

/// Returns the upper 64 bits of the digest, for a field of an [`ImportRecord`].
fn short_digest(value: &impl serde::Serialize) -> u64 {
    (digest(value) >> 64) as u64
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

    /// Returns the user's address if it is not verified and the realm accepts it as a login name.
    fn unverified_login_email(&self, realm: &Realm) -> Option<&str> {
        // Hearth decides this for each user, and Keycloak for the whole realm.
        let accepts_addresses = if realm.is_hearth_export() {
            self.attribute(EMAIL_SIGN_IN_ATTRIBUTE).is_some()
        } else {
            realm.login_with_email_allowed != Some(false) && realm.duplicate_emails_allowed != Some(true)
        };
        let email = self.email.as_deref()?.trim();
        (accepts_addresses && !self.email_verified && !email.is_empty()).then_some(email)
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
            display_name: self
                .attribute(DISPLAY_NAME_ATTRIBUTE)
                .or_else(|| Some(names.join(" "))),
            given_name: self.first_name.clone(),
            family_name: self.last_name.clone(),
            email: self.email.clone(),
            email_verified: self.email_verified,
        }
    }

    /// Returns the ID of the user's LDAP entry, so that a directory that is added later adopts the user.
    fn directory_id(&self, realm: &Realm) -> Option<String> {
        let Some(federation_id) = &self.federation_link else {
            // Without a Keycloak user federation, only a file that Hearth itself exported can supply the ID.
            if !realm.is_hearth_export() {
                return None;
            }
            return self
                .attribute(DIRECTORY_ID_ATTRIBUTE)
                .filter(|id| id.len() <= MAX_DIRECTORY_ID_BYTES);
        };
        let federation = realm
            .user_federations()
            .find(|provider| provider["id"] == federation_id.as_str())?;
        let id = self
            .attribute("LDAP_ID")
            .filter(|id| id.len() <= MAX_LDAP_ID_BYTES)?;
        let id_attribute = setting_value(&federation["config"]["uuidLDAPAttribute"]).to_lowercase();
        match id_attribute.as_str() {
            // Keycloak stores the GUID as text. The LDAP sync compares its raw bytes, escaped.
            "objectguid" => {
                let guid = Uuid::parse_str(&id).ok()?;
                Some(guid.to_bytes_le().escape_ascii().to_string())
            }
            "entryuuid" | "nsuniqueid" => Some(id),
            _ => None,
        }
    }

    /// Returns the user's password, or the reason why none is imported.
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

    /// Returns the password to import. If there is none, adds a note with the reason.
    fn importable_password(
        &self,
        realm: &Realm,
        is_from_directory: bool,
        notes: &mut Vec<String>,
    ) -> Option<Password> {
        if is_from_directory {
            notes.push("no password until you add the LDAP directory".to_owned());
            return None;
        }
        match self.password(realm) {
            Ok(password) => Some(password),
            Err(reason) => {
                notes.push(format!("no password, because {reason}; send an invitation"));
                None
            }
        }
    }

    fn profile_digest(&self) -> u64 {
        short_digest(&(
            &self.username,
            &self.first_name,
            &self.last_name,
            self.attribute(DISPLAY_NAME_ATTRIBUTE),
            &self.email,
            self.email_verified,
        ))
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

    /// Collects the user's TOTP keys, and adds a note for each other credential except passwords.
    fn second_factor(&self, notes: &mut Vec<String>) -> SecondFactor {
        let mut keys = Vec::new();
        let mut shared_parameters = None;
        let mut has_second_factor = self.totp;
        for credential in &self.credentials {
            let kind = credential.kind.as_str();
            if matches!(kind, "password" | "password-history") {
                continue;
            }
            let replaces_password = matches!(kind, "webauthn-passwordless" | "kerberos");
            if !replaces_password {
                has_second_factor = true;
            }
            if let Some((key, parameters)) = credential.totp() {
                // Aegis stores one set of parameters for all of a user's apps. The first app determines it.
                let first_parameters = *shared_parameters.get_or_insert(parameters);
                if parameters == first_parameters && keys.len() < MAX_AUTHENTICATOR_APPS {
                    keys.push(key);
                    continue;
                }
            }
            notes.push(format!("a credential of the type `{kind:.40}` is not imported"));
        }

        // The record holds the last key apart from the others, and omits parameters that are the default.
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

/// A user to import.
pub(super) struct ImportedAccount<'a> {
    pub(super) user: &'a User,
    /// The user's place in the file, counted from 1. The report shows it instead of a line number.
    position: u64,
    pub(super) id: PrincipalId,
    /// The record of the previous import; `None` for a new user.
    pub(super) previous_import: Option<ImportRecord>,
    /// The record that this import stores.
    record: ImportRecord,
    /// An earlier import created the user, who has since been deleted here.
    was_deleted: bool,
    directory_id: Option<String>,
    attributes: Attributes,
    /// The password in the file, if it differs from that of the previous import.
    pub(super) changed_password: Option<Password>,
    /// The second factor in the file, if it differs from that of the previous import.
    changed_factor: Option<FactorRecord>,
}

impl<'a> ImportedAccount<'a> {
    /// Reads what can be imported of `user`, and compares it with the previous import.
    fn read(
        realm: &Realm,
        position: u64,
        user: &'a User,
        id: PrincipalId,
        previous_import: Option<ImportRecord>,
        notes: &mut Vec<String>,
    ) -> Self {
        let directory_id = user.directory_id(realm);
        let is_from_directory = directory_id.is_some();
        let password = user.importable_password(realm, is_from_directory, notes);

        let second_factor = user.second_factor(notes);
        let factor = second_factor.importable;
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
        if user.id.as_ref().is_some_and(|file_id| *file_id != id.to_string()) {
            note("gets a new `sub`, because the ID is not a UUID in lower case");
        }

        // Build this import's record. Where the file is silent about a credential, the old digest is kept, so
        // that the credential counts as unchanged.
        let old = previous_import.clone().unwrap_or_default();
        let has_password_in_file = user
            .credentials
            .iter()
            .any(|credential| credential.kind == "password");
        let password_digest = match &password {
            Some(Password::Hash(hash)) => Some(short_digest(hash)),
            Some(Password::Plain(_)) => Some(PLAIN_PASSWORD_DIGEST),
            // The file has a password that cannot be imported, for example after a reset in the realm. A
            // password from an earlier import is then outdated and must be removed.
            None if has_password_in_file => None,
            None => old.password,
        };
        let factor_digest = match &factor {
            Some(factor) => Some(short_digest(&(&factor.key, &factor.other_keys))),
            // A file without credentials says nothing about the factor.
            None if user.credentials.is_empty() => old.factor,
            None => None,
        };
        let sign_in_flow = realm.browser_flow.as_deref().unwrap_or("browser");
        let mut visited_flows = BTreeSet::new();
        let record = ImportRecord {
            v: VERSION,
            realm: realm.realm.clone(),
            enabled: user.enabled == Some(true) && realm.enabled != Some(false),
            require_mfa: must_enrol
                || user.attributes.contains_key(REQUIRE_MFA_ATTRIBUTE)
                || realm.flow_requires_mfa(sign_in_flow, &mut visited_flows),
            profile: Some(user.profile_digest()),
            attributes: Some(short_digest(&attributes)),
            password: password_digest,
            factor: factor_digest,
            email_sign_in: user.unverified_login_email(realm).is_some(),
        };

        // Credentials that the file has not changed must not overwrite local changes.
        let changed_password = if password_digest == old.password {
            None
        } else {
            password
        };
        let changed_factor = if factor_digest == old.factor { None } else { factor };
        Self {
            user,
            position,
            was_deleted: false,
            id,
            previous_import,
            directory_id,
            attributes,
            changed_password,
            changed_factor,
            record,
        }
    }

    pub(super) fn needs_invitation(&self) -> bool {
        self.record.enabled && self.record.password.is_none() && self.directory_id.is_none()
    }

    pub(super) fn needs_write(&self) -> bool {
        self.previous_import.as_ref() != Some(&self.record)
    }

    /// Plans the writes for the parts that differ from the previous import. `password_hash` is the hash of
    /// `self.changed_password`; a dry run passes `None`.
    pub(super) fn plan(
        &self,
        context: &OpContext,
        snapshot: &Snapshot,
        password_hash: Option<&str>,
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

        // Apply the status and the profile, where they differ from the previous import.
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
        let has_password_changed = old.password != new.password;
        let has_factor_changed = old.factor != new.factor;
        let have_attributes_changed = old.attributes != new.attributes;
        let have_credentials_changed = has_password_changed || has_factor_changed;
        spec.revoke_tokens = have_credentials_changed;
        // Whoever sets a user's credentials or attributes can pose as that user.
        if !is_new && (have_credentials_changed || have_attributes_changed) {
            refuse_acting_as(context, snapshot, &Subject::User(id))?;
        }
        // The profile of a user whom an LDAP directory manages comes from there.
        let is_managed_by_directory = spec.profile.directory.is_some();
        if old.profile != new.profile && !is_managed_by_directory {
            spec.apply_external_profile(snapshot, id, &self.user.profile());
            // Try the name from the file on a commit that is discarded. If the name is invalid or taken, an
            // existing user keeps the old one, so that the import can still disable the user.
            let renamed = UserSpec {
                name: self.user.username.clone(),
                ..spec.clone()
            };
            if is_new || Commit::default().put_user(snapshot, id, &renamed).is_ok() {
                spec = renamed;
            }
        }

        if old.email_sign_in != new.email_sign_in || old.profile != new.profile {
            // The mark is dropped if the stored address differs from the file's, as after a local change.
            let email = self.user.email.as_deref().filter(|_| new.email_sign_in);
            spec.profile.sign_in_email = email.map(|email| email.trim().to_owned());
        }

        // Plan the user without a password, and then add the credentials and attributes that have changed.
        let no_password = None;
        let mut plan = plan_user(context, snapshot, id, spec, no_password)?;
        plan.commit = plan.commit.put(import_key(id), new);
        if let Some(hash) = password_hash {
            plan.commit = plan.commit.put_password(id, hash);
        } else if has_password_changed {
            plan.commit = plan.commit.delete(password_key(id));
        }
        if has_factor_changed {
            plan.commit = match &self.changed_factor {
                Some(factor) => plan.commit.put(factor_key(id), factor),
                None => plan.commit.delete(factor_key(id)),
            };
        }
        if have_attributes_changed {
            plan.commit = plan.commit.put_attributes(id, &self.attributes);
        }
        Ok(plan)
    }

    /// Returns the user's entry in the import report, given the policy before and after the import.
    pub(super) fn view(&self, before: &Snapshot, after: &Snapshot) -> ImportedUser {
        let old_groups = direct_groups(before.world(), &Subject::User(self.id));
        let new_groups = direct_groups(after.world(), &Subject::User(self.id));
        let outcome = match self.previous_import {
            None => ImportOutcome::Created,
            Some(_) if self.needs_write() || old_groups != new_groups => ImportOutcome::Updated,
            Some(_) => ImportOutcome::Unchanged,
        };
        let spec = UserSpec::current(after, self.id);
        let mut view = ImportedUser::new(self.position, spec.name, outcome);
        view.display_name = spec.profile.display_name;
        view.email = spec.profile.email;
        view.disabled = spec.disabled;
        view.groups = new_groups
            .into_iter()
            .filter_map(|id| after.name_of(id))
            .map(str::to_owned)
            .collect();
        view.groups.sort();
        view
    }
}

impl<'a> DryRun<'a> {
    /// Rewrites the groups that list `id`, as the real import will. A deleted user's ID stays in a group
    /// until the group is next written, and a new user with that ID must not inherit the membership.
    fn rewrite_groups_of(&mut self, id: PrincipalId) -> Result<(), ApiError> {
        for group in direct_groups(self.snapshot.world(), &Subject::User(id)) {
            let spec = GroupSpec::current(&self.snapshot, group);
            let commit = Commit::default().put_group(&self.snapshot, group, &spec)?;
            commit.apply_to(&mut self.snapshot);
        }
        Ok(())
    }

    /// Fails if the ID or the name of a new user is not free.
    fn check_can_create_user(&self, id: PrincipalId, username: &str) -> Result<(), ApiError> {
        if self.reserved_ids.contains(&id) {
            return Err(invalid(
                "a policy, a deleted project or a client refers to the ID",
            ));
        }
        if find_user(&self.snapshot, username).is_some() {
            return Err(invalid("another user has the name; rename that one and repeat"));
        }
        Ok(())
    }

    /// Plans the import of one user and applies it to the dry run's snapshot.
    pub(super) fn plan_account(&mut self, position: u64, user: &'a User) -> Result<(), ApiError> {
        let realm = &self.realm.realm;
        let name = FoldedName::new(&user.username);
        let id = preservable_id(user.id.as_deref()).unwrap_or_else(|| {
            let id_or_name = user.id.as_deref().unwrap_or(name.as_str());
            derived_id(realm, "user", id_or_name)
        });
        if !self.seen_ids.insert(id) {
            return Err(invalid("an earlier user in the file has the same ID"));
        }

        // An existing user must come from an earlier import of this realm. A user who was deleted after an
        // earlier import is treated as new.
        let exists = self.snapshot.name_of(id).is_some();
        let earlier_record = self.previous_imports.remove(&id);
        let was_deleted = !exists && earlier_record.is_some();
        let previous_import = if exists {
            let is_from_this_realm = earlier_record
                .as_ref()
                .is_some_and(|record| record.realm == *realm);
            if !is_from_this_realm {
                return Err(invalid("the ID exists here, and does not come from this realm"));
            }
            earlier_record
        } else {
            self.check_can_create_user(id, &user.username)?;
            None
        };

        let mut notes = Vec::new();
        let mut account = ImportedAccount {
            was_deleted,
            ..ImportedAccount::read(self.realm, position, user, id, previous_import, &mut notes)
        };
        if was_deleted {
            notes.push("was deleted here, so it returns disabled".to_owned());
        }
        let is_finalized = IMPORTED_EMAIL_SIGN_IN
            .require(self.snapshot.feature_level())
            .is_ok();
        if account.record.email_sign_in && !is_finalized {
            account.record.email_sign_in = false;
            notes.push("cannot sign in with the email address; finalize the upgrade and repeat".to_owned());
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
        // Also without a write, because the report of an interrupted import is lost.
        let profile = self.snapshot.profile(id);
        if let Some(email) = profile.and_then(|profile| profile.sign_in_email.as_ref())
            && find_by_login_name(&self.snapshot, email).is_none_or(|(found, _)| found != id)
        {
            notes.push("cannot sign in with the email address, because another user has it".to_owned());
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
