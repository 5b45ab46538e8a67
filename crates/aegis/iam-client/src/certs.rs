//! Renews a server's certificate with Aegis, the identity service, and keeps the server's CA file in sync
//! with Aegis. The server authenticates with its current certificate.
//!
//! The private key is generated locally and never leaves the host. A renewal stages the new key and
//! certificate next to the old files, renames the key into place, and then renames the certificate.
//! [`recover`] completes a renewal that crashed between the two renames.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hearth_disk::durable;
use hearth_service::config::TlsConfig;
use hearth_service::pki::{PkiError, signing_request, write_private};
use hearth_service::tasks::{Kind, Tasks, chain};
use hearth_service::tls::{Identity, RELOAD_CHECK_INTERVAL};

use crate::wire::{CertificateStatus, RenewRequest};
use crate::{AegisClient, ClientError};

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::FIRST_REPORT;

/// The pause between polls of Aegis while no CA rotation is in progress.
const POLL_INTERVAL: Duration = Duration::from_secs(20);
/// A process reports its certificate within this time of its first start. Until then, Aegis does not know it.
pub const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(15);

/// A failed certificate renewal.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// Aegis did not issue a certificate.
    #[error("Aegis did not renew the certificate")]
    Client(#[from] ClientError),
    /// The key could not be generated, or a file could not be written.
    #[error("cannot install the renewed certificate")]
    Pki(#[from] PkiError),
    /// Aegis does not know this process's CA. Adopting Aegis's CAs would cut the process off from the
    /// cluster.
    #[error(
        "Aegis does not know `{0}`, the CA that signed this certificate; was an old Chainfire backup restored?"
    )]
    UnknownIssuer(String),
    /// A file could not be renamed.
    #[error("cannot rename `{path}`")]
    Rename { path: PathBuf, source: std::io::Error },
}

