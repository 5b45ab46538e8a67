//! Downloads the installation files into memory over plain HTTP, and verifies them against the signed
//! manifest.
//!
//! The [`InstallPlan`] from Kindling has the base URL of the files and the key that verifies the manifest.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kindling_client::KindlingClient;
use kindling_client::manifest::{ARTIFACTS, Artifact, MANIFEST, Manifest, SIGNATURE};
use kindling_client::metal::InstallPlan;
use sha2::{Digest, Sha256};

/// Size limit of the manifest and of its signature.
const MAX_MANIFEST_BYTES: usize = 64 << 10;
/// If a connection delivers no data for this long, the download resumes on a new connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A download fails after this many consecutive attempts without progress.
const MAX_STALLED_ATTEMPTS: u32 = 30;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Downloads all installation files into `dir`, and returns a log of their sizes and hashes. On success,
/// every file matches the signed manifest.
pub(crate) async fn download_all(
    kindling: &KindlingClient,
    plan: &InstallPlan,
    dir: &Path,
) -> Result<String> {
    let manifest_bytes = download_small_file(kindling, plan, MANIFEST).await?;
    let signature = String::from_utf8(download_small_file(kindling, plan, SIGNATURE).await?)?;
    let manifest = Manifest::verify_and_parse(&manifest_bytes, &signature, &plan.key)?;
    let mut log = String::new();
    for name in ARTIFACTS {
        let artifact = manifest.artifacts.iter().find(|artifact| artifact.name == name);
        let artifact = artifact.with_context(|| format!("the manifest does not list `{name}`"))?;
        download_artifact(kindling, plan, artifact, &dir.join(name)).await?;
        log.push_str(&format!(
            "{name}: {} bytes, sha256 {}\n",
            artifact.size_bytes, artifact.sha256
        ));
    }
    Ok(log)
}

/// Downloads the manifest or its signature in a single attempt.
async fn download_small_file(kindling: &KindlingClient, plan: &InstallPlan, name: &str) -> Result<Vec<u8>> {
    let url = format!("{}/{name}", plan.artifacts);
    let read_body = async {
        let mut download = kindling.download(&url, 0).await?;
        let mut text = vec![];
        while let Some(chunk) = download.next_chunk().await? {
            text.extend_from_slice(chunk.as_ref());
            ensure!(text.len() <= MAX_MANIFEST_BYTES, "`{name}` is too long");
        }
        anyhow::Ok(text)
    };
    let result = tokio::time::timeout(IDLE_TIMEOUT, read_body).await;
    result.with_context(|| format!("timed out downloading `{name}`"))?
}

/// A partly downloaded file, with the hash and size of the data so far.
struct PartialDownload {
    file: File,
    digest: Sha256,
    size_bytes: u64,
}

