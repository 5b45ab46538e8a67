//! OAuth clients: storage, management and client authentication.
//!
//! A client is stored under its *name*, a valid resource name. Its OAuth *client ID* is usually the same
//! text. If the ID is not a valid name, such as a URL, the name is derived from it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::names::client_label;
use iam_authn::{Secret, SecretHash, SecretKind};
use iam_authz::ResourceRef;
use iam_client::wire::{
    ClientProtocol, ClientSecretRequest, IdTokenAlgorithm, OAuthClient, OAuthClientCreate,
    OAuthClientCredentials, OAuthClientUpdate,
};
use iam_client::{CLI_CLIENT, OpContext};
use uuid::Uuid;

use super::client_settings::require_client_scopes;
use super::grant_error::GrantError;
use crate::aegis::Aegis;
use crate::crypto::random_bytes;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::require_administrator;
pub use crate::state::clients::Client;
use crate::state::clients::Realm;
use crate::store::openid_records::{
    CLIENT_OPTIONS, CLIENTS, ClientOptionsRecord, ClientRecord, ClientTokensRecord, client_key,
    client_options_key, client_tokens_key,
};
use crate::store::realm_records::{BrowserOptionsRecord, ClientProtocolRecord};
use crate::store::records::VERSION;
use crate::store::{Commit, StoreError, StoredEntry};

pub(crate) const MAX_CLIENTS: usize = 1000;
/// The current secret, and the previous one during a rotation.
const MAX_SECRETS: usize = 2;

/// Hashes a client secret that was imported from another provider.
pub(crate) fn imported_secret(text: &str) -> SecretHash {
    SecretHash::of(&format!("imported:{text}"))
}

impl Client {
    /// Creates a client with the default settings and no secret.
    pub(crate) fn new(client_id: &str, public: bool) -> Result<Self, ApiError> {
        let name = client_label(client_id)
            .ok_or_else(|| invalid("a client ID has 1 to 255 printable ASCII characters"))?;
        Ok(Self {
            tokens: ClientTokensRecord {
                client_id: (name.as_str() != client_id).then(|| client_id.to_owned()),
                ..ClientTokensRecord::default()
            },
            record: ClientRecord {
                v: VERSION,
                id: Uuid::now_v7(),
                name,
                public,
                redirect_uris: Vec::new(),
                logout_uris: Vec::new(),
                secrets: Vec::new(),
                keys: Vec::new(),
                created_ms: now_ms(),
                allowed_groups: Vec::new(),
                require_mfa: false,
            },
            options: ClientOptionsRecord {
                algorithm: IdTokenAlgorithm::Rs256,
                require_pkce: public,
                ..ClientOptionsRecord::default()
            },
            realm: None,
            client_scopes: Arc::default(),
            revision: 0,
        })
    }

    /// Assembles a client from its main record. `find` looks up the other records, which are below
    /// [`CLIENT_OPTIONS`].
    fn read<'a>(
        record: ClientRecord,
        revision: i64,
        find: impl Fn(String) -> Option<&'a StoredEntry>,
    ) -> Result<Self, StoreError> {
        let options = find(client_options_key(record.id)).map(StoredEntry::read);
        let tokens = find(client_tokens_key(record.id)).map(StoredEntry::read);
        Ok(Self {
            record,
            options: options.transpose()?.unwrap_or_default(),
            tokens: tokens.transpose()?.unwrap_or_default(),
            realm: None,
            client_scopes: Arc::default(),
            revision,
        })
    }

    /// Returns the token settings, with the fields blanked that do not affect what tokens contain. The
    /// remaining fields allow impersonating any user in any application, so only an administrator may change
    /// them.
    fn admin_only_settings(&self) -> ClientTokensRecord {
        ClientTokensRecord {
            v: 0,
            client_id: None,
            realm: None,
            forward_auth_url: None,
            protocol: ClientProtocolRecord {
                browser: BrowserOptionsRecord::default(),
                ..self.tokens.protocol.clone()
            },
            ..self.tokens.clone()
        }
    }

    /// Returns the OAuth `client_id`.
    pub(crate) fn id(&self) -> &str {
        self.tokens
            .client_id
            .as_deref()
            .unwrap_or(self.record.name.as_str())
    }

    /// Returns whether the client needs a redirect URI and has none, which leaves it only the device flow.
    /// A client that was imported from a Keycloak realm needs none, because it may exist only to verify
    /// tokens.
    fn lacks_redirect_uri(&self) -> bool {
        let tokens = &self.tokens;
        let is_imported_from_realm = tokens.realm.is_some();
        self.record.redirect_uris.is_empty()
            && !tokens.client_credentials
            && tokens.forward_auth_url.is_none()
            && !is_imported_from_realm
    }

    /// Builds the commit that writes the client's records. It fails if the client has changed since it was
    /// read.
    fn to_commit(&self) -> Commit {
        let key = client_key(self.record.name.as_str());
        let commit = Commit::default()
            .guard(&key, self.revision)
            .put(&key, &self.record)
            .put(client_options_key(self.record.id), &self.options);

        // The token settings are stored only if they differ from the defaults. The default's format version
        // is 0, so the comparison uses that version.
        let tokens_key = client_tokens_key(self.record.id);
        let mut tokens = ClientTokensRecord {
            v: 0,
            ..self.tokens.clone()
        };
        if tokens == ClientTokensRecord::default() {
            return commit.delete(tokens_key);
        }
        tokens.v = VERSION;
        commit.put(tokens_key, &tokens)
    }
}

