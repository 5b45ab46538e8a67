//! Parsing and checking the certificate and key that the operator supplies for the cluster's public name.

use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{FromDer, X509Certificate};

/// A generous limit: a certificate chain is only a few kilobytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A problem with the operator's certificate or key file.
#[derive(Debug, thiserror::Error)]
#[error("`{}` {problem}", .path.display())]
pub(crate) struct CertificateError {
    path: PathBuf,
    problem: String,
}

fn error(path: &Path, problem: impl Into<String>) -> CertificateError {
    CertificateError {
        path: path.to_owned(),
        problem: problem.into(),
    }
}

/// The paths of the operator's certificate chain and key. Both may be in the same file.
#[derive(Debug)]
pub(crate) struct CertificateFiles {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
    /// The name that the certificate must be valid for.
    pub(crate) name: Option<String>,
}

impl CertificateFiles {
    /// Reads and checks both files. Returns the key with its chain, leaf first.
    pub(crate) fn load(&self) -> Result<CertifiedKey, CertificateError> {
        let invalid = |problem: String| error(&self.certificate, problem);
        let pem = read_pem(&self.certificate)?;
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let mut chain = chain.map_err(|cause| invalid(format!("is truncated or damaged ({cause})")))?;
        if chain.is_empty() {
            return Err(invalid("contains no PEM certificate".to_owned()));
        }
        let key = self.load_key()?;

        // Some CAs deliver the chain with the root first, so the leaf is found by its key, not its position.
        let matches_key = |cert: &CertificateDer<'static>| {
            CertifiedKey::new(vec![cert.clone()], key.clone())
                .keys_match()
                .is_ok()
        };
        let Some(leaf_index) = chain.iter().position(matches_key) else {
            return Err(invalid(format!(
                "has no certificate that matches the key `{}`",
                self.key.display()
            )));
        };
        let leaf_was_last = leaf_index + 1 == chain.len();
        let leaf = chain.remove(leaf_index);
        self.check_leaf(&leaf).map_err(invalid)?;
        // If the leaf came last, the rest of the chain is in reverse order too.
        if leaf_was_last {
            chain.reverse();
        }
        chain.insert(0, leaf);
        Ok(CertifiedKey::new(chain, key))
    }

    fn load_key(&self) -> Result<std::sync::Arc<dyn rustls::sign::SigningKey>, CertificateError> {
        let text = read_pem(&self.key)?;
        if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
            return Err(error(
                &self.key,
                "is encrypted; decrypt it with `openssl pkey -in FILE -out NEW`",
            ));
        }
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes())
            .map_err(|cause| error(&self.key, format!("contains no PEM private key ({cause})")))?;
        rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).map_err(|_| {
            let problem =
                "has an unsupported key; use RSA (2048 bits or more), P-256, P-384, P-521 or Ed25519";
            error(&self.key, problem)
        })
    }

    /// Checks the leaf's validity period and name. The error continues a sentence that starts with the path.
    fn check_leaf(&self, leaf: &CertificateDer<'_>) -> Result<(), String> {
        let (_, parsed) = X509Certificate::from_der(leaf).map_err(|cause| format!("is damaged ({cause})"))?;
        let validity = parsed.validity();
        if !validity.is_valid() {
            let from = validity.not_before;
            let to = validity.not_after;
            return Err(format!(
                "is expired or not yet valid: it is valid from {from} to {to}"
            ));
        }
        match &self.name {
            Some(name) if !covers(leaf, name) => Err(format!(
                "does not list `{name}` among its subject alternative names"
            )),
            _ => Ok(()),
        }
    }
}

/// Returns whether a certificate is valid for a host name.
pub(crate) fn covers(leaf: &CertificateDer<'_>, name: &str) -> bool {
    match (ParsedCertificate::try_from(leaf), ServerName::try_from(name)) {
        (Ok(leaf), Ok(name)) => rustls::client::verify_server_name(&leaf, &name).is_ok(),
        _ => false,
    }
}

/// Reads a PEM file, removing what editors and copy-and-paste add: byte order marks, indentation and CR line
/// endings.
fn read_pem(path: &Path) -> Result<String, CertificateError> {
    let unreadable = |cause| error(path, format!("cannot be read: {cause}"));
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(error(path, "is not a regular file of at most 1 MiB"));
    }
    let bytes = std::fs::read(path).map_err(unreadable)?;
    if bytes.contains(&0) {
        let problem = "is binary (DER or PKCS#12) or UTF-16; convert it to a plain-text PEM file";
        return Err(error(path, problem));
    }
    let text = String::from_utf8_lossy(&bytes)
        .replace('\u{feff}', "")
        // `cat` joins two blocks on one line if the first file has no final newline.
        .replace("-----BEGIN", "\n-----BEGIN");
    let lines = text.split(['\r', '\n']).map(str::trim);
    Ok(lines.flat_map(|line| [line, "\n"]).collect())
}

