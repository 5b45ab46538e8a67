//! The owner records of RBD volumes, and whom a new holder must blocklist.
//!
//! ```text
//!   VOLUME EPOCH NODE           the node has claimed the volume in that epoch
//!   VOLUME EPOCH NODE ADDRESS   and the Ceph client at that address has opened it
//! ```
//!
//! Records are only added and removed, never changed, so two claims cannot overwrite each other: each writes its record and then
//! reads all of them, and the lower epoch gives up.

use std::collections::BTreeSet;
use std::fmt;

use plasmavmc_core::fence::{OpenRefused, Owner, may_open};

/// One owner record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) volume: String,
    pub(super) owner: Owner,
    pub(super) client: Option<String>,
}

impl Record {
    /// `None` for a line that this build did not write.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let mut words = line.split(' ');
        let record = Self {
            volume: words.next()?.to_owned(),
            owner: Owner {
                epoch: words.next()?.parse().ok()?,
                node: words.next()?.to_owned(),
            },
            client: words.next().map(str::to_owned),
        };
        (record.to_string() == line).then_some(record)
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Padded, so that a listing in pages reaches a later epoch after the records that it replaces.
        write!(f, "{} {:020} {}", self.volume, self.owner.epoch, self.owner.node)?;
        self.client.iter().try_for_each(|client| write!(f, " {client}"))
    }
}

/// Refuses `us` if a later epoch, or another node in the same one, has claimed the volume.
pub(super) fn check(records: &[Record], us: &Owner) -> Result<(), OpenRefused> {
    let mut newest_first = records.iter().rev();
    newest_first.try_for_each(|record| may_open(Some(&record.owner), us, true))
}

/// The clients of other nodes. They may be cut off from Ceph, and so be no watchers, yet return later. This node's earlier clients
/// are not among them: the agent has seen them close the volume or exit.
pub(super) fn foreign_clients(records: &[Record], us: &Owner) -> BTreeSet<String> {
    let foreign = records.iter().filter(|record| record.owner.node != us.node);
    foreign.filter_map(|record| record.client.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(epoch: u64, node: &str) -> Owner {
        Owner {
            epoch,
            node: node.to_owned(),
        }
    }

    #[test]
    fn only_the_latest_claim_passes_and_it_fences_other_nodes() {
        let records = [
            "v 00000000000000000003 a",
            "v 00000000000000000003 a 10.0.0.1:0/77",
            "v 00000000000000000010 b",
            "v 00000000000000000010 b [::1]:0/88",
        ]
        .map(|line| Record::parse(line).unwrap());
        let refusal = |epoch, node| check(&records, &owner(epoch, node)).unwrap_err().to_string();
        assert!(refusal(3, "a").contains("`b` opened the volume in epoch 10"));
        assert!(refusal(10, "a").contains("in the same epoch"));
        check(&records, &owner(10, "b")).unwrap();
        check(&records, &owner(11, "a")).unwrap();
        let fenced = |node| Vec::from_iter(foreign_clients(&records, &owner(11, node)));
        assert_eq!(fenced("b"), ["10.0.0.1:0/77"]);
        assert_eq!(fenced("c"), ["10.0.0.1:0/77", "[::1]:0/88"]);
    }

    #[test]
    fn a_record_in_another_format_is_not_guessed_at() {
        for line in [
            "v",
            "v 3 a",
            "v 00000000000000000003",
            "v 00000000000000000003 a x y",
        ] {
            assert_eq!(Record::parse(line), None, "{line}");
        }
    }
}