/// The credential that a client presents to authenticate.
#[derive(Clone, Copy)]
pub enum ClientProof<'a> {
    /// No credential, as sent by a public client.
    Nothing,
    /// A client secret.
    Secret(&'a str),
    /// A signed JWT assertion.
    Assertion(&'a str),
}

impl std::fmt::Debug for ClientProof<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientProof(..)")
    }
}

/// Drops all but the `count` newest secrets, which are the last ones.
fn keep_newest_secrets(record: &mut ClientRecord, count: usize) {
    let excess = record.secrets.len().saturating_sub(count);
    record.secrets.drain(..excess);
}

fn no_redirect_uri() -> ApiError {
    invalid("an OAuth client requires at least one redirect URI")
        .hint("or set `device_flow` (--device-flow), `client_credentials` or `forward_auth_url`")
}

impl Aegis {
    /// Reads only a client's main record, by client ID or by name.
    pub(crate) async fn find_client(
        &self,
        id_or_name: &str,
    ) -> Result<Option<(StoredEntry, ClientRecord)>, StoreError> {
        // Only names may appear in store keys. `client_label` derives the name from an ID, and leaves a name
        // unchanged.
        let Some(name) = client_label(id_or_name) else {
            return Ok(None);
        };
        let Some(stored) = self.store().get(&client_key(name.as_str())).await? else {
            return Ok(None);
        };
        let record = stored.read()?;
        Ok(Some((stored, record)))
    }

    /// Loads a client with its realm and its client scopes, by client ID or by name. The result is as current
    /// as a read of the records, but usually costs only the read of the policy's revision.
    pub(super) async fn load_client(&self, id_or_name: &str) -> Result<Option<Client>, StoreError> {
        let policy_revision = self.policy_version().await?.revision;
        let cache = &self.inner.openid.clients;
        if let Some(client) = cache.get(policy_revision, id_or_name) {
            return Ok(Some(client));
        }
        let Some(mut client) = self.read_client(id_or_name).await? else {
            return Ok(None);
        };
        let realm = client.tokens.protocol.realm.clone();
        let realm = realm.as_deref();
        if client.client_scope_names().next().is_some() {
            let available = self.available_scopes(realm).await?;
            let names = HashSet::<&String>::from_iter(client.client_scope_names());
            let scopes = available.iter().filter(|scope| names.contains(&scope.name));
            client.client_scopes = scopes.cloned().collect();
        }
        if let Some(name) = realm {
            client.realm = self.load_realm(name).await?;
        }
        cache.insert(policy_revision, id_or_name, &client);
        Ok(Some(client))
    }

    async fn read_client(&self, id_or_name: &str) -> Result<Option<Client>, StoreError> {
        let Some((stored, record)) = self.find_client(id_or_name).await? else {
            return Ok(None);
        };
        // The key of the options is also a prefix of the key of the token settings, so this lists both.
        let option_records = self.store().list(&client_options_key(record.id)).await?;
        let client = Client::read(record, stored.mod_revision, |key| {
            option_records.iter().find(|entry| entry.key == key)
        })?;
        // Another client ID may map to the same name, so require an exact match.
        let is_exact_match = client.id() == id_or_name || client.record.name.as_str() == id_or_name;
        Ok(is_exact_match.then_some(client))
    }

