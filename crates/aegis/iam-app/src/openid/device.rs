//! The device flow (RFC 8628) for the CLI, and the steps that it shares with the device flow of OAuth clients
//! (`client_device.rs`). The device polls with a secret *device code*, while the user approves the request in
//! a browser by typing its short *user code*.
//!
//! ```text
//!  begin ──> Pending ──approve──> Approved ──poll──> session, record gone
//!               │ ────deny──────> Denied ────poll──> access_denied, record gone
//!               └── ten minutes ──> expired_token
//! ```

use std::time::{Duration, Instant};

use hearth_service::clock::{now_ms, now_s};
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::device::{LIFETIME_S, POLL_INTERVAL_S, normalise, user_code};
use iam_authn::{Secret, SecretKind};
use iam_authz::Subject;
use iam_client::CLI_CLIENT;
use iam_client::wire::{DeviceAuthorization, TokenResponse};
use uuid::Uuid;

use super::scopes::Scopes;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::{Caller, Origin};
use crate::crypto::random_bytes;
use crate::limiter::refuse_when_limited;
use crate::sessions::browser::Browser;
use crate::sessions::tokens::TokenHolder;
use crate::store::openid_records::ClientDeviceRecord;
use crate::store::records::{DeviceRecord, DeviceState, UserCodeRecord, VERSION, device_key, user_code_key};
use crate::store::{Commit, StoreError, StoredEntry};

/// The pseudo user name under which the limiter counts an address's wrong user codes.
const USER_CODE_LIMITER_KEY: &str = "(user-code)";

/// The user's response to a device request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Approve,
    Deny,
}

/// The reasons why a device request or poll fails.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error("the user has not approved the request yet")]
    Pending,
    #[error("polling too fast")]
    SlowDown,
    #[error("the user denied the request")]
    Denied,
    /// The device code is unknown, already used or expired.
    #[error("the device code has expired; start again")]
    Expired,
    #[error("the device flow is turned off for this client")]
    Disabled,
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<StoreError> for DeviceError {
    fn from(error: StoreError) -> Self {
        Self::Api(error.into())
    }
}

/// A pending request, as the approval page describes it.
#[derive(Clone, Debug)]
pub struct DeviceSummary {
    /// The client's name.
    pub client: String,
    /// The scopes that an OAuth client requests. `None` for the CLI, which gets all of the user's
    /// permissions.
    pub scopes: Option<Scopes>,
    /// The device's address, if it is known.
    pub address: Option<String>,
}

/// A request that awaits the user's decision.
enum PendingDevice {
    Cli(DeviceRecord),
    Client(Box<ClientDeviceRecord>),
}

/// The codes of a new request.
pub(crate) struct NewDevice {
    /// The device code. Its non-secret part, the *handle*, is in the key of the request's record.
    pub(crate) secret: Secret,
    pub(crate) user_code: String,
    pub(crate) end_ms: u64,
}

impl NewDevice {
    pub(crate) fn generate() -> Result<Self, ApiError> {
        Ok(Self {
            secret: Secret::new(
                SecretKind::DeviceCode,
                &Uuid::now_v7().to_string(),
                &random_bytes()?,
            ),
            user_code: user_code(&random_bytes()?),
            end_ms: now_ms() + LIFETIME_S * 1000,
        })
    }
}

pub(crate) fn unknown_code() -> ApiError {
    ApiError::new(ErrorKind::NotFound, "the code is invalid or has expired")
        .hint("start the sign-in on the device again for a new one")
}

/// Fails if the user signed in more than `max_age_s` seconds ago.
pub(crate) fn check_session_age(browser: &Browser, max_age_s: Option<u64>) -> Result<(), ApiError> {
    let age_s = now_s().saturating_sub(browser.auth_at());
    if max_age_s.is_some_and(|max| age_s > max) {
        let message = "this application requires you to sign in again";
        return Err(ApiError::new(ErrorKind::Unauthenticated, message));
    }
    Ok(())
}

