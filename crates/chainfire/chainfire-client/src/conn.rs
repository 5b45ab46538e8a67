//! [`Client`] and its connection state: one lazily connected channel per endpoint, the current endpoint, and
//! the retry loop.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use hearth_service::{
    SyncArc,
    client::{AddressError, ChannelOptions, channel, external_channel},
    external_tls::ExternalTls,
    tls::Identity,
};
use hearth_types::Backoff;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Status, metadata::MetadataValue, transport::Channel};

use crate::{
    ClientConfig, Error, Result,
    error::{AttemptFailure, classify_status},
    login::{self, AuthChannel, Login},
    overlay::{self, Overlay},
    wire::etcdserverpb::{
        cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, watch_client::WatchClient,
    },
};

/// Time limit for a call, including retries. Overridden by [`Client::with_deadline`].
pub(crate) const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);
/// Time limit for one read attempt, after which the next endpoint is tried.
const READ_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of re-authentications in one call. More than one may be needed, because every change to
/// users or roles invalidates the token.
const MAX_SIGN_INS: u32 = 5;
/// Time limit for a status request to one member.
pub(crate) const STATUS_DEADLINE: Duration = Duration::from_secs(2);
/// Delays between rounds. A round ends when every endpoint has failed once.
const ROUND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The identity required in a member's certificate. Other servers signed by the cluster CA are rejected.
const SERVER_IDENTITY: &str = "service/chainfire";
/// Maximum response size. It is generous because a watch delivers a whole revision in one message.
const MAX_REPLY_BYTES: usize = 512 * 1024 * 1024;

/// A handle on a Chainfire cluster. Cloning is cheap and shares the connections.
#[derive(Clone, Debug)]
pub struct Client {
    shared: SyncArc<Shared>,
    deadline: Duration,
    attempt_timeout: Duration,
    /// The in-memory view that takes the writes of a dry run. `None` for an ordinary client.
    pub(crate) overlay: Option<SyncArc<Overlay>>,
}

#[derive(Debug)]
struct Shared {
    endpoints: Vec<(String, Channel)>,
    /// Index of the endpoint that currently receives calls.
    current: AtomicUsize,
    /// User name, password and token, if the client authenticates as a user.
    login: Option<Arc<Login>>,
}

/// Determines whether a call may be retried after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A read, or a write that is safe to repeat. It may always be retried.
    Idempotent,
    /// Idempotent but possibly slow, so one attempt may use the whole deadline.
    Slow,
    /// Retried only if it is known not to have been applied.
    Write,
}

impl Client {
    /// Creates a client for the members in `config`. It connects on first use. Without an identity it uses
    /// plain text, which is meant only for tools on loopback.
    pub fn connect(config: &ClientConfig, identity: Option<Identity>) -> Result<Client> {
        Client::open(
            config,
            &|endpoint| open_channel(endpoint, identity.as_ref()),
            None,
        )
    }

    /// Like [`Self::connect`], but authenticates as the user `name` (etcd's `--user`).
    ///
    /// The client signs in on first use and again whenever its token becomes invalid. A wrong password fails
    /// the call with [`Error::Etcd`]. The name is ignored if authentication is disabled.
    pub fn connect_as(
        config: &ClientConfig,
        identity: Option<Identity>,
        name: impl Into<String>,
        password: impl Into<String>,
    ) -> Result<Client> {
        let login = Login::new(name.into(), password.into());
        Client::open(
            config,
            &|endpoint| open_channel(endpoint, identity.as_ref()),
            Some(login),
        )
    }

    /// Creates a client for members that run outside a Hearth cluster, using the operator's own certificates
    /// or plain text. `user` is a name and a password.
    pub fn connect_standalone(
        config: &ClientConfig,
        tls: Option<&ExternalTls>,
        user: Option<(String, String)>,
    ) -> Result<Client> {
        let open_endpoint = |endpoint: &str| external_channel(endpoint, tls, &ChannelOptions::default());
        Client::open(
            config,
            &open_endpoint,
            user.map(|(name, password)| Login::new(name, password)),
        )
    }

    fn open(
        config: &ClientConfig,
        open_endpoint: &dyn Fn(&str) -> ChannelResult,
        login: Option<Login>,
    ) -> Result<Client> {
        if config.endpoints.is_empty() {
            return Err(Error::Endpoint {
                endpoint: String::new(),
                reason: "the list is empty".into(),
            });
        }
        let endpoints = config
            .endpoints
            .iter()
            .map(|endpoint| match open_endpoint(endpoint) {
                Ok(channel) => Ok((endpoint.clone(), channel)),
                Err(error) => Err(Error::Endpoint {
                    endpoint: endpoint.clone(),
                    reason: error.to_string(),
                }),
            })
            .collect::<Result<Vec<_>>>()?;
        let shared = Shared {
            endpoints,
            current: AtomicUsize::new(0),
            login: login.map(Arc::new),
        };
        Ok(Client {
            shared: SyncArc::new(shared),
            deadline: DEFAULT_DEADLINE,
            attempt_timeout: READ_ATTEMPT_TIMEOUT,
            overlay: None,
        })
    }