    async fn existing_client(&self, name: &str) -> Result<Client, ApiError> {
        self.load_client(name)
            .await?
            .ok_or_else(|| no_such("client", name))
    }

    /// Loads a client that is about to get a new secret or keys. If the client uses the client credentials
    /// grant, whoever holds the new credential gets the client's roles. The caller must then be an
    /// administrator.
    pub(crate) async fn client_for_credentials(
        &self,
        context: &OpContext,
        name: &str,
    ) -> Result<Client, ApiError> {
        let client = self.existing_client(name).await?;
        if client.tokens.client_credentials {
            require_administrator(context, &self.authorizer().snapshot())?;
        }
        Ok(client)
    }

    /// Loads all clients with their realms, but without their client scopes.
    pub(crate) async fn all_clients(&self) -> Result<Vec<Client>, StoreError> {
        let records = self.store().list(CLIENTS).await?;
        let options = self.store().list(CLIENT_OPTIONS).await?;
        let options: HashMap<&str, &StoredEntry> =
            options.iter().map(|entry| (entry.key.as_str(), entry)).collect();
        let find_option = |key: String| options.get(key.as_str()).copied();
        let mut realms = HashMap::new();
        for record in self.all_realms().await? {
            realms.insert(record.name.clone(), Arc::new(Realm::new(record)?));
        }
        let mut clients = Vec::new();
        for stored in &records {
            let mut client = Client::read(stored.read()?, stored.mod_revision, find_option)?;
            let realm = client.tokens.protocol.realm.as_ref();
            client.realm = realm.and_then(|name| realms.get(name)).cloned();
            clients.push(client);
        }
        Ok(clients)
    }

    /// Returns the clients that need a new import, as pairs of realm and client ID. The monitor calls this.
    pub async fn clients_needing_import(
        &self,
        context: &OpContext,
    ) -> Result<Vec<(String, String)>, ApiError> {
        if !context.actor().is_service("monitor") {
            context.check("iam.client.list", &ResourceRef::Root)?;
        }
        // Fail fast if the cluster has no quorum.
        self.authorizer().check_freshness("iam.client.list")?;
        let mut clients = self.all_clients().await?;
        clients.retain(Client::needs_new_import);
        let realm_and_id = |client: &Client| {
            (
                client.tokens.realm.clone().unwrap_or_default(),
                client.id().to_owned(),
            )
        };
        Ok(clients.iter().map(realm_and_id).collect())
    }

    /// Lists the OAuth clients. Requires `iam.client.list`.
    pub async fn clients(&self, context: &OpContext) -> Result<Vec<OAuthClient>, ApiError> {
        context.check("iam.client.list", &ResourceRef::Root)?;
        let clients = self.all_clients().await?;
        let snapshot = self.authorizer().snapshot();
        Ok(clients.iter().map(|client| client.view(&snapshot)).collect())
    }

    /// Returns one OAuth client. Requires `iam.client.get`.
    pub async fn client(&self, context: &OpContext, name: &str) -> Result<OAuthClient, ApiError> {
        context.check("iam.client.get", &ResourceRef::Root)?;
        let client = self.existing_client(name).await?;
        Ok(client.view(&self.authorizer().snapshot()))
    }

    /// Stores a new or changed client. `action` is the required permission, and `detail` goes to the audit
    /// log.
    pub(crate) async fn save_client(
        &self,
        context: &OpContext,
        action: &'static str,
        client: &Client,
        detail: &str,
    ) -> Result<WithRevision<OAuthClient>, ApiError> {
        self.refuse_own_host(client)?;
        if !client.tokens.protocol.is_empty() {
            require_client_scopes(&self.authorizer().snapshot())?;
        }
        // RSA keys are created only once a client needs them.
        if client.options.algorithm == IdTokenAlgorithm::Rs256 {
            self.publish_rsa_keys().await?;
        }
        self.mutate(context, |snapshot| {
            context.check(action, &ResourceRef::Root)?;
            Ok(Plan {
                value: client.view(snapshot),
                commit: client.to_commit(),
                action,
                target: format!("client/{}", client.record.id),
                detail: detail.to_owned(),
            })
        })
        .await
    }

    /// Adds the issuer's URL and the plaintext secret to a saved client. A public client gets no secret.
    fn credentials_response(
        &self,
        client: &Client,
        saved: WithRevision<OAuthClient>,
        secret: &Secret,
    ) -> WithRevision<OAuthClientCredentials> {
        let public_url = &self.settings().public_url;
        let issuer = match &client.realm {
            Some(realm) => realm.record.url(public_url),
            None => public_url.clone(),
        };
        let secret = (!saved.value.public).then(|| secret.reveal());
        WithRevision {
            value: OAuthClientCredentials::new(saved.value, issuer, secret),
            revision: saved.revision,
        }
    }

