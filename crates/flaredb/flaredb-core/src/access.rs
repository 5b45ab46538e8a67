//! Maps a caller's certificate identity to the keyspaces that it may access. kvproto requests carry no token,
//! so the certificate is the only basis for authorization.

use std::collections::{BTreeMap, BTreeSet};

use crate::keys::{DEFAULT, IAM, KeyspaceId, METRICS};

/// Identities with access to everything: FlareDB's own services and the operator's break-glass identity.
const UNLIMITED: [&str; 3] = ["service/flaredb", "service/flaredb-pd", "operator/root"];
/// The reserved keyspaces, each with the service that may access it in addition to its configured grants.
const RESERVED: [(&str, KeyspaceId); 2] = [("service/aegis", IAM), ("service/metrics", METRICS)];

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
        if RESERVED.iter().all(|(_, reserved)| *reserved != keyspace) {
            self.0.entry(identity.to_owned()).or_default().insert(keyspace);
        }
    }

    /// Returns the access of the certificate whose identity is `path`.
    pub fn of_identity(&self, path: &str) -> Access {
        if UNLIMITED.contains(&path) {
            return Access::All;
        }
        let mut reached = self.0.get(path).cloned().unwrap_or_default();
        let reserved = RESERVED.iter().filter(|(holder, _)| *holder == path);
        reached.extend(reserved.map(|(_, keyspace)| *keyspace));
        Access::Some(reached)
    }

    /// Returns the access of local plaintext connections, if the server accepts them.
    pub fn of_plaintext() -> Access {
        Access::Some(BTreeSet::from([DEFAULT]))
    }
}

impl Access {
    /// Returns whether `keyspace` may be accessed. `None` stands for the key ranges outside all keyspaces.
    pub fn reaches(&self, keyspace: Option<KeyspaceId>) -> bool {
        match (self, keyspace) {
            (Access::All, _) => true,
            (Access::Some(reached), Some(id)) => reached.contains(&id),
            (Access::Some(_), None) => false,
        }
    }

    /// Returns the keyspace for an API V1 client, which cannot select one: `DEFAULT` if it is accessible,
    /// otherwise the client's only keyspace.
    pub fn v1_keyspace(&self) -> Result<KeyspaceId, NoV1Keyspace> {
        match self {
            Access::Some(reached) if !reached.contains(&DEFAULT) => match reached.first() {
                None => Err(NoV1Keyspace::NoAccess),
                Some(only) if reached.len() == 1 => Ok(*only),
                Some(_) => Err(NoV1Keyspace::Ambiguous),
            },
            _ => Ok(DEFAULT),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_v1_client_gets_default_or_its_only_database() {
        let of = |ids: &[u32]| Access::Some(ids.iter().copied().map(KeyspaceId).collect()).v1_keyspace();
        assert_eq!(Access::All.v1_keyspace(), Ok(DEFAULT));
        assert_eq!(of(&[0, 7]), Ok(DEFAULT));
        assert_eq!(of(&[7]), Ok(KeyspaceId(7)));
        assert_eq!(of(&[7, 8]), Err(NoV1Keyspace::Ambiguous));
        assert_eq!(of(&[]), Err(NoV1Keyspace::NoAccess));
    }

    #[test]
    fn who_reaches_what() {
        let mut grants = Grants::default();
        grants.add("tenant/a", KeyspaceId(7));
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
        for (who, keyspace, expected) in table {
            assert_eq!(
                grants.of_identity(who).reaches(keyspace),
                expected,
                "{who} {keyspace:?}"
            );
        }
        assert!(Grants::of_plaintext().reaches(Some(DEFAULT)));
        assert!(!Grants::of_plaintext().reaches(Some(IAM)));
    }
}
