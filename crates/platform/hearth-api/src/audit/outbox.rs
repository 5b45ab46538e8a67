//! The outbox, which stores audit records in Chainfire (the cluster's key-value store) until Aegis (the IAM
//! service) collects them. Records of concurrent requests are written in one transaction, and each tenant has
//! its own size limit.
//!
//! Records are queued in memory until they are written, so a crash loses them. A successful request therefore
//! waits for its `Receipt` before it is acknowledged. Requests do not wait while Chainfire is full, because
//! the deletions that free space must still succeed.
//!
//! A *tenant* is whoever a limit applies to: one caller, or all service accounts of a project together.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use chainfire_client::{Client, Op, TableError, Txn};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::{Kind, Tasks};
use iam_client::access::RequestAccess;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{Entry, Event, MAX_ENTRY_EVENTS};

const VERSION: u32 = 1;
const MAX_TXN_EVENTS: usize = 128;
/// Maximum size of a tenant's uncollected records: about 4000 records.
const MAX_TENANT_BYTES: usize = 2 << 20;
const MAX_ADMINISTRATOR_BYTES: usize = 32 << 20;
/// Minimum time between two measurements of the outbox of a tenant that is at its limit.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of records per tenant that are queued in memory while writes to Chainfire fail.
const MAX_QUEUED: usize = 2000;
/// Maximum number of refused requests without any effect that are recorded per tenant and `REFUSAL_PERIOD`.
const MAX_REFUSALS: u32 = 600;
const REFUSAL_PERIOD: Duration = Duration::from_secs(600);
/// How long a successful request waits for its record to be stored.
const SUCCESS_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a refused request waits for its record to be stored.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Writes a service's audit records to Chainfire.
#[derive(Clone, Debug)]
pub struct Outbox(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    client: Client,
    prefix: String,
    tasks: Tasks,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    queue: VecDeque<QueuedEvent>,
    /// Whether a writer task is running. There is at most one.
    is_writing: bool,
    /// The error of the last write, until one succeeds. `ResourceExhausted` means that Chainfire is full.
    last_failure: Option<ErrorKind>,
    tenants: HashMap<String, TenantUsage>,
}

#[derive(Debug)]
struct QueuedEvent {
    tenant: String,
    event: Event,
    /// Wakes the waiting request. `None` once that has happened.
    done: Option<oneshot::Sender<()>>,
}

#[derive(Debug, Default)]
struct TenantUsage {
    /// The size of the tenant's outbox at the last measurement, plus what this server has written since.
    bytes: usize,
    measured_at: Option<Instant>,
    refusals: u32,
    first_refusal_at: Option<Instant>,
}

impl State {
    fn queued_count(&self, tenant: &str) -> usize {
        self.queue.iter().filter(|queued| queued.tenant == tenant).count()
    }
}

impl TenantUsage {
    /// Counts a refused request, and returns the total in the current [`REFUSAL_PERIOD`].
    fn count_refusal(&mut self) -> u32 {
        if self
            .first_refusal_at
            .is_none_or(|time| time.elapsed() > REFUSAL_PERIOD)
        {
            self.refusals = 0;
            self.first_refusal_at = Some(Instant::now());
        }
        self.refusals = self.refusals.saturating_add(1);
        self.refusals
    }
}

impl QueuedEvent {
    /// Wakes the request that is waiting for this record.
    fn release(&mut self) {
        if let Some(done) = self.done.take() {
            // Ignore the error, because the client may have disconnected.
            let _ = done.send(());
        }
    }
}

/// Lets a request wait until its record is stored.
pub(super) struct Receipt(oneshot::Receiver<()>);

impl Receipt {
    /// Returns whether the record was stored in time. Also returns `true` if Chainfire is full.
    pub(super) async fn wait_until_stored(self) -> bool {
        matches!(timeout(SUCCESS_TIMEOUT, self.0).await, Ok(Ok(())))
    }

    pub(super) async fn wait_briefly(self) {
        let _ = timeout(REFUSAL_TIMEOUT, self.0).await;
    }
}

