//! Decides which secondaries do not follow their zones. `lag_probe` sends the queries. No I/O.
//!
//! A secondary may acknowledge every NOTIFY and still reject the transfer, so only its serial shows whether it
//! follows. Each NOTIFY starts a *watch* of its zone at its target, and the watch ends when the target has the
//! serial. There is at most one watch per zone and target, and a zone that does not change causes no queries.
//!
//! A secondary is reported only if it makes no progress. That of a busy zone may never have the latest serial.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    fmt,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flashdns_core::{DnsName, serial};
use hearth_types::ProjectId;
use tokio::sync::Notify;

use super::notify_message::{NotifyMessage, ZoneId};

/// The time from a NOTIFY to the first query, and between queries.
const PROBE_INTERVAL_S: u64 = 60;
/// The time between the queries to a secondary that is already reported.
const REPORTED_PROBE_INTERVAL_S: u64 = 300;
/// How long a secondary may make no progress before it is reported.
const GRACE_PERIOD_S: u64 = 600;
/// The number of queries without progress before a secondary is reported. With a backlog of queries, one lost
/// packet could otherwise use up the grace period.
const MIN_FAILED_PROBES: u32 = 3;
/// Maximum number of queries in a round.
const MAX_ROUND_PROBES: usize = 256;
/// Maximum number of secondaries in a round. Each needs a socket.
const MAX_ROUND_TARGETS: usize = 64;

/// The project of a zone; `None` for a zone of the cluster.
type Owner = Option<ProjectId>;

/// The result of an SOA query to a secondary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    Serial(u32),
    /// The response is SERVFAIL: the secondary knows the zone, but has never loaded it or has let it expire.
    NoCopy,
    NoResponse,
    /// The serial is not available to this server. The secondary refuses the query, or there is no route to it.
    Unknown,
}

impl fmt::Display for ProbeResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Serial(serial) => write!(f, "stays at serial {serial}"),
            Self::NoCopy => f.write_str("has no usable copy"),
            Self::NoResponse => f.write_str("does not respond"),
            Self::Unknown => f.write_str("does not reveal its serial"),
        }
    }
}

/// A secondary that does not follow a zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lag {
    pub id: ZoneId,
    pub zone: DnsName,
    pub project: Option<ProjectId>,
    pub secondary: SocketAddr,
    pub result: ProbeResult,
}

/// The zones whose serials are to be queried, by secondary.
pub(super) type Round = BTreeMap<SocketAddr, Vec<Arc<NotifyMessage>>>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WatchKey {
    zone: ZoneId,
    target: SocketAddr,
}

#[derive(Debug)]
struct Watch {
    /// The latest NOTIFY.
    message: Arc<NotifyMessage>,
    /// The time of the next query. `None` during a query, and while the watch waits for the next NOTIFY.
    due_s: Option<u64>,
    /// The serial in the last response that had one.
    last_serial: Option<u32>,
    stall: Option<Stall>,
}

/// A series of queries that showed no progress.
#[derive(Debug)]
struct Stall {
    since_s: u64,
    probes: u32,
    /// The result that the secondary is reported with, once the grace period is over.
    reported: Option<ProbeResult>,
}

/// What follows a query.
enum NextStep {
    End,
    AwaitNotify,
    ProbeAfter { delay_s: u64 },
}

impl Watch {
    fn observe(&mut self, result: ProbeResult, now_s: u64) -> NextStep {
        match result {
            ProbeResult::Unknown => return NextStep::End,
            ProbeResult::Serial(seen) if seen == self.message.serial => return NextStep::End,
            ProbeResult::Serial(seen) if self.last_serial != Some(seen) => {
                self.last_serial = Some(seen);
                self.stall = None;
                // A secondary is ahead if it has the zone from a faster server of this cluster, or signs the
                // zone under its own serials. It may also hold a former primary's higher serial, and then
                // never transfers. That shows if its serial is still the same after the next change.
                if serial::is_newer(seen, self.message.serial) {
                    return NextStep::AwaitNotify;
                }
            }
            ProbeResult::Serial(_) | ProbeResult::NoCopy | ProbeResult::NoResponse => {}
        }

        let stall = self.stall.get_or_insert(Stall {
            since_s: now_s,
            probes: 0,
            reported: None,
        });
        stall.probes = stall.probes.saturating_add(1);
        if stall.probes < MIN_FAILED_PROBES || now_s < stall.since_s + GRACE_PERIOD_S {
            return NextStep::ProbeAfter {
                delay_s: PROBE_INTERVAL_S,
            };
        }
        stall.reported = Some(result);
        NextStep::ProbeAfter {
            delay_s: REPORTED_PROBE_INTERVAL_S,
        }
    }
}

/// All watches, and the order of their queries.
#[derive(Debug, Default)]
pub(super) struct Watches {
    watches: BTreeMap<WatchKey, Watch>,
    /// The watches that have a `due_s`, by owner and then by that time. No set is empty.
    schedules: BTreeMap<Owner, BTreeSet<(u64, WatchKey)>>,
    /// The owner of the last query. The next round starts after that owner.
    last_owner: Owner,
}

