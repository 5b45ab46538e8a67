//! Tests of the plan and the steps. A test plays the executor, and so decides what the machines do.

use std::time::Duration;

use hearth_types::ErrorKind;
use kindling_client::release::Release;
use kindling_client::rollout::RolloutStep::{
    Checking, Copying, Done, Draining, Failed, Restarting, Resuming, Returning, Waiting,
};
use kindling_client::rollout::{RolloutKind, RolloutRequest, RolloutState, RolloutStep};
use serde_json::json;

use super::plan::{self, Candidate, PlanContext};
use super::record::RolloutRecord;
use super::step::{Observation, Request, System, VmHost, advance};

const OLD: &str = "00000000000000aa";
const TARGET: &str = "00000000000000bb";
const CLUSTER_ID: u64 = 7;
const NOW_S: u64 = 1000;

fn target() -> Release {
    TARGET.parse().unwrap()
}

fn system(running: &str) -> System {
    System {
        running: Some(running.to_owned()),
        ..System::default()
    }
}

fn with_spare() -> System {
    System {
        spare: Some(target()),
        ..system(OLD)
    }
}

fn fallen_back() -> Observation {
    Observation::Idle(System {
        failure: Some("it broke".to_owned()),
        ..system(OLD)
    })
}

fn healthy(host: VmHost) -> Observation {
    Observation::Healthy {
        system: system(OLD),
        host,
    }
}

fn request(kind: RolloutKind) -> RolloutRequest {
    let mut request = RolloutRequest::default();
    request.kind = kind;
    request
}

/// Plans a rollout on `nodes`, of which `worker` is compute-only. The files were uploaded to `a`.
fn try_plan(
    request: &RolloutRequest,
    nodes: &[&str],
    target_lacks_rollouts: bool,
) -> Result<RolloutRecord, String> {
    let candidate = |node: &&str| Candidate {
        node: node.parse().unwrap(),
        compute_only: *node == "worker",
        system: (request.kind.is_os() || *node != "worker").then(|| system(OLD)),
    };
    let context = PlanContext {
        id: "1".to_owned(),
        actor: "ada".to_owned(),
        now_s: NOW_S,
        cluster_id: CLUSTER_ID,
        source: "a".parse().unwrap(),
        target_lacks_rollouts,
    };
    let candidates: Vec<_> = nodes.iter().map(candidate).collect();
    plan::new_record(request, target(), &candidates, context).map_err(|error| error.message)
}

fn planned(kind: RolloutKind, nodes: &[&str]) -> RolloutRecord {
    let target_lacks_rollouts = false;
    try_plan(&request(kind), nodes, target_lacks_rollouts).unwrap()
}

fn observe(record: &mut RolloutRecord, observation: Observation) -> Option<Request> {
    advance(record, observation, Duration::ZERO)
}

fn current(record: &RolloutRecord) -> (&str, RolloutStep) {
    let machine = record.current().unwrap();
    (machine.node.as_str(), machine.step)
}

fn steps(record: &RolloutRecord) -> Vec<RolloutStep> {
    record.machines.iter().map(|machine| machine.step).collect()
}

/// Brings the current machine of an upgrade or rollback to `restarting`.
fn restart(record: &mut RolloutRecord) {
    assert_eq!(observe(record, Observation::Idle(system(OLD))), None);
    assert_eq!(observe(record, healthy(VmHost::None)), Some(Request::Restart));
}

/// Returns an OS rollback whose only node is `draining`.
fn draining(host: VmHost) -> RolloutRecord {
    let mut record = planned(RolloutKind::OsRollback, &["a"]);
    observe(&mut record, Observation::Idle(with_spare()));
    assert_eq!(observe(&mut record, healthy(host)), None);
    assert_eq!(steps(&record), [Draining]);
    record
}

fn drained(blocked_vms: &[&str]) -> Observation {
    let blocked_vms = blocked_vms.iter().map(|vm| (*vm).to_owned()).collect();
    Observation::Drained { blocked_vms }
}

fn finish_maintenance(record: &mut RolloutRecord) {
    for step in [Resuming, Returning] {
        assert!(record.is_running());
        assert_eq!(steps(record), [step]);
        assert_eq!(observe(record, Observation::Completed), None);
    }
}

