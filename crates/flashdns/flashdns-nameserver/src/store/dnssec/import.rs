//! Adds another server's keys to a zone's key set, so that the DS in the parent zone stays valid.

use flashdns_core::{
    DnsName,
    dnssec::{
        keys::{self, dnskey_with_algorithm},
        roll::{Phase, Role},
    },
};
use hearth_seal::Sealer;

use super::{DnssecError, StoredKey, StoredPhase, StoredZone, VERSION, pair::DnssecKeyPair};

/// Maximum number of keys in a zone. Its DNSKEY set must fit in a response.
pub const MAX_KEYS: usize = 16;
/// The flags, protocol and algorithm that precede the public key in a DNSKEY record.
const DNSKEY_HEADER_BYTES: usize = 4;

/// A key from another server.
#[derive(Debug)]
pub struct ForeignKey {
    /// The RDATA of the key's DNSKEY record.
    pub dnskey: Box<[u8]>,
    /// The private key. Without it, the key is published but cannot sign.
    pub pair: Option<DnssecKeyPair>,
    /// Whether the key was not signing on the other server.
    pub is_inactive: bool,
}

/// Why keys cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error(
        "the key {0} has algorithm {1}, but the zone's other keys have {2}; all keys need the same algorithm"
    )]
    Algorithm(u16, u8, u8),
    #[error("the key {0} has flags other than 256 and 257")]
    Flags(u16),
    #[error("two different keys have the tag {0}")]
    Tag(u16),
    #[error("the private key of a KSK is required")]
    NoKsk,
    #[error("a zone can have at most {MAX_KEYS} keys")]
    TooMany,
    #[error("an algorithm rollover is in progress; wait until it ends")]
    Rolling,
    #[error(transparent)]
    Dnssec(#[from] DnssecError),
}

impl StoredZone {
    /// Returns an empty key set, to be filled by [`Self::import`].
    pub fn empty(now_s: u64) -> Self {
        Self {
            version: VERSION,
            signed_since_s: now_s,
            keys: Vec::new(),
            unsigning: None,
            denial: None,
            algorithm_rollover: None,
        }
    }

    /// Adds keys. Importing a key again changes nothing.
    pub fn import(
        &mut self,
        zone: &DnsName,
        foreign: &[ForeignKey],
        sealer: &Sealer,
        now_s: u64,
    ) -> Result<(), ImportError> {
        if self.algorithm_rollover.is_some() {
            return Err(ImportError::Rolling);
        }
        for key in foreign {
            let tag = keys::tag(&key.dnskey);
            let algorithm = keys::algorithm(&key.dnskey);
            let is_ksk = keys::is_secure_entry_point(&key.dnskey);

            // The flags are not stored, but derived from the key's role. A record that cannot be rebuilt in
            // that way has unsupported flags.
            let public = key.dnskey.get(DNSKEY_HEADER_BYTES..).unwrap_or(&[]);
            if dnskey_with_algorithm(is_ksk, algorithm, public) != key.dnskey {
                return Err(ImportError::Flags(tag));
            }
            if !self.keys.is_empty() && algorithm != self.algorithm() {
                return Err(ImportError::Algorithm(tag, algorithm, self.algorithm()));
            }
            if let Some(existing) = self.keys.iter().find(|existing| existing.tag == tag) {
                if existing.dnskey()? != key.dnskey {
                    return Err(ImportError::Tag(tag));
                }
                // The key is already known. It is replaced only if the import brings its missing private key.
                let adds_private_key = key.pair.is_some() && !existing.has_private_key();
                if !adds_private_key {
                    continue;
                }
            }

            let role = if is_ksk { Role::Ksk } else { Role::Zsk };
            let secret = match &key.pair {
                Some(pair) => Some(pair.to_pkcs8().ok_or(DnssecError::Key(tag))?),
                None => None,
            };
            let mut stored = StoredKey::new(zone, role, Some(algorithm), public, secret.as_deref(), sealer)?;
            stored.phase = self.phase_for(key, role);
            stored.since_s = now_s;
            self.keys.retain(|existing| existing.tag != tag);
            self.keys.push(stored);
        }

        self.version = VERSION;
        if self.keys.len() > MAX_KEYS {
            return Err(ImportError::TooMany);
        }
        let signs_keys = |key: &StoredKey| key.role() == Role::Ksk && key.has_private_key();
        if !self.keys.iter().any(signs_keys) || !self.keys().is_valid() {
            return Err(ImportError::NoKsk);
        }
        Ok(())
    }

    /// Returns the initial phase of an imported key. Resolvers already know the key, so it may sign at once.
    /// A retired key stays published for as long as its signatures may be cached.
    fn phase_for(&self, key: &ForeignKey, role: Role) -> StoredPhase {
        if key.pair.is_none() {
            return StoredPhase::Retired;
        }
        if role == Role::Ksk {
            return StoredPhase::Active;
        }
        // Only one ZSK may be active, so any further ones are retired.
        let has_active_zsk = self
            .keys
            .iter()
            .any(|existing| existing.role() == Role::Zsk && existing.phase() == Phase::Active);
        if key.is_inactive || has_active_zsk {
            StoredPhase::Retired
        } else {
            StoredPhase::Active
        }
    }
}
