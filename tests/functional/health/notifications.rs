//! Tests that real faults cause notifications to a real SMTP server and to webhooks.
//!
//! A finding is a problem that a health check reports, and a target is a destination for notifications.
//! `receiver.py` plays all targets, and logs each message under the target's name, such as `mail`. It takes
//! HTTP requests on port 2580. It also runs a name server on port 2553 that refuses every request.
//!
//! Covers: monitor-core, monitor-server, monitor-client, hearth-mail, plasmavmc-store::incidents, hearth::notification

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use hearth_seal::Sealer;
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Platform, backup_target, send_signal, store, wait};
use nix::sys::signal::Signal;

use super::receiver::{NotificationReceiver, OUTAGE_CHANNEL, PYTHON, SECRET};
use super::{API, create_viewer_key, with_file_missing};
use crate::functional::machines::create_join_token;

/// The Chainfire key under which the targets are stored, encrypted with the cluster's seal key.
const SETTINGS_KEY: &str = "/aegis/monitor/v1/notifications";
/// Each node's copy of that record, relative to the data directory.
const LOCAL_SETTINGS_FILE: &str = "monitor/notifications.sealed";
const BACKUP_FAILED: &str = "critical: backup-failed in project default";
const NO_QUORUM: &str = "critical: chainfire-no-quorum";

#[test]
fn a_failed_backup_and_a_lost_quorum_are_notified() -> Result<()> {
    Platform::light_scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let receiver = NotificationReceiver::start(Cmd::new(PYTHON), "127.0.0.1", platform.sandbox().path())?;
        create_and_test_targets(platform, &receiver).context("targets")?;
        check_invalid_input(platform).context("bad input")?;
        check_permissions(platform, &receiver).context("permissions")?;

        // `copy.test` cannot be transferred from the refusing name server. That causes the finding
        // `dns-zone-unserved`, which stays silenced until `check_retry_after_crash_without_quorum`.
        let silence = platform
            .json("notification silence create --duration 1h --node node01 --check dns-zone-unserved")?;
        platform
            .hearth("dns zone create copy.test --primaries 127.0.0.1:2553")
            .ok()?;
        // The same server refuses the NOTIFY messages for `own.test`. That causes `dns-notify-rejected`.
        platform
            .hearth("dns zone create own.test --notify 127.0.0.1:2553")
            .ok()?;

        check_failed_backups(platform, &receiver)?;

        // By now `dns-notify-rejected` has had time to fire. Deleting its zone resolves it.
        receiver.wait("mail", "127.0.0.1:2553 responds with REFUSED")?;
        platform.hearth("dns zone delete own.test --force").ok()?;

        check_retry_after_crash_without_quorum(platform, &receiver, &silence)?;
        check_all_received_messages(&receiver)
    })
}

/// Makes backups fail by hiding their repository.
fn check_failed_backups(platform: &Platform, receiver: &NotificationReceiver) -> Result<()> {
    let repository = backup_target::directory(platform, "nas")?;
    platform
        .hearth("vm create web --image tiny --memory 96MiB --wait")
        .ok()?;
    platform
        .hearth("backup schedule create nightly --all --schedule")
        // 29 February, so that only the manual run below happens.
        .arg("0 0 29 2 *")
        .ok()?;
    with_file_missing(&repository, || {
        let started_at = Instant::now();
        platform
            .hearth("backup schedule run nightly --wait")
            .expect_failure()?;
        platform.hearth("backup create web --wait").expect_failure()?;
        receiver.wait_for_webhook_and_mail(BACKUP_FAILED, started_at)?;
        receiver.wait_for_webhook_and_mail("job-failed in project default", started_at)
    })?;
    Ok(())
}

/// Checks that a failed delivery is retried after the monitor has crashed, and that a lost quorum is
/// notified. Expects that `silence` has so far suppressed the finding `dns-zone-unserved` of `copy.test`.
fn check_retry_after_crash_without_quorum(
    platform: &Platform,
    receiver: &NotificationReceiver,
    silence: &serde_json::Value,
) -> Result<()> {
    receiver.check_count(0, "mail", "dns-zone-unserved")?;

    // End the silence while the HTTP targets are down, so that the first delivery to the webhook fails.
    fs::write(&receiver.outage_file, "")?;
    platform
        .hearth("notification silence delete")
        .arg(silence["id"].as_str().context("no id")?)
        .ok()?;
    receiver.wait(OUTAGE_CHANNEL, "copy.test. is not served")?;

    // Suspend the only Chainfire member, which loses the quorum, and kill the monitor before it retries.
    let member = platform.pid("chainfire-1")?;
    let started_at = Instant::now();
    send_signal(member, Signal::SIGSTOP);
    send_signal(platform.pid("monitor")?, Signal::SIGKILL);
    fs::remove_file(&receiver.outage_file)?;
    let notify_result = receiver.wait_for_webhook_and_mail(NO_QUORUM, started_at);
    // Resume the member even if the wait has failed.
    send_signal(member, Signal::SIGCONT);
    notify_result?;

    // The restarted monitor retries the failed delivery, and reports what has been resolved.
    receiver.wait("webhook", "copy.test. is not served")?;
    receiver.wait_for_webhook_and_mail("resolved: chainfire-no-quorum", Instant::now())?;
    receiver.wait("mail", "resolved: dns-notify-rejected")?;
    Ok(())
}