#[test]
fn an_upgrade_copies_to_the_control_plane_first_and_restarts_one_machine_at_a_time() {
    let mut record = planned(RolloutKind::Upgrade, &["a", "b", "worker"]);
    assert_eq!(current(&record), ("b", Copying));
    observe(&mut record, Observation::Completed);
    for node in ["a", "b"] {
        restart(&mut record);
        assert_eq!(
            observe(&mut record, Observation::Pending("no response".to_owned())),
            None
        );
        assert_eq!(current(&record), (node, Restarting));
        observe(&mut record, Observation::Idle(system(TARGET)));
    }
    observe(&mut record, Observation::Idle(system(OLD)));
    assert_eq!(current(&record), ("worker", Copying));
    assert!(record.needs_files());
    observe(&mut record, Observation::Completed);
    restart(&mut record);
    observe(&mut record, Observation::Idle(system(TARGET)));
    assert_eq!(record.state, RolloutState::Succeeded);
}

#[test]
fn a_machine_that_rolls_itself_back_stops_the_rollout() {
    let mut record = planned(RolloutKind::Rollback, &["a", "worker"]);
    assert_eq!(current(&record), ("worker", Waiting));
    restart(&mut record);
    assert_eq!(observe(&mut record, fallen_back()), None);
    assert_eq!(steps(&record), [Failed, Waiting]);
    assert_eq!(record.state, RolloutState::Failed);
    record.cancel(false);
    assert_eq!(record.state, RolloutState::Cancelled);
}

#[test]
fn an_unhealthy_cluster_restarts_nothing() {
    let mut record = planned(RolloutKind::Rollback, &["a", "b"]);
    observe(&mut record, Observation::Idle(system(OLD)));
    let unready = || Observation::Pending("on a these are not ready: aegis".to_owned());
    assert_eq!(advance(&mut record, unready(), Duration::from_secs(59)), None);
    assert_eq!(current(&record), ("b", Checking));
    assert_eq!(advance(&mut record, unready(), Duration::from_secs(60)), None);
    assert_eq!(record.error.unwrap().kind, ErrorKind::FailedPrecondition);
}

#[test]
fn a_lost_request_is_repeated_after_another_check_but_not_forever() {
    let mut record = planned(RolloutKind::Rollback, &["a"]);
    restart(&mut record);
    for _ in 0..2 {
        assert_eq!(observe(&mut record, Observation::Idle(system(OLD))), None);
        assert_eq!(
            observe(&mut record, healthy(VmHost::None)),
            Some(Request::Restart)
        );
    }
    observe(&mut record, Observation::Idle(system(OLD)));
    assert_eq!(record.state, RolloutState::Failed);
}

#[test]
fn the_record_that_the_last_driver_leaves_does_not_undo_a_later_upgrade() {
    let target_lacks_rollouts = true;
    let mut record = try_plan(
        &request(RolloutKind::Rollback),
        &["a", "b"],
        target_lacks_rollouts,
    )
    .unwrap();
    restart(&mut record);
    assert!(record.blocks_others());
    observe(&mut record, Observation::Idle(system(TARGET)));
    restart(&mut record);
    assert!(!record.blocks_others());

    let mut failed = record.clone();
    observe(&mut failed, fallen_back());
    assert_eq!(failed.state, RolloutState::Failed);
    assert_eq!(observe(&mut record, Observation::Idle(system(OLD))), None);
    assert_eq!(record.state, RolloutState::Cancelled);
}

#[test]
fn a_restored_or_abandoned_record_ends() {
    const DAY_S: u64 = 24 * 3600;
    for (cluster_id, now_s, state) in [
        (CLUSTER_ID, NOW_S + DAY_S, RolloutState::Running),
        (CLUSTER_ID, NOW_S + DAY_S + 1, RolloutState::Failed),
        (CLUSTER_ID + 1, NOW_S, RolloutState::Failed),
    ] {
        let mut record = planned(RolloutKind::Upgrade, &["a"]);
        record.end_if_stale(cluster_id, now_s);
        assert_eq!(record.state, state, "{cluster_id} {now_s}");
    }
}

