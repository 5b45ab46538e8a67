//! Tests of the volume state machine: tables of transitions, and a randomized model with delayed, reordered
//! and duplicated messages.
//!
//! A volume's *holder* is the only party that may open its file: a VM, or a node that creates, resizes or
//! deletes it (the reconciler, `Holder::Keeper`). Each new holder raises the *epoch*, the fencing token.

use std::collections::BTreeMap;

use expect_test::expect;
use proptest::prelude::*;

use super::*;
use crate::fence::{Owner, may_open};
use crate::{Quota, Usage};

const GIB: u64 = 1 << 30;

fn vm(number: u8) -> VmId {
    format!("00000000-0000-0000-0000-00000000000{number}")
        .parse()
        .unwrap()
}

/// Reverses [`vm`], which puts the number into the last hexadecimal digit of the ID.
fn number_of(vm: VmId) -> u8 {
    u8::try_from(vm.as_uuid().as_u128() & 0xf).unwrap()
}

/// Returns a volume of 1 GiB whose file node `a` has created. It has no holder.
fn provisioned_volume(class: StorageClass) -> Volume {
    let ready = ReconcilerReport {
        epoch: 1,
        generation: 1,
        outcome: ReconcilerOutcome::Ready(GIB),
    };
    match Volume::new(class, "a", GIB).apply_reconciler_report("a", &ready) {
        VolumeTransition::Changed(volume) => volume,
        other => panic!("{other:?}"),
    }
}

fn describe(result: Result<Volume, VolumeRequestError>) -> String {
    match result {
        Ok(volume) => format!(
            "epoch {}, generation {}, {:?}",
            volume.epoch, volume.generation, volume.holder
        ),
        Err(error) => error.to_string(),
    }
}

