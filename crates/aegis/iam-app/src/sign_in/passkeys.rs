//! Passkeys (WebAuthn), used instead of a password or as a second factor.
//!
//! ```text
//!  page with a challenge ──> authenticator verifies the user and signs ──> form post ──> challenge is consumed
//! ```
//!
//! A challenge is the text `EXPIRY_MS PURPOSE`, sealed (encrypted and authenticated) with the cluster's key.
//! Loading a page therefore writes nothing to the store, and any server can verify a challenge that another
//! server issued.

use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::SecretHash;
use iam_authn::passkey::{Expectation, PasskeyError, register, verify};
use url::Url;
use uuid::Uuid;

use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::errors::invalid;
use crate::limiter::refuse_when_limited;
use crate::sessions::browser::Browser;
use crate::store::records::{PasskeyRecord, VERSION, passkey_key, passkeys_prefix};
use crate::store::{Commit, StoreError};
use crate::time::duration_ms;

/// Time that the user has to respond to a challenge.
const CHALLENGE_LIFETIME: Duration = Duration::from_secs(5 * 60);
/// Maximum number of passkeys per user.
const MAX_PASSKEYS: usize = 20;
const MAX_NAME_CHARS: usize = 50;
/// The purpose label with which challenges are sealed.
const SEAL_PURPOSE: &[u8] = b"passkey challenge";
/// The rate limiter counts failures per address and username. A passkey sign-in has no username, so it uses
/// this placeholder.
const PASSKEY_LIMITER_KEY: &str = "(passkey)";

/// The operation that a challenge is valid for.
#[derive(Clone, Copy, Debug)]
enum Purpose<'a> {
    SignIn,
    /// Registration of a new passkey in this browser session.
    Register(&'a Browser),
}

impl Purpose<'_> {
    fn label(self) -> String {
        match self {
            Self::SignIn => "sign-in".to_owned(),
            Self::Register(browser) => format!("register {}", browser.handle()),
        }
    }
}

/// A passkey as shown to its owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Passkey {
    /// Identifies the passkey in requests.
    pub handle: String,
    /// The WebAuthn credential ID, in base64url.
    pub id: String,
    /// The name that the owner chose.
    pub name: String,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// Time of the last use, in Unix milliseconds.
    pub used_ms: Option<u64>,
}

/// The WebAuthn assertion that a browser submits. All fields are in base64url.
#[derive(Clone, Copy, Debug)]
pub struct PasskeyAssertion<'a> {
    /// The credential ID.
    pub id: &'a str,
    /// The user handle that the authenticator stores with the credential.
    pub user: &'a str,
    /// `clientDataJSON`.
    pub client_data: &'a str,
    /// `authenticatorData`.
    pub authenticator_data: &'a str,
    pub signature: &'a str,
}

fn decode(text: &str) -> Result<Vec<u8>, ApiError> {
    URL_SAFE_NO_PAD
        .decode(text)
        .map_err(|_| passkey_error(PasskeyError::Malformed))
}

fn passkey_error(error: PasskeyError) -> ApiError {
    ApiError::new(ErrorKind::Unauthenticated, error.to_string())
}

/// Extracts the challenge from `clientDataJSON`, without verifying it.
fn claimed_challenge(client_data: &[u8]) -> Result<String, ApiError> {
    let data = serde_json::from_slice::<serde_json::Value>(client_data).ok();
    let challenge = data.as_ref().and_then(|data| data.get("challenge")?.as_str());
    challenge
        .map(str::to_owned)
        .ok_or_else(|| passkey_error(PasskeyError::Malformed))
}

impl Aegis {
    /// Returns the relying party ID, which is the issuer's host name. Returns `None` for an IP address,
    /// because browsers do not create passkeys for those.
    #[must_use]
    pub fn passkey_host(&self) -> Option<String> {
        Url::parse(self.issuer()).ok()?.domain().map(str::to_owned)
    }

    /// Issues a challenge, or returns `None` if passkeys are unavailable.
    fn challenge(&self, purpose: Purpose<'_>) -> Option<String> {
        // Passkeys need a host name.
        self.passkey_host()?;
        let plaintext = format!(
            "{} {}",
            now_ms() + duration_ms(CHALLENGE_LIFETIME),
            purpose.label()
        );
        let sealed = self.inner.sealer.seal(SEAL_PURPOSE, plaintext.as_bytes())?;
        Some(URL_SAFE_NO_PAD.encode(sealed))
    }

    /// Returns a challenge for a sign-in, or `None` if passkeys are unavailable.
    #[must_use]
    pub fn sign_in_challenge(&self) -> Option<String> {
        self.challenge(Purpose::SignIn)
    }

