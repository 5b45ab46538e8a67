//! Upgrades of this node: stores uploaded `hearthd` binaries and asks the supervisor to switch to them.

mod compatibility;
pub(crate) mod formats;
pub(crate) mod http;
pub(crate) mod os;
mod os_http;

use std::io;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt as _;
use hearth_disk::durable;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::socket;
use kindling_client::release::{Release, Releases, SOCKET, Trial};
use sha2::{Digest, Sha256};
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::app::invalid;
use crate::store::json;

/// Maximum size of an uploaded binary.
pub(crate) const MAX_PROGRAM: usize = 1 << 30;
/// Timeout for a response from the supervisor, which first queries each process. It also limits `hearthd
/// formats`.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// Stores an uploaded binary if its digest matches `release`. The upload goes to a temporary file that is
/// renamed only after verification, so a crash cannot leave a partial binary under the release's name.
pub(crate) async fn store_release(
    directory: &Path,
    release: &Release,
    body: axum::body::Body,
) -> Result<(), ApiError> {
    let part = directory.join(format!("{:016x}.part", rand::random::<u64>()));
    let stored = receive(body, &part, release).await;
    // After a successful upload the file has been renamed, so this fails harmlessly.
    let _ = fs::remove_file(part).await;
    stored
}

async fn receive(body: axum::body::Body, part: &Path, expected: &Release) -> Result<(), ApiError> {
    let failed = |error: io::Error| match error.kind() {
        // The supervisor creates the directory.
        io::ErrorKind::NotFound => no_supervisor(error),
        _ => ApiError::internal("storing the program", error),
    };
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o700)
        .open(part)
        .await
        .map_err(failed)?;
    let mut pieces = body.into_data_stream();
    let mut digest = Sha256::new();
    let mut size = 0;
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|error| invalid("the upload was interrupted").source(error))?;
        size += piece.len();
        if size > MAX_PROGRAM {
            return Err(invalid("the program is larger than 1 GiB"));
        }
        digest.update(&piece);
        file.write_all(&piece).await.map_err(failed)?;
    }
    let release = Release::of(digest.finalize().into());
    if release != *expected {
        return Err(invalid(format!(
            "checksum mismatch: the upload is release {release}, not {expected}"
        )));
    }
    file.flush().await.map_err(failed)?;
    let file = file.into_std().await;
    let part = part.to_owned();
    let path = part.with_file_name(release.to_string());
    let committed = tokio::task::spawn_blocking(move || durable::commit(&file, &part, &path)).await;
    committed.map_err(io::Error::other).flatten().map_err(failed)
}

fn no_supervisor(error: io::Error) -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        "no supervisor is running on this node",
    )
    .hint("with one systemd unit per process, upgrade the package or the system; otherwise run `hearth up`")
    .source(error)
}

/// Returns the supervisor's status. If `trial` is set, the supervisor also starts that upgrade.
pub(crate) async fn ask_supervisor(directory: &Path, trial: Option<Trial>) -> Result<Releases, ApiError> {
    let mut stream = socket::connect(&directory.join(SOCKET))
        .await
        .map_err(no_supervisor)?;
    let question = json(&trial)?;
    let talk = async {
        stream.write_all(&question).await?;
        stream.shutdown().await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        io::Result::Ok(serde_json::from_slice::<Result<Releases, String>>(&answer)?)
    };
    match tokio::time::timeout(ANSWER_LIMIT, talk).await {
        Ok(Ok(answer)) => answer.map_err(|why| ApiError::new(ErrorKind::FailedPrecondition, why)),
        Ok(Err(_)) | Err(_) => Err(ApiError::new(
            ErrorKind::Unavailable,
            "this node is starting its processes",
        )
        .hint("try again")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_uploaded_release_survives_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let release = Release::of(Sha256::digest("program").into());
        store_release(scenario.dir(), &release, "program".into())
            .await
            .unwrap();
        scenario.acknowledge("upload");
    }
}
