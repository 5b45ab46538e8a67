//! An in-memory view of the records that Aegis, the identity service, publishes in Chainfire, the cluster's
//! key-value store. A snapshot reflects one Chainfire revision.
//!
//! Unreadable records fail closed: a record that grants access is dropped, and a record that may restrict
//! access is replaced by its most restrictive form.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use feature_tables::FeatureLevel;
use hearth_service::format::Format;
use hearth_types::{DenyId, PrincipalId};
use iam_authn::federation::claimed_issuer;
use iam_authn::token::KeySet;
use iam_authz::{
    Binding, CustomRole, Deny, Folder, Group, Node, Organisation, Principal, Project, World, action,
};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::RevocationList;
use crate::index::{Index, IndexEntry, IndexKey};
use crate::records::{
    APPLICATION_ACTION_PREFIX, ApiKeyRecord, ApplicationRecord, BindingRecord, DenyRecord,
    FeatureLevelRecord, FolderRecord, GroupRecord, IssuerRecord, OrganisationRecord, PUBLIC_PREFIX,
    PrincipalRecord, ProfileRecord, ProjectRecord, RoleRecord, SignInSettingsRecord, SigningKeyRecord,
    VERSION,
};

const FORMAT: Format = Format::new("the Aegis record", VERSION);
/// The JSON field that holds a record's format version.
const VERSION_FIELD: &str = "v";

/// Policy, principals and signing keys at one revision.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    world: World,
    keys: KeySet,
    api_keys: BTreeMap<Uuid, Arc<ApiKeyRecord>>,
    issuers: BTreeMap<String, Arc<IssuerRecord>>,
    applications: BTreeMap<String, Arc<ApplicationRecord>>,
    /// Finds principals and groups by a hash of their name or other key. It is built on first use.
    index: OnceLock<Index>,
    profiles: imbl::OrdMap<PrincipalId, Arc<ProfileRecord>>,
    revocations: BTreeMap<PrincipalId, Arc<RevocationList>>,
    sign_in_settings: SignInSettingsRecord,
    feature_level: Option<FeatureLevelRecord>,
    revision: i64,
}

impl Snapshot {
    /// Creates an empty snapshot at revision 0, which knows no principal and allows nothing.
    #[must_use]
    pub fn empty() -> Self {
        Self::default()
    }

    /// The policy model: principals, the scope hierarchy, bindings and deny policies.
    #[must_use]
    pub const fn world(&self) -> &World {
        &self.world
    }

    /// Mutable access to the policy model, for simulating changes on a copy of the snapshot.
    pub const fn world_mut(&mut self) -> &mut World {
        &mut self.world
    }

    /// The keys that tokens may be signed with.
    #[must_use]
    pub const fn keys(&self) -> &KeySet {
        &self.keys
    }

    /// The published issuers that have not expired at `now_s`, in Unix seconds.
    pub fn issuers(&self, now_s: u64) -> impl Iterator<Item = &IssuerRecord> {
        let records = self.issuers.values().map(Arc::as_ref);
        records.filter(move |record| now_s < record.expires_s)
    }

    /// Returns the issuer to verify `token` against: the token's own `iss` if the cluster has published it,
    /// otherwise `configured`. The claim is not authenticated yet; the caller must verify the signature.
    #[must_use]
    pub fn expected_issuer<'a>(&'a self, token: &str, configured: &'a str, now_s: u64) -> &'a str {
        let mut other_issuers = self
            .issuers(now_s)
            .map(|record| record.url.as_str())
            .filter(|url| *url != configured)
            .peekable();
        // Usually there is no other issuer. Return early then, because reading the claim means parsing the
        // token, which the caller will do again.
        if other_issuers.peek().is_none() {
            return configured;
        }
        let claimed = claimed_issuer(token);
        other_issuers
            .find(|url| claimed.as_deref() == Some(*url))
            .unwrap_or(configured)
    }

    /// The profile of a user or a group. An empty profile is not stored, and gives `None`.
    #[must_use]
    pub fn profile(&self, id: PrincipalId) -> Option<&ProfileRecord> {
        self.profiles.get(&id).map(Arc::as_ref)
    }

