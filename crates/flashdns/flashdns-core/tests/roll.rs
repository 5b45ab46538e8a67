//! Simulates DNSSEC key rollovers and checks them against the worst-case validator, which caches every record
//! for as long as it may.
use std::collections::BTreeSet;

use flashdns_core::dnssec::{
    KEY_TTL_S, VALIDITY_S,
    roll::{Key, Keys, Leaving, Phase, Role, RollError, Step, Timing},
};

/// Simulated time between two observations of the zone.
const TICK_S: u64 = 3600;

/// The state of the zone and of the parent's DS set at one tick. Keys are identified by their tags.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Sight {
    keys: BTreeSet<u16>,
    key_signers: BTreeSet<u16>,
    data_signers: BTreeSet<u16>,
    ds: BTreeSet<u16>,
    signed: bool,
}

struct World {
    keys: Keys,
    ds: BTreeSet<u16>,
    now_s: u64,
    next_tag: u16,
    signed: bool,
    timing: Timing,
    seen: Vec<Sight>,
    /// Keys with this tag or a higher one use the new algorithm.
    first_new_tag: u16,
}

impl World {
    fn new(timing: Timing) -> Self {
        Self {
            keys: Keys::first(1, 2, 0),
            ds: BTreeSet::new(),
            now_s: 0,
            next_tag: 3,
            signed: true,
            timing,
            seen: Vec::new(),
            first_new_tag: u16::MAX,
        }
    }

    fn make(&mut self, role: Role) {
        self.keys.apply(Step::Make(role), Some(self.next_tag), self.now_s);
        self.next_tag += 1;
    }

    fn tick(&mut self) {
        self.now_s += TICK_S;
        while let Some(step) = self.keys.next(self.now_s, &self.timing).filter(|_| self.signed) {
            match step {
                Step::Make(role) => self.make(role),
                Step::Unsign => self.signed = false,
                step => self.keys.apply(step, None, self.now_s),
            }
            assert!(self.keys.is_sound(), "{:?}", self.keys);
        }
        let tags = |wanted: &dyn Fn(&Key) -> bool| -> BTreeSet<u16> {
            self.keys
                .keys
                .iter()
                .filter(|key| wanted(key))
                .map(|key| key.tag)
                .collect()
        };
        self.seen.push(Sight {
            keys: tags(&|key| self.keys.is_published(key)),
            key_signers: tags(&|key| key.role == Role::Ksk && self.keys.is_published(key)),
            data_signers: tags(&|key| self.keys.is_data_signer(key)),
            ds: self.ds.clone(),
            signed: self.signed,
        });
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now_s + seconds;
        while self.now_s < end {
            self.tick();
        }
    }

    /// Acts as the operator: sets the parent's DS to what the CDS records request, and confirms the change.
    fn follow(&mut self) {
        let wanted = self.keys.wanted().unwrap();
        self.ds = wanted.iter().copied().collect();
        match wanted.first() {
            Some(tag) => self.keys.ds_seen(*tag, self.now_s, &self.timing).unwrap(),
            None => self.keys.ds_gone(self.now_s).unwrap(),
        }
    }

    fn phases(&self, role: Role) -> Vec<Phase> {
        let keys = self.keys.keys.iter().filter(|key| key.role == role);
        keys.map(|key| key.phase).collect()
    }

    /// Checks, for every tick, each combination of DS set, DNSKEY set and data signatures that a validator
    /// could have cached. Returns an error that describes the first bogus combination.
    fn judge(&self, ds_ttl_s: u64, lag_s: u64) -> Result<(), String> {
        // Runs of identical observations, each with its first and last tick.
        let mut runs: Vec<(usize, usize, &Sight)> = Vec::new();
        for (at, sight) in self.seen.iter().enumerate() {
            match runs.last_mut() {
                Some((_, last, known)) if *known == sight => *last = at,
                _ => runs.push((at, at, sight)),
            }
        }
        let held = |at: usize, ttl_s: u64| {
            let from = at.saturating_sub(usize::try_from(ttl_s / TICK_S).unwrap());
            let held = runs
                .iter()
                .filter(move |(first, last, _)| *first <= at && *last >= from);
            held.map(|(.., sight)| *sight)
        };
        for at in 0..self.seen.len() {
            let bogus = |what: &str| Err(format!("at {}: {what}", at as u64 * TICK_S));
            // `lag_s` applies only to the zone's own servers, not to the parent.
            for parent in held(at, ds_ttl_s).filter(|parent| !parent.ds.is_empty()) {
                for keys in held(at, u64::from(KEY_TTL_S) + lag_s) {
                    if !keys.signed {
                        return bogus("the parent has a DS but the zone is unsigned");
                    }
                    if keys.key_signers.is_disjoint(&parent.ds) {
                        return bogus("no key matches the DS");
                    }
                    // RFC 4035, 2.2: each algorithm of the DNSKEY set signs everything.
                    let algorithms = |tags: &BTreeSet<u16>| {
                        BTreeSet::from_iter(tags.iter().map(|tag| *tag >= self.first_new_tag))
                    };
                    let is_short = |signers: &BTreeSet<u16>| {
                        algorithms(&(signers & &keys.keys)) != algorithms(&keys.keys)
                    };
                    if is_short(&keys.key_signers)
                        || held(at, VALIDITY_S + lag_s).any(|data| is_short(&data.data_signers))
                    {
                        return bogus("an algorithm has no signature by a published key");
                    }
                }
            }
        }
        Ok(())
    }
}

