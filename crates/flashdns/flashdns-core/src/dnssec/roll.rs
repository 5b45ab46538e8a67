//! How a zone's keys come and go: a state machine driven by the time (RFC 6781, 4.1; RFC 7583).
//!
//! ```text
//!  ZSK  Published ── its DNSKEY is known everywhere ──> Active ── the next one is Active ──> Retired ── no ──> gone
//!       (pre-publication: RFC 7583, 3.2.1)                                                  signature is held
//!
//!  KSK  Published ── its DNSKEY is known everywhere ──> Ready ── the operator saw its DS ──> Active ──> Retired ─> gone
//!       (double KSK: RFC 7583, 3.3.1; every KSK signs the keys as long as it is there)    the next one    no DS is
//!                                                                                         is Active       held
//! ```
//! [`Keys::next`] says what is due; whoever stores the keys carries it out and asks again. Nothing happens by itself
//! that the parent has to know of: a new KSK waits in `Ready` until somebody says that its DS is there, however long.

use super::{KEY_TTL_S, VALIDITY_S, algorithm::Rollover};

/// What a key is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Signs the zone's keys; the parent's DS refers to it.
    Ksk,
    /// Signs all else.
    Zsk,
}

/// Where a key stands in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// In the zone, and not yet known to everybody.
    Published,
    /// A KSK whose DS may be put into the parent.
    Ready,
    /// In use.
    Active,
    /// Followed by another; here as long as somebody may need it.
    Retired,
}

/// A key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    /// Its tag, which no other key of the zone has.
    pub tag: u16,
    /// What it is for.
    pub role: Role,
    /// Where it stands.
    pub phase: Phase,
    /// Since when, in seconds since 1970.
    pub since_s: u64,
}

/// A zone on its way to be unsigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leaving {
    /// The parent's DS shall go.
    Asked,
    /// It has gone.
    DsGone {
        /// When that was said.
        since_s: u64,
    },
}

/// How long things take, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Until every server answers with a change.
    pub spread_s: u64,
    /// A zone's first keys become ready after this: as long as resolvers may hold answers without signatures.
    pub first_s: u64,
    /// How long the parent's DS may be held.
    pub ds_ttl_s: u64,
    /// Age at which a ZSK is followed by a new one. 0: never.
    pub zsk_lifetime_s: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            spread_s: 3600,
            first_s: 86_400,
            ds_ttl_s: 2 * 86_400,
            zsk_lifetime_s: 90 * 86_400,
        }
    }
}

/// What is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Make a key, which becomes Published.
    Make(Role),
    /// This ZSK becomes Active; the one that was is Retired.
    Switch(u16),
    /// This KSK becomes Ready.
    Ready(u16),
    /// This key goes.
    Remove(u16),
    /// The algorithm rollover enters its next stage, or ends.
    NextStage,
    /// The zone is signed no longer.
    Unsign,
}

/// What cannot be done in this state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RollError {
    /// A key of this role is already on its way.
    #[error("a rollover of this key type is already in progress; wait until the new key is active")]
    Running,
    /// The algorithm cannot change yet.
    #[error(
        "an algorithm rollover starts only when all keys are active; confirm the DS, or wait until the current rollover ends"
    )]
    Unsettled,
    /// The algorithm is changing.
    #[error("an algorithm rollover is in progress; wait until it ends")]
    Algorithm,
    /// Resolvers may not know the key yet.
    #[error("the key {tag} is not ready: resolvers may not have it until {ready_s} (Unix time)")]
    Early {
        /// The key.
        tag: u16,
        /// When it will be ready at the earliest.
        ready_s: u64,
    },
    /// There is no such KSK waiting.
    #[error("no KSK with the tag {0} is waiting for its DS")]
    NoKey(u16),
    /// The zone is being unsigned, or is not.
    #[error("the zone is being unsigned")]
    Leaving,
    /// The DS is not to go.
    #[error("the zone is not being unsigned")]
    NotLeaving,
}

/// All keys of a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    /// The keys, oldest first.
    pub keys: Vec<Key>,
    /// The zone is to be unsigned.
    pub leaving: Option<Leaving>,
    /// The algorithm is changing. No other rollover runs meanwhile.
    pub algorithm: Option<Rollover>,
}

impl Keys {
    /// The first keys of a zone. Its ZSK signs at once: nobody relies on signatures before there is a DS.
    #[must_use]
    pub fn first(ksk: u16, zsk: u16, now_s: u64) -> Self {
        let key = |tag, role, phase| Key {
            tag,
            role,
            phase,
            since_s: now_s,
        };
        Self {
            keys: vec![
                key(ksk, Role::Ksk, Phase::Published),
                key(zsk, Role::Zsk, Phase::Active),
            ],
            leaving: None,
            algorithm: None,
        }
    }