impl Watches {
    fn take(&mut self, key: &WatchKey) -> Option<Watch> {
        let watch = self.watches.remove(key)?;
        let owner = watch.message.project;
        if let Some(due_s) = watch.due_s
            && let Some(schedule) = self.schedules.get_mut(&owner)
        {
            schedule.remove(&(due_s, key.clone()));
            if schedule.is_empty() {
                self.schedules.remove(&owner);
            }
        }
        Some(watch)
    }

    fn insert(&mut self, key: WatchKey, watch: Watch) {
        if let Some(due_s) = watch.due_s {
            let schedule = self.schedules.entry(watch.message.project).or_default();
            schedule.insert((due_s, key.clone()));
        }
        self.watches.insert(key, watch);
    }

    /// Starts or continues the watch for a NOTIFY. A further change postpones neither a query nor a report.
    pub(super) fn start(&mut self, target: SocketAddr, message: Arc<NotifyMessage>, now_s: u64) {
        let key = WatchKey {
            zone: message.id.clone(),
            target,
        };
        let due_s = now_s + PROBE_INTERVAL_S;
        let watch = match self.take(&key) {
            Some(earlier) => Watch {
                message,
                due_s: Some(earlier.due_s.map_or(due_s, |earlier_s| earlier_s.min(due_s))),
                ..earlier
            },
            None => Watch {
                message,
                due_s: Some(due_s),
                last_serial: None,
                stall: None,
            },
        };
        self.insert(key, watch);
    }

    pub(super) fn cancel(&mut self, target: SocketAddr, zone: &ZoneId) {
        let zone = zone.clone();
        self.take(&WatchKey { zone, target });
    }

    pub(super) fn next_due_s(&self) -> Option<u64> {
        let first_entries = self.schedules.values().filter_map(BTreeSet::first);
        first_entries.map(|(due_s, _)| *due_s).min()
    }

    /// Takes queries that are due. The caller must [record](Self::record) a result for each. Owners take turns,
    /// so that one owner's many zones or dead secondaries do not delay the findings of another.
    pub(super) fn next_round(&mut self, now_s: u64) -> Round {
        let mut owners: VecDeque<Owner> = self.schedules.keys().copied().collect();
        owners.rotate_left(owners.partition_point(|owner| *owner <= self.last_owner));
        let mut round = Round::new();
        let mut probes = 0;
        while probes < MAX_ROUND_PROBES
            && round.len() < MAX_ROUND_TARGETS
            && let Some(owner) = owners.pop_front()
        {
            let first = self.schedules.get(&owner).and_then(BTreeSet::first);
            let Some((_, key)) = first.filter(|(due_s, _)| *due_s <= now_s).cloned() else {
                continue;
            };
            let Some(mut watch) = self.take(&key) else {
                continue;
            };
            round.entry(key.target).or_default().push(watch.message.clone());
            watch.due_s = None;
            self.insert(key, watch);
            probes += 1;
            self.last_owner = owner;
            owners.push_back(owner);
        }
        round
    }

    /// Records the result of the query that a round had for `message`.
    pub(super) fn record(
        &mut self,
        target: SocketAddr,
        message: &NotifyMessage,
        result: ProbeResult,
        now_s: u64,
    ) {
        let key = WatchKey {
            zone: message.id.clone(),
            target,
        };
        let Some(mut watch) = self.take(&key) else { return };
        watch.due_s = match watch.observe(result, now_s) {
            NextStep::End => return,
            NextStep::AwaitNotify => None,
            NextStep::ProbeAfter { delay_s } => Some(now_s + delay_s),
        };
        self.insert(key, watch);
    }

    /// Returns up to `max_per_owner` of each owner's secondaries that do not follow.
    pub(super) fn lags(&self, max_per_owner: usize) -> Vec<Lag> {
        let mut counts = HashMap::<Owner, usize>::new();
        let mut lags = Vec::new();
        for (key, watch) in &self.watches {
            let Some(result) = watch.stall.as_ref().and_then(|stall| stall.reported) else {
                continue;
            };
            let count = counts.entry(watch.message.project).or_default();
            if *count < max_per_owner {
                *count += 1;
                lags.push(Lag {
                    id: key.zone.clone(),
                    zone: watch.message.zone.clone(),
                    project: watch.message.project,
                    secondary: key.target,
                    result,
                });
            }
        }
        lags
    }
}

/// Tracks whether notified secondaries follow their zones.
#[derive(Debug, Default)]
pub struct LagMonitor {
    watches: Mutex<Watches>,
    /// Signals that a watch has started.
    pub(super) wake: Notify,
}

impl LagMonitor {
    pub(super) fn lock(&self) -> MutexGuard<'_, Watches> {
        self.watches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn watch(&self, target: SocketAddr, message: Arc<NotifyMessage>, now_s: u64) {
        self.lock().start(target, message, now_s);
        self.wake.notify_one();
    }

