//! Parses the checksum options of a command and verifies files against them.

use std::io::Read;
use std::path::Path;

use anyhow::{Context as _, Result};
use hearth_types::ErrorKind;
use plasmavmc_client::checksum::{Algorithm, Checksum, MAX_FILE_BYTES, decode, has_digest, select};
use plasmavmc_client::digest_of;
use sha2::{Sha256, Sha512};

use crate::commands::input::fetch::fetch_small;
use crate::failure::fail;
use crate::output::note;

const CHECKSUM_FORMAT_HINT: &str =
    "give a SHA-256 or SHA-512: the digest, a line of a checksum file, or that file's path or URL";

/// Resolves a checksum option to the checksum of `file_name`. The value is a digest, a line of a checksum
/// file, or the path or URL of such a file. If `algorithm` is set, the checksum must use it.
pub(crate) async fn resolve(value: &str, algorithm: Option<Algorithm>, file_name: &str) -> Result<Checksum> {
    let value = value.trim();
    let is_url = value.starts_with("https://") || value.starts_with("http://");
    let bytes = if is_url {
        if value.starts_with("http://") {
            note("warning: the checksum comes over plain HTTP, so it detects damage but not tampering");
        }
        fetch_small(value, MAX_FILE_BYTES).await?
    } else if !has_digest(value) && Path::new(value).exists() {
        read_checksum_file(Path::new(value))?
    } else {
        // The value is itself a digest or a line of a checksum file.
        return select(value, algorithm, file_name)
            .map_err(|error| invalid_checksum(format!("the checksum `{}` {error}", value.escape_debug())));
    };
    select(&decode(&bytes), algorithm, file_name)
        .map_err(|error| invalid_checksum(format!("the checksum file `{value}` {error}")))
}

pub(crate) async fn verify(checksum: &Checksum, file: &Path) -> Result<()> {
    let digest = match checksum.algorithm {
        Algorithm::Sha256 => digest_of::<Sha256>(file).await,
        Algorithm::Sha512 => digest_of::<Sha512>(file).await,
    };
    let digest = digest.with_context(|| format!("cannot read `{}`", file.display()))?;
    if digest == checksum.digest {
        return Ok(());
    }
    Err(fail(
        ErrorKind::InvalidArgument,
        format!(
            "the file's {} is {digest}, not {}",
            checksum.algorithm, checksum.digest
        ),
        "it is a different file, or it was corrupted in transit; a checksum applies to the file as downloaded, before unpacking",
    ))
}

fn invalid_checksum(message: String) -> anyhow::Error {
    fail(ErrorKind::InvalidArgument, message, CHECKSUM_FORMAT_HINT)
}

fn read_checksum_file(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read `{}`", path.display()))?;
    if bytes.len() > MAX_FILE_BYTES {
        return Err(invalid_checksum(format!(
            "`{}` is larger than 1 MiB, too large for a checksum file",
            path.display()
        )));
    }
    Ok(bytes)
}