    fn with(&self, role: Role, phase: Phase) -> Option<&Key> {
        self.keys
            .iter()
            .find(|key| key.role == role && key.phase == phase)
    }

    /// Whether one key signs the data, there is some KSK, and no tag twice.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        let signing = |key: &&Key| key.role == Role::Zsk && key.phase == Phase::Active;
        let is_single = |key: &Key| self.keys.iter().filter(|other| other.tag == key.tag).count() == 1;
        let is_possible = |key: &Key| key.role == Role::Ksk || key.phase != Phase::Ready;
        let mut rolling = self
            .algorithm
            .iter()
            .flat_map(|rollover| [rollover.ksk, rollover.zsk, rollover.old_signer]);
        self.keys.iter().filter(signing).count() <= 1
            && rolling.all(|tag| self.keys.iter().any(|key| key.tag == tag))
            && self.data_signer().is_some()
            && self.keys.iter().any(|key| key.role == Role::Ksk)
            && self.keys.iter().all(|key| is_single(key) && is_possible(key))
    }

    /// Whether a key signs the zone's data.
    #[must_use]
    pub fn signs_data(key: &Key) -> bool {
        key.role == Role::Zsk && key.phase == Phase::Active
    }

    /// Tag of the key that signs the zone's data. Without an active ZSK, an active KSK does so as a combined signing key.
    #[must_use]
    pub fn data_signer(&self) -> Option<u16> {
        let zsk = self.keys.iter().find(|key| Self::signs_data(key));
        zsk.or_else(|| self.with(Role::Ksk, Phase::Active))
            .map(|key| key.tag)
    }

    /// Tags of the keys that the parent shall refer to. `None`: nothing is to be said; empty: to none.
    #[must_use]
    pub fn wanted(&self) -> Option<Vec<u16>> {
        if self.leaving.is_some() {
            return Some(Vec::new());
        }
        if let Some(ready) = self.with(Role::Ksk, Phase::Ready) {
            return Some(vec![ready.tag]);
        }
        // Several KSKs may have been imported, and the parent may refer to any of them.
        let is_active = |key: &&Key| key.role == Role::Ksk && key.phase == Phase::Active;
        let active: Vec<u16> = self.keys.iter().filter(is_active).map(|key| key.tag).collect();
        (!active.is_empty()).then_some(active)
    }

    /// When a published KSK becomes ready.
    #[must_use]
    pub fn ready_s(&self, key: &Key, timing: &Timing) -> u64 {
        let is_first = !self
            .keys
            .iter()
            .any(|other| other.role == Role::Ksk && other.tag != key.tag);
        let held_s = if is_first { timing.first_s } else { 0 };
        let published = self.next_stage(timing).filter(|_| !self.is_published(key));
        published
            .map_or(key.since_s, |(_, due_s)| due_s)
            .saturating_add(held_s.max(u64::from(KEY_TTL_S)))
            .saturating_add(timing.spread_s)
    }

    /// What is due now; after it is done there may be more.
    #[must_use]
    pub fn next(&self, now_s: u64, timing: &Timing) -> Option<Step> {
        let is_past = |since_s: u64, wait_s: u64| {
            since_s.saturating_add(wait_s).saturating_add(timing.spread_s) <= now_s
        };
        match self.leaving {
            Some(Leaving::Asked) => return None,
            Some(Leaving::DsGone { since_s }) => {
                return is_past(since_s, timing.ds_ttl_s).then_some(Step::Unsign);
            }
            None => {}
        }
        if self.algorithm.is_some() {
            return self
                .next_stage(timing)
                .filter(|(_, due_s)| *due_s <= now_s)
                .map(|(step, _)| step);
        }
        // Validators may hold a combined signing key's signatures of data, too.
        let ksk_held_s = match self.with(Role::Zsk, Phase::Active) {
            Some(_) => timing.ds_ttl_s,
            None => timing.ds_ttl_s.max(VALIDITY_S),
        };
        let due = self.keys.iter().find_map(|key| match (key.role, key.phase) {
            (Role::Zsk, Phase::Published) if is_past(key.since_s, KEY_TTL_S.into()) => {
                Some(Step::Switch(key.tag))
            }
            // A validator may hold its last signatures to their end.
            (Role::Zsk, Phase::Retired) if is_past(key.since_s, VALIDITY_S) => Some(Step::Remove(key.tag)),
            (Role::Ksk, Phase::Published) if self.ready_s(key, timing) <= now_s => Some(Step::Ready(key.tag)),
            (Role::Ksk, Phase::Retired) if is_past(key.since_s, ksk_held_s) => Some(Step::Remove(key.tag)),
            _ => None,
        });
        let is_old = |key: &Key| {
            timing.zsk_lifetime_s > 0 && key.since_s.saturating_add(timing.zsk_lifetime_s) <= now_s
        };
        due.or_else(|| {
            let active = self.with(Role::Zsk, Phase::Active)?;
            (self.with(Role::Zsk, Phase::Published).is_none() && is_old(active))
                .then_some(Step::Make(Role::Zsk))
        })
    }

    /// Carries out what [`Keys::next`] said, but for [`Step::Unsign`]. `made` is the tag of a key that was made.
    pub fn apply(&mut self, step: Step, made: Option<u16>, now_s: u64) {
        let mut enter = |role: Role, from: Phase, to: Phase, only: Option<u16>| {
            for key in &mut self.keys {
                if key.role == role && key.phase == from && only.is_none_or(|tag| tag == key.tag) {
                    key.phase = to;
                    key.since_s = now_s;
                }
            }
        };
        match step {
            Step::Make(role) => self.keys.extend(made.map(|tag| Key {
                tag,
                role,
                phase: Phase::Published,
                since_s: now_s,
            })),
            Step::Switch(tag) => {
                enter(Role::Zsk, Phase::Active, Phase::Retired, None);
                enter(Role::Zsk, Phase::Published, Phase::Active, Some(tag));
            }
            Step::Ready(tag) => enter(Role::Ksk, Phase::Published, Phase::Ready, Some(tag)),
            Step::Remove(tag) => self.keys.retain(|key| key.tag != tag),
            Step::NextStage => self.enter_next_stage(now_s),
            Step::Unsign => {}
        }
    }

    /// Whether a new key of this role may be made now, at somebody's wish.
    ///
    /// # Errors
    /// [`RollError`] when one is on its way.
    pub fn may_roll(&self, role: Role) -> Result<(), RollError> {
        if self.leaving.is_some() {
            return Err(RollError::Leaving);
        }
        if self.algorithm.is_some() {
            return Err(RollError::Algorithm);
        }
        let is_on_its_way = |key: &Key| {
            key.role == role && matches!(key.phase, Phase::Published | Phase::Ready | Phase::Retired)
        };
        if self.keys.iter().any(is_on_its_way) {
            return Err(RollError::Running);
        }
        Ok(())
    }

    /// The operator saw the DS of this KSK in the parent, and none of another: it is Active, the others are Retired.
    ///
    /// # Errors
    /// [`RollError`] when the key does not wait for that.
    pub fn ds_seen(&mut self, tag: u16, now_s: u64, timing: &Timing) -> Result<(), RollError> {
        if self.leaving.is_some() {
            return Err(RollError::Leaving);
        }
        let found = self
            .keys
            .iter()
            .find(|key| key.role == Role::Ksk && key.tag == tag)
            .copied();
        match found {
            Some(key) if key.phase == Phase::Ready => {}
            Some(key) if key.phase == Phase::Published => {
                let ready_s = self.ready_s(&key, timing);
                return Err(RollError::Early { tag, ready_s });
            }
            _ => return Err(RollError::NoKey(tag)),
        }
        for key in self.keys.iter_mut().filter(|key| key.role == Role::Ksk) {
            let phase = match (key.tag == tag, key.phase) {
                (true, _) => Phase::Active,
                (false, Phase::Active) => Phase::Retired,
                (false, phase) => phase,
            };
            if key.phase != phase {
                key.phase = phase;
                key.since_s = now_s;
            }
        }
        Ok(())
    }

    /// The zone is to be signed no longer: the parent is told by CDS, and then waited for.
    ///
    /// # Errors
    /// [`RollError::Leaving`] when it is on its way already.
    pub fn leave(&mut self) -> Result<(), RollError> {
        if self.leaving.is_some() {
            return Err(RollError::Leaving);
        }
        self.leaving = Some(Leaving::Asked);
        Ok(())
    }

    /// The operator saw that the parent has no DS any more.
    ///
    /// # Errors
    /// [`RollError::NotLeaving`] when it was not to go.
    pub fn ds_gone(&mut self, now_s: u64) -> Result<(), RollError> {
        match self.leaving {
            Some(Leaving::Asked) => {
                self.leaving = Some(Leaving::DsGone { since_s: now_s });
                Ok(())
            }
            Some(Leaving::DsGone { .. }) => Ok(()),
            None => Err(RollError::NotLeaving),
        }
    }
}
