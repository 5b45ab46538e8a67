//! The programs that sign people in here: who they are, and how they prove it.

use std::collections::HashMap;

use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::names::client_label;
use iam_authn::{Secret, SecretHash, SecretKind};
use iam_authz::ResourceRef;
use iam_client::wire::{
    ClientSecret, IdTokenAlgorithm, OAuthClient, OAuthClientCreate, OAuthClientCredentials, OAuthClientUpdate,
};
use iam_client::{CLI_CLIENT, OpContext};
use uuid::Uuid;

use super::GrantError;
use crate::app::mutate::Plan;
use crate::app::paths::no_such;
use crate::app::sign_in_settings::require_administrator;
use crate::app::{Aegis, Revised, invalid, now_ms, random};
use crate::store::openid_records::{
    CLIENT_OPTIONS, CLIENTS, ClientOptionsRecord, ClientRecord, ClientTokensRecord, client_key,
    client_options_key, client_tokens_key,
};
use crate::store::records::VERSION;
use crate::store::{Commit, StoreError, Stored};

/// Most programs.
pub(in crate::app) const MAX_CLIENTS: usize = 1000;
/// A secret and the one before it.
const MAX_SECRETS: usize = 2;

/// A program that exists.
#[derive(Clone, Debug)]
pub struct Client {
    pub(in crate::app) record: ClientRecord,
    pub(in crate::app) options: ClientOptionsRecord,
    pub(in crate::app) tokens: ClientTokensRecord,
    /// When the record was last written; 0 for a new client.
    revision: i64,
}

/// The hash of a secret that another provider has issued.
pub(in crate::app) fn imported_secret(text: &str) -> SecretHash {
    SecretHash::of(&format!("imported:{text}"))
}

impl Client {
    /// A client with the default settings and no secret.
    pub(in crate::app) fn new(client_id: &str, public: bool) -> Result<Self, ApiError> {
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
            revision: 0,
        })
    }

    /// `find` looks up a key below [`CLIENT_OPTIONS`].
    fn read<'a>(
        record: ClientRecord,
        revision: i64,
        find: impl Fn(String) -> Option<&'a Stored>,
    ) -> Result<Self, StoreError> {
        let options = find(client_options_key(record.id)).map(Stored::read);
        let tokens = find(client_tokens_key(record.id)).map(Stored::read);
        Ok(Self {
            record,
            options: options.transpose()?.unwrap_or_default(),
            tokens: tokens.transpose()?.unwrap_or_default(),
            revision,
        })
    }

    /// Whoever chooses these can be anybody in any application.
    fn token_contents(&self) -> ClientTokensRecord {
        ClientTokensRecord {
            v: 0,
            client_id: None,
            realm: None,
            forward_auth_url: None,
            ..self.tokens.clone()
        }
    }

    /// Its `client_id`.
    pub(in crate::app) fn id(&self) -> &str {
        self.tokens
            .client_id
            .as_deref()
            .unwrap_or(self.record.name.as_str())
    }

    /// Whether nothing but the device flow could use it. An imported client may only verify tokens.
    fn lacks_redirect_uri(&self) -> bool {
        let tokens = &self.tokens;
        self.record.redirect_uris.is_empty()
            && !tokens.client_credentials
            && tokens.forward_auth_url.is_none()
            && tokens.realm.is_none()
    }

    /// Writes its records, unless the client was changed since it was read.
    fn save(&self) -> Commit {
        let key = client_key(self.record.name.as_str());
        let commit = Commit::default()
            .guard(&key, self.revision)
            .put(&key, &self.record);
        let mut tokens = ClientTokensRecord {
            v: 0,
            ..self.tokens.clone()
        };
        let is_used = tokens != ClientTokensRecord::default();
        tokens.v = VERSION;
        commit
            .put(client_options_key(self.record.id), &self.options)
            .replace(
                client_tokens_key(self.record.id),
                None,
                is_used.then_some(&tokens),
            )
    }
}

/// What a program shows to prove that it is one.
#[derive(Clone, Copy)]
pub enum ClientProof<'a> {
    /// Nothing: it has no secret.
    Nothing,
    /// Its secret.
    Secret(&'a str),
    /// An assertion that it signed.
    Assertion(&'a str),
}

impl std::fmt::Debug for ClientProof<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientProof(..)")
    }
}

fn no_redirect_uri() -> ApiError {
    invalid("an OAuth client requires at least one redirect URI")
        .hint("or set `device_flow` (--device-flow), `client_credentials` or `forward_auth_url`")
}

