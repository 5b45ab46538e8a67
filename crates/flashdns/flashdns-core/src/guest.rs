//! Tenant isolation: which names a guest VM can see.
//!
//! A guest sees its own tenant's names, the names that belong to no tenant, and the names in its private
//! network.
//!
//! ```text
//!   name                                       visible to
//!   hearth.internal. (the shared domain)       all clients
//!   www.hearth.internal.                       all clients
//!   web.a.hearth.internal.                     guests of tenant a, and clients that are not guests
//!   db.a.hearth.internal. in network 7         guests in network 7
//! ```
//! Any other name is answered as if it did not exist. Other tenants' zones are recognized as the siblings of
//! the guest's own zone.

use crate::{
    name::{DnsName, parent},
    node::Node,
    rr::Rtype,
};

/// The ID of the network that all tenants share. Its hosts are visible to all clients.
pub(crate) const SHARED_NETWORK: u16 = 0;

/// A guest VM that sends a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guest {
    /// The zone of the guest's tenant. Its parent is the domain that all tenants share.
    pub zone: DnsName,
    /// ID of the guest's private network, or 0 for the network that all tenants share.
    pub network: u16,
}

/// The visibility of a name in the tree to a guest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameVisibility {
    Visible,
    /// An empty non-terminal in a reverse zone. The name itself is hidden, but the guest may own an address
    /// below it.
    EmptyReverseName,
    /// The name and its subtree are treated as nonexistent.
    Hidden,
}

/// Whether the first label of `name` is a valid tenant name: letters, digits and `-`, as in host names.
fn has_tenant_label(name: &[u8]) -> bool {
    let label = name
        .split_first()
        .and_then(|(length, rest)| rest.get(..usize::from(*length)));
    let Some([first, rest @ ..]) = label else {
        return false;
    };
    first.is_ascii_alphabetic()
        && rest.last() != Some(&b'-')
        && rest
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-')
}

impl Guest {
    /// Returns the suffix of `name` that is a direct child of the shared domain, or `None` if `name` is not
    /// below that domain.
    fn domain_child<'n>(&self, name: &'n [u8]) -> Option<&'n [u8]> {
        let shared_domain = parent(self.zone.wire())?;
        let mut suffix = name;
        loop {
            let parent_name = parent(suffix)?;
            if parent_name.eq_ignore_ascii_case(shared_domain) {
                return Some(suffix);
            }
            suffix = parent_name;
        }
    }

    fn is_other_tenant(&self, child: &[u8]) -> bool {
        has_tenant_label(child) && !child.eq_ignore_ascii_case(self.zone.wire())
    }

    /// Whether a name is below the apex of another tenant's zone.
    pub(crate) fn is_foreign(&self, name: &[u8]) -> bool {
        self.domain_child(name).is_some_and(|child| {
            let is_below_child = child.len() < name.len();
            is_below_child && self.is_other_tenant(child)
        })
    }

    /// Whether a name is the shared domain or one of its direct children.
    pub(crate) fn is_common(&self, name: &[u8]) -> bool {
        let is_shared_domain = Some(name) == parent(self.zone.wire());
        let is_direct_child = self
            .domain_child(name)
            .is_some_and(|child| child.len() == name.len());
        is_shared_domain || is_direct_child
    }

    /// Returns the visibility of a name to this guest. `name` must be lower case.
    pub(crate) fn visibility(&self, name: &[u8], node: Node<'_>) -> NameVisibility {
        let has_records = node.sets().next().is_some();
        if let Some(child) = self.domain_child(name) {
            // A direct child of the shared domain that has records of its own, such as `www`, belongs to no
            // tenant.
            let is_shared_host = child.len() == name.len() && has_records;
            return if self.is_other_tenant(child) && !is_shared_host {
                NameVisibility::Hidden
            } else {
                NameVisibility::Visible
            };
        }
        let is_reverse_name = name.ends_with(b"\x04arpa\0");
        if !is_reverse_name {
            return NameVisibility::Visible;
        }
        if !has_records {
            return NameVisibility::EmptyReverseName;
        }
        // A reverse name is hidden if one of its PTR records points into another tenant's zone.
        let mut targets = node.set(Rtype::PTR).into_iter().flat_map(|set| set.rdatas());
        if targets.any(|target| self.is_foreign(target)) {
            NameVisibility::Hidden
        } else {
            NameVisibility::Visible
        }
    }
}