    /// Creates an OAuth client. The result includes its secret, unless it is public.
    ///
    /// # Errors
    /// Besides the usual errors of a policy change: 400 for an unsafe URI or an invalid setting.
    pub async fn create_client(
        &self,
        context: &OpContext,
        request: &OAuthClientCreate,
    ) -> Result<WithRevision<OAuthClientCredentials>, ApiError> {
        context.check("iam.client.create", &ResourceRef::Root)?;

        // Build the client and validate its settings.
        let mut client = Client::new(
            request.client_id.as_deref().unwrap_or(request.name.as_str()),
            request.public,
        )?;
        let name = client.record.name.clone();
        let secret = Secret::new(SecretKind::Client, name.as_str(), &random_bytes()?);
        if !request.public {
            client.record.secrets.push(secret.hash());
        }
        client.record.redirect_uris.clone_from(&request.redirect_uris);
        client.record.logout_uris.clone_from(&request.logout_uris);
        // By default, an application behind forward auth does not ask for the user's consent.
        client.options.first_party = request
            .settings
            .forward_auth_url
            .as_ref()
            .is_some_and(|url| !url.is_empty());
        // Bring the policy snapshot up to date, because the settings may name a group that was just created.
        self.catch_up().await?;
        let realm = request.protocol.realm.as_deref();
        if let Some(name) = realm {
            client.realm = Some(Arc::new(Realm::new(self.stored_realm(name).await?.read()?)?));
        }
        let available_scopes = self.available_scopes(realm).await?;
        client.add_assigned_scopes(&available_scopes);
        // An administrator has assigned those scopes, so they need no further permission.
        let settings_of_any_client = client.admin_only_settings();
        if let Some(name) = realm {
            client.join_realm(name);
        }
        client.apply(
            &self.authorizer().snapshot(),
            &request.settings,
            &request.protocol,
        )?;
        client.check_scopes_exist(&available_scopes)?;
        // The device flow is on by default. It makes a redirect URI optional only if it was requested
        // explicitly.
        if client.lacks_redirect_uri() && request.settings.device_flow != Some(true) {
            return Err(no_redirect_uri());
        }
        let settings = client.admin_only_settings();
        if settings != settings_of_any_client && settings != ClientTokensRecord::default() {
            require_administrator(context, &self.authorizer().snapshot())?;
        }

        // Check that the name is free. The CLI's built-in client has no record, but its name is taken too.
        let already_exists = || {
            let message = format!("client `{}` already exists", client.id());
            ApiError::new(ErrorKind::AlreadyExists, message)
        };
        if name.as_str() == CLI_CLIENT || self.find_client(name.as_str()).await?.is_some() {
            return Err(already_exists());
        }
        if self.store().list(CLIENTS).await?.len() >= MAX_CLIENTS {
            let message = format!("the limit of {MAX_CLIENTS} OAuth clients is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete some first"));
        }

