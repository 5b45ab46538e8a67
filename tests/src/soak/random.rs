//! Generates random scripts: several lanes of requests, interleaved with cluster events such as joins,
//! reboots and faults. A lane is a sequence of steps on one VM, which runs in parallel with the other lanes.
//!
//! A script consists of rounds. In each round, every lane runs a few steps, and then one disruption follows.

use clap::ValueEnum;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::action::Action;
use super::model::{Model, NEWEST, Power, Storage};
use super::script::{CopyKind, Damage, Event, Fault, Item, Line, Step};

const LANES: [(&str, Storage); 4] = [
    ("a", Storage::Mixed),
    ("b", Storage::Mixed),
    ("c", Storage::Shared),
    ("d", Storage::Local),
];
const STEPS_PER_ROUND: usize = 5;
/// A lane that has more copies of its VM and volumes than this deletes them.
const MAX_COPIES: usize = 2;
/// A step that has this many requests and sleeps gets no further request.
const MAX_GROUP_ITEMS: usize = 4;
const MAX_SLEEP_MS: u32 = 400;
/// No request adds a volume to a VM that already has this many.
const MAX_VOLUMES: usize = 3;
/// A request applies to one of this many newest snapshots, backups or volumes.
const TARGET_CHOICES: u32 = 4;
/// The extra weight of the actions that bring the VM back to normal. It keeps the VM running most of the
/// time.
const RECOVERY_WEIGHT: usize = 6;

/// What happens between two rounds of steps.
#[derive(Clone, Copy)]
enum Disruption {
    /// An event, and the number of its machine.
    Event(Event, usize),
    Damage(Damage),
    CrashDuringRequest,
}

/// Generates a script that starts by growing the cluster to three machines. With `has_disruptions`, the
/// cluster then suffers each fault and damage to each kind of copy, shrinks to one machine and grows again.
pub(super) fn script(seed: u64, has_disruptions: bool) -> Vec<Line> {
    let mut generator = Generator {
        rng: ChaCha8Rng::seed_from_u64(seed),
        sequence: 0,
    };
    let mut script = vec![Line::Event(Event::Join, 2), Line::Event(Event::Join, 3)];
    // Each lane's model predicts the state of its VM, so that the generator can pick possible requests.
    let mut models = LANES.map(|(_, storage)| Model::for_planning(storage));
    for (round, disruption) in generator.disruptions().into_iter().enumerate() {
        for ((lane, storage), model) in LANES.iter().zip(&mut models) {
            let mut steps = vec![];
            if round == 0 {
                steps.push(Step::Create(*storage));
            }
            for _ in 0..STEPS_PER_ROUND {
                steps.push(generator.step(model));
                if model.vm.power == Power::Running {
                    let write_seed = generator.rng.random_range(0..100_000);
                    steps.push(Step::Write(write_seed));
                }
            }
            script.extend(steps.into_iter().map(|step| Line::Lane((*lane).to_owned(), step)));
        }

        // The lane is drawn in every round, whether or not a crash follows.
        let crash_lane = generator.rng.random_range(0..LANES.len());
        if !has_disruptions {
            continue;
        }
        match disruption {
            Disruption::Event(event, machine) => script.push(Line::Event(event, machine)),
            Disruption::Damage(damage) => script.push(Line::Damage(damage)),
            Disruption::CrashDuringRequest => {
                let (name, _) = LANES[crash_lane];
                let step = generator.crash(&mut models[crash_lane]);
                script.push(Line::Lane(name.to_owned(), step));
            }
        }
    }
    script
}

/// Generates steps on the assumption that every request succeeds. If one fails, some later requests are
/// refused, which tests the refusals too.
struct Generator {
    rng: ChaCha8Rng,
    /// The number of requests so far, from which the model names new resources.
    sequence: u32,
}