/// Simulates a full lifecycle: initial keys, two ZSK rollovers, two KSK rollovers, and the removal of DNSSEC.
fn life(timing: Timing) -> World {
    let mut world = World::new(timing);
    let early = world.keys.ds_seen(1, world.now_s, &timing);
    assert!(matches!(early, Err(RollError::Early { tag: 1, .. })), "{early:?}");
    assert_eq!(world.keys.wanted(), None);
    world.run(timing.first_s + timing.spread_s + TICK_S);
    assert_eq!(world.phases(Role::Ksk), [Phase::Ready]);
    world.run(3 * 86_400);
    world.follow();
    assert_eq!(world.keys.may_roll(Role::Ksk), Ok(()));
    for _ in 0..2 {
        world.run(100 * 86_400);
        world.make(Role::Ksk);
        assert_eq!(world.keys.may_roll(Role::Ksk), Err(RollError::Running));
        world.run(u64::from(KEY_TTL_S) + timing.spread_s + TICK_S);
        assert_eq!(world.phases(Role::Ksk), [Phase::Active, Phase::Ready]);
        // The old KSK stays active however long the parent takes to update the DS.
        world.run(20 * 86_400);
        assert_eq!(world.phases(Role::Ksk), [Phase::Active, Phase::Ready]);
        world.follow();
        world.run(timing.ds_ttl_s + timing.spread_s + TICK_S);
        assert_eq!(world.phases(Role::Ksk), [Phase::Active]);
    }
    assert!(
        world.next_tag >= 7,
        "expected two ZSK rollovers; next tag: {}",
        world.next_tag
    );
    world.keys.leave().unwrap();
    assert_eq!(world.keys.wanted(), Some(vec![]));
    assert_eq!(world.keys.may_roll(Role::Zsk), Err(RollError::Leaving));
    world.run(5 * 86_400);
    world.follow();
    assert!(matches!(world.keys.leaving, Some(Leaving::DsGone { .. })));
    world.run(timing.ds_ttl_s + timing.spread_s + 10 * TICK_S);
    assert!(!world.signed);
    world
}

#[test]
fn nobody_ever_sees_anything_bogus() {
    let timing = Timing::default();
    let world = life(timing);
    assert_eq!(world.judge(timing.ds_ttl_s, timing.spread_s), Ok(()));
}

#[test]
fn the_judge_finds_what_is_too_short() {
    let good = Timing::default();
    let hasty = Timing {
        ds_ttl_s: 86_400,
        ..good
    };
    assert!(life(hasty).judge(good.ds_ttl_s, good.spread_s).is_err());
    let hasty = Timing { spread_s: 0, ..good };
    assert!(life(hasty).judge(good.ds_ttl_s, good.spread_s).is_err());
}

#[test]
fn what_cannot_be_done_is_an_error() {
    let timing = Timing::default();
    let mut keys = Keys::first(1, 2, 0);
    assert_eq!(keys.ds_seen(2, 0, &timing), Err(RollError::NoKey(2)));
    assert_eq!(keys.ds_seen(9, 0, &timing), Err(RollError::NoKey(9)));
    assert_eq!(keys.ds_gone(0), Err(RollError::NotLeaving));
    assert_eq!(keys.may_roll(Role::Ksk), Err(RollError::Running));
    keys.apply(Step::Ready(1), None, 5);
    keys.ds_seen(1, 6, &timing).unwrap();
    assert_eq!(keys.ds_seen(1, 7, &timing), Err(RollError::NoKey(1)));
    keys.leave().unwrap();
    assert_eq!(keys.leave(), Err(RollError::Leaving));
    assert_eq!(keys.ds_seen(1, 8, &timing), Err(RollError::Leaving));
    assert_eq!(keys.next(u64::MAX, &timing), None);
    let mut twice = Keys::first(1, 1, 0);
    assert!(!twice.is_sound());
    twice.keys.clear();
    assert!(!twice.is_sound());
}

