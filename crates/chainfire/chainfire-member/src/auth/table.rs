//! The fixed access table: which keys a client may use, based on how it connected. The entries for services
//! come from `hearth_node::roles`.
//!
//! The table is fixed because every other service, including Aegis, stores its rules in Chainfire.
//! Permissions here cannot depend on a service that starts later.

use chainfire_core::{KeyRange, Op, OpError, Txn};
use hearth_node::roles::{ROLES, StoreAccess};
use hearth_service::{
    server::{ExternalClient, LoopbackUser},
    tls::{CommonName, PeerIdentity, Plaintext},
};
use http::Extensions;

/// The operator's identity, which has unrestricted access.
const OPERATOR: &str = "operator/root";
/// The service that may change membership, to remove the members on hosts that leave the cluster.
const CHANGES_MEMBERS: &str = "service/kindling";
/// Key prefixes of Hearth's services. Tools may only read them; local users may neither read nor write them.
pub(super) const HEARTH_PREFIXES: &[&str] =
    &["/aegis/", "/plasmavmc/", "/flashdns/", "/flaredb/", "/kindling/"];
/// Prefix of a node's identity. The node's name follows it.
const NODE: &str = "node/";
/// A node may access exactly these keys, each followed by its name: its agent's session, and its fencing
/// guard's record and lease.
const NODE_KEYS: [&str; 3] = [
    "/plasmavmc/v1/sessions/",
    "/plasmavmc/v1/guards/",
    "/plasmavmc/v1/guardleases/",
];

/// A connection's entry in the fixed access table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rights {
    Unlimited,
    Service {
        read_write: &'static [&'static str],
        read: &'static [&'static str],
        changes_members: bool,
    },
    /// A node, which may access only its own keys.
    Node {
        keys: [String; NODE_KEYS.len()],
    },
    /// A plain-text loopback connection from the user who owns the cluster, or a certificate with only a
    /// common name.
    Tool,
    /// A plain-text connection from any other user of the host. It may use keys outside Hearth's prefixes,
    /// and cannot administer the cluster.
    LocalUser,
    /// TLS without a client certificate. It is treated as a tool once it authenticates as a user, and is
    /// rejected until then.
    Anonymous,
    /// Any client of a standalone member: only etcd's users and roles restrict it.
    Standalone,
    /// An identity that is not in the table. It has no access.
    Nobody,
}

impl Rights {
    /// Classifies a request by the connection details that the listener stored in its extensions.
    pub fn of(extensions: &Extensions) -> Rights {
        if extensions.get::<ExternalClient>().is_some() {
            return Rights::Standalone;
        }
        if let Some(identity) = extensions.get::<PeerIdentity>() {
            return Rights::identity(&identity.path);
        }
        if extensions.get::<Plaintext>().is_some() {
            return match extensions.get::<LoopbackUser>() {
                Some(LoopbackUser::Owner) => Rights::Tool,
                Some(LoopbackUser::Other) | None => Rights::LocalUser,
            };
        }
        if extensions.get::<CommonName>().is_some() {
            return Rights::Tool;
        }
        Rights::Anonymous
    }

    /// Whether this is one of Hearth's own identities, which need no etcd user.
    pub(crate) fn is_house(&self) -> bool {
        matches!(
            self,
            Rights::Unlimited | Rights::Service { .. } | Rights::Node { .. }
        )
    }

    pub(super) fn identity(path: &str) -> Rights {
        if path == OPERATOR {
            return Rights::Unlimited;
        }
        match ROLES
            .iter()
            .find(|role| role.identity == path)
            .map(|role| role.store)
        {
            Some(StoreAccess::Full) => return Rights::Unlimited,
            Some(StoreAccess::Prefixes { write, read }) => {
                return Rights::Service {
                    read_write: write,
                    read,
                    changes_members: path == CHANGES_MEMBERS,
                };
            }
            Some(StoreAccess::Node | StoreAccess::None) | None => {}
        }
        match path.strip_prefix(NODE) {
            Some(node) if !node.is_empty() && !node.contains('/') => Rights::Node {
                keys: NODE_KEYS.map(|prefix| format!("{prefix}{node}")),
            },
            _ => Rights::Nobody,
        }
    }

    /// Checks that every key in the range may be read.
    pub fn read(&self, keys: &KeyRange) -> Result<(), OpError> {
        allow(match self {
            Rights::Unlimited | Rights::Standalone | Rights::Tool | Rights::Anonymous => true,
            Rights::LocalUser => return outside_hearth(keys),
            Rights::Service { read_write, read, .. } => within(read_write, keys) || within(read, keys),
            Rights::Node { keys: own } => own.iter().any(|key| is_key(key, keys)),
            Rights::Nobody => false,
        })
    }