    /// Returns a clone with a different deadline for each call, including its retries.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Client {
        Client {
            deadline,
            ..self.clone()
        }
    }

    /// Returns a clone that waits `attempt_timeout` for one member to respond to a read before it tries the
    /// next.
    #[must_use]
    pub fn with_attempt_timeout(&self, attempt_timeout: Duration) -> Client {
        Client {
            attempt_timeout,
            ..self.clone()
        }
    }

    /// Returns a client that never modifies Chainfire.
    ///
    /// All reads see the revision of the first read, plus the client's own puts and transactions, which are
    /// applied in memory. Other calls fail, and watches see the real data. Clones share the same view.
    #[must_use]
    pub fn for_dry_run(&self) -> Client {
        Client {
            overlay: Some(SyncArc::new(Overlay::new(self.clone()))),
            ..self.clone()
        }
    }

    /// Whether this client was created by [`Self::for_dry_run`].
    pub fn is_dry_run(&self) -> bool {
        self.overlay.is_some()
    }

    /// Returns the keys that a dry run has written or deleted since this method was last called.
    pub async fn take_changed_keys(&self) -> std::collections::BTreeSet<bytes::Bytes> {
        match &self.overlay {
            Some(overlay) => overlay.take_changed().await,
            None => Default::default(),
        }
    }

    pub(crate) fn endpoints(&self) -> &[(String, Channel)] {
        &self.shared.endpoints
    }

    /// Discards the auth token if `status` rejects it. Returns whether to retry with a new token.
    pub(crate) fn discard_rejected_token(&self, status: &Status) -> bool {
        login::discard_rejected_token(self.login(), status.message())
    }

    pub(crate) fn login(&self) -> Option<&Arc<Login>> {
        self.shared.login.as_ref()
    }

    /// Returns the index and channel of the current endpoint.
    pub(crate) fn current(&self) -> (usize, Channel) {
        let index = self.shared.current.load(Ordering::Relaxed) % self.shared.endpoints.len();
        // `connect` rejects an empty list, so the index is in range.
        let (_, channel) = &self.shared.endpoints[index];
        (index, channel.clone())
    }

    /// Switches to the endpoint after `failed`, unless a concurrent call has already switched.
    pub(crate) fn rotate(&self, failed: usize) {
        let next = (failed + 1) % self.shared.endpoints.len();
        let _ = self
            .shared
            .current
            .compare_exchange(failed, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Runs `attempt`, retrying on other endpoints with backoff as far as `kind` and the deadline allow.
    pub(crate) async fn call<T, F, Fut>(&self, kind: CallKind, attempt: F) -> Result<T>
    where
        F: Fn(AuthChannel) -> Fut,
        Fut: Future<Output = std::result::Result<T, Status>>,
    {
        if self.is_dry_run() {
            return Err(overlay::unsupported());
        }
        let deadline = Instant::now() + self.deadline;
        let mut backoff = ROUND_BACKOFF;
        let mut failures = 0;
        let mut sign_ins = 0;
        // The error that caused the last backoff. If the deadline expires during an attempt, it is more
        // informative than a timeout.
        let mut last_error = None;
        loop {
            let (index, channel) = self.current();
            let attempt_deadline = match kind {
                CallKind::Idempotent => deadline.min(Instant::now() + self.attempt_timeout),
                // Abandoning a write leaves its outcome unknown, so it gets the whole deadline.
                CallKind::Write | CallKind::Slow => deadline,
            };

            // Sign in if necessary, then send the call. In both results, the outer error is a timeout.
            let signed_in = timeout_at(attempt_deadline, login::sign_in(self.login(), channel)).await;
            let failure = match signed_in {
                Ok(Ok(authenticated)) => match timeout_at(attempt_deadline, attempt(authenticated)).await {
                    Ok(Ok(reply)) => return Ok(reply),
                    // A call with a rejected token was not applied, so even a write may be repeated.
                    Ok(Err(status)) if sign_ins < MAX_SIGN_INS && self.discard_rejected_token(&status) => {
                        sign_ins += 1;
                        continue;
                    }
                    Ok(Err(status)) => classify_status(&status),
                    Err(_elapsed) => AttemptFailure::Unknown("no answer within the deadline".into()),
                },
                Ok(Err(status)) => classify_sign_in_status(&status),
                Err(_elapsed) => AttemptFailure::NotApplied(Error::Unavailable {
                    detail: "no answer to the sign-in within the deadline".into(),
                }),
            };

            // Rotate even if this call returns now, so that the next call does not wait for the same
            // unresponsive member.
            if !matches!(failure, AttemptFailure::Final(_)) {
                self.rotate(index);
            }

            // Return unless the call may be retried.
            let error = match failure {
                AttemptFailure::Final(error) => return Err(error),
                AttemptFailure::NotApplied(error) => error,
                AttemptFailure::Unknown(detail) => {
                    if kind == CallKind::Write {
                        return Err(Error::UnknownOutcome { detail });
                    }
                    if Instant::now() >= deadline {
                        return Err(last_error.unwrap_or(Error::Timeout));
                    }
                    Error::Unavailable { detail }
                }
            };

            // Try the next endpoint at once, but back off when every endpoint has failed.
            failures += 1;
            let is_end_of_round = failures % self.shared.endpoints.len() == 0;
            if is_end_of_round {
                let retry_at = Instant::now() + backoff.next_delay();
                if retry_at >= deadline {
                    return Err(error);
                }
                last_error = Some(error);
                sleep_until(retry_at).await;
            }
        }
    }
}

/// Classifies a failed sign-in. The call itself was not sent yet, so its outcome is never unknown.
fn classify_sign_in_status(status: &Status) -> AttemptFailure {
    match classify_status(status) {
        AttemptFailure::Unknown(detail) => AttemptFailure::NotApplied(Error::Unavailable { detail }),
        other => other,
    }
}

type ChannelResult = std::result::Result<Channel, AddressError>;

/// Opens a channel: mutual TLS with an identity, plain text without one.
fn open_channel(endpoint: &str, identity: Option<&Identity>) -> ChannelResult {
    let options = ChannelOptions {
        expected_identity: Some(SERVER_IDENTITY),
        ..ChannelOptions::default()
    };
    channel(endpoint, identity, &options)
}

/// Wraps a message in a request. The `hasleader` metadata makes a member without a leader fail immediately
/// instead of blocking the caller.
pub(crate) fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    // The reserve is the last fifth of the storage quota, which ordinary writes must leave free.
    if crate::reserve::must_avoid_reserve() {
        request
            .metadata_mut()
            .insert(crate::OUTSIDE_RESERVE_KEY, MetadataValue::from_static("true"));
    }
    request
}

