//! The signed list of what a machine is installed from.

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

/// Name of the manifest's file.
pub const MANIFEST: &str = "manifest.json";
/// Name of the file with its signature.
pub const SIGNATURE: &str = "manifest.sig";
/// Name of the file with the public key of that signature.
pub const PUBLIC_KEY: &str = "manifest.pub";
/// The kernel.
pub const KERNEL: &str = "kernel";
/// The initramfs: the installer's, and the installed system's.
pub const INITRD: &str = "initrd";
/// The installed system.
pub const SYSTEM: &str = "system.tar.gz";
/// What a machine is installed from.
pub const ARTIFACTS: [&str; 3] = [KERNEL, INITRD, SYSTEM];
/// The version that is written.
const VERSION: u32 = 1;

/// The list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    v: u32,
    /// One entry for each file.
    pub artifacts: Vec<Artifact>,
}

/// A file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Artifact {
    /// Its name.
    pub name: String,
    /// Its size.
    pub size_bytes: u64,
    /// SHA-256 in hex.
    pub sha256: String,
}

/// Why a manifest is not believed, or cannot be signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The key is not one.
    #[error("invalid manifest signing key")]
    Key,
    /// Somebody else has written it, or changed it since.
    #[error("invalid manifest signature: it was modified after it was signed, or belongs to another cluster")]
    Signature,
    /// Signed, but of a later version.
    #[error(
        "the manifest is not in format version {VERSION}, the only one that this build reads; \
         publish an installer from the build that wrote it (`hearth metal publish`)"
    )]
    Form,
}

/// The key that signs manifests (Ed25519, RFC 8032).
#[derive(Debug)]
pub struct ManifestKey(Ed25519KeyPair);

impl ManifestKey {
    /// The key that follows from these 32 random bytes.
    ///
    /// # Errors
    /// [`ManifestError::Key`] when they are not 32.
    pub fn from_seed(seed: &[u8]) -> Result<Self, ManifestError> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed);
        pair.map(Self).map_err(|_| ManifestError::Key)
    }

    /// The half that machines get.
    #[must_use]
    pub fn public(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.0.public_key())
    }

    /// The signature of a manifest's text.
    #[must_use]
    pub fn sign(&self, text: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(self.0.sign(text))
    }
}

impl Manifest {
    /// A list of these files.
    #[must_use]
    pub const fn new(artifacts: Vec<Artifact>) -> Self {
        Self {
            v: VERSION,
            artifacts,
        }
    }

    /// The manifest in `text`, if the holder of `key` has signed exactly that.
    ///
    /// # Errors
    /// [`ManifestError`].
    pub fn verified(text: &[u8], signature: &str, key: &str) -> Result<Self, ManifestError> {
        let key = URL_SAFE_NO_PAD.decode(key).map_err(|_| ManifestError::Key)?;
        let signature = URL_SAFE_NO_PAD
            .decode(signature.trim())
            .map_err(|_| ManifestError::Signature)?;
        UnparsedPublicKey::new(&ED25519, key)
            .verify(text, &signature)
            .map_err(|_| ManifestError::Signature)?;
        let manifest: Self = serde_json::from_slice(text).map_err(|_| ManifestError::Form)?;
        if manifest.v == VERSION {
            Ok(manifest)
        } else {
            Err(ManifestError::Form)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_signed_is_believed() {
        let key = ManifestKey::from_seed(&[7; 32]).unwrap();
        let manifest = Manifest::new(vec![Artifact {
            name: KERNEL.into(),
            size_bytes: 5,
            sha256: "ab".into(),
        }]);
        let text = serde_json::to_vec(&manifest).unwrap();
        let signature = key.sign(&text);
        assert_eq!(Manifest::verified(&text, &signature, &key.public()), Ok(manifest));
        let mut changed = text.clone();
        for at in 0..changed.len() {
            changed[at] ^= 1;
            assert_eq!(
                Manifest::verified(&changed, &signature, &key.public()),
                Err(ManifestError::Signature)
            );
            changed[at] ^= 1;
        }
        let other = ManifestKey::from_seed(&[8; 32]).unwrap();
        for (signature, key) in [
            (other.sign(&text), key.public()),
            (signature.clone(), other.public()),
            (String::new(), key.public()),
        ] {
            assert_eq!(
                Manifest::verified(&text, &signature, &key),
                Err(ManifestError::Signature)
            );
        }
        assert_eq!(
            Manifest::verified(&text, &signature, "?"),
            Err(ManifestError::Key)
        );
        assert!(ManifestKey::from_seed(&[7; 31]).is_err());
    }

    #[test]
    fn a_newer_format_is_refused() {
        let key = ManifestKey::from_seed(&[7; 32]).unwrap();
        let text = br#"{"v":2,"artifacts":[]}"#;
        assert_eq!(
            Manifest::verified(text, &key.sign(text), &key.public()),
            Err(ManifestError::Form)
        );
    }
}