#[test]
fn a_cancellation_waits_only_for_a_machine_that_is_out_of_service() {
    let mut record = planned(RolloutKind::Rollback, &["a", "b"]);
    let mut untouched = record.clone();
    untouched.cancel(false);
    assert_eq!(untouched.state, RolloutState::Cancelled);

    restart(&mut record);
    record.cancel(false);
    assert!(record.is_running());
    let mut forced = record.clone();
    forced.cancel(true);
    assert_eq!(forced.state, RolloutState::Cancelled);
    observe(&mut record, Observation::Idle(system(TARGET)));
    assert_eq!(steps(&record), [Done, Waiting]);
    assert_eq!(record.state, RolloutState::Cancelled);

    let mut record = draining(VmHost::InService);
    record.cancel(false);
    observe(&mut record, drained(&[]));
    finish_maintenance(&mut record);
    assert_eq!(record.state, RolloutState::Cancelled);
}

#[test]
fn a_node_leaves_maintenance_whichever_image_it_ends_up_with() {
    for (outcome, state) in [
        (Observation::Idle(system(TARGET)), RolloutState::Succeeded),
        (fallen_back(), RolloutState::Failed),
    ] {
        let mut record = draining(VmHost::InService);
        assert_eq!(observe(&mut record, drained(&[])), None);
        assert_eq!(
            observe(&mut record, healthy(VmHost::Cordoned)),
            Some(Request::Restart)
        );
        observe(&mut record, outcome);
        finish_maintenance(&mut record);
        assert_eq!(record.state, state);
    }
}

#[test]
fn a_vm_that_cannot_migrate_is_restarted_only_on_request() {
    let mut record = draining(VmHost::InService);
    observe(&mut record, drained(&["default/pinned"]));
    finish_maintenance(&mut record);
    assert!(record.error.unwrap().message.contains("default/pinned"));

    // This node was cordoned before, and stays so.
    let mut record = draining(VmHost::Cordoned);
    record.restart_vms = true;
    observe(&mut record, drained(&["default/pinned"]));
    assert_eq!(
        observe(&mut record, healthy(VmHost::Cordoned)),
        Some(Request::Restart)
    );
    observe(&mut record, Observation::Idle(system(TARGET)));
    assert_eq!(record.state, RolloutState::Succeeded);
}

#[test]
fn a_reboot_costs_the_quorum_only_on_request() {
    let mut request = request(RolloutKind::OsRollback);
    let error_on = |request: &RolloutRequest, nodes: &[&str]| try_plan(request, nodes, false).err();
    assert!(error_on(&request, &["a", "b"]).unwrap().contains("no quorum"));
    assert!(
        error_on(&request, &["a", "worker"])
            .unwrap()
            .contains("no quorum")
    );
    assert_eq!(error_on(&request, &["a"]), None);
    assert_eq!(error_on(&request, &["a", "b", "c"]), None);
    request.nodes = vec!["worker".parse().unwrap()];
    assert_eq!(error_on(&request, &["a", "worker"]), None);
    request.nodes.clear();
    request.restart_vms = true;
    assert_eq!(error_on(&request, &["a", "b"]), None);
}

#[test]
fn fields_that_do_not_fit_the_kind_are_refused() {
    let image = json!({"manifest": "", "signature": "", "key": ""});
    for (body, is_valid) in [
        (json!({"kind": "upgrade", "target": TARGET}), true),
        (json!({"kind": "upgrade"}), false),
        (json!({"kind": "upgrade", "target": "installed"}), false),
        (
            json!({"kind": "upgrade", "target": TARGET, "nodes": ["a"]}),
            false,
        ),
        (json!({"kind": "upgrade", "target": TARGET, "force": true}), false),
        (json!({"kind": "rollback", "force": true}), true),
        (json!({"kind": "rollback", "image": image}), false),
        (json!({"kind": "os_update"}), false),
        (json!({"kind": "os_update", "image": image}), false),
        (json!({"kind": "os_rollback", "health_timeout_s": 60}), true),
        (json!({"kind": "os_rollback", "health_timeout_s": 59}), false),
    ] {
        let request = serde_json::from_value(body.clone()).unwrap();
        assert_eq!(plan::validate(&request).is_ok(), is_valid, "{body}");
    }
}
