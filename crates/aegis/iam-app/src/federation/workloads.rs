//! Workload identity: jobs and VMs exchange an identity token for a service account's access token (RFC
//! 8693), so they need no stored secret.
//!
//! The identity token comes from an external provider or, for a VM, from Aegis itself. An administrator must
//! first link the token's provider and `sub` to the service account.

use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::federation::{VmClaims, claimed_issuer, sign_for_vm, verify_vm_token};
use iam_authn::token::Expectation;
use iam_authz::Subject;
use iam_client::wire::{ACCESS_TOKEN_TYPE, NewVmToken, TokenResponse, VmToken};
use iam_client::{DEFAULT_AUDIENCE, OpContext};
use uuid::Uuid;

use super::providers::VM_PROVIDER_ID;
use crate::aegis::Aegis;
use crate::errors::invalid;
use crate::policy::paths::parse_subject;
use crate::sessions::tokens::SessionError;
use crate::store::trust_records::link_key;

/// Maximum length of the audience of a VM identity token.
const MAX_AUDIENCE_BYTES: usize = 255;

impl Aegis {
    /// Issues an identity token for a VM. Aegis trusts PlasmaVMC, the VM service, to have identified the
    /// requesting VM.
    ///
    /// # Errors
    /// 403 unless the caller is PlasmaVMC; 400 if the audience is too long or not a URI.
    pub fn create_vm_token(&self, context: &OpContext, request: &NewVmToken) -> Result<VmToken, ApiError> {
        if !context.actor().is_service("plasmavmc") {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "only PlasmaVMC can request VM identity tokens",
            )
            .hint("a guest gets its token from the metadata service"));
        }
        let settings = self.settings();
        let iat = now_s();
        let aud = request.audience.as_ref().unwrap_or(&settings.public_url);
        // No OAuth client ID contains a colon, so requiring one ensures that no client mistakes this token
        // for a user's ID token.
        if aud.len() > MAX_AUDIENCE_BYTES || !aud.contains(':') {
            return Err(invalid(format!(
                "the audience must be a URI of at most {MAX_AUDIENCE_BYTES} bytes"
            )));
        }
        let claims = VmClaims {
            iss: &settings.public_url,
            sub: &request.vm,
            aud,
            iat,
            exp: iat + settings.access_token_lifetime_s,
            project: &request.project,
            name: &request.name,
        };
        Ok(VmToken {
            token: self.sign_token(|key| sign_for_vm(&claims, key))?,
        })
    }

    /// Exchanges the token of a linked workload for an ordinary access token of the service account at the
    /// path `account`. The workload token's audience must be one of Aegis's own issuer URLs.
    ///
    /// # Errors
    /// [`SessionError::Unlinked`] for every kind of rejection.
    pub async fn exchange_workload_token(
        &self,
        token: &str,
        account: &str,
    ) -> Result<TokenResponse, SessionError> {
        let (provider, sub) = self
            .verify_workload_token(token)
            .await?
            .ok_or(SessionError::Unlinked)?;
        let Ok(Subject::ServiceAccount(id)) = parse_subject(&self.authorizer().snapshot(), account) else {
            return Err(SessionError::Unlinked);
        };
        let key = link_key(provider, &sub, Some(id));
        let link = self.store().get(&key).await?;
        tracing::info!(%provider, sub, account, linked = link.is_some(), "a workload requested a token");
        if link.is_none() {
            return Err(SessionError::Unlinked);
        }
        Ok(TokenResponse {
            issued_token_type: Some(ACCESS_TOKEN_TYPE.to_owned()),
            ..self.account_tokens(id, &key, DEFAULT_AUDIENCE)?
        })
    }

    /// Verifies a workload token and returns its provider ID and `sub`, or `None` if the token is invalid.
    async fn verify_workload_token(&self, token: &str) -> Result<Option<(Uuid, String)>, ApiError> {
        let own_issuers = self.accepted_issuers();
        let issuer = claimed_issuer(token).unwrap_or_default();

        // A token that names Aegis as its issuer can only be a VM's identity token.
        if own_issuers.contains(&issuer) {
            let snapshot = self.authorizer().snapshot();
            let verified = own_issuers.iter().find_map(|audience| {
                let expect = Expectation {
                    issuer: &issuer,
                    audience,
                };
                verify_vm_token(token, snapshot.keys(), expect, now_s()).ok()
            });
            return Ok(verified.map(|claims| (VM_PROVIDER_ID, claims.sub)));
        }

        // Any other token must come from a registered provider, with an issuer URL of Aegis as its audience.
        let providers = self.provider_records().await?;
        let Some(provider) = providers.iter().find(|record| record.issuer == issuer) else {
            return Ok(None);
        };
        for audience in &own_issuers {
            let verified = self
                .inner
                .provider_cache
                .verify(provider, token, audience)
                .await?;
            if let Some(claims) = verified {
                return Ok(Some((provider.id, claims.sub)));
            }
        }
        Ok(None)
    }
}
