//! Stores, lists and deletes external identity providers.
//!
//! A link ties an identity at a provider to a local user or service account. Users can sign in through a
//! provider only if Aegis is registered there as an OAuth client; otherwise it serves only workloads.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::wire::{
    IdentityProvider, IdentityProviderSpec, ProviderClient, ProviderSettings, ProviderView, VM_PROVIDER,
};
use iam_client::{OpContext, ResourceRef};
use uuid::Uuid;

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::{invalid, no_such};
use crate::mutate::WithRevision;
use crate::policy::checks::refuse_ordinary_token;
use crate::seal::Sealed;
use crate::state::provider_cache::discover;
use crate::store::records::VERSION;
use crate::store::trust_records::{ClaimRules, LINKS, PROVIDERS, ProviderRecord, RegistrationRecord};
use crate::store::{ABSENT_REVISION, Commit, StoreError, StoredEntry};
use crate::users::default_groups::authorize_default_groups;

const SET_PROVIDER_ACTION: &str = "iam.provider.set";
const MAX_PROVIDERS: usize = 32;
/// The purpose under which a provider's client secret is encrypted.
pub(super) const CLIENT_SECRET_PURPOSE: &str = "provider's secret";
/// The pseudo provider ID under which links to VMs are stored.
pub(super) const VM_PROVIDER_ID: Uuid = Uuid::nil();

impl Aegis {
    pub(crate) async fn provider_records(&self) -> Result<Vec<ProviderRecord>, StoreError> {
        self.store()
            .list(PROVIDERS)
            .await?
            .iter()
            .map(StoredEntry::read)
            .collect()
    }

    pub(super) async fn provider(&self, name: &str) -> Result<ProviderRecord, ApiError> {
        let stored = self.store().get(&format!("{PROVIDERS}{name}")).await?;
        let stored = stored.ok_or_else(|| no_such("provider", name))?;
        Ok(stored.read()?)
    }

    /// Returns the provider's callback URL. Each provider has its own, to prevent mix-up attacks (RFC 9700
    /// section 4.4.2.2).
    pub(super) fn redirect_uri(issuer: &str, provider: &ProviderRecord) -> String {
        format!("{issuer}/federation/{}/callback", provider.name)
    }

    fn provider_view(&self, provider: &ProviderRecord) -> IdentityProvider {
        let offers_sign_in = provider.client.is_some();
        let redirect_uri = offers_sign_in.then(|| Self::redirect_uri(&self.settings().public_url, provider));
        let view = ProviderView {
            name: provider.name.clone(),
            issuer: provider.issuer.clone(),
            redirect_uri,
            creates_users: provider.creates_users(),
        };
        IdentityProvider::new(view, provider.settings(&self.authorizer().snapshot()))
    }

    /// Reloads the list of providers that the sign-in page offers, and drops the cached metadata of deleted
    /// providers.
    pub async fn refresh_providers(&self) -> Result<(), StoreError> {
        self.inner
            .provider_cache
            .set_providers(&self.provider_records().await?);
        Ok(())
    }

    /// Returns the names of the providers that the sign-in page offers.
    pub fn offered_providers(&self) -> Vec<Name> {
        self.inner.provider_cache.sign_in_providers()
    }

    /// Lists the identity providers. Requires `iam.provider.list`.
    pub async fn providers(&self, context: &OpContext) -> Result<Vec<IdentityProvider>, ApiError> {
        context.check("iam.provider.list", &ResourceRef::Root)?;
        Ok(self
            .provider_records()
            .await?
            .iter()
            .map(|provider| self.provider_view(provider))
            .collect())
    }

    /// Returns the identity provider called `name`. Requires `iam.provider.list`.
    pub async fn get_provider(&self, context: &OpContext, name: &str) -> Result<IdentityProvider, ApiError> {
        context.check("iam.provider.list", &ResourceRef::Root)?;
        Ok(self.provider_view(&self.provider(name).await?))
    }

    /// Adds a provider, or updates Aegis's client registration with it. The issuer and CA of an existing
    /// provider are immutable, because changing them would let the caller impersonate every linked principal.
    ///
    /// # Errors
    /// - 400 for invalid settings
    /// - 401 if the caller uses an ordinary access token
    /// - 403 if the caller lacks permission
    /// - 412 if the issuer or CA differs from the stored one, or if OpenID Connect discovery fails
    pub async fn set_provider(
        &self,
        context: &OpContext,
        name: &str,
        spec: IdentityProviderSpec,
    ) -> Result<WithRevision<IdentityProvider>, ApiError> {
        context.check(SET_PROVIDER_ACTION, &ResourceRef::Root)?;
        refuse_ordinary_token(context)?;
        let name: Name = name
            .parse()
            .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
        if !spec.issuer.starts_with("https://") || spec.issuer.contains(['?', '#', '@']) {
            return Err(invalid(
                "an issuer must be an https:// URL without a query, fragment or user name",
            ));
        }

        self.check_conflicts_and_limit(&name, &spec).await?;

        let key = format!("{PROVIDERS}{name}");
        let stored = self.store().get(&key).await?;
        let existing: Option<ProviderRecord> = stored.as_ref().map(StoredEntry::read).transpose()?;
        if let Some(existing) = &existing
            && (existing.issuer != spec.issuer || existing.ca != spec.ca)
        {
            let message = format!("`{name}` already exists with a different issuer or CA");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("delete it first, which also deletes its links"));
        }

