//! The shared connection state: one lazy channel per endpoint, the one in use, and the retry rule.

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
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Status, metadata::MetadataValue, transport::Channel};

use crate::{
    ClientConfig, Error, Result,
    error::{Attempt, judge},
    login::{self, Link, Login},
    overlay::{self, Overlay},
    wire::etcdserverpb::{
        cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, watch_client::WatchClient,
    },
};

/// Time a call may take with all its retries, unless [`Client::with_deadline`] says otherwise.
pub(crate) const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);
/// Time one attempt of a read may take before the next endpoint is asked.
const READ_ATTEMPT: Duration = Duration::from_secs(3);
/// How often one call signs in anew: users and roles may change while it is repeated.
const MAX_SIGN_INS: u32 = 5;
/// Time a member has to say how it is.
pub(crate) const STATUS_DEADLINE: Duration = Duration::from_secs(2);
/// Pause after every endpoint has failed once; doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// Longest pause between rounds over the endpoints.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The certificate that a member must show; any other server of our CA is refused.
const SERVER_IDENTITY: &str = "service/chainfire";
/// Replies may be as large as the server makes them (a watch delivers a revision in one piece).
const MAX_REPLY_BYTES: usize = 512 * 1024 * 1024;

/// A handle on a Chainfire cluster. Cloning is cheap and shares the connections.
#[derive(Clone, Debug)]
pub struct Client {
    shared: SyncArc<Shared>,
    deadline: Duration,
    attempt_timeout: Duration,
    pub(crate) overlay: Option<SyncArc<Overlay>>,
}

#[derive(Debug)]
struct Shared {
    endpoints: Vec<(String, Channel)>,
    /// Index of the endpoint that calls go to now.
    current: AtomicUsize,
    /// Who the client is beyond its certificate.
    login: Option<Arc<Login>>,
}

/// What may be done with a call whose fate is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Changes nothing (or nothing that a repetition would change): repeat freely.
    Idempotent,
    /// The same, and it may take long: one attempt gets all the time there is.
    Slow,
    /// Repeat only when provably not applied.
    Write,
}

impl Client {
    /// A client of the members in `config`; connects when first used. Without an identity it speaks plain text
    /// (loopback tools only).
    pub fn connect(config: &ClientConfig, identity: Option<Identity>) -> Result<Client> {
        Client::open(
            config,
            &|endpoint| open_channel(endpoint, identity.as_ref()),
            None,
        )
    }

    /// The same as the user `name` (etcd's `--user`). It signs in when first used and again whenever its token ends; a
    /// wrong password is an [`Error::Etcd`] of the call. Where authentication is off, the name does not matter.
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

    /// A client of members that run outside a Hearth cluster, with their user's own certificates or in plain text.
    /// `user` is a name and a password.
    pub fn connect_standalone(
        config: &ClientConfig,
        tls: Option<&ExternalTls>,
        user: Option<(String, String)>,
    ) -> Result<Client> {
        let open = |endpoint: &str| external_channel(endpoint, tls, &ChannelOptions::default());
        Client::open(
            config,
            &open,
            user.map(|(name, password)| Login::new(name, password)),
        )
    }

    fn open(config: &ClientConfig, open: &dyn Fn(&str) -> Opened, login: Option<Login>) -> Result<Client> {
        if config.endpoints.is_empty() {
            return Err(Error::Endpoint {
                endpoint: String::new(),
                reason: "the list is empty".into(),
            });
        }
        let endpoints = config
            .endpoints
            .iter()
            .map(|endpoint| match open(endpoint) {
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
            attempt_timeout: READ_ATTEMPT,
            overlay: None,
        })
    }

    /// The same client with another deadline for each call (retries included).
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Client {
        Client {
            deadline,
            ..self.clone()
        }
    }

    /// The same client, which waits this long for one member's response to a read before it asks the next.
    #[must_use]
    pub fn with_attempt_timeout(&self, attempt_timeout: Duration) -> Client {
        Client {
            attempt_timeout,
            ..self.clone()
        }
    }

