//! Tests of the alert life cycle, driven by a simulated monitor with one notification target.
//!
//! A finding is sent once two consecutive checks have reported it, and is resolved once two have not. Events
//! (failed jobs and HA restarts) need no such confirmation.

use super::*;
use crate::Finding;
use crate::checks::{BACKUP_FAILED, NO_QUORUM};
use crate::facts::*;

const CLUSTER: &str = "c";
const TARGET: &str = "ops";
const TARGET_CREATED_MS: u64 = 1;
const NO_NODE: &str = "";
const NO_PROJECT: &str = "";

// The expected titles of the delivered messages.
const NOTHING: [&str; 0] = [];
const FIRING: [&str; 1] = ["[c] critical: backup-failed"];
const RESOLVED: [&str; 1] = ["[c] resolved: backup-failed"];

/// Returns the facts of a cluster with one machine, which has reported.
fn cluster_facts(now_ms: u64, quorum: bool, compute: Option<ComputeFacts>) -> ClusterFacts {
    let facts = Box::new(NodeFacts {
        chainfire: Some(ChainfireFacts {
            quorum,
            members: vec![],
        }),
        compute,
        ..NodeFacts::default()
    });
    let machine = Machine {
        name: "a".into(),
        address: String::new(),
        roles: vec![],
        contact: Contact::Reported {
            facts,
            clock_offset_ms: 0,
        },
    };
    ClusterFacts {
        now_ms,
        machines: vec![machine],
        ..ClusterFacts::default()
    }
}

#[derive(Clone, Default)]
struct Monitor {
    ledger: Ledger,
    now_ms: u64,
    compute: ComputeFacts,
    target_is_down: bool,
    is_silenced: bool,
}

impl Monitor {
    /// Runs `checks` health checks 10 s apart, and returns the titles of the delivered messages.
    fn run_checks(&mut self, checks: usize, findings: &[Finding]) -> Vec<String> {
        (0..checks).filter_map(|_| self.check(findings)).collect()
    }

    /// Runs one health check that reports `findings`, and returns the title of the delivered message, if any.
    fn check(&mut self, findings: &[Finding]) -> Option<String> {
        self.now_ms += 10_000;
        let now_ms = self.now_ms;
        // Without a quorum, the node has no compute facts to report.
        let quorum = findings.iter().all(|finding| finding.check != NO_QUORUM.name);
        let compute = quorum.then(|| self.compute.clone());
        self.ledger.prune(now_ms, |_| true);
        self.ledger
            .observe(&cluster_facts(now_ms, quorum, compute), findings);

        let due = self
            .ledger
            .due(TARGET, TARGET_CREATED_MS, now_ms, |_| !self.is_silenced);
        let message = Message::new(CLUSTER, due)?;
        if !self.ledger.may_attempt(TARGET, now_ms) {
            return None;
        }
        if self.target_is_down {
            self.ledger
                .record(TARGET, &message.alerts, Err("down".to_owned()), now_ms);
            return None;
        }
        self.ledger.record(TARGET, &message.alerts, Ok(()), now_ms);
        Some(message.title)
    }
}

fn backup_failures(project: &str, count: usize) -> Vec<Finding> {
    (0..count)
        .map(|n| {
            BACKUP_FAILED
                .finding(NO_NODE, format!("schedule {n}"), "fix")
                .in_project(project)
        })
        .collect()
}

#[test]
fn a_persistent_finding_is_sent_daily_and_then_resolved() {
    let mut monitor = Monitor::default();
    let one_failure = backup_failures(NO_PROJECT, 1);

    // A finding that is not seen twice in a row is not sent.
    assert_eq!(monitor.run_checks(1, &one_failure), NOTHING);
    assert_eq!(monitor.run_checks(1, &[]), NOTHING);
    assert_eq!(monitor.run_checks(1, &one_failure), NOTHING);

    // A day has 8640 checks, so the reminder falls into the second long run. A single check without the
    // finding does not resolve the alert.
    assert_eq!(monitor.run_checks(8000, &one_failure), FIRING);
    assert_eq!(monitor.run_checks(1, &[]), NOTHING);
    assert_eq!(monitor.run_checks(1000, &one_failure), FIRING);

    // A second finding is sent without waiting for the next reminder.
    assert_eq!(monitor.run_checks(9, &backup_failures(NO_PROJECT, 2)), FIRING);
    // The resolution is sent only once, even over more than a day.
    assert_eq!(monitor.run_checks(9000, &[]), RESOLVED);
}

#[test]
fn an_outage_does_not_resolve_what_it_hides() {
    let mut monitor = Monitor::default();
    assert_eq!(monitor.run_checks(2, &backup_failures(NO_PROJECT, 1)), FIRING);
    // While the quorum is lost, the backup finding is absent. Its alert neither resolves nor fires again.
    assert_eq!(
        monitor.run_checks(9, &[NO_QUORUM.finding(NO_NODE, "", "")]),
        ["[c] critical: chainfire-no-quorum"]
    );
    assert_eq!(
        monitor.run_checks(9, &backup_failures(NO_PROJECT, 1)),
        ["[c] resolved: chainfire-no-quorum"]
    );
}

