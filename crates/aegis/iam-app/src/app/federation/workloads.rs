//! Jobs and VMs act as service accounts without holding a secret: they exchange a token that says who they are (RFC 8693).

use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::federation::{VmClaims, claimed_issuer, sign_for_vm, verify_of_vm};
use iam_authn::token::Expectation;
use iam_authz::Subject;
use iam_client::wire::{ACCESS_TOKEN_TYPE, NewVmToken, TokenResponse, VmToken};
use iam_client::{DEFAULT_AUDIENCE, OpContext};
use uuid::Uuid;

use super::VMS;
use crate::app::paths::parse_subject;
use crate::app::{Aegis, SessionError, invalid, now_ms};
use crate::store::trust_records::link_key;

/// Longest audience of a VM's token, in bytes.
const MAX_AUDIENCE: usize = 255;

impl Aegis {
    /// A token that says which VM its holder is. PlasmaVMC knows who asks.
    ///
    /// # Errors
    /// 403 for everybody but PlasmaVMC, 400 for an audience that is too long.
    pub fn create_vm_token(&self, context: &OpContext, new: &NewVmToken) -> Result<VmToken, ApiError> {
        if !context.actor().is_service("plasmavmc") {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "only PlasmaVMC can request VM identity tokens",
            )
            .hint("a guest gets its token from the metadata service"));
        }
        let settings = self.settings();
        let iat = now_ms() / 1000;
        let aud = new.audience.as_ref().unwrap_or(&settings.public_url);
        // With a colon it is the name of no program that signs people in here, so none takes it for a person's ID token.
        if aud.len() > MAX_AUDIENCE || !aud.contains(':') {
            return Err(invalid(format!(
                "the audience must be a URI of at most {MAX_AUDIENCE} bytes"
            )));
        }
        let claims = VmClaims {
            iss: &settings.public_url,
            sub: &new.vm,
            aud,
            iat,
            exp: iat + settings.access_token_lifetime_s,
            project: &new.project,
            name: &new.name,
        };
        Ok(VmToken {
            token: self.signed(|key| sign_for_vm(&claims, key))?,
        })
    }

    /// An ordinary access token of the service account at the path `account`, for a token of somebody who is linked to it. That token
    /// must have one of the cluster's issuers as its audience.
    ///
    /// # Errors
    /// [`SessionError::Unlinked`], whatever is wrong.
    pub async fn exchange_foreign(&self, token: &str, account: &str) -> Result<TokenResponse, SessionError> {
        let (provider, sub) = self.workload(token).await?.ok_or(SessionError::Unlinked)?;
        let Ok(Subject::ServiceAccount(id)) = parse_subject(&self.authorizer().snapshot(), account) else {
            return Err(SessionError::Unlinked);
        };
        let key = link_key(provider, &sub, Some(id));
        let link = self.store().get(&key).await?;
        tracing::info!(%provider, sub, account, linked = link.is_some(), "a workload requested a token");
        link.ok_or(SessionError::Unlinked)?;
        Ok(TokenResponse {
            issued_token_type: Some(ACCESS_TOKEN_TYPE.to_owned()),
            ..self.account_tokens(id, &key, DEFAULT_AUDIENCE)?
        })
    }

    /// The provider and the `sub` that a token proves.
    async fn workload(&self, token: &str) -> Result<Option<(Uuid, String)>, ApiError> {
        let own = self.accepted_issuers();
        let issuer = claimed_issuer(token).unwrap_or_default();
        if own.contains(&issuer) {
            let snapshot = self.authorizer().snapshot();
            let verified = own.iter().find_map(|audience| {
                let expect = Expectation {
                    issuer: &issuer,
                    audience,
                };
                verify_of_vm(token, snapshot.keys(), expect, now_ms() / 1000).ok()
            });
            return Ok(verified.map(|claims| (VMS, claims.sub)));
        }
        let providers = self.provider_records().await?;
        let Some(provider) = providers.iter().find(|one| one.issuer == issuer) else {
            return Ok(None);
        };
        for audience in &own {
            if let Some(claims) = self.inner.upstream.verify(provider, token, audience).await? {
                return Ok(Some((provider.id, claims.sub)));
            }
        }
        Ok(None)
    }
}
