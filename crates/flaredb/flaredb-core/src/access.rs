//! Which keyspaces a caller reaches, by its certificate. kvproto carries no token: this is all there is.

use std::collections::{BTreeMap, BTreeSet};

use crate::keys::{DEFAULT, IAM, KeyspaceId, METRICS};

/// Identities that reach everything: the database's own, and the operator's break-glass.
const UNLIMITED: [&str; 3] = ["service/flaredb", "service/flaredb-pd", "operator/root"];
/// Who reaches the reserved keyspaces, and what else besides what the configuration grants.
const RESERVED: [(&str, KeyspaceId); 2] = [("service/aegis", IAM), ("service/metrics", METRICS)];

/// What one caller reaches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// Every keyspace, and the gaps between them.
    All,
    /// These keyspaces.
    Some(BTreeSet<KeyspaceId>),
}

/// Why a certificate selects no keyspace for an API V1 client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoV1Keyspace {
    /// It has access to none.
    #[error(
        "this certificate has no access to any database; it may be revoked, so get a new one with `hearth db credentials`"
    )]
    NoAccess,
    /// It has access to several.
    #[error(
        "this certificate has access to several databases, and an API V1 client cannot choose one; use a certificate from \
         `hearth db credentials`"
    )]
    Ambiguous,
}

/// Grants of the configuration: keyspaces by identity path (`tenant/acme`). The reserved keyspaces cannot be granted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants(BTreeMap<String, BTreeSet<KeyspaceId>>);

impl Grants {
    /// Adds a grant; those of the reserved keyspaces are left out.
    pub fn add(&mut self, identity: &str, keyspace: KeyspaceId) {
        if RESERVED.iter().all(|(_, reserved)| *reserved != keyspace) {
            self.0.entry(identity.to_owned()).or_default().insert(keyspace);
        }
    }

    /// What the holder of a certificate reaches.
    pub fn of_identity(&self, path: &str) -> Access {
        if UNLIMITED.contains(&path) {
            return Access::All;
        }
        let mut reached = self.0.get(path).cloned().unwrap_or_default();
        let reserved = RESERVED.iter().filter(|(holder, _)| *holder == path);
        reached.extend(reserved.map(|(_, keyspace)| *keyspace));
        Access::Some(reached)
    }

    /// What plain text from this machine reaches, where that is switched on.
    pub fn of_plaintext() -> Access {
        Access::Some(BTreeSet::from([DEFAULT]))
    }
}

impl Access {
    /// Whether the keyspace is reached; `None`: a part of the key space that belongs to no keyspace.
    pub fn reaches(&self, keyspace: Option<KeyspaceId>) -> bool {
        match (self, keyspace) {
            (Access::All, _) => true,
            (Access::Some(reached), Some(id)) => reached.contains(&id),
            (Access::Some(_), None) => false,
        }
    }

    /// The keyspace of an API V1 client, which cannot name one: `DEFAULT` if it has access to that, else its only one.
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
