//! An in-memory policy with a token signing key, for the tests of servers that use this crate.

use std::time::{Duration, SystemTime};

use hearth_types::{BindingId, Name, OrganisationId, PrincipalId, ProjectId};
use iam_authn::token::{AccessClaims, MAX_LIFETIME_S, PublicKey, SigningKey, sign};
use iam_authn::{Secret, SecretKind};
use iam_authz::{Cap, Node, PrincipalKind, Role, Subject};
use rcgen::PublicKeyData;
use uuid::Uuid;

use crate::records::{
    ApiKeyRecord, BindingRecord, OrganisationRecord, PrincipalRecord, ProjectRecord, SigningKeyRecord,
    VERSION, api_key_key, binding_key, organisation_key, principal_key, project_key, signing_key_key,
};
use crate::{Authorizer, AuthorizerConfig, Snapshot};

/// The issuer of the tokens of a [`TestWorld`].
pub const ISSUER: &str = "https://aegis.test";
/// The trust domain of a [`TestWorld`].
pub const DOMAIN: &str = "hearth.test";
const KID: &str = "test";

/// A test fixture that holds a mutable policy and signs tokens for its users.
#[derive(Debug)]
pub struct TestWorld {
    authorizer: Authorizer,
    key: SigningKey,
    organisation: OrganisationId,
}

/// An error while setting up a [`TestWorld`].
#[derive(Debug, thiserror::Error)]
#[error("the test world cannot be made: {0}")]
pub struct TestWorldError(String);

fn parse_name(name: &str) -> Result<Name, TestWorldError> {
    name.parse().map_err(|error| TestWorldError(format!("{error}")))
}

/// Returns the record of an enabled user whose credentials have never been revoked.
fn user_record(name: &str) -> Result<PrincipalRecord, TestWorldError> {
    Ok(PrincipalRecord {
        v: VERSION,
        kind: PrincipalKind::User,
        name: parse_name(name)?,
        disabled: false,
        epoch: 0,
        project: None,
        boundary: None,
    })
}

impl TestWorld {
    /// Creates a policy with one organisation, `default`, and a signing key.
    ///
    /// # Errors
    /// [`TestWorldError`] if the key cannot be generated.
    pub fn new() -> Result<Self, TestWorldError> {
        let to_error = |error: &dyn std::fmt::Display| TestWorldError(error.to_string());
        let pair = rcgen::KeyPair::generate().map_err(|error| to_error(&error))?;
        let public = PublicKey::from_point(KID, pair.der_bytes()).map_err(|error| to_error(&error))?;
        let config = AuthorizerConfig::new(ISSUER, DOMAIN);
        let world = Self {
            authorizer: Authorizer::from_snapshot(config, Snapshot::empty(), Duration::ZERO),
            key: SigningKey::from_pkcs8_der(KID, &pair.serialize_der()),
            organisation: OrganisationId::from_uuid(Uuid::now_v7()),
        };
        world.put(
            &signing_key_key(KID),
            &SigningKeyRecord {
                v: VERSION,
                key: public,
            },
        );
        let record = OrganisationRecord {
            v: VERSION,
            name: parse_name("default")?,
        };
        world.put(&organisation_key(world.organisation), &record);
        Ok(world)
    }

    /// Returns the authorizer to pass to the server under test.
    #[must_use]
    pub fn authorizer(&self) -> Authorizer {
        self.authorizer.clone()
    }

    fn put<T: serde::Serialize>(&self, key: &str, record: &T) {
        // Records are plain structs, so serialization cannot fail.
        let value = serde_json::to_vec(record).unwrap_or_default();
        self.authorizer
            .apply(self.authorizer.revision() + 1, [(key, Some(value.as_slice()))]);
    }

    /// Adds a project.
    ///
    /// # Errors
    /// [`TestWorldError`] if `name` is not a valid name.
    pub fn project(&self, name: &str) -> Result<ProjectId, TestWorldError> {
        let id = ProjectId::from_uuid(Uuid::now_v7());
        let record = ProjectRecord {
            v: VERSION,
            name: parse_name(name)?,
            organisation: self.organisation,
            folder: None,
        };
        self.put(&project_key(id), &record);
        Ok(id)
    }

    /// Adds a user.
    ///
    /// # Errors
    /// [`TestWorldError`] if `name` is not a valid name.
    pub fn user(&self, name: &str) -> Result<PrincipalId, TestWorldError> {
        let id = PrincipalId::from_uuid(Uuid::now_v7());
        self.put(&principal_key(id), &user_record(name)?);
        Ok(id)
    }

