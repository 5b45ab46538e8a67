//! Creates operation records, which track the progress and result of a request on a VM or volume.

use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::{Desired, Goal, OperationKind, OperationState, VolumeGoal};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::records::{
    OperationRecord, OperationRef, StepRecord, VmRecord, VolumeRecord, VolumeTarget,
};
use plasmavmc_store::time::now_ms;
use uuid::Uuid;

use super::Context;

/// Creates an operation and records it as the VM's latest one. Its goal is the VM's current desired state.
pub fn begin(actor: &str, kind: OperationKind, vm: &mut VmRecord, now_ms: i64) -> OperationRecord {
    begin_with_id(Uuid::now_v7(), actor, kind, vm, now_ms)
}

pub fn begin_with_id(
    id: Uuid,
    actor: &str,
    kind: OperationKind,
    vm: &mut VmRecord,
    now_ms: i64,
) -> OperationRecord {
    vm.operation = Some(OperationRef { id, kind });
    let goal = Goal {
        desired: vm.desired,
        paused: vm.paused,
        resets: vm.resets,
        generation: vm.generation,
    };
    OperationRecord {
        goal,
        ..new_pending(id, actor, kind, vm.project_id, Some(vm.id), &vm.name, now_ms)
    }
}

/// Creates an operation and records it as the volume's latest one. `vm` is the VM that the volume is being
/// attached to or detached from.
pub(crate) fn begin_on_volume(
    cx: &Context<'_>,
    kind: OperationKind,
    record: &mut VolumeRecord,
    goal: VolumeGoal,
    vm: Option<&VmRecord>,
) -> OperationRecord {
    record.operation = Some(OperationRef { id: cx.id, kind });
    let vm_id = vm.map(|vm| vm.id);
    let name = vm.map_or(&record.name, |vm| &vm.name);
    OperationRecord {
        volume: Some(VolumeTarget {
            id: record.id,
            name: record.name.clone(),
            goal,
        }),
        ..new_pending(cx.id, cx.actor, kind, record.project_id, vm_id, name, now_ms())
    }
}

/// Creates a pending operation with a placeholder goal. An operation without a VM stores the nil ID as its
/// VM, and `name` is then the name of the resource that it acts on.
pub fn new_pending(
    id: Uuid,
    actor: &str,
    kind: OperationKind,
    project_id: ProjectId,
    vm: Option<VmId>,
    name: &Name,
    now_ms: i64,
) -> OperationRecord {
    OperationRecord {
        version: VERSION,
        id,
        kind,
        display_kind: None,
        project_id,
        vm: vm.unwrap_or_else(|| VmId::from_uuid(Uuid::nil())),
        vm_name: name.clone(),
        requested_by: actor.to_owned(),
        goal: Goal {
            desired: Desired::Running,
            paused: false,
            resets: 0,
            generation: 0,
        },
        volume: None,
        migration: None,
        concurrent: Vec::new(),
        detail: None,
        state: OperationState::Pending,
        steps: vec![StepRecord {
            name: "accepted".to_owned(),
            at_ms: now_ms,
        }],
        error: None,
        created_at_ms: now_ms,
        ended_at_ms: None,
    }
}
