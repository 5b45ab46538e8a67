//! The notification loop, which runs in every monitor. Each round exchanges ledgers with the other monitors,
//! checks the cluster, and sends the messages that are due.
//!
//! A target is a destination of notifications, such as a webhook. A ledger records the alerts and what each
//! target has received. A heartbeat target receives no alerts, only a periodic request that shows an outside
//! service that the cluster is alive.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::routing::get;
use axum::{Extension, Json, Router};
use chainfire_client::Client;
use futures::future::join_all;
use hearth_mail::Refusal;
use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::{Tasks, chain};
use monitor_client::notifications::NotificationKind;
use monitor_core::alerts::{Alert, Delivery, Ledger, Message};
use monitor_probe::{Probe, paths};
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, timeout};

use super::channel::{self, Channel, DeliveryStatus};
use super::deliver;
use super::local_file::LocalFile;
use super::store::{Settings, Store};
use super::target::Target;
use crate::app::App;
use crate::background::spawn_until_stop;
use crate::peers::{MonitorRequest, Node};

const ROUND_INTERVAL: Duration = Duration::from_secs(10);
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// A monitor that has not finished a round for this long tells its peers that it cannot send, so the next one
/// takes over.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
/// Minimum interval between heartbeats. It is a little under a minute, so that one is sent in every sixth
/// round.
const HEARTBEAT_INTERVAL_MS: u64 = 55_000;

#[derive(Debug)]
pub(crate) struct Notifier {
    pub(crate) store: Store,
    ledger: Mutex<Ledger>,
    ledger_file: LocalFile,
    /// When the last successful round ended. Before the first round, this is the time of startup.
    last_round_at: Mutex<Instant>,
    /// Whether the cluster is a trial restore, which sends no notifications.
    is_restore_drill: bool,
}

/// This monitor's position, by node name, among the monitors that can send. The one at position 0 checks the
/// cluster.
#[derive(Clone, Copy)]
struct Rank {
    position: u32,
    monitor_count: u32,
}

impl Rank {
    /// Whether this monitor is the sender for a target whose last `failures` deliveries failed. Normally the
    /// monitor at position 0 sends. Each failure passes the target to the next monitor, whose node may have a
    /// route to it.
    const fn is_sender_after(self, failures: u32) -> bool {
        failures % self.monitor_count == self.position
    }
}

/// The state that monitors exchange.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct PeerState {
    can_send: bool,
    ledger: Ledger,
}

pub(crate) fn spawn(app: &App, tasks: &Tasks) {
    if app.notifier.is_restore_drill {
        return;
    }
    let app = app.clone();
    spawn_until_stop(tasks, "notifications", async move {
        let notifier = &app.notifier;
        let store = &app.notifier.store;
        tokio::join!(
            store.sync_local_copy(),
            store.local_copy.write_changes(),
            notifier.ledger_file.write_changes(),
            notifier.run_rounds(&app)
        );
    });
}

fn cluster_name(probe: &Probe) -> String {
    let spec = &probe.layout().spec;
    spec.public.name.clone().unwrap_or_else(|| spec.domain.clone())
}

impl Notifier {
    pub(crate) fn open(
        client: &Client,
        seal_key: PathBuf,
        data_dir: &Path,
        is_restore_drill: bool,
    ) -> Arc<Self> {
        let ledger_file = LocalFile::open(data_dir.join("alerts.json"));
        Arc::new(Self {
            store: Store::new(
                client,
                seal_key,
                LocalFile::open(data_dir.join("notifications.sealed")),
            ),
            ledger: Mutex::new(serde_json::from_slice(&ledger_file.get()).unwrap_or_default()),
            ledger_file,
            last_round_at: Mutex::new(Instant::now()),
            is_restore_drill,
        })
    }

    pub(crate) fn peer_router(self: &Arc<Self>, node: Node) -> Router {
        Router::new()
            .route(paths::LEDGER, get(peer_state))
            .route(paths::FAILING_TARGETS, get(failing_targets))
            .layer(Extension(self.clone()))
            .with_state(node)
    }

