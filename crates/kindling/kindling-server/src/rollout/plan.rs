//! Validates the request for a rollout, and chooses its target, its machines and their order. This module
//! performs no I/O.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use kindling_client::release::Release;
use kindling_client::rollout::{RolloutKind, RolloutRequest, RolloutState, RolloutStep};

use super::record::{MachineProgress, RolloutRecord, VERSION};
use super::step::System;
use crate::app::invalid;

const DEFAULT_HEALTH_TIMEOUT_S: u32 = 600;
/// A majority survives the loss of one voter only if there are this many.
const MIN_VOTERS_FOR_REBOOT: usize = 3;

/// A machine of the cluster, before the rollout.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) node: Name,
    pub(super) compute_only: bool,
    /// `None` if the machine was not asked or has not responded.
    pub(super) system: Option<System>,
}

/// What a plan needs besides the request and the machines.
pub(super) struct PlanContext {
    pub(super) id: String,
    pub(super) actor: String,
    pub(super) now_s: u64,
    pub(super) cluster_id: u64,
    /// The node that has the uploaded files.
    pub(super) source: Name,
    pub(super) target_lacks_rollouts: bool,
}

fn failed_precondition(message: impl Into<String>, hint: &str) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint)
}

/// Checks that the fields fit the kind. Returns the target, unless a rollback leaves it open.
pub(super) fn validate(request: &RolloutRequest) -> Result<Option<Release>, ApiError> {
    let kind = request.kind;
    let has_os_options =
        !request.nodes.is_empty() || request.restart_vms || request.health_timeout_s.is_some();
    if has_os_options && !kind.is_os() {
        return Err(invalid(
            "`nodes`, `restart_vms` and `health_timeout_s` apply only to `os_update` and `os_rollback`",
        ));
    }
    if request.force && kind != RolloutKind::Rollback {
        return Err(invalid("`force` applies only to `rollback`"));
    }
    if !(60..=7200).contains(&health_timeout_s(request)) {
        return Err(invalid("invalid `health_timeout_s`").hint("use 60 to 7200 seconds"));
    }
    match (kind, &request.target, &request.image) {
        (RolloutKind::Upgrade, Some(target), None) if target.file_name().is_some() => {
            Ok(Some(target.clone()))
        }
        (RolloutKind::Upgrade, ..) => Err(invalid(
            "an `upgrade` needs an uploaded release as `target`, and no `image`",
        )),
        (RolloutKind::OsUpdate, None, Some(image)) => {
            let files = image.files().map_err(|error| invalid(error.to_string()))?;
            let [_kernel, _initrd, system] = files
                .ok_or_else(|| invalid("the manifest does not list a kernel, an initrd and a system"))?;
            Ok(Some(system.release))
        }
        (RolloutKind::OsUpdate, ..) => Err(invalid("an `os_update` needs `image`, and no `target`")),
        (_, target, None) => Ok(target.clone()),
        (_, _, Some(_)) => Err(invalid("a rollback takes no `image`")),
    }
}

fn health_timeout_s(request: &RolloutRequest) -> u32 {
    request.health_timeout_s.unwrap_or(DEFAULT_HEALTH_TIMEOUT_S)
}

/// Returns whether `request` is the one that has started `record`.
pub(super) fn is_same_request(record: &RolloutRecord, request: &RolloutRequest) -> bool {
    record.kind == request.kind
        && request
            .target
            .as_ref()
            .is_none_or(|target| *target == record.target)
        && record.image == request.image
        && record.requested_nodes == request.nodes
        && record.restart_vms == request.restart_vms
        && record.health_timeout_s == health_timeout_s(request)
}

pub(super) fn is_requested(request: &RolloutRequest, node: &Name) -> bool {
    request.nodes.is_empty() || request.nodes.contains(node)
}

/// Returns the default target of a rollback: what the first machine, or the node with the newest image, ran
/// before. The first machine rolls back last, so a repeated rollback has the same target.
pub(super) fn default_target(kind: RolloutKind, machines: &[Candidate]) -> Result<Release, ApiError> {
    if kind.is_os() {
        let systems = machines.iter().filter_map(|machine| machine.system.as_ref());
        let newest = systems.max_by_key(|system| system.built_at_s);
        return newest.and_then(|system| system.previous.clone()).ok_or_else(|| {
            failed_precondition(
                "there is no previous image",
                "install one with `hearth metal os update`",
            )
        });
    }
    let first = machines.first().and_then(|machine| machine.system.as_ref());
    first.and_then(|system| system.previous.clone()).ok_or_else(|| {
        failed_precondition(
            "the first machine has no previous release",
            "`hearth cluster releases` shows all machines; select a release with --to",
        )
    })
}

