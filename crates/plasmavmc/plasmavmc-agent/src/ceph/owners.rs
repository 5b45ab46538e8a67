//! The owner records of RBD volumes, which determine the Ceph clients that a node must blocklist when it
//! takes a volume over. A volume's epoch rises each time the volume passes to another node.
//!
//! ```text
//!   VOLUME EPOCH NODE           the node has claimed the volume in that epoch
//!   VOLUME EPOCH NODE ADDRESS   and the Ceph client at that address has opened it
//! ```
//!
//! Records are only added and removed, never changed, so two claims cannot overwrite each other. Each
//! claimant writes its record and then reads all records, and the one with the lower epoch gives up.

use std::collections::BTreeSet;
use std::fmt;

use plasmavmc_core::fence::{OpenRefused, Owner, may_open};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnerRecord {
    pub(super) volume: String,
    pub(super) owner: Owner,
    /// The address of the Ceph client that opened the volume. `None` in the record of a claim.
    pub(super) client: Option<String>,
}

impl OwnerRecord {
    /// Parses a record. Returns `None` unless the line has exactly the format that this version writes.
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
        // Formatting the record again reveals extra words and an epoch that is not zero-padded.
        let is_canonical = record.to_string() == line;
        is_canonical.then_some(record)
    }
}

impl fmt::Display for OwnerRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The epoch is zero-padded so that records sort by epoch. Records are listed in pages, while a new
        // claimant may be replacing them. Its record sorts after those that it removes, so a listing that
        // misses the removed records still finds the new one.
        write!(f, "{} {:020} {}", self.volume, self.owner.epoch, self.owner.node)?;
        if let Some(client) = &self.client {
            write!(f, " {client}")?;
        }
        Ok(())
    }
}

/// Rejects `claimant` if the volume was claimed in a later epoch, or by another node in the same epoch.
pub(super) fn check(records: &[OwnerRecord], claimant: &Owner) -> Result<(), OpenRefused> {
    // RBD's lock passes to any client that requests it, so only the epochs decide.
    let has_lock = true;
    // Start with the newest record, so that a refusal names the current owner.
    for record in records.iter().rev() {
        may_open(Some(&record.owner), claimant, has_lock)?;
    }
    Ok(())
}

/// Returns the recorded clients of other nodes. Such a client may be disconnected from Ceph, and so missing
/// from the image's watchers, and still reconnect later. This node's earlier clients are excluded, because
/// the agent has seen them close the volume or exit.
pub(super) fn foreign_clients(records: &[OwnerRecord], claimant: &Owner) -> BTreeSet<String> {
    let foreign = records.iter().filter(|record| record.owner.node != claimant.node);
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
        // Node `a` claimed and opened the volume `v` in epoch 3, and node `b` did so in epoch 10.
        let records = [
            "v 00000000000000000003 a",
            "v 00000000000000000003 a 10.0.0.1:0/77",
            "v 00000000000000000010 b",
            "v 00000000000000000010 b [::1]:0/88",
        ]
        .map(|line| OwnerRecord::parse(line).unwrap());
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
    fn a_record_in_an_unknown_format_is_not_parsed() {
        for line in [
            "v",
            "v 3 a",
            "v 00000000000000000003",
            "v 00000000000000000003 a x y",
        ] {
            assert_eq!(OwnerRecord::parse(line), None, "{line}");
        }
    }
}
