//! Other issuers: people sign in there, and workloads bring tokens from there (decision 0064).
//!
//! Who somebody is here is decided by a link from the issuer's `sub` alone, never by a name or a mail address that its tokens carry.

mod links;
mod people;
mod upstream;
mod workloads;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::wire::{NewProvider, ProviderClient, ProviderView, VM_PROVIDER};
use iam_client::{OpContext, ResourceRef};
use uuid::Uuid;

use super::changes::refuse_ordinary_token;
use super::paths::no_such;
use super::{Acting, Aegis, Revised, invalid};
use crate::store::records::VERSION;
use crate::store::trust_records::{LINKS, PROVIDERS, ProviderRecord, RegistrationRecord};
use crate::store::{Commit, StoreError, Stored};
pub use people::{Departure, Return};
pub(super) use upstream::Upstream;

/// Most providers.
const MAX_PROVIDERS: usize = 32;
/// What their clients' secrets are sealed for.
const SEALED_FOR: &str = "provider's secret";
/// The id that links to VMs stand under.
const VMS: Uuid = Uuid::nil();

impl Aegis {
    pub(super) async fn provider_records(&self) -> Result<Vec<ProviderRecord>, StoreError> {
        self.store()
            .list(PROVIDERS)
            .await?
            .iter()
            .map(Stored::read)
            .collect()
    }

    async fn provider(&self, name: &str) -> Result<ProviderRecord, ApiError> {
        let stored = self.store().get(&format!("{PROVIDERS}{name}")).await?;
        Ok(stored.ok_or_else(|| no_such("provider", name))?.read()?)
    }

    /// One for each provider, so that none can pass its answer off as another's (RFC 9700 section 4.4.2.2).
    fn redirect_uri(issuer: &str, provider: &ProviderRecord) -> String {
        format!("{issuer}/federation/{}/callback", provider.name)
    }

    fn provider_view(&self, provider: &ProviderRecord) -> ProviderView {
        ProviderView {
            name: provider.name.clone(),
            issuer: provider.issuer.clone(),
            redirect_uri: provider
                .client
                .as_ref()
                .map(|_| Self::redirect_uri(&self.settings().public_url, provider)),
            creates_users: provider
                .client
                .as_ref()
                .is_some_and(|client| client.creates_users),
        }
    }

    /// Reads again which providers the sign-in page offers.
    pub(crate) async fn tend_providers(&self) -> Result<(), StoreError> {
        self.inner.upstream.keep(&self.provider_records().await?);
        Ok(())
    }

    /// Those that the sign-in page offers.
    pub(crate) fn offered_providers(&self) -> Vec<Name> {
        self.inner.upstream.offered()
    }

    /// All providers.
    ///
    /// # Errors
    /// 403.
    pub async fn providers(&self, context: &OpContext) -> Result<Vec<ProviderView>, ApiError> {
        context.check("iam.provider.list", &ResourceRef::Root)?;
        Ok(self
            .provider_records()
            .await?
            .iter()
            .map(|one| self.provider_view(one))
            .collect())
    }

    /// One provider.
    ///
    /// # Errors
    /// 403, 404.
    pub async fn get_provider(&self, context: &OpContext, name: &str) -> Result<ProviderView, ApiError> {
        context.check("iam.provider.list", &ResourceRef::Root)?;
        Ok(self.provider_view(&self.provider(name).await?))
    }

    /// Adds a provider, or changes what Aegis is registered as there. Who the provider is cannot change: whoever could say that would
    /// be everybody who is linked to it.
    ///
    /// # Errors
    /// 403; 401 with an ordinary token; 400; 412 for another issuer or authority, and for an issuer that does not answer as one.
    pub async fn set_provider(
        &self,
        context: &OpContext,
        name: &str,
        new: NewProvider,
    ) -> Result<Revised<ProviderView>, ApiError> {
        const ACTION: &str = "iam.provider.set";
        context.check(ACTION, &ResourceRef::Root)?;
        refuse_ordinary_token(context)?;
        let name: Name = name
            .parse()
            .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
        if !new.issuer.starts_with("https://") || new.issuer.contains(['?', '#', '@']) {
            return Err(invalid(
                "an issuer must be an https:// URL without a query, fragment or user name",
            ));
        }
        let mut others = self.provider_records().await?;
        others.retain(|other| other.name != name);
        let is_own = name.as_str() == VM_PROVIDER || self.accepted_issuers().contains(&new.issuer);
        if is_own || others.iter().any(|other| other.issuer == new.issuer) {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                "this provider name or issuer is already in use",
            ));
        }
        if others.len() >= MAX_PROVIDERS {
            return Err(invalid(format!(
                "the limit of {MAX_PROVIDERS} identity providers is reached"
            )));
        }
        let key = format!("{PROVIDERS}{name}");
        let stored = self.store().get(&key).await?;
        let id = match stored.as_ref().map(Stored::read::<ProviderRecord>).transpose()? {
            None => Uuid::now_v7(),
            Some(before) if before.issuer == new.issuer && before.ca == new.ca => before.id,
            Some(_) => {
                let message = format!("`{name}` already exists with a different issuer or CA");
                return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                    .hint("delete it first, which also deletes its links"));
            }
        };
        let client = new
            .client
            .map(|client| self.registration(context, client))
            .transpose()?;
        let record = ProviderRecord {
            v: VERSION,
            id,
            name,
            issuer: new.issuer,
            ca: new.ca,
            client,
        };
        upstream::discover(&record)
            .await
            .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.message))?;
        let commit = Commit::default()
            .guard(&key, stored.map_or(0, |stored| stored.mod_revision))
            .put(&key, &record);
        let target = format!("provider/{}", record.name);
        let revision = self
            .commit(commit.audit(&Acting::of(context), ACTION, &target, &record.issuer))
            .await?;
        self.tend_providers().await?;
        Ok(Revised {
            value: self.provider_view(&record),
            revision,
        })
    }

    fn registration(
        &self,
        context: &OpContext,
        client: ProviderClient,
    ) -> Result<RegistrationRecord, ApiError> {
        if client.creates_users {
            context.check("iam.user.create", &ResourceRef::Root)?;
        }
        let secret = self.inner.sealer.seal(SEALED_FOR, client.secret.as_bytes());
        Ok(RegistrationRecord {
            id: client.id,
            secret: secret.map_err(|error| ApiError::internal("encrypting the secret", error))?,
            creates_users: client.creates_users,
        })
    }

    /// Forgets a provider with its links. Who has signed in through it stays so.
    ///
    /// # Errors
    /// 403, 404.
    pub async fn delete_provider(&self, context: &OpContext, name: &str) -> Result<Revised<()>, ApiError> {
        const ACTION: &str = "iam.provider.delete";
        context.check(ACTION, &ResourceRef::Root)?;
        let provider = self.provider(name).await?;
        let mut commit = Commit::default().delete(format!("{PROVIDERS}{name}"));
        commit.delete_prefixes.push(format!("{LINKS}{}/", provider.id));
        let commit = commit.audit(
            &Acting::of(context),
            ACTION,
            &format!("provider/{name}"),
            &provider.issuer,
        );
        let revision = self.commit(commit).await?;
        self.tend_providers().await?;
        Ok(Revised { value: (), revision })
    }
}