/// Downloads one file to `path`, resuming after broken connections, and checks its hash.
async fn download_artifact(
    kindling: &KindlingClient,
    plan: &InstallPlan,
    artifact: &Artifact,
    path: &Path,
) -> Result<()> {
    let name = &artifact.name;
    let file = File::create(path).with_context(|| format!("cannot make `{}`", path.display()))?;
    let mut partial = PartialDownload {
        file,
        digest: Sha256::new(),
        size_bytes: 0,
    };
    let mut stalled_attempts = 0;
    while partial.size_bytes < artifact.size_bytes {
        let previous_size = partial.size_bytes;
        let url = format!("{}/{name}", plan.artifacts);
        let outcome = partial.resume(kindling, &url, artifact.size_bytes).await;
        // An attempt that delivered data counts as progress, even if its connection then broke.
        if partial.size_bytes > previous_size {
            stalled_attempts = 0;
            continue;
        }
        stalled_attempts += 1;
        if stalled_attempts >= MAX_STALLED_ATTEMPTS {
            outcome.with_context(|| format!("cannot fetch `{name}`"))?;
            // The last response ended normally, so the server has no more data.
            bail!("`{name}` is shorter than the signed manifest says");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    ensure!(
        hex::encode(partial.digest.finalize()) == artifact.sha256,
        "`{name}` does not match the signed manifest; nothing was written"
    );
    Ok(())
}

impl PartialDownload {
    /// Resumes the download on a new connection. Reads until the connection ends or the file has `limit`
    /// bytes.
    async fn resume(&mut self, kindling: &KindlingClient, url: &str, limit: u64) -> Result<()> {
        let download = tokio::time::timeout(IDLE_TIMEOUT, kindling.download(url, self.size_bytes)).await;
        let mut download = download.context("timed out waiting for a response")??;
        while self.size_bytes < limit {
            let chunk = tokio::time::timeout(IDLE_TIMEOUT, download.next_chunk()).await;
            let Some(chunk) = chunk.context("the download stalled")?? else {
                break;
            };
            let chunk = chunk.as_ref();
            self.file
                .write_all(chunk)
                .context("not enough memory to hold the system image")?;
            self.digest.update(chunk);
            self.size_bytes += chunk.len() as u64;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::{BufRead, BufReader};
    use std::net::TcpListener;
    use std::time::SystemTime;

    use hearth_service::pki::Authority;
    use kindling_client::manifest::ManifestKey;

    use super::*;

    /// Serves `files` over HTTP and returns the base URL. Each connection is closed after `max_bytes` bytes
    /// of the body.
    fn serve(files: BTreeMap<String, Vec<u8>>, max_bytes: usize) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/artifacts", listener.local_addr().unwrap());
        // The thread runs until the test process exits.
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut path = String::new();
                let mut offset = 0;
                for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                    if let Some(rest) = line.strip_prefix("GET /artifacts/") {
                        path = rest.split(' ').next().unwrap().to_owned();
                    } else if let Some(rest) = line.strip_prefix("range: bytes=") {
                        offset = rest.trim_end_matches('-').parse().unwrap();
                    } else if line.is_empty() {
                        break;
                    }
                }
                let rest = &files[&path][offset..];
                let status = if offset > 0 {
                    "206 Partial Content"
                } else {
                    "200 OK"
                };
                let head = format!(
                    "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                    rest.len()
                );
                let _ = stream.write_all(head.as_bytes());
                let _ = stream.write_all(&rest[..rest.len().min(max_bytes)]);
            }
        });
        url
    }

    fn client(dir: &Path) -> KindlingClient {
        let authority = Authority::create("hearth.internal", SystemTime::now()).unwrap();
        let ca = dir.join("ca.crt");
        std::fs::write(&ca, authority.cert_pem()).unwrap();
        KindlingClient::new("https://127.0.0.1:1", &ca, None).unwrap()
    }

    /// Returns test files with their signed manifest, and the public key.
    fn signed_files() -> (BTreeMap<String, Vec<u8>>, String) {
        let mut files: BTreeMap<String, Vec<u8>> = ARTIFACTS
            .iter()
            .map(|name| ((*name).to_owned(), name.repeat(1000).into_bytes()))
            .collect();
        let artifacts = files.iter().map(|(name, bytes)| Artifact {
            name: name.clone(),
            size_bytes: bytes.len() as u64,
            sha256: hex::encode(Sha256::digest(bytes)),
        });
        let key = ManifestKey::from_seed(&[1; 32]).unwrap();
        let text = serde_json::to_vec(&Manifest::new(artifacts.collect())).unwrap();
        files.insert(SIGNATURE.into(), key.sign(&text).into_bytes());
        files.insert(MANIFEST.into(), text);
        (files, key.public())
    }

    fn install_plan(artifacts: String, key: String) -> InstallPlan {
        InstallPlan {
            node: "node07".parse().unwrap(),
            disk: "A".into(),
            wipe: false,
            artifacts,
            key,
            kernel_args: String::new(),
        }
    }

    #[tokio::test]
    async fn downloads_resume_after_broken_connections() {
        let dir = tempfile::tempdir().unwrap();
        let (files, key) = signed_files();
        // Every file is larger than this, so every download has to resume.
        let bytes_per_connection = 2500;
        let plan = install_plan(serve(files.clone(), bytes_per_connection), key);
        let log = download_all(&client(dir.path()), &plan, dir.path())
            .await
            .unwrap();
        // The test's kernel file is the word `kernel`, repeated 1000 times.
        assert!(log.contains("kernel: 6000 bytes"), "{log}");
        for name in ARTIFACTS {
            assert_eq!(std::fs::read(dir.path().join(name)).unwrap(), files[name]);
        }
    }

    #[tokio::test]
    async fn a_changed_byte_in_any_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let client = client(dir.path());
        let (files, key) = signed_files();
        for name in files.keys() {
            let mut changed = files.clone();
            changed.get_mut(name).unwrap()[40] ^= 1;
            let plan = install_plan(serve(changed, usize::MAX), key.clone());
            let error = download_all(&client, &plan, dir.path()).await.unwrap_err();
            assert!(error.to_string().contains("signed"), "{name}: {error:#}");
        }
    }
}
