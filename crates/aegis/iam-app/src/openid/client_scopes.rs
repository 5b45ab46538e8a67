//! Management of client scopes.
//!
//! A client scope decides what tokens say, which allows impersonating any user in any application. Only an
//! administrator may therefore write one, or assign one to a client.

use std::collections::HashSet;
use std::sync::Arc;

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authz::ResourceRef;
use iam_client::wire::{ClientScope, ClientScopeCreate, ClientScopeUpdate, ScopeAssignment, ScopeClaim};
use iam_client::{OpContext, Snapshot};

use super::claim_sources::{ClaimSyntax, MAX_CLAIMS};
use super::client_settings::{
    MAX_ROLES, MAX_URIS, checked_audience, group_ids, group_name, require_client_scopes,
};
use super::realms::still_used;
use super::scopes::SCOPES;
use crate::aegis::Aegis;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::require_administrator;
use crate::policy::provision::clean_text;
use crate::state::clients::Client;
use crate::store::realm_records::{
    CLIENT_SCOPES, ClientScopeRecord, client_scope_key, client_scopes_prefix, realm_key,
};
use crate::store::records::VERSION;
use crate::store::{ABSENT_REVISION, Commit, StoreError, StoredEntry};

/// Maximum number of client scopes of a realm, and of the cluster outside realms.
pub(crate) const MAX_CLIENT_SCOPES: usize = 2000;
const MAX_NAME_BYTES: usize = 255;

fn check_name(realm: Option<&str>, name: &str) -> Result<(), ApiError> {
    // RFC 6749 section 3.3.
    let is_scope_byte = |byte: u8| byte.is_ascii_graphic() && !b"\"\\".contains(&byte);
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_scope_byte) {
        let hint = format!("use 1 to {MAX_NAME_BYTES} ASCII characters, without spaces, `\"` and `\\`");
        return Err(invalid(format!("`{name:.60}` is not a valid name of a client scope")).hint(hint));
    }
    if name == "openid" || (realm.is_none() && SCOPES.contains(&name)) {
        return Err(invalid(format!("the scope `{name}` is built in")).hint("choose another name"));
    }
    Ok(())
}

fn check_count(count: usize, limit: usize, what: &str) -> Result<(), ApiError> {
    if count > limit {
        return Err(invalid(format!("a client scope has at most {limit} {what}")));
    }
    Ok(())
}

/// Validates one claim of a scope of `realm`.
pub(crate) fn check_scope_claim(realm: Option<&str>, claim: &ScopeClaim) -> Result<(), ApiError> {
    ClaimSyntax::of_scope(realm).check(&claim.name, &claim.source)?;
    clean_text("prefix", claim.prefix.as_deref())?;
    if claim.name == "aud"
        && let Some(audience) = claim.source.strip_prefix("text:")
    {
        checked_audience(audience)?;
    }
    Ok(())
}

impl ClientScopeRecord {
    /// Creates a scope that adds nothing to tokens but its name.
    pub(crate) fn new(realm: Option<&str>, name: &str) -> Result<Self, ApiError> {
        check_name(realm, name)?;
        Ok(Self {
            v: VERSION,
            realm: realm.map(str::to_owned),
            name: name.to_owned(),
            description: String::new(),
            claims: Vec::new(),
            audiences: Vec::new(),
            required_roles: Vec::new(),
            assignment: ScopeAssignment::None,
            include_in_token_scope: true,
            import_digest: None,
            created_ms: now_ms(),
        })
    }

    /// Validates and applies the fields that are set in `update`.
    pub(crate) fn apply(&mut self, snapshot: &Snapshot, update: &ClientScopeUpdate) -> Result<(), ApiError> {
        if let Some(description) = &update.description {
            self.description = clean_text("description", Some(description))?.unwrap_or_default();
        }
        if let Some(claims) = &update.claims {
            check_count(claims.len(), MAX_CLAIMS, "claims")?;
            for claim in claims {
                check_scope_claim(self.realm.as_deref(), claim)?;
            }
            self.claims.clone_from(claims);
        }
        if let Some(audiences) = &update.audiences {
            check_count(audiences.len(), MAX_URIS, "audiences")?;
            let checked = audiences.iter().map(|text| checked_audience(text));
            self.audiences = checked.collect::<Result<_, _>>()?;
        }
        if let Some(names) = &update.required_roles {
            check_count(names.len(), MAX_ROLES, "required roles")?;
            self.required_roles = group_ids(snapshot, names, &self.required_roles)?;
        }
        self.assignment = update.assignment.unwrap_or(self.assignment);
        self.include_in_token_scope = update
            .include_in_token_scope
            .unwrap_or(self.include_in_token_scope);
        Ok(())
    }

