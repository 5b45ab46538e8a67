//! Lookups of the records for which a secondary may reject a whole zone: a DNAME that conflicts with other
//! records (RFC 6672), and a very large record set. None of them scans the tree.

use super::Snapshot;
use crate::{name::DnsName, node::Node};

impl Snapshot {
    /// Returns the names that have a DNAME, or a set of more records than every secondary accepts.
    pub fn transfer_hazards(&self) -> impl Iterator<Item = &DnsName> {
        self.hazards.iter()
    }

    #[must_use]
    pub fn has_dname(&self, name: &DnsName) -> bool {
        self.node(name.wire()).is_some_and(Node::has_dname)
    }

    /// Whether any name strictly below `name` has records.
    #[must_use]
    pub fn has_names_below(&self, name: &DnsName) -> bool {
        self.node(name.wire()).is_some_and(|node| node.children() > 0)
    }

    /// Returns the tree as it would be after the records of `names` were deleted.
    #[must_use]
    pub fn without_names<'a>(&self, names: impl IntoIterator<Item = &'a DnsName>) -> Self {
        let mut tree = self.clone();
        for name in names {
            tree.put(name, &[]);
        }
        tree
    }
}
