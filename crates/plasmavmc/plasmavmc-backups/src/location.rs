//! Validates the location of a new backup target, and decides whether a repository may be created there.

use chainfire_client::Op;
use hearth_service::error::ApiError;
use hearth_service::volatile::{Volatility, resolve};
use plasmavmc_store::backups::{BACKUPS_PREFIX, TargetLocation, TargetRecord};
use plasmavmc_store::{Stored, while_doing};
use plasmavmc_vms::error::{invalid, precondition};
use sha2::{Digest, Sha256};

use crate::repositories::{Secrets, api_error, repository_location, run_blocking};
use crate::{Backups, rescue};

pub(super) fn display_location(target_location: &TargetLocation) -> String {
    match target_location {
        TargetLocation::Directory(path) => path.display().to_string(),
        TargetLocation::S3(s3) => format!(
            "{}/{}/{}",
            s3.endpoint.trim_end_matches('/'),
            s3.bucket,
            s3.prefix
        ),
    }
}

/// Returns the Chainfire key that records the name of the deleted target that last used a location.
fn former_target_key(target_location: &TargetLocation) -> String {
    let location = display_location(target_location);
    let digest = Sha256::digest(location.trim_end_matches('/'));
    format!("{BACKUPS_PREFIX}former/{}", hex::encode(digest))
}

/// Returns the write that records where a deleted target had its repository.
pub(super) fn record_former_target(target: &TargetRecord) -> Op {
    Op::put(former_target_key(&target.location), target.name.as_str())
}

/// Returns a string that is equal for all spellings of a location. If resolving a directory times out, as on
/// a hung file system, its path is used as written.
async fn canonical_location(target_location: &TargetLocation) -> String {
    const RESOLVE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);
    if let TargetLocation::Directory(path) = target_location.clone()
        && let Ok(Ok(resolved)) =
            tokio::time::timeout(RESOLVE_TIMEOUT, run_blocking(move || resolve(&path))).await
    {
        return resolved.display().to_string();
    }
    display_location(target_location).trim_end_matches('/').to_owned()
}

pub(super) fn volatile_location_error(target_location: &TargetLocation, volatility: Volatility) -> ApiError {
    invalid(format!(
        "backups in `{}` would be lost: it is {volatility}",
        display_location(target_location)
    ))
    .hint("use a permanent directory, such as /var/backups/hearth")
}

/// Returns the location that a new target should use, and warnings for the user.
///
/// Backups must not stay in a temporary (*volatile*) directory:
///
/// - If it already holds a repository, it is accepted, and a background task moves the repository to the
///   permanent rescue directory.
/// - If it is below `/var/tmp`, the target is redirected to the rescue directory.
/// - Otherwise it is refused.
///
/// An empty location is refused if another target uses it, because that target's file system is probably not
/// mounted.
pub(super) async fn validate_new_location(
    app: &Backups,
    requested: &TargetLocation,
    secrets: &Secrets,
    existing_targets: &[Stored<TargetRecord>],
) -> Result<(TargetLocation, Vec<String>), ApiError> {
    let repositories = &app.repositories;
    let mut target_location = requested.clone();
    let mut warnings = Vec::new();
    let repository_exists = has_repository(&target_location, secrets).await?;
    let rescue_dir = rescue::rescue_directory(repositories);
    if let Some(volatility) = repositories.volatility(&target_location).await? {
        let path = canonical_location(&target_location).await;
        if !repository_exists {
            // Scripts use `/var/tmp` because it is persistent on most machines, so they must keep working.
            let Some(rest) = path.strip_prefix("/var/tmp/") else {
                return Err(volatile_location_error(&target_location, volatility));
            };
            target_location = TargetLocation::Directory(rescue_dir.join("var-tmp").join(rest));
        }
        warnings.push(format!(
            "`{path}` is {volatility}, so the backups are kept below `{}` instead",
            rescue_dir.display()
        ));
    }
    // The second check is for a redirected location, which may already hold a repository.
    if repository_exists || has_repository(&target_location, secrets).await? {
        return Ok((target_location, warnings));
    }

    // The location is empty. Check whether it should hold the repository of a current or former target.
    let canonical_path = canonical_location(&target_location).await;
    for Stored { value: other, .. } in existing_targets {
        if canonical_location(&other.location).await == canonical_path {
            let message = format!(
                "`{canonical_path}` belongs to backup target `{}`, whose repository is missing",
                other.name
            );
            return Err(precondition(message)
                .hint("mount its file system; if the repository is lost, delete that target first"));
        }
    }
    let former_target = app
        .store()
        .client()
        .get(former_target_key(&target_location))
        .await
        .map_err(while_doing("reading former backup targets"))?;
    if let Some(former_target) = former_target {
        warnings.push(format!(
            "`{canonical_path}` once held the repository of target `{}`, and now has a new, empty one; if its file system is not mounted, delete this target, mount it, and create the target again",
            String::from_utf8_lossy(&former_target.value)
        ));
    }
    Ok((target_location, warnings))
}

async fn has_repository(target_location: &TargetLocation, secrets: &Secrets) -> Result<bool, ApiError> {
    let location = repository_location(target_location, secrets);
    let repository_id = location.repository_id().await.map_err(api_error)?;
    Ok(repository_id.is_some())
}