    /// Returns the scope as the API shows it.
    pub(crate) fn view(&self, snapshot: &Snapshot) -> ClientScope {
        let mut view = ClientScope::default();
        view.name.clone_from(&self.name);
        view.realm.clone_from(&self.realm);
        view.description.clone_from(&self.description);
        view.claims.clone_from(&self.claims);
        view.audiences.clone_from(&self.audiences);
        view.required_roles = self
            .required_roles
            .iter()
            .map(|id| group_name(snapshot, *id))
            .collect();
        view.assignment = self.assignment;
        view.include_in_token_scope = self.include_in_token_scope;
        view.created_ms = self.created_ms;
        view
    }

    pub(crate) fn key(&self) -> String {
        client_scope_key(self.realm.as_deref(), &self.name)
    }
}

impl Aegis {
    async fn scopes_below(&self, prefix: &str) -> Result<Vec<ClientScopeRecord>, StoreError> {
        self.store()
            .list(prefix)
            .await?
            .iter()
            .map(StoredEntry::read)
            .collect()
    }

    pub(crate) async fn all_client_scopes(&self) -> Result<Vec<ClientScopeRecord>, StoreError> {
        self.scopes_below(CLIENT_SCOPES).await
    }

    /// Returns the scopes that a client of `realm` can have: the realm's, and those of the cluster that have
    /// other names.
    pub(crate) async fn available_scopes(
        &self,
        realm: Option<&str>,
    ) -> Result<Arc<[ClientScopeRecord]>, StoreError> {
        let policy_revision = self.policy_version().await?.revision;
        let cache = &self.inner.openid.available_scopes;
        let cache_key = realm.unwrap_or_default();
        if let Some(scopes) = cache.get(policy_revision, cache_key) {
            return Ok(scopes);
        }
        let mut scopes = self.scopes_below(&client_scopes_prefix(None)).await?;
        if realm.is_some() {
            let of_realm = self.scopes_below(&client_scopes_prefix(realm)).await?;
            let realm_names = HashSet::<&String>::from_iter(of_realm.iter().map(|scope| &scope.name));
            scopes.retain(|scope| !realm_names.contains(&scope.name));
            scopes.extend(of_realm);
        }
        let scopes = scopes.into();
        cache.insert(policy_revision, cache_key, &scopes);
        Ok(scopes)
    }

    /// Finds a scope by `REALM/NAME` or `NAME`. A name may contain slashes too, so the realm is tried first;
    /// `/NAME` is never a realm's.
    async fn stored_client_scope(&self, path: &str) -> Result<StoredEntry, ApiError> {
        if let Some((realm, name)) = path.split_once('/')
            && let Some(stored) = self.store().get(&client_scope_key(Some(realm), name)).await?
        {
            return Ok(stored);
        }
        let stored = self.store().get(&client_scope_key(None, path)).await?;
        stored.ok_or_else(|| no_such("client scope", path).hint("name a realm's scope as REALM/NAME"))
    }

    /// Lists the client scopes. Requires `iam.client.list`.
    pub async fn client_scopes(&self, context: &OpContext) -> Result<Vec<ClientScope>, ApiError> {
        context.check("iam.client.list", &ResourceRef::Root)?;
        let scopes = self.all_client_scopes().await?;
        let snapshot = self.authorizer().snapshot();
        Ok(scopes.iter().map(|scope| scope.view(&snapshot)).collect())
    }

    /// Returns one client scope. Requires `iam.client.get`.
    pub async fn client_scope(&self, context: &OpContext, path: &str) -> Result<ClientScope, ApiError> {
        context.check("iam.client.get", &ResourceRef::Root)?;
        let record: ClientScopeRecord = self.stored_client_scope(path).await?.read()?;
        Ok(record.view(&self.authorizer().snapshot()))
    }

    /// Stores a scope, unless its record has changed since `revision`.
    pub(crate) async fn save_client_scope(
        &self,
        context: &OpContext,
        record: &ClientScopeRecord,
        revision: i64,
    ) -> Result<WithRevision<ClientScope>, ApiError> {
        require_client_scopes(&self.authorizer().snapshot())?;
        self.mutate(context, |snapshot| {
            require_administrator(context, snapshot)?;
            let view = record.view(snapshot);
            let detail = format!(
                "claims: {}; audiences: {}; required roles: {}",
                Vec::from_iter(
                    view.claims
                        .iter()
                        .map(|claim| format!("{}={}", claim.name, claim.source))
                )
                .join(", "),
                view.audiences.join(", "),
                view.required_roles.join(", ")
            );
            Ok(Plan {
                target: format!("client-scope/{}", view.path()),
                value: view,
                commit: Commit::default()
                    .guard(record.key(), revision)
                    .put(record.key(), record),
                action: "client-scope.set",
                detail,
            })
        })
        .await
    }

