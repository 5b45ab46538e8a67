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
const MEMBERSHIP_SERVICE: &str = "service/kindling";
/// Key prefixes of Hearth's services. Tools may only read them; local users may neither read nor write them.
pub(super) const HEARTH_PREFIXES: &[&str] =
    &["/aegis/", "/plasmavmc/", "/flashdns/", "/flaredb/", "/kindling/"];
/// Prefix of a node's identity. The node's name follows it.
const NODE_IDENTITY_PREFIX: &str = "node/";
/// A node may access exactly these keys, each followed by the node's name. The first is the session of its
/// agent. The others are the record and the lease of its guard, the process that fences the node's VMs.
const NODE_KEY_PREFIXES: [&str; 3] = [
    "/plasmavmc/v1/sessions/",
    "/plasmavmc/v1/guards/",
    "/plasmavmc/v1/guardleases/",
];

/// A connection's entry in the fixed access table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessClass {
    /// The operator, or a service that may use the whole store.
    Unlimited,
    /// One of Hearth's services, with the key prefixes that it may use.
    Service {
        read_write: &'static [&'static str],
        read: &'static [&'static str],
        changes_members: bool,
    },
    /// A node, which may access only its own keys.
    Node { keys: [String; NODE_KEY_PREFIXES.len()] },
    /// A client such as `etcdctl`: a plain-text loopback connection from the user who owns the cluster, or a
    /// certificate with only a common name.
    Tool,
    /// A plain-text connection from any other user of the host. It may use keys outside Hearth's prefixes,
    /// and cannot administer the cluster.
    LocalUser,
    /// TLS without a client certificate. It is treated as a tool once it authenticates as a user, and is
    /// rejected until then.
    Anonymous,
    /// Any client of a member that runs outside Hearth. Only etcd's users and roles restrict it.
    Standalone,
    /// An identity that is not in the table. It has no access.
    Denied,
}

impl AccessClass {
    /// Classifies a request by the connection details that the listener stored in its extensions.
    pub fn from_extensions(extensions: &Extensions) -> AccessClass {
        if extensions.get::<ExternalClient>().is_some() {
            return AccessClass::Standalone;
        }
        if let Some(identity) = extensions.get::<PeerIdentity>() {
            return AccessClass::from_identity(&identity.path);
        }
        if extensions.get::<Plaintext>().is_some() {
            return match extensions.get::<LoopbackUser>() {
                Some(LoopbackUser::Owner) => AccessClass::Tool,
                Some(LoopbackUser::Other) | None => AccessClass::LocalUser,
            };
        }
        if extensions.get::<CommonName>().is_some() {
            return AccessClass::Tool;
        }
        AccessClass::Anonymous
    }

    /// Whether this is one of Hearth's own identities, which need no etcd user.
    pub(crate) fn is_hearth_identity(&self) -> bool {
        matches!(
            self,
            AccessClass::Unlimited | AccessClass::Service { .. } | AccessClass::Node { .. }
        )
    }

    /// Classifies a certificate's identity, such as `service/aegis` or `node/n1`.
    pub(super) fn from_identity(path: &str) -> AccessClass {
        if path == OPERATOR {
            return AccessClass::Unlimited;
        }
        let role = ROLES.iter().find(|role| role.identity == path);
        match role.map(|role| role.store) {
            Some(StoreAccess::Full) => return AccessClass::Unlimited,
            Some(StoreAccess::Prefixes { write, read }) => {
                return AccessClass::Service {
                    read_write: write,
                    read,
                    changes_members: path == MEMBERSHIP_SERVICE,
                };
            }
            // The match below accepts a node and denies every other identity.
            Some(StoreAccess::Node | StoreAccess::None) | None => {}
        }
        match path.strip_prefix(NODE_IDENTITY_PREFIX) {
            Some(node) if !node.is_empty() && !node.contains('/') => AccessClass::Node {
                keys: NODE_KEY_PREFIXES.map(|prefix| format!("{prefix}{node}")),
            },
            _ => AccessClass::Denied,
        }
    }

