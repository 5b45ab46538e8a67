//! The names of running VMs as PlasmaVMC publishes them in Chainfire.
//!
//! Each running VM has one key, `/plasmavmc/v1/names/PROJECT/NAME`, with a JSON value. The key is written in
//! the transaction that records the VM as running, and deleted in the transaction that records any other
//! state. A watcher of [`PREFIX`] therefore sees exactly the running VMs.

use std::net::IpAddr;

use hearth_types::{Name, VmId};
use serde::{Deserialize, Serialize};

/// Key prefix of all published names.
pub const PREFIX: &str = "/plasmavmc/v1/names/";

/// TTL of a VM's DNS records, in seconds. It is short because the address can change when the VM moves.
pub const DEFAULT_TTL_S: u32 = 30;

/// A running VM's name and addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedName {
    /// Name of the project that owns the VM: the second label of the DNS name.
    pub project: Name,
    /// Name of the VM: the first label of the DNS name.
    pub name: Name,
    /// Id of the VM. It differs if the name is later reused for another VM.
    pub vm: VmId,
    /// The VM's addresses; never empty.
    pub addresses: Vec<IpAddr>,
    /// TTL of the DNS records, in seconds.
    pub ttl_s: u32,
    /// Number of the VM's private network, or 0 for the network that all projects share. The addresses are
    /// meaningful only within that network.
    #[serde(default, skip_serializing_if = "is_shared")]
    pub network: u16,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_shared(network: &u16) -> bool {
    *network == 0
}

/// The addresses of a running VM's secondary NIC. Within that NIC's network, the VM's name resolves to these
/// addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PublishedNic {
    /// Number of the NIC's private network, or 0 for the shared network.
    pub network: u16,
    pub addresses: Vec<IpAddr>,
}

impl PublishedNic {
    #[must_use]
    pub const fn new(network: u16, addresses: Vec<IpAddr>) -> Self {
        Self { network, addresses }
    }
}

/// Returns the secondary NICs in a published value. Older readers ignore this field and serve only the
/// primary NIC.
#[must_use]
pub fn secondary_nics(value: &[u8]) -> Vec<PublishedNic> {
    #[derive(Deserialize)]
    struct Fields {
        nics: Vec<PublishedNic>,
    }
    serde_json::from_slice::<Fields>(value).map_or_else(|_| Vec::new(), |fields| fields.nics)
}

/// Errors from parsing a key or value under [`PREFIX`].
#[derive(Debug, thiserror::Error)]
pub enum NameError {
    /// The key is not `PREFIX` + project + `/` + name.
    #[error("key `{key}` is not `{PREFIX}PROJECT/NAME`")]
    Key { key: String },
    /// The value is not the JSON of a [`PublishedName`].
    #[error("value of `{key}` is not a published name")]
    Value {
        key: String,
        #[source]
        source: serde_json::Error,
    },
    /// Key and value name different VMs.
    #[error("key `{key}` holds the name `{name}.{project}` of another VM")]
    Mismatch {
        key: String,
        /// VM name in the value.
        name: Name,
        /// Project name in the value.
        project: Name,
    },
}

impl PublishedName {
    /// Returns the key under which this name is published.
    #[must_use]
    pub fn key(&self) -> String {
        key(&self.project, &self.name)
    }

    /// Returns the JSON value to store.
    ///
    /// # Errors
    /// Does not fail in practice, because every field can be serialized.
    pub fn value(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(self)
    }

    /// Returns the JSON value like [`Self::value`], with the secondary NICs added.
    ///
    /// # Errors
    /// Does not fail in practice, because every field can be serialized.
    pub fn value_with(&self, nics: &[PublishedNic]) -> Result<Vec<u8>, serde_json::Error> {
        if nics.is_empty() {
            return self.value();
        }
        let mut value = serde_json::to_value(self)?;
        value["nics"] = serde_json::to_value(nics)?;
        serde_json::to_vec(&value)
    }
}

