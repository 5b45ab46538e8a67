//! The manifest: a signed list of the files from which a machine is installed.

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

/// File name of the manifest.
pub const MANIFEST: &str = "manifest.json";
/// File name of the manifest's signature.
pub const SIGNATURE: &str = "manifest.sig";
/// File name of the public key that verifies the signature.
pub const PUBLIC_KEY: &str = "manifest.pub";
/// File name of the kernel.
pub const KERNEL: &str = "kernel";
/// File name of the initramfs, which both the installer and the installed system boot with.
pub const INITRD: &str = "initrd";
/// File name of the archive of the installed system.
pub const SYSTEM: &str = "system.tar.gz";
/// The files that an installation needs.
pub const ARTIFACTS: [&str; 3] = [KERNEL, INITRD, SYSTEM];
/// The directory, beside the artifacts, of the Nix binary cache that a NixOS installer copies its system from.
pub const NIX_CACHE: &str = "cache";
/// The file that marks a directory as a Nix binary cache.
pub const NIX_CACHE_INFO: &str = "nix-cache-info";
/// The manifest format that this build writes and reads.
const FORMAT_VERSION: u32 = 1;

/// Returns whether `path` is the relative path of a file that clients read from a Nix binary cache. No such path
/// leads out of the cache.
#[must_use]
pub fn is_nix_cache_file(path: &str) -> bool {
    let is_alphanumeric =
        |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric());
    match path.strip_prefix("nar/") {
        // `HASH.nar`, or `HASH.nar.zst` and the like.
        Some(archive) => archive.split('.').all(is_alphanumeric),
        None => path == NIX_CACHE_INFO || path.strip_suffix(".narinfo").is_some_and(is_alphanumeric),
    }
}

/// The names, sizes and hashes of an image's files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Format version.
    v: u32,
    pub artifacts: Vec<Artifact>,
}

/// A file that a manifest lists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Artifact {
    pub name: String,
    pub size_bytes: u64,
    /// SHA-256 in hex.
    pub sha256: String,
}

/// An error in signing or verifying a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The key is malformed.
    #[error("invalid manifest signing key")]
    Key,
    /// The manifest was signed with another key, or modified after signing.
    #[error("invalid manifest signature: it was modified after it was signed, or belongs to another cluster")]
    Signature,
    /// The signature is valid, but the manifest is malformed or has another format version.
    #[error(
        "the manifest is not in format version {FORMAT_VERSION}, the only one that this build reads; \
         publish an installer from the build that wrote it (`hearth metal publish`)"
    )]
    Form,
}

/// The key that signs manifests (Ed25519, RFC 8032).
#[derive(Debug)]
pub struct ManifestKey(Ed25519KeyPair);

impl ManifestKey {
    /// Derives the key pair from a random seed.
    ///
    /// # Errors
    /// [`ManifestError::Key`] if the seed is not 32 bytes long.
    pub fn from_seed(seed: &[u8]) -> Result<Self, ManifestError> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed);
        pair.map(Self).map_err(|_| ManifestError::Key)
    }

    /// Returns the public key in URL-safe base64. Machines use it to verify manifests.
    #[must_use]
    pub fn public(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.0.public_key())
    }

    /// Signs the text of a manifest, and returns the signature in URL-safe base64.
    #[must_use]
    pub fn sign(&self, text: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(self.0.sign(text))
    }
}

impl Manifest {
    #[must_use]
    pub const fn new(artifacts: Vec<Artifact>) -> Self {
        Self {
            v: FORMAT_VERSION,
            artifacts,
        }
    }

    /// Verifies the signature of `text` with the public key `key`, and only then parses `text`.
    pub fn verify_and_parse(text: &[u8], signature: &str, key: &str) -> Result<Self, ManifestError> {
        let key = URL_SAFE_NO_PAD.decode(key).map_err(|_| ManifestError::Key)?;
        let signature = URL_SAFE_NO_PAD
            .decode(signature.trim())
            .map_err(|_| ManifestError::Signature)?;
        UnparsedPublicKey::new(&ED25519, key)
            .verify(text, &signature)
            .map_err(|_| ManifestError::Signature)?;
        let manifest: Self = serde_json::from_slice(text).map_err(|_| ManifestError::Form)?;
        if manifest.v == FORMAT_VERSION {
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
    fn a_modified_manifest_or_another_key_fails_verification() {
        let key = ManifestKey::from_seed(&[7; 32]).unwrap();
        let manifest = Manifest::new(vec![Artifact {
            name: KERNEL.into(),
            size_bytes: 5,
            sha256: "ab".into(),
        }]);
        let text = serde_json::to_vec(&manifest).unwrap();
        let signature = key.sign(&text);
        assert_eq!(
            Manifest::verify_and_parse(&text, &signature, &key.public()),
            Ok(manifest)
        );

        // Flipping a bit in any byte of the text invalidates the signature.
        let mut changed = text.clone();
        for index in 0..changed.len() {
            changed[index] ^= 1;
            assert_eq!(
                Manifest::verify_and_parse(&changed, &signature, &key.public()),
                Err(ManifestError::Signature)
            );
            changed[index] ^= 1;
        }

        // So do a signature by another key, verification with another key, and an empty signature.
        let other = ManifestKey::from_seed(&[8; 32]).unwrap();
        for (signature, key) in [
            (other.sign(&text), key.public()),
            (signature.clone(), other.public()),
            (String::new(), key.public()),
        ] {
            assert_eq!(
                Manifest::verify_and_parse(&text, &signature, &key),
                Err(ManifestError::Signature)
            );
        }

        // A malformed public key and a seed of the wrong length are rejected.
        assert_eq!(
            Manifest::verify_and_parse(&text, &signature, "?"),
            Err(ManifestError::Key)
        );
        assert!(ManifestKey::from_seed(&[7; 31]).is_err());
    }

    #[test]
    fn a_newer_format_is_refused() {
        let key = ManifestKey::from_seed(&[7; 32]).unwrap();
        let text = br#"{"v":2,"artifacts":[]}"#;
        assert_eq!(
            Manifest::verify_and_parse(text, &key.sign(text), &key.public()),
            Err(ManifestError::Form)
        );
    }
}
