//! Simulates DNSSEC key rollovers and checks them against the worst-case validator, which caches every record
//! for as long as it may.
//!
//! Keys get the tags 1, 2, 3 and so on, in the order of their creation.
use std::collections::BTreeSet;

use flashdns_core::dnssec::{
    KEY_TTL_S, VALIDITY_S,
    roll::{Key, Keys, Phase, Role, RollError, Step, Timing, Unsigning},
};

/// Simulated time between two observations of the zone.
const TICK_S: u64 = 3600;
const DAY_S: u64 = 86_400;

const FIRST_KSK: u16 = 1;
const FIRST_ZSK: u16 = 2;
/// The tag of the first key that is created after the initial two.
const THIRD_KEY: u16 = 3;

fn initial_keys() -> Keys {
    let now_s = 0;
    Keys::initial(FIRST_KSK, FIRST_ZSK, now_s)
}

/// The state of the zone and of the parent's DS set at one tick. Keys are identified by their tags.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Observation {
    /// The published DNSKEY set.
    keys: BTreeSet<u16>,
    /// The keys that sign the DNSKEY set.
    key_signers: BTreeSet<u16>,
    /// The keys that sign all other records.
    data_signers: BTreeSet<u16>,
    ds: BTreeSet<u16>,
    is_signed: bool,
}

/// Consecutive ticks with the same observation.
struct Period<'o> {
    first_tick: usize,
    last_tick: usize,
    observation: &'o Observation,
}

/// Merges consecutive identical observations, of which there is one per tick.
fn periods(observations: &[Observation]) -> Vec<Period<'_>> {
    let mut periods: Vec<Period<'_>> = Vec::new();
    for (tick, observation) in observations.iter().enumerate() {
        match periods.last_mut() {
            Some(period) if period.observation == observation => period.last_tick = tick,
            _ => periods.push(Period {
                first_tick: tick,
                last_tick: tick,
                observation,
            }),
        }
    }
    periods
}

struct Simulation {
    keys: Keys,
    /// The tags of the keys for which the parent zone has a DS record.
    ds: BTreeSet<u16>,
    now_s: u64,
    next_tag: u16,
    is_signed: bool,
    timing: Timing,
    /// One observation per tick.
    observations: Vec<Observation>,
    /// In an algorithm rollover, keys with this tag or a higher one use the new algorithm. `None` if there
    /// has been no such rollover.
    first_new_algorithm_tag: Option<u16>,
}

impl Simulation {
    fn new(timing: Timing) -> Self {
        Self {
            keys: initial_keys(),
            ds: BTreeSet::new(),
            now_s: 0,
            next_tag: THIRD_KEY,
            is_signed: true,
            timing,
            observations: Vec::new(),
            first_new_algorithm_tag: None,
        }
    }

    fn create_key(&mut self, role: Role) {
        self.keys.apply(Step::Make(role), Some(self.next_tag), self.now_s);
        self.next_tag += 1;
    }

    /// Advances the time by one tick, applies every step that has become due, and records the result.
    fn tick(&mut self) {
        self.now_s += TICK_S;
        while self.is_signed
            && let Some(step) = self.keys.next(self.now_s, &self.timing)
        {
            match step {
                Step::Make(role) => self.create_key(role),
                Step::Unsign => self.is_signed = false,
                step => self.keys.apply(step, None, self.now_s),
            }
            assert!(self.keys.is_valid(), "{:?}", self.keys);
        }
        let tags = |predicate: &dyn Fn(&Key) -> bool| -> BTreeSet<u16> {
            self.keys
                .keys
                .iter()
                .filter(|key| predicate(key))
                .map(|key| key.tag)
                .collect()
        };
        self.observations.push(Observation {
            keys: tags(&|key| self.keys.is_published(key)),
            key_signers: tags(&|key| key.role == Role::Ksk && self.keys.is_published(key)),
            data_signers: tags(&|key| self.keys.is_data_signer(key)),
            ds: self.ds.clone(),
            is_signed: self.is_signed,
        });
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now_s + seconds;
        while self.now_s < end {
            self.tick();
        }
    }

