//! OS updates of this node. This module verifies an image's signature, and the `hearth-os` script manages the
//! system slots and boot loaders.
//!
//! A slot holds one unpacked OS image, so that an update can be staged beside the running system. The files
//! of an image are uploaded like `hearthd` binaries, as *releases* that are named after their SHA-256.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{fs, io};

use hearth_disk::durable;
use hearth_service::error::{ApiError, ErrorKind};
use kindling_client::os::{KEY_FILE, OsActivity, OsStatus, OsUpdate, SignedImage, TrialBoot};

use crate::app::invalid;

/// The script is embedded because nodes that were installed before system slots existed do not have it.
const SCRIPT: &str = include_str!("../../../../../images/metal/hearth-os");

fn is_bare_metal() -> bool {
    Path::new("/etc/hearth/start").exists() && read_or_empty("/proc/cmdline").contains("hearth.root=")
}

/// Returns the trimmed contents of a file, or an empty string if it cannot be read.
fn read_or_empty(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn failed_precondition(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message.into())
}

async fn run_hearth_os(args: Vec<OsString>) -> Result<String, ApiError> {
    // The script runs on a blocking thread, so that cancelling the request does not interrupt it.
    let run = move || {
        Command::new("sh")
            .args(["-c", SCRIPT, "hearth-os"])
            .args(args)
            .stdin(Stdio::null())
            .output()
    };
    let output = tokio::task::spawn_blocking(run)
        .await
        .unwrap_or_else(|error| Err(error.into()));
    let output = output.map_err(|error| ApiError::internal("running hearth-os", error))?;
    if !output.status.success() {
        return Err(failed_precondition(
            String::from_utf8_lossy(&output.stderr).trim(),
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(crate) async fn status() -> Result<OsStatus, ApiError> {
    let mut status = OsStatus::default();
    status.kernel = read_or_empty("/proc/sys/kernel/osrelease");
    if !is_bare_metal() {
        return Ok(status);
    }
    // The script prints `name=value` lines.
    let text = run_hearth_os(vec!["status".into()]).await?;
    let field = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    };
    status.activity = match field("activity") {
        Some("idle") => OsActivity::Idle,
        Some("staging") => OsActivity::Staging,
        Some("rebooting") => OsActivity::Rebooting,
        Some("verifying") => OsActivity::Verifying,
        // The script creates its activity file before it writes to it, so the value can be empty for a
        // moment.
        _ => return Err(ApiError::new(ErrorKind::Unavailable, "an OS update is beginning").hint("try again")),
    };
    status.running = field("running").map(str::to_owned);
    status.failure = field("failure").map(str::to_owned);
    status.spare = field("spare").and_then(|value| value.parse().ok());
    status.previous = field("previous").and_then(|value| value.parse().ok());
    status.built_at_s = read_or_empty("/usr/share/hearth/built").parse().ok();
    let packages = read_or_empty("/usr/share/hearth/packages");
    for (name, version) in packages.lines().filter_map(|line| line.split_once(' ')) {
        status.packages.insert(name.to_owned(), version.to_owned());
    }
    Ok(status)
}

/// Starts one step of an OS update. `uploads` is the directory of uploaded releases.
pub(crate) async fn update(uploads: &Path, step: &OsUpdate) -> Result<(), ApiError> {
    if !is_bare_metal() {
        return Err(
            failed_precondition("this node does not run Hearth's bare-metal system")
                .hint("update it with its package manager"),
        );
    }
    let args = match step {
        OsUpdate::Stage(image) => verify_image(image, uploads, &Path::new("/etc/hearth").join(KEY_FILE))?,
        OsUpdate::Boot(TrialBoot {
            image,
            health_timeout_s,
        }) => {
            if !(60..=7200).contains(health_timeout_s) {
                return Err(invalid("invalid `health_timeout_s`").hint("use 60 to 7200 seconds"));
            }
            vec![
                "try".into(),
                image.to_string().into(),
                health_timeout_s.to_string().into(),
            ]
        }
    };
    tracing::info!(?args, "OS update requested");
    run_hearth_os(args).await.map(drop)
}

/// Verifies the image's signature, stores its key as the trusted key, and returns the `hearth-os` arguments
/// that stage the image. A node that has no key yet trusts the key of its first image.
fn verify_image(image: &SignedImage, uploads: &Path, key_file: &Path) -> Result<Vec<OsString>, ApiError> {
    // `files` checks the manifest's signature against the image's own key.
    let files = image.files().map_err(|error| invalid(error.to_string()))?;
    let files =
        files.ok_or_else(|| invalid("the manifest does not list a kernel, an initrd and a system"))?;

    let key = image.key.trim();
    match fs::read_to_string(key_file) {
        Ok(trusted) if trusted.trim() != key && !image.replace_key => {
            let message = format!(
                "the image is signed with the key {key}, and this node trusts {}",
                trusted.trim()
            );
            return Err(failed_precondition(message).hint("sign it with that key, or add --replace-key"));
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(ApiError::internal("reading the image key", error));
        }
        // The key is the trusted one, is to replace it, or is the node's first.
        _ => {}
    }

    // The image is named after its system archive.
    let [_kernel, _initrd, system] = &files;
    let mut args = vec!["stage".into(), system.release.to_string().into()];
    for file in files {
        let path = uploads.join(file.release.to_string());
        if !path.is_file() {
            return Err(failed_precondition(format!(
                "`{}` was not uploaded as release {}",
                file.name, file.release
            )));
        }
        args.extend([path.into_os_string(), file.sha256.into()]);
    }
    durable::write(key_file, key.as_bytes(), 0o644)
        .map_err(|error| ApiError::internal("storing the image key", error))?;
    Ok(args)
}

#[cfg(test)]
mod tests {
    use kindling_client::manifest::{ARTIFACTS, Artifact, Manifest, ManifestKey};

    use super::*;

    /// The name under which each file of [`signed_image`] is uploaded: the start of its SHA-256.
    const RELEASE: &str = "abababababababab";

    /// Returns an image whose signing key is derived from `seed`.
    fn signed_image(seed: u8) -> SignedImage {
        let files = ARTIFACTS.map(|name| Artifact {
            name: name.to_owned(),
            size_bytes: 0,
            sha256: "ab".repeat(32),
        });
        let key = ManifestKey::from_seed(&[seed; 32]).unwrap();
        let mut image = SignedImage::default();
        image.manifest = serde_json::to_string(&Manifest::new(files.into())).unwrap();
        image.signature = key.sign(image.manifest.as_bytes());
        image.key = key.public();
        image
    }

    #[test]
    fn only_images_signed_with_the_trusted_key_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let is_accepted =
            |image: &SignedImage| verify_image(image, dir.path(), &dir.path().join(KEY_FILE)).is_ok();
        assert!(!is_accepted(&signed_image(2)), "nothing was uploaded");
        fs::write(dir.path().join(RELEASE), "").unwrap();
        assert!(is_accepted(&signed_image(1)), "the first key becomes trusted");

        let mut tampered = signed_image(1);
        let mut other = signed_image(2);
        tampered.manifest.push(' ');
        assert!(!is_accepted(&tampered));
        assert!(!is_accepted(&other));

        other.replace_key = true;
        assert!(is_accepted(&other));
        assert!(!is_accepted(&signed_image(1)), "the first key was replaced");
    }

    #[test]
    fn the_trusted_key_survives_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        fs::write(scenario.dir().join(RELEASE), "").unwrap();
        scenario.assume_durable();
        verify_image(&signed_image(1), scenario.dir(), &scenario.dir().join(KEY_FILE)).unwrap();
        scenario.acknowledge("trust the first key");
    }

    #[test]
    fn an_unreadable_key_is_not_treated_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        let key_file = dir.path().join(KEY_FILE);
        fs::write(dir.path().join(RELEASE), "").unwrap();
        // Invalid UTF-8 makes the read fail.
        fs::write(&key_file, [0xff]).unwrap();
        assert!(verify_image(&signed_image(1), dir.path(), &key_file).is_err());
        fs::remove_file(&key_file).unwrap();
        assert!(verify_image(&signed_image(1), dir.path(), &key_file).is_ok());
    }
}