    /// Checks that every key in the range may be read.
    pub fn check_read(&self, keys: &KeyRange) -> Result<(), OpError> {
        match self {
            AccessClass::Unlimited | AccessClass::Standalone | AccessClass::Tool | AccessClass::Anonymous => {
                Ok(())
            }
            AccessClass::LocalUser => check_outside_hearth_prefixes(keys),
            AccessClass::Service { read_write, read, .. } => {
                allow_if(within_any_prefix(read_write, keys) || within_any_prefix(read, keys))
            }
            AccessClass::Node { keys: node_keys } => allow_if(is_one_of(node_keys, keys)),
            AccessClass::Denied => Err(OpError::PermissionDenied),
        }
    }

    /// Checks that every key in the range may be written.
    pub fn check_write(&self, keys: &KeyRange) -> Result<(), OpError> {
        match self {
            AccessClass::Unlimited | AccessClass::Standalone => Ok(()),
            AccessClass::Tool | AccessClass::Anonymous => {
                allow_if(check_outside_hearth_prefixes(keys).is_ok())
            }
            // The same rule as for a tool, but with an error that explains the restriction.
            AccessClass::LocalUser => check_outside_hearth_prefixes(keys),
            AccessClass::Service { read_write, .. } => allow_if(within_any_prefix(read_write, keys)),
            AccessClass::Node { keys: node_keys } => allow_if(is_one_of(node_keys, keys)),
            AccessClass::Denied => Err(OpError::PermissionDenied),
        }
    }

    /// Checks every comparison and operation of a transaction, on both branches.
    pub fn check_txn(&self, txn: &Txn) -> Result<(), OpError> {
        for compare in &txn.compare {
            self.check_read(&compare.keys)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => self.check_read(&range.keys)?,
                Op::Put(put) => self.check_write(&KeyRange::single(put.key.clone()))?,
                Op::Delete(delete) => self.check_write(&delete.keys)?,
                Op::Txn(txn) => self.check_txn(txn)?,
                Op::Unset => {}
            }
        }
        Ok(())
    }

    /// Checks that cluster-wide operations, such as compaction and moving the leader, are allowed. An
    /// anonymous connection passes here, because the check of etcd's users and roles restricts it.
    pub fn check_admin(&self) -> Result<(), OpError> {
        // Checked separately, so that a local user gets a more specific error.
        self.check_not_local_user()?;
        allow_if(matches!(
            self,
            AccessClass::Unlimited | AccessClass::Standalone | AccessClass::Tool | AccessClass::Anonymous
        ))
    }

    /// Rejects local users and accepts every other class.
    pub(crate) fn check_not_local_user(&self) -> Result<(), OpError> {
        match self {
            AccessClass::LocalUser => Err(OpError::OwnerRequired),
            _ => Ok(()),
        }
    }

    /// Checks that adding and removing members is allowed.
    pub fn check_change_members(&self) -> Result<(), OpError> {
        match self {
            AccessClass::Service {
                changes_members: true,
                ..
            } => Ok(()),
            _ => self.check_admin(),
        }
    }

    /// Rejects an identity that is not in the table. Requests that name no keys (member list, status and
    /// leases) need no other check against the table.
    pub fn check_known_identity(&self) -> Result<(), OpError> {
        allow_if(*self != AccessClass::Denied)
    }
}

fn allow_if(allowed: bool) -> Result<(), OpError> {
    if allowed {
        Ok(())
    } else {
        Err(OpError::PermissionDenied)
    }
}

fn check_outside_hearth_prefixes(keys: &KeyRange) -> Result<(), OpError> {
    if HEARTH_PREFIXES
        .iter()
        .any(|prefix| keys.touches_prefix(prefix.as_bytes()))
    {
        return Err(OpError::KeyReserved);
    }
    Ok(())
}

fn within_any_prefix(prefixes: &[&str], keys: &KeyRange) -> bool {
    prefixes
        .iter()
        .any(|prefix| keys.within_prefix(prefix.as_bytes()))
}

