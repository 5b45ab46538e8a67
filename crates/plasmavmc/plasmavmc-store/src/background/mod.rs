//! The driver of all background tasks.
//!
//! A task is a function that performs one pass. A pass must be safe to repeat and to cancel at any point. The
//! driver runs it at startup and whenever one of its triggers fires, never twice concurrently. A failed pass
//! is logged and retried with backoff.

mod cache;
mod election;

use std::future::pending;
use std::time::Duration;

use chainfire_client::{Client, ListWatchUpdate};
use futures::future::{BoxFuture, join_all};
use futures::stream::{BoxStream, StreamExt, select_all, unfold};
use hearth_service::clock::next_tick;
use hearth_service::error::ApiError;
use hearth_service::tasks::{Kind, Tasks, chain};
use hearth_types::Backoff;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

pub use self::cache::Cache;
pub use self::election::Term;

/// Polling period for tasks that must not rely on a watch alone, because a watch can stall without an error.
pub const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const DEFAULT_MAX_BACKOFF: Duration = Duration::from_secs(2);
/// The bounds of the wait for [`Next::OnChange`]. After the maximum, the pass runs even without a change.
const MIN_CHANGE_WAIT: Duration = Duration::from_millis(25);
const MAX_CHANGE_WAIT: Duration = Duration::from_secs(2);

/// When the next pass is due.
#[derive(Clone, Copy, Debug)]
pub enum Next {
    /// When a trigger fires.
    Idle,
    /// As soon as [`BackgroundTask::at_most_every`] allows.
    Again,
    /// When a trigger fires, or keys under the prefix change after the given revision.
    OnChange(&'static str, i64),
}

pub type PassResult = Result<Next, ApiError>;

type PassFn<S> = fn(&mut S) -> BoxFuture<'_, PassResult>;

/// Hides the type of a task's state, so that different tasks fit into one list.
trait Pass: Send {
    fn run(&mut self) -> BoxFuture<'_, PassResult>;
}

struct StatefulPass<S> {
    state: S,
    pass: PassFn<S>,
}

impl<S: Send> Pass for StatefulPass<S> {
    fn run(&mut self) -> BoxFuture<'_, PassResult> {
        (self.pass)(&mut self.state)
    }
}

/// A pass together with its triggers. It is configured like a builder, and started with [`Self::spawn`].
#[must_use]
pub struct BackgroundTask {
    name: &'static str,
    pass: Box<dyn Pass>,
    /// The key prefixes whose changes trigger a pass.
    prefixes: Vec<&'static str>,
    /// Streams whose items each trigger a pass.
    signals: Vec<BoxStream<'static, ()>>,
    period: Option<Duration>,
    min_interval: Option<Duration>,
    max_backoff: Duration,
}

impl BackgroundTask {
    pub fn new<S: Send + 'static>(name: &'static str, state: S, pass: PassFn<S>) -> Self {
        Self {
            name,
            pass: Box::new(StatefulPass { state, pass }),
            prefixes: Vec::new(),
            signals: Vec::new(),
            period: None,
            min_interval: None,
            max_backoff: DEFAULT_MAX_BACKOFF,
        }
    }

    /// Triggers when a key under one of `prefixes` changes.
    pub fn on_keys(mut self, prefixes: &[&'static str]) -> Self {
        self.prefixes.extend(prefixes);
        self
    }

    /// Triggers when `signal` gets a new value.
    pub fn on_signal<T: Send + Sync + 'static>(mut self, signal: watch::Receiver<T>) -> Self {
        let changes = unfold(signal, |mut signal| async move {
            // The stream ends when the sender is dropped.
            signal.changed().await.ok()?;
            Some(((), signal))
        });
        self.signals.push(changes.boxed());
        self
    }

    /// Triggers on the wall clock's multiples of `period`.
    pub const fn every(mut self, period: Duration) -> Self {
        self.period = Some(period);
        self
    }

    /// Delays the pass that follows a successful one until the wall clock's next multiple of `interval`.
    pub const fn at_most_every(mut self, interval: Duration) -> Self {
        self.min_interval = Some(interval);
        self
    }

    pub const fn max_backoff(mut self, limit: Duration) -> Self {
        self.max_backoff = limit;
        self
    }

    /// Runs the task until the server stops.
    pub fn spawn(self, client: &Client, tasks: &Tasks) {
        let client = client.clone();
        let shutdown = tasks.clone();
        tasks.spawn(self.name, Kind::Background, async move {
            tokio::select! {
                () = self.drive(&client) => {}
                () = shutdown.stopping() => {}
            }
            Ok(())
        });
    }

    /// Runs the task forever. Triggers are also consumed during a pass, so none is lost and no events
    /// accumulate.
    async fn drive(mut self, client: &Client) {
        let triggered = Notify::new();
        let mut watches = Vec::new();
        for prefix in &self.prefixes {
            watches.push(notify_on_key_changes(client, prefix, &triggered));
        }
        let mut signals = select_all(std::mem::take(&mut self.signals));
        let notify_on_signals = async {
            while signals.next().await.is_some() {
                triggered.notify_one();
            }
        };
        tokio::join!(
            join_all(watches),
            notify_on_signals,
            self.repeat(client, &triggered)
        );
    }

    /// Runs one pass after another, and waits in between for a trigger or until the next pass is due.
    async fn repeat(&mut self, client: &Client, triggered: &Notify) {
        let mut backoff = Backoff::new(MIN_BACKOFF, self.max_backoff);
        loop {
            match self.pass.run().await {
                Ok(next) => {
                    backoff.reset();
                    tokio::select! {
                        () = triggered.notified() => {}
                        () = wait_until_due(client, next, self.period) => {}
                    }
                    if let Some(interval) = self.min_interval {
                        next_tick(interval).await;
                    }
                }
                Err(error) => {
                    tracing::warn!(
                        task = self.name,
                        error = %chain(&error),
                        "a background task failed; retrying"
                    );
                    // A trigger shortens the delay, but not below the minimum.
                    sleep(MIN_BACKOFF).await;
                    let remaining = backoff.next_delay().saturating_sub(MIN_BACKOFF);
                    let _elapsed = timeout(remaining, triggered.notified()).await;
                }
            }
        }
    }
}

async fn wait_until_due(client: &Client, next: Next, period: Option<Duration>) {
    match (next, period) {
        (Next::Again, _) => {}
        (Next::Idle, Some(period)) => next_tick(period).await,
        (Next::Idle, None) => pending().await,
        (Next::OnChange(prefix, revision), _) => {
            sleep(MIN_CHANGE_WAIT).await;
            let _changed = timeout(MAX_CHANGE_WAIT, client.watch(prefix, revision + 1).next()).await;
        }
    }
}

/// Notifies `triggered` of changes under `prefix`. A new watch starts with a listing, which counts as a
/// change, so nothing is missed between watches.
async fn notify_on_key_changes(client: &Client, prefix: &'static str, triggered: &Notify) {
    let mut updates = client.list_watch(prefix);
    loop {
        match updates.next().await {
            Ok(ListWatchUpdate::Events { events, .. }) if events.is_empty() => {}
            Ok(_) => triggered.notify_one(),
            Err(_) => sleep(MIN_BACKOFF).await,
        }
    }
}