    /// Acts as the operator: sets the parent's DS to what the CDS records request, and confirms the change.
    fn update_parent_ds(&mut self) {
        let desired_ds = self.keys.requested_ds_tags().unwrap();
        self.ds = desired_ds.iter().copied().collect();
        match desired_ds.first() {
            Some(tag) => self.keys.ds_seen(*tag, self.now_s, &self.timing).unwrap(),
            None => self.keys.ds_removed(self.now_s).unwrap(),
        }
    }

    fn phases(&self, role: Role) -> Vec<Phase> {
        let keys = self.keys.keys.iter().filter(|key| key.role == role);
        keys.map(|key| key.phase).collect()
    }

    /// Checks, for every tick, each combination of DS set, DNSKEY set and data signatures that a validator
    /// could have cached. Returns an error that describes the first bogus combination.
    ///
    /// `propagation_s` is how long the zone's own servers may keep serving old data. It extends the lifetime
    /// of the zone's cached records, but not that of the parent's DS.
    fn validate_history(&self, ds_ttl_s: u64, propagation_s: u64) -> Result<(), String> {
        // Looping over periods instead of single ticks keeps the nested loops small.
        let periods = periods(&self.observations);

        // Returns the observations that may still be cached at `tick`.
        let cacheable = |tick: usize, ttl_s: u64| {
            let oldest_cached_tick = tick.saturating_sub(usize::try_from(ttl_s / TICK_S).unwrap());
            periods
                .iter()
                .filter(move |period| period.first_tick <= tick && period.last_tick >= oldest_cached_tick)
                .map(|period| period.observation)
        };

        for tick in 0..self.observations.len() {
            let bogus = |reason: &str| Err(format!("at {}: {reason}", tick as u64 * TICK_S));
            // Without a DS, a validator treats the zone as unsigned and accepts any data.
            for parent in cacheable(tick, ds_ttl_s).filter(|parent| !parent.ds.is_empty()) {
                for zone in cacheable(tick, u64::from(KEY_TTL_S) + propagation_s) {
                    if !zone.is_signed {
                        return bogus("the parent has a DS but the zone is unsigned");
                    }
                    if zone.key_signers.is_disjoint(&parent.ds) {
                        return bogus("no key matches the DS");
                    }
                    let are_keys_signed = self.signs_with_every_algorithm(&zone.key_signers, &zone.keys);
                    let is_data_signed = cacheable(tick, VALIDITY_S + propagation_s)
                        .all(|data| self.signs_with_every_algorithm(&data.data_signers, &zone.keys));
                    if !are_keys_signed || !is_data_signed {
                        return bogus("an algorithm has no signature by a published key");
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns whether each algorithm of the `published` keys is used by a signer that is itself published.
    /// RFC 4035, 2.2 requires this of every signed RRset.
    fn signs_with_every_algorithm(&self, signers: &BTreeSet<u16>, published: &BTreeSet<u16>) -> bool {
        // There are only two algorithms, so a boolean identifies a key's algorithm.
        let uses_new_algorithm = |tag: &u16| self.first_new_algorithm_tag.is_some_and(|first| *tag >= first);
        let required: BTreeSet<bool> = published.iter().map(uses_new_algorithm).collect();
        let used: BTreeSet<bool> = signers.intersection(published).map(uses_new_algorithm).collect();
        used == required
    }
}

/// Simulates a full lifecycle: initial keys, two ZSK rollovers, two KSK rollovers, and the removal of DNSSEC.
fn simulate_lifecycle(timing: Timing) -> Simulation {
    let mut simulation = Simulation::new(timing);

    // The first KSK becomes active once it is ready and the parent has its DS.
    let early = simulation.keys.ds_seen(FIRST_KSK, simulation.now_s, &timing);
    assert!(
        matches!(early, Err(RollError::Early { tag: FIRST_KSK, .. })),
        "{early:?}"
    );
    assert_eq!(simulation.keys.requested_ds_tags(), None);
    simulation.run(timing.initial_wait_s + timing.propagation_s + TICK_S);
    assert_eq!(simulation.phases(Role::Ksk), [Phase::Ready]);
    simulation.run(3 * DAY_S);
    simulation.update_parent_ds();
    assert_eq!(simulation.keys.may_roll(Role::Ksk), Ok(()));

    // Roll the KSK twice. Meanwhile the ZSK reaches its lifetime and rolls by itself.
    for _ in 0..2 {
        simulation.run(100 * DAY_S);
        simulation.create_key(Role::Ksk);
        assert_eq!(simulation.keys.may_roll(Role::Ksk), Err(RollError::Running));
        simulation.run(u64::from(KEY_TTL_S) + timing.propagation_s + TICK_S);
        assert_eq!(simulation.phases(Role::Ksk), [Phase::Active, Phase::Ready]);
        // The old KSK stays active however long the parent takes to update the DS.
        simulation.run(20 * DAY_S);
        assert_eq!(simulation.phases(Role::Ksk), [Phase::Active, Phase::Ready]);
        simulation.update_parent_ds();
        simulation.run(timing.ds_ttl_s + timing.propagation_s + TICK_S);
        assert_eq!(simulation.phases(Role::Ksk), [Phase::Active]);
    }
    // At least six keys were created, so tags 1 to 6 are taken: the initial two, two KSKs and two ZSKs.
    assert!(
        simulation.next_tag >= 7,
        "expected two ZSK rollovers; next tag: {}",
        simulation.next_tag
    );

    // Turn DNSSEC off. An empty list of DS tags asks the parent to remove the DS.
    simulation.keys.start_unsigning().unwrap();
    assert_eq!(simulation.keys.requested_ds_tags(), Some(vec![]));
    assert_eq!(simulation.keys.may_roll(Role::Zsk), Err(RollError::Unsigning));
    simulation.run(5 * DAY_S);
    simulation.update_parent_ds();
    assert!(matches!(
        simulation.keys.unsigning,
        Some(Unsigning::DsRemoved { .. })
    ));
    simulation.run(timing.ds_ttl_s + timing.propagation_s + 10 * TICK_S);
    assert!(!simulation.is_signed);
    simulation
}

#[test]
fn no_validator_sees_bogus_data_during_the_key_lifecycle() {
    let timing = Timing::default();
    let simulation = simulate_lifecycle(timing);
    assert_eq!(
        simulation.validate_history(timing.ds_ttl_s, timing.propagation_s),
        Ok(())
    );
}

/// The zone waits less than the validator's caches require, so the check must find bogus data.
#[test]
fn validation_detects_waits_that_are_too_short() {
    let safe_timing = Timing::default();
    let short_ds_wait = Timing {
        ds_ttl_s: DAY_S,
        ..safe_timing
    };
    let no_propagation_wait = Timing {
        propagation_s: 0,
        ..safe_timing
    };
    for short_timing in [short_ds_wait, no_propagation_wait] {
        let simulation = simulate_lifecycle(short_timing);
        assert!(
            simulation
                .validate_history(safe_timing.ds_ttl_s, safe_timing.propagation_s)
                .is_err()
        );
    }
}

#[test]
fn invalid_transitions_are_rejected() {
    let timing = Timing::default();
    let mut keys = initial_keys();
    // Only a KSK of the zone can have a DS.
    let unknown_tag = 9;
    for tag in [FIRST_ZSK, unknown_tag] {
        assert_eq!(keys.ds_seen(tag, 0, &timing), Err(RollError::NoKey(tag)));
    }
    assert_eq!(keys.ds_removed(0), Err(RollError::NotUnsigning));

    // The first KSK is not active yet, which counts as a running rollover.
    assert_eq!(keys.may_roll(Role::Ksk), Err(RollError::Running));

    // The last argument of these calls is the time, whose exact value does not matter.
    keys.apply(Step::Ready(FIRST_KSK), None, 5);
    keys.ds_seen(FIRST_KSK, 6, &timing).unwrap();
    // The KSK is now active, and no longer waits for its DS.
    assert_eq!(
        keys.ds_seen(FIRST_KSK, 7, &timing),
        Err(RollError::NoKey(FIRST_KSK))
    );

    // Once unsigning has started, no step is due until the parent has removed the DS.
    keys.start_unsigning().unwrap();
    assert_eq!(keys.start_unsigning(), Err(RollError::Unsigning));
    assert_eq!(keys.ds_seen(FIRST_KSK, 8, &timing), Err(RollError::Unsigning));
    assert_eq!(keys.next(u64::MAX, &timing), None);
}

#[test]
fn key_set_with_duplicate_tags_or_no_keys_is_invalid() {
    let mut keys = Keys::initial(FIRST_KSK, FIRST_KSK, 0);
    assert!(!keys.is_valid());
    keys.keys.clear();
    assert!(!keys.is_valid());
}

/// The keys with which a zone starts.
#[derive(Clone, Copy, PartialEq)]
enum KeyScheme {
    KskAndZsk,
    /// There is no ZSK, so the KSK also signs the data.
    CombinedKey,
}

fn simulate_algorithm_rollover(timing: Timing, scheme: KeyScheme) -> Simulation {
    const NEW_KSK: u16 = 3;
    const NEW_ZSK: u16 = 4;

    // The rollover is refused until the first KSK is active.
    let mut simulation = Simulation::new(timing);
    assert_eq!(
        simulation.keys.roll_algorithm(NEW_KSK, NEW_ZSK, 0),
        Err(RollError::Unsettled)
    );
    simulation.run(2 * DAY_S);
    simulation.update_parent_ds();
    if scheme == KeyScheme::CombinedKey {
        // Remove the ZSK, and with it the history in which it signed.
        simulation.keys.keys.retain(|key| key.role == Role::Ksk);
        simulation.observations.clear();
    }
    simulation.run(DAY_S);

    // Start the rollover.
    simulation.first_new_algorithm_tag = Some(NEW_KSK);
    simulation.next_tag = NEW_ZSK + 1;
    // The current tick has already been observed, so the rollover starts at the next one.
    simulation
        .keys
        .roll_algorithm(NEW_KSK, NEW_ZSK, simulation.now_s + TICK_S)
        .unwrap();
    assert_eq!(simulation.keys.may_roll(Role::Zsk), Err(RollError::Algorithm));

    // Until the new KSK is ready, its DS is refused and the zone keeps requesting the old one.
    let Err(RollError::Early { ready_s, .. }) = simulation.keys.ds_seen(NEW_KSK, simulation.now_s, &timing)
    else {
        panic!("the DS was accepted early")
    };
    simulation.run(ready_s - simulation.now_s - TICK_S);
    assert_eq!(simulation.keys.requested_ds_tags(), Some(vec![FIRST_KSK]));

    // After the parent has switched its DS, the old keys are removed.
    simulation.tick();
    simulation.update_parent_ds();
    simulation.run(20 * DAY_S);
    let remaining = Vec::from_iter(simulation.keys.keys.iter().map(|key| (key.tag, key.phase)));
    assert_eq!(
        remaining,
        vec![(NEW_KSK, Phase::Active), (NEW_ZSK, Phase::Active)]
    );
    assert_eq!(simulation.keys.algorithm, None);
    simulation
}

#[test]
fn an_algorithm_rollover_is_never_bogus() {
    let safe_timing = Timing::default();
    for scheme in [KeyScheme::KskAndZsk, KeyScheme::CombinedKey] {
        let validate = |timing| {
            simulate_algorithm_rollover(timing, scheme)
                .validate_history(safe_timing.ds_ttl_s, safe_timing.propagation_s)
        };
        assert_eq!(validate(safe_timing), Ok(()));
        // With waits that are too short, the same check finds bogus data.
        assert!(
            validate(Timing {
                propagation_s: 0,
                ..safe_timing
            })
            .is_err()
        );
        assert!(
            validate(Timing {
                ds_ttl_s: 3600,
                ..safe_timing
            })
            .is_err()
        );
    }
}

/// Returns the first KSK and ZSK, both active, followed by [`THIRD_KEY`] with the given role and phase.
fn with_third_key(role: Role, phase: Phase) -> Keys {
    let mut keys = initial_keys();
    keys.keys[0].phase = Phase::Active;
    keys.keys.push(Key {
        tag: THIRD_KEY,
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
    let mut retired_combined_key = with_third_key(Role::Ksk, Phase::Retired);
    // Without the ZSK, the retired KSK must stay until its signatures of the data have expired.
    retired_combined_key.keys.retain(|key| key.tag != FIRST_ZSK);
    let mut unsigning = initial_keys();
    unsigning.unsigning = Some(Unsigning::DsRemoved { since_s: 0 });

    // Every state began at time 0. Its next step is due after `wait_s` plus the propagation time.
    for (keys, wait_s, step) in [
        (initial_keys(), timing.initial_wait_s, Step::Ready(FIRST_KSK)),
        (
            with_third_key(Role::Zsk, Phase::Published),
            key_ttl_s,
            Step::Switch(THIRD_KEY),
        ),
        (
            with_third_key(Role::Zsk, Phase::Retired),
            VALIDITY_S,
            Step::Remove(THIRD_KEY),
        ),
        (
            with_third_key(Role::Ksk, Phase::Published),
            key_ttl_s,
            Step::Ready(THIRD_KEY),
        ),
        (
            with_third_key(Role::Ksk, Phase::Retired),
            timing.ds_ttl_s,
            Step::Remove(THIRD_KEY),
        ),
        (retired_combined_key, VALIDITY_S, Step::Remove(THIRD_KEY)),
        (unsigning, timing.ds_ttl_s, Step::Unsign),
    ] {
        let due_s = wait_s + timing.propagation_s;
        assert_eq!(keys.next(due_s - 1, &timing), None, "{keys:?}");
        assert_eq!(keys.next(due_s, &timing), Some(step), "{keys:?}");
    }
}

#[test]
fn key_in_transition_blocks_a_rollover_of_its_role() {
    for phase in [Phase::Published, Phase::Ready, Phase::Retired] {
        let keys = with_third_key(Role::Ksk, phase);
        assert_eq!(keys.may_roll(Role::Ksk), Err(RollError::Running), "{phase:?}");
        assert_eq!(keys.may_roll(Role::Zsk), Ok(()), "{phase:?}");
    }
}

#[test]
fn valid_key_set_has_a_ksk_and_exactly_one_data_signer() {
    assert!(with_third_key(Role::Zsk, Phase::Published).is_valid());
    assert!(!with_third_key(Role::Zsk, Phase::Active).is_valid());
    assert!(!with_third_key(Role::Zsk, Phase::Ready).is_valid());
    for removed_tag in [FIRST_KSK, FIRST_ZSK] {
        let mut keys = initial_keys();
        keys.keys.retain(|key| key.tag != removed_tag);
        assert!(!keys.is_valid(), "{keys:?}");
    }
}

#[test]
fn an_algorithm_rollover_to_a_combined_key_ends_with_that_key_alone() {
    let timing = Timing::default();
    let mut keys = Keys::initial_combined(FIRST_KSK, 0);
    keys.roll_algorithm(THIRD_KEY, THIRD_KEY, 0).unwrap();
    for day in 0..60 {
        let now_s = day * DAY_S;
        while let Some(step) = keys.next(now_s, &timing) {
            keys.apply(step, None, now_s);
        }
        if keys.keys.iter().any(|key| key.phase == Phase::Ready) {
            keys.ds_seen(THIRD_KEY, now_s, &timing).unwrap();
        }
        assert!(keys.is_valid(), "{keys:?}");
        assert!(keys.keys.iter().all(|key| keys.is_data_signer(key)), "{keys:?}");
    }
    assert_eq!(keys, Keys::initial_combined(THIRD_KEY, keys.keys[0].since_s));
}