    /// A client that never changes the store. It reads the revision of its first read, with its own puts and transactions
    /// applied in memory. Its other calls fail, and its watches see the real store. Its clones share the view.
    #[must_use]
    pub fn for_dry_run(&self) -> Client {
        Client {
            overlay: Some(SyncArc::new(Overlay::new(self.clone()))),
            ..self.clone()
        }
    }

    /// Whether it comes from [`Self::for_dry_run`].
    pub fn is_dry_run(&self) -> bool {
        self.overlay.is_some()
    }

    /// The keys that a dry run has written or deleted since the last call.
    pub async fn take_changed_keys(&self) -> std::collections::BTreeSet<bytes::Bytes> {
        match &self.overlay {
            Some(overlay) => overlay.take_changed().await,
            None => Default::default(),
        }
    }

    pub(crate) fn endpoints(&self) -> &[(String, Channel)] {
        &self.shared.endpoints
    }

    /// Whether a new token may help against this refusal.
    pub(crate) fn renews(&self, status: &Status) -> bool {
        login::renews(self.login(), status.message())
    }

    pub(crate) fn login(&self) -> Option<&Arc<Login>> {
        self.shared.login.as_ref()
    }

    /// The endpoint in use and its channel.
    pub(crate) fn current(&self) -> (usize, Channel) {
        let index = self.shared.current.load(Ordering::Relaxed) % self.shared.endpoints.len();
        // `connect` refuses an empty list, so the index is in range.
        let (_, channel) = &self.shared.endpoints[index];
        (index, channel.clone())
    }

    /// Moves on from a failed endpoint, unless somebody else already has.
    pub(crate) fn rotate(&self, failed: usize) {
        let next = (failed + 1) % self.shared.endpoints.len();
        let _ = self
            .shared
            .current
            .compare_exchange(failed, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Runs one call under the retry rule.
    pub(crate) async fn call<T, F, Fut>(&self, kind: CallKind, attempt: F) -> Result<T>
    where
        F: Fn(Link) -> Fut,
        Fut: Future<Output = std::result::Result<T, Status>>,
    {
        if self.is_dry_run() {
            return Err(overlay::unsupported());
        }
        let end = Instant::now() + self.deadline;
        let mut pause = FIRST_PAUSE;
        let mut failures = 0;
        let mut sign_ins = 0;
        // Why it goes on trying. When the time ends within an attempt, this says more than that.
        let mut refused = None;
        loop {
            let (index, channel) = self.current();
            let attempt_end = match kind {
                CallKind::Idempotent => end.min(Instant::now() + self.attempt_timeout),
                // A write that is given up is lost from sight: it gets all the time there is.
                CallKind::Write | CallKind::Slow => end,
            };
            let signed_in = timeout_at(attempt_end, login::sign_in(self.login(), channel)).await;
            let failed = match signed_in {
                Ok(Ok(link)) => match timeout_at(attempt_end, attempt(link)).await {
                    Ok(Ok(reply)) => return Ok(reply),
                    Ok(Err(status)) if sign_ins < MAX_SIGN_INS && self.renews(&status) => {
                        sign_ins += 1;
                        continue;
                    }
                    Ok(Err(status)) => judge(&status),
                    Err(_) => Attempt::Unknown("no answer within the deadline".into()),
                },
                // Nothing but the sign-in was sent.
                Ok(Err(status)) => match judge(&status) {
                    Attempt::Unknown(detail) => Attempt::NotApplied(Error::Unavailable { detail }),
                    judged => judged,
                },
                Err(_) => Attempt::NotApplied(Error::Unavailable {
                    detail: "no answer to the sign-in within the deadline".into(),
                }),
            };
            // Also when this call ends here: the next one should not wait for the same silent member.
            if !matches!(failed, Attempt::Final(_)) {
                self.rotate(index);
            }
            let error = match (failed, kind) {
                (Attempt::Final(error), _) => return Err(error),
                (Attempt::NotApplied(error), _) => error,
                (Attempt::Unknown(detail), CallKind::Write) => return Err(Error::UnknownOutcome { detail }),
                (Attempt::Unknown(_), _) if Instant::now() >= end => {
                    return Err(refused.unwrap_or(Error::Timeout));
                }
                (Attempt::Unknown(detail), _) => Error::Unavailable { detail },
            };
            failures += 1;
            if failures % self.shared.endpoints.len() == 0 {
                let wake = Instant::now() + pause;
                if wake >= end {
                    return Err(error);
                }
                refused = Some(error);
                sleep_until(wake).await;
                pause = (pause * 2).min(MAX_PAUSE);
            }
        }
    }
}

type Opened = std::result::Result<Channel, AddressError>;

/// The seam to the transport: plain text without an identity, mutual TLS with one.
fn open_channel(endpoint: &str, identity: Option<&Identity>) -> Opened {
    let options = ChannelOptions {
        expect: Some(SERVER_IDENTITY),
        ..ChannelOptions::default()
    };
    channel(endpoint, identity, &options)
}

/// Wraps a message; `hasleader` makes a member without a leader say so instead of keeping the caller waiting.
pub(crate) fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    if crate::reserve::is_outside() {
        request
            .metadata_mut()
            .insert(crate::OUTSIDE_RESERVE_KEY, MetadataValue::from_static("true"));
    }
    request
}

pub(crate) fn kv_stub(channel: Link) -> KvClient<Link> {
    KvClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES)
}