/// Whether `keys` selects a single key, and that key is in `allowed_keys`.
fn is_one_of(allowed_keys: &[String], keys: &KeyRange) -> bool {
    keys.is_single()
        && allowed_keys
            .iter()
            .any(|key| keys.start().as_ref() == key.as_bytes())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// Parses `a` (one key), `a..c` (exclusive end) or `a..*` (unbounded). The text is not a path, so in
    /// `/a/../b` the range runs from `/a/` to `/b`.
    fn keys(text: &'static str) -> KeyRange {
        let (key, end) = text.split_once("..").unwrap_or((text, ""));
        let end = if end == "*" { "\0" } else { end };
        KeyRange::new(
            Bytes::from_static(key.as_bytes()),
            Bytes::copy_from_slice(end.as_bytes()),
        )
    }

    /// Formats the rights on `keys` as two characters: `r` for read, `w` for write, `-` for denied.
    fn rights(access: &AccessClass, keys: &KeyRange) -> String {
        let read = if access.check_read(keys).is_ok() { 'r' } else { '-' };
        let write = if access.check_write(keys).is_ok() {
            'w'
        } else {
            '-'
        };
        format!("{read}{write}")
    }

    /// Each row is a key range, followed by the [`rights`] of each of the `callers`, in order.
    #[test]
    fn access_matrix() {
        let callers = [
            AccessClass::from_identity("service/chainfire"),
            AccessClass::from_identity("operator/root"),
            AccessClass::from_identity("service/aegis"),
            AccessClass::from_identity("service/flashdns"),
            AccessClass::from_identity("service/plasmavmc"),
            AccessClass::from_identity("node/n1"),
            AccessClass::Tool,
            AccessClass::Denied,
        ];
        // Columns: chainfire, operator, aegis, flashdns, plasmavmc, node n1, tool, denied.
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
            let keys = keys(range);
            let actual: Vec<String> = callers.iter().map(|caller| rights(caller, &keys)).collect();
            assert_eq!(actual.join(" "), expected, "{range}");
        }
    }

    #[test]
    fn local_user_cannot_access_service_keys() {
        // Every prefix that a service writes is reserved, and the error message names the reserved prefix.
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
            // Each of these overlaps a service's prefix. `0` is the byte after `/`.
            ("/aegis/", refused),
            ("/kindling/v1/x", refused),
            ("/..0", refused),
            ("\0..*", refused),
            ("/aegis../aegis/\0", refused),
            ("/b../g", refused),
            ("/plasmavmc/z..*", refused),
            // Each of these lies just outside the prefixes.
            ("/aegis", Ok(())),
            ("/a../aegis/", Ok(())),
            ("/aegis0../flaredb/", Ok(())),
            ("/plasmavmc0..*", Ok(())),
        ] {
            assert_eq!(
                AccessClass::LocalUser.check_read(&keys(range)),
                expected,
                "{range}"
            );
            assert_eq!(
                AccessClass::LocalUser.check_write(&keys(range)),
                expected,
                "{range}"
            );
        }
    }

    #[test]
    fn plain_text_from_an_unidentified_user_is_not_the_owner() {
        let mut extensions = Extensions::new();
        extensions.insert(Plaintext);
        assert_eq!(AccessClass::from_extensions(&extensions), AccessClass::LocalUser);
        extensions.insert(LoopbackUser::Owner);
        assert_eq!(AccessClass::from_extensions(&extensions), AccessClass::Tool);
    }

    #[test]
    fn kindling_may_change_members_but_not_administer() {
        let kindling = AccessClass::from_identity("service/kindling");
        assert!(kindling.check_change_members().is_ok());
        assert!(kindling.check_admin().is_err());
        assert!(kindling.check_write(&keys("/kindling/v1/machines/n1")).is_ok());
        assert!(kindling.check_read(&keys("/plasmavmc/v1/vms/p/v")).is_err());
        for other in ["service/aegis", "node/n1", "service/unknown"] {
            assert!(
                AccessClass::from_identity(other).check_change_members().is_err(),
                "{other}"
            );
        }
        assert!(
            AccessClass::from_identity("operator/root")
                .check_change_members()
                .is_ok()
        );
    }

    #[test]
    fn the_flaredb_gateway_writes_only_its_idempotency_records() {
        let gateway = AccessClass::from_identity("service/flaredb-gateway");
        assert!(gateway.check_write(&keys("/flaredb/v1/requests/x")).is_ok());
        assert!(gateway.check_read(&keys("/flaredb/v1/tso")).is_err());
        assert_eq!(AccessClass::from_identity("service/flaredb"), AccessClass::Denied);
    }

    #[test]
    fn unknown_identities_are_denied() {
        for path in [
            "",
            "node/",
            "node/a/b",
            "service/",
            "service/unknown",
            "operator/root/x",
            "user/root",
        ] {
            assert_eq!(AccessClass::from_identity(path), AccessClass::Denied, "{path}");
        }
    }
}
