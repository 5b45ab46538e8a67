//! Verifies and signs a directory that contains a bare-metal image and its manifest.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use hearth_service::pki::write_private;
use hearth_types::ErrorKind;
use kindling_client::manifest::{
    ARTIFACTS, Artifact, MANIFEST, Manifest, ManifestKey, PUBLIC_KEY, SIGNATURE,
};
use kindling_client::os::{ImageFile, SignedImage};
use sha2::{Digest, Sha256};

use crate::failure::fail;
use crate::output::note;

pub(super) struct Image {
    pub(super) directory: PathBuf,
    pub(super) signed: SignedImage,
    /// The kernel, the initrd and the system image, in that order.
    pub(super) files: [ImageFile; 3],
}

impl Image {
    /// Returns the image's id, which is that of its system file.
    pub(super) fn id(&self) -> &kindling_client::release::Release {
        let [_kernel, _initrd, system] = &self.files;
        &system.release
    }

    /// Opens an image directory, and verifies the manifest's signature and the digest of every file.
    pub(super) fn open(directory: PathBuf) -> Result<Self> {
        let invalid_image = |reason: String| {
            let message = format!(
                "`{}` is not a signed bare-metal image: {reason}",
                directory.display()
            );
            fail(
                ErrorKind::InvalidArgument,
                message,
                "`hearth metal publish` or `hearth metal os sign` signs one",
            )
        };
        let read = |name| {
            fs::read_to_string(directory.join(name))
                .map_err(|error| invalid_image(format!("{name}: {error}")))
        };
        let mut signed = SignedImage::default();
        signed.manifest = read(MANIFEST)?;
        signed.signature = read(SIGNATURE)?;
        signed.key = read(PUBLIC_KEY)?;
        // `files` verifies the signature before it returns the files that the manifest lists.
        let files = signed.files().map_err(|error| invalid_image(error.to_string()))?;
        let files = files.ok_or_else(|| invalid_image("its manifest lists no system".to_owned()))?;
        for file in &files {
            if hash_artifact(&directory, file.name)?.sha256 != file.sha256 {
                return Err(invalid_image(format!(
                    "{} has changed since it was signed",
                    file.name
                )));
            }
        }
        Ok(Self {
            directory,
            signed,
            files,
        })
    }
}

fn hash_artifact(directory: &Path, name: &str) -> Result<Artifact> {
    let path = directory.join(name);
    let mut digest = Sha256::new();
    let copy_result = File::open(&path).and_then(|mut file| std::io::copy(&mut file, &mut digest));
    let size_bytes = copy_result.with_context(|| format!("cannot read `{}`", path.display()))?;
    Ok(Artifact {
        name: name.to_owned(),
        size_bytes,
        sha256: hex::encode(digest.finalize()),
    })
}

/// Writes a signed manifest for the image in `directory`. Creates `key_file` if it does not exist.
pub(super) fn sign(directory: &Path, key_file: &Path) -> Result<()> {
    let files: Result<_> = ARTIFACTS
        .into_iter()
        .map(|name| hash_artifact(directory, name))
        .collect();
    let manifest = serde_json::to_string_pretty(&Manifest::new(files?))?;

    // The key file holds the 32-byte seed from which the signing key is derived.
    if !key_file.try_exists()? {
        write_private(&std::path::absolute(key_file)?, &rand::random::<[u8; 32]>())?;
        note(format!(
            "created the key `{}`; keep it for the next image",
            key_file.display()
        ));
    }

    let seed = fs::read(key_file).with_context(|| format!("cannot read `{}`", key_file.display()))?;
    let seed: [u8; 32] = seed.try_into().map_err(|_| {
        let message = format!("`{}` is not an image signing key", key_file.display());
        fail(
            ErrorKind::InvalidArgument,
            message,
            "use a node's pki/metal.key, or name a new file",
        )
    })?;
    let key = ManifestKey::from_seed(&seed)?;
    for (name, text) in [
        (SIGNATURE, key.sign(manifest.as_bytes())),
        (PUBLIC_KEY, key.public()),
        (MANIFEST, manifest),
    ] {
        fs::write(directory.join(name), text)
            .with_context(|| format!("cannot write {name} in `{}`", directory.display()))?;
    }
    note(format!("signed with the key {}", key.public()));
    Ok(())
}