        let mut settings = serde_json::json!(request.settings);
        if request.protocol != ClientProtocol::default() {
            settings["protocol"] = serde_json::json!(request.protocol);
        }
        let detail = format!(
            "{} to {} with {settings}",
            client.id(),
            request.redirect_uris.join(" ")
        );
        match self
            .save_client(context, "iam.client.create", &client, &detail)
            .await
        {
            Ok(saved) => Ok(self.credentials_response(&client, saved, &secret)),
            // A concurrent request may have created the same client.
            Err(error) if error.kind == ErrorKind::Conflict => {
                let exists = self.find_client(name.as_str()).await?.is_some();
                Err(if exists { already_exists() } else { error })
            }
            Err(other) => Err(other),
        }
    }

    /// Updates an OAuth client. Stricter access rules also apply to its existing tokens.
    ///
    /// # Errors
    /// Besides the usual errors of a policy change: 400 for an unsafe URI or an invalid setting.
    pub async fn update_client(
        &self,
        context: &OpContext,
        name: &str,
        update: &OAuthClientUpdate,
    ) -> Result<WithRevision<OAuthClient>, ApiError> {
        context.check("iam.client.update", &ResourceRef::Root)?;
        let mut client = self.existing_client(name).await?;
        let record = &mut client.record;
        if let Some(uris) = &update.redirect_uris {
            record.redirect_uris.clone_from(uris);
        }
        if let Some(uris) = &update.logout_uris {
            record.logout_uris.clone_from(uris);
        }
        if update.revoke_old_secret {
            keep_newest_secrets(record, 1);
        }
        self.catch_up().await?;
        let old_admin_only_settings = client.admin_only_settings();
        client.apply(&self.authorizer().snapshot(), &update.settings, &update.protocol)?;
        if update.settings.default_scopes.is_some() || update.protocol.optional_scopes.is_some() {
            let realm = client.tokens.protocol.realm.as_deref();
            client.check_scopes_exist(&self.available_scopes(realm).await?)?;
        }
        if client.admin_only_settings() != old_admin_only_settings {
            require_administrator(context, &self.authorizer().snapshot())?;
        }
        if client.lacks_redirect_uri() && !client.options.device_flow {
            return Err(no_redirect_uri());
        }
        let detail = format!("{name}: {}", serde_json::json!(update));
        self.save_client(context, "iam.client.update", &client, &detail)
            .await
    }

    /// Rotates a client's secret. With `keep_old`, the previous secret stays valid until the next rotation.
    ///
    /// # Errors
    /// Besides the usual errors of a policy change: 412 for a public client.
    pub async fn create_client_secret(
        &self,
        context: &OpContext,
        name: &str,
        request: &ClientSecretRequest,
    ) -> Result<WithRevision<OAuthClientCredentials>, ApiError> {
        context.check("iam.client.update", &ResourceRef::Root)?;
        let mut client = self.client_for_credentials(context, name).await?;
        let record = &mut client.record;
        if record.public {
            let message = format!("`{name}` is a public client, which has no secret");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message));
        }
        let secret = Secret::new(SecretKind::Client, record.name.as_str(), &random_bytes()?);
        let retained_count = if request.keep_old { MAX_SECRETS - 1 } else { 0 };
        keep_newest_secrets(record, retained_count);
        record.secrets.push(secret.hash());
        let detail = format!("a new secret; the old one is kept: {}", request.keep_old);
        let saved = self
            .save_client(context, "iam.client.update", &client, &detail)
            .await?;
        Ok(self.credentials_response(&client, saved, &secret))
    }

    /// Deletes an OAuth client. Its tokens become invalid immediately.
    pub async fn delete_client(&self, context: &OpContext, name: &str) -> Result<WithRevision<()>, ApiError> {
        context.check("iam.client.delete", &ResourceRef::Root)?;
        let existing = self.find_client(name).await?;
        let (stored, record) = existing.ok_or_else(|| no_such("client", name))?;
        self.mutate(context, |_| {
            context.check("iam.client.delete", &ResourceRef::Root)?;
            Ok(Plan {
                value: (),
                commit: Commit::default()
                    .guard(&stored.key, stored.mod_revision)
                    .delete(&stored.key)
                    .delete(client_options_key(record.id))
                    .delete(client_tokens_key(record.id)),
                action: "iam.client.delete",
                target: format!("client/{}", record.id),
                detail: name.to_owned(),
            })
        })
        .await
    }

    /// Authenticates a client. Only a public client may omit its credential.
    ///
    /// # Errors
    /// [`GrantError::Client`] if the client is unknown or the credential is wrong.
    pub async fn authenticate_client(
        &self,
        client_id: &str,
        proof: ClientProof<'_>,
    ) -> Result<Client, GrantError> {
        let client = self
            .find_protocol_client(client_id)
            .await?
            .ok_or(GrantError::Client)?;
        let record = &client.record;
        let is_authenticated = match proof {
            ClientProof::Nothing => record.public,
            ClientProof::Assertion(text) => {
                let realm_urls = self.realm_audiences(&client);
                self.accepts_assertion_for(client_id, &record.keys, text, realm_urls)
                    .await?
            }
            ClientProof::Secret(text) => {
                let hash = match Secret::parse(SecretKind::Client, text) {
                    Ok(secret) => secret.hash(),
                    // A secret in another format can only have been imported from another provider.
                    Err(_) => imported_secret(text),
                };
                let is_known = |stored_hash: &SecretHash| stored_hash.matches(&hash);
                !record.public && record.secrets.iter().any(is_known)
            }
        };
        if !is_authenticated {
            return Err(GrantError::Client);
        }
        Ok(client)
    }
}