    /// Refuses the name `REALM/NAME` for a scope outside realms, because requests would take it for the realm's.
    async fn refuse_path_as_name(&self, name: &str) -> Result<(), ApiError> {
        let Some((realm, name_in_realm)) = name.split_once('/') else {
            return Ok(());
        };
        if self.store().get(&realm_key(realm)).await?.is_none() {
            return Ok(());
        }
        let hint = format!("name it `{name_in_realm:.60}`, and set its realm (`--realm {realm}`)");
        Err(invalid(format!(
            "`{name:.60}` would be taken for a scope of the realm `{realm}`"
        ))
        .hint(hint))
    }

    /// Creates a client scope.
    ///
    /// # Errors
    /// Besides the usual errors of a policy change: 400 for an invalid name or claim.
    pub async fn create_client_scope(
        &self,
        context: &OpContext,
        request: &ClientScopeCreate,
    ) -> Result<WithRevision<ClientScope>, ApiError> {
        require_administrator(context, &self.authorizer().snapshot())?;
        let realm = request.realm.as_deref();
        if let Some(realm) = realm {
            self.stored_realm(realm).await?;
        } else {
            self.refuse_path_as_name(&request.name).await?;
        }
        let mut record = ClientScopeRecord::new(realm, &request.name)?;
        // The request may name a group that was just created.
        self.catch_up().await?;
        record.apply(&self.authorizer().snapshot(), &request.settings())?;

        let existing = self.store().list(&client_scopes_prefix(realm)).await?;
        if existing.iter().any(|stored| stored.key == record.key()) {
            let message = format!("client scope `{}` already exists", record.name);
            return Err(ApiError::new(ErrorKind::AlreadyExists, message));
        }
        if existing.len() >= MAX_CLIENT_SCOPES {
            let message = format!("the limit of {MAX_CLIENT_SCOPES} client scopes is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete some first"));
        }
        self.save_client_scope(context, &record, ABSENT_REVISION).await
    }

    /// Updates a client scope. The next token of every client that has the scope follows the change.
    pub async fn update_client_scope(
        &self,
        context: &OpContext,
        path: &str,
        update: &ClientScopeUpdate,
    ) -> Result<WithRevision<ClientScope>, ApiError> {
        require_administrator(context, &self.authorizer().snapshot())?;
        let stored = self.stored_client_scope(path).await?;
        let mut record: ClientScopeRecord = stored.read()?;
        self.catch_up().await?;
        record.apply(&self.authorizer().snapshot(), update)?;
        self.save_client_scope(context, &record, stored.mod_revision)
            .await
    }

    /// Returns the IDs of the clients that have the scope.
    async fn clients_with_scope(&self, scope: &ClientScopeRecord) -> Result<Vec<String>, StoreError> {
        let mut namesakes = self.all_client_scopes().await?;
        namesakes.retain(|other| other.name == scope.name);
        let has_scope = |client: &&Client| {
            let realm = &client.tokens.protocol.realm;
            let realm_has_the_name = namesakes.iter().any(|other| other.realm == *realm);
            let is_visible = scope.realm == *realm || (scope.realm.is_none() && !realm_has_the_name);
            is_visible && client.client_scope_names().any(|name| *name == scope.name)
        };
        let clients = self.all_clients().await?;
        Ok(clients
            .iter()
            .filter(has_scope)
            .map(|client| client.id().to_owned())
            .collect())
    }

    /// Deletes a client scope.
    ///
    /// # Errors
    /// 412 while a client has the scope.
    pub async fn delete_client_scope(
        &self,
        context: &OpContext,
        path: &str,
    ) -> Result<WithRevision<()>, ApiError> {
        require_administrator(context, &self.authorizer().snapshot())?;
        let stored = self.stored_client_scope(path).await?;
        let record: ClientScopeRecord = stored.read()?;
        let clients = self.clients_with_scope(&record).await?;
        if !clients.is_empty() {
            let hint = "first remove it from their default and optional scopes";
            return Err(still_used(&format!("the client scope `{path}`"), &clients, hint));
        }
        // A client that is given the scope meanwhile keeps a name that adds nothing to its tokens.
        self.mutate(context, |snapshot| {
            require_administrator(context, snapshot)?;
            Ok(Plan {
                value: (),
                commit: Commit::default()
                    .guard(&stored.key, stored.mod_revision)
                    .delete(&stored.key),
                action: "client-scope.delete",
                target: format!("client-scope/{}", record.view(snapshot).path()),
                detail: record.name.clone(),
            })
        })
        .await
    }
}
