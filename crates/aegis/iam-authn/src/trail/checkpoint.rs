//! Checkpoints: signed statements of a log's size and Merkle root.
//!
//! The format is C2SP's `tlog-checkpoint` inside a `signed-note` with an Ed25519 signature, and public keys
//! use its `vkey` encoding. Other transparency log tools can therefore read and witness them:
//!
//! ```text
//! hearth.internal/audit                        origin, which is also the key's name
//! 42                                           records
//! CsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=   root of the tree
//!
//! - hearth.internal/audit Az3grl...            (an em dash, the key's name, its id and the signature)
//! ```

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest, Sha256};

use super::{Hash, Tree};

/// The `signed-note` identifier of the Ed25519 signature algorithm.
const SIGNATURE_TYPE: u8 = 1;
/// An em dash and a space.
const SIGNATURE_LINE_PREFIX: &str = "\u{2014} ";

/// The content of a verified checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The name of the log.
    pub origin: String,
    /// The number of records in the log.
    pub size: u64,
    /// The Merkle root over those records.
    pub root: Hash,
}

/// The private key that signs a log's checkpoints.
pub struct SigningKey {
    pair: Ed25519KeyPair,
    public: LogKey,
}

/// The public key that verifies a log's checkpoints. Its text form is `NAME+ID+KEY`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogKey {
    name: String,
    key: [u8; 32],
}

/// The reason why a checkpoint or a key is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    #[error("invalid audit log checkpoint")]
    Malformed,
    /// The checkpoint has no valid signature by this key.
    #[error("the checkpoint is not signed with this audit log's key, or was modified")]
    Signature,
    #[error("invalid audit log public key; expected NAME+ID+KEY")]
    Key,
}

impl SigningKey {
    /// Derives a key from 32 random bytes. `name` must be non-empty and contain no whitespace or plus signs.
    ///
    /// # Errors
    /// Returns [`CheckpointError::Key`] if the name or the seed is invalid.
    pub fn from_seed(name: &str, seed: &[u8; 32]) -> Result<Self, CheckpointError> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| CheckpointError::Key)?;
        let key: &[u8] = pair.public_key().as_ref();
        let public = LogKey {
            name: name.to_owned(),
            key: key.try_into().map_err(|_| CheckpointError::Key)?,
        };
        if !public.has_valid_name() {
            return Err(CheckpointError::Key);
        }
        Ok(Self { pair, public })
    }

    #[must_use]
    pub const fn public(&self) -> &LogKey {
        &self.public
    }

    /// Returns a signed checkpoint for the current state of `tree`.
    #[must_use]
    pub fn sign(&self, tree: &Tree) -> String {
        let name = &self.public.name;
        let text = format!("{name}\n{}\n{}\n", tree.size(), tree.root());
        let signature = self.pair.sign(text.as_bytes());
        let id_and_signature = [self.public.id().as_slice(), signature.as_ref()].concat();
        let encoded = STANDARD.encode(id_and_signature);
        format!("{text}\n{SIGNATURE_LINE_PREFIX}{name} {encoded}\n")
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SigningKey").field(&self.public).finish()
    }
}

impl LogKey {
    fn has_valid_name(&self) -> bool {
        !self.name.is_empty() && !self.name.contains(|c: char| c.is_whitespace() || c == '+')
    }

    /// Returns the `signed-note` key ID, which precedes each signature: the first four bytes of a hash over
    /// the key's name and the key.
    fn id(&self) -> [u8; 4] {
        let hash = Sha256::new()
            .chain_update(&self.name)
            .chain_update("\n")
            .chain_update([SIGNATURE_TYPE])
            .chain_update(self.key)
            .finalize();
        let [a, b, c, d, ..] = <[u8; 32]>::from(hash);
        [a, b, c, d]
    }

    /// Returns the signature in one signature line of a note. Returns `None` if the line is malformed or
    /// belongs to another key.
    fn own_signature(&self, line: &str) -> Option<Vec<u8>> {
        let (name, encoded) = line.strip_prefix(SIGNATURE_LINE_PREFIX)?.split_once(' ')?;
        if name != self.name {
            return None;
        }
        let id_and_signature = STANDARD.decode(encoded).ok()?;
        let signature = id_and_signature.strip_prefix(&self.id())?;
        Some(signature.to_vec())
    }