impl Generator {
    /// Returns all disruptions in random order.
    fn disruptions(&mut self) -> Vec<Disruption> {
        let mut machines = [1, 2, 3];
        machines.shuffle(&mut self.rng);
        let [leaver, second_leaver, _] = machines;
        let shrink_and_regrow = vec![
            Disruption::Event(Event::Remove, leaver),
            Disruption::Event(Event::Remove, second_leaver),
            Disruption::Event(Event::Join, leaver),
            Disruption::Event(Event::Join, second_leaver),
        ];
        // An episode is a run of events that keep their order when the episodes are shuffled.
        let mut episodes = vec![
            shrink_and_regrow,
            vec![Disruption::CrashDuringRequest],
            vec![Disruption::CrashDuringRequest],
        ];
        let machine_faults = [
            Event::Reboot,
            Event::PowerCut,
            Event::MissingMount,
            Event::FullDisk,
            // A drill restores a backup of the cluster onto a spare machine.
            Event::Drill,
        ];
        for fault in machine_faults.into_iter().chain(Event::HOST_NETWORK_FAULTS) {
            let machine = self.rng.random_range(1..=3);
            episodes.push(vec![Disruption::Event(fault, machine)]);
        }
        for &copy in CopyKind::value_variants() {
            let faults = Fault::value_variants();
            let fault = faults[self.rng.random_range(0..faults.len())];
            episodes.push(vec![Disruption::Damage(Damage { fault, copy })]);
        }
        episodes.shuffle(&mut self.rng);
        episodes.concat()
    }

    /// Returns a lane's next step, and applies it to `model`. Most steps are one request or several that
    /// overlap.
    fn step(&mut self, model: &mut Model) -> Step {
        if model.copies.len() + model.volume_copies.len() > MAX_COPIES {
            model.copies.clear();
            model.volume_copies.clear();
            return Step::Prune;
        }
        // Now and then, continue with the newest copy of the VM.
        if let Some(copy) = model.copies.last_mut()
            && self.rng.random_ratio(1, 12)
        {
            std::mem::swap(copy, &mut model.vm);
            return Step::Switch;
        }
        self.request_group(model)
    }

    /// Returns one request, which further requests may overlap, and applies them to `model`.
    fn request_group(&mut self, model: &mut Model) -> Step {
        let mut items = vec![self.any_request(model)];
        // The snapshots of an undeleted VM may have lost volumes. The test learns which from the API, but
        // only at the end of the step. So an undelete must be the only request of its step.
        let is_undelete = matches!(items[0], Item::Request(Action::Undelete, _));
        let max_items = if is_undelete { 1 } else { MAX_GROUP_ITEMS };
        while items.len() < max_items && self.rng.random_ratio(1, 3) {
            let sleeps_first: bool = self.rng.random();
            if sleeps_first {
                items.push(self.sleep());
            }
            let cancels = self.rng.random_ratio(1, 10);
            items.push(if cancels {
                Item::Request(Action::Cancel, NEWEST)
            } else {
                // An overlapping request may be refused. After a refused undelete, the lane would have no VM.
                self.request_except(model, &[Action::Undelete])
            });
        }
        Step::Group(items)
    }

    /// Returns a request that is shortly followed by a power cut.
    fn crash(&mut self, model: &mut Model) -> Step {
        // Leave out the actions that report their outcome only in the HTTP response, which the crash may
        // lose.
        let request = self.request_except(model, &[Action::Upload, Action::Image]);
        Step::Group(vec![request, self.sleep(), Item::Crash])
    }

    fn sleep(&mut self) -> Item {
        Item::SleepMs(self.rng.random_range(0..MAX_SLEEP_MS))
    }

    fn any_request(&mut self, model: &mut Model) -> Item {
        self.request_except(model, &[])
    }

    /// Picks a request that the model allows and whose action is not `excluded`, and applies it to `model`.
    fn request_except(&mut self, model: &mut Model, excluded: &[Action]) -> Item {
        let actions = weighted_actions();
        // A VM that is already over the limit may keep its volumes.
        let volume_limit = model.vm.volumes.len().max(MAX_VOLUMES);
        self.sequence += 1;
        loop {
            let action = actions[self.rng.random_range(0..actions.len())];
            let choice = self.rng.random_range(0..TARGET_CHOICES);
            if let Some(next_model) = model.after(action, choice, self.sequence)
                && next_model.vm.volumes.len() <= volume_limit
                && !excluded.contains(&action)
            {
                *model = next_model;
                return Item::Request(action, choice);
            }
        }
    }
}

/// Returns the list from which actions are drawn. It has every action once, and repeats those that should be
/// drawn more often.
fn weighted_actions() -> Vec<Action> {
    let recoveries = [Action::Start, Action::Resume, Action::Undelete, Action::Unrescue];
    let mut actions = Action::value_variants().to_vec();
    actions.extend(Action::MAIN);
    actions.extend(recoveries.repeat(RECOVERY_WEIGHT));
    actions
}