    /// The name of a principal or group as it was entered, such as `Jane.Doe@example.org`. If the profile has
    /// no such name, returns the label.
    #[must_use]
    pub fn name_of(&self, id: PrincipalId) -> Option<&str> {
        let label = self.label_of(id)?;
        let entered_name = self.profile(id).and_then(|profile| profile.name.as_deref());
        Some(entered_name.unwrap_or(label.as_str()))
    }

    /// The label of a principal or group: the DNS-safe form of its name, which the policy model stores.
    pub(crate) fn label_of(&self, id: PrincipalId) -> Option<&hearth_types::Name> {
        match self.world.principal(id) {
            Some(principal) => Some(&principal.name),
            None => self.world.group(id).map(|group| &group.name),
        }
    }

    /// Returns the principals and groups that may have this key. The result can contain false positives, so
    /// the caller must compare each. It does not reflect changes made through [`Self::world_mut`].
    #[must_use]
    pub fn candidates(&self, key: IndexKey<'_>) -> Vec<PrincipalId> {
        self.index.get_or_init(|| Index::build(self)).find(key)
    }

    /// Returns the first `count` users whose labels follow `label`, in the order of their labels.
    #[must_use]
    pub fn users_after(&self, label: &str, count: usize) -> Vec<PrincipalId> {
        self.index
            .get_or_init(|| Index::build(self))
            .users_after(label, count)
    }

    /// A principal's recently ended sessions.
    #[must_use]
    pub fn revocations(&self, id: PrincipalId) -> Option<&RevocationList> {
        self.revocations.get(&id).map(Arc::as_ref)
    }

    /// The cluster's sign-in settings.
    #[must_use]
    pub const fn sign_in_settings(&self) -> &SignInSettingsRecord {
        &self.sign_in_settings
    }

