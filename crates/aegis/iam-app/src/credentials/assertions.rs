//! Public keys of OAuth clients and service accounts, and verification of the JWT assertions that they sign
//! with the private keys.

use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::SecretHash;
use iam_authn::assertion::{ClientKey, verify};
use iam_authz::{ResourceRef, Subject};
use iam_client::OpContext;
use iam_client::wire::PublicKeys;

use super::service_accounts::find_account_id;
use crate::aegis::Aegis;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::refuse_acting_as;
use crate::store::records::{AccountKeysRecord, AssertionRecord, VERSION, account_keys_key, assertion_key};
use crate::store::{Commit, StoreError};

/// Maximum number of keys per client or account: the current key, the next one, and a few spare.
const MAX_KEYS: usize = 5;

fn validate_public_keys(keys: &PublicKeys) -> Result<Vec<String>, ApiError> {
    if keys.keys.len() > MAX_KEYS {
        return Err(invalid(format!("at most {MAX_KEYS} public keys are allowed")));
    }
    for key in &keys.keys {
        ClientKey::from_pem(key).map_err(|error| invalid(error.to_string()))?;
    }
    Ok(keys.keys.clone())
}

impl Aegis {
    /// Gets the public keys of an OAuth client.
    pub async fn client_public_keys(&self, context: &OpContext, name: &str) -> Result<PublicKeys, ApiError> {
        context.check("iam.client.get", &ResourceRef::Root)?;
        let (_, record) = self
            .find_client(name)
            .await?
            .ok_or_else(|| no_such("client", name))?;
        Ok(PublicKeys { keys: record.keys })
    }

    /// Gets the public keys of a service account.
    pub async fn account_public_keys(
        &self,
        context: &OpContext,
        project: &str,
        account: &str,
    ) -> Result<PublicKeys, ApiError> {
        self.authorize_project(context, "iam.serviceaccount.get", project)?;
        let id = find_account_id(&self.authorizer().snapshot(), project, account)?;
        Ok(PublicKeys {
            keys: self.account_keys(id).await?,
        })
    }

