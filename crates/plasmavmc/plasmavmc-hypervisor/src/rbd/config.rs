//! The settings of a Ceph cluster, and the client configuration files that are generated from them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::HypervisorError;

/// The Ceph configuration file that QEMU reads, in the VM's directory.
const GUEST_CONFIG: &str = "ceph.conf";
/// Timeout for connecting to a monitor. Ceph's default is five minutes, during which QEMU's main loop would
/// be blocked.
const CONNECT_TIMEOUT_S: u32 = 8;

/// How a node reaches its Ceph pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, remote = "Self")]
pub struct CephConfig {
    /// Monitor addresses, as `HOST` or `HOST:PORT`. Required without `config_file`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub monitors: Vec<String>,
    /// A `ceph.conf` with the monitors and any other client options.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_file: Option<PathBuf>,
    /// The RBD pool.
    pub pool: String,
    /// The RBD namespace in the pool. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The cephx user, without `client.`.
    pub user: String,
    /// The keyring file that has the user's key.
    pub keyring: PathBuf,
}

// `remote = "Self"` turns the derived code into inherent methods, so that deserialization can also validate.
// `Self::serialize` and `Self::deserialize` below call those methods; they do not recurse.
impl Serialize for CephConfig {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for CephConfig {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let config = Self::deserialize(deserializer)?;
        config.validate().map_err(serde::de::Error::custom)?;
        Ok(config)
    }
}

/// Whether `name` has no special meaning in an argument, an image specification or a configuration file.
pub(super) fn is_safe_name(name: &str) -> bool {
    consists_of(name, "._-") && name.len() <= 128 && !name.starts_with('-')
}

/// Whether `text` is not empty and has only ASCII letters, digits and characters of `punctuation`.
fn consists_of(text: &str, punctuation: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    !text.is_empty() && text.chars().all(allowed)
}

impl CephConfig {
    fn validate(&self) -> Result<(), String> {
        if self.monitors.is_empty() && self.config_file.is_none() {
            return Err("the Ceph settings need `monitors` or `config_file`".to_owned());
        }
        let is_valid_address = |address: &str| consists_of(address, "._-:[]/,");
        if let Some(monitor) = self.monitors.iter().find(|address| !is_valid_address(address)) {
            return Err(format!("invalid Ceph monitor {monitor:?}; use HOST or HOST:PORT"));
        }
        let names = [
            ("pool", Some(&self.pool)),
            ("namespace", self.namespace.as_ref()),
            ("user", Some(&self.user)),
        ];
        for (key, name) in names {
            if let Some(name) = name
                && !is_safe_name(name)
            {
                return Err(format!(
                    "invalid Ceph {key} {name:?}; use letters, digits, `.`, `_` and `-`"
                ));
            }
        }
        if let Some(user) = self.user.strip_prefix("client.") {
            return Err(format!("invalid Ceph user `{}`; use `{user}`", self.user));
        }
        let mut paths = self.config_file.iter().chain([&self.keyring]);
        match paths.find(|path| !path.is_absolute()) {
            Some(path) => Err(format!("`{}` is not an absolute path", path.display())),
            None => Ok(()),
        }
    }

    /// Returns a client configuration: the contents of `config_file`, followed by these settings and the key.
    /// The files are read on every call, so a rotated key needs no restart.
    pub(super) fn render(&self) -> Result<String, HypervisorError> {
        let mut text = match &self.config_file {
            Some(path) => {
                fs::read_to_string(path).map_err(HypervisorError::io("read the Ceph configuration", path))?
            }
            None => String::new(),
        };
        let key = fs::read_to_string(&self.keyring)
            .and_then(|keyring| extract_key(&keyring, &self.user))
            .map_err(HypervisorError::io("read the Ceph keyring", &self.keyring))?;
        // The `[client.USER]` section overrides `[client]` and `[global]`. The empty values turn off the
        // keyring, the log file and the admin socket.
        text.push_str(&format!(
            "\n[client.{}]\nkey = {key}\nkeyring =\nauth_client_required = cephx\n\
             client_mount_timeout = {CONNECT_TIMEOUT_S}\nlog_file =\nadmin_socket =\n",
            self.user
        ));
        if !self.monitors.is_empty() {
            text.push_str(&format!("mon_host = {}\n", self.monitors.join(",")));
        }
        Ok(text)
    }

