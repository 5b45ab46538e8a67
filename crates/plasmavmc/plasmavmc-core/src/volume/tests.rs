//! Tests of the volume state machine: tables of transitions, and a randomized model with delayed, reordered
//! and duplicated messages.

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

fn made(class: StorageClass) -> Volume {
    let ready = KeeperReport {
        epoch: 1,
        generation: 1,
        outcome: KeeperOutcome::Ready(GIB),
    };
    match Volume::new(class, "a", GIB).heard_from_keeper("a", &ready) {
        Outcome::Changed(volume) => volume,
        other => panic!("{other:?}"),
    }
}

fn told(result: Result<Volume, VolumeRefused>) -> String {
    match result {
        Ok(volume) => format!(
            "epoch {}, generation {}, {:?}",
            volume.epoch, volume.generation, volume.holder
        ),
        Err(why) => why.to_string(),
    }
}

#[test]
fn what_is_done_with_a_volume_in_each_state() {
    let free = made(StorageClass::Local);
    let held = free.attach(vm(1), "a").unwrap();
    let leaving = held.detach().unwrap();
    let dying = free.delete().unwrap().keep("a");
    let mut table = String::new();
    for (state, volume) in [
        ("free", &free),
        ("held", &held),
        ("leaving", &leaving),
        ("dying", &dying),
    ] {
        table += &format!("{state}\n");
        for (act, result) in [
            ("attach to 1 here", volume.attach(vm(1), "a")),
            ("attach to 2 here", volume.attach(vm(2), "a")),
            ("attach elsewhere", volume.attach(vm(3), "b")),
            ("detach", volume.detach()),
            ("resize to 2 GiB", volume.resize(2 * GIB)),
            ("resize to 512 MiB", volume.resize(GIB / 2)),
            ("resize to 0", volume.resize(0)),
            ("resize to 3 TiB", volume.resize(3 << 40)),
            ("delete", volume.delete()),
        ] {
            table += &format!("  {act}: {}\n", told(result));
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
          resize to 0: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 2 TiB
          resize to 3 TiB: invalid volume size of 3298534883328 bytes; use whole MiB from 1 MiB to 2 TiB
          delete: epoch 1, generation 2, Nobody
        held
          attach to 1 here: the volume is already attached to this VM
          attach to 2 here: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
          attach elsewhere: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
          detach: epoch 2, generation 3, Vm { vm: VmId(00000000-0000-0000-0000-000000000001), node: "a", leaving: true, plugged: true }
          resize to 2 GiB: epoch 2, generation 3, Vm { vm: VmId(00000000-0000-0000-0000-000000000001), node: "a", leaving: false, plugged: false }
          resize to 512 MiB: the volume has 1 GiB and cannot shrink; create a smaller one and copy the data
          resize to 0: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 2 TiB
          resize to 3 TiB: invalid volume size of 3298534883328 bytes; use whole MiB from 1 MiB to 2 TiB
          delete: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
        leaving
          attach to 1 here: the volume is being detached; try again when that has finished
          attach to 2 here: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
          attach elsewhere: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
          detach: epoch 2, generation 3, Vm { vm: VmId(00000000-0000-0000-0000-000000000001), node: "a", leaving: true, plugged: true }
          resize to 2 GiB: epoch 2, generation 4, Vm { vm: VmId(00000000-0000-0000-0000-000000000001), node: "a", leaving: true, plugged: true }
          resize to 512 MiB: the volume has 1 GiB and cannot shrink; create a smaller one and copy the data
          resize to 0: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 2 TiB
          resize to 3 TiB: invalid volume size of 3298534883328 bytes; use whole MiB from 1 MiB to 2 TiB
          delete: the volume is already attached to VM 00000000-0000-0000-0000-000000000001; detach it first
        dying
          attach to 1 here: the volume is being deleted; create another one
          attach to 2 here: the volume is being deleted; create another one
          attach elsewhere: the volume is being deleted; create another one
          detach: the volume is not attached to a VM
          resize to 2 GiB: the volume is being deleted; create another one
          resize to 512 MiB: the volume is being deleted; create another one
          resize to 0: invalid volume size of 0 bytes; use whole MiB from 1 MiB to 2 TiB
          resize to 3 TiB: invalid volume size of 3298534883328 bytes; use whole MiB from 1 MiB to 2 TiB
          delete: epoch 2, generation 2, Keeper { node: "a" }
    "#]]
    .assert_eq(&table);
}

#[test]
fn a_vm_lets_go_only_by_a_whole_report_of_the_detachment() {
    let leaving = made(StorageClass::Shared)
        .attach(vm(1), "a")
        .unwrap()
        .detach()
        .unwrap();
    let listed = Listed {
        epoch: 2,
        plugged: true,
        kept: false,
        size_bytes: GIB,
        trouble: None,
    };
    let sight = |known, up_to_date, listed| VmSight {
        vm: vm(1),
        up_to_date,
        known,
        at_rest: false,
        listed,
    };
    let is_free = |sight: &VmSight| match leaving.heard_from_vm(sight) {
        Outcome::Changed(next) => next.holder == Holder::Nobody,
        Outcome::Same | Outcome::Released => false,
    };
    for (known, up_to_date, named, free) in [
        (true, true, false, true),
        (true, true, true, false),
        (true, false, false, false),
        (false, true, false, false),
        (false, false, true, false),
    ] {
        let sight = sight(known, up_to_date, named.then(|| listed.clone()));
        assert_eq!(is_free(&sight), free, "{sight:?}");
    }
    let other = VmSight {
        vm: vm(2),
        ..sight(true, true, None)
    };
    assert!(!is_free(&other), "a report about another VM must be ignored");
    let kept = Listed {
        kept: true,
        trouble: Some("busy".to_owned()),
        ..listed
    };
    let Outcome::Changed(back) = leaving.heard_from_vm(&sight(true, true, Some(kept))) else {
        panic!("a refused detach must change the volume")
    };
    assert!(matches!(
        back.holder,
        Holder::Vm {
            leaving: false,
            plugged: true,
            ..
        }
    ));
    assert_eq!(
        volume_progress(VolumeGoal::Detached(vm(1)), &back),
        Err("it is still attached: busy".to_owned())
    );
}

/// A message to a node that has not been delivered yet.
#[derive(Clone, Debug)]
enum Told {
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
    Work {
        node: u8,
        epoch: u64,
        generation: u64,
        delete: bool,
        size: u64,
    },
}

#[derive(Clone, Debug)]
enum Act {
    Attach(u8, u8),
    Detach,
    Resize(u64),
    Delete,
    Keep(u8),
    /// The VM's node is fenced, which closes the file there, and the VM moves to the given node.
    Fence(u8),
    /// Delivers the in-flight message at this index. If the flag is set, the message stays in flight as a
    /// duplicate.
    Deliver(usize, bool),
    /// The attached VM is removed from its node.
    Gone,
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        (0_u8..3, 0_u8..3).prop_map(|(vm, node)| Act::Attach(vm, node)),
        Just(Act::Detach),
        (1_u64..5).prop_map(Act::Resize),
        Just(Act::Delete),
        (0_u8..3).prop_map(Act::Keep),
        (0_u8..3).prop_map(Act::Fence),
        (any::<usize>(), any::<bool>()).prop_map(|(at, again)| Act::Deliver(at, again)),
        (any::<usize>(), any::<bool>()).prop_map(|(at, again)| Act::Deliver(at, again)),
        (any::<usize>(), any::<bool>()).prop_map(|(at, again)| Act::Deliver(at, again)),
        Just(Act::Gone),
    ]
}

/// A model of one volume, three nodes, the file's owner record and the messages in flight.
struct World {
    volume: Option<Volume>,
    note: Option<Owner>,
    /// The nodes that have the file open, each with its epoch.
    open: BTreeMap<u8, u64>,
    on_the_way: Vec<Told>,
    used: Usage,
}

impl World {
    fn new() -> Self {
        let quota = Quota::default();
        Self {
            volume: Some(Volume::new(StorageClass::Shared, "0", GIB)),
            note: None,
            open: BTreeMap::new(),
            on_the_way: vec![Told::Work {
                node: 0,
                epoch: 1,
                generation: 1,
                delete: false,
                size: GIB,
            }],
            used: quota.admit_volume(Usage::default(), 1, GIB).unwrap(),
        }
    }

    /// Runs the fencing check for `node`, and records it as the owner if the check passes.
    fn may(&mut self, node: u8, epoch: u64) -> bool {
        let us = Owner {
            epoch,
            node: node.to_string(),
        };
        let fits = may_open(self.note.as_ref(), &us, self.open.is_empty()).is_ok();
        if fits {
            self.note = Some(us);
        }
        fits
    }

    fn work(&mut self, volume: &Volume) {
        if let Some(node) = volume.keeper() {
            self.on_the_way.push(Told::Work {
                node: node.parse().unwrap(),
                epoch: volume.epoch,
                generation: volume.generation,
                delete: volume.deleting,
                size: volume.size_bytes,
            });
        }
    }

    fn tell_vm(&mut self, volume: &Volume) {
        if let Holder::Vm {
            vm, node, leaving, ..
        } = &volume.holder
        {
            let vm = u8::try_from(vm.as_uuid().as_u128() & 15).unwrap();
            let node = node.parse().unwrap();
            self.on_the_way.push(if *leaving {
                Told::Close { vm, node }
            } else {
                Told::Open {
                    vm,
                    node,
                    epoch: volume.epoch,
                }
            });
        }
    }

    fn act(&mut self, act: &Act) {
        let Some(before) = self.volume.clone() else { return };
        let next = match act {
            Act::Attach(number, node) => before.attach(vm(*number), &node.to_string()).ok(),
            Act::Detach => before.detach().ok(),
            Act::Delete => before.delete().ok().map(|dying| dying.keep("1")),
            Act::Resize(gib) => before.resize(gib * GIB).ok().map(|larger| {
                if larger.needs_keeper() {
                    larger.keep("2")
                } else {
                    larger
                }
            }),
            Act::Keep(node) => before.vm().is_none().then(|| before.keep(&node.to_string())),
            Act::Fence(to) => match &before.holder {
                Holder::Vm { node, .. } => {
                    self.open.remove(&node.parse().unwrap());
                    before.moved(&to.to_string())
                }
                Holder::Nobody | Holder::Keeper { .. } => None,
            },
            Act::Gone => match &before.holder {
                Holder::Vm { node, .. } => {
                    // The node has reported the VM as gone, and processes no older messages after that.
                    let node: u8 = node.parse().unwrap();
                    self.open.remove(&node);
                    self.on_the_way
                        .retain(|told| !matches!(told, Told::Open { node: n, .. } if *n == node));
                    Some(before.freed())
                }
                Holder::Nobody | Holder::Keeper { .. } => None,
            },
            Act::Deliver(at, again) => return self.deliver(*at, *again),
        };
        if let Some(next) = next {
            self.become_(&before, next);
        }
    }

    fn become_(&mut self, before: &Volume, next: Volume) {
        let grown = next.size_bytes - before.size_bytes;
        self.used = Quota::default().admit_volume(self.used, 0, grown).unwrap();
        self.work(&next);
        self.tell_vm(&next);
        self.volume = Some(next);
    }

    fn deliver(&mut self, at: usize, again: bool) {
        if self.on_the_way.is_empty() {
            return;
        }
        let at = at % self.on_the_way.len();
        let told = if again {
            self.on_the_way[at].clone()
        } else {
            self.on_the_way.remove(at)
        };
        let Some(volume) = self.volume.clone() else { return };
        let outcome = match told {
            Told::Open {
                vm: number,
                node,
                epoch,
            } => {
                // An agent rejects a message that is older than the last one it received for this VM.
                let current = volume.vm() == Some(vm(number)) && volume.epoch == epoch;
                if !current && self.open.contains_key(&node) {
                    return;
                }
                if self.may(node, epoch) {
                    self.open.insert(node, epoch);
                }
                if !current {
                    // The message was stale. The node closes the file once it learns that; until then, its
                    // lock keeps others out.
                    self.open.remove(&node);
                    return;
                }
                let listed = self.open.get(&node).map(|epoch| Listed {
                    epoch: *epoch,
                    plugged: true,
                    kept: false,
                    size_bytes: volume.size_bytes,
                    trouble: None,
                });
                let sight = VmSight {
                    vm: vm(number),
                    up_to_date: true,
                    known: true,
                    at_rest: false,
                    listed,
                };
                volume.heard_from_vm(&sight)
            }
            Told::Close { vm: number, node } => {
                self.open.remove(&node);
                self.on_the_way.retain(
                    |told| !matches!(told, Told::Open { node: n, vm, .. } if *n == node && *vm == number),
                );
                let up_to_date = matches!(&volume.holder, Holder::Vm { node: n, leaving: true, .. } if *n == node.to_string());
                let sight = VmSight {
                    vm: vm(number),
                    up_to_date,
                    known: true,
                    at_rest: false,
                    listed: None,
                };
                volume.heard_from_vm(&sight)
            }
            Told::Work {
                node,
                epoch,
                generation,
                delete,
                size,
            } => {
                if !self.may(node, epoch) {
                    return;
                }
                let outcome = if delete {
                    KeeperOutcome::Gone
                } else {
                    KeeperOutcome::Ready(size)
                };
                volume.heard_from_keeper(
                    &node.to_string(),
                    &KeeperReport {
                        epoch,
                        generation,
                        outcome,
                    },
                )
            }
        };
        match outcome {
            Outcome::Same => {}
            Outcome::Changed(next) => self.volume = Some(next),
            Outcome::Released => {
                self.used = self.used.without_volume(volume.size_bytes);
                self.volume = None;
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// For any actions and any delivery order: at most one node has the file open, each epoch has one holder,
    /// and the quota usage matches the volume.
    #[test]
    fn never_two_openers_and_the_quota_is_exact(acts in prop::collection::vec(act(), 1..120)) {
        let mut world = World::new();
        let mut holders: BTreeMap<u64, Holder> = BTreeMap::new();
        for act in &acts {
            world.act(act);
            prop_assert!(world.open.len() <= 1, "{act:?}: {:?}", world.open);
            let bytes = world.volume.as_ref().map_or(0, |volume| volume.size_bytes);
            prop_assert_eq!(world.used.volume_bytes, bytes);
            prop_assert_eq!(world.used.volumes, u32::from(world.volume.is_some()));
            if let Some(volume) = &world.volume {
                let who = match &volume.holder {
                    Holder::Vm { vm, node, .. } => Holder::Vm { vm: *vm, node: node.clone(), leaving: false, plugged: false },
                    other => other.clone(),
                };
                let first = holders.entry(volume.epoch).or_insert_with(|| who.clone());
                prop_assert!(*first == who || who == Holder::Nobody, "epoch {} had {first:?}, then {who:?}", volume.epoch);
                if let Some((node, epoch)) = world.open.iter().next() {
                    prop_assert!(*epoch <= volume.epoch);
                    let is_holder = matches!(&volume.holder, Holder::Vm { node: own, .. } if *own == node.to_string());
                    prop_assert!(is_holder, "{node} has it open, the holder is {:?}", volume.holder);
                }
            }
        }
    }
}