impl Aegis {
    /// Starts a device request of the CLI.
    ///
    /// # Errors
    /// 429 if the client address has started too many requests.
    pub async fn device_begin(
        &self,
        max_age_s: Option<u64>,
        origin: Origin,
    ) -> Result<DeviceAuthorization, DeviceError> {
        let device = NewDevice::generate()?;
        let record = DeviceRecord {
            v: VERSION,
            code: device.secret.hash(),
            user_code: device.user_code.clone(),
            client_id: CLI_CLIENT.to_owned(),
            max_age_s,
            address: Some(origin.address.to_string()),
            end_ms: device.end_ms,
            state: DeviceState::Pending,
        };
        let commit = Commit::default().put(device_key(device.secret.handle()), &record);
        self.register_device(device, commit, origin).await
    }

    /// Stores a request, which `commit` writes, together with its user code.
    pub(crate) async fn register_device(
        &self,
        device: NewDevice,
        commit: Commit,
        origin: Origin,
    ) -> Result<DeviceAuthorization, DeviceError> {
        self.inner.self_service_limiter.admit_request(origin.address)?;
        let key = user_code_key(&device.user_code);
        let lookup = UserCodeRecord {
            v: VERSION,
            device: device.secret.handle().to_owned(),
        };
        // Require that the user code is unused, so that a collision fails instead of pointing to the wrong
        // request.
        self.store()
            .commit(commit.guard_absent(&key).put(&key, &lookup))
            .await?;
        let verification_uri = format!("{}/device", self.base_url());
        Ok(DeviceAuthorization {
            device_code: device.secret.reveal(),
            verification_uri_complete: format!("{verification_uri}?user_code={}", device.user_code),
            user_code: device.user_code,
            verification_uri,
            expires_in: LIFETIME_S,
            interval: POLL_INTERVAL_S,
        })
    }

    pub(crate) fn enforce_poll_interval(&self, device_code: &Secret) -> Result<(), DeviceError> {
        // Allow some slack, because the network may deliver two polls closer together than they were sent.
        let interval = Duration::from_secs(POLL_INTERVAL_S).mul_f32(0.8);
        if self
            .inner
            .polls
            .is_too_fast(device_code.handle(), interval, Instant::now())
        {
            return Err(DeviceError::SlowDown);
        }
        Ok(())
    }

    /// Handles a device's poll, and returns tokens once the user has approved. The request is deleted in the
    /// transaction that creates the session, so a device code can be redeemed only once.
    pub async fn device_poll(
        &self,
        device_code: &str,
        client_id: &str,
        caller: &Caller,
    ) -> Result<TokenResponse, DeviceError> {
        let presented =
            Secret::parse(SecretKind::DeviceCode, device_code).map_err(|_| DeviceError::Expired)?;
        let stored = self
            .store()
            .get(&device_key(presented.handle()))
            .await?
            .ok_or(DeviceError::Expired)?;
        let record: DeviceRecord = stored.read()?;
        let is_match = record.code.matches(&presented.hash()) && record.client_id == client_id;
        if !is_match || now_ms() >= record.end_ms {
            return Err(DeviceError::Expired);
        }
        self.enforce_poll_interval(&presented)?;
        let delete_request = Commit::default()
            .guard(&stored.key, stored.mod_revision)
            .delete(&stored.key)
            .delete(user_code_key(&record.user_code));
        match record.state {
            DeviceState::Pending => Err(DeviceError::Pending),
            DeviceState::Denied => {
                self.store().commit(delete_request).await?;
                Err(DeviceError::Denied)
            }
            DeviceState::Approved {
                principal,
                epoch,
                mfa_at,
                auth_at,
            } => {
                let snapshot = self.inner.authorizer.snapshot();
                let name = snapshot
                    .world()
                    .principal(principal)
                    .map_or("", |user| user.name.as_str());
                let actor = AuditActor::principal(&Subject::User(principal), name, caller);
                let holder = TokenHolder {
                    principal,
                    epoch,
                    mfa_at,
                    auth_at,
                };
                let tokens = self
                    .open_session(holder, client_id, delete_request, &actor, "by device")
                    .await?;
                Ok(tokens)
            }
        }
    }

