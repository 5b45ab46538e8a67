//! Writes the users, groups and clients as a Keycloak realm file.
//!
//! Keycloak's groups form a tree, while a Hearth group may have several parents. Only a group named `a/b` is
//! exported as a child of `a`. For any other nesting, the inner group's members are also listed in the outer
//! group.
//!
//! Hearth represents a Keycloak role as a group named `role:NAME` (a realm role) or `role@CLIENT:NAME` (a
//! client role). Such a group is exported as a role, which its members have.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::{Node, Subject};
use iam_client::records::{RealmGroup, RealmGroupKind};
use iam_client::wire::people::{UserExport, UserExportOptions};
use iam_client::{OpContext, Snapshot};
use serde_json::{Value, json};

use super::credentials::{write_password, write_totp};
use super::groups::role_prefix;
use super::native::{
    CLIENT_ATTRIBUTE, NativeClient, NativeRealm, ORIGIN_ATTRIBUTE, REALMS_ATTRIBUTE, SCOPES_ATTRIBUTE,
};
use super::skipped::Skipped;
use super::users::{
    DIRECTORY_ID_ATTRIBUTE, DISPLAY_NAME_ATTRIBUTE, EMAIL_SIGN_IN_ATTRIBUTE, REQUIRE_MFA_ATTRIBUTE,
};
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::import::limits::run_blocking;
use crate::openid::client_settings::group_name;
use crate::openid::clients::Client;
use crate::openid::memberships::is_local_group;
use crate::password_hash::PasswordHash;
use crate::policy::checks::{refuse_acting_as, require_administrator};
use crate::policy::members::{all_groups, direct_groups, group_ids};
use crate::policy::paths::user_ids;
use crate::policy::provision::UserSpec;
use crate::store::Commit;
use crate::store::realm_records::{ClientScopeRecord, RealmRecord};
use crate::store::records::{FACTORS, FactorRecord, PASSWORDS, PasswordRecord};
use crate::store::user_records::{AttributesRecord, USER_DATA};

/// The data to export. Its methods render the parts of the file as JSON.
struct Export {
    snapshot: Arc<Snapshot>,
    clients: Vec<Client>,
    realms: Vec<RealmRecord>,
    client_scopes: Vec<ClientScopeRecord>,
    include_credentials: bool,
    attributes: HashMap<PrincipalId, AttributesRecord>,
    passwords: HashMap<PrincipalId, PasswordRecord>,
    factors: HashMap<PrincipalId, FactorRecord>,
    /// The groups that represent roles.
    roles: BTreeMap<PrincipalId, RoleGroup>,
    /// The other groups, each with its parent in Keycloak's tree, or `None` at the top level.
    tree_parents: BTreeMap<PrincipalId, Option<PrincipalId>>,
}

struct RoleGroup {
    /// The client that owns the role, or `None` for a realm role.
    client_id: Option<String>,
    name: String,
}

impl Export {
    fn name(&self, id: PrincipalId) -> &str {
        self.snapshot.name_of(id).unwrap_or_default()
    }

    /// Sorts every group into `roles` or `tree_parents`.
    fn classify_groups(&mut self) {
        // Map the name prefix of each client's roles, and that of the realm's roles, to the owning client.
        let mut owner_by_prefix = HashMap::new();
        for client in &self.clients {
            owner_by_prefix.insert(role_prefix(Some(client.id())), Some(client.id().to_owned()));
        }
        // A realm also has the roles of clients that were not imported, such as Keycloak's own.
        let origins =
            group_ids(self.snapshot.world()).filter_map(|id| self.snapshot.profile(id)?.realm_group.as_ref());
        for origin in origins {
            if let RealmGroupKind::Role { client: Some(id), .. } = &origin.kind {
                owner_by_prefix.insert(role_prefix(Some(id)), Some(id.clone()));
            }
        }
        owner_by_prefix.insert(role_prefix(None), None);

        let snapshot = &self.snapshot;
        for id in group_ids(snapshot.world()) {
            let name = snapshot.name_of(id).unwrap_or_default();
            if let Some((prefix, role_name)) = name.split_once(':')
                && let Some(owner) = owner_by_prefix.get(&format!("{prefix}:"))
            {
                let role = RoleGroup {
                    client_id: owner.clone(),
                    name: role_name.to_owned(),
                };
                self.roles.insert(id, role);
            } else {
                // The group `a/b` is a child of `a` in the tree only if it is also a member of `a`.
                let parent_name = name.rsplit_once('/').map(|(parent_name, _)| parent_name);
                let parent = direct_groups(snapshot.world(), &Subject::Group(id))
                    .into_iter()
                    .find(|group| snapshot.name_of(*group) == parent_name);
                self.tree_parents.insert(id, parent);
            }
        }
    }

