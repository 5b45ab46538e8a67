//! Passkeys (WebAuthn), used instead of a password or as a second factor.
//!
//! ```text
//!  page with a challenge ──> authenticator verifies the user and signs ──> form post ──> challenge is consumed
//! ```
//!
//! A challenge is its purpose and expiry time, sealed with the cluster's key. Loading a page therefore writes
//! nothing to the store, and any server can verify a challenge that another one issued.

use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::SecretHash;
use iam_authn::passkey::{Expectation, PasskeyError, register, verify};
use url::Url;
use uuid::Uuid;

use super::openid::Browser;
use super::signin::refuse_when_limited;
use super::{Aegis, Caller, invalid, ms, now_ms};
use crate::store::records::{PasskeyRecord, VERSION, passkey_key, passkeys_of};
use crate::store::{Commit, StoreError};

/// Time that the user has to respond to a challenge.
const PATIENCE: Duration = Duration::from_secs(5 * 60);
/// Maximum number of passkeys per user.
const MAX_PASSKEYS: usize = 20;
const MAX_NAME: usize = 50;
/// The purpose label with which challenges are sealed.
const SEALED_FOR: &[u8] = b"passkey challenge";
/// The pseudo user name under which the limiter counts an address's rejected passkeys.
const LIMITED: &str = "(passkey)";

/// The operation that a challenge is valid for.
#[derive(Clone, Copy, Debug)]
enum Purpose<'a> {
    SignIn,
    /// Registration of a new passkey in this browser session.
    Register(&'a Browser),
}

impl Purpose<'_> {
    fn note(self) -> String {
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
pub struct ShownPasskey<'a> {
    /// The credential ID.
    pub id: &'a str,
    /// The user handle that the authenticator stores with the credential.
    pub user: &'a str,
    /// `clientDataJSON`.
    pub client_data: &'a str,
    /// `authenticatorData`.
    pub device_data: &'a str,
    pub signature: &'a str,
}

fn decode(text: &str) -> Result<Vec<u8>, ApiError> {
    URL_SAFE_NO_PAD
        .decode(text)
        .map_err(|_| refused(PasskeyError::Malformed))
}

fn refused(error: PasskeyError) -> ApiError {
    ApiError::new(ErrorKind::Unauthenticated, error.to_string())
}

/// Extracts the challenge from `clientDataJSON`, without verifying it.
fn claimed(client_data: &[u8]) -> Result<String, ApiError> {
    let data = serde_json::from_slice::<serde_json::Value>(client_data).ok();
    let challenge = data.as_ref().and_then(|data| data.get("challenge")?.as_str());
    challenge
        .map(str::to_owned)
        .ok_or_else(|| refused(PasskeyError::Malformed))
}

impl Aegis {
    /// Returns the relying party ID, which is the issuer's host name. Returns `None` for an IP address,
    /// because browsers do not create passkeys for those.
    #[must_use]
    pub fn passkey_host(&self) -> Option<String> {
        Url::parse(self.issuer()).ok()?.domain().map(str::to_owned)
    }

    fn challenge(&self, purpose: Purpose<'_>) -> Option<String> {
        self.passkey_host()?;
        let note = format!("{} {}", now_ms() + ms(PATIENCE), purpose.note());
        let sealed = self.inner.sealer.seal(SEALED_FOR, note.as_bytes())?;
        Some(URL_SAFE_NO_PAD.encode(sealed))
    }

    /// Returns a challenge for a sign-in, or `None` if passkeys are unavailable.
    #[must_use]
    pub fn sign_in_challenge(&self) -> Option<String> {
        self.challenge(Purpose::SignIn)
    }

    /// Checks that the challenge was issued for `purpose` and is still valid. Returns its expiry time in Unix
    /// milliseconds.
    fn opened(&self, challenge: &str, purpose: Purpose<'_>) -> Result<u64, ApiError> {
        let sealed = URL_SAFE_NO_PAD.decode(challenge).unwrap_or_default();
        let note = self.inner.sealer.open_current(SEALED_FOR, &sealed);
        let note = note
            .and_then(|note| String::from_utf8(note).ok())
            .unwrap_or_default();
        let end_ms = note
            .split_once(' ')
            .filter(|(_, what)| *what == purpose.note())
            .and_then(|(end, _)| end.parse::<u64>().ok())
            .filter(|end| now_ms() < *end);
        end_ms.ok_or_else(|| {
            ApiError::new(ErrorKind::Unauthenticated, "the page has expired").hint("reload it and try again")
        })
    }

