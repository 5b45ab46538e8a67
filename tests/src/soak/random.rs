//! Generates random scripts: several lanes of requests, interleaved with cluster events such as joins,
//! reboots and faults. A lane is a sequence of steps on one VM, which runs in parallel with the other lanes.

use clap::ValueEnum;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::action::Action;
use super::model::{Model, NEWEST, Power, Storage};
use super::script::{Event, Item, Line, Step};

const LANES: [(&str, Storage); 4] = [
    ("a", Storage::Mixed),
    ("b", Storage::Mixed),
    ("c", Storage::Shared),
    ("d", Storage::Local),
];
/// Number of steps that each lane runs between two events.
const STEPS_BETWEEN_EVENTS: usize = 5;
/// A lane that has more copies of its VM and volumes than this deletes them.
const MAX_COPIES: usize = 2;
/// A step that has this many requests and sleeps gets no further request.
const MAX_GROUP_ITEMS: usize = 4;

/// What happens between two rounds of steps.
#[derive(Clone, Copy)]
enum Disruption {
    /// An event, and the number of its machine.
    Event(Event, usize),
    CrashDuringRequest,
}

/// Generates a script that contains every event: the cluster grows to three machines, suffers each fault,
/// shrinks to one machine and grows again.
pub(super) fn script(seed: u64, has_events: bool) -> Vec<Line> {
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
            for _ in 0..STEPS_BETWEEN_EVENTS {
                steps.push(generator.step(model));
                if model.vm.power == Power::Running {
                    steps.push(Step::Write(generator.rng.random_range(0..100_000)));
                }
            }
            script.extend(steps.into_iter().map(|step| Line::Lane((*lane).to_owned(), step)));
        }

        // The lane is drawn in every round, whether or not a crash follows.
        let crash_lane = generator.rng.random_range(0..LANES.len());
        if !has_events {
            continue;
        }
        match disruption {
            Disruption::Event(event, machine) => script.push(Line::Event(event, machine)),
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
        let [a, b, _] = machines;
        let membership = [
            Disruption::Event(Event::Remove, a),
            Disruption::Event(Event::Remove, b),
            Disruption::Event(Event::Join, a),
            Disruption::Event(Event::Join, b),
        ];
        // An episode is a run of events that keep their order when the episodes are shuffled.
        let mut episodes = vec![
            membership.to_vec(),
            vec![Disruption::CrashDuringRequest],
            vec![Disruption::CrashDuringRequest],
        ];
        for fault in [
            Event::Reboot,
            Event::PowerCut,
            Event::MissingMount,
            Event::FullDisk,
            Event::Drill,
        ] {
            episodes.push(vec![Disruption::Event(fault, self.rng.random_range(1..=3))]);
        }
        for fault in Event::HOST_NETWORK_FAULTS {
            episodes.push(vec![Disruption::Event(fault, self.rng.random_range(1..=3))]);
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

        let mut items = vec![self.request(model, &[])];
        // An undelete runs alone. The restored VM's snapshots may have lost volumes, and the running test
        // learns which from the API only at the end of the step.
        let is_undelete = matches!(items[0], Item::Request(Action::Undelete, _));
        let max_items = if is_undelete { 1 } else { MAX_GROUP_ITEMS };
        while items.len() < max_items && self.rng.random_ratio(1, 3) {
            if self.rng.random() {
                items.push(Item::SleepMs(self.rng.random_range(0..400)));
            }
            let cancels = self.rng.random_ratio(1, 10);
            items.push(if cancels {
                Item::Request(Action::Cancel, NEWEST)
            } else {
                // An overlapping request may be refused. After a refused undelete, the lane would have no VM.
                self.request(model, &[Action::Undelete])
            });
        }
        Step::Group(items)
    }

    /// Returns a request that is shortly followed by a power cut.
    fn crash(&mut self, model: &mut Model) -> Step {
        // Leave out the actions that report their outcome only in the HTTP response, which the crash may
        // lose.
        let request = self.request(model, &[Action::Upload, Action::Image]);
        Step::Group(vec![
            request,
            Item::SleepMs(self.rng.random_range(0..400)),
            Item::Crash,
        ])
    }

    /// Picks a request that the model allows and whose action is not in `except`, and applies it to `model`.
    fn request(&mut self, model: &mut Model, except: &[Action]) -> Item {
        // An action's weight is the number of times that it is in the list. The main actions are in it twice.
        // The actions that bring the VM back to normal get six more entries, so that it is usually running.
        let recoveries = [Action::Start, Action::Resume, Action::Undelete, Action::Unrescue].repeat(6);
        let actions = [Action::value_variants(), Action::MAIN, &recoveries].concat();
        self.sequence += 1;
        loop {
            let action = actions[self.rng.random_range(0..actions.len())];
            let choice = self.rng.random_range(0..4);
            // Add no volume to a VM that has three or more.
            let max_volumes = model.vm.volumes.len().max(3);
            if let Some(next) = model.after(action, choice, self.sequence)
                && next.vm.volumes.len() <= max_volumes
                && !except.contains(&action)
            {
                *model = next;
                return Item::Request(action, choice);
            }
        }
    }
}