    /// Renders the roles among these groups as `{"realm": [ROLE], "client": {CLIENT: [ROLE]}}`. `render` gets
    /// each role's ID and name.
    fn render_roles(
        &self,
        ids: impl IntoIterator<Item = PrincipalId>,
        render: impl Fn(PrincipalId, &str) -> Value,
    ) -> Value {
        let mut realm_roles = Vec::new();
        let mut client_roles = BTreeMap::<&str, Vec<Value>>::new();
        for id in ids {
            let Some(role) = self.roles.get(&id) else {
                continue;
            };
            let rendered = render(id, &role.name);
            match role.client_id.as_deref() {
                Some(client_id) => client_roles.entry(client_id).or_default().push(rendered),
                None => realm_roles.push(rendered),
            }
        }
        json!({"realm": realm_roles, "client": client_roles})
    }

    /// Like [`Self::render_roles`], with only the name of each role.
    fn render_role_names(&self, ids: impl IntoIterator<Item = PrincipalId>) -> Value {
        self.render_roles(ids, |_id, name| name.into())
    }

    /// Renders the names of the roles that a group or a composite role grants.
    fn render_granted_roles(&self, id: PrincipalId) -> Value {
        self.render_role_names(direct_groups(self.snapshot.world(), &Subject::Group(id)))
    }

    /// Returns an origin for a role that was created here, because the import gives it an ID that no longer
    /// shows that. An origin has one realm, so the role is lost to tokens if there are several.
    fn origin_of_local_role(&self, id: PrincipalId) -> Option<RealmGroup> {
        let role = self.roles.get(&id).filter(|_| is_local_group(id))?;
        let [realm] = self.realms.as_slice() else {
            return None;
        };
        Some(RealmGroup {
            realm: realm.name.clone(),
            kind: RealmGroupKind::Role {
                client: role.client_id.clone(),
                name: role.name.clone(),
            },
        })
    }

    fn render_group_attributes(&self, id: PrincipalId) -> Value {
        let mut attributes = json!({});
        let profile = self.snapshot.profile(id);
        if profile.is_some_and(|profile| profile.require_mfa) {
            attributes[REQUIRE_MFA_ATTRIBUTE] = json!(["true"]);
        }
        let stored_origin = profile
            .and_then(|profile| profile.realm_group.as_deref())
            .cloned();
        if let Some(origin) = stored_origin.or_else(|| self.origin_of_local_role(id)) {
            attributes[ORIGIN_ATTRIBUTE] = json!([json!(origin).to_string()]);
        }
        attributes
    }

    /// Renders the attributes of the whole file. `hearth.export` tells an import that Hearth wrote the file.
    fn render_file_attributes(&self) -> Value {
        let native_realm = |record: &RealmRecord| {
            let mut record = record.clone();
            if !self.include_credentials {
                record.keys.clear();
            }
            NativeRealm {
                group: group_name(&self.snapshot, record.users),
                record,
            }
        };
        let realms = Vec::from_iter(self.realms.iter().map(native_realm));
        let scopes = Vec::from_iter(self.client_scopes.iter().map(|scope| scope.view(&self.snapshot)));
        json!({
            "hearth.export": "1",
            REALMS_ATTRIBUTE: json!(realms).to_string(),
            SCOPES_ATTRIBUTE: json!(scopes).to_string(),
        })
    }

    /// Renders the groups below `parent` recursively. `None` stands for the top level.
    fn render_tree(
        &self,
        children: &BTreeMap<Option<PrincipalId>, Vec<PrincipalId>>,
        parent: Option<PrincipalId>,
    ) -> Vec<Value> {
        let render_group = |&id: &PrincipalId| {
            let path = self.name(id);
            let roles = self.render_granted_roles(id);
            let name = match path.rsplit_once('/') {
                Some((_, leaf)) if parent.is_some() => leaf,
                _ => path,
            };
            json!({
                "id": id,
                "name": name,
                "path": format!("/{path}"),
                "attributes": self.render_group_attributes(id),
                "realmRoles": roles["realm"],
                "clientRoles": roles["client"],
                "subGroups": self.render_tree(children, Some(id)),
            })
        };
        children
            .get(&parent)
            .into_iter()
            .flatten()
            .map(render_group)
            .collect()
    }

