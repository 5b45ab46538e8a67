//! Revocation of users' client certificates at servers that do not read the cluster's access policy.
//!
//! Each such certificate names its grant (the credential and permissions that it was issued under) in the DNS
//! name `ID.grant.invalid`. Aegis, the identity service, lists revoked grants in a file next to the CA
//! certificate, one per line.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use crate::machines::PeerNames;
use crate::os::MetadataExt;

const SUFFIX: &str = ".grant.invalid";

/// Returns the DNS name that identifies `grant` in a certificate.
#[must_use]
pub fn dns_name(grant: &str) -> String {
    format!("{grant}{SUFFIX}")
}

/// Returns the path of the list of revoked grants, next to the CA certificate `ca`.
#[must_use]
pub fn revoked_file(ca: &Path) -> PathBuf {
    ca.with_file_name("revoked-grants")
}

/// Returns the grant that a certificate names, if any.
pub(crate) fn grant_of(names: &PeerNames) -> Option<&str> {
    names.dns.iter().find_map(|name| name.strip_suffix(SUFFIX))
}

/// The inode, length and modification time of the file.
type FileVersion = (u64, u64, SystemTime);

/// A cache of the revoked grants, reloaded when the file changes.
#[derive(Debug, Default)]
pub(crate) struct RevokedGrants(Mutex<CachedFile>);

#[derive(Debug, Default)]
struct CachedFile {
    version: Option<FileVersion>,
    grants: BTreeSet<String>,
}

impl RevokedGrants {
    /// Returns whether `grant` is revoked. Fails closed: if the file exists but cannot be read, every grant
    /// counts as revoked.
    pub(crate) fn contains(&self, ca: &Path, grant: &str) -> bool {
        match self.look_up(&revoked_file(ca), grant) {
            Ok(is_revoked) => is_revoked,
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(_) => true,
        }
    }

    fn look_up(&self, file: &Path, grant: &str) -> io::Result<bool> {
        let metadata = std::fs::metadata(file)?;
        let version = Some((metadata.ino(), metadata.len(), metadata.modified()?));
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if cache.version != version {
            let text = std::fs::read_to_string(file)?;
            cache.grants = text.lines().map(str::to_owned).collect();
            cache.version = version;
        }
        Ok(cache.grants.contains(grant))
    }
}