        // Build the record. An existing provider keeps its ID and every setting that `spec` does not give.
        let client = spec
            .client
            .map(|client| self.registration_record(context, client))
            .transpose()?;
        let mut record = ProviderRecord {
            v: VERSION,
            id: Uuid::now_v7(),
            name,
            issuer: spec.issuer,
            ca: spec.ca,
            client,
            trust_mfa: true,
            rules: ClaimRules::default(),
        };
        if let Some(existing) = existing {
            record.id = existing.id;
            record.trust_mfa = existing.trust_mfa;
            record.rules = existing.rules;
        }
        record.apply(context, &self.authorizer().snapshot(), &spec.settings)?;

        // Store the provider only if its discovery document and keys can be fetched.
        discover(&record)
            .await
            .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.message))?;
        let expected_revision = stored.map_or(ABSENT_REVISION, |stored| stored.mod_revision);
        self.save_provider(context, &record, expected_revision, &spec.settings)
            .await
    }

    /// Fails if the name or the issuer is reserved, another provider has the issuer, or the limit is reached.
    async fn check_conflicts_and_limit(
        &self,
        name: &Name,
        spec: &IdentityProviderSpec,
    ) -> Result<(), ApiError> {
        let mut others = self.provider_records().await?;
        others.retain(|other| other.name != *name);
        let is_reserved = name.as_str() == VM_PROVIDER || self.accepted_issuers().contains(&spec.issuer);
        if is_reserved || others.iter().any(|other| other.issuer == spec.issuer) {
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
        Ok(())
    }

    /// Updates a provider's settings.
    ///
    /// # Errors
    /// - 400 for invalid settings, 404 for an unknown provider
    /// - 401 if the caller uses an ordinary access token
    /// - 403 if the caller lacks permission, or maps to a group whose permissions the caller does not hold
    pub async fn update_provider(
        &self,
        context: &OpContext,
        name: &str,
        settings: &ProviderSettings,
    ) -> Result<WithRevision<IdentityProvider>, ApiError> {
        context.check(SET_PROVIDER_ACTION, &ResourceRef::Root)?;
        refuse_ordinary_token(context)?;
        let stored = self.store().get(&format!("{PROVIDERS}{name}")).await?;
        let stored = stored.ok_or_else(|| no_such("provider", name))?;
        let mut record: ProviderRecord = stored.read()?;
        record.apply(context, &self.authorizer().snapshot(), settings)?;
        self.save_provider(context, &record, stored.mod_revision, settings)
            .await
    }

    /// Writes the record unless it has changed since `expected_revision`, which is `ABSENT_REVISION` for a
    /// new provider. `changed_settings` is used only for the audit log.
    async fn save_provider(
        &self,
        context: &OpContext,
        record: &ProviderRecord,
        expected_revision: i64,
        changed_settings: &ProviderSettings,
    ) -> Result<WithRevision<IdentityProvider>, ApiError> {
        let key = format!("{PROVIDERS}{}", record.name);
        let commit = Commit::default().guard(&key, expected_revision).put(&key, record);
        let target = format!("provider/{}", record.name);
        let detail = format!("{} with {}", record.issuer, serde_json::json!(changed_settings));
        let audited = commit.audit(
            &AuditActor::from_context(context),
            SET_PROVIDER_ACTION,
            &target,
            &detail,
        );
        let revision = self.commit(audited).await?;
        self.refresh_providers().await?;
        Ok(WithRevision {
            value: self.provider_view(record),
            revision,
        })
    }

    /// Builds the stored form of Aegis's client registration, with the secret encrypted. A registration that
    /// lets the provider create users requires the caller to be allowed to create them too.
    fn registration_record(
        &self,
        context: &OpContext,
        client: ProviderClient,
    ) -> Result<RegistrationRecord, ApiError> {
        if client.creates_users {
            context.check("iam.user.create", &ResourceRef::Root)?;
            authorize_default_groups(context, &self.authorizer().snapshot())?;
        }
        let secret = Sealed::new(
            &self.inner.sealer,
            CLIENT_SECRET_PURPOSE,
            client.secret.as_bytes(),
        );
        Ok(RegistrationRecord {
            id: client.id,
            secret: secret.map_err(|error| ApiError::internal("encrypting the secret", error))?,
            creates_users: client.creates_users,
        })
    }

    /// Deletes a provider and its links. Existing sessions of users who signed in through it stay valid.
    pub async fn delete_provider(
        &self,
        context: &OpContext,
        name: &str,
    ) -> Result<WithRevision<()>, ApiError> {
        const ACTION: &str = "iam.provider.delete";
        context.check(ACTION, &ResourceRef::Root)?;
        let provider = self.provider(name).await?;
        let mut commit = Commit::default().delete(format!("{PROVIDERS}{name}"));
        commit.delete_prefixes.push(format!("{LINKS}{}/", provider.id));
        let commit = commit.audit(
            &AuditActor::from_context(context),
            ACTION,
            &format!("provider/{name}"),
            &provider.issuer,
        );
        let revision = self.commit(commit).await?;
        self.refresh_providers().await?;
        Ok(WithRevision { value: (), revision })
    }
}