    /// Records the signed-in user's decision on a device request.
    ///
    /// # Errors
    /// 404 for an unknown or expired code, 429 after too many of them from the same address, 401 if the
    /// client requires a more recent sign-in than the browser's.
    pub async fn device_decide(
        &self,
        typed_code: &str,
        browser: &Browser,
        decision: Decision,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let (stored, pending) = self.find_device_rate_limited(typed_code, caller).await?;
        let commit = Commit::default().guard(&stored.key, stored.mod_revision);
        let (commit, client_name) = match pending {
            PendingDevice::Cli(mut record) => {
                record.state = match decision {
                    Decision::Approve => {
                        check_session_age(browser, record.max_age_s)?;
                        DeviceState::Approved {
                            principal: browser.principal,
                            epoch: browser.epoch,
                            mfa_at: browser.mfa_at(),
                            auth_at: Some(browser.auth_at()),
                        }
                    }
                    Decision::Deny => DeviceState::Denied,
                };
                (commit.put(&stored.key, &record), record.client_id)
            }
            PendingDevice::Client(mut record) => {
                self.decide_client_device(&mut record, browser, decision).await?;
                (commit.put(&stored.key, &record), record.client_name.to_string())
            }
        };
        let action = match decision {
            Decision::Approve => "device.approve",
            Decision::Deny => "device.deny",
        };
        let handle = stored.key.rsplit('/').next().unwrap_or_default();
        let target = format!("device/{handle}");
        self.commit(commit.audit(&browser.audit_actor(caller), action, &target, &client_name))
            .await?;
        tracing::info!(
            user = browser.name().as_str(),
            ?decision,
            "a device request was approved or denied"
        );
        Ok(())
    }

    /// Describes the pending request with this user code.
    ///
    /// # Errors
    /// 404 for an unknown or expired code, 429 after too many of them from the same address.
    pub async fn device_summary(&self, typed_code: &str, caller: &Caller) -> Result<DeviceSummary, ApiError> {
        let (_, pending) = self.find_device_rate_limited(typed_code, caller).await?;
        Ok(match pending {
            PendingDevice::Cli(record) => DeviceSummary {
                client: record.client_id,
                scopes: None,
                address: record.address,
            },
            PendingDevice::Client(record) => DeviceSummary {
                client: record.client_name.to_string(),
                scopes: Some(Scopes::parse(&record.scope)),
                address: Some(record.address),
            },
        })
    }

    /// Like [`Self::find_device`], but limits how many wrong codes an address can try.
    async fn find_device_rate_limited(
        &self,
        typed_code: &str,
        caller: &Caller,
    ) -> Result<(StoredEntry, PendingDevice), ApiError> {
        let failures = &self.inner.failure_limiter;
        let address = caller.origin.address;
        refuse_when_limited(failures.wait_time(address, USER_CODE_LIMITER_KEY, Instant::now()))?;
        let Some(found) = self.find_device(typed_code).await? else {
            failures.record_failure(address, USER_CODE_LIMITER_KEY, Instant::now());
            return Err(unknown_code());
        };
        Ok(found)
    }

    /// Finds a request by its user code. Returns `None` if the request is unknown, expired or already
    /// decided.
    async fn find_device(
        &self,
        typed_code: &str,
    ) -> Result<Option<(StoredEntry, PendingDevice)>, StoreError> {
        let Some(code) = normalise(typed_code) else {
            return Ok(None);
        };
        let Some(lookup) = self.store().get(&user_code_key(&code)).await? else {
            return Ok(None);
        };
        let handle = lookup.read::<UserCodeRecord>()?.device;

        // The handle belongs either to an OAuth client's request or to a request of the CLI.
        if let Some((stored, record)) = self.client_device(&handle).await? {
            let is_pending = !record.denied && record.grant.is_none();
            return Ok(is_pending.then(|| (stored, PendingDevice::Client(Box::new(record)))));
        }
        let Some(stored) = self.store().get(&device_key(&handle)).await? else {
            return Ok(None);
        };
        let record: DeviceRecord = stored.read()?;
        let is_pending = record.state == DeviceState::Pending && now_ms() < record.end_ms;
        Ok(is_pending.then_some((stored, PendingDevice::Cli(record))))
    }
}
