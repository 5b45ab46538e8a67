//! The life cycle of a zone's DNSSEC keys, as a time-driven state machine (RFC 6781, 4.1; RFC 7583).
//!
//! ```text
//!  ZSK (pre-publication, RFC 7583, 3.2.1):
//!    Published ──> Active    when every resolver can have its DNSKEY
//!    Active    ──> Retired   when its successor becomes Active
//!    Retired   ──> removed   when its signatures have expired from caches
//!
//!  KSK (double KSK, RFC 7583, 3.3.1; every published KSK signs the DNSKEY set):
//!    Published ──> Ready     when every resolver can have its DNSKEY
//!    Ready     ──> Active    when the operator confirms its DS in the parent zone
//!    Active    ──> Retired   when its successor becomes Active
//!    Retired   ──> removed   when its DS has expired from caches
//! ```
//! [`Keys::next`] returns the step that is due. The caller, which stores the keys, applies it and calls
//! again. No step that depends on the parent zone is automatic: a new KSK stays `Ready` until its DS is
//! confirmed, however long that takes.

use super::{KEY_TTL_S, VALIDITY_S, algorithm::Rollover};

/// The role of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Signs the zone's keys; the parent's DS refers to it.
    Ksk,
    /// Signs all other records.
    Zsk,
}

/// The phase of a key's life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// In the zone, but not yet known to every resolver.
    Published,
    /// A KSK whose DS may be added to the parent zone.
    Ready,
    /// In use.
    Active,
    /// Replaced by a successor, and still published while cached data may depend on it.
    Retired,
}

/// The rollover state of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    /// The key tag, which is unique within the zone.
    pub tag: u16,
    pub role: Role,
    pub phase: Phase,
    /// When the key entered its phase, in Unix seconds.
    pub since_s: u64,
}

impl Key {
    fn enter_phase(&mut self, phase: Phase, now_s: u64) {
        self.phase = phase;
        self.since_s = now_s;
    }
}

/// The progress of unsigning a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsigning {
    /// Waiting for the parent zone to remove the DS.
    Requested,
    /// The operator has confirmed that the DS is removed.
    DsRemoved {
        /// The time of the confirmation, in Unix seconds.
        since_s: u64,
    },
}

/// The delays of a rollover, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// How long a change takes to reach every authoritative server.
    pub propagation_s: u64,
    /// How long a zone's first KSK waits before it is ready: as long as resolvers may cache unsigned answers.
    pub initial_wait_s: u64,
    /// How long resolvers may cache the parent's DS.
    pub ds_ttl_s: u64,
    /// The age at which a ZSK is rolled automatically. 0 disables this.
    pub zsk_lifetime_s: u64,
}

impl Timing {
    /// Whether a wait of `wait_s` that began at `since_s` is over. Every wait is extended by the time that a
    /// change takes to reach all servers.
    fn has_elapsed(&self, since_s: u64, wait_s: u64, now_s: u64) -> bool {
        since_s.saturating_add(wait_s).saturating_add(self.propagation_s) <= now_s
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            propagation_s: 3600,
            initial_wait_s: 86_400,
            ds_ttl_s: 2 * 86_400,
            zsk_lifetime_s: 90 * 86_400,
        }
    }
}

/// A transition that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Create a key in the Published phase.
    Make(Role),
    /// This ZSK becomes Active, and the previously active one becomes Retired.
    Switch(u16),
    /// This KSK becomes Ready.
    Ready(u16),
    /// Remove this key.
    Remove(u16),
    /// The algorithm rollover enters its next stage, or ends.
    NextStage,
    /// Stop signing the zone.
    Unsign,
}

/// The reason why an operation is not allowed in the current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RollError {
    /// A rollover of a key with this role is in progress.
    #[error("a rollover of this key type is already in progress; wait until the new key is active")]
    Running,
    /// An algorithm rollover cannot start until all keys are active.
    #[error(
        "an algorithm rollover starts only when all keys are active; confirm the DS, or wait until the current rollover ends"
    )]
    Unsettled,
    /// An algorithm rollover is in progress.
    #[error("an algorithm rollover is in progress; wait until it ends")]
    Algorithm,
    /// Resolvers may not know the key yet.
    #[error("the key {tag} is not ready: resolvers may not have it until {ready_s} (Unix time)")]
    Early {
        tag: u16,
        /// The earliest time at which the key is ready, in Unix seconds.
        ready_s: u64,
    },
    /// No KSK with this tag is waiting for its DS.
    #[error("no KSK with the tag {0} is waiting for its DS")]
    NoKey(u16),
    /// The zone is being unsigned.
    #[error("the zone is being unsigned")]
    Unsigning,
    /// The zone is not being unsigned.
    #[error("the zone is not being unsigned")]
    NotUnsigning,
}