/// Creates the record of a rollout to `target`. `machines` are all machines, control-plane nodes first.
pub(super) fn new_record(
    request: &RolloutRequest,
    target: Release,
    machines: &[Candidate],
    context: PlanContext,
) -> Result<RolloutRecord, ApiError> {
    let is_bare_metal = |machine: &&Candidate| machine.system.as_ref().is_some_and(|os| os.running.is_some());
    let requested = machines
        .iter()
        .filter(|machine| is_requested(request, &machine.node));
    let (mut selected, skipped): (Vec<_>, Vec<_>) =
        requested.partition(|machine| !request.kind.is_os() || is_bare_metal(machine));
    if request.kind.is_os() {
        check_reboots(request, &target, &selected, machines)?;
    }
    // No agent may be newer than its servers, and the drivers must outlast the other machines.
    if request.kind.is_rollback() || context.target_lacks_rollouts {
        selected.reverse();
    }
    let progress = |machine| initial_progress(request.kind, &target, machine, &context.source);
    let mut record = RolloutRecord {
        machines: selected.into_iter().map(progress).collect(),
        v: VERSION,
        id: context.id,
        kind: request.kind,
        target,
        image: request.image.clone(),
        requested_nodes: request.nodes.clone(),
        restart_vms: request.restart_vms,
        health_timeout_s: health_timeout_s(request),
        target_lacks_rollouts: context.target_lacks_rollouts,
        cluster_id: context.cluster_id,
        actor: context.actor,
        started_s: context.now_s,
        updated_s: context.now_s,
        state: RolloutState::Running,
        is_cancelling: false,
        skipped: skipped.into_iter().map(|machine| machine.node.clone()).collect(),
        waiting_for: None,
        error: None,
    };
    if record.current().is_none() {
        record.end(RolloutState::Succeeded);
    }
    Ok(record)
}

fn runs(machine: &Candidate, target: &Release) -> bool {
    machine.system.as_ref().is_some_and(|system| system.runs(target))
}

fn initial_progress(
    kind: RolloutKind,
    target: &Release,
    machine: &Candidate,
    source: &Name,
) -> MachineProgress {
    let system = machine.system.as_ref();
    let is_staged = system.is_some_and(|system| system.spare.as_ref() == Some(target));
    let needs_files = !kind.is_rollback() && !is_staged && machine.node != *source;
    // The machines that have responded get the files at once. The others get them from a later driver, which
    // keeps the release that it runs.
    let step = if runs(machine, target) {
        RolloutStep::Done
    } else if needs_files && system.is_some() {
        RolloutStep::Copying
    } else {
        RolloutStep::Waiting
    };
    MachineProgress {
        node: machine.node.clone(),
        step,
        needs_files,
        ends_maintenance: false,
        is_drained: false,
        runs_target: false,
        lost_requests: 0,
    }
}

/// Fails if there is nothing to reboot, or if a reboot would leave other machines without a quorum.
fn check_reboots(
    request: &RolloutRequest,
    target: &Release,
    selected: &[&Candidate],
    machines: &[Candidate],
) -> Result<(), ApiError> {
    if selected.is_empty() {
        return Err(failed_precondition(
            "there is no bare-metal node to update",
            "update other nodes with their package manager",
        ));
    }
    let voters = machines.iter().filter(|machine| !machine.compute_only).count();
    let mut rebooting = selected.iter().filter(|machine| !runs(machine, target));
    match rebooting.find(|machine| !machine.compute_only) {
        Some(voter) if !request.restart_vms => {
            check_quorum_survives_reboot(&voter.node, voters, machines.len())
        }
        _ => Ok(()),
    }
}

/// Fails if other machines would be without a quorum while `voter` reboots.
pub(super) fn check_quorum_survives_reboot(
    voter: &Name,
    voters: usize,
    machines: usize,
) -> Result<(), ApiError> {
    if voters >= MIN_VOTERS_FOR_REBOOT || machines == 1 {
        return Ok(());
    }
    Err(failed_precondition(
        format!("while {voter} reboots there is no quorum, so the other nodes would kill their HA guests"),
        "stop any HA VMs, then add --restart-vms",
    ))
}