    /// The cluster's feature level. It never decreases, so a stale snapshot can only report too low a level.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        FeatureLevelRecord::level_of(self.feature_level)
    }

    /// The applications that define permissions, by name.
    pub fn applications(&self) -> impl Iterator<Item = &ApplicationRecord> {
        self.applications.values().map(Arc::as_ref)
    }

    /// Looks up an API key, even if it is expired or revoked by its owner's epoch.
    #[must_use]
    pub fn api_key(&self, id: Uuid) -> Option<&ApiKeyRecord> {
        self.api_keys.get(&id).map(Arc::as_ref)
    }

    /// Every API key, oldest first.
    pub fn api_keys(&self) -> impl Iterator<Item = (Uuid, &ApiKeyRecord)> {
        self.api_keys.iter().map(|(id, key)| (*id, key.as_ref()))
    }

    /// Returns the principal that an API key authenticates as, or `None` if the key is not valid at `now_s`
    /// (Unix seconds).
    #[must_use]
    pub fn api_key_owner(&self, key: &ApiKeyRecord, now_s: u64) -> Option<&Principal> {
        let owner = self.world.principal(key.principal)?;
        let is_valid = !owner.disabled && owner.epoch <= key.epoch && now_s < key.expires_s;
        is_valid.then_some(owner)
    }

    /// The Chainfire revision that the snapshot reflects; 0 before the first load.
    #[must_use]
    pub const fn revision(&self) -> i64 {
        self.revision
    }

    /// Advances the revision after a batch of changes. It never decreases.
    pub fn set_revision(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
    }

    /// Applies one change: a new value, or `None` for a deletion. Unknown keys are ignored. A record that
    /// cannot be read is logged and grants nothing.
    pub fn apply(&mut self, key: &str, value: Option<&[u8]>) {
        let Some((kind, id)) = key
            .strip_prefix(PUBLIC_PREFIX)
            .and_then(|rest| rest.split_once('/'))
        else {
            return;
        };
        let old_index_entry = self.affected_index_entry(kind, id);
        let is_readable = self.apply_record(kind, id, value).is_ok();
        self.update_stand_in_deny(kind, id, is_readable);
        if let Some(old_entry) = old_index_entry {
            self.update_index(&old_entry);
        }

        // Log a rejected record. `parse_record` discards its errors, so the format version is checked again
        // for the more precise message.
        if let Some(value) = value
            && let Err(error) = FORMAT.check_json(key, VERSION_FIELD, value)
        {
            tracing::error!(%error, "an Aegis record was rejected and grants nothing");
        } else if !is_readable {
            tracing::error!(
                key,
                "an Aegis record cannot be read and grants nothing; is this server too old?"
            );
        }
    }

    /// Returns the index entry that a change of this record would affect. Returns `None` if such records are
    /// not indexed, or if the index has not been built yet.
    fn affected_index_entry(&self, kind: &str, id: &str) -> Option<IndexedPrincipal> {
        if !matches!(kind, "principals" | "groups" | "profiles") {
            return None;
        }
        let id = parse_id(id).ok()?;
        let entry = self.index.get()?.entry(self, id);
        Some(IndexedPrincipal { id, entry })
    }

    /// Replaces `old_entry` in the index with an entry for the current records.
    fn update_index(&mut self, old_entry: &IndexedPrincipal) {
        // The index is taken out during the update, which needs to borrow the whole snapshot.
        if let Some(mut index) = self.index.take() {
            index.update(self, old_entry.id, &old_entry.entry);
            self.index = OnceLock::from(index);
        }
    }

    /// Denies everything for as long as a group, folder or organisation is unreadable.
    ///
    /// Deny policies reach principals through groups, and projects through folders and organisations, so
    /// merely dropping such a record could lift a deny policy. A stand-in deny policy takes the record's
    /// place. The stand-in has the record's ID, so that the record's next change can find and remove it.
    fn update_stand_in_deny(&mut self, kind: &str, id: &str, is_readable: bool) {
        if matches!(kind, "groups" | "folders" | "organisations")
            && let Ok(stand_in_id) = parse_id::<DenyId>(id)
        {
            self.world.remove_deny(stand_in_id);
            if !is_readable {
                self.deny_everything(stand_in_id);
            }
        }
    }

    /// Each `apply_*` method first removes the old value, so that an unreadable record cannot leave it in force.
    fn apply_record(&mut self, kind: &str, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        match kind {
            "principals" => self.apply_principal(id, value),
            "groups" => self.apply_group(id, value),
            "organisations" => self.apply_organisation(id, value),
            "projects" => self.apply_project(id, value),
            "folders" => self.apply_folder(id, value),
            "roles" => self.apply_role(id, value),
            "bindings" => self.apply_binding(id, value, BindingKind::Unconditional),
            "conditional-bindings" => self.apply_binding(id, value, BindingKind::Conditional),
            "denies" => self.apply_deny(id, value),
            "keys" => self.apply_signing_key(id, value),
            "api-keys" => self.apply_api_key(id, value),
            "applications" => self.apply_application(id, value),
            "issuers" => self.apply_issuer(id, value),
            "profiles" => self.apply_profile(id, value),
            "revocations" => self.apply_revocations(id, value),
            "settings" if id == "sign-in" => self.apply_sign_in_settings(value),
            "settings" if id == "feature-level" => self.apply_feature_level(value),
            _ => Ok(()),
        }
    }

    fn apply_principal(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.world.remove_principal(id);
        let Some(value) = value else { return Ok(()) };
        let PrincipalRecord {
            kind,
            name,
            disabled,
            epoch,
            project,
            boundary,
            ..
        } = parse_record(value)?;
        self.world.put_principal(
            id,
            Principal {
                kind,
                name,
                disabled,
                epoch,
                project,
                boundary,
            },
        );
        Ok(())
    }

    fn apply_profile(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.profiles.remove(&id);
        let Some(value) = value else { return Ok(()) };
        let Ok(record) = parse_record(value) else {
            self.profiles.insert(id, Arc::new(ProfileRecord::unreadable()));
            return Err(UnreadableRecord);
        };
        self.profiles.insert(id, Arc::new(record));
        Ok(())
    }

    fn apply_revocations(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.revocations.remove(&id);
        let Some(value) = value else { return Ok(()) };
        let Ok(list) = parse_record(value) else {
            self.revocations
                .insert(id, Arc::new(RevocationList::unreadable()));
            return Err(UnreadableRecord);
        };
        self.revocations.insert(id, Arc::new(list));
        Ok(())
    }

    fn apply_sign_in_settings(&mut self, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        self.sign_in_settings = SignInSettingsRecord::default();
        let Some(value) = value else { return Ok(()) };
        let Ok(record) = parse_record(value) else {
            self.sign_in_settings = SignInSettingsRecord::unreadable();
            return Err(UnreadableRecord);
        };
        self.sign_in_settings = record;
        Ok(())
    }

    fn apply_feature_level(&mut self, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        self.feature_level = None;
        let Some(value) = value else { return Ok(()) };
        self.feature_level = Some(parse_record(value)?);
        Ok(())
    }

    fn apply_group(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.world.remove_group(id);
        let Some(value) = value else { return Ok(()) };
        let GroupRecord { name, members, .. } = parse_record(value)?;
        self.world.put_group(id, Group { name, members });
        Ok(())
    }

    fn apply_organisation(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.world.remove_organisation(id);
        let Some(value) = value else { return Ok(()) };
        let OrganisationRecord { name, .. } = parse_record(value)?;
        self.world.put_organisation(id, Organisation { name });
        Ok(())
    }

    fn apply_project(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.world.remove_project(id);
        let Some(value) = value else { return Ok(()) };
        let ProjectRecord {
            name,
            organisation,
            folder,
            ..
        } = parse_record(value)?;
        self.world.put_project(
            id,
            Project {
                name,
                organisation,
                folder,
            },
        );
        Ok(())
    }

    fn apply_folder(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.world.remove_folder(id);
        let Some(value) = value else { return Ok(()) };
        let FolderRecord { name, parent, .. } = parse_record(value)?;
        self.world.put_folder(id, Folder { name, parent });
        Ok(())
    }

    fn apply_role(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.world.remove_role(id);
        let Some(value) = value else { return Ok(()) };
        let RoleRecord {
            name, owner, actions, ..
        } = parse_record(value)?;
        // The record has one list for applications' actions, which carry a prefix, and for built-in actions.
        // Built-in actions that this build does not know are dropped.
        let application_actions = actions
            .iter()
            .filter_map(|name| name.strip_prefix(APPLICATION_ACTION_PREFIX))
            .map(str::to_owned)
            .collect();
        let builtin_actions = actions
            .iter()
            .filter_map(|name| action(name))
            .map(|action| action.name)
            .collect();
        self.world.put_role(
            id,
            CustomRole {
                name,
                owner,
                actions: builtin_actions,
                application_actions,
            },
        );
        Ok(())
    }

    fn apply_binding(
        &mut self,
        id: &str,
        value: Option<&[u8]>,
        kind_in_key: BindingKind,
    ) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.world.remove_binding(id);
        let Some(value) = value else { return Ok(()) };
        let BindingRecord {
            subject,
            role,
            node,
            condition,
            ..
        } = parse_record(value)?;
        let kind_in_record = match condition {
            Some(_) => BindingKind::Conditional,
            None => BindingKind::Unconditional,
        };
        if kind_in_record != kind_in_key {
            return Err(UnreadableRecord);
        }
        self.world.put_binding(Binding {
            id,
            subject,
            role,
            node,
            condition,
        });
        Ok(())
    }

    /// A deny policy that cannot be read denies everything to everyone, because any narrower guess could
    /// allow too much.
    fn apply_deny(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id: DenyId = parse_id(id)?;
        self.world.remove_deny(id);
        let Some(value) = value else { return Ok(()) };
        let Ok(record) = parse_record::<DenyRecord>(value) else {
            self.deny_everything(id);
            return Err(UnreadableRecord);
        };
        // `unless` is a condition that exempts a request. If it cannot be parsed, it is dropped, and the
        // policy applies without the exemption.
        let has_exemption = record.unless.is_some();
        let unless = record.unless.and_then(|json| serde_json::from_value(json).ok());
        let is_exemption_dropped = has_exemption && unless.is_none();
        self.world.put_deny(Deny {
            id,
            node: record.node,
            actions: record.actions,
            subjects: record.subjects,
            except: record.except,
            unless,
        });
        if is_exemption_dropped {
            return Err(UnreadableRecord);
        }
        Ok(())
    }

    fn deny_everything(&mut self, id: DenyId) {
        self.world.put_deny(Deny {
            id,
            node: Node::Root,
            actions: vec!["*".to_owned()],
            subjects: Vec::new(),
            except: Vec::new(),
            unless: None,
        });
    }

    fn apply_api_key(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        let id = parse_id(id)?;
        self.api_keys.remove(&id);
        let Some(value) = value else { return Ok(()) };
        self.api_keys.insert(id, Arc::new(parse_record(value)?));
        Ok(())
    }

    fn apply_application(&mut self, name: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        self.applications.remove(name);
        let no_actions = [];
        self.world.put_application(name, no_actions);
        let Some(value) = value else { return Ok(()) };
        let record: ApplicationRecord = parse_record(value)?;
        self.world.put_application(name, &record.actions);
        self.applications.insert(name.to_owned(), Arc::new(record));
        Ok(())
    }

    fn apply_issuer(&mut self, id: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        self.issuers.remove(id);
        let Some(value) = value else { return Ok(()) };
        self.issuers.insert(id.to_owned(), Arc::new(parse_record(value)?));
        Ok(())
    }

    fn apply_signing_key(&mut self, kid: &str, value: Option<&[u8]>) -> Result<(), UnreadableRecord> {
        self.keys.remove(kid);
        let Some(value) = value else { return Ok(()) };
        let record: SigningKeyRecord = parse_record(value)?;
        if record.key.kid != kid {
            return Err(UnreadableRecord);
        }
        self.keys.insert(record.key).map_err(|_| UnreadableRecord)
    }
}