impl Aegis {
    pub(in crate::app) async fn find_client(
        &self,
        name: &str,
    ) -> Result<Option<(Stored, ClientRecord)>, StoreError> {
        // Only a name is a part of a key.
        let Some(name) = client_label(name) else {
            return Ok(None);
        };
        let Some(stored) = self.store().get(&client_key(name.as_str())).await? else {
            return Ok(None);
        };
        let record = stored.read()?;
        Ok(Some((stored, record)))
    }

    /// A client with its options.
    pub(super) async fn load_client(&self, name: &str) -> Result<Option<Client>, StoreError> {
        let Some((stored, record)) = self.find_client(name).await? else {
            return Ok(None);
        };
        let others = self.store().list(&client_options_key(record.id)).await?;
        let client = Client::read(record, stored.mod_revision, |key| {
            others.iter().find(|one| one.key == key)
        })?;
        Ok((client.id() == name || client.record.name.as_str() == name).then_some(client))
    }

    async fn existing_client(&self, name: &str) -> Result<Client, ApiError> {
        self.load_client(name)
            .await?
            .ok_or_else(|| no_such("client", name))
    }

    /// A client that is to get a secret or keys. With client credentials, these are enough to get its roles.
    pub(in crate::app) async fn client_for_credentials(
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

    pub(in crate::app) async fn all_clients(&self) -> Result<Vec<Client>, StoreError> {
        let records = self.store().list(CLIENTS).await?;
        let options = self.store().list(CLIENT_OPTIONS).await?;
        let options: HashMap<&str, &Stored> = options.iter().map(|one| (one.key.as_str(), one)).collect();
        let read = |stored: &Stored| {
            Client::read(stored.read()?, stored.mod_revision, |key| {
                options.get(key.as_str()).copied()
            })
        };
        records.iter().map(read).collect()
    }

    /// The OAuth clients.
    ///
    /// # Errors
    /// 403.
    pub async fn clients(&self, context: &OpContext) -> Result<Vec<OAuthClient>, ApiError> {
        context.check("iam.client.list", &ResourceRef::Root)?;
        let clients = self.all_clients().await?;
        let snapshot = self.authorizer().snapshot();
        Ok(clients.iter().map(|client| client.view(&snapshot)).collect())
    }

    /// One OAuth client.
    ///
    /// # Errors
    /// 403, 404.
    pub async fn client(&self, context: &OpContext, name: &str) -> Result<OAuthClient, ApiError> {
        context.check("iam.client.get", &ResourceRef::Root)?;
        let client = self.existing_client(name).await?;
        Ok(client.view(&self.authorizer().snapshot()))
    }

    pub(in crate::app) async fn save_client(
        &self,
        context: &OpContext,
        action: &'static str,
        client: &Client,
        detail: &str,
    ) -> Result<Revised<OAuthClient>, ApiError> {
        self.refuse_own_host(client)?;
        if client.options.algorithm == IdTokenAlgorithm::Rs256 {
            self.publish_rsa_keys().await?;
        }
        self.mutate(context, |snapshot| {
            context.check(action, &ResourceRef::Root)?;
            Ok(Plan {
                value: client.view(snapshot),
                commit: client.save(),
                action,
                target: format!("client/{}", client.record.id),
                detail: detail.to_owned(),
            })
        })
        .await
    }

    fn with_secret(&self, saved: Revised<OAuthClient>, secret: &Secret) -> Revised<OAuthClientCredentials> {
        let secret = (!saved.value.public).then(|| secret.reveal());
        Revised {
            value: OAuthClientCredentials::new(saved.value, self.settings().public_url.clone(), secret),
            revision: saved.revision,
        }
    }

    /// Creates an OAuth client. The result has its secret, unless it is public.
    ///
    /// # Errors
    /// As every change; 400 for an unsafe URI or an invalid setting.
    pub async fn create_client(
        &self,
        context: &OpContext,
        new: &OAuthClientCreate,
    ) -> Result<Revised<OAuthClientCredentials>, ApiError> {
        context.check("iam.client.create", &ResourceRef::Root)?;
        let mut client = Client::new(new.client_id.as_deref().unwrap_or(new.name.as_str()), new.public)?;
        let name = client.record.name.clone();
        let secret = Secret::new(SecretKind::Client, name.as_str(), &random()?);
        client.record.secrets.extend((!new.public).then(|| secret.hash()));
        client.record.redirect_uris.clone_from(&new.redirect_uris);
        client.record.logout_uris.clone_from(&new.logout_uris);
        client.options.first_party = new
            .settings
            .forward_auth_url
            .as_ref()
            .is_some_and(|url| !url.is_empty());
        self.catch_up().await?;
        client.apply(&self.authorizer().snapshot(), &new.settings)?;
        if client.lacks_redirect_uri() && new.settings.device_flow != Some(true) {
            return Err(no_redirect_uri());
        }
        if client.token_contents() != ClientTokensRecord::default() {
            require_administrator(context, &self.authorizer().snapshot())?;
        }
        let taken = || {
            let message = format!("client `{}` already exists", client.id());
            ApiError::new(ErrorKind::AlreadyExists, message)
        };
        if name.as_str() == CLI_CLIENT || self.find_client(name.as_str()).await?.is_some() {
            return Err(taken());
        }
        if self.store().list(CLIENTS).await?.len() >= MAX_CLIENTS {
            let message = format!("the limit of {MAX_CLIENTS} OAuth clients is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete some first"));
        }
        let settings = serde_json::json!(new.settings);
        let detail = format!(
            "{} to {} with {settings}",
            client.id(),
            new.redirect_uris.join(" ")
        );
        match self
            .save_client(context, "iam.client.create", &client, &detail)
            .await
        {
            Ok(saved) => Ok(self.with_secret(saved, &secret)),
            // Somebody made it at the same moment.
            Err(error) if error.kind == ErrorKind::Conflict => {
                let is_there = self.find_client(name.as_str()).await?.is_some();
                Err(if is_there { taken() } else { error })
            }
            Err(other) => Err(other),
        }
    }

