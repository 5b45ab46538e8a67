//! The names of running VMs as PlasmaVMC publishes them in Chainfire.
//!
//! One key per running VM, `/plasmavmc/v1/names/PROJECT/NAME`, with a JSON value. It is written in the
//! transaction that accepts "running" and deleted in the one that accepts anything else, so whoever
//! watches [`PREFIX`] knows exactly the VMs that can answer.

use std::net::IpAddr;

use hearth_types::{Name, VmId};
use serde::{Deserialize, Serialize};

/// All published names lie below this key prefix.
pub const PREFIX: &str = "/plasmavmc/v1/names/";

/// Time to live that PlasmaVMC gives a VM's records, in seconds: short, since an address moves with a VM.
pub const DEFAULT_TTL_S: u32 = 30;

/// A running VM's name and addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedName {
    /// Name of the project that owns the VM: the second label of the DNS name.
    pub project: Name,
    /// Name of the VM: the first label of the DNS name.
    pub name: Name,
    /// The VM itself. A name that is given to another VM later has another id here.
    pub vm: VmId,
    /// Addresses the VM answers on; at least one.
    pub addresses: Vec<IpAddr>,
    /// Time to live for its records, in seconds.
    pub ttl_s: u32,
    /// Number of the project's network that it is in: its addresses mean something there only. 0: the network that all
    /// projects share.
    #[serde(default, skip_serializing_if = "is_shared")]
    pub network: u16,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde wants it so")]
fn is_shared(network: &u16) -> bool {
    *network == 0
}

/// The addresses of a running VM's secondary NIC. In that NIC's network, the VM's name stands for these.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PublishedNic {
    /// Number of its private network; 0 for the shared one.
    pub network: u16,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
}

impl PublishedNic {
    /// A NIC with these addresses.
    #[must_use]
    pub const fn new(network: u16, addresses: Vec<IpAddr>) -> Self {
        Self { network, addresses }
    }
}

/// The secondary NICs in a published value. Readers that do not know them serve only the primary NIC.
#[must_use]
pub fn secondary_nics(value: &[u8]) -> Vec<PublishedNic> {
    #[derive(Deserialize)]
    struct Fields {
        nics: Vec<PublishedNic>,
    }
    serde_json::from_slice::<Fields>(value).map_or_else(|_| Vec::new(), |fields| fields.nics)
}

/// Why a key or value below [`PREFIX`] could not be read.
#[derive(Debug, thiserror::Error)]
pub enum NameError {
    /// The key is not `PREFIX` + project + `/` + name.
    #[error("key `{key}` is not `{PREFIX}PROJECT/NAME`")]
    Key {
        /// The key as it was found.
        key: String,
    },
    /// The value is not the JSON of a [`PublishedName`].
    #[error("value of `{key}` is not a published name")]
    Value {
        /// The key whose value it is.
        key: String,
        /// What JSON had to say.
        #[source]
        source: serde_json::Error,
    },
    /// Key and value name different VMs.
    #[error("key `{key}` holds the name `{name}.{project}` of another VM")]
    Mismatch {
        /// The key as it was found.
        key: String,
        /// VM name in the value.
        name: Name,
        /// Project name in the value.
        project: Name,
    },
}

impl PublishedName {
    /// The key under which this name is published.
    #[must_use]
    pub fn key(&self) -> String {
        key(&self.project, &self.name)
    }

    /// The value to store, JSON.
    ///
    /// # Errors
    /// Never in practice: every field has a JSON form.
    pub fn value(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(self)
    }

    /// [`Self::value`] with secondary NICs.
    ///
    /// # Errors
    /// Never in practice: every field has a JSON form.
    pub fn value_with(&self, nics: &[PublishedNic]) -> Result<Vec<u8>, serde_json::Error> {
        if nics.is_empty() {
            return self.value();
        }
        let mut value = serde_json::to_value(self)?;
        value["nics"] = serde_json::to_value(nics)?;
        serde_json::to_vec(&value)
    }
}

/// The key under which the VM `name` of `project` is published.
#[must_use]
pub fn key(project: &Name, name: &Name) -> String {
    format!("{PREFIX}{project}/{name}")
}

/// Project and VM name of a key below [`PREFIX`]; enough to handle a deletion, which has no value.
///
/// # Errors
/// [`NameError::Key`] when the key has another form.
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

/// Version 1 leaves the field `version` out.
pub(crate) fn check_version(value: &[u8]) -> serde_json::Result<()> {
    #[derive(Deserialize)]
    struct Versioned {
        version: Option<u64>,
    }
    match serde_json::from_slice::<Versioned>(value)?.version {
        Some(found @ 2..) => Err(serde::de::Error::custom(format!(
            "it has format version {found}, but this build of Hearth reads only up to version 1; upgrade this machine"
        ))),
        _ => Ok(()),
    }
}

/// Reads one published name back; the key must belong to the value.
///
/// # Errors
/// [`NameError`] when key or value is malformed or they do not belong together.
pub fn parse(key: &[u8], value: &[u8]) -> Result<PublishedName, NameError> {
    let (project, name) = parse_key(key)?;
    let text = || String::from_utf8_lossy(key).into_owned();
    let published: PublishedName = check_version(value)
        .and_then(|()| serde_json::from_slice(value))
        .map_err(|source| NameError::Value { key: text(), source })?;
    if published.project != project || published.name != name {
        return Err(NameError::Mismatch {
            key: text(),
            name: published.name,
            project: published.project,
        });
    }
    Ok(published)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web() -> PublishedName {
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
        let published = web();
        assert_eq!(published.key(), "/plasmavmc/v1/names/default/web");
        let back = parse(published.key().as_bytes(), &published.value().unwrap()).unwrap();
        assert_eq!(back, published);
    }

    #[test]
    fn refuses_what_is_not_a_published_name() {
        let value = web().value().unwrap();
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