    /// Verifies that this key signed `note` and parses the checkpoint. Signatures by other keys are ignored.
    pub fn verify_checkpoint(&self, note: &str) -> Result<Checkpoint, CheckpointError> {
        let (text, signatures) = note.rsplit_once("\n\n").ok_or(CheckpointError::Malformed)?;
        // The signature also covers the text's last newline, which the split has removed.
        let signed_text = format!("{text}\n");
        let key = UnparsedPublicKey::new(&ED25519, self.key);
        let is_signed = signatures
            .lines()
            .filter_map(|line| self.own_signature(line))
            .any(|signature| key.verify(signed_text.as_bytes(), &signature).is_ok());
        if !is_signed {
            return Err(CheckpointError::Signature);
        }

        let mut lines = text.lines();
        let (Some(origin), Some(size), Some(root)) = (lines.next(), lines.next(), lines.next()) else {
            return Err(CheckpointError::Malformed);
        };
        if origin != self.name {
            return Err(CheckpointError::Malformed);
        }
        Ok(Checkpoint {
            origin: origin.to_owned(),
            size: size.parse().map_err(|_| CheckpointError::Malformed)?,
            root: root
                .to_owned()
                .try_into()
                .map_err(|_| CheckpointError::Malformed)?,
        })
    }
}

impl fmt::Display for LogKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = u32::from_be_bytes(self.id());
        let key = [[SIGNATURE_TYPE].as_slice(), &self.key].concat();
        write!(f, "{}+{id:08x}+{}", self.name, STANDARD.encode(key))
    }
}

impl FromStr for LogKey {
    type Err = CheckpointError;

    fn from_str(text: &str) -> Result<Self, CheckpointError> {
        // Split from the left: the base64 key may contain plus signs, but the name cannot.
        let (name, rest) = text.trim().split_once('+').ok_or(CheckpointError::Key)?;
        let (_id, encoded) = rest.split_once('+').ok_or(CheckpointError::Key)?;
        let type_and_key = STANDARD.decode(encoded).map_err(|_| CheckpointError::Key)?;
        let key = type_and_key
            .strip_prefix(&[SIGNATURE_TYPE])
            .ok_or(CheckpointError::Key)?;
        let parsed = Self {
            name: name.to_owned(),
            key: key.try_into().map_err(|_| CheckpointError::Key)?,
        };
        // Re-encoding recomputes the key ID, which acts as a checksum against incomplete copies.
        if parsed.has_valid_name() && parsed.to_string() == text.trim() {
            Ok(parsed)
        } else {
            Err(CheckpointError::Key)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_verifies_only_unmodified_and_with_its_key() {
        let key = SigningKey::from_seed("hearth.test/audit", &[7; 32]).unwrap();
        let mut tree = Tree::default();
        tree.push(Hash::of_record(b"one"));
        let note = key.sign(&tree);
        let public: LogKey = key.public().to_string().parse().unwrap();
        let checkpoint = public.verify_checkpoint(&note).unwrap();
        assert_eq!(checkpoint.size, 1);
        assert_eq!(checkpoint.root, tree.root());

        // Another size, no blank line before the signatures, a hyphen for the em dash, and no text at all.
        for (changed, expected_error) in [
            (note.replace("\n1\n", "\n2\n"), CheckpointError::Signature),
            (note.replace("\n\n", "\n"), CheckpointError::Malformed),
            (note.replace('\u{2014}', "-"), CheckpointError::Signature),
            (String::new(), CheckpointError::Malformed),
        ] {
            assert_eq!(
                public.verify_checkpoint(&changed),
                Err(expected_error),
                "{changed}"
            );
        }
        let other = SigningKey::from_seed("hearth.test/audit", &[8; 32]).unwrap();
        assert_eq!(
            other.public().verify_checkpoint(&note),
            Err(CheckpointError::Signature)
        );
        // An additional signature, such as a witness's, is ignored.
        let witness = note.clone() + "\u{2014} witness.test AAAA\n";
        assert!(public.verify_checkpoint(&witness).is_ok());
    }

    #[test]
    fn truncated_or_altered_keys_are_rejected() {
        let text = SigningKey::from_seed("a", &[7; 32]).unwrap().public().to_string();
        assert!(text.parse::<LogKey>().is_ok());
        let end = text.len() - 4;
        for bad in [
            "",
            "a",
            "a+b+c",
            &text[1..],
            &text[..end],
            &text.replacen('a', "b", 1),
        ] {
            assert!(bad.parse::<LogKey>().is_err(), "`{bad}`");
        }
        assert!(SigningKey::from_seed("a b", &[7; 32]).is_err());
    }
}