    /// Writes the configuration for the QEMU of the VM in `directory`.
    pub(super) fn write_guest_config(&self, directory: &Path) -> Result<PathBuf, HypervisorError> {
        let path = directory.join(GUEST_CONFIG);
        // Write in place instead of renaming, because the file may already be mounted into QEMU's sandbox.
        write_private(&path, &self.render()?).map_err(HypervisorError::io("write", &path))?;
        Ok(path)
    }
}

/// A guard that erases the Ceph key from the given VM directory when it is dropped.
#[derive(Debug)]
pub(crate) struct EraseKeyOnDrop(pub(crate) PathBuf);

impl Drop for EraseKeyOnDrop {
    fn drop(&mut self) {
        let path = self.0.join(GUEST_CONFIG);
        if path.exists()
            && let Err(error) = write_private(&path, "")
        {
            tracing::warn!(%error, path = %path.display(), "cannot erase the Ceph key");
        }
    }
}

pub(super) fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)?.write_all(text.as_bytes())
}

/// Extracts one user's key from a keyring, so that the other keys never reach QEMU.
fn extract_key(keyring: &str, user: &str) -> io::Result<String> {
    let section = format!("[client.{user}]");
    let byte_order_mark = '\u{feff}';
    let lines = keyring.trim_start_matches(byte_order_mark).lines();
    let without_comments = lines.map(|line| line.split(['#', ';']).next().unwrap_or_default().trim());
    let section_body = without_comments
        .skip_while(|line| *line != section)
        .skip(1)
        .take_while(|line| !line.starts_with('['));
    let value = section_body
        .filter_map(|line| line.split_once('='))
        .find(|(name, _)| name.trim() == "key")
        .map(|(_, value)| value.trim().trim_matches('"'));
    // A key is in base64.
    let key = value.filter(|value| consists_of(value, "+/="));
    key.map(str::to_owned).ok_or_else(|| {
        let message =
            format!("it has no key for `client.{user}`; export it with `ceph auth get client.{user}`");
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_settings_are_refused_when_they_are_read() {
        let valid = json!({ "monitors": ["mon1:3300"], "pool": "vms", "user": "hearth", "keyring": "/k" });
        serde_json::from_value::<CephConfig>(valid.clone()).unwrap();
        for (key, value, expected) in [
            ("monitors", json!([]), "need `monitors` or `config_file`"),
            ("monitors", json!(["a\nkey = b"]), "invalid Ceph monitor"),
            ("pool", json!("--help"), "invalid Ceph pool"),
            ("namespace", json!("a/b"), "invalid Ceph namespace"),
            ("user", json!("client.hearth"), "use `hearth`"),
            ("keyring", json!("k"), "not an absolute path"),
            ("key", json!("AQ=="), "unknown field `key`"),
        ] {
            let mut settings = valid.clone();
            settings[key] = value;
            let error = serde_json::from_value::<CephConfig>(settings).unwrap_err();
            assert!(error.to_string().contains(expected), "{key}: {error}");
        }
    }

    #[test]
    fn only_the_configured_users_key_is_read() {
        let keyring = "[client.hearth]\n\tkey = AQB+/1==\n\tcaps mon = \"profile rbd\"\n[client.empty]\n[client.admin]\n\tkey = AQA=\n";
        // The same keyring with a byte order mark, with CRLF, with comments, and with a quoted key.
        let variants = [
            keyring.to_owned(),
            format!("\u{feff}{keyring}"),
            keyring.replace('\n', "\r\n"),
            keyring.replace('\n', " # comment\n"),
            keyring.replace("key = AQB+/1==", "key=\"AQB+/1==\""),
        ];
        for text in variants {
            assert_eq!(extract_key(&text, "hearth").unwrap(), "AQB+/1==", "{text}");
            // A user without a key, and a prefix of a user's name. The error must not leak a key (`AQ...`).
            for user in ["empty", "hear"] {
                let error = extract_key(&text, user).unwrap_err().to_string();
                assert!(error.contains("has no key") && !error.contains("AQ"), "{error}");
            }
        }
    }
}