#[test]
fn requests_match_the_table_in_each_state() {
    // In the table, "free" is a volume without a holder, "held" is attached to VM 1, "leaving" is being
    // detached from it, and "dying" is being deleted. "Here" is node `a`, which stores the volume.
    let free = provisioned_volume(StorageClass::Local);
    let attached = free.attach(vm(1), "a").unwrap();
    let detaching = attached.detach().unwrap();
    let deleting = free.delete().unwrap().assign_reconciler("a");
    let mut table = String::new();
    for (state, volume) in [
        ("free", &free),
        ("held", &attached),
        ("leaving", &detaching),
        ("dying", &deleting),
    ] {
        table += &format!("{state}\n");
        for (request, result) in [
            ("attach to 1 here", volume.attach(vm(1), "a")),
            ("attach to 2 here", volume.attach(vm(2), "a")),
            ("attach elsewhere", volume.attach(vm(3), "b")),
            ("detach", volume.detach()),
            ("resize to 2 GiB", volume.resize(2 * GIB)),
            ("resize to 512 MiB", volume.resize(GIB / 2)),
            ("resize to 0", volume.resize(0)),
            ("resize to 17 TiB", volume.resize(17 << 40)),
            ("delete", volume.delete()),
        ] {
            table += &format!("  {request}: {}\n", describe(result));
        }
    }
    expect![[r#"
        free
          attach to 1 here: epoch 2, generation 2, Vm { vm: VmId(00000000-0000-0000-0000-000000000001), node: "a", leaving: false, plugged: false }
          attach to 2 here: epoch 2, generation 2, Vm { vm: VmId(00000000-0000-0000-0000-000000000002), node: "a", leaving: false, plugged: false }
          attach elsewhere: the volume is local to node `a` but the VM is on `b`; move it with `hearth volume move`, or use a volume of class `shared`
          detach: the volume is not attached to a VM
          resize to 2 GiB: epoch 1, generation 2, Nobody
          resize to 512 MiB: the volume has 1 GiB and cannot shrink; create a smaller one and copy the data
          resize to 0: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 16 TiB
          resize to 17 TiB: invalid volume size of 18691697672192 bytes; use whole MiB from 1 MiB to 16 TiB
          delete: epoch 1, generation 2, Nobody
        held
          attach to 1 here: the volume is already attached to this VM
          attach to 2 here: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
          attach elsewhere: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
          detach: epoch 2, generation 3, Vm { vm: VmId(00000000-0000-0000-0000-000000000001), node: "a", leaving: true, plugged: true }
          resize to 2 GiB: epoch 2, generation 3, Vm { vm: VmId(00000000-0000-0000-0000-000000000001), node: "a", leaving: false, plugged: false }
          resize to 512 MiB: the volume has 1 GiB and cannot shrink; create a smaller one and copy the data
          resize to 0: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 16 TiB
          resize to 17 TiB: invalid volume size of 18691697672192 bytes; use whole MiB from 1 MiB to 16 TiB
          delete: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
        leaving
          attach to 1 here: the volume is being detached; try again when that has finished
          attach to 2 here: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
          attach elsewhere: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
          detach: epoch 2, generation 3, Vm { vm: VmId(00000000-0000-0000-0000-000000000001), node: "a", leaving: true, plugged: true }
          resize to 2 GiB: epoch 2, generation 4, Vm { vm: VmId(00000000-0000-0000-0000-000000000001), node: "a", leaving: true, plugged: true }
          resize to 512 MiB: the volume has 1 GiB and cannot shrink; create a smaller one and copy the data
          resize to 0: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 16 TiB
          resize to 17 TiB: invalid volume size of 18691697672192 bytes; use whole MiB from 1 MiB to 16 TiB
          delete: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
        dying
          attach to 1 here: the volume is being deleted; create another one
          attach to 2 here: the volume is being deleted; create another one
          attach elsewhere: the volume is being deleted; create another one
          detach: the volume is not attached to a VM
          resize to 2 GiB: the volume is being deleted; create another one
          resize to 512 MiB: the volume is being deleted; create another one
          resize to 0: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 16 TiB
          resize to 17 TiB: invalid volume size of 18691697672192 bytes; use whole MiB from 1 MiB to 16 TiB
          delete: epoch 2, generation 2, Keeper { node: "a" }
    "#]]
    .assert_eq(&table);
}

#[test]
fn a_detach_completes_only_on_a_complete_and_current_report() {
    let detaching = provisioned_volume(StorageClass::Shared)
        .attach(vm(1), "a")
        .unwrap()
        .detach()
        .unwrap();
    let entry = ReportedAttachment {
        epoch: detaching.epoch,
        plugged: true,
        detach_refused: false,
        size_bytes: GIB,
        error: None,
    };
    // A complete and current report that omits the volume.
    let conclusive = || AttachmentObservation {
        vm: vm(1),
        up_to_date: true,
        is_complete: true,
        vm_stopped: false,
        entry: None,
    };
    let is_free = |observation: &AttachmentObservation| match detaching.apply_vm_report(observation) {
        VolumeTransition::Changed(next) => next.holder == Holder::Nobody,
        VolumeTransition::Unchanged | VolumeTransition::Released => false,
    };
    assert!(is_free(&conclusive()));

    // The detach does not complete if the report lists the volume, is outdated, or is partial.
    for observation in [
        AttachmentObservation {
            entry: Some(entry.clone()),
            ..conclusive()
        },
        AttachmentObservation {
            up_to_date: false,
            ..conclusive()
        },
        AttachmentObservation {
            is_complete: false,
            ..conclusive()
        },
        AttachmentObservation {
            is_complete: false,
            up_to_date: false,
            entry: Some(entry.clone()),
            ..conclusive()
        },
    ] {
        assert!(!is_free(&observation), "{observation:?}");
    }
    let other = AttachmentObservation {
        vm: vm(2),
        ..conclusive()
    };
    assert!(!is_free(&other), "a report about another VM must be ignored");

    // A guest that refuses to release the volume cancels the detach, and the operation fails.
    let refused = ReportedAttachment {
        detach_refused: true,
        error: Some("busy".to_owned()),
        ..entry
    };
    let refusal = AttachmentObservation {
        entry: Some(refused),
        ..conclusive()
    };
    let VolumeTransition::Changed(still_attached) = detaching.apply_vm_report(&refusal) else {
        panic!("a refused detach must change the volume")
    };
    assert!(matches!(
        still_attached.holder,
        Holder::Vm {
            leaving: false,
            plugged: true,
            ..
        }
    ));
    assert_eq!(
        volume_progress(VolumeGoal::Detached(vm(1)), &still_attached),
        Err("it is still attached: busy".to_owned())
    );
}

/// A message to a node that has not been delivered yet.
#[derive(Clone, Debug)]
enum Message {
    /// Open the volume for a VM in the given epoch.
    Open {
        vm: u8,
        node: u8,
        epoch: u64,
    },
    Close {
        vm: u8,
        node: u8,
    },
    Reconcile {
        node: u8,
        epoch: u64,
        generation: u64,
        delete: bool,
        size: u64,
    },
}

#[derive(Clone, Debug)]
enum Action {
    Attach {
        vm_number: u8,
        node: u8,
    },
    Detach,
    Resize {
        gib: u64,
    },
    Delete,
    AssignReconciler {
        node: u8,
    },
    /// The VM's node is fenced, which closes the file there, and the VM moves to `new_node`.
    FailOver {
        new_node: u8,
    },
    /// Delivers one of the messages in flight. A `duplicate` also stays in flight.
    Deliver {
        index: usize,
        duplicate: bool,
    },
    /// The attached VM is removed from its node.
    RemoveVm,
}

fn any_action() -> impl Strategy<Value = Action> {
    let any_delivery = || {
        (any::<usize>(), any::<bool>()).prop_map(|(index, duplicate)| Action::Deliver { index, duplicate })
    };
    prop_oneof![
        (0_u8..3, 0_u8..3).prop_map(|(vm_number, node)| Action::Attach { vm_number, node }),
        Just(Action::Detach),
        (1_u64..5).prop_map(|gib| Action::Resize { gib }),
        Just(Action::Delete),
        (0_u8..3).prop_map(|node| Action::AssignReconciler { node }),
        (0_u8..3).prop_map(|new_node| Action::FailOver { new_node }),
        // Deliveries are listed three times to make them more likely.
        any_delivery(),
        any_delivery(),
        any_delivery(),
        Just(Action::RemoveVm),
    ]
}

/// A model of one volume, three nodes, the file's owner record and the messages in flight. The nodes are
/// numbered from 0, and each node's name is its number.
struct Model {
    /// The control plane's record. `None` once the volume has been deleted.
    volume: Option<Volume>,
    /// The node and epoch that last opened the file. A real node records them beside the file.
    last_owner: Option<Owner>,
    /// The nodes that have the file open, each with its epoch.
    openers: BTreeMap<u8, u64>,
    in_flight: Vec<Message>,
    quota_usage: Usage,
}

impl Model {
    fn new() -> Self {
        let quota = Quota::default();
        Self {
            volume: Some(Volume::new(StorageClass::Shared, "0", GIB)),
            last_owner: None,
            openers: BTreeMap::new(),
            in_flight: vec![Message::Reconcile {
                node: 0,
                epoch: 1,
                generation: 1,
                delete: false,
                size: GIB,
            }],
            quota_usage: quota.admit_volume(Usage::default(), 1, GIB).unwrap(),
        }
    }

    /// Runs the fencing check for `node`, and records it as the owner if the check passes.
    fn try_take_ownership(&mut self, node: u8, epoch: u64) -> bool {
        let opener = Owner {
            epoch,
            node: node.to_string(),
        };
        // The file's lock is free only while no node has the file open.
        let has_lock = self.openers.is_empty();
        let is_allowed = may_open(self.last_owner.as_ref(), &opener, has_lock).is_ok();
        if is_allowed {
            self.last_owner = Some(opener);
        }
        is_allowed
    }

    fn notify_reconciler(&mut self, volume: &Volume) {
        if let Some(node) = volume.reconciler() {
            self.in_flight.push(Message::Reconcile {
                node: node.parse().unwrap(),
                epoch: volume.epoch,
                generation: volume.generation,
                delete: volume.deleting,
                size: volume.size_bytes,
            });
        }
    }

    fn notify_vm_node(&mut self, volume: &Volume) {
        if let Holder::Vm {
            vm,
            node,
            leaving: detaching,
            ..
        } = &volume.holder
        {
            let vm = number_of(*vm);
            let node = node.parse().unwrap();
            self.in_flight.push(if *detaching {
                Message::Close { vm, node }
            } else {
                Message::Open {
                    vm,
                    node,
                    epoch: volume.epoch,
                }
            });
        }
    }

    fn apply(&mut self, action: &Action) {
        let Some(before) = self.volume.clone() else { return };
        if let Some(next) = self.perform(action, &before) {
            self.commit(&before, next);
        }
    }

    /// Performs an action, and returns the record that the control plane has to commit. Returns `None` if the
    /// action is refused, does not apply, or only delivers a message.
    fn perform(&mut self, action: &Action, before: &Volume) -> Option<Volume> {
        match *action {
            Action::Attach { vm_number, node } => before.attach(vm(vm_number), &node.to_string()).ok(),
            Action::Detach => before.detach().ok(),
            // In this model, node 1 performs deletions and node 2 performs resizes.
            Action::Delete => {
                let deleting = before.delete().ok()?;
                Some(deleting.assign_reconciler("1"))
            }
            Action::Resize { gib } => {
                let larger = before.resize(gib * GIB).ok()?;
                if larger.needs_reconciler() {
                    return Some(larger.assign_reconciler("2"));
                }
                Some(larger)
            }
            Action::AssignReconciler { node } => {
                if before.vm().is_some() {
                    return None;
                }
                Some(before.assign_reconciler(&node.to_string()))
            }
            Action::FailOver { new_node } => {
                let fenced_node = vm_node(before)?;
                self.openers.remove(&fenced_node);
                before.moved(&new_node.to_string())
            }
            Action::RemoveVm => {
                // The node has reported the VM as gone, and processes no older messages after that.
                let node = vm_node(before)?;
                self.openers.remove(&node);
                self.in_flight.retain(|message| match message {
                    Message::Open { node: receiver, .. } => *receiver != node,
                    Message::Close { .. } | Message::Reconcile { .. } => true,
                });
                Some(before.freed())
            }
            Action::Deliver { index, duplicate } => {
                self.deliver(index, duplicate);
                None
            }
        }
    }

    /// Stores the record `next`, charges its growth to the quota, and sends a message to its holder's node.
    fn commit(&mut self, before: &Volume, next: Volume) {
        let grown = next.size_bytes - before.size_bytes;
        let added_volumes = 0;
        self.quota_usage = Quota::default()
            .admit_volume(self.quota_usage, added_volumes, grown)
            .unwrap();
        self.notify_reconciler(&next);
        self.notify_vm_node(&next);
        self.volume = Some(next);
    }

    /// Lets a node process one message, and applies the node's report to the volume.
    fn deliver(&mut self, index: usize, duplicate: bool) {
        if self.in_flight.is_empty() {
            return;
        }
        let index = index % self.in_flight.len();
        let message = if duplicate {
            self.in_flight[index].clone()
        } else {
            self.in_flight.remove(index)
        };
        let Some(volume) = self.volume.clone() else { return };
        let transition = match message {
            Message::Open { vm, node, epoch } => self.handle_open(&volume, vm, node, epoch),
            Message::Close { vm, node } => self.handle_close(&volume, vm, node),
            Message::Reconcile {
                node,
                epoch,
                generation,
                delete,
                size,
            } => {
                if !self.try_take_ownership(node, epoch) {
                    return;
                }
                let outcome = if delete {
                    ReconcilerOutcome::Gone
                } else {
                    ReconcilerOutcome::Ready(size)
                };
                let report = ReconcilerReport {
                    epoch,
                    generation,
                    outcome,
                };
                volume.apply_reconciler_report(&node.to_string(), &report)
            }
        };
        match transition {
            VolumeTransition::Unchanged => {}
            VolumeTransition::Changed(next) => self.volume = Some(next),
            VolumeTransition::Released => {
                self.quota_usage = self.quota_usage.without_volume(volume.size_bytes);
                self.volume = None;
            }
        }
    }

    fn handle_open(&mut self, volume: &Volume, vm_number: u8, node: u8, epoch: u64) -> VolumeTransition {
        let is_stale = volume.vm() != Some(vm(vm_number)) || volume.epoch != epoch;
        // A node that has the file open has already received a newer message, so it rejects a stale one.
        if is_stale && self.openers.contains_key(&node) {
            return VolumeTransition::Unchanged;
        }
        let has_opened = self.try_take_ownership(node, epoch);
        if is_stale {
            // A real node would hold the file's lock until it learns that the message was stale. The model
            // closes the file at once, so only `last_owner` can have changed.
            return VolumeTransition::Unchanged;
        }
        if has_opened {
            self.openers.insert(node, epoch);
        }

        // The node's report lists the volume only if the node has the file open.
        let entry = self.openers.get(&node).map(|epoch| ReportedAttachment {
            epoch: *epoch,
            plugged: true,
            detach_refused: false,
            size_bytes: volume.size_bytes,
            error: None,
        });
        volume.apply_vm_report(&AttachmentObservation {
            vm: vm(vm_number),
            up_to_date: true,
            is_complete: true,
            vm_stopped: false,
            entry,
        })
    }

    fn handle_close(&mut self, volume: &Volume, vm_number: u8, node: u8) -> VolumeTransition {
        self.openers.remove(&node);
        // After the close, the node ignores any `Open` for this VM that is still in flight.
        self.in_flight.retain(|message| match message {
            Message::Open {
                vm, node: receiver, ..
            } => *receiver != node || *vm != vm_number,
            Message::Close { .. } | Message::Reconcile { .. } => true,
        });
        // The report is up to date only if the volume is still being detached on this node.
        let is_detaching = matches!(volume.holder, Holder::Vm { leaving: true, .. });
        volume.apply_vm_report(&AttachmentObservation {
            vm: vm(vm_number),
            up_to_date: is_detaching && vm_node(volume) == Some(node),
            is_complete: true,
            vm_stopped: false,
            entry: None,
        })
    }
}

/// Returns the number of the node on which the volume's VM is placed. `None` if the volume is not attached.
fn vm_node(volume: &Volume) -> Option<u8> {
    match &volume.holder {
        Holder::Vm { node, .. } => Some(node.parse().unwrap()),
        Holder::Nobody | Holder::Keeper { .. } => None,
    }
}

/// Clears the flags of a holder, which may change within an epoch.
fn without_flags(holder: &Holder) -> Holder {
    match holder {
        Holder::Vm { vm, node, .. } => Holder::Vm {
            vm: *vm,
            node: node.clone(),
            leaving: false,
            plugged: false,
        },
        other => other.clone(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// For any actions and any delivery order: at most one node has the file open, each epoch has one holder,
    /// and the quota usage matches the volume.
    #[test]
    fn never_two_openers_and_the_quota_is_exact(actions in prop::collection::vec(any_action(), 1..120)) {
        let mut model = Model::new();
        let mut holders: BTreeMap<u64, Holder> = BTreeMap::new();
        for action in &actions {
            model.apply(action);
            prop_assert!(model.openers.len() <= 1, "{action:?}: {:?}", model.openers);

            let bytes = model.volume.as_ref().map_or(0, |volume| volume.size_bytes);
            prop_assert_eq!(model.quota_usage.volume_bytes, bytes);
            prop_assert_eq!(model.quota_usage.volumes, u32::from(model.volume.is_some()));

            let Some(volume) = &model.volume else { continue };

            // An epoch keeps its first holder until the volume is freed.
            let holder = without_flags(&volume.holder);
            let first = holders.entry(volume.epoch).or_insert_with(|| holder.clone());
            prop_assert!(
                *first == holder || holder == Holder::Nobody,
                "epoch {} had {first:?}, then {holder:?}",
                volume.epoch
            );

            // Only the node of the attached VM has the file open.
            if let Some((node, epoch)) = model.openers.first_key_value() {
                prop_assert!(*epoch <= volume.epoch);
                let is_holder = vm_node(volume) == Some(*node);
                prop_assert!(is_holder, "{node} has it open, the holder is {:?}", volume.holder);
            }
        }
    }
}