    pub(super) fn cancel(&self, target: SocketAddr, zone: &ZoneId) {
        self.lock().cancel(target, zone);
    }

    /// Returns the secondaries that do not follow: up to `max_per_owner` for each project, and for the cluster.
    pub fn lags(&self, max_per_owner: usize) -> Vec<Lag> {
        self.lock().lags(max_per_owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ProbeResult::{NoCopy, NoResponse, Serial, Unknown};

    const HOUR_S: u64 = 3600;

    fn target(port: u16) -> SocketAddr {
        ([192, 0, 2, 1], port).into()
    }

    fn message(zone: usize, project: Owner, serial: u32) -> Arc<NotifyMessage> {
        Arc::new(NotifyMessage {
            id: ZoneId::Primary(zone.to_string()),
            project,
            zone: DnsName::root(),
            serial,
            wire: Vec::new(),
            key: None,
            is_catalog_member: false,
        })
    }

    /// Runs one zone and one secondary for `duration_s`. Both functions get the time.
    fn simulate(duration_s: u64, our_serial: fn(u32) -> u32, secondary: fn(u32) -> ProbeResult) -> Watches {
        let mut watches = Watches::default();
        let mut notified = None;
        for now_s in 0..duration_s {
            let time = u32::try_from(now_s).unwrap();
            let serial = our_serial(time);
            if notified.replace(serial) != Some(serial) {
                watches.start(target(53), message(0, None, serial), now_s);
            }
            for message in watches.next_round(now_s).values().flatten() {
                watches.record(target(53), message, secondary(time), now_s);
            }
        }
        watches
    }

    fn reported(watches: &Watches) -> Option<ProbeResult> {
        watches.lags(1).pop().map(|lag| lag.result)
    }

    #[test]
    fn a_secondary_without_progress_is_reported_after_the_grace_period() {
        let after_an_hour = |ours, theirs| reported(&simulate(HOUR_S, ours, theirs));
        assert_eq!(after_an_hour(|_| 5, |_| Serial(4)), Some(Serial(4)));
        assert_eq!(after_an_hour(|_| 5, |_| NoCopy), Some(NoCopy));
        assert_eq!(after_an_hour(|_| 5, |_| NoResponse), Some(NoResponse));
        // The serial has wrapped around.
        assert_eq!(after_an_hour(|_| 1, |_| Serial(u32::MAX)), Some(Serial(u32::MAX)));
        // Constant changes do not postpone the report.
        assert_eq!(after_an_hour(|time| 5 + time, |_| Serial(4)), Some(Serial(4)));
        // The secondary has a former primary's serial, and misses a change.
        assert_eq!(
            after_an_hour(|time| 1 + time / 2000, |_| Serial(900)),
            Some(Serial(900))
        );

        assert_eq!(reported(&simulate(GRACE_PERIOD_S, |_| 5, |_| Serial(4))), None);
    }

    #[test]
    fn a_secondary_that_follows_is_not_reported() {
        let after_an_hour = |ours, theirs| reported(&simulate(HOUR_S, ours, theirs));
        // The secondary of a busy zone is always a little behind.
        assert_eq!(after_an_hour(|time| 10 + time, Serial), None);
        // The secondary signs the zone under its own serials.
        assert_eq!(
            after_an_hour(|time| time / 2000, |time| Serial(900 + time / 2000)),
            None
        );
    }

    #[test]
    fn a_watch_ends_when_the_secondary_catches_up_or_refuses_queries() {
        let catches_up = |time| Serial(if time < 2000 { 4 } else { 5 });
        for watches in [
            simulate(HOUR_S, |_| 5, catches_up),
            simulate(HOUR_S, |_| 5, |_| Unknown),
        ] {
            assert!(watches.watches.is_empty());
            assert_eq!(watches.next_due_s(), None);
        }

        let mut watches = simulate(HOUR_S, |_| 5, |_| Serial(4));
        watches.cancel(target(53), &ZoneId::Primary("0".to_owned()));
        assert_eq!(reported(&watches), None);
        assert_eq!(watches.next_due_s(), None);
    }

    #[test]
    fn rounds_are_bounded_and_shared_between_owners() {
        const ZONES: usize = 100_000;
        let project = Some("0190d0c0-0000-7000-8000-000000000001".parse().unwrap());
        let mut watches = Watches::default();
        for zone in 0..ZONES {
            watches.start(target(53), message(zone, None, 2), 0);
        }
        watches.start(target(54), message(ZONES, project, 2), 1);
        let round = watches.next_round(HOUR_S);
        assert_eq!(round[&target(53)].len(), MAX_ROUND_PROBES - 1);
        assert_eq!(round[&target(54)].len(), 1);

        let mut watches = Watches::default();
        for port in 0..1000 {
            watches.start(target(port), message(0, None, 2), 0);
        }
        assert_eq!(watches.next_round(HOUR_S).len(), MAX_ROUND_TARGETS);
    }
}
