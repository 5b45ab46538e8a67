//! [`App`], the state that the API's handlers share, and common helpers. Every API operation takes the
//! caller's [`OpContext`].
//!
//! There are three kinds of zone. *Built-in* zones exist by configuration: the cluster's domain, its reverse
//! zones and each `PROJECT.DOMAIN`. Projects create *primary* zones. *Secondary* zones are transferred from
//! other servers. Handlers write to Chainfire; the *state task* watches Chainfire and publishes what this
//! server answers with.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use axum::extract::FromRef;
use bytes::Bytes;
use chainfire_client::{Client, Compare, Op, Txn};
use flashdns_core::{DnsName, RrSet, Snapshot, dnssec::roll::Timing, serial};
use flashdns_nameserver::{
    clock::Clock,
    config::Zones,
    store::{
        keys::Keyring,
        primary::{PrimaryZone, PrimaryZones},
        secondary::SecondaryZones,
        state::NamePage,
        state_task::Event,
    },
    transfer::notify::ZoneId,
};
use hearth_api::dry_run::DryRunState;
use hearth_seal::Sealer;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::Authorizer;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::{ledger::QuotaLedger, zone_writer::ZoneLocks};

/// How long a request waits for this server to serve its write. The write is committed either way.
const SERVE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request waits for this server to load a change of a primary zone.
const ZONE_LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request waits for this server to sign a change of a primary zone.
const SIGN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of stored names in one built-in zone, so that a tenant cannot fill Chainfire.
pub(crate) const MAX_NAMES_PER_ZONE: usize = 10_000;
/// Maximum number of record types at one name.
pub(crate) const MAX_SETS_PER_NAME: usize = 64;

/// Maximum number of zone files that are parsed concurrently, which bounds memory and CPU use.
const MAX_READERS: usize = 2;

/// The state that the handlers share.
#[derive(Clone, Debug)]
pub(crate) struct App {
    pub(crate) zones: Arc<Zones>,
    pub(crate) store: Client,
    pub(crate) tasks: hearth_service::tasks::Tasks,
    pub(crate) state_task: mpsc::Sender<Event>,
    pub(crate) published: Arc<ArcSwap<Snapshot>>,
    pub(crate) authorizer: Authorizer,
    /// Whether creating a TSIG key needs an API key or a token issued for that purpose, rather than an
    /// ordinary access token.
    pub(crate) keys_need_credentials_token: bool,
    /// Limits the number of zone files that are parsed concurrently.
    pub(crate) readers: Arc<Semaphore>,
    pub(crate) keys: Arc<ArcSwap<Keyring>>,
    pub(crate) primaries: Arc<ArcSwap<PrimaryZones>>,
    pub(crate) zone_locks: Arc<ZoneLocks>,
    /// Checks and reserves the projects' quotas.
    pub(crate) ledger: Arc<QuotaLedger>,
    /// Requests that a zone's secondaries be notified again.
    pub(crate) notify_requests: mpsc::Sender<ZoneId>,
    pub(crate) secondaries: Arc<ArcSwap<SecondaryZones>>,
    /// Encrypts secrets. Without it, TSIG and DNSSEC keys are unavailable.
    pub(crate) sealer: Option<Arc<Sealer>>,
    pub(crate) clock: Clock,
    pub(crate) signing_progress: watch::Receiver<()>,
    /// The intervals of DNSSEC key rollovers.
    pub(crate) timing: Timing,
}

impl App {
    pub(crate) fn readers() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(MAX_READERS))
    }
}

/// Conditions and operations that a change adds to its own transaction.
#[derive(Clone, Debug, Default)]
pub(super) struct ExtraWrites {
    pub(super) when: Vec<Compare>,
    pub(super) then: Vec<Op>,
}

impl ExtraWrites {
    pub(super) fn into_txn(self) -> Txn {
        Txn::new().when(self.when).then(self.then)
    }
}

impl FromRef<App> for Authorizer {
    fn from_ref(app: &App) -> Self {
        app.authorizer.clone()
    }
}

pub(super) fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

/// Returns the error for a compare-and-swap loop that ran out of attempts. Nothing was written.
pub(super) fn contended(zone: &DnsName) -> ApiError {
    ApiError::new(
        ErrorKind::Conflict,
        format!("too many concurrent changes to `{zone}`; nothing was changed"),
    )
    .hint("try again")
}