fn algorithm_rollover(timing: Timing, is_combined_key: bool) -> World {
    let mut world = World::new(timing);
    assert_eq!(world.keys.roll_algorithm(3, 4, 0), Err(RollError::Unsettled));
    world.run(2 * 86_400);
    world.follow();
    if is_combined_key {
        world.keys.keys.retain(|key| key.role == Role::Ksk);
        world.seen.clear();
    }
    world.run(86_400);
    world.first_new_tag = 3;
    world.next_tag = 5;
    // The current tick has already been observed, so the rollover starts at the next one.
    world.keys.roll_algorithm(3, 4, world.now_s + TICK_S).unwrap();
    assert_eq!(world.keys.may_roll(Role::Zsk), Err(RollError::Algorithm));
    let Err(RollError::Early { ready_s, .. }) = world.keys.ds_seen(3, world.now_s, &timing) else {
        panic!("the DS was accepted early")
    };
    world.run(ready_s - world.now_s - TICK_S);
    assert_eq!(world.keys.wanted(), Some(vec![1]));
    world.tick();
    world.follow();
    world.run(20 * 86_400);
    let left = Vec::from_iter(world.keys.keys.iter().map(|key| (key.tag, key.phase)));
    assert_eq!(
        (left, world.keys.algorithm),
        (vec![(3, Phase::Active), (4, Phase::Active)], None)
    );
    world
}

#[test]
fn an_algorithm_rollover_is_never_bogus() {
    let good = Timing::default();
    for is_combined_key in [false, true] {
        let judge = |timing| algorithm_rollover(timing, is_combined_key).judge(good.ds_ttl_s, good.spread_s);
        assert_eq!(judge(good), Ok(()));
        assert!(judge(Timing { spread_s: 0, ..good }).is_err());
        assert!(
            judge(Timing {
                ds_ttl_s: 3600,
                ..good
            })
            .is_err()
        );
    }
}

/// Returns the active KSK 1 and ZSK 2, plus key 3 with the given role and phase.
fn with_third_key(role: Role, phase: Phase) -> Keys {
    let mut keys = Keys::first(1, 2, 0);
    keys.keys[0].phase = Phase::Active;
    keys.keys.push(Key {
        tag: 3,
        role,
        phase,
        since_s: 0,
    });
    keys
}

#[test]
fn no_step_is_due_a_second_early() {
    let timing = Timing::default();
    let key_ttl_s = u64::from(KEY_TTL_S);
    let mut combined = with_third_key(Role::Ksk, Phase::Retired);
    combined.keys.remove(1);
    let mut leaving = Keys::first(1, 2, 0);
    leaving.leaving = Some(Leaving::DsGone { since_s: 0 });
    for (keys, wait_s, step) in [
        (Keys::first(1, 2, 0), timing.first_s, Step::Ready(1)),
        (
            with_third_key(Role::Zsk, Phase::Published),
            key_ttl_s,
            Step::Switch(3),
        ),
        (
            with_third_key(Role::Zsk, Phase::Retired),
            VALIDITY_S,
            Step::Remove(3),
        ),
        (
            with_third_key(Role::Ksk, Phase::Published),
            key_ttl_s,
            Step::Ready(3),
        ),
        (
            with_third_key(Role::Ksk, Phase::Retired),
            timing.ds_ttl_s,
            Step::Remove(3),
        ),
        (combined, VALIDITY_S, Step::Remove(3)),
        (leaving, timing.ds_ttl_s, Step::Unsign),
    ] {
        let due_s = wait_s + timing.spread_s;
        assert_eq!(keys.next(due_s - 1, &timing), None, "{keys:?}");
        assert_eq!(keys.next(due_s, &timing), Some(step), "{keys:?}");
    }
}

#[test]
fn a_key_that_comes_or_goes_holds_up_a_rollover_of_its_role() {
    for phase in [Phase::Published, Phase::Ready, Phase::Retired] {
        let keys = with_third_key(Role::Ksk, phase);
        assert_eq!(keys.may_roll(Role::Ksk), Err(RollError::Running), "{phase:?}");
        assert_eq!(keys.may_roll(Role::Zsk), Ok(()), "{phase:?}");
    }
}

#[test]
fn a_sound_zone_has_a_ksk_and_one_signer_of_data() {
    assert!(with_third_key(Role::Zsk, Phase::Published).is_sound());
    assert!(!with_third_key(Role::Zsk, Phase::Active).is_sound());
    assert!(!with_third_key(Role::Zsk, Phase::Ready).is_sound());
    for removed in [0, 1] {
        let mut keys = Keys::first(1, 2, 0);
        keys.keys.remove(removed);
        assert!(!keys.is_sound(), "{keys:?}");
    }
}