pub(crate) fn kv_stub(channel: AuthChannel) -> KvClient<AuthChannel> {
    KvClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES)
}

pub(crate) fn watch_stub(channel: AuthChannel) -> WatchClient<AuthChannel> {
    WatchClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES)
}

pub(crate) fn lease_stub(channel: AuthChannel) -> LeaseClient<AuthChannel> {
    LeaseClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES)
}

pub(crate) fn cluster_stub(channel: AuthChannel) -> ClusterClient<AuthChannel> {
    ClusterClient::new(channel)
}

pub(crate) fn maintenance_stub(channel: AuthChannel) -> MaintenanceClient<AuthChannel> {
    MaintenanceClient::new(channel)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_call_after_a_timeout_goes_to_the_next_member() {
        for kind in [CallKind::Write, CallKind::Slow, CallKind::Idempotent] {
            // These endpoints are never dialled.
            let config = ClientConfig::new(["127.0.0.1:1", "127.0.0.1:2"]);
            let client = Client::connect(&config, None)
                .unwrap()
                .with_deadline(Duration::from_millis(1));
            let outcome: Result<()> = client.call(kind, |_| std::future::pending()).await;
            assert!(
                matches!(outcome, Err(Error::Timeout | Error::UnknownOutcome { .. })),
                "{outcome:?}"
            );
            let (endpoint_index, _) = client.current();
            assert_eq!(endpoint_index, 1, "{kind:?}");
        }
    }

    #[tokio::test]
    async fn a_write_is_repeated_only_if_it_was_not_applied_and_a_dry_run_sends_none() {
        // These endpoints are never dialled.
        let config = ClientConfig::new(["127.0.0.1:1", "127.0.0.1:2"]);
        let client = Client::connect(&config, None).unwrap();
        let dry_run = client.for_dry_run();
        // The first attempt fails with `first_error`, and a second attempt would succeed. A reset connection
        // leaves the outcome unknown, whereas a member without a leader has applied nothing.
        for (sender, kind, first_error, expected_attempts) in [
            (&client, CallKind::Write, "connection reset", 1),
            (&client, CallKind::Write, "etcdserver: no leader", 2),
            (&client, CallKind::Idempotent, "connection reset", 2),
            (&dry_run, CallKind::Write, "connection reset", 0),
        ] {
            let attempts = std::cell::Cell::new(0_u32);
            let call = sender.call(kind, |_| {
                attempts.set(attempts.get() + 1);
                std::future::ready(match attempts.get() {
                    1 => Err(Status::unavailable(first_error)),
                    _ => Ok(()),
                })
            });
            let outcome = call.await;
            assert_eq!(attempts.get(), expected_attempts, "{kind:?} {first_error}");
            let is_retried = expected_attempts == 2;
            assert_eq!(outcome.is_ok(), is_retried, "{outcome:?}");
        }
    }
}