    /// Checks that every key in the range may be written.
    pub fn write(&self, keys: &KeyRange) -> Result<(), OpError> {
        allow(match self {
            Rights::Unlimited | Rights::Standalone => true,
            Rights::Tool | Rights::Anonymous => outside_hearth(keys).is_ok(),
            Rights::LocalUser => return outside_hearth(keys),
            Rights::Service { read_write, .. } => within(read_write, keys),
            Rights::Node { keys: own } => own.iter().any(|key| is_key(key, keys)),
            Rights::Nobody => false,
        })
    }

    /// Checks every comparison and operation of a transaction, on both branches.
    pub fn txn(&self, txn: &Txn) -> Result<(), OpError> {
        for compare in &txn.compare {
            self.read(&compare.keys)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => self.read(&range.keys)?,
                Op::Put(put) => self.write(&KeyRange::single(put.key.clone()))?,
                Op::Delete(delete) => self.write(&delete.keys)?,
                Op::Txn(txn) => self.txn(txn)?,
                Op::Nothing => {}
            }
        }
        Ok(())
    }

    /// Checks that cluster-wide operations, such as compaction and moving the leader, are allowed.
    pub fn administer(&self) -> Result<(), OpError> {
        self.not_local_user()?;
        allow(matches!(
            self,
            Rights::Unlimited | Rights::Standalone | Rights::Tool | Rights::Anonymous
        ))
    }

    /// Rejects local users and accepts every other class.
    pub(crate) fn not_local_user(&self) -> Result<(), OpError> {
        match self {
            Rights::LocalUser => Err(OpError::OwnerRequired),
            _ => Ok(()),
        }
    }

    /// Checks that adding and removing members is allowed.
    pub fn change_members(&self) -> Result<(), OpError> {
        match self {
            Rights::Service {
                changes_members: true,
                ..
            } => Ok(()),
            _ => self.administer(),
        }
    }

    /// Checks that requests which name no keys are allowed: member list, status and leases.
    pub fn known(&self) -> Result<(), OpError> {
        allow(*self != Rights::Nobody)
    }
}

fn allow(allowed: bool) -> Result<(), OpError> {
    if allowed {
        Ok(())
    } else {
        Err(OpError::PermissionDenied)
    }
}

fn outside_hearth(keys: &KeyRange) -> Result<(), OpError> {
    if HEARTH_PREFIXES
        .iter()
        .any(|prefix| keys.touches_prefix(prefix.as_bytes()))
    {
        return Err(OpError::KeyReserved);
    }
    Ok(())
}

fn within(prefixes: &[&str], keys: &KeyRange) -> bool {
    prefixes
        .iter()
        .any(|prefix| keys.within_prefix(prefix.as_bytes()))
}

