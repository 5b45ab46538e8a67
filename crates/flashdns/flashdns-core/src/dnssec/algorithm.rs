//! Algorithm rollover, in the conservative order of RFC 6781, 4.1.4.
//!
//! A resolver may expect a signature of every algorithm that is in its cached DNSKEY set. So the new
//! algorithm signs the data before its keys are published, and the old algorithm keeps signing until its keys
//! have expired from all caches.
//!
//! ```text
//!  NewSignatures
//!     │  all cached data has signatures of both algorithms
//!  NewKeys
//!     │  the new DS is confirmed, and the old DS has expired from caches
//!  OldSignatures
//!     │  DNSKEY sets with the old keys have expired from caches
//!  done
//! ```
//! Within `NewKeys` the KSKs go through the phases of an ordinary KSK rollover.

use super::{
    KEY_TTL_S, VALIDITY_S,
    roll::{Key, Keys, Phase, Role, RollError, Step, Timing},
};

/// The stage of an algorithm rollover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Both algorithms sign the data; only the old keys are published.
    NewSignatures,
    /// The old and the new keys are published.
    NewKeys,
    /// Both algorithms sign the data; only the new keys are published.
    OldSignatures,
}

/// An algorithm rollover in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rollover {
    /// Tag of the new KSK.
    pub ksk: u16,
    /// Tag of the new ZSK. It equals `ksk` for a combined signing key.
    pub zsk: u16,
    /// Tag of the old key that signs the data.
    pub old_signer: u16,
    pub stage: Stage,
    /// When the stage began, in Unix seconds.
    pub since_s: u64,
}

impl Rollover {
    fn is_new(&self, key: &Key) -> bool {
        key.tag == self.ksk || key.tag == self.zsk
    }
}

impl Keys {
    /// Checks whether an algorithm rollover may start.
    ///
    /// # Errors
    /// Fails while another rollover is in progress or the zone is being unsigned.
    pub fn may_roll_algorithm(&self) -> Result<(), RollError> {
        match self.may_roll(Role::Ksk).and_then(|()| self.may_roll(Role::Zsk)) {
            // Replace the error about one key's rollover with the one that explains algorithm rollovers.
            Err(RollError::Running) => Err(RollError::Unsettled),
            other => other,
        }
    }

    /// Starts an algorithm rollover to the new keys with the tags `ksk` and `zsk`. Equal tags stand for one
    /// combined signing key.
    ///
    /// # Errors
    /// As for [`Self::may_roll_algorithm`].
    pub fn roll_algorithm(&mut self, ksk: u16, zsk: u16, now_s: u64) -> Result<(), RollError> {
        self.may_roll_algorithm()?;
        let old_signer = self.data_signer().ok_or(RollError::Unsettled)?;
        // The new keys start in `Phase::Published`, but `is_published` keeps them out of the DNSKEY set until
        // the stage `NewKeys`.
        self.apply(Step::Make(Role::Ksk), Some(ksk), now_s);
        if zsk != ksk {
            self.apply(Step::Make(Role::Zsk), Some(zsk), now_s);
        }
        self.algorithm = Some(Rollover {
            ksk,
            zsk,
            old_signer,
            stage: Stage::NewSignatures,
            since_s: now_s,
        });
        Ok(())
    }

    /// Cancels an algorithm rollover whose new keys have not been published, and removes those keys.
    ///
    /// # Errors
    /// [`RollError::Algorithm`] if no rollover is in its first stage.
    pub fn cancel_algorithm(&mut self) -> Result<(), RollError> {
        let Some(rollover) = self.algorithm else {
            return Err(RollError::Algorithm);
        };
        if rollover.stage != Stage::NewSignatures {
            return Err(RollError::Algorithm);
        }
        self.algorithm = None;
        self.keys.retain(|key| !rollover.is_new(key));
        Ok(())
    }

    /// Whether a key is in the DNSKEY set. Every published KSK signs that set.
    #[must_use]
    pub fn is_published(&self, key: &Key) -> bool {
        let Some(rollover) = self.algorithm else {
            return true;
        };
        match rollover.stage {
            Stage::NewSignatures => !rollover.is_new(key),
            Stage::NewKeys => true,
            Stage::OldSignatures => rollover.is_new(key),
        }
    }

    /// Whether a key signs the zone's data.
    #[must_use]
    pub fn is_data_signer(&self, key: &Key) -> bool {
        match self.algorithm {
            Some(rollover) => key.tag == rollover.zsk || key.tag == rollover.old_signer,
            None => self.data_signer() == Some(key.tag),
        }
    }

    /// Returns the next step of the algorithm rollover and the time at which it is due. Returns `None` if
    /// there is no rollover, or if it is waiting for the DS to be confirmed.
    #[must_use]
    pub fn next_algorithm_step(&self, timing: &Timing) -> Option<(Step, u64)> {
        let rollover = self.algorithm?;
        let ksk = self.keys.iter().find(|key| key.tag == rollover.ksk)?;
        // Every wait is extended by the time that a change takes to reach all servers.
        let due_s = |since_s: u64, wait_s: u64| {
            since_s
                .saturating_add(wait_s)
                .saturating_add(timing.propagation_s)
        };
        let cached_keys_expire_s = due_s(rollover.since_s, KEY_TTL_S.into());
        match rollover.stage {
            // Data with only old signatures can stay cached for as long as a signature is valid.
            Stage::NewSignatures => Some((Step::NextStage, due_s(rollover.since_s, VALIDITY_S))),
            Stage::NewKeys => match ksk.phase {
                // The DS may be replaced once all resolvers can have the new KSK.
                Phase::Published => Some((Step::Ready(ksk.tag), cached_keys_expire_s)),
                // The new DS is confirmed. The old one must expire from caches.
                Phase::Active => Some((Step::NextStage, due_s(ksk.since_s, timing.ds_ttl_s))),
                Phase::Ready | Phase::Retired => None,
            },
            Stage::OldSignatures => Some((Step::NextStage, cached_keys_expire_s)),
        }
    }

    pub(super) fn enter_next_stage(&mut self, now_s: u64) {
        let Some(rollover) = self.algorithm.take() else {
            return;
        };
        let stage = match rollover.stage {
            Stage::NewSignatures => {
                // The new keys enter the DNSKEY set only now, so their time in `Phase::Published` restarts.
                for key in self.keys.iter_mut().filter(|key| rollover.is_new(key)) {
                    key.since_s = now_s;
                }
                Stage::NewKeys
            }
            Stage::NewKeys => Stage::OldSignatures,
            Stage::OldSignatures => {
                // The rollover ends: remove the old keys, and make the new ZSK the active one.
                self.keys.retain(|key| rollover.is_new(key));
                self.apply(Step::Switch(rollover.zsk), None, now_s);
                return;
            }
        };
        self.algorithm = Some(Rollover {
            stage,
            since_s: now_s,
            ..rollover
        });
    }
}