#[cfg(test)]
pub(crate) mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    pub(crate) const NAME: &str = "cloud.example.com";

    pub(crate) struct PemPair {
        pub(crate) certificate: String,
        pub(crate) key: String,
    }

    /// Returns a self-signed certificate and its key.
    pub(crate) fn issue(name: &str, expiry_year: i32) -> PemPair {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
        PemPair {
            certificate: params.self_signed(&key).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }

    pub(crate) fn write(directory: &Path, certificate: &str, key: &str) -> CertificateFiles {
        let files = CertificateFiles {
            certificate: directory.join("cert.pem"),
            key: directory.join("key.pem"),
            name: Some(NAME.to_owned()),
        };
        std::fs::write(&files.certificate, certificate).unwrap();
        std::fs::write(&files.key, key).unwrap();
        files
    }

    fn load(certificate: &str, key: &str) -> Result<Vec<CertificateDer<'static>>, String> {
        let directory = tempfile::tempdir().unwrap();
        let loaded = write(directory.path(), certificate, key).load();
        loaded.map(|pair| pair.cert).map_err(|error| error.to_string())
    }

    #[test]
    fn a_chain_loads_regardless_of_formatting_and_order() {
        let PemPair {
            certificate: leaf,
            key,
        } = issue("*.example.com", 3000);
        let middle = issue("middle", 3000).certificate;
        let root = issue("root", 3000).certificate;
        let chain = format!("{leaf}{middle}{root}");
        let expected = load(&chain, &key).unwrap();
        assert_eq!(expected.len(), 3);
        for text in [
            // A byte order mark and CRLF line endings.
            format!("\u{feff}{}", chain.replace('\n', "\r\n")),
            // Text before the first block, and indented lines.
            format!(
                "Bag Attributes\n  friendlyName: é\n{}",
                chain.replace('\n', " \n    ")
            ),
            // No newline between the blocks.
            format!("{}{}{root}", leaf.trim(), middle.trim()),
            // The root first.
            format!("{root}{middle}{leaf}"),
        ] {
            assert_eq!(load(&text, &key).as_ref(), Ok(&expected), "{text}");
        }
        let combined = format!("{key}{chain}");
        assert_eq!(load(&combined, &combined), Ok(expected));
    }

    #[test]
    fn keys_load_in_the_formats_that_openssl_writes() {
        for generate in [
            "genrsa -traditional 2048",
            "genrsa 2048",
            "ecparam -genkey -name secp384r1",
        ] {
            // The script prints a new key, followed by a self-signed certificate for that key.
            let script = format!(
                "openssl {generate} | tee key && openssl req -x509 -key key -subj /CN=x -addext subjectAltName=DNS:{NAME}"
            );
            let directory = tempfile::tempdir().unwrap();
            let mut shell = std::process::Command::new("sh");
            let output = shell
                .args(["-c", &script])
                .current_dir(&directory)
                .output()
                .unwrap();
            // The shell exits with 127 if a command is not found.
            if output.status.code() == Some(127) {
                return test_env::skip("openssl is not installed (apt install openssl)");
            }
            let key_and_certificate = String::from_utf8(output.stdout).unwrap();
            assert_eq!(
                load(&key_and_certificate, &key_and_certificate).map(|chain| chain.len()),
                Ok(1),
                "{generate}"
            );
        }
    }

    #[test]
    fn a_bad_pair_is_refused_with_its_cause() {
        let PemPair {
            certificate: leaf,
            key,
        } = issue(NAME, 3000);
        let expired = issue(NAME, 2001);
        let foreign = issue("other.example.com", 3000);
        let encrypted = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
        for (certificate, key, cause) in [
            (&*leaf, &*foreign.key, "no certificate that matches the key"),
            (&key, &leaf, "contains no PEM certificate"),
            (&leaf, "", "contains no PEM private key"),
            (&leaf[..200], &key, "truncated"),
            ("0\u{2}\0", &key, "binary"),
            (&leaf, &encrypted, "is encrypted"),
            (&expired.certificate, &expired.key, "expired"),
            (
                &foreign.certificate,
                &foreign.key,
                "does not list `cloud.example.com`",
            ),
        ] {
            let error = load(certificate, key).unwrap_err();
            assert!(error.contains(cause) && error.contains(".pem`"), "{error}");
        }
    }
}
