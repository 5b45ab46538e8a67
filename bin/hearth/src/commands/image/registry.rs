//! Pulls a container image from a registry into an OCI archive.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use docker_credential::{CredentialRetrievalError, DockerCredential};
use futures::StreamExt;
use hearth_types::ErrorKind;
use oci_client::client::{ClientConfig, ClientProtocol, linux_amd64_resolver};
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::manifest::{OCI_IMAGE_MEDIA_TYPE, OciDescriptor, OciImageManifest};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::cli::image::RegistryArgs;
use crate::commands::input::prompt;
use crate::failure::{fail, invalid_argument};
use crate::output::{Progress, bytes, note};

/// The limit for an image's compressed layers together.
const MAX_IMAGE_BYTES: u64 = 32 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const WRITE_FAILED: &str = "cannot write the image (set TMPDIR to use another directory)";

/// Returns the reference in `oci://REFERENCE`, or in skopeo's `docker://REFERENCE`.
pub(super) fn parse(source: &str) -> Result<Option<Reference>> {
    let Some(text) = source.strip_prefix("oci://").or(source.strip_prefix("docker://")) else {
        return Ok(None);
    };
    let reference = text.parse().map_err(|error| {
        let hint = "use oci://REGISTRY/REPOSITORY:TAG, or @sha256:DIGEST in place of the tag";
        invalid_argument(format!("`{source}` is no image reference: {error}"), hint)
    })?;
    Ok(Some(reference))
}

/// Returns the words from which the image's default name is made, such as `nginx-1.27`.
pub(super) fn short_name(reference: &Reference) -> String {
    let repository = reference.repository();
    let name = repository.rsplit('/').next().unwrap_or(repository);
    let digest = reference
        .digest()
        .and_then(|digest| digest.split(':').nth(1)?.get(..12));
    match digest.or(reference.tag()) {
        None | Some("latest") => name.to_owned(),
        Some(version) => format!("{name}-{version}"),
    }
}

pub(super) async fn pull(reference: &Reference, args: &RegistryArgs, output: &Path) -> Result<()> {
    let auth = credentials(reference, args)?;
    let connected = match connect(reference, &auth, args.plain_http).await {
        // As with Docker, a registry on this machine needs no TLS.
        Err(OciDistributionError::RequestError(_))
            if is_loopback(reference.registry()) && !args.plain_http =>
        {
            let plain_http = true;
            connect(reference, &auth, plain_http).await
        }
        result => result,
    };
    let (client, manifest) = connected.map_err(|error| explain(reference, error))?;
    let blobs: Vec<&OciDescriptor> = [&manifest.config].into_iter().chain(&manifest.layers).collect();
    check_blobs(reference, &blobs)?;

    let mut archive = tar::Builder::new(File::create(output).context(WRITE_FAILED)?);
    let mut progress = Progress::new();
    let mut pulled = BTreeSet::new();
    for (number, blob) in blobs.iter().enumerate() {
        if !pulled.insert(&blob.digest) {
            continue;
        }
        if number > 0 {
            let size = bytes(blob.size.unsigned_abs());
            progress.show(format!(
                "pulling layer {number} of {} ({size})",
                manifest.layers.len()
            ));
        }
        let mut header = file_header();
        let mut entry = archive
            .append_writer(&mut header, blob_path(&blob.digest))
            .context(WRITE_FAILED)?;
        let result = pull_blob(&client, reference, blob, &mut entry).await;
        result.with_context(|| format!("cannot pull {} of `{reference}`", blob.digest))?;
        entry.finish().context(WRITE_FAILED)?;
    }
    write_index(archive, reference, &manifest).context(WRITE_FAILED)
}

fn is_loopback(registry: &str) -> bool {
    let host = registry.split(':').next().unwrap_or(registry);
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|address: std::net::Ipv4Addr| address.is_loopback())
}

/// Returns the credentials from the command line, or else those of `docker login` or `podman login`.
fn credentials(reference: &Reference, args: &RegistryArgs) -> Result<RegistryAuth> {
    if let Some(username) = &args.username {
        let password = prompt::password(&format!("Password for {}", reference.registry()))?;
        return Ok(RegistryAuth::Basic(username.clone(), password));
    }
    for lookup in [
        docker_credential::get_credential,
        docker_credential::get_podman_credential,
    ] {
        match lookup(reference.resolve_registry()).or_else(|_| lookup(reference.registry())) {
            Ok(DockerCredential::UsernamePassword(name, password)) => {
                return Ok(RegistryAuth::Basic(name, password));
            }
            Ok(DockerCredential::IdentityToken(_)) => {
                note("warning: a saved identity token cannot be used; give --username")
            }
            // A credential helper fails for a registry that it does not know, and a missing file cannot be read.
            Err(
                CredentialRetrievalError::NoCredentialConfigured
                | CredentialRetrievalError::ConfigNotFound
                | CredentialRetrievalError::ConfigReadError
                | CredentialRetrievalError::HelperFailure { .. },
            ) => {}
            Err(error) => note(format!(
                "warning: cannot read the saved registry credentials: {error}"
            )),
        }
    }
    Ok(RegistryAuth::Anonymous)
}

async fn connect(
    reference: &Reference,
    auth: &RegistryAuth,
    plain_http: bool,
) -> Result<(Client, OciImageManifest), OciDistributionError> {
    hearth_service::http_client::install_tls_provider();
    let client = Client::try_from(ClientConfig {
        protocol: if plain_http {
            ClientProtocol::Http
        } else {
            ClientProtocol::Https
        },
        platform_resolver: Some(Box::new(linux_amd64_resolver)),
        connect_timeout: Some(CONNECT_TIMEOUT),
        read_timeout: Some(READ_TIMEOUT),
        ..ClientConfig::default()
    })?;
    let (manifest, _digest) = client.pull_image_manifest(reference, auth).await?;
    Ok((client, manifest))
}

