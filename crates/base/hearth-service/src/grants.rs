//! Revocation of users' client certificates at servers that do not read the policy.
//!
//! Such a certificate names its grant, the credential and permissions that it was issued under, in the DNS name
//! `ID.grant.invalid`. Aegis lists the grants that no longer hold in a file beside the CA certificate, one on each line.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use crate::machines::PeerNames;
use crate::os::MetadataExt;

const SUFFIX: &str = ".grant.invalid";

/// The DNS name by which a certificate names its grant.
#[must_use]
pub fn dns_name(grant: &str) -> String {
    format!("{grant}{SUFFIX}")
}

/// The file of revoked grants that goes with a CA certificate.
#[must_use]
pub fn revoked_file(ca: &Path) -> PathBuf {
    ca.with_file_name("revoked-grants")
}

pub(crate) fn of(names: &PeerNames) -> Option<&str> {
    names.dns.iter().find_map(|name| name.strip_suffix(SUFFIX))
}

/// The inode, length and modification time of the file.
type Version = (u64, u64, SystemTime);

/// The file's contents, read again when it changes.
#[derive(Debug, Default)]
pub(crate) struct RevokedGrants(Mutex<(Option<Version>, BTreeSet<String>)>);

impl RevokedGrants {
    /// A file that exists and cannot be read revokes every grant.
    pub(crate) fn contains(&self, ca: &Path, grant: &str) -> bool {
        self.look_up(&revoked_file(ca), grant)
            .unwrap_or_else(|error| error.kind() != io::ErrorKind::NotFound)
    }

    fn look_up(&self, file: &Path, grant: &str) -> io::Result<bool> {
        let metadata = std::fs::metadata(file)?;
        let version = Some((metadata.ino(), metadata.len(), metadata.modified()?));
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if cache.0 != version {
            *cache = (
                version,
                std::fs::read_to_string(file)?
                    .lines()
                    .map(str::to_owned)
                    .collect(),
            );
        }
        Ok(cache.1.contains(grant))
    }
}