/// The rollover state of all keys of a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    /// The keys, oldest first.
    pub keys: Vec<Key>,
    /// Set while the zone is being unsigned.
    pub unsigning: Option<Unsigning>,
    /// Set during an algorithm rollover, which excludes all other rollovers.
    pub algorithm: Option<Rollover>,
}

impl Keys {
    /// Creates the initial keys of a zone. The ZSK is active immediately, because no validator relies on
    /// signatures before there is a DS.
    #[must_use]
    pub fn initial(ksk: u16, zsk: u16, now_s: u64) -> Self {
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
            unsigning: None,
            algorithm: None,
        }
    }

    /// Creates the initial state of a zone with one combined signing key. Such a key signs the data only while
    /// it is active, so it does not wait for its DS.
    #[must_use]
    pub fn initial_combined(tag: u16, now_s: u64) -> Self {
        let key = Key {
            tag,
            role: Role::Ksk,
            phase: Phase::Active,
            since_s: now_s,
        };
        Self {
            keys: vec![key],
            ..Self::default()
        }
    }

    fn find_key(&self, role: Role, phase: Phase) -> Option<&Key> {
        self.keys
            .iter()
            .find(|key| key.role == role && key.phase == phase)
    }

    /// Checks the state's invariants: a key signs the data, at most one ZSK is active, no ZSK is Ready, there
    /// is a KSK, tags are unique, and the keys of an algorithm rollover exist.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let active_zsk_count = self.keys.iter().filter(|key| Self::is_active_zsk(key)).count();
        let has_ksk = self.keys.iter().any(|key| key.role == Role::Ksk);
        let has_ready_zsk = self.find_key(Role::Zsk, Phase::Ready).is_some();
        let count_with_tag = |tag: u16| self.keys.iter().filter(|key| key.tag == tag).count();
        let has_unique_tags = self.keys.iter().all(|key| count_with_tag(key.tag) == 1);
        let has_rollover_keys = self.algorithm.as_ref().is_none_or(|rollover| {
            let tags = [rollover.ksk, rollover.zsk, rollover.old_signer];
            tags.iter().all(|tag| count_with_tag(*tag) > 0)
        });
        self.data_signer().is_some()
            && active_zsk_count <= 1
            && !has_ready_zsk
            && has_ksk
            && has_unique_tags
            && has_rollover_keys
    }

    fn is_active_zsk(key: &Key) -> bool {
        key.role == Role::Zsk && key.phase == Phase::Active
    }

    /// Tag of the key that signs the zone's data. Without an active ZSK, an active KSK does so as a combined
    /// signing key.
    #[must_use]
    pub fn data_signer(&self) -> Option<u16> {
        let signer = self
            .find_key(Role::Zsk, Phase::Active)
            .or_else(|| self.find_key(Role::Ksk, Phase::Active))?;
        Some(signer.tag)
    }

    /// Returns the tags of the keys that the parent zone should have a DS for. The zone's CDS records publish
    /// this request.
    ///
    /// An empty list asks the parent to remove the DS. `None` means that the zone asks for nothing yet,
    /// because no KSK is ready or active.
    #[must_use]
    pub fn requested_ds_tags(&self) -> Option<Vec<u16>> {
        if self.unsigning.is_some() {
            return Some(Vec::new());
        }
        if let Some(ready) = self.find_key(Role::Ksk, Phase::Ready) {
            return Some(vec![ready.tag]);
        }
        // Several KSKs may have been imported, and the parent may refer to any of them.
        let is_active = |key: &&Key| key.role == Role::Ksk && key.phase == Phase::Active;
        let active: Vec<u16> = self.keys.iter().filter(is_active).map(|key| key.tag).collect();
        if active.is_empty() { None } else { Some(active) }
    }

    /// Returns the time at which a published KSK becomes ready, in Unix seconds.
    #[must_use]
    pub fn ready_s(&self, key: &Key, timing: &Timing) -> u64 {
        let has_other_ksk = self
            .keys
            .iter()
            .any(|other| other.role == Role::Ksk && other.tag != key.tag);
        // Resolvers may have cached the previous DNSKEY set or, before a zone's first KSK, unsigned answers.
        let cache_wait_s = if has_other_ksk {
            u64::from(KEY_TTL_S)
        } else {
            timing.initial_wait_s.max(u64::from(KEY_TTL_S))
        };
        // During an algorithm rollover, a new key is in `Phase::Published` before it is in the DNSKEY set.
        // It enters the set at the rollover's next step, so the wait starts only then.
        let is_in_dnskey_set = self.is_published(key);
        let published_s = match self.next_algorithm_step(timing) {
            Some((_, due_s)) if !is_in_dnskey_set => due_s,
            _ => key.since_s,
        };
        published_s
            .saturating_add(cache_wait_s)
            .saturating_add(timing.propagation_s)
    }

    /// Returns the step that is due now, if any. More steps may be due after it is applied.
    #[must_use]
    pub fn next(&self, now_s: u64, timing: &Timing) -> Option<Step> {
        // Unsigning and an algorithm rollover each suspend all other steps.
        match self.unsigning {
            Some(Unsigning::Requested) => return None,
            Some(Unsigning::DsRemoved { since_s }) => {
                let has_ds_expired = timing.has_elapsed(since_s, timing.ds_ttl_s, now_s);
                return has_ds_expired.then_some(Step::Unsign);
            }
            None => {}
        }
        if self.algorithm.is_some() {
            let (step, due_s) = self.next_algorithm_step(timing)?;
            return (due_s <= now_s).then_some(step);
        }

        for key in &self.keys {
            if let Some(step) = self.step_due_for(key, now_s, timing) {
                return Some(step);
            }
        }
        if self.needs_new_zsk(now_s, timing) {
            return Some(Step::Make(Role::Zsk));
        }
        None
    }

    /// Returns the step that ends the current phase of `key`, if that step is due.
    fn step_due_for(&self, key: &Key, now_s: u64, timing: &Timing) -> Option<Step> {
        let has_waited = |wait_s: u64| timing.has_elapsed(key.since_s, wait_s, now_s);
        match (key.role, key.phase) {
            (Role::Zsk, Phase::Published) if has_waited(KEY_TTL_S.into()) => Some(Step::Switch(key.tag)),
            // A validator may cache the key's last signatures until they expire.
            (Role::Zsk, Phase::Retired) if has_waited(VALIDITY_S) => Some(Step::Remove(key.tag)),
            (Role::Ksk, Phase::Published) if self.ready_s(key, timing) <= now_s => Some(Step::Ready(key.tag)),
            (Role::Ksk, Phase::Retired) if has_waited(self.ksk_retention_s(timing)) => {
                Some(Step::Remove(key.tag))
            }
            _ => None,
        }
    }

    /// Returns how long a retired KSK is kept: for as long as its DS may be cached. In a zone without a ZSK,
    /// the KSK also signed the data, so it must outlast those signatures too.
    fn ksk_retention_s(&self, timing: &Timing) -> u64 {
        match self.find_key(Role::Zsk, Phase::Active) {
            Some(_) => timing.ds_ttl_s,
            None => timing.ds_ttl_s.max(VALIDITY_S),
        }
    }

    /// Whether the active ZSK has reached the end of its lifetime and has no successor yet.
    fn needs_new_zsk(&self, now_s: u64, timing: &Timing) -> bool {
        let Some(active) = self.find_key(Role::Zsk, Phase::Active) else {
            return false;
        };
        let rolls_automatically = timing.zsk_lifetime_s > 0;
        let is_old = active.since_s.saturating_add(timing.zsk_lifetime_s) <= now_s;
        rolls_automatically && is_old && self.find_key(Role::Zsk, Phase::Published).is_none()
    }

    /// Applies a step from [`Keys::next`]. The caller handles [`Step::Unsign`] itself. For [`Step::Make`],
    /// `new_tag` is the tag of the new key.
    pub fn apply(&mut self, step: Step, new_tag: Option<u16>, now_s: u64) {
        match step {
            Step::Make(role) => {
                if let Some(tag) = new_tag {
                    self.keys.push(Key {
                        tag,
                        role,
                        phase: Phase::Published,
                        since_s: now_s,
                    });
                }
            }
            Step::Switch(tag) => {
                for key in self.keys_in_phase(Role::Zsk, Phase::Active) {
                    key.enter_phase(Phase::Retired, now_s);
                }
                self.advance_published_key(Role::Zsk, tag, Phase::Active, now_s);
            }
            Step::Ready(tag) => self.advance_published_key(Role::Ksk, tag, Phase::Ready, now_s),
            Step::Remove(tag) => self.keys.retain(|key| key.tag != tag),
            Step::NextStage => self.enter_next_stage(now_s),
            Step::Unsign => {}
        }
    }

    fn keys_in_phase(&mut self, role: Role, phase: Phase) -> impl Iterator<Item = &mut Key> {
        self.keys
            .iter_mut()
            .filter(move |key| key.role == role && key.phase == phase)
    }

    fn advance_published_key(&mut self, role: Role, tag: u16, to: Phase, now_s: u64) {
        for key in self.keys_in_phase(role, Phase::Published) {
            if key.tag == tag {
                key.enter_phase(to, now_s);
            }
        }
    }

    /// Checks whether a manual rollover of the key with this role may start now.
    ///
    /// # Errors
    /// Fails while a conflicting rollover is in progress or the zone is being unsigned.
    pub fn may_roll(&self, role: Role) -> Result<(), RollError> {
        if self.unsigning.is_some() {
            return Err(RollError::Unsigning);
        }
        if self.algorithm.is_some() {
            return Err(RollError::Algorithm);
        }
        let is_in_transition = |key: &Key| {
            key.role == role && matches!(key.phase, Phase::Published | Phase::Ready | Phase::Retired)
        };
        if self.keys.iter().any(is_in_transition) {
            return Err(RollError::Running);
        }
        Ok(())
    }

    /// Records that the parent zone has the DS of this KSK and no other. The key becomes Active, and the
    /// previously active KSKs become Retired.
    ///
    /// # Errors
    /// Fails if the key is not Ready or the zone is being unsigned.
    pub fn ds_seen(&mut self, tag: u16, now_s: u64, timing: &Timing) -> Result<(), RollError> {
        if self.unsigning.is_some() {
            return Err(RollError::Unsigning);
        }
        let ksk = self
            .keys
            .iter()
            .find(|key| key.role == Role::Ksk && key.tag == tag)
            .copied();
        match ksk {
            Some(key) if key.phase == Phase::Ready => {}
            Some(key) if key.phase == Phase::Published => {
                let ready_s = self.ready_s(&key, timing);
                return Err(RollError::Early { tag, ready_s });
            }
            _ => return Err(RollError::NoKey(tag)),
        }
        for key in self.keys.iter_mut().filter(|key| key.role == Role::Ksk) {
            if key.tag == tag {
                key.enter_phase(Phase::Active, now_s);
            } else if key.phase == Phase::Active {
                key.enter_phase(Phase::Retired, now_s);
            }
        }
        Ok(())
    }

    /// Removes a key at once, whatever resolvers have cached. The key's successor becomes active in its place,
    /// and without a ZSK the KSK signs the data. Returns `None` if no KSK is left to sign the zone.
    ///
    /// # Errors
    /// [`RollError::Algorithm`] during an algorithm rollover, whose keys depend on each other.
    pub fn without_key(mut self, tag: u16, now_s: u64) -> Result<Option<Self>, RollError> {
        if self.algorithm.is_some() {
            return Err(RollError::Algorithm);
        }
        let Some(index) = self.keys.iter().position(|key| key.tag == tag) else {
            return Ok(Some(self));
        };
        let removed = self.keys.remove(index);
        let is_usable_ksk = |key: &Key| key.role == Role::Ksk && key.phase != Phase::Retired;
        if !self.keys.iter().any(is_usable_ksk) {
            return Ok(None);
        }
        if removed.phase == Phase::Active {
            self.activate_successor(removed.role, now_s);
        }
        if self.data_signer().is_none() {
            self.activate_successor(Role::Ksk, now_s);
        }
        Ok(Some(self))
    }

    /// Activates the key that waits for `role`, unless another key is active in that role.
    fn activate_successor(&mut self, role: Role, now_s: u64) {
        if self.find_key(role, Phase::Active).is_some() {
            return;
        }
        let is_waiting = |key: &&mut Key| key.role == role && key.phase != Phase::Retired;
        if let Some(successor) = self.keys.iter_mut().find(is_waiting) {
            successor.enter_phase(Phase::Active, now_s);
        }
    }

    /// Starts unsigning the zone. The CDS record then requests removal of the DS, and the zone stays signed
    /// until that is confirmed.
    ///
    /// # Errors
    /// [`RollError::Unsigning`] if unsigning has already started.
    pub fn start_unsigning(&mut self) -> Result<(), RollError> {
        if self.unsigning.is_some() {
            return Err(RollError::Unsigning);
        }
        self.unsigning = Some(Unsigning::Requested);
        Ok(())
    }

    /// Records that the parent zone no longer has a DS.
    ///
    /// # Errors
    /// [`RollError::NotUnsigning`] if the zone is not being unsigned.
    pub fn ds_removed(&mut self, now_s: u64) -> Result<(), RollError> {
        match self.unsigning {
            Some(Unsigning::Requested) => {
                self.unsigning = Some(Unsigning::DsRemoved { since_s: now_s });
                Ok(())
            }
            Some(Unsigning::DsRemoved { .. }) => Ok(()),
            None => Err(RollError::NotUnsigning),
        }
    }
}