/// Spawns a task that renews the certificate of `process` when two thirds of its lifetime have passed, or
/// when the signing CA has changed. Failures are logged and retried during the remaining third.
pub fn spawn_renewer(identity: Identity, process: &str, aegis_url: &str, tasks: &Tasks) {
    let process = process.to_owned();
    let url = aegis_url.to_owned();
    let stop = tasks.clone();
    tasks.spawn("certificate-renewer", Kind::Background, async move {
        tokio::select! {
            () = renew_forever(&identity, &process, &url) => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });
}

enum CaRotation {
    Idle,
    InProgress,
}

/// Returns what `process` reports to Aegis: the CA that signed its certificate, and the CAs that it trusts.
fn certificate_status(identity: &Identity, process: &str) -> CertificateStatus {
    let mut trusted = identity.trusted_ca_names();
    // The list also carries one entry that is not a CA: a label with this build's feature level, the version
    // of the formats that it supports. The label tells Aegis whether the process has been upgraded.
    trusted.push(feature_tables::FeatureLevel::NEWEST.label());
    CertificateStatus {
        process: process.to_owned(),
        issuer: identity.issuer(),
        trusted,
    }
}

async fn renew_forever(identity: &Identity, process: &str, url: &str) {
    let mut was_failing = false;
    loop {
        let status = certificate_status(identity, process);
        // Aegis advances a CA rotation based on this report. Other parts of this process notice new TLS files
        // only at their next reload check, so wait that long before reporting the files as in use.
        tokio::time::sleep(RELOAD_CHECK_INTERVAL).await;
        let outcome = sync_with_aegis(identity, &status, url).await;
        // During a rotation or after a failure, poll again soon: the only pause is the one above.
        if matches!(outcome, Ok(CaRotation::Idle)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // Log only the first of consecutive failures.
        if let Err(error) = &outcome
            && !was_failing
        {
            tracing::warn!(error = %chain(error), "cannot check or renew the certificate; retrying");
        }
        was_failing = outcome.is_err();
    }
}

/// Reports the certificate status to Aegis, then updates the trusted CAs and renews the certificate as
/// needed.
async fn sync_with_aegis(
    identity: &Identity,
    status: &CertificateStatus,
    url: &str,
) -> Result<CaRotation, RenewError> {
    let bundle = AegisClient::with_identity(url, identity)?
        .report_certificate_status(status)
        .await?;
    // `bundle.signing` is the CA that currently signs certificates. During a CA rotation, the bundle also
    // names the next or the previous CA.
    let issuer = identity.issuer();
    let is_known_issuer = issuer == bundle.signing || Some(&issuer) == bundle.previous.as_ref();
    if !is_known_issuer {
        return Err(RenewError::UnknownIssuer(issuer));
    }
    write_trusted_cas(identity.files(), &bundle.certificates)?;
    if issuer != bundle.signing || is_due(identity.validity(), SystemTime::now()) {
        renew(identity, url).await?;
        tracing::info!("the certificate was renewed");
    }
    if bundle.next.is_none() && bundle.previous.is_none() {
        Ok(CaRotation::Idle)
    } else {
        Ok(CaRotation::InProgress)
    }
}

/// Atomically replaces the CA file if it differs. All processes on a host share the file, so the temporary
/// name is unique.
fn write_trusted_cas(files: &TlsConfig, certificates: &str) -> Result<(), RenewError> {
    if std::fs::read_to_string(&files.ca).is_ok_and(|current| current == certificates) {
        return Ok(());
    }
    let temp_path = files.ca.with_added_extension(uuid::Uuid::now_v7().to_string());
    let write_contents = |file: &mut File| file.write_all(certificates.as_bytes());
    durable::write_via(&temp_path, &files.ca, 0o644, write_contents).map_err(|source| PkiError::Write {
        path: files.ca.display().to_string(),
        source,
    })?;
    tracing::info!("the trusted CAs have changed");
    Ok(())
}

/// Returns whether two thirds of the certificate's lifetime have passed.
#[must_use]
pub fn is_due(validity: (SystemTime, SystemTime), now: SystemTime) -> bool {
    let (not_before, not_after) = validity;
    let lifetime = not_after.duration_since(not_before).unwrap_or_default();
    now >= not_before + lifetime * 2 / 3
}

/// Renews the certificate immediately.
///
/// # Errors
/// [`RenewError`]. If only the last rename failed, [`recover`] completes the renewal; otherwise the old files
/// are unchanged.
#[hearth_service::boxed]
pub async fn renew(identity: &Identity, aegis_url: &str) -> Result<(), RenewError> {
    let client = AegisClient::with_identity(aegis_url, identity)?;
    let (key, csr) = signing_request(&identity.local_identity().path)?;
    let response = client.renew_certificate(&RenewRequest { csr }).await?;
    let files = identity.files();
    // With this order, `recover` can tell how far a renewal got from which staged files exist.
    write_private(&staged_path(&files.key), key.as_bytes())?;
    write_private(&staged_path(&files.cert), response.certificate.as_bytes())?;
    rename(&staged_path(&files.key), &files.key)?;
    rename(&staged_path(&files.cert), &files.cert)
}

/// Completes a renewal that a crash interrupted between its two renames, or discards one that had not reached
/// them. Call this before loading the identity.
///
/// # Errors
/// [`RenewError::Rename`] if the staged certificate cannot be moved into place.
pub fn recover(files: &TlsConfig) -> Result<(), RenewError> {
    let staged_cert = staged_path(&files.cert);
    let staged_key = staged_path(&files.key);
    let is_cert_staged = staged_cert.exists();
    let is_key_staged = staged_key.exists();
    if is_key_staged {
        // Neither file was renamed, so the old pair is intact and a failed cleanup does no harm.
        //
        // A staged certificate without a staged key means that the key is already in place, so the next
        // recovery would install that certificate. The staged key must therefore stay until the staged
        // certificate is gone.
        let is_staged_cert_gone = durable::remove_file(&staged_cert).is_ok();
        if is_staged_cert_gone {
            let _unused = durable::remove_file(&staged_key);
        }
        return Ok(());
    }
    if is_cert_staged {
        // The new key is in place, but its certificate is still staged.
        return rename(&staged_cert, &files.cert);
    }
    Ok(())
}

fn staged_path(path: &Path) -> PathBuf {
    path.with_added_extension("next")
}

fn rename(from: &Path, to: &Path) -> Result<(), RenewError> {
    durable::rename(from, to).map_err(|source| RenewError::Rename {
        path: from.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_at_two_thirds() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let validity = (at(0), at(300));
        assert!(!is_due(validity, at(199)));
        assert!(is_due(validity, at(200)));
        let inverted_validity = (at(300), at(0));
        assert!(
            is_due(inverted_validity, at(300)),
            "an inverted validity period is renewed"
        );
    }

    #[test]
    fn recovery_leaves_a_matching_key_and_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let files = TlsConfig {
            ca: path("ca"),
            cert: path("cert"),
            key: path("key"),
        };
        let write = |name: &str, text: &str| std::fs::write(path(name), text).unwrap();
        let read = |name: &str| std::fs::read_to_string(path(name)).unwrap();
        // Crash while staging, before any rename: the old pair stays.
        let only_key: &[&str] = &["key.next"];
        let key_and_cert: &[&str] = &["key.next", "cert.next"];
        for staged in [only_key, key_and_cert] {
            write("cert", "old");
            write("key", "old");
            for name in staged {
                write(name, "new");
            }
            recover(&files).unwrap();
            assert_eq!(read("cert"), "old");
            assert_eq!(read("key"), "old");
            assert!(!path("key.next").exists() && !path("cert.next").exists());
        }
        // Crash after the key was renamed: the renewal is completed.
        write("key", "new");
        write("cert.next", "new");
        recover(&files).unwrap();
        assert_eq!(read("cert"), "new");
        assert_eq!(read("key"), "new");
        assert!(!path("cert.next").exists());
    }

    /// `power_cut::begin` reruns this test under `strace`, and returns a scenario only in that traced run. At
    /// each `acknowledge`, the trace must show that all changes so far have been synced to disk.
    #[test]
    fn trusted_cas_and_a_recovered_renewal_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let path = |name: &str| scenario.dir().join(name);
        let files = TlsConfig {
            ca: path("ca"),
            cert: path("cert"),
            key: path("key"),
        };
        write_trusted_cas(&files, "authorities").unwrap();
        scenario.acknowledge("trust");

        // Set up a renewal that crashed after renaming the key. The harness does not check this write.
        std::fs::write(path("cert.next"), "new").unwrap();
        scenario.assume_durable();
        recover(&files).unwrap();
        scenario.acknowledge("finish a renewal");
    }

    #[test]
    fn an_interrupted_recovery_never_leaves_a_certificate_without_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let files = TlsConfig {
            ca: path("ca"),
            cert: path("cert"),
            key: path("key"),
        };
        std::fs::write(path("key.next"), "new").unwrap();
        // A directory cannot be removed as a file. The recovery therefore stops at the staged certificate, as
        // if it had crashed there, and must leave the staged key in place.
        std::fs::create_dir(path("cert.next")).unwrap();
        recover(&files).unwrap();
        assert!(path("key.next").exists());
    }
}