    /// Checks that the challenge was issued for `purpose` and is still valid. Returns its expiry time in Unix
    /// milliseconds.
    fn verify_challenge(&self, challenge: &str, purpose: Purpose<'_>) -> Result<u64, ApiError> {
        let expired = || {
            ApiError::new(ErrorKind::Unauthenticated, "the page has expired").hint("reload it and try again")
        };
        let sealed = URL_SAFE_NO_PAD.decode(challenge).unwrap_or_default();
        let plaintext = self
            .inner
            .sealer
            .open_current(SEAL_PURPOSE, &sealed)
            .ok_or_else(expired)?;
        let plaintext = String::from_utf8(plaintext).map_err(|_| expired())?;
        let (expiry, sealed_purpose) = plaintext.split_once(' ').ok_or_else(expired)?;
        let expires_ms: u64 = expiry.parse().map_err(|_| expired())?;
        if sealed_purpose != purpose.label() || now_ms() >= expires_ms {
            return Err(expired());
        }
        Ok(expires_ms)
    }

    /// Marks a challenge as used, and fails if it was used before. This prevents the replay of a response.
    async fn consume_challenge(&self, challenge: &str, expires_ms: u64) -> Result<(), ApiError> {
        let is_first_use = self
            .use_once(&format!("passkey\n{challenge}"), expires_ms)
            .await?;
        if !is_first_use {
            return Err(passkey_error(PasskeyError::WrongContext));
        }
        Ok(())
    }

    /// Lists a user's passkeys, oldest first.
    pub async fn passkeys(&self, user: PrincipalId) -> Result<Vec<Passkey>, ApiError> {
        let prefix = passkeys_prefix(user);
        let mut passkeys = Vec::new();
        for stored in self.store().list(&prefix).await? {
            let record: PasskeyRecord = stored.read()?;
            passkeys.push(Passkey {
                handle: stored.key.trim_start_matches(&prefix).to_owned(),
                id: record.id,
                name: record.name,
                created_ms: record.created_ms,
                used_ms: record.used_ms,
            });
        }
        passkeys.sort_by_key(|passkey| passkey.created_ms);
        Ok(passkeys)
    }

