//! Operations: what became of a request to a VM.

use hearth_types::VmId;
use iam_client::OpContext;
use plasmavmc_core::{Desired, Goal, OperationKind, OperationState, VolumeGoal};
use plasmavmc_store::operation::{OperationRecord, OperationRef, StepRecord, VolumeTarget};
use plasmavmc_store::records::{VERSION, VmRecord, VolumeRecord};
use plasmavmc_store::time::now_ms;
use uuid::Uuid;

/// A new operation, as the last one of its VM: its goal is what is wanted of the VM now.
pub fn begin(ctx: &OpContext, kind: OperationKind, vm: &mut VmRecord, now_ms: i64) -> OperationRecord {
    begin_by(ctx.actor().name(), kind, vm, now_ms)
}

/// The same, asked for by `who`.
pub fn begin_by(who: &str, kind: OperationKind, vm: &mut VmRecord, now_ms: i64) -> OperationRecord {
    let id = Uuid::now_v7();
    vm.operation = Some(OperationRef { id, kind });
    OperationRecord {
        version: VERSION,
        id,
        kind,
        shown_as: None,
        project_id: vm.project_id,
        vm: vm.id,
        vm_name: vm.name.clone(),
        who: who.to_owned(),
        goal: Goal {
            desired: vm.desired,
            paused: vm.paused,
            resets: vm.resets,
            generation: vm.generation,
        },
        volume: None,
        passage: None,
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

/// A new operation on a volume, as the last one of it. `vm`: whom it is attached to or detached from.
pub fn begin_on_volume(
    ctx: &OpContext,
    kind: OperationKind,
    record: &mut VolumeRecord,
    goal: VolumeGoal,
    vm: Option<&VmRecord>,
) -> OperationRecord {
    let (id, now_ms) = (Uuid::now_v7(), now_ms());
    record.operation = Some(OperationRef { id, kind });
    OperationRecord {
        version: VERSION,
        id,
        kind,
        shown_as: None,
        project_id: record.project_id,
        vm: vm.map_or_else(|| VmId::from_uuid(Uuid::nil()), |vm| vm.id),
        vm_name: vm.map_or_else(|| record.name.clone(), |vm| vm.name.clone()),
        who: ctx.actor().name().to_owned(),
        goal: Goal {
            desired: Desired::Running,
            paused: false,
            resets: 0,
            generation: 0,
        },
        volume: Some(VolumeTarget {
            id: record.id,
            name: record.name.clone(),
            goal,
        }),
        passage: None,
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

/// Why an operation ends that another one follows.
pub fn superseded(by: &OperationRecord) -> String {
    format!(
        "superseded by `{}` from {} (operation {})",
        by.kind_name(),
        by.who,
        by.id
    )
}