    /// Replaces all public keys of an OAuth client.
    ///
    /// # Errors
    /// 400 for an invalid key, 412 for a public client.
    pub async fn set_client_keys(
        &self,
        context: &OpContext,
        name: &str,
        requested: &PublicKeys,
    ) -> Result<WithRevision<()>, ApiError> {
        context.check("iam.client.update", &ResourceRef::Root)?;
        let keys = validate_public_keys(requested)?;
        let client = self.find_client(name).await?;
        // Called only for its check that the caller may create credentials for this client.
        self.client_for_credentials(context, name).await?;
        let (stored, mut record) = client.ok_or_else(|| no_such("client", name))?;
        if record.public {
            let message = format!("`{name}` is a public client, which cannot have keys");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message));
        }
        record.keys = keys;
        self.mutate(context, |_| {
            context.check("iam.client.update", &ResourceRef::Root)?;
            Ok(Plan {
                value: (),
                commit: Commit::default()
                    .guard(&stored.key, stored.mod_revision)
                    .put(&stored.key, &record),
                action: "iam.client.update",
                target: format!("client/{}", record.id),
                detail: format!("{name} has {} public keys", record.keys.len()),
            })
        })
        .await
    }

    /// Replaces all public keys of a service account. The holder of a private key can act as the account, so
    /// the caller must hold every permission that the account holds.
    ///
    /// # Errors
    /// 400 for an invalid key.
    pub async fn set_account_keys(
        &self,
        context: &OpContext,
        project: &str,
        account: &str,
        requested: &PublicKeys,
    ) -> Result<WithRevision<()>, ApiError> {
        self.authorize_project(context, "iam.serviceaccount.update", project)?;
        let record = AccountKeysRecord {
            v: VERSION,
            keys: validate_public_keys(requested)?,
        };

        // Find the keys that are being removed. Wait for the latest policy first, which may have a new
        // account.
        self.catch_up().await?;
        let account_id = find_account_id(&self.authorizer().snapshot(), project, account)?;
        let old_keys = self.account_keys(account_id).await?;
        let new_keys: Vec<&str> = record.keys.iter().map(String::as_str).collect();
        let removed_keys: Vec<&str> = old_keys
            .iter()
            .map(String::as_str)
            .filter(|key| !new_keys.contains(key))
            .collect();
        self.mutate(context, |snapshot| {
            self.authorize_project(context, "iam.serviceaccount.update", project)?;
            let id = find_account_id(snapshot, project, account)?;
            refuse_acting_as(context, snapshot, &Subject::ServiceAccount(id))?;
            // Revoke the tokens that were obtained with the removed keys.
            let commit = Commit::default()
                .put(account_keys_key(id), &record)
                .update_revocations(snapshot, id, &removed_keys, &new_keys);
            Ok(Plan {
                value: (),
                commit,
                action: "iam.serviceaccount.update",
                target: format!("service-account/{id}"),
                detail: format!("{account} has {} public keys", record.keys.len()),
            })
        })
        .await
    }

    pub(crate) async fn account_keys(&self, account: PrincipalId) -> Result<Vec<String>, StoreError> {
        match self.store().get(&account_keys_key(account)).await? {
            None => Ok(Vec::new()),
            Some(stored) => Ok(stored.read::<AccountKeysRecord>()?.keys),
        }
    }

    /// Returns whether the assertion names this client, is signed with one of its keys and has not been used
    /// before. If several requests present the same assertion, even to different servers, at most one
    /// succeeds.
    pub(crate) async fn accepts_assertion(
        &self,
        client: &str,
        keys: &[String],
        assertion: &str,
    ) -> Result<bool, StoreError> {
        let other_audiences = Vec::new();
        self.accepts_assertion_for(client, keys, assertion, other_audiences)
            .await
    }

    /// Like [`Self::accepts_assertion`], and also accepts an assertion that is addressed to one of `urls`.
    pub(crate) async fn accepts_assertion_for(
        &self,
        client: &str,
        keys: &[String],
        assertion: &str,
        mut urls: Vec<String>,
    ) -> Result<bool, StoreError> {
        let keys: Vec<_> = keys
            .iter()
            .filter_map(|key| ClientKey::from_pem(key).ok())
            .collect();
        // The assertion may be addressed to the issuer itself (the empty path) or to one of these endpoints.
        let paths = ["", "/oauth2/token", "/oauth2/revoke", "/oauth2/introspect"];
        for issuer in self.accepted_issuers() {
            urls.extend(paths.map(|path| format!("{issuer}{path}")));
        }
        let audiences: Vec<&str> = urls.iter().map(String::as_str).collect();
        let verified = match verify(assertion, &keys, client, &audiences, now_s()) {
            Ok(verified) => verified,
            Err(error) => {
                tracing::info!(client, %error, "a client assertion was rejected");
                return Ok(false);
            }
        };
        // An assertion's ID is unique only among the assertions of one client.
        let replay_key = format!("{client}\n{}", verified.id);
        self.use_once(&replay_key, verified.expires_at_s * 1000).await
    }

    /// Marks a single-use value as used until `end_ms` (Unix time), and returns whether this is its first
    /// use. The write requires that the key does not exist, so only one request in the cluster can win.
    pub(crate) async fn use_once(&self, value: &str, end_ms: u64) -> Result<bool, StoreError> {
        let key = assertion_key(&SecretHash::of(value));
        let record = AssertionRecord { v: VERSION, end_ms };
        let commit = Commit::default().guard_absent(&key).put(&key, &record);
        match self.store().commit(commit).await {
            Ok(_) => Ok(true),
            Err(StoreError::Conflict) => Ok(false),
            Err(other) => Err(other),
        }
    }
}