/// Checks that nothing was repeated or resolved by mistake, and that the filters from
/// [`create_and_test_targets`] were applied.
fn check_all_received_messages(receiver: &NotificationReceiver) -> Result<()> {
    receiver.check_count(1, "mail", BACKUP_FAILED)?;
    receiver.check_count(0, "mail", "resolved: backup-failed")?;
    receiver.wait("slack", BACKUP_FAILED)?;
    receiver.check_count(0, "slack", "warning:")?;
    receiver.wait("ntfy", "priority: high")?;
    receiver.check_count(0, "ntfy", "backup-failed")?;
    receiver.wait("heartbeat", "GET").map(drop)
}

/// Creates a target of each kind, named after the kind. `slack` gets only critical findings, and `ntfy` gets
/// everything except `backup-failed`.
fn create_and_test_targets(platform: &Platform, receiver: &NotificationReceiver) -> Result<()> {
    for kind in ["mail", "webhook", "slack", "heartbeat"] {
        platform.hearth(&receiver.create_target_command(kind)).ok()?;
    }
    let token = platform.sandbox().path().join("token");
    fs::write(&token, format!("{SECRET}\r\n"))?;
    platform
        .hearth(&receiver.create_target_command("ntfy"))
        .words("--exclude-check backup-failed --token-file")
        .arg(token)
        .ok()?;
    let target = |words: &str| platform.hearth("notification target").words(words);
    target("update slack --min-severity critical").ok()?;
    target("test mail").ok()?;
    receiver.check_count(
        1,
        "mail",
        "['a@example.org', 'b@example.org'] [hearth.internal] test notification",
    )?;
    target("test ntfy").ok()?;
    receiver.check_count(1, "ntfy", &format!("Bearer {SECRET}"))?;

    // The secret part of a URL appears in no error, stored record or listing. Nothing listens on port 9, so
    // the connection to the target `closed` is refused.
    target(&format!(
        "create closed --kind webhook --enabled false --url http://127.0.0.1:9/{SECRET}"
    ))
    .ok()?;
    let failure = target("test closed").expect_failure()?;
    failure.expect_text(&["refused"])?;
    let stored = store::etcdctl_for(&store::MEMBERS[..1])
        .words("get --prefix /aegis/")
        .ok()?;
    stored.expect_text(&[SETTINGS_KEY])?;
    for output in [failure, stored, target("list -o json").ok()?] {
        ensure!(!output.stdout.contains(SECRET), "{output}");
        ensure!(!output.stderr.contains(SECRET), "{output}");
    }
    target("delete closed").ok().map(drop)
}

fn check_invalid_input(platform: &Platform) -> Result<()> {
    for (words, error) in [
        (
            "target create mail --kind slack --url http://127.0.0.1:9",
            "already exists",
        ),
        (
            "target create x --kind mail --url http://127.0.0.1:9",
            "needs an SMTP server",
        ),
        ("target create x --kind slack --url ftp://127.0.0.1", "https://"),
        ("target update mail --to nobody", "not an email address"),
        (
            "target update ntfy --check backup-failed",
            "both included and excluded",
        ),
        ("target update ntfy --check backup-faild", "unknown check"),
        ("target update heartbeat --check node-down", "carries no alerts"),
        ("target show closed", "not found"),
        (
            "silence create --duration 1h --node node99",
            "node `node99` not found",
        ),
        (
            "silence create --duration 1h --in-project none",
            "project `none` not found",
        ),
        ("silence create --duration 400d", "365 days"),
    ] {
        platform
            .hearth("notification")
            .words(words)
            .expect_failure()?
            .expect_text(&[error])?;
    }
    Ok(())
}

/// Checks that a project's administrator cannot read the settings, and that a viewer cannot change them.
fn check_permissions(platform: &Platform, receiver: &NotificationReceiver) -> Result<()> {
    let tenant = platform.create_key("iam key create tenant --role admin --on project/default")?;
    let viewer = create_viewer_key(platform)?;
    let run_with_key = |key: &str, words: &str| {
        platform
            .hearth(words)
            .env("HEARTH_URL", API)
            .env("HEARTH_API_KEY", key)
            .env("HEARTH_CA_FILE", platform.data().join("pki/ca.crt"))
    };
    wait::until_ok("a viewer lists targets", 60, || {
        run_with_key(&viewer, "notification target list").ok().map(drop)
    })?;
    for read in [
        "target list",
        "target show mail",
        "silence list",
        "silence show x",
    ] {
        run_with_key(&tenant, "notification")
            .words(read)
            .expect_failure()?
            .expect_text(&["cluster.notification.list"])?;
    }
    let create = receiver
        .create_target_command("webhook")
        .replace("notification ", "");
    for change in [
        &create,
        "target update mail",
        "target test mail",
        "target delete mail",
        "silence create --duration 1h",
        "silence update x --duration 1h",
        "silence delete x",
    ] {
        run_with_key(&viewer, "notification")
            .words(change)
            .expect_failure()?
            .expect_text(&["cluster.notification.set"])?;
    }
    Ok(())
}