    fn with_ledger<T>(&self, work: impl FnOnce(&mut Ledger) -> T) -> T {
        work(&mut self.ledger.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn save_ledger(&self) {
        if let Ok(bytes) = self.with_ledger(|ledger| serde_json::to_vec(ledger)) {
            self.ledger_file.set(bytes);
        }
    }

    fn delivery(&self, channel: &Channel) -> Delivery {
        self.with_ledger(|ledger| ledger.delivery(&channel.id))
    }

    pub(super) fn status(&self, target: &Target) -> DeliveryStatus {
        self.with_ledger(|ledger| channel::status(ledger, target))
    }

    async fn run_rounds(&self, app: &App) {
        // Skip the first interval, so that the node's other processes can start and the current sender can
        // notice this monitor.
        let mut ticks =
            tokio::time::interval_at(tokio::time::Instant::now() + ROUND_INTERVAL, ROUND_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            match Box::pin(self.round(app)).await {
                Ok(()) => *self.last_round_at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now(),
                Err(error) => tracing::error!(error = chain(&error), "cannot send notifications"),
            }
        }
    }

    async fn round(&self, app: &App) -> Result<(), ApiError> {
        let settings = self.store.cached()?;
        if settings.targets.is_empty() {
            return Ok(());
        }
        let probe = app.node.probe()?;
        let rank = self.sync_with_peers(&probe, &settings).await;

        // The first monitor checks the cluster. The others learn the alerts from its ledger.
        let wants_alerts = |target: &Target| target.enabled && target.kind != NotificationKind::Heartbeat;
        let is_first_monitor = rank.position == 0;
        if is_first_monitor && settings.targets.values().any(wants_alerts) {
            let (facts, report) = &*app.health().await?;
            self.with_ledger(|ledger| ledger.observe(facts, &report.findings));
        }

        // The check can take a while. Meanwhile, a silence may have been created, so reload the settings.
        let settings = self.store.cached()?;
        let has_messages = !self.assigned_messages(rank, &settings, &probe).is_empty();
        if has_messages {
            // Another monitor may also have come back and become the sender, so assign the messages again.
            let latest_rank = self.sync_with_peers(&probe, &settings).await;
            let messages = self.assigned_messages(latest_rank, &settings, &probe);
            let deliveries: Vec<_> = messages
                .iter()
                .map(|(name, target, channel, message)| self.notify(name, target, channel, message))
                .collect();
            join_all(deliveries).await;
        }

        if is_first_monitor {
            self.reseal_settings().await;
        }
        self.save_ledger();
        Ok(())
    }

    /// Encrypts the settings again if the key has been rotated. After a timeout, the next round tries again.
    async fn reseal_settings(&self) {
        if let Ok(Err(error)) = timeout(PEER_TIMEOUT, self.store.reseal()).await {
            tracing::warn!(
                error = chain(&error),
                "cannot encrypt the notification settings with the new key"
            );
        }
    }

    /// Merges the other monitors' ledgers into this one, and returns this monitor's rank.
    async fn sync_with_peers(&self, probe: &Probe, settings: &Settings) -> Rank {
        let mut rank = Rank {
            position: 0,
            monitor_count: 1,
        };
        for (node, body) in probe.query_monitors(paths::LEDGER, PEER_TIMEOUT).await {
            let peer: PeerState = serde_json::from_str(&body).unwrap_or_default();
            if peer.can_send {
                rank.monitor_count += 1;
                if node.as_str() < probe.layout().spec.name.as_str() {
                    rank.position += 1;
                }
            }
            self.with_ledger(|ledger| ledger.merge(peer.ledger));
        }
        let target_exists = |id: &str| {
            settings
                .targets
                .values()
                .any(|target| channel::belongs_to(id, target))
        };
        self.with_ledger(|ledger| ledger.prune(now_ms(), target_exists));
        rank
    }

    /// Returns the due messages that this monitor is responsible for, each with its target's name and record
    /// and its channel.
    fn assigned_messages<'a>(
        &self,
        rank: Rank,
        settings: &'a Settings,
        probe: &Probe,
    ) -> Vec<(&'a str, &'a Target, Channel, Message)> {
        let mut messages = Vec::new();
        for (name, target) in &settings.targets {
            for channel in self.with_ledger(|ledger| channel::list(ledger, target)) {
                let is_sender = rank.is_sender_after(self.delivery(&channel).failures);
                if is_sender && let Some(message) = self.due_message(target, &channel, settings, probe) {
                    messages.push((name.as_str(), target, channel, message));
                }
            }
        }
        messages
    }

    /// Returns the message to send on `channel` now, if there is one.
    fn due_message(
        &self,
        target: &Target,
        channel: &Channel,
        settings: &Settings,
        probe: &Probe,
    ) -> Option<Message> {
        let cluster = cluster_name(probe);
        let now_ms = now_ms();
        if !target.enabled {
            return None;
        }
        if target.kind == NotificationKind::Heartbeat {
            let is_due = self
                .delivery(channel)
                .delivered_ms
                .is_none_or(|last| now_ms.abs_diff(last) >= HEARTBEAT_INTERVAL_MS);
            // A heartbeat is a bare GET request, so the message's text is not used.
            return is_due.then(|| Message::test(&cluster));
        }
        let passes_filter = |alert: &Alert| {
            target.accepts(alert) && !settings.silences.values().any(|silence| silence.matches(alert))
        };
        self.with_ledger(|ledger| {
            let alerts = ledger.due(&channel.id, target.since_ms, now_ms, passes_filter);
            if !ledger.may_attempt(&channel.id, now_ms) {
                // The target is in its retry backoff. Record the alerts as missed, so that the target hears
                // of them even if they resolve before the next delivery.
                ledger.defer(&channel.id, &alerts, now_ms);
                return None;
            }
            // This is `None` if no alerts are due.
            Message::new(&cluster, alerts)
        })
    }

    async fn can_read_chainfire(&self) -> bool {
        matches!(timeout(PEER_TIMEOUT, self.store.read()).await, Ok(Ok(_)))
    }

    async fn notify(&self, name: &str, target: &Target, channel: &Channel, message: &Message) {
        // A heartbeat requires a successful read from Chainfire, so that an isolated or removed node cannot
        // report the cluster as alive.
        if target.kind == NotificationKind::Heartbeat && !self.can_read_chainfire().await {
            return;
        }
        let result = deliver::send(target, &channel.to, message).await;
        match &result {
            Ok(refusals) if !refusals.is_empty() => {
                let error = Refusal::describe_all(refusals);
                tracing::warn!(to = name, error, "cannot notify every recipient; retrying");
            }
            // A message without alerts is a heartbeat, which is not logged.
            Ok(_) if message.alerts.is_empty() => {}
            Ok(_) => tracing::info!(to = name, title = message.title, "sent a notification"),
            Err(error) => tracing::warn!(to = name, error, "cannot send a notification; retrying"),
        }
        self.with_ledger(|ledger| match result {
            Ok(refusals) => channel.record(ledger, target, &message.alerts, &refusals, now_ms()),
            Err(error) => ledger.record(&channel.id, &message.alerts, Err(error), now_ms()),
        });
        self.save_ledger();
    }

    /// Sends a test notification. A success also resets the target's retry backoff.
    pub(super) async fn send_test(&self, target: &Target, probe: &Probe) -> Result<(), ApiError> {
        let failed_precondition = |message: String| ApiError::new(ErrorKind::FailedPrecondition, message);
        if self.is_restore_drill {
            return Err(
                failed_precondition("a restore drill sends no notifications".to_owned())
                    .hint("use the original cluster"),
            );
        }
        let not_sent = |reason: String| {
            failed_precondition(format!("cannot send the notification: {reason}"))
                .hint("check the target's server and settings")
        };
        let to = target.recipients();
        let result = deliver::send(target, &to, &Message::test(&cluster_name(probe))).await;
        let refusals = result.map_err(not_sent)?;
        let reasons = Refusal::describe_all(&refusals);
        if !refusals.is_empty() && refusals.len() == to.len() {
            return Err(not_sent(reasons));
        }
        // Record a delivery without alerts.
        self.with_ledger(|ledger| {
            for channel in channel::list(ledger, target) {
                channel.record(ledger, target, &[], &refusals, now_ms());
            }
        });
        if refusals.is_empty() {
            return Ok(());
        }
        let message = format!("the notification has reached only some recipients: {reasons}");
        Err(failed_precondition(message).hint(
            "repair the mailbox, or change the recipients with `hearth notification target update NAME --to`",
        ))
    }
}

async fn peer_state(_: MonitorRequest, Extension(notifier): Extension<Arc<Notifier>>) -> Json<PeerState> {
    let last_round_at = *notifier
        .last_round_at
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let is_working = last_round_at.elapsed() < STALL_TIMEOUT;
    let has_targets = |settings: Settings| !settings.targets.is_empty();
    Json(PeerState {
        can_send: is_working && notifier.store.cached().is_ok_and(has_targets),
        ledger: notifier.with_ledger(|ledger| ledger.clone()),
    })
}

/// Lists the name and error of each enabled target or recipient whose last delivery failed. Unreadable
/// settings are reported as a single failure that concerns all targets.
async fn failing_targets(
    _: MonitorRequest,
    Extension(notifier): Extension<Arc<Notifier>>,
) -> Json<Vec<(String, String)>> {
    let settings = match notifier.store.cached() {
        Ok(settings) => settings,
        Err(error) => return Json(vec![("any target".to_owned(), chain(&error))]),
    };
    let mut failing = Vec::new();
    for (name, target) in settings.targets {
        if target.enabled {
            let errors = notifier.status(&target).errors;
            failing.extend(errors.into_iter().map(|error| (name.clone(), error)));
        }
    }
    Json(failing)
}