    /// Starts registering a passkey, and returns the challenge for the browser.
    ///
    /// # Errors
    /// 401 for a wrong password; 412 if the issuer is an IP address, or if the session was started without
    /// the user's second factor; 429 for more than 20 passkeys.
    pub async fn begin_passkey(
        &self,
        browser: &Browser,
        password: &str,
        caller: &Caller,
    ) -> Result<String, ApiError> {
        self.confirm_identity(browser, password, caller).await?;
        // A passkey counts as two factors. If the user has set up an authenticator app since this session
        // began, the session must not add a passkey, because that would bypass the app from then on.
        if browser.mfa_at().is_none() && self.has_factor(browser.principal()).await? {
            let message =
                "this session was started without two-factor authentication; sign out and sign in again";
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message));
        }
        if self.passkeys(browser.principal()).await?.len() >= MAX_PASSKEYS {
            let message = format!("the limit of {MAX_PASSKEYS} passkeys is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("remove one first"));
        }
        self.challenge(Purpose::Register(browser)).ok_or_else(|| {
            let message = "passkeys require a host name, not an IP address";
            ApiError::new(ErrorKind::FailedPrecondition, message)
        })
    }

    /// Registers a passkey that a browser has created.
    ///
    /// # Errors
    /// 400 for a name that is too long, 401 for an invalid response to the challenge, 409 if the passkey is
    /// already registered.
    pub async fn add_passkey(
        &self,
        browser: &Browser,
        name: &str,
        client_data: &str,
        authenticator_data: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let name = match name.trim() {
            "" => "passkey",
            name => name,
        };
        if name.chars().count() > MAX_NAME_CHARS || name.chars().any(char::is_control) {
            return Err(invalid(format!(
                "a passkey's name must have at most {MAX_NAME_CHARS} printable characters"
            )));
        }

        let client_data = decode(client_data)?;
        let authenticator_data = decode(authenticator_data)?;
        let challenge = claimed_challenge(&client_data)?;
        let expires_ms = self.verify_challenge(&challenge, Purpose::Register(browser))?;
        let rp_id = self.passkey_host().unwrap_or_default();
        let credential = register(
            &self.expectation(&rp_id, &challenge),
            &client_data,
            &authenticator_data,
        );
        let credential = credential.map_err(passkey_error)?;
        self.consume_challenge(&challenge, expires_ms).await?;

        let record = PasskeyRecord {
            v: VERSION,
            id: credential.id,
            name: name.to_owned(),
            key: credential.key,
            counter: credential.counter,
            created_ms: now_ms(),
            used_ms: None,
        };
        let key = passkey_key(browser.principal(), &SecretHash::of(&record.id));
        let commit = Commit::default().guard_absent(&key).put(&key, &record).audit(
            &browser.audit_actor(caller),
            "passkey.add",
            &format!("user/{}", browser.principal()),
            name,
        );
        match self.commit(commit).await {
            Ok(_) => Ok(()),
            Err(StoreError::Conflict) => Err(ApiError::new(
                ErrorKind::AlreadyExists,
                "this passkey is already registered",
            )),
            Err(other) => Err(other.into()),
        }
    }

    /// Returns what an authenticator's response must match. `rp_id` is the relying party ID.
    fn expectation<'a>(&'a self, rp_id: &'a str, challenge: &'a str) -> Expectation<'a> {
        Expectation {
            origin: self.issuer(),
            rp_id,
            challenge,
            // Without user verification, possession of the device would be enough to sign in.
            user_verified: true,
        }
    }

    /// Deletes a passkey.
    ///
    /// # Errors
    /// 401 for a wrong password.
    pub async fn remove_passkey(
        &self,
        browser: &Browser,
        password: &str,
        handle: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        self.confirm_identity(browser, password, caller).await?;
        let passkeys = self.passkeys(browser.principal()).await?;
        let passkey = passkeys.into_iter().find(|passkey| passkey.handle == handle);
        let passkey = passkey.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "passkey not found"))?;
        let key = format!("{}{}", passkeys_prefix(browser.principal()), passkey.handle);
        let commit = Commit::default().delete(key).audit(
            &browser.audit_actor(caller),
            "passkey.remove",
            &format!("user/{}", browser.principal()),
            &passkey.name,
        );
        self.commit(commit).await?;
        Ok(())
    }

    /// Verifies an assertion, subject to rate limiting, and returns the passkey's owner. The returned commit
    /// updates the signature counter; the caller adds it to the transaction that creates the session.
    pub(crate) async fn check_passkey(
        &self,
        assertion: &PasskeyAssertion<'_>,
        caller: &Caller,
    ) -> Result<(PrincipalId, Commit), ApiError> {
        let address = caller.origin.address;
        let limiter = &self.inner.failure_limiter;
        refuse_when_limited(limiter.wait_time(address, PASSKEY_LIMITER_KEY, Instant::now()))?;
        let result = self.verify_passkey_assertion(assertion).await;
        if let Err(error) = &result
            && error.kind == ErrorKind::Unauthenticated
        {
            limiter.record_failure(address, PASSKEY_LIMITER_KEY, Instant::now());
            self.inner.metrics.record_sign_in(false);
        }
        result
    }

    async fn verify_passkey_assertion(
        &self,
        assertion: &PasskeyAssertion<'_>,
    ) -> Result<(PrincipalId, Commit), ApiError> {
        let client_data = decode(assertion.client_data)?;
        let authenticator_data = decode(assertion.authenticator_data)?;
        let signature = decode(assertion.signature)?;
        let challenge = claimed_challenge(&client_data)?;
        let expires_ms = self.verify_challenge(&challenge, Purpose::SignIn)?;

        // Find the passkey that the assertion names.
        let unknown = || {
            ApiError::new(ErrorKind::Unauthenticated, "this passkey is not registered")
                .hint("sign in with the password")
        };
        let user_id = Uuid::from_slice(&decode(assertion.user)?).map_err(|_| unknown())?;
        let user_id = PrincipalId::from_uuid(user_id);
        let key = passkey_key(user_id, &SecretHash::of(assertion.id));
        let stored = self.store().get(&key).await?.ok_or_else(unknown)?;
        let record: PasskeyRecord = stored.read()?;

        // Verify the signature, which yields the new signature counter.
        let rp_id = self.passkey_host().unwrap_or_default();
        let expected = self.expectation(&rp_id, &challenge);
        let counter = verify(
            &expected,
            &record.key,
            record.counter,
            &client_data,
            &authenticator_data,
            &signature,
        );
        let counter = counter.map_err(passkey_error)?;
        self.consume_challenge(&challenge, expires_ms).await?;

        let updated = PasskeyRecord {
            counter,
            used_ms: Some(now_ms()),
            ..record
        };
        let commit = Commit::default()
            .guard(&key, stored.mod_revision)
            .put(&key, &updated);
        Ok((user_id, commit))
    }
}

impl Commit {
    /// Deletes all passkeys of a user.
    pub(crate) fn delete_passkeys(mut self, user: PrincipalId) -> Self {
        self.delete_prefixes.push(passkeys_prefix(user));
        self
    }
}