impl Outbox {
    /// Creates the outbox under the prefix of a service's [`crate::RequestStore`].
    #[must_use]
    pub fn new(client: &Client, prefix: &str, tasks: &Tasks) -> Self {
        Self(Arc::new(Inner {
            client: client.clone(),
            prefix: format!("{prefix}audit/"),
            tasks: tasks.clone(),
            state: Mutex::default(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_usage<T>(&self, tenant: &str, change: impl FnOnce(&mut TenantUsage) -> T) -> T {
        change(self.state().tenants.entry(tenant.to_owned()).or_default())
    }

    /// Fails if the caller's tenant has too many uncollected records. The size is an estimate that only
    /// grows, so it is measured again in Chainfire before a request is refused, at most once per
    /// `MEASURE_INTERVAL`.
    pub(super) async fn admit(&self, access: &RequestAccess, is_deletion: bool) -> Result<(), ApiError> {
        let Some(tenant) = access.tenant() else {
            return Ok(());
        };
        let (mut bytes, measured_at) = self.with_usage(&tenant, |usage| (usage.bytes, usage.measured_at));
        // No caller has a lower limit than this.
        if bytes < MAX_TENANT_BYTES {
            return Ok(());
        }
        let limit = limit_bytes(access, is_deletion);
        let may_remeasure = measured_at.is_none_or(|time| time.elapsed() > MEASURE_INTERVAL);
        if bytes >= limit && may_remeasure {
            bytes = self.remeasure(&tenant).await?;
        }
        if bytes < limit {
            return Ok(());
        }
        let message =
            "too many of your requests are waiting to be added to the audit log; nothing was changed";
        Err(ApiError::new(ErrorKind::ResourceExhausted, message)
            .hint("retry later; `hearth status` shows whether Aegis and FlareDB are running"))
    }

    /// Replaces the estimate of a tenant's outbox with its size in Chainfire, and returns that size.
    async fn remeasure(&self, tenant: &str) -> Result<usize, ApiError> {
        let prefix = format!("{}{tenant}/", self.0.prefix);
        let listing = self.0.client.list(prefix).await.map_err(TableError::from)?;
        let bytes: usize = listing.kvs.iter().map(|kv| kv.value.len()).sum();
        self.with_usage(tenant, |usage| {
            usage.bytes = bytes;
            usage.measured_at = Some(Instant::now());
        });
        Ok(bytes)
    }

    /// Returns the writes that store `(tenant, event)` pairs, and adds their size to each tenant's usage.
    pub(super) fn put_ops<'a>(&self, events: impl Iterator<Item = (&'a str, &'a Event)>) -> Vec<Op> {
        let mut by_tenant: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
        for (tenant, event) in events {
            by_tenant.entry(tenant).or_default().push(event);
        }
        let mut puts = Vec::new();
        for (tenant, events) in by_tenant {
            for chunk in events.chunks(MAX_ENTRY_EVENTS) {
                let entry_events = chunk.iter().map(|&event| event.clone()).collect();
                puts.push(self.put_op(tenant, entry_events));
            }
        }
        puts
    }

    fn put_op(&self, tenant: &str, events: Vec<Event>) -> Op {
        // Serializing a plain struct cannot fail.
        let value = serde_json::to_vec(&Entry { v: VERSION, events }).unwrap_or_default();
        self.with_usage(tenant, |usage| usage.bytes += value.len());
        Op::put(
            format!("{}{tenant}/{}", self.0.prefix, uuid::Uuid::now_v7()),
            value,
        )
    }

    /// Queues an event, and starts the writer task if it is not running.
    ///
    /// An event that `had_no_effect` counts as a refusal. Returns `None` if the event is skipped because it
    /// is a refusal beyond the tenant's `MAX_REFUSALS`.
    pub(super) fn enqueue(&self, tenant: String, mut event: Event, had_no_effect: bool) -> Option<Receipt> {
        if had_no_effect {
            let refusals = self.with_usage(&tenant, TenantUsage::count_refusal);
            if refusals > MAX_REFUSALS {
                return None;
            }
            if refusals == MAX_REFUSALS {
                event.detail =
                    "this caller's further refusals are not recorded for up to 10 minutes".to_owned();
            }
        }

        let (done, receipt) = oneshot::channel();
        let mut queued = QueuedEvent {
            tenant,
            event,
            done: Some(done),
        };
        let mut state = self.state();
        let is_store_full = state.last_failure == Some(ErrorKind::ResourceExhausted);
        if is_store_full {
            queued.release();
        }
        if state.last_failure.is_some() && state.queued_count(&queued.tenant) >= MAX_QUEUED {
            // The record is only logged. Dropping it makes its receipt fail, unless it was released above.
            tracing::warn!(event = ?queued.event, "cannot store an audit record");
        } else {
            state.queue.push_back(queued);
        }

        let was_writing = std::mem::replace(&mut state.is_writing, true);
        drop(state);
        // A request that is dropped during the runtime's shutdown also queues an event. No task can be
        // spawned then, so check that there is a runtime.
        if !was_writing && tokio::runtime::Handle::try_current().is_ok() {
            self.spawn_writer();
        }
        Some(Receipt(receipt))
    }

    fn spawn_writer(&self) {
        let outbox = self.clone();
        self.0.tasks.spawn("audit outbox", Kind::Background, async move {
            while let Some(batch) = outbox.next_batch() {
                outbox.write(batch).await;
            }
            Ok(())
        });
    }

    /// Takes the next batch, or marks the writer as stopped. Both happen under one lock, so an event that is
    /// queued at the same moment is either in the batch or starts a new writer.
    fn next_batch(&self) -> Option<Vec<QueuedEvent>> {
        let mut state = self.state();
        let count = state.queue.len().min(MAX_TXN_EVENTS);
        state.is_writing = count > 0;
        if count == 0 {
            return None;
        }
        Some(state.queue.drain(..count).collect())
    }

    /// Writes a batch and releases its requests. If the server shuts down first, logs all unwritten records
    /// instead.
    async fn write(&self, mut batch: Vec<QueuedEvent>) {
        let puts = self.put_ops(batch.iter().map(|queued| (queued.tenant.as_str(), &queued.event)));
        let shutdown_deadline = async {
            self.0.tasks.stopping().await;
            tokio::time::sleep(hearth_service::server::DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = self.commit(puts, &mut batch) => batch.iter_mut().for_each(QueuedEvent::release),
            () = shutdown_deadline => {
                batch.extend(self.state().queue.drain(..));
                for queued in batch {
                    tracing::warn!(event = ?queued.event, "cannot store an audit record");
                }
            }
        }
    }

    /// Retries the transaction until it succeeds. Every attempt writes the same keys, so a lost
    /// acknowledgement creates no duplicates.
    async fn commit(&self, puts: Vec<Op>, batch: &mut [QueuedEvent]) {
        while let Err(error) = self.0.client.txn(Txn::new().then(puts.clone())).await {
            let previous_failure = self.state().last_failure.replace(error.kind());
            if previous_failure.is_none() {
                tracing::warn!(%error, "cannot store audit records; retrying");
            }
            // If Chainfire is full, release the waiting requests, so that the deletions that free space are
            // not blocked.
            if error.kind() == ErrorKind::ResourceExhausted {
                batch.iter_mut().for_each(QueuedEvent::release);
                self.state().queue.iter_mut().for_each(QueuedEvent::release);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        self.state().last_failure = None;
    }
}

/// Returns the size of uncollected records at which a request is refused. Deletions get a higher limit, so
/// that a leaked key that has filled the outbox can still be revoked.
fn limit_bytes(access: &RequestAccess, is_deletion: bool) -> usize {
    match (access.is_administrator(), is_deletion) {
        (true, true) => usize::MAX,
        (true, false) => MAX_ADMINISTRATOR_BYTES,
        (false, true) => 2 * MAX_TENANT_BYTES,
        (false, false) => MAX_TENANT_BYTES,
    }
}

#[cfg(test)]
mod guard_tests;