pub(super) fn store_error(error: chainfire_client::Error) -> ApiError {
    let message = match error {
        chainfire_client::Error::UnknownOutcome { .. } => {
            "Chainfire did not confirm the change; list the records before retrying"
        }
        _ => "Chainfire is not accepting writes; DNS queries are still answered",
    };
    let kind = match error.kind() {
        ErrorKind::DeadlineExceeded => ErrorKind::DeadlineExceeded,
        ErrorKind::Unavailable => ErrorKind::Unavailable,
        ErrorKind::ResourceExhausted => {
            return ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("Chainfire is rejecting writes: {error}"),
            )
            .hint("delete unused zones and records; `hearth status` shows whether Chainfire is full")
            .source(error);
        }
        _ => return ApiError::internal("changing the record", error),
    };
    ApiError::new(kind, message)
        .hint("check Chainfire with `hearth status`")
        .source(error)
}

impl App {
    /// Sends a request to the state task and waits for the reply.
    async fn request_state<T>(&self, event: impl FnOnce(oneshot::Sender<T>) -> Event) -> Result<T, ApiError> {
        let (reply, response) = oneshot::channel();
        let stopping = || ApiError::new(ErrorKind::Unavailable, "the server is stopping");
        self.state_task.send(event(reply)).await.map_err(|_| stopping())?;
        response.await.map_err(|_| stopping())
    }

    /// Returns a page of a built-in zone's names, from this server's state.
    pub(crate) async fn list_local_names(
        &self,
        zone: &DnsName,
        after: Option<String>,
        limit: usize,
    ) -> Result<NamePage, ApiError> {
        let zone = zone.clone();
        self.request_state(|reply| Event::List {
            zone,
            after,
            limit,
            reply,
        })
        .await
    }

    /// Returns the values of watched keys, from this server's state.
    pub(super) async fn local_values(&self, keys: Vec<String>) -> Result<Vec<Option<Bytes>>, ApiError> {
        self.request_state(|reply| Event::Values { keys, reply }).await
    }

    /// Returns the records that names of the built-in zones would serve if nothing were stored at them.
    pub(crate) async fn generated_records(
        &self,
        names: Vec<DnsName>,
    ) -> Result<BTreeMap<DnsName, Vec<RrSet>>, ApiError> {
        let stored = names.into_iter().map(|name| (name, Vec::new())).collect();
        self.request_state(|reply| Event::Answers { stored, reply }).await
    }

    /// Runs work that grows with a zone's size on a blocking thread, so that it does not delay other
    /// requests.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let result = tokio::task::spawn_blocking(work).await;
        result.map_err(|error| ApiError::internal("processing the zone", error))
    }

    /// Waits briefly until this server serves a revision, so that the caller can read its own write.
    pub(crate) async fn wait_until_served(&self, revision: i64) {
        // A timeout is harmless: the write is committed, and every server will apply it.
        self.wait_for(revision, SERVE_TIMEOUT).await;
    }

    /// Like [`Self::wait_until_served`], but with a timeout that allows for loading a whole zone. Returns
    /// whether the revision is served.
    pub(super) async fn wait_until_zone_served(&self, revision: i64) -> bool {
        self.wait_for(revision, ZONE_LOAD_TIMEOUT).await
    }

    /// Waits briefly until DNSSEC queries see this version of a zone, or a later one. They get the last completely
    /// signed version.
    pub(super) async fn wait_until_signed(&self, zone: &PrimaryZone) {
        if self.store.is_dry_run() {
            return;
        }
        let is_signed = |_: &()| {
            let primaries = self.primaries.load();
            let Some(current) = primaries.by_id.get(&zone.id) else {
                return true;
            };
            let signed_serial = current.tree().signed_serial(self.clock.now_s());
            !serial::is_newer(zone.serial(), signed_serial)
        };
        let mut progress = self.signing_progress.clone();
        // A timeout is harmless: the write is committed, and the signer will reach it.
        let _ = tokio::time::timeout(SIGN_TIMEOUT, progress.wait_for(is_signed)).await;
    }

    async fn wait_for(&self, revision: i64, max_wait: Duration) -> bool {
        if self.store.is_dry_run() {
            // The state task never sees a dry run's writes, so load them into the dry run's own zones.
            return self.simulate_background_work().await.is_ok();
        }
        let served = self.request_state(|reply| Event::WaitForRevision { revision, reply });
        matches!(tokio::time::timeout(max_wait, served).await, Ok(Ok(())))
    }
}
