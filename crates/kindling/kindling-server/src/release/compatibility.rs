//! Checks whether the cluster can roll back to another build.
//!
//! A *feature level* numbers the stored formats that a build can read. The cluster has a level too, which
//! says which formats its data may use. Each feature that the cluster has and the build lacks blocks a
//! rollback.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use feature_tables::FeatureLevel;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::socket;
use kindling_client::release::{Compatibility, Release, SOCKET, UnreadableRecords};

use super::{RESPONSE_TIMEOUT, no_supervisor};
use crate::app::App;

const RESTORE_HINT: &str = "restore a cluster backup that this release has made";

/// Returns the feature level of a release that this machine has.
pub(crate) async fn level_of(app: &App, release: &Release) -> Result<FeatureLevel, ApiError> {
    // An uploaded release is a file in the releases directory. The installed release has no such file.
    let program = match release.file_name() {
        Some(name) => app.releases_dir.join(name),
        None => installed_program(&app.releases_dir)
            .await
            .map_err(no_supervisor)?,
    };
    feature_level_of(&program).await.map_err(|error| {
        ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("cannot run release {release} on `{}`: {error}", app.config.node),
        )
        .hint("`hearth cluster releases` shows the releases that each machine has")
    })
}

/// Lists the stored data that `release` could not read.
pub(crate) async fn check(app: &App, release: &Release) -> Result<Compatibility, ApiError> {
    let build_level = level_of(app, release).await?;
    let cluster_level = iam_client::feature_level::read(app.store.client()).await?;

    let blocks_rollback = true;
    let blocker =
        |id, description: &str| UnreadableRecords::new(id, description, RESTORE_HINT, blocks_rollback);
    let mut compatibility = Compatibility::default();
    compatibility.unreadable = if build_level == FeatureLevel::UNSUPPORTED {
        vec![blocker(
            "unsupported-release",
            "everything that is newer than this release, which is older than the previous one",
        )]
    } else {
        let unknown = feature_tables::unknown_to(build_level, cluster_level);
        unknown
            .map(|feature| blocker(feature.id, feature.summary))
            .collect()
    };
    Ok(compatibility)
}

/// Returns the path of the installed `hearthd`. The supervisor process always runs that binary, so this gets
/// the supervisor's PID from its socket and reads `/proc/PID/exe`.
async fn installed_program(releases: &Path) -> io::Result<PathBuf> {
    let supervisor = socket::connect(&releases.join(SOCKET)).await?;
    let pid = supervisor.peer_cred()?.pid().ok_or(io::ErrorKind::NotFound)?;
    let path = std::fs::read_link(format!("/proc/{pid}/exe"))?;
    // If a package upgrade replaced the binary, the link ends in " (deleted)". The supervisor would start the
    // new file at the same path.
    let original_path = path
        .to_str()
        .and_then(|path| path.strip_suffix(" (deleted)"))
        .map(PathBuf::from);
    Ok(original_path.unwrap_or(path))
}

/// Runs `hearthd formats` to get a binary's feature level. A binary that rejects the command is too old to be
/// supported.
async fn feature_level_of(program: &Path) -> io::Result<FeatureLevel> {
    let mut command = tokio::process::Command::new(program);
    command.arg("formats").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(RESPONSE_TIMEOUT, command.output()).await??;
    if !output.status.success() {
        return Ok(FeatureLevel::UNSUPPORTED);
    }
    Ok(FeatureLevel::from_labels(
        String::from_utf8_lossy(&output.stdout).lines(),
    ))
}