/// Returns the key under which the VM `name` of `project` is published.
#[must_use]
pub fn key(project: &Name, name: &Name) -> String {
    format!("{PREFIX}{project}/{name}")
}

/// Parses a key under [`PREFIX`] into the project and VM name. This is enough to handle a delete event, which
/// has no value.
///
/// # Errors
/// Returns [`NameError::Key`] if the key is malformed.
pub fn parse_key(key: &[u8]) -> Result<(Name, Name), NameError> {
    let text = String::from_utf8_lossy(key);
    let malformed = || NameError::Key {
        key: text.to_string(),
    };
    let rest = text.strip_prefix(PREFIX).ok_or_else(malformed)?;
    let (project, name) = rest.split_once('/').ok_or_else(malformed)?;
    Ok((
        project.parse().map_err(|_| malformed())?,
        name.parse().map_err(|_| malformed())?,
    ))
}

/// Rejects values with a format version above 1. A value without a `version` field is version 1.
pub(crate) fn check_version(value: &[u8]) -> serde_json::Result<()> {
    #[derive(Deserialize)]
    struct Versioned {
        version: Option<u64>,
    }
    match serde_json::from_slice::<Versioned>(value)?.version {
        Some(version @ 2..) => Err(serde::de::Error::custom(format!(
            "it has format version {version}, but this build of Hearth reads only up to version 1; upgrade this machine"
        ))),
        _ => Ok(()),
    }
}

/// Parses a published name from its key and value.
///
/// # Errors
/// Fails if the key or value is malformed, or if they name different VMs.
pub fn parse(key: &[u8], value: &[u8]) -> Result<PublishedName, NameError> {
    let (project, name) = parse_key(key)?;
    let key_text = || String::from_utf8_lossy(key).into_owned();
    let published: PublishedName = check_version(value)
        .and_then(|()| serde_json::from_slice(value))
        .map_err(|source| NameError::Value {
            key: key_text(),
            source,
        })?;
    if published.project != project || published.name != name {
        return Err(NameError::Mismatch {
            key: key_text(),
            name: published.name,
            project: published.project,
        });
    }
    Ok(published)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published_web_vm() -> PublishedName {
        PublishedName {
            project: "default".parse().unwrap(),
            name: "web".parse().unwrap(),
            vm: "0190d0c0-0000-7000-8000-000000000001".parse().unwrap(),
            addresses: vec!["10.77.0.5".parse().unwrap()],
            ttl_s: DEFAULT_TTL_S,
            network: 7,
        }
    }

    #[test]
    fn round_trips_through_key_and_value() {
        let published = published_web_vm();
        assert_eq!(published.key(), "/plasmavmc/v1/names/default/web");
        let parsed = parse(published.key().as_bytes(), &published.value().unwrap()).unwrap();
        assert_eq!(parsed, published);
    }

    #[test]
    fn rejects_malformed_or_mismatched_key_and_value() {
        let value = published_web_vm().value().unwrap();
        assert!(matches!(
            parse(b"/plasmavmc/v1/names/default", &value),
            Err(NameError::Key { .. })
        ));
        assert!(matches!(
            parse(b"/plasmavmc/v1/names/default/UP", &value),
            Err(NameError::Key { .. })
        ));
        assert!(matches!(
            parse(b"/plasmavmc/v1/names/a/b/c", &value),
            Err(NameError::Key { .. })
        ));
        assert!(matches!(
            parse(b"/plasmavmc/v1/names/default/web", b"{"),
            Err(NameError::Value { .. })
        ));
        assert!(matches!(
            parse(b"/plasmavmc/v1/names/default/db", &value),
            Err(NameError::Mismatch { .. })
        ));
    }

    #[test]
    fn a_newer_format_is_refused() {
        let error = parse(format!("{PREFIX}a/b").as_bytes(), br#"{"version":2}"#).unwrap_err();
        assert!(format!("{error:?}").contains("has format version 2"), "{error:?}");
    }
}