    /// Adds the groups and roles to a user's JSON. `direct_ids` are the groups of which the user is a direct
    /// member.
    fn add_memberships(&self, user: &mut Value, direct_ids: &BTreeSet<PrincipalId>) {
        // All groups that the user is in, directly or through nesting, except those that represent roles.
        let mut groups = direct_ids.clone();
        for id in direct_ids {
            groups.extend(all_groups(self.snapshot.world(), &Subject::Group(*id)));
        }
        groups.retain(|id| self.tree_parents.contains_key(id));

        // In Keycloak, a member of a subgroup is in its parent too, so such a parent need not be listed.
        let mut implied_parents = BTreeSet::new();
        for id in &groups {
            if let Some(Some(parent)) = self.tree_parents.get(id) {
                implied_parents.insert(*parent);
            }
        }
        groups.retain(|id| direct_ids.contains(id) || !implied_parents.contains(id));
        user["groups"] = groups.iter().map(|id| format!("/{}", self.name(*id))).collect();

        let mut roles = self.render_role_names(direct_ids.iter().copied());
        user["realmRoles"] = roles["realm"].take();
        user["clientRoles"] = roles["client"].take();
    }

    /// Returns the user's authenticator apps, unless the user has none or has not finished setting them up.
    fn confirmed_factor(&self, id: PrincipalId) -> Option<&FactorRecord> {
        self.factors.get(&id).filter(|factor| factor.confirmed)
    }

    /// Returns whether the cluster's settings or one of the user's groups require MFA.
    fn inherits_mfa_requirement(&self, id: PrincipalId) -> bool {
        let groups = all_groups(self.snapshot.world(), &Subject::User(id));
        let is_required_by_group = groups
            .iter()
            .filter_map(|id| self.snapshot.profile(*id))
            .any(|group| group.require_mfa);
        is_required_by_group || self.snapshot.sign_in_settings().require_mfa
    }

    /// Renders the user's password hash and TOTP keys. The list is empty in an export without credentials.
    fn render_credentials(&self, id: PrincipalId, username: &str, warnings: &mut Skipped) -> Vec<Value> {
        if !self.include_credentials {
            return Vec::new();
        }
        let hash = self
            .passwords
            .get(&id)
            .and_then(|record| PasswordHash::parse(&record.hash).ok());
        if matches!(hash, Some(PasswordHash::Bcrypt { .. })) {
            warnings.add("user", username, "Keycloak needs an extension for a bcrypt hash");
        }

        let mut credentials = Vec::from_iter(hash.map(write_password));
        if let Some(factor) = self.confirmed_factor(id) {
            let parameters = factor.parameters.unwrap_or_default();
            for key in &factor.other_keys {
                credentials.push(write_totp(key, parameters));
            }
            credentials.push(write_totp(&factor.key, parameters));
        }
        credentials
    }

    fn render_user(&self, id: PrincipalId, warnings: &mut Skipped) -> Value {
        let snapshot = &self.snapshot;
        let UserSpec {
            name,
            disabled,
            profile,
            ..
        } = UserSpec::current(&self.snapshot, id);
        let credentials = self.render_credentials(id, &name, warnings);

        let requires_mfa = profile.require_mfa || self.inherits_mfa_requirement(id);
        // A user whose second factor is left out of the export must set it up again. A user who has none
        // must set one up if MFA is required.
        let must_enrol = if self.confirmed_factor(id).is_some() {
            !self.include_credentials
        } else {
            requires_mfa
        };
        let mut required_actions = Vec::new();
        if must_enrol {
            required_actions.push("CONFIGURE_TOTP");
        }

        // Values that Keycloak has no field for go into attributes, which replace any of the same name.
        let mut attributes = self
            .attributes
            .get(&id)
            .map(|record| record.attributes.clone())
            .unwrap_or_default();
        for (key, value) in [
            (DISPLAY_NAME_ATTRIBUTE, profile.display_name),
            (DIRECTORY_ID_ATTRIBUTE, profile.directory_id),
            (
                EMAIL_SIGN_IN_ATTRIBUTE,
                profile.sign_in_email.map(|_| "true".to_owned()),
            ),
            (REQUIRE_MFA_ATTRIBUTE, requires_mfa.then(|| "true".to_owned())),
        ] {
            attributes.remove(key);
            if let Some(value) = value {
                attributes.insert(key.to_owned(), vec![value]);
            }
        }

        let mut user = json!({
            "id": id,
            "username": name,
            "enabled": !disabled,
            "email": profile.email,
            "emailVerified": profile.email_verified,
            "firstName": profile.given_name,
            "lastName": profile.family_name,
            "attributes": attributes,
            "credentials": credentials,
            "requiredActions": required_actions,
        });
        self.add_memberships(&mut user, &direct_groups(snapshot.world(), &Subject::User(id)));
        user
    }

