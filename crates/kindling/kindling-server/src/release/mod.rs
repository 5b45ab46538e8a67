//! Upgrades of this node: stores uploaded `hearthd` binaries and asks the supervisor to switch to them.
//!
//! The supervisor is the process that starts the node's other processes. An [`UpgradeRequest`] makes it try a
//! new release, which it rolls back unless all of those processes become ready. A release is named after the
//! SHA-256 of its binary.

pub(crate) mod compatibility;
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
use kindling_client::release::{Release, SOCKET, UpgradeRequest, UpgradeStatus};
use sha2::{Digest, Sha256};
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::app::invalid;
use crate::store::encode_json;

/// Maximum size of an uploaded binary.
pub(crate) const MAX_BINARY_BYTES: usize = 1 << 30;
/// Timeout for a response from the supervisor, which first queries each process. The same timeout applies
/// to the command `hearthd formats`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Stores an uploaded binary if its digest matches `release`. The upload goes to a temporary file that is
/// renamed only after verification, so a crash cannot leave a partial binary under the release's name.
pub(crate) async fn store_release(
    directory: &Path,
    release: &Release,
    body: axum::body::Body,
) -> Result<(), ApiError> {
    let temp_path = directory.join(format!("{:016x}.part", rand::random::<u64>()));
    let result = receive(body, &temp_path, release).await;
    // After a successful upload the file has been renamed, so this fails harmlessly.
    let _ = fs::remove_file(temp_path).await;
    result
}

async fn receive(body: axum::body::Body, temp_path: &Path, expected: &Release) -> Result<(), ApiError> {
    let storage_error = |error: io::Error| match error.kind() {
        // The supervisor creates the release directory, so a missing directory means that there is no
        // supervisor.
        io::ErrorKind::NotFound => no_supervisor(error),
        _ => ApiError::internal("storing the program", error),
    };
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o700)
        .open(temp_path)
        .await
        .map_err(storage_error)?;

    let mut chunks = body.into_data_stream();
    let mut digest = Sha256::new();
    let mut size = 0;
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| invalid("the upload was interrupted").source(error))?;
        size += chunk.len();
        if size > MAX_BINARY_BYTES {
            return Err(invalid("the program is larger than 1 GiB"));
        }
        digest.update(&chunk);
        file.write_all(&chunk).await.map_err(storage_error)?;
    }
    let release = Release::from_sha256(digest.finalize().into());
    if release != *expected {
        return Err(invalid(format!(
            "checksum mismatch: the upload is release {release}, not {expected}"
        )));
    }

    file.flush().await.map_err(storage_error)?;
    let file = file.into_std().await;
    let temp_path = temp_path.to_owned();
    let path = temp_path.with_file_name(release.to_string());
    let commit = tokio::task::spawn_blocking(move || durable::commit(&file, &temp_path, &path));
    match commit.await {
        Ok(result) => result.map_err(storage_error),
        Err(join_error) => Err(storage_error(io::Error::other(join_error))),
    }
}

fn no_supervisor(error: io::Error) -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        "no supervisor is running on this node",
    )
    .hint("with one systemd unit per process, upgrade the package or the system; otherwise run `hearth up`")
    .source(error)
}

/// Returns the supervisor's status. If `upgrade` is set, the supervisor also starts that upgrade.
pub(crate) async fn call_supervisor(
    directory: &Path,
    upgrade: Option<UpgradeRequest>,
) -> Result<UpgradeStatus, ApiError> {
    let mut stream = socket::connect(&directory.join(SOCKET))
        .await
        .map_err(no_supervisor)?;
    let request = encode_json(&upgrade)?;
    let exchange = async {
        stream.write_all(&request).await?;
        stream.shutdown().await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        // The supervisor replies with its status, or with the reason why it refuses the request.
        let reply: Result<UpgradeStatus, String> = serde_json::from_slice(&response)?;
        io::Result::Ok(reply)
    };
    match tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await {
        Ok(Ok(reply)) => reply.map_err(|reason| ApiError::new(ErrorKind::FailedPrecondition, reason)),
        // The supervisor does not respond while it is trying a new release.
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
        let release = Release::from_sha256(Sha256::digest("program").into());
        store_release(scenario.dir(), &release, "program".into())
            .await
            .unwrap();
        scenario.acknowledge("upload");
    }
}