fn explain(reference: &Reference, error: OciDistributionError) -> anyhow::Error {
    use OciDistributionError as Error;
    let is_unknown =
        |code: &OciErrorCode| matches!(code, OciErrorCode::ManifestUnknown | OciErrorCode::NameUnknown);
    let (kind, hint) = match &error {
        Error::AuthenticationFailure(_) | Error::UnauthorizedError { .. } => (
            ErrorKind::PermissionDenied,
            "check the name; for a private image, use `docker login` or `hearth image import --username`",
        ),
        Error::RegistryError { envelope, .. }
            if envelope.errors.iter().any(|error| is_unknown(&error.code)) =>
        {
            (ErrorKind::NotFound, "check the repository and the tag")
        }
        Error::ImageManifestNotFoundError(_) => (ErrorKind::NotFound, "use an image for linux/amd64"),
        Error::RequestError(_) => (
            ErrorKind::Unavailable,
            "check the address; set SSL_CERT_FILE for a private CA, or import with --plain-http",
        ),
        _ => (ErrorKind::FailedPrecondition, "check the image in its registry"),
    };
    fail(
        kind,
        format!("cannot pull `{reference}`: {:#}", anyhow::Error::new(error)),
        hint,
    )
}

fn check_blobs(reference: &Reference, blobs: &[&OciDescriptor]) -> Result<()> {
    let mut total_bytes: u64 = 0;
    for blob in blobs {
        let digest = blob
            .digest
            .strip_prefix("sha256:")
            .and_then(|digest| hex::decode(digest).ok());
        if digest.is_none_or(|digest| digest.len() != Sha256::output_size()) {
            let message = format!("a layer of `{reference}` has no SHA-256 digest");
            return Err(invalid_argument(message, "build the image with SHA-256 digests"));
        }
        total_bytes = total_bytes.saturating_add(blob.size.try_into().unwrap_or(u64::MAX));
    }
    if total_bytes > MAX_IMAGE_BYTES {
        let message = format!(
            "`{reference}` is larger than the limit of {}",
            bytes(MAX_IMAGE_BYTES)
        );
        return Err(invalid_argument(message, "keep large data on a volume"));
    }
    Ok(())
}

/// The library checks the digest at the end of the stream.
async fn pull_blob(
    client: &Client,
    reference: &Reference,
    blob: &OciDescriptor,
    output: &mut impl Write,
) -> Result<()> {
    // With only the digest, the library does not follow the URLs that a manifest may give for a layer.
    let stream = client.pull_blob_stream(reference, blob.digest.as_str()).await;
    let mut stream = stream.map_err(|error| explain(reference, error))?;
    let mut remaining_bytes = blob.size.unsigned_abs();
    while let Some(piece) = stream.next().await {
        let piece = piece?;
        remaining_bytes = remaining_bytes
            .checked_sub(piece.len() as u64)
            .context("it is larger than its manifest says")?;
        output.write_all(&piece).context(WRITE_FAILED)?;
    }
    Ok(())
}

fn file_header() -> tar::Header {
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o644);
    header
}

fn blob_path(digest: &str) -> String {
    format!("blobs/{}", digest.replacen(':', "/", 1))
}

fn write_index(
    mut archive: tar::Builder<File>,
    reference: &Reference,
    manifest: &OciImageManifest,
) -> Result<()> {
    let manifest = serde_json::to_string(manifest)?;
    let digest = format!("sha256:{}", hex::encode(Sha256::digest(&manifest)));
    let descriptor = json!({
        "mediaType": OCI_IMAGE_MEDIA_TYPE,
        "digest": digest,
        "size": manifest.len(),
        "annotations": { "io.containerd.image.name": reference.whole() },
    });
    let index = json!({ "schemaVersion": 2, "manifests": [descriptor] });
    for (path, text) in [
        (blob_path(&digest), manifest),
        ("index.json".to_owned(), index.to_string()),
        (
            "oci-layout".to_owned(),
            json!({ "imageLayoutVersion": "1.0.0" }).to_string(),
        ),
    ] {
        let mut header = file_header();
        header.set_size(text.len() as u64);
        archive.append_data(&mut header, path, text.as_bytes())?;
    }
    Ok(archive.finish()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_completed_as_under_docker() {
        let pinned = format!("oci://ghcr.io/a/b@sha256:{}", "0123456789abcdef".repeat(4));
        for (source, registry, name) in [
            ("oci://nginx", "docker.io", "nginx"),
            ("docker://nginx:1.27", "docker.io", "nginx-1.27"),
            ("oci://127.0.0.1:5000/team/app:latest", "127.0.0.1:5000", "app"),
            (&pinned, "ghcr.io", "b-0123456789ab"),
        ] {
            let reference = parse(source).unwrap().unwrap();
            assert_eq!(
                (reference.registry(), short_name(&reference).as_str()),
                (registry, name)
            );
        }
        assert!(parse("oci://Not Valid").is_err());
        assert!(parse("nginx").unwrap().is_none());
    }

    #[test]
    fn only_this_machine_is_reached_without_tls() {
        assert!(is_loopback("localhost") && is_loopback("127.0.0.1:5000"));
        assert!(!is_loopback("localhost.example.com") && !is_loopback("127.0.0.1.example.com:5000"));
    }
}