#[test]
fn a_target_that_was_down_receives_missed_alerts() {
    // While the target is down, the finding either persists or disappears.
    for (later_findings, expected) in [(backup_failures(NO_PROJECT, 1), FIRING), (vec![], RESOLVED)] {
        let mut monitor = Monitor {
            target_is_down: true,
            ..Monitor::default()
        };
        monitor.run_checks(500, &backup_failures(NO_PROJECT, 1));
        monitor.run_checks(5, &later_findings);
        monitor.target_is_down = false;
        // 30 checks cover the longest backoff, which is five minutes.
        assert_eq!(monitor.run_checks(30, &later_findings), expected);
    }
}

#[test]
fn tenant_alerts_are_rate_limited_and_do_not_delay_cluster_alerts() {
    let mut monitor = Monitor::default();
    let mut sent = vec![];
    // For about half an hour, the tenant keeps causing a new failed job and ever more findings.
    for count in 1..50 {
        monitor.compute.failed_jobs = vec![FailedJob {
            at_ms: monitor.now_ms + 1,
            project: "shop".into(),
            ..FailedJob::default()
        }];
        sent.extend(monitor.run_checks(2, &backup_failures("shop", count)));
        sent.extend(monitor.run_checks(2, &[]));
    }
    // Within the hour, only the first failed job, the first finding and its resolution are sent.
    assert_eq!(sent.len(), 3, "{sent:?}");

    // The cluster's alert is sent at once, and the tenant's is not part of that message.
    let findings = [backup_failures("shop", 99), backup_failures(NO_PROJECT, 1)].concat();
    assert_eq!(monitor.run_checks(2, &findings), FIRING);
}

#[test]
fn another_monitor_takes_over_despite_clock_skew() {
    // The first monitor's clock is 15 minutes ahead of the second's.
    let mut first = Monitor {
        now_ms: 900_000,
        ..Monitor::default()
    };
    let mut second = Monitor::default();
    assert_eq!(first.run_checks(2, &backup_failures(NO_PROJECT, 1)), FIRING);

    // The second monitor does not repeat the alert, but does send its resolution.
    second.ledger.merge(first.ledger.clone());
    assert_eq!(second.run_checks(9, &backup_failures(NO_PROJECT, 1)), NOTHING);
    assert_eq!(second.run_checks(2, &[]), RESOLVED);

    // After the ledgers are exchanged, the resolution wins over the first monitor's older state.
    second.ledger.merge(first.ledger.clone());
    first.ledger.merge(second.ledger.clone());
    assert_eq!(
        [first.run_checks(9, &[]), second.run_checks(9, &[])].concat(),
        NOTHING
    );
}

#[test]
fn each_ha_restart_is_sent_and_a_silence_drops_only_events() {
    let mut monitor = Monitor::default();
    let restart = |at_ms, running| {
        vec![HaRestart {
            at_ms,
            running,
            from: "b".into(),
            ..HaRestart::default()
        }]
    };
    let running = true;
    let not_running = false;
    let firing = ["[c] critical: ha-restart on b"];
    let resolved = ["[c] resolved: ha-restart on b"];
    let mut titles_after = |restarts: Vec<HaRestart>| {
        monitor.compute.ha_restarts = restarts;
        monitor.run_checks(3, &[])
    };

    // This restart predates the target.
    assert_eq!(titles_after(restart(TARGET_CREATED_MS - 1, running)), NOTHING);
    // A restart fires, and is resolved when the VM runs.
    let at_ms = 5;
    assert_eq!(titles_after(restart(at_ms, not_running)), firing);
    assert_eq!(titles_after(restart(at_ms, running)), resolved);
    // The same restart does not fire again.
    assert_eq!(titles_after(restart(at_ms, not_running)), NOTHING);
    // A new restart is sent even if it has already succeeded.
    assert_eq!(titles_after(restart(at_ms + 1, running)), resolved);

    // After a silence, the lasting finding is sent, but the restart is not.
    monitor.is_silenced = true;
    monitor.compute.ha_restarts = restart(at_ms + 2, running);
    assert_eq!(monitor.run_checks(3, &backup_failures(NO_PROJECT, 1)), NOTHING);
    monitor.is_silenced = false;
    assert_eq!(monitor.run_checks(3, &backup_failures(NO_PROJECT, 1)), FIRING);
}

