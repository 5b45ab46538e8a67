//! Maps a caller's certificate identity to the keyspaces that it may access. kvproto requests carry no token,
//! so the certificate is the only basis for authorization.

use std::collections::{BTreeMap, BTreeSet};

use crate::keys::{DEFAULT, IAM, KeyspaceId, METRICS};

/// Identities with access to everything: FlareDB's own services and the operator's break-glass identity.
const UNRESTRICTED_IDENTITIES: [&str; 3] = ["service/flaredb", "service/flaredb-pd", "operator/root"];
/// The reserved keyspaces, each with the service that may access it in addition to its configured grants.
const RESERVED_KEYSPACES: [(&str, KeyspaceId); 2] = [("service/aegis", IAM), ("service/metrics", METRICS)];

/// The keyspaces that a caller may access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Every keyspace, and the gaps between them.
    All,
    /// Only the listed keyspaces.
    Some(BTreeSet<KeyspaceId>),
}

/// Why a certificate selects no keyspace for an API V1 client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoV1Keyspace {
    /// The certificate has access to no keyspace.
    #[error(
        "this certificate has no access to any database; it may be revoked, so get a new one with `hearth db credentials`"
    )]
    NoAccess,
    /// The certificate has access to several keyspaces, and `DEFAULT` is not among them.
    #[error(
        "this certificate has access to several databases, and an API V1 client cannot choose one; use a certificate from \
         `hearth db credentials`"
    )]
    Ambiguous,
}

/// The configured grants: keyspaces by identity path, such as `tenant/acme`. Reserved keyspaces cannot be
/// granted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants(BTreeMap<String, BTreeSet<KeyspaceId>>);

impl Grants {
    /// Grants `identity` access to `keyspace`. A grant of a reserved keyspace is ignored.
    pub fn add(&mut self, identity: &str, keyspace: KeyspaceId) {
        let is_reserved = RESERVED_KEYSPACES
            .iter()
            .any(|(_, reserved)| *reserved == keyspace);
        if !is_reserved {
            self.0.entry(identity.to_owned()).or_default().insert(keyspace);
        }
    }

    /// Returns the access of the certificate whose identity is `path`.
    pub fn access_for(&self, path: &str) -> Access {
        if UNRESTRICTED_IDENTITIES.contains(&path) {
            return Access::All;
        }
        let mut keyspaces = self.0.get(path).cloned().unwrap_or_default();
        let reserved = RESERVED_KEYSPACES.iter().filter(|(holder, _)| *holder == path);
        keyspaces.extend(reserved.map(|(_, keyspace)| *keyspace));
        Access::Some(keyspaces)
    }

    /// Returns the access of local plaintext connections, if the server accepts them.
    pub fn plaintext_access() -> Access {
        Access::Some(BTreeSet::from([DEFAULT]))
    }
}

impl Access {
    /// Returns whether `keyspace` may be accessed. `None` stands for the key ranges outside all keyspaces.
    pub fn allows(&self, keyspace: Option<KeyspaceId>) -> bool {
        match (self, keyspace) {
            (Access::All, _) => true,
            (Access::Some(keyspaces), Some(id)) => keyspaces.contains(&id),
            (Access::Some(_), None) => false,
        }
    }

    /// Returns the keyspace for an API V1 client, which cannot select one: `DEFAULT` if it is accessible,
    /// otherwise the client's only keyspace.
    pub fn v1_keyspace(&self) -> Result<KeyspaceId, NoV1Keyspace> {
        let Access::Some(keyspaces) = self else {
            return Ok(DEFAULT);
        };
        if keyspaces.contains(&DEFAULT) {
            return Ok(DEFAULT);
        }
        if keyspaces.len() > 1 {
            return Err(NoV1Keyspace::Ambiguous);
        }
        keyspaces.first().copied().ok_or(NoV1Keyspace::NoAccess)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_v1_client_gets_default_or_its_only_database() {
        let keyspace_for =
            |ids: &[u32]| Access::Some(ids.iter().copied().map(KeyspaceId).collect()).v1_keyspace();
        assert_eq!(Access::All.v1_keyspace(), Ok(DEFAULT));
        // Keyspace 0 is `DEFAULT`.
        assert_eq!(keyspace_for(&[0, 7]), Ok(DEFAULT));
        assert_eq!(keyspace_for(&[7]), Ok(KeyspaceId(7)));
        assert_eq!(keyspace_for(&[7, 8]), Err(NoV1Keyspace::Ambiguous));
        assert_eq!(keyspace_for(&[]), Err(NoV1Keyspace::NoAccess));
    }

    #[test]
    fn identities_access_only_granted_and_own_reserved_keyspaces() {
        let mut grants = Grants::default();
        grants.add("tenant/a", KeyspaceId(7));
        // Grants of reserved keyspaces must have no effect.
        grants.add("tenant/a", IAM);
        grants.add("tenant/a", METRICS);
        let table = [
            ("tenant/a", Some(KeyspaceId(7)), true),
            ("tenant/a", Some(KeyspaceId(8)), false),
            ("tenant/a", Some(DEFAULT), false),
            ("tenant/a", Some(IAM), false),
            ("tenant/a", Some(METRICS), false),
            ("tenant/a", None, false),
            ("tenant/b", Some(KeyspaceId(7)), false),
            ("service/aegis", Some(IAM), true),
            ("service/aegis", Some(DEFAULT), false),
            ("service/aegis", Some(METRICS), false),
            ("service/plasmavmc", Some(IAM), false),
            ("operator/root", Some(IAM), true),
            ("operator/root", None, true),
        ];
        for (identity, keyspace, expected) in table {
            assert_eq!(
                grants.access_for(identity).allows(keyspace),
                expected,
                "{identity} {keyspace:?}"
            );
        }
        assert!(Grants::plaintext_access().allows(Some(DEFAULT)));
        assert!(!Grants::plaintext_access().allows(Some(IAM)));
    }
}
