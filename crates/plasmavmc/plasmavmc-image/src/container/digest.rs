//! Verifies the files of a container image.

use std::fs::File;
use std::path::Path;

use sha2::{Digest, Sha256};

use crate::ImportError;

pub(super) fn damaged(detail: impl ToString) -> ImportError {
    ImportError::damaged("container image", detail)
}

pub(super) fn digest_of(path: &Path) -> std::io::Result<String> {
    let mut hash = Sha256::new();
    std::io::copy(&mut File::open(path)?, &mut hash)?;
    Ok(format!("sha256:{}", hex::encode(hash.finalize())))
}

pub(super) fn check_digest(path: &Path, expected: &str, subject: &str) -> Result<(), ImportError> {
    if !expected.starts_with("sha256:") {
        let message = format!("{subject} has no SHA-256 digest");
        return Err(ImportError::unusable(
            message,
            "build the image with SHA-256 digests",
        ));
    }
    let actual = digest_of(path)?;
    if actual != expected {
        return Err(damaged(format!(
            "{subject} has the digest {actual}, not {expected}"
        )));
    }
    Ok(())
}