    /// Disables a user.
    ///
    /// # Errors
    /// [`TestWorldError`] if `name` is not a valid name.
    pub fn disable(&self, id: PrincipalId, name: &str) -> Result<(), TestWorldError> {
        let record = PrincipalRecord {
            disabled: true,
            epoch: 1,
            ..user_record(name)?
        };
        self.put(&principal_key(id), &record);
        Ok(())
    }

    /// Binds a role to a user.
    pub fn bind(&self, user: PrincipalId, role: Role, node: Node) -> BindingId {
        let id = BindingId::from_uuid(Uuid::now_v7());
        self.put(
            &binding_key(id),
            &BindingRecord {
                v: VERSION,
                subject: Subject::User(user),
                role: role.into(),
                node,
                condition: None,
            },
        );
        id
    }

    /// Deletes a binding.
    pub fn unbind(&self, id: BindingId) {
        self.authorizer
            .apply(self.authorizer.revision() + 1, [(binding_key(id).as_str(), None)]);
    }

    /// Creates an API key for a user that expires at `expires_s` (Unix seconds). Returns its ID and its
    /// secret.
    ///
    /// # Errors
    /// [`TestWorldError`] when there is no such user.
    pub fn api_key(
        &self,
        user: PrincipalId,
        cap: Option<Cap>,
        expires_s: u64,
    ) -> Result<(Uuid, String), TestWorldError> {
        let snapshot = self.authorizer.snapshot();
        let owner = snapshot.world().principal(user);
        let owner = owner.ok_or_else(|| TestWorldError("there is no such user".to_owned()))?;
        let id = Uuid::now_v7();
        let mut bytes = [0; 32];
        // Tests do not need a random secret, so it is derived from the ID.
        bytes[..id.as_bytes().len()].copy_from_slice(id.as_bytes());
        let secret = Secret::new(SecretKind::ApiKey, &id.to_string(), &bytes);
        let record = ApiKeyRecord {
            v: VERSION,
            name: parse_name("test")?,
            principal: user,
            epoch: owner.epoch,
            digest: secret.hash(),
            created_ms: 0,
            expires_s,
            cap,
        };
        self.put(&api_key_key(id), &record);
        Ok((id, secret.reveal()))
    }

    /// Revokes an API key.
    pub fn revoke_api_key(&self, id: Uuid) {
        self.authorizer
            .apply(self.authorizer.revision() + 1, [(api_key_key(id).as_str(), None)]);
    }

    /// Signs a valid access token for a user.
    pub fn token(&self, user: PrincipalId) -> Result<String, TestWorldError> {
        self.token_at(user, SystemTime::now())
    }

    /// Signs a token that was issued at `at`. Pass a time far enough in the past to get an expired token.
    pub fn token_at(&self, user: PrincipalId, at: SystemTime) -> Result<String, TestWorldError> {
        self.sign_for(user, at, crate::DEFAULT_AUDIENCE)
    }

    /// Signs a valid token for a user that can also create TSIG keys.
    pub fn dns_keys_token(&self, user: PrincipalId) -> Result<String, TestWorldError> {
        self.sign_for(user, SystemTime::now(), crate::DNS_KEYS_AUDIENCE)
    }

    /// Revokes a user's credentials, as a change of the password does.
    ///
    /// # Errors
    /// [`TestWorldError`] if `name` is not a valid name.
    pub fn revoke_credentials(&self, id: PrincipalId, name: &str) -> Result<(), TestWorldError> {
        let record = PrincipalRecord {
            epoch: 1,
            ..user_record(name)?
        };
        self.put(&principal_key(id), &record);
        Ok(())
    }

    fn sign_for(&self, user: PrincipalId, at: SystemTime, audience: &str) -> Result<String, TestWorldError> {
        let iat = at
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_err(|error| TestWorldError(error.to_string()))?
            .as_secs();
        let claims = AccessClaims {
            iss: ISSUER.to_owned(),
            sub: user,
            aud: audience.to_owned(),
            exp: iat + MAX_LIFETIME_S,
            iat,
            jti: Uuid::now_v7().to_string(),
            client_id: "test".to_owned(),
            epoch: 0,
            scope: None,
            mfa_at: None,
        };
        sign(&claims, &self.key).map_err(|error| TestWorldError(error.to_string()))
    }
}
