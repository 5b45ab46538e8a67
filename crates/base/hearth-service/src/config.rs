//! Configuration files: one TOML file per process, read once at start.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::format::{self, Format, VersionError};

/// The format of the files in `conf/`.
pub const FORMAT: Format = Format::new("the configuration file", 1);

/// The `[service]` table that every configuration file begins with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceConfig {
    /// Name of the process, for example `chainfire-1`; it labels logs and metrics.
    pub name: String,
    /// Data directory of the process. Created at start if it is missing.
    pub data_dir: PathBuf,
    /// Log filter in `tracing`'s syntax, for example `info` or `info,raft=warn`.
    #[serde(default = "default_log_level")]
    pub log_level: String,
    /// Seconds that running work gets to finish at shutdown.
    #[serde(default = "default_grace_s")]
    pub shutdown_grace_s: u64,
    /// URL of Aegis, or a comma-separated list, for renewing the certificate. Without it the certificate expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renew_certificate_at: Option<String>,
    /// Address at which other machines reach the process. Its TLS ports are opened there too. Without it, only the
    /// listen addresses in the role's own table are opened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
}

/// The `[tls]` table: files in PEM form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// CA certificates that peers are verified against.
    pub ca: PathBuf,
    /// The process's certificate chain, leaf first.
    pub cert: PathBuf,
    /// The private key of `cert` (PKCS#8).
    pub key: PathBuf,
}

/// An error in loading a configuration file.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error(
        "cannot read the configuration file `{path}`; check that it exists and that this user may read it"
    )]
    Read { path: PathBuf, source: std::io::Error },
    /// The file is not valid TOML, or does not match the service's configuration type.
    #[error("the configuration file `{path}` is not valid: {message}")]
    Parse {
        path: PathBuf,
        /// Line, column and reason.
        message: String,
    },
    /// The file was written for a newer build.
    #[error(transparent)]
    Version(#[from] VersionError),
}

fn default_log_level() -> String {
    "info".to_owned()
}

const fn default_grace_s() -> u64 {
    10
}

/// Reads a configuration file. Unknown keys are rejected if `T` uses `deny_unknown_fields`, as all of
/// Hearth's configuration types do.
///
/// # Errors
/// Fails if the file cannot be read, has a newer format version, or does not match `T`.
pub fn load<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    FORMAT.check_toml(path, &text)?;
    format::parse_toml(&text).map_err(|error| ConfigError::Parse {
        path: path.to_owned(),
        message: error.to_string().trim_end().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File {
        service: ServiceConfig,
    }

    fn parse(text: &str) -> Result<File, ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.toml");
        std::fs::write(&path, text).unwrap();
        load(&path)
    }

    #[test]
    fn omitted_keys_get_their_defaults() {
        let file = parse("[service]\nname = \"a\"\ndata_dir = \"/d\"\n").unwrap();
        assert_eq!(file.service.log_level.as_str(), "info");
        assert_eq!(file.service.shutdown_grace_s, 10);
    }

    #[test]
    fn unknown_keys_are_reported_with_their_line() {
        let error = parse("[service]\nname = \"a\"\ndata_dir = \"/d\"\ncolour = 1\n")
            .unwrap_err()
            .to_string();
        assert!(error.contains("colour") && error.contains("line 4"), "{error}");
    }

    #[test]
    fn a_newer_version_is_reported_before_its_unknown_keys() {
        let service = "[service]\nname = \"a\"\ndata_dir = \"/d\"\n";
        assert_eq!(
            parse(&format!("version = 1\n{service}")).unwrap().service.name,
            "a"
        );
        let error = parse(&format!("version = 2\n{service}colour = 1\n")).unwrap_err();
        assert!(
            error.to_string().contains("x.toml` has format version 2"),
            "{error}"
        );
    }
}