    /// Lists a user's passkeys, oldest first.
    pub async fn passkeys(&self, person: PrincipalId) -> Result<Vec<Passkey>, ApiError> {
        let prefix = passkeys_of(person);
        let mut all = Vec::new();
        for stored in self.store().list(&prefix).await? {
            let record: PasskeyRecord = stored.read()?;
            all.push(Passkey {
                handle: stored.key.trim_start_matches(&prefix).to_owned(),
                id: record.id,
                name: record.name,
                created_ms: record.created_ms,
                used_ms: record.used_ms,
            });
        }
        all.sort_by_key(|one| one.created_ms);
        Ok(all)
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
        // A passkey counts as a second factor. A password-only session from before the factor was enabled
        // must not be able to bypass it permanently.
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
        device_data: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let name = Some(name.trim())
            .filter(|name| !name.is_empty())
            .unwrap_or("passkey");
        if name.chars().count() > MAX_NAME || name.chars().any(char::is_control) {
            return Err(invalid(format!(
                "a passkey's name must have at most {MAX_NAME} printable characters"
            )));
        }
        let client_data = decode(client_data)?;
        let device_data = decode(device_data)?;
        let challenge = claimed(&client_data)?;
        let end_ms = self.opened(&challenge, Purpose::Register(browser))?;
        let rp_id = self.passkey_host().unwrap_or_default();
        let new = register(&self.expectation(&rp_id, &challenge), &client_data, &device_data);
        let new = new.map_err(refused)?;
        // Consume the challenge, or it could register any number of passkeys.
        if !self.use_once(&format!("passkey\n{challenge}"), end_ms).await? {
            return Err(refused(PasskeyError::Elsewhere));
        }
        let record = PasskeyRecord {
            v: VERSION,
            id: new.id,
            name: name.to_owned(),
            key: new.key,
            counter: new.counter,
            created_ms: now_ms(),
            used_ms: None,
        };
        let key = passkey_key(browser.principal(), &SecretHash::of(&record.id));
        let commit = Commit::default().guard(&key, 0).put(&key, &record).audit(
            &browser.acting(caller),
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
        let all = self.passkeys(browser.principal()).await?;
        let one = all.into_iter().find(|one| one.handle == handle);
        let one = one.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "passkey not found"))?;
        let key = format!("{}{}", passkeys_of(browser.principal()), one.handle);
        let commit = Commit::default().delete(key).audit(
            &browser.acting(caller),
            "passkey.remove",
            &format!("user/{}", browser.principal()),
            &one.name,
        );
        self.commit(commit).await?;
        Ok(())
    }

    /// Verifies an assertion, subject to rate limiting, and returns the passkey's owner. The returned commit
    /// updates the signature counter; the caller adds it to the transaction that creates the session.
    pub(super) async fn check_passkey(
        &self,
        shown: &ShownPasskey<'_>,
        caller: &Caller,
    ) -> Result<(PrincipalId, Commit), ApiError> {
        let address = caller.origin.address;
        refuse_when_limited(self.inner.failures.wait(address, LIMITED, Instant::now()))?;
        let checked = self.checked_passkey(shown).await;
        if checked
            .as_ref()
            .is_err_and(|error| error.kind == ErrorKind::Unauthenticated)
        {
            self.inner.failures.failed(address, LIMITED, Instant::now());
            self.inner.metrics.sign_in(false);
        }
        checked
    }

    async fn checked_passkey(&self, shown: &ShownPasskey<'_>) -> Result<(PrincipalId, Commit), ApiError> {
        let [client_data, device_data, signature, user] =
            [shown.client_data, shown.device_data, shown.signature, shown.user].map(decode);
        let client_data = client_data?;
        let device_data = device_data?;
        let signature = signature?;
        let challenge = claimed(&client_data)?;
        let end_ms = self.opened(&challenge, Purpose::SignIn)?;
        let unknown = || {
            ApiError::new(ErrorKind::Unauthenticated, "this passkey is not registered")
                .hint("sign in with the password")
        };
        let person = Uuid::from_slice(&user?).map_err(|_| unknown())?;
        let person = PrincipalId::from_uuid(person);
        let key = passkey_key(person, &SecretHash::of(shown.id));
        let stored = self.store().get(&key).await?.ok_or_else(unknown)?;
        let record: PasskeyRecord = stored.read()?;
        let rp_id = self.passkey_host().unwrap_or_default();
        let expect = self.expectation(&rp_id, &challenge);
        let counter = verify(
            &expect,
            &record.key,
            record.counter,
            &client_data,
            &device_data,
            &signature,
        );
        let counter = counter.map_err(refused)?;
        if !self.use_once(&format!("passkey\n{challenge}"), end_ms).await? {
            return Err(refused(PasskeyError::Elsewhere));
        }
        let used = PasskeyRecord {
            counter,
            used_ms: Some(now_ms()),
            ..record
        };
        let commit = Commit::default()
            .guard(&key, stored.mod_revision)
            .put(&key, &used);
        Ok((person, commit))
    }
}

impl Commit {
    /// Deletes all passkeys of a user.
    pub(super) fn without_passkeys(mut self, person: PrincipalId) -> Self {
        self.delete_prefixes.push(passkeys_of(person));
        self
    }
}