fn is_key(key: &str, keys: &KeyRange) -> bool {
    keys.is_single() && keys.start().as_ref() == key.as_bytes()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn keys(text: &'static str) -> KeyRange {
        let (key, end) = text.split_once("..").unwrap_or((text, ""));
        let end = if end == "*" { "\0" } else { end };
        KeyRange::new(
            Bytes::from_static(key.as_bytes()),
            Bytes::copy_from_slice(end.as_bytes()),
        )
    }

    /// Each row is a key range and each column an identity: `r` for read, `w` for write, `-` for denied.
    #[test]
    fn rights_matrix() {
        let callers = [
            Rights::identity("service/chainfire"),
            Rights::identity("operator/root"),
            Rights::identity("service/aegis"),
            Rights::identity("service/flashdns"),
            Rights::identity("service/plasmavmc"),
            Rights::identity("node/n1"),
            Rights::Tool,
            Rights::Nobody,
        ];
        //                                        chainfire root aegis dns vmc node tool nobody
        let table = [
            ("/aegis/v1/secret/x", "rw rw rw -- -- -- r- --"),
            ("/aegis/v1/public/x", "rw rw rw r- r- -- r- --"),
            ("/aegis/v1/public/../aegis/v1/public0", "rw rw rw r- r- -- r- --"),
            ("/aegis/v1/public/../aegis/v1/z", "rw rw rw -- -- -- r- --"),
            ("/flashdns/v1/zones/x", "rw rw -- rw -- -- r- --"),
            ("/plasmavmc/v1/names/p/n", "rw rw -- r- rw -- r- --"),
            ("/plasmavmc/v1/vms/p/v", "rw rw -- -- rw -- r- --"),
            ("/plasmavmc/v1/sessions/n1", "rw rw -- -- rw rw r- --"),
            ("/plasmavmc/v1/sessions/n10", "rw rw -- -- rw -- r- --"),
            ("/plasmavmc/v1/guards/n1", "rw rw -- -- rw rw r- --"),
            ("/plasmavmc/v1/guardleases/n1", "rw rw -- -- rw rw r- --"),
            ("/plasmavmc/v1/guards/n2", "rw rw -- -- rw -- r- --"),
            (
                "/plasmavmc/v1/sessions/n1../plasmavmc/v1/sessions/n2",
                "rw rw -- -- rw -- r- --",
            ),
            ("/kindling/v1/machines/n1", "rw rw -- -- -- -- r- --"),
            ("/other", "rw rw -- -- -- -- rw --"),
            ("/b../c", "rw rw -- -- -- -- rw --"),
            ("/a..*", "rw rw -- -- -- -- r- --"),
            ("/zzz..*", "rw rw -- -- -- -- rw --"),
            ("\0..*", "rw rw -- -- -- -- r- --"),
        ];
        for (range, expected) in table {
            let keys = match range.split_once("/../") {
                Some((key, end)) => {
                    KeyRange::new(Bytes::from(format!("{key}/")), Bytes::from(format!("/{end}")))
                }
                None => keys(range),
            };
            let found: Vec<String> = callers
                .iter()
                .map(|caller| {
                    let read = if caller.read(&keys).is_ok() { 'r' } else { '-' };
                    let write = if caller.write(&keys).is_ok() { 'w' } else { '-' };
                    format!("{read}{write}")
                })
                .collect();
            assert_eq!(found.join(" "), expected, "{range}");
        }
    }

    #[test]
    fn a_local_user_reaches_no_key_of_any_service() {
        for role in ROLES {
            let StoreAccess::Prefixes { write, .. } = role.store else {
                continue;
            };
            for prefix in write {
                let reserved = HEARTH_PREFIXES
                    .iter()
                    .find(|reserved| prefix.starts_with(**reserved));
                assert!(
                    reserved.is_some_and(|reserved| OpError::KeyReserved.text().contains(reserved)),
                    "{prefix}"
                );
            }
        }
        let refused = Err(OpError::KeyReserved);
        for (range, expected) in [
            ("/aegis/", refused),
            ("/kindling/v1/x", refused),
            ("/..0", refused),
            ("\0..*", refused),
            ("/aegis../aegis/\0", refused),
            ("/b../g", refused),
            ("/plasmavmc/z..*", refused),
            ("/aegis", Ok(())),
            ("/a../aegis/", Ok(())),
            ("/aegis0../flaredb/", Ok(())),
            ("/plasmavmc0..*", Ok(())),
        ] {
            assert_eq!(Rights::LocalUser.read(&keys(range)), expected, "{range}");
            assert_eq!(Rights::LocalUser.write(&keys(range)), expected, "{range}");
        }
    }

    #[test]
    fn plain_text_from_an_unidentified_user_is_not_the_owner() {
        let mut extensions = Extensions::new();
        extensions.insert(Plaintext);
        assert_eq!(Rights::of(&extensions), Rights::LocalUser);
        extensions.insert(LoopbackUser::Owner);
        assert_eq!(Rights::of(&extensions), Rights::Tool);
    }

    #[test]
    fn kindling_changes_members_and_nothing_else_that_concerns_everybody() {
        let kindling = Rights::identity("service/kindling");
        assert!(kindling.change_members().is_ok() && kindling.administer().is_err());
        assert!(kindling.write(&keys("/kindling/v1/machines/n1")).is_ok());
        assert!(kindling.read(&keys("/plasmavmc/v1/vms/p/v")).is_err());
        for other in ["service/aegis", "node/n1", "service/unknown"] {
            assert!(Rights::identity(other).change_members().is_err(), "{other}");
        }
        assert!(Rights::identity("operator/root").change_members().is_ok());
    }

    #[test]
    fn the_flaredb_gateway_writes_only_its_idempotency_records() {
        let gateway = Rights::identity("service/flaredb-gateway");
        assert!(gateway.write(&keys("/flaredb/v1/requests/x")).is_ok());
        assert!(gateway.read(&keys("/flaredb/v1/tso")).is_err());
        assert_eq!(Rights::identity("service/flaredb"), Rights::Nobody);
    }

    #[test]
    fn strange_identities_are_nobody() {
        for path in [
            "",
            "node/",
            "node/a/b",
            "service/",
            "service/unknown",
            "operator/root/x",
            "user/root",
        ] {
            assert_eq!(Rights::identity(path), Rights::Nobody, "{path}");
        }
    }
}