    /// Changes an OAuth client. Tighter access rules apply to its existing tokens too.
    ///
    /// # Errors
    /// As every change; 400 for an unsafe URI or an invalid setting.
    pub async fn update_client(
        &self,
        context: &OpContext,
        name: &str,
        update: &OAuthClientUpdate,
    ) -> Result<Revised<OAuthClient>, ApiError> {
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
            record.secrets.drain(..record.secrets.len().saturating_sub(1));
        }
        self.catch_up().await?;
        let before = client.token_contents();
        client.apply(&self.authorizer().snapshot(), &update.settings)?;
        if client.token_contents() != before {
            require_administrator(context, &self.authorizer().snapshot())?;
        }
        if client.lacks_redirect_uri() && !client.options.device_flow {
            return Err(no_redirect_uri());
        }
        let detail = format!("{name}: {}", serde_json::json!(update));
        self.save_client(context, "iam.client.update", &client, &detail)
            .await
    }

    /// Rotates a client's secret. The previous one stays valid only if asked, until the next rotation.
    ///
    /// # Errors
    /// As every change; 412 for a public client.
    pub async fn create_client_secret(
        &self,
        context: &OpContext,
        name: &str,
        request: &ClientSecret,
    ) -> Result<Revised<OAuthClientCredentials>, ApiError> {
        context.check("iam.client.update", &ResourceRef::Root)?;
        let mut client = self.client_for_credentials(context, name).await?;
        let record = &mut client.record;
        if record.public {
            let message = format!("`{name}` is a public client, which has no secret");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message));
        }
        let secret = Secret::new(SecretKind::Client, record.name.as_str(), &random()?);
        let kept = if request.keep_old { MAX_SECRETS - 1 } else { 0 };
        record.secrets.drain(..record.secrets.len().saturating_sub(kept));
        record.secrets.push(secret.hash());
        let detail = format!("a new secret; the old one is kept: {}", request.keep_old);
        let saved = self
            .save_client(context, "iam.client.update", &client, &detail)
            .await?;
        Ok(self.with_secret(saved, &secret))
    }

    /// Removes a program. Its tokens are void at once.
    ///
    /// # Errors
    /// As every change.
    pub async fn delete_client(&self, context: &OpContext, name: &str) -> Result<Revised<()>, ApiError> {
        context.check("iam.client.delete", &ResourceRef::Root)?;
        let found = self.find_client(name).await?;
        let (stored, record) = found.ok_or_else(|| no_such("client", name))?;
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

    /// The program that this is, if it proves it: by a secret when it has one, and by nothing only when it has none.
    ///
    /// # Errors
    /// [`GrantError::Client`].
    pub async fn authenticate_client(
        &self,
        name: &str,
        proof: ClientProof<'_>,
    ) -> Result<Client, GrantError> {
        let client = self
            .load_client(name)
            .await?
            .filter(|client| client.id() == name)
            .ok_or(GrantError::Client)?;
        let record = &client.record;
        let proven = match proof {
            ClientProof::Nothing => record.public,
            ClientProof::Assertion(text) => self.accepts_assertion(name, &record.keys, text).await?,
            ClientProof::Secret(text) => {
                let hash = Secret::parse(SecretKind::Client, text)
                    .map_or_else(|_| imported_secret(text), |secret| secret.hash());
                !record.public && record.secrets.iter().any(|one| one.matches(&hash))
            }
        };
        proven.then_some(client).ok_or(GrantError::Client)
    }
}