#[test]
fn a_new_subject_is_sent_but_a_new_measurement_or_retry_is_not() {
    let mut monitor = Monitor::default();
    // The subject of a cause is the text before its first number or colon.
    for (cause, messages) in [
        ("a is 5 s late: x", 1),
        ("a is 9 min late: y", 0),
        ("b is 5 s late: x", 1),
    ] {
        let titles = monitor.run_checks(3, &[BACKUP_FAILED.finding(NO_NODE, cause, "")]);
        assert_eq!(titles.len(), messages, "{cause}");
    }

    // The finding disappears while the backup is retried, which must not resolve the alert.
    monitor.compute.backups = vec![BackupFacts {
        running: true,
        ..BackupFacts::default()
    }];
    assert_eq!(monitor.run_checks(9, &[]), NOTHING);
}

#[test]
fn only_deleted_targets_are_pruned() {
    let mut monitor = Monitor::default();
    assert_eq!(monitor.run_checks(2, &backup_failures(NO_PROJECT, 1)), FIRING);
    monitor.ledger.prune(monitor.now_ms, |target| target == TARGET);
    assert!(monitor.ledger.delivery(TARGET).delivered_ms.is_some());
    assert_eq!(monitor.run_checks(1, &backup_failures(NO_PROJECT, 1)), NOTHING);

    // Pruning the target forgets what it has received, so the alert is sent again.
    monitor.ledger.prune(monitor.now_ms, |_| false);
    assert_eq!(monitor.ledger.delivery(TARGET), Delivery::default());
    assert_eq!(monitor.run_checks(1, &backup_failures(NO_PROJECT, 1)), FIRING);
}

#[test]
fn a_full_ledger_admits_only_the_clusters_own_alerts() {
    let mut ledger = Ledger::default();
    let mut observe = |now_ms: u64, findings: &[Finding]| {
        let facts = ClusterFacts {
            now_ms,
            ..ClusterFacts::default()
        };
        ledger.observe(&facts, findings);
    };
    // Fill the ledger with one alert for each of many projects.
    let capacity = 5000;
    let mut findings =
        Vec::from_iter((0..capacity).flat_map(|number| backup_failures(&format!("p{number}"), 1)));
    observe(10_000, &findings);

    // Add one more project alert and one cluster alert. It takes two checks to confirm them.
    findings.extend(backup_failures("late", 1));
    findings.extend(backup_failures(NO_PROJECT, 1));
    observe(20_000, &findings);
    observe(30_000, &findings);

    let due = ledger.due(TARGET, TARGET_CREATED_MS, 30_000, |_| true);
    assert_eq!(due.len(), capacity + 1);
    assert!(due.iter().all(|alert| alert.project != "late"));
}

#[test]
fn backoff_doubles_up_to_a_limit_and_survives_merging_an_older_ledger() {
    let mut ledger = Ledger::default();
    for backoff_ms in [5000, 10_000, 20_000, 40_000, 80_000, 160_000, 300_000, 300_000] {
        let older = ledger.clone();
        ledger.record(TARGET, &[], Err("down".to_owned()), 0);
        ledger.merge(older);
        assert!(!ledger.may_attempt(TARGET, backoff_ms - 1), "{backoff_ms}");
        assert!(ledger.may_attempt(TARGET, backoff_ms), "{backoff_ms}");
    }
    ledger.record(TARGET, &[], Ok(()), 0);
    assert!(ledger.may_attempt(TARGET, 0));
}

/// The state of the node that an alert comes from.
#[derive(Clone, Copy, PartialEq)]
enum Source {
    Healthy,
    NoQuorum,
    NoComputeReport,
}

#[test]
fn an_alert_is_hidden_while_its_source_is_unreported() {
    let is_hidden = |check: &str, source: Source| {
        let quorum = source != Source::NoQuorum;
        let has_compute = source != Source::NoComputeReport;
        let cluster = cluster_facts(0, quorum, has_compute.then(ComputeFacts::default));
        // Build any alert, and relabel it as an alert of `check`.
        let alerts = observe::alerts(&cluster, &backup_failures(NO_PROJECT, 1));
        let (mut alert, _) = alerts.into_values().next().unwrap();
        check.clone_into(&mut alert.check);
        observe::is_hidden(&alert, &cluster)
    };
    assert!(!is_hidden(BACKUP_FAILED.name, Source::Healthy));
    assert!(is_hidden(BACKUP_FAILED.name, Source::NoQuorum));
    assert!(is_hidden(BACKUP_FAILED.name, Source::NoComputeReport));
    assert!(!is_hidden(NO_QUORUM.name, Source::NoComputeReport));
    assert!(is_hidden(NO_QUORUM.name, Source::NoQuorum));

    // Even the healthy node reports no facts about DNS, FlareDB or LDAP directories.
    for check in [
        "dns-any",
        "flaredb-any",
        crate::checks::DIRECTORY_UNREACHABLE.name,
    ] {
        assert!(is_hidden(check, Source::Healthy), "{check}");
    }
}