    /// Renders the user by which Keycloak represents a client's own identity.
    fn render_service_account(&self, client: &Client) -> Value {
        let mut user = json!({
            "id": client.service_subject(),
            "username": format!("service-account-{}", client.record.name),
            "enabled": true,
            "serviceAccountClientId": client.id(),
        });
        self.add_memberships(&mut user, &client.tokens.service_groups.iter().copied().collect());
        user
    }

    fn render_client(&self, client: &Client, warnings: &mut Skipped) -> Value {
        let record = &client.record;
        let options = &client.options;
        let tokens = &client.tokens;
        // Keycloak would ignore these restrictions and admit every user, so such a client is exported as
        // disabled.
        let is_restricted = record.require_mfa || !record.allowed_groups.is_empty();
        let mut warn = |warning: &str| warnings.add("client", client.id(), warning);
        if !record.public {
            warn("needs its secret set in Keycloak; only a hash is stored");
        }
        if is_restricted {
            warn("is disabled for Keycloak, which ignores allowed groups and required MFA");
        }
        let has_client_scopes = client.client_scope_names().next().is_some();
        if !tokens.claims.is_empty()
            || !tokens.roles.is_empty()
            || !tokens.audiences.is_empty()
            || has_client_scopes
        {
            warn("needs mappers in Keycloak for its claims and audiences");
        }

        // The full Hearth settings go into one attribute, from which an import into Hearth restores them.
        let view = client.view(&self.snapshot);
        let hearth_settings = NativeClient {
            settings: view.settings,
            protocol: view.protocol,
            needs_new_import: view.needs_new_import,
            service_profile: tokens.protocol.service_profile.clone(),
            secrets: if self.include_credentials {
                record.secrets.clone()
            } else {
                Vec::new()
            },
            keys: record.keys.clone(),
        };
        // In Keycloak, `-` means no URIs, `##` separates URIs, and `+` stands for the redirect URIs.
        let logout_uris = if record.logout_uris.is_empty() {
            "-".to_owned()
        } else {
            record.logout_uris.join("##")
        };
        let mut origins = options.allowed_origins.clone();
        origins.push("+".to_owned());
        json!({
            "clientId": client.id(),
            "protocol": "openid-connect",
            "enabled": !is_restricted,
            "publicClient": record.public,
            "redirectUris": record.redirect_uris,
            "webOrigins": origins,
            "consentRequired": !options.first_party,
            "directAccessGrantsEnabled": false,
            "serviceAccountsEnabled": tokens.client_credentials,
            "attributes": {
                "post.logout.redirect.uris": logout_uris,
                "backchannel.logout.url": options.backchannel_logout_uri.as_deref().unwrap_or_default(),
                "pkce.code.challenge.method": if options.require_pkce { "S256" } else { "" },
                "oauth2.device.authorization.grant.enabled": options.device_flow.to_string(),
                "id.token.signed.response.alg": options.algorithm,
                CLIENT_ATTRIBUTE: json!(hearth_settings).to_string(),
            },
        })
    }

    /// Returns whether two of these users have the same email address, ignoring case.
    fn has_duplicate_emails(&self, ids: &BTreeSet<PrincipalId>) -> bool {
        let mut addresses = BTreeSet::new();
        for id in ids {
            if let Some(profile) = self.snapshot.profile(*id)
                && let Some(email) = &profile.email
                && !addresses.insert(email.to_lowercase())
            {
                return true;
            }
        }
        false
    }

