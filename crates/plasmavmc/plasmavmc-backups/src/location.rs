//! Validates the location of a new backup target, and decides whether a repository may be created there.

use chainfire_client::Op;
use hearth_service::error::ApiError;
use hearth_service::volatile::{Volatility, resolve};
use plasmavmc_store::backups::{ALL, TargetLocation, TargetRecord};
use plasmavmc_store::{Stored, while_doing};
use plasmavmc_vms::vm::invalid;
use sha2::{Digest, Sha256};

use crate::repositories::{Secrets, api_error, blocking, location};
use crate::{Backups, precondition, rescue};

pub(super) fn text(at: &TargetLocation) -> String {
    match at {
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
fn former_key(at: &TargetLocation) -> String {
    format!(
        "{ALL}former/{}",
        hex::encode(Sha256::digest(text(at).trim_end_matches('/')))
    )
}

/// Returns the write that records where a deleted target had its repository.
pub(super) fn remember(target: &TargetRecord) -> Op {
    Op::put(former_key(&target.location), target.name.as_str())
}

/// Returns a string that is equal for all spellings of a location. If resolving a directory times out, as on
/// a hung file system, its path is used as written.
async fn canonical(at: &TargetLocation) -> String {
    const LIMIT: std::time::Duration = std::time::Duration::from_secs(3);
    if let TargetLocation::Directory(path) = at.clone()
        && let Ok(Ok(resolved)) = tokio::time::timeout(LIMIT, blocking(move || resolve(&path))).await
    {
        return resolved.display().to_string();
    }
    text(at).trim_end_matches('/').to_owned()
}

pub(super) fn volatile(at: &TargetLocation, why: Volatility) -> ApiError {
    invalid(format!("backups in `{}` would be lost: it is {why}", text(at)))
        .hint("use a permanent directory, such as /var/backups/hearth")
}

/// Returns the location that a new target should use, and warnings for the user.
///
/// A temporary directory is refused unless it already holds a repository or is below `/var/tmp`. An empty
/// location is refused if another target uses it, because that target's file system is probably not mounted.
pub(super) async fn admit(
    app: &Backups,
    requested: &TargetLocation,
    secrets: &Secrets,
    others: &[Stored<TargetRecord>],
) -> Result<(TargetLocation, Vec<String>), ApiError> {
    let repositories = &app.repositories;
    let mut at = requested.clone();
    let mut warnings = Vec::new();
    let exists = has_repository(&at, secrets).await?;
    let rescued = rescue::directory(repositories);
    if let Some(why) = repositories.volatility(&at).await? {
        let path = canonical(&at).await;
        // `/var/tmp` is persistent on other machines and scripts rely on that, so such a path is redirected
        // instead of refused.
        match path.strip_prefix("/var/tmp/") {
            _ if exists => {}
            Some(rest) => at = TargetLocation::Directory(rescued.join("var-tmp").join(rest)),
            None => return Err(volatile(&at, why)),
        }
        warnings.push(format!(
            "`{path}` is {why}, so the backups are kept below `{}` instead",
            rescued.display()
        ));
    }
    if exists || has_repository(&at, secrets).await? {
        return Ok((at, warnings));
    }
    let wanted = canonical(&at).await;
    for Stored { value: other, .. } in others {
        if canonical(&other.location).await == wanted {
            let message = format!(
                "`{wanted}` belongs to backup target `{}`, whose repository is missing",
                other.name
            );
            return Err(precondition(message)
                .hint("mount its file system; if the repository is lost, delete that target first"));
        }
    }
    let former = app.store().client().get(former_key(&at)).await;
    if let Some(former) = former.map_err(while_doing("reading former backup targets"))? {
        warnings.push(format!(
            "`{wanted}` once held the repository of target `{}`, and now has a new, empty one; if its file system is not mounted, delete this target, mount it, and create the target again",
            String::from_utf8_lossy(&former.value)
        ));
    }
    Ok((at, warnings))
}

async fn has_repository(at: &TargetLocation, secrets: &Secrets) -> Result<bool, ApiError> {
    Ok(location(at, secrets)
        .repository_id()
        .await
        .map_err(api_error)?
        .is_some())
}