#[test]
fn cluster_notifies_once_and_last_surviving_machine_still_notifies() -> Result<()> {
    if test_env::requires_full("faults of machines") {
        return Ok(());
    }
    Machines::scenario(4, &[], |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        let spare = machines.get(4)?;
        // The spare machine never joins the cluster, so the receiver survives the power cuts below.
        let receiver = NotificationReceiver::start(spare.run(PYTHON), &spare.address, machines.path())?;
        first
            .hearth(&format!("up --no-first-vm --address {}", first.address))
            .ok()?;
        for kind in ["mail", "webhook"] {
            first.hearth(&receiver.create_target_command(kind)).ok()?;
        }
        check_drill_is_silent(first, spare).context("a drill")?;

        for machine in [second, third] {
            machine
                .hearth(&format!(
                    "join {} --token {}",
                    first.address,
                    create_join_token(first, "--roles control-plane")?
                ))
                .ok()?;
        }

        check_rotation_reseals_settings(first, third)?;

        // Block the first node's connections to the webhook, so that another node has to deliver to it. Then
        // cause a finding with a secondary zone whose primary refuses the transfer.
        super::set_foreign_firewall(first.run("nft"), "output", "tcp dport 2580 reject")?;
        first.hearth_ok(&format!(
            "dns zone create copy.test --primaries {}:2553",
            spare.address
        ))?;
        let unserved = "warning: dns-zone-unserved on node03";
        receiver.wait_for_webhook_and_mail(unserved, Instant::now())?;
        wait_for_delivery_receipts(third)?;

        // The last machine notifies without a quorum, and repeats nothing.
        first.cut_power(machines)?;
        second.cut_power(machines)?;
        receiver.wait_for_webhook_and_mail(NO_QUORUM, Instant::now())?;
        receiver.wait("mail", "critical: node-down on node01")?;
        receiver.check_count(1, "mail", unserved)?;
        receiver.check_count(1, "webhook", unserved)?;
        // The drill on the spare machine has been running all along, and never notified its own finding.
        receiver.check_count(0, "mail", "restore-drill")
    })
}

/// Checks that after a key rotation, the copy of the settings on `third` is encrypted with the new key.
fn check_rotation_reseals_settings(first: &Machine, third: &Machine) -> Result<()> {
    first.hearth_ok("cluster rotate-keys --yes")?;
    wait::until_ok("the settings have the new key", 60, || {
        let sealer = Sealer::load(&third.data().join("pki/seal.key"))?;
        let sealed = fs::read(third.data().join(LOCAL_SETTINGS_FILE))?;
        sealer
            .open_current(SETTINGS_KEY.as_bytes(), &sealed)
            .context("the old key")
            .map(drop)
    })?;
    Ok(())
}

/// Waits until the monitor of `third` knows that the mail target and the webhook have both received the alert
/// `dns-zone-unserved`. Otherwise it would send the alert again once it is the last monitor.
fn wait_for_delivery_receipts(third: &Machine) -> Result<()> {
    // An alert's ID is `CHECK/NODE/PROJECT`, and this alert has no project.
    let alert_id = "dns-zone-unserved/node03/";
    wait::until_ok("the other nodes have the delivery receipts", 60, || {
        let ledger: serde_json::Value =
            serde_json::from_slice(&fs::read(third.data().join("monitor/alerts.json"))?)?;
        let receipts = &ledger["alerts"][alert_id]["receipts"];
        ensure!(count_delivered(receipts) == 2, "{receipts}");
        Ok(())
    })
}

/// Counts the targets that have received a firing alert. A target's receipt holds the status that the alert
/// had when it was delivered. After a failed delivery, the receipt has no status.
fn count_delivered(receipts: &serde_json::Value) -> usize {
    let receipts = receipts.as_object().into_iter().flatten();
    receipts
        .filter(|(_, receipt)| receipt["status"] == "firing")
        .count()
}

/// Checks that a drill sends no notifications. A drill is a trial restore of the cluster's backup, including
/// its targets, on another machine. It keeps running afterwards, with the finding `restore-drill`.
fn check_drill_is_silent(original: &Machine, spare: &Machine) -> Result<()> {
    // All machines have their homes in one directory, so `$HOME/..` serves as their shared storage.
    let location = r#"--directory "$(realpath "$HOME/..")/nas" --passphrase-file "$HOME/../passphrase""#;
    original
        .shell(&format!(
            r#"echo a-long-passphrase >"$HOME/../passphrase"; hearth backup target create nas {location}"#
        ))
        .ok()?;
    original.hearth_ok("cluster backup create --wait")?;
    spare
        .shell(&format!(
            "hearth cluster restore --drill {location} --address {}",
            spare.address
        ))
        .ok()?;
    spare
        .hearth("notification target test mail")
        .expect_failure()?
        .expect_text(&["drill sends no"])
        .map(drop)
}