    /// Renders the whole file.
    fn render_file(mut self) -> UserExport {
        self.classify_groups();
        let mut warnings = Skipped::default();
        let mut children = BTreeMap::<_, Vec<_>>::new();
        for (id, parent) in &self.tree_parents {
            children.entry(*parent).or_default().push(*id);
        }
        let top_level = None;
        let groups = json!(self.render_tree(&children, top_level));
        let roles = self.render_roles(self.roles.keys().copied(), |id, name| {
            json!({
                "id": id,
                "name": name,
                "composites": self.render_granted_roles(id),
                "attributes": self.render_group_attributes(id),
            })
        });
        let clients: Value = self
            .clients
            .iter()
            .map(|client| self.render_client(client, &mut warnings))
            .collect();

        // Serialize one user at a time, because a JSON tree of all users takes ten times the memory.
        let ids = BTreeSet::from_iter(user_ids(&self.snapshot));
        let has_duplicate_emails = self.has_duplicate_emails(&ids);
        let mut users = Vec::new();
        for id in ids {
            users.push(self.render_user(id, &mut warnings).to_string());
        }
        for client in &self.clients {
            if client.tokens.client_credentials {
                users.push(self.render_service_account(client).to_string());
            }
        }
        let users = users.join(",\n");

        // The users are already text, so the document is assembled as text too.
        let attributes = self.render_file_attributes();
        let allows_login_with_email = !has_duplicate_emails;
        let mut export = UserExport::default();
        export.document = format!(
            r#"{{"realm": "hearth", "enabled": true, "duplicateEmailsAllowed": {has_duplicate_emails}, "loginWithEmailAllowed": {allows_login_with_email},
"attributes": {attributes}, "groups": {groups:#}, "roles": {roles:#}, "clients": {clients:#}, "users": [
{users}
]}}
"#
        );
        export.warnings = warnings.lines();
        export
    }
}

fn check_may_export_credentials(context: &OpContext, snapshot: &Snapshot) -> Result<(), ApiError> {
    let actor = context.actor();
    // Reject API keys and service accounts: a provisioning client's key often has the role `admin`
    // and is stored by a third party.
    if actor.api_key().is_some() || !matches!(actor.subject(), Subject::User(_)) {
        return Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "only a signed-in user can export credentials",
        )
        .hint("sign in with `hearth login`"));
    }

    for action in ["iam.user.update", "iam.client.update"] {
        context.check(action, &Node::Root.as_resource())?;
    }
    // With a user's credentials, the caller could escape its own conditions and deny policies. The caller
    // must therefore be allowed to act as every user and group that has a role binding.
    let bound_subjects = BTreeSet::from_iter(snapshot.world().bindings().map(|binding| &binding.subject));
    for subject in bound_subjects {
        if matches!(subject, Subject::User(_) | Subject::Group(_)) {
            refuse_acting_as(context, snapshot, subject)?;
        }
    }
    Ok(())
}

/// Exports the cluster's users as a Keycloak realm.
pub struct RealmExporter<'a> {
    aegis: &'a Aegis,
}

impl<'a> RealmExporter<'a> {
    #[must_use]
    pub const fn new(aegis: &'a Aegis) -> Self {
        Self { aegis }
    }

    /// Exports the users, groups and OAuth clients.
    ///
    /// # Errors
    /// 403 unless the caller is an unrestricted administrator. API keys and service accounts cannot export
    /// credentials.
    #[hearth_service::boxed]
    pub async fn export(
        &self,
        context: &OpContext,
        options: &UserExportOptions,
    ) -> Result<UserExport, ApiError> {
        self.aegis.catch_up().await?;
        let snapshot = self.aegis.authorizer().snapshot();
        let include_credentials = options.credentials;
        require_administrator(context, &snapshot)?;
        for action in [
            "iam.user.list",
            "iam.user.get",
            "iam.group.list",
            "iam.client.list",
        ] {
            context.check(action, &Node::Root.as_resource())?;
        }

        // `records_by_user` reads the keys PREFIX + user ID + SUFFIX. Passwords and second factors have no
        // suffix.
        let no_suffix = "";
        let mut passwords = HashMap::new();
        if include_credentials {
            check_may_export_credentials(context, &snapshot)?;
            passwords = self.aegis.store().records_by_user(PASSWORDS, no_suffix).await?;
        }

        let export = Export {
            snapshot,
            clients: self.aegis.all_clients().await?,
            realms: self.aegis.all_realms().await?,
            client_scopes: self.aegis.all_client_scopes().await?,
            include_credentials,
            attributes: self
                .aegis
                .store()
                .records_by_user(USER_DATA, "/attributes")
                .await?,
            passwords,
            factors: self.aegis.store().records_by_user(FACTORS, no_suffix).await?,
            roles: BTreeMap::new(),
            tree_parents: BTreeMap::new(),
        };

        // Record the export in the audit log before any data is returned.
        let detail = if include_credentials {
            "with credentials"
        } else {
            "without credentials"
        };
        self.aegis
            .commit(Commit::default().audit(
                &AuditActor::from_context(context),
                "user.export",
                "root",
                detail,
            ))
            .await?;
        run_blocking(move || Ok(export.render_file())).await
    }
}