/// A principal or group, with what the index holds for it.
struct IndexedPrincipal {
    id: PrincipalId,
    entry: IndexEntry,
}

/// Each kind of binding is stored under its own key prefix.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BindingKind {
    Unconditional,
    Conditional,
}

/// A record is malformed or has a newer format.
struct UnreadableRecord;

fn parse_id<T: FromStr>(text: &str) -> Result<T, UnreadableRecord> {
    text.parse().map_err(|_| UnreadableRecord)
}

fn parse_record<T: DeserializeOwned>(value: &[u8]) -> Result<T, UnreadableRecord> {
    // The error is discarded, so its message needs no location.
    let no_location = "";
    FORMAT
        .check_json(no_location, VERSION_FIELD, value)
        .map_err(|_| UnreadableRecord)?;
    serde_json::from_slice(value).map_err(|_| UnreadableRecord)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ID of every record in these tests. Records of different kinds may share an ID.
    const ID: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

    #[test]
    fn an_unreadable_record_removes_its_previous_value() {
        let mut snapshot = Snapshot::empty();
        let key = format!("{PUBLIC_PREFIX}principals/{ID}");
        snapshot.apply(
            &key,
            Some(br#"{"v":1,"kind":"user","name":"ada","disabled":false,"epoch":1}"#),
        );
        assert!(snapshot.world().principal(ID.parse().unwrap()).is_some());
        snapshot.apply(&key, Some(b"{\"v\":2}"));
        assert!(snapshot.world().principal(ID.parse().unwrap()).is_none());
    }

    /// Uses records in the format that the first release wrote.
    #[test]
    fn records_that_predate_folders_and_conditions_stay_compatible() {
        let mut snapshot = Snapshot::empty();
        let key = |kind: &str| format!("{PUBLIC_PREFIX}{kind}/{ID}");
        let organisation: &[u8] = br#"{"v":1,"name":"default"}"#;
        let project = format!(r#"{{"v":1,"name":"web","organisation":"{ID}"}}"#);
        let user = br#"{"v":1,"kind":"user","name":"ada","disabled":false,"epoch":1}"#;
        let binding = format!(
            r#"{{"v":1,"subject":{{"kind":"user","id":"{ID}"}},"role":"operator","node":{{"kind":"organisation","id":"{ID}"}}}}"#
        );
        snapshot.apply(&key("organisations"), Some(organisation));
        snapshot.apply(&key("projects"), Some(project.as_bytes()));
        snapshot.apply(&key("principals"), Some(user));
        snapshot.apply(&key("bindings"), Some(binding.as_bytes()));
        let world = snapshot.world();
        let subject = iam_authz::Subject::User(ID.parse().unwrap());
        let resource = iam_authz::ResourceRef::Project(ID.parse().unwrap());
        let context = iam_authz::Context::new(iam_authz::AuthenticatedBy::Token);
        let is_allowed = |action| {
            iam_authz::decide(
                world,
                &iam_authz::AuthzRequest::new(&subject, action, &resource, context),
            )
            .allowed
        };
        assert!(is_allowed("vmc.vm.start") && !is_allowed("iam.binding.create"));

        // A record that uses no newer field must serialize exactly as it did in the first release.
        let parsed: BindingRecord = serde_json::from_str(&binding).unwrap();
        assert_eq!(serde_json::to_string(&parsed).unwrap(), binding);
    }

    #[test]
    fn an_unreadable_deny_policy_fails_closed() {
        let mut snapshot = Snapshot::empty();
        let key = format!("{PUBLIC_PREFIX}denies/{ID}");

        // A policy with an unknown kind of condition stays in force, without its exemption.
        let unknown_condition =
            br#"{"v":1,"node":{"kind":"root"},"actions":["vmc.*"],"unless":{"moon":"full"}}"#;
        snapshot.apply(&key, Some(unknown_condition));
        let deny = snapshot.world().deny(ID.parse().unwrap()).unwrap();
        assert_eq!(deny.unless, None);
        assert!(deny.covers("vmc.vm.get"));

        // A policy that cannot be read at all denies everything, until it is deleted.
        snapshot.apply(&key, Some(b"junk"));
        let deny = snapshot.world().deny(ID.parse().unwrap()).unwrap();
        assert!(deny.covers("dns.zone.get"));
        snapshot.apply(&key, None);
        assert_eq!(snapshot.world().denies().count(), 0);

        // A conditional binding grants nothing if it is stored under the prefix of unconditional bindings.
        let binding = format!(
            r#"{{"v":1,"subject":{{"kind":"user","id":"{ID}"}},"role":"admin","node":{{"kind":"root"}},"condition":{{"mfa_within_s":60}}}}"#
        );
        snapshot.apply(&format!("{PUBLIC_PREFIX}bindings/{ID}"), Some(binding.as_bytes()));
        assert_eq!(snapshot.world().bindings().count(), 0);
        snapshot.apply(
            &format!("{PUBLIC_PREFIX}conditional-bindings/{ID}"),
            Some(binding.as_bytes()),
        );
        assert_eq!(snapshot.world().bindings().count(), 1);
    }

    #[test]
    fn unknown_fields_and_keys_are_ignored() {
        let mut snapshot = Snapshot::empty();
        let key = format!("{PUBLIC_PREFIX}organisations/{ID}");
        snapshot.apply(&key, Some(br#"{"v":1,"name":"default","colour":"red"}"#));
        assert_eq!(snapshot.world().organisations().count(), 1);
        for key in [
            "/other/x",
            "/aegis/v1/public/policy",
            "/aegis/v1/public/moods/x",
            "/aegis/v1/public/groups/zzz",
        ] {
            snapshot.apply(key, Some(b"junk"));
        }
        snapshot.apply(&key, None);
        assert_eq!(snapshot.world().organisations().count(), 0);
    }

    #[test]
    fn a_newer_format_grants_nothing_and_lifts_no_deny_policy() {
        let mut snapshot = Snapshot::empty();
        let user = br#"{"v":2,"kind":"user","name":"ada","disabled":false,"epoch":1}"#;
        snapshot.apply(&format!("{PUBLIC_PREFIX}principals/{ID}"), Some(user));
        assert!(snapshot.world().principal(ID.parse().unwrap()).is_none());

        // A group in a newer format causes a deny policy with the group's ID, until the group is readable.
        let key = format!("{PUBLIC_PREFIX}groups/{ID}");
        snapshot.apply(&key, Some(br#"{"v":2,"name":"staff","members":[]}"#));
        let deny = snapshot.world().deny(ID.parse().unwrap()).unwrap();
        assert!(deny.covers("vmc.vm.get"));
        snapshot.apply(&key, Some(br#"{"v":1,"name":"staff","members":[]}"#));
        assert_eq!(snapshot.world().denies().count(), 0);
    }

    #[test]
    fn a_malformed_group_folder_or_organisation_lifts_no_deny_policy() {
        // This value has the fields of all three kinds, so it is valid as each of them.
        let valid = br#"{"v":1,"name":"staff","members":[],"parent":{"kind":"root"}}"#;
        for kind in ["groups", "folders", "organisations"] {
            let mut snapshot = Snapshot::empty();
            let key = format!("{PUBLIC_PREFIX}{kind}/{ID}");
            // Either a valid value or a deletion removes the stand-in deny policy.
            for repair in [Some(valid.as_slice()), None] {
                snapshot.apply(&key, Some(br#"{"v":1,"name":7}"#));
                let deny = snapshot.world().deny(ID.parse().unwrap()).unwrap();
                assert!(deny.covers("vmc.vm.get"), "{kind}");
                snapshot.apply(&key, repair);
                assert_eq!(snapshot.world().denies().count(), 0, "{kind}");
            }
        }
    }
}