pub(crate) fn watch_stub(channel: Link) -> WatchClient<Link> {
    WatchClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES)
}

pub(crate) fn lease_stub(channel: Link) -> LeaseClient<Link> {
    LeaseClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES)
}

pub(crate) fn cluster_stub(channel: Link) -> ClusterClient<Link> {
    ClusterClient::new(channel)
}

pub(crate) fn maintenance_stub(channel: Link) -> MaintenanceClient<Link> {
    MaintenanceClient::new(channel)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_call_after_a_timeout_goes_to_the_next_member() {
        for kind in [CallKind::Write, CallKind::Slow, CallKind::Idempotent] {
            // Never dialled.
            let config = ClientConfig::new(["127.0.0.1:1", "127.0.0.1:2"]);
            let client = Client::connect(&config, None)
                .unwrap()
                .with_deadline(Duration::from_millis(1));
            let outcome: Result<()> = client.call(kind, |_| std::future::pending()).await;
            assert!(
                matches!(outcome, Err(Error::Timeout | Error::UnknownOutcome { .. })),
                "{outcome:?}"
            );
            assert_eq!(client.current().0, 1, "{kind:?}");
        }
    }

    #[tokio::test]
    async fn a_write_is_repeated_only_if_it_was_not_applied_and_a_dry_run_sends_none() {
        // Never dialled.
        let config = ClientConfig::new(["127.0.0.1:1", "127.0.0.1:2"]);
        let client = Client::connect(&config, None).unwrap();
        let dry_run = client.for_dry_run();
        for (sender, kind, first_answer, expected_attempts) in [
            (&client, CallKind::Write, "connection reset", 1),
            (&client, CallKind::Write, "etcdserver: no leader", 2),
            (&client, CallKind::Idempotent, "connection reset", 2),
            (&dry_run, CallKind::Write, "connection reset", 0),
        ] {
            let attempts = std::cell::Cell::new(0_u32);
            let call = sender.call(kind, |_| {
                attempts.set(attempts.get() + 1);
                std::future::ready(match attempts.get() {
                    1 => Err(Status::unavailable(first_answer)),
                    _ => Ok(()),
                })
            });
            let outcome = call.await;
            assert_eq!(attempts.get(), expected_attempts, "{kind:?} {first_answer}");
            assert_eq!(outcome.is_ok(), expected_attempts == 2, "{outcome:?}");
        }
    }
}
