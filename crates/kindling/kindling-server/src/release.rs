//! Upgrades of this machine: takes programs in, and asks the supervisor to try them.

use std::io;
use std::path::Path;
use std::time::Duration;

use axum::Json;
use axum::extract::{self, State};
use axum::http::StatusCode;
use futures::StreamExt as _;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::socket;
use iam_client::{OpContext, ResourceRef};
use kindling_client::release::{Release, Releases, SOCKET, Trial};
use sha2::{Digest, Sha256};
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::app::{App, invalid};
use crate::http::{Body, read};
use crate::store::json;

/// Largest program.
const MAX_PROGRAM: usize = 1 << 30;
/// Longest wait for the supervisor, who asks each process first.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

pub(crate) fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(show_releases, try_release))
        .routes(routes!(put_release))
}

/// Shows what the machine of this server runs.
#[utoipa::path(get, path = "/v1/releases", tag = "releases",
    responses((status = 200, body = Releases), (status = 503, description = "A trial is under way")))]
async fn show_releases(ctx: OpContext, State(app): State<App>) -> Result<Json<Releases>, ApiError> {
    ctx.check("vmc.node.list", &ResourceRef::Root)?;
    ask(&app.releases, None).await.map(Json)
}

/// Has its processes started again with a release, and with the old one if any does not become ready.
#[utoipa::path(post, path = "/v1/releases", tag = "releases", request_body = Trial,
    responses((status = 202), (status = 412, description = "It has not that release, or no supervisor")))]
async fn try_release(
    ctx: OpContext,
    State(app): State<App>,
    body: Body<Trial>,
) -> Result<StatusCode, ApiError> {
    ctx.check("vmc.node.update", &ResourceRef::Root)?;
    let trial = read(body)?;
    tracing::info!(release = %trial.release, by = ctx.actor().name(), "a trial is asked for");
    ask(&app.releases, Some(trial)).await?;
    Ok(StatusCode::ACCEPTED)
}

/// Takes a build of `hearthd` in, at most 1 GiB.
#[utoipa::path(put, path = "/v1/releases/{release}", tag = "releases",
    params(("release" = String, Path, description = "The first 16 digits of its SHA-256")),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    responses((status = 204), (status = 400, description = "The bytes are not that release")))]
async fn put_release(
    ctx: OpContext,
    State(app): State<App>,
    extract::Path(name): extract::Path<String>,
    body: axum::body::Body,
) -> Result<StatusCode, ApiError> {
    ctx.check("vmc.node.update", &ResourceRef::Root)?;
    let part = app.releases.join(format!("{:016x}.part", rand::random::<u64>()));
    let kept = keep(body, &part, &name).await;
    let _renamed = fs::remove_file(part).await;
    kept.map(|()| StatusCode::NO_CONTENT)
}

/// Writes the body to `part`, and gives that its name if it is that release.
async fn keep(body: axum::body::Body, part: &Path, name: &str) -> Result<(), ApiError> {
    let failed = |error: io::Error| ApiError::internal("keeping the program", error);
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o700)
        .open(part)
        .await
        .map_err(failed)?;
    let (mut pieces, mut digest, mut size) = (body.into_data_stream(), Sha256::new(), 0);
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|error| invalid("the program was cut off").source(error))?;
        size += piece.len();
        if size > MAX_PROGRAM {
            return Err(invalid("the program is larger than 1 GiB"));
        }
        digest.update(&piece);
        file.write_all(&piece).await.map_err(failed)?;
    }
    let release = Release::of(digest.finalize().into());
    if release.file_name() != Some(name) {
        return Err(invalid(format!(
            "this is the release {release}, and not `{name}`"
        )));
    }
    file.flush().await.map_err(failed)?;
    file.sync_all().await.map_err(failed)?;
    fs::rename(part, part.with_file_name(name)).await.map_err(failed)
}

async fn ask(folder: &Path, trial: Option<Trial>) -> Result<Releases, ApiError> {
    let mut stream = socket::connect(&folder.join(SOCKET)).await.map_err(|error| {
        ApiError::new(ErrorKind::FailedPrecondition, "no supervisor runs the processes of this machine")
            .hint("where each has a unit of systemd, upgrade the package or the system; else `hearth up` starts one")
            .source(error)
    })?;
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
            "this machine is starting its processes",
        )
        .hint("try again")),
    }
}
