//! The programs that sign people in here: who they are, and how they prove it.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_authn::{Secret, SecretKind, redirect};
use iam_authz::ResourceRef;
use iam_client::wire::{ClientSecret, ClientView, NewClient, NewClientSecret};
use iam_client::{CLI_CLIENT, OpContext};
use uuid::Uuid;

use super::GrantError;
use crate::app::mutate::Plan;
use crate::app::paths::no_such;
use crate::app::{Aegis, Revised, invalid, now_ms, random};
use crate::store::openid_records::{CLIENTS, ClientRecord, client_key};
use crate::store::records::VERSION;
use crate::store::{Commit, StoreError, Stored};

/// Most addresses of one kind that a program has.
const MAX_URIS: usize = 20;
/// Most programs.
const MAX_CLIENTS: usize = 1000;
/// A secret and the one before it.
const MAX_SECRETS: usize = 2;

/// A program that exists.
#[derive(Clone, Debug)]
pub struct Client {
    pub(super) record: ClientRecord,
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

fn view(record: ClientRecord) -> ClientView {
    ClientView {
        name: record.name,
        public: record.public,
        redirect_uris: record.redirect_uris,
        logout_uris: record.logout_uris,
        created_ms: record.created_ms,
    }
}

fn check_uris(uris: &[String], what: &str) -> Result<(), ApiError> {
    if uris.len() > MAX_URIS {
        return Err(invalid(format!(
            "an OAuth client has at most {MAX_URIS} {what} URIs"
        )));
    }
    uris.iter()
        .try_for_each(|uri| redirect::check(uri))
        .map_err(|error| invalid(error.to_string()))
}

impl Aegis {
    pub(in crate::app) async fn find_client(
        &self,
        name: &str,
    ) -> Result<Option<(Stored, ClientRecord)>, StoreError> {
        // Only a name is a part of a key.
        if name.parse::<Name>().is_err() {
            return Ok(None);
        }
        let Some(stored) = self.store().get(&client_key(name)).await? else {
            return Ok(None);
        };
        let record = stored.read()?;
        Ok(Some((stored, record)))
    }

    /// The programs.
    ///
    /// # Errors
    /// 403.
    pub async fn clients(&self, context: &OpContext) -> Result<Vec<ClientView>, ApiError> {
        context.check("iam.client.list", &ResourceRef::Root)?;
        let stored = self.store().list(CLIENTS).await?;
        let records: Result<Vec<ClientRecord>, _> = stored.iter().map(Stored::read).collect();
        Ok(records?.into_iter().map(view).collect())
    }

    /// One program.
    ///
    /// # Errors
    /// 403, 404.
    pub async fn client(&self, context: &OpContext, name: &str) -> Result<ClientView, ApiError> {
        context.check("iam.client.get", &ResourceRef::Root)?;
        let found = self.find_client(name).await?;
        found
            .map(|(_, record)| view(record))
            .ok_or_else(|| no_such("client", name))
    }

    /// Adds a program; the answer has its secret, which is shown this once, unless it is public.
    ///
    /// # Errors
    /// As every change; 400 for an address that no browser should be sent to.
    pub async fn create_client(
        &self,
        context: &OpContext,
        new: &NewClient,
    ) -> Result<Revised<NewClientSecret>, ApiError> {
        context.check("iam.client.create", &ResourceRef::Root)?;
        if new.redirect_uris.is_empty() {
            return Err(invalid("an OAuth client requires at least one redirect URI"));
        }
        check_uris(&new.redirect_uris, "redirect")?;
        check_uris(&new.logout_uris, "logout")?;
        let taken = || {
            let message = format!("client `{}` already exists", new.name);
            ApiError::new(ErrorKind::AlreadyExists, message)
        };
        if new.name.as_str() == CLI_CLIENT || self.find_client(new.name.as_str()).await?.is_some() {
            return Err(taken());
        }
        if self.store().list(CLIENTS).await?.len() >= MAX_CLIENTS {
            let message = format!("the limit of {MAX_CLIENTS} OAuth clients is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete some first"));
        }
        let secret = Secret::new(SecretKind::Client, new.name.as_str(), &random()?);
        let record = ClientRecord {
            v: VERSION,
            id: Uuid::now_v7(),
            name: new.name.clone(),
            public: new.public,
            redirect_uris: new.redirect_uris.clone(),
            logout_uris: new.logout_uris.clone(),
            secrets: if new.public {
                Vec::new()
            } else {
                vec![secret.hash()]
            },
            keys: Vec::new(),
            created_ms: now_ms(),
        };
        let key = client_key(new.name.as_str());
        let made = self
            .mutate(context, |_| {
                context.check("iam.client.create", &ResourceRef::Root)?;
                Ok(Plan {
                    value: NewClientSecret {
                        client: view(record.clone()),
                        issuer: self.settings().public_url.clone(),
                        client_secret: (!new.public).then(|| secret.reveal()),
                    },
                    commit: Commit::default().guard(&key, 0).put(&key, &record),
                    action: "iam.client.create",
                    target: format!("client/{}", record.id),
                    detail: format!("{} to {}", new.name, new.redirect_uris.join(" ")),
                })
            })
            .await;
        match made {
            // Somebody made it at the same moment.
            Err(error) if error.kind == ErrorKind::Conflict => {
                let is_there = self.find_client(new.name.as_str()).await?.is_some();
                Err(if is_there { taken() } else { error })
            }
            other => other,
        }
    }

    /// Gives a program a new secret. The one before it goes on only when asked to, until the next one.
    ///
    /// # Errors
    /// As every change; 412 for a public program.
    pub async fn create_client_secret(
        &self,
        context: &OpContext,
        name: &str,
        request: &ClientSecret,
    ) -> Result<Revised<NewClientSecret>, ApiError> {
        context.check("iam.client.update", &ResourceRef::Root)?;
        let found = self.find_client(name).await?;
        let (stored, mut record) = found.ok_or_else(|| no_such("client", name))?;
        if record.public {
            let message = format!("`{name}` is a public client, which has no secret");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message));
        }
        let secret = Secret::new(SecretKind::Client, name, &random()?);
        let kept = if request.keep_old { MAX_SECRETS - 1 } else { 0 };
        record.secrets.drain(..record.secrets.len().saturating_sub(kept));
        record.secrets.push(secret.hash());
        self.mutate(context, |_| {
            context.check("iam.client.update", &ResourceRef::Root)?;
            Ok(Plan {
                value: NewClientSecret {
                    client: view(record.clone()),
                    issuer: self.settings().public_url.clone(),
                    client_secret: Some(secret.reveal()),
                },
                commit: Commit::default()
                    .guard(&stored.key, stored.mod_revision)
                    .put(&stored.key, &record),
                action: "iam.client.update",
                target: format!("client/{}", record.id),
                detail: format!("a new secret; the old one is kept: {}", request.keep_old),
            })
        })
        .await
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
                    .delete(&stored.key),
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
        let (_, record) = self.find_client(name).await?.ok_or(GrantError::Client)?;
        let proven = match proof {
            ClientProof::Nothing => record.public,
            ClientProof::Assertion(text) => self.accepts_assertion(name, &record.keys, text).await?,
            ClientProof::Secret(text) => Secret::parse(SecretKind::Client, text).is_ok_and(|secret| {
                let hash = secret.hash();
                !record.public && record.secrets.iter().any(|one| one.matches(&hash))
            }),
        };
        proven.then_some(Client { record }).ok_or(GrantError::Client)
    }
}
