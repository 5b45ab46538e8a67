//! The records of a secondary zone: its tree, and its recent changes for serving IXFR to other secondaries.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    catalog::merge_records,
    dnssec::chain::Chain,
    incoming::ZoneDelta,
    journal::JournalStep,
    limits::MAX_IXFR_RECORDS,
    name::DnsName,
    node::{self, Node},
    packed::ZoneRows,
    primary::{Audience, OwnTreeZone},
    rr::{RRSIG_ORIGINAL_TTL_OFFSET, RrSet, Rtype},
    serial,
    tree::Snapshot,
    wire::u32_at,
};

/// Maximum number of transfers whose changes are retained.
const MAX_HISTORY_ENTRIES: usize = 256;
/// The retained changes may use as much memory as the zone itself, plus this many bytes.
const HISTORY_SLACK_BYTES: usize = 16 << 10;

/// The records that one inbound transfer removed and added.
#[derive(Clone, Debug)]
struct HistoryEntry {
    /// The serial before the transfer. An outbound IXFR can start here, but not at any intermediate serial
    /// that the primary had.
    from_serial: u32,
    /// Estimated memory use.
    bytes: usize,
    step: Arc<JournalStep>,
}

/// One version of a secondary zone. Versions share what has not changed.
#[derive(Clone, Debug)]
pub struct SecondaryTree {
    /// The zone as queries see it.
    served: Arc<OwnTreeZone>,
    soa: Option<RrSet>,
    /// The most recent transfers, oldest first.
    history: VecDeque<HistoryEntry>,
}

impl SecondaryTree {
    /// Creates a zone that has not been transferred or has expired. Queries for it are refused, not answered
    /// from a parent zone.
    #[must_use]
    pub fn empty(apex: &DnsName) -> Self {
        let chain = None;
        let soa = None;
        Self::new(apex, Snapshot::small(), chain, soa, VecDeque::new())
    }

    /// Restores a zone from its saved rows.
    #[must_use]
    pub fn load(apex: &DnsName, saved: &ZoneRows) -> Self {
        let mut tree = Snapshot::small();
        for row in saved.rows() {
            tree.put_row(row);
        }
        let chain = Chain::from_tree(&tree, apex.wire());
        Self::new(apex, tree, chain, Some(saved.soa().clone()), VecDeque::new())
    }

    /// `chain` is the index of the zone's NSEC or NSEC3 records, if the primary signs the zone.
    fn new(
        apex: &DnsName,
        mut tree: Snapshot,
        chain: Option<Chain>,
        soa: Option<RrSet>,
        history: VecDeque<HistoryEntry>,
    ) -> Self {
        tree.serial = soa.as_ref().and_then(serial::of_soa).unwrap_or(0);
        // `presigned` maps each signed apex to its chain. This tree has only one zone.
        let chain_entry = chain.map(|chain| (apex.wire().into(), Arc::new(chain)));
        tree.presigned = Arc::new(chain_entry.into_iter().collect());
        let no_tenant = DnsName::root();
        let served = OwnTreeZone {
            apex: apex.clone(),
            owner: no_tenant,
            audience: Audience::Everyone,
            view: None,
            allow_query: None,
            tree,
        };
        Self {
            served: Arc::new(served),
            soa,
            history,
        }
    }

    /// Returns the next version of the zone. `transfer` must have been computed against this version.
    #[must_use]
    pub fn apply(&self, transfer: &ZoneDelta) -> Self {
        let apex = &self.served.apex;
        let mut tree = self.tree().clone();
        for (name, sets) in transfer.names.iter() {
            tree.put(&name, &servable_sets(&sets));
        }
        // This replaces the old SOA and keeps the other records of the apex.
        let apex_sets = merge_records(vec![transfer.soa.clone()], &tree.sets(apex));
        tree.put(apex, &apex_sets);

        let history = match self.history_entry(transfer, &tree) {
            Some(newest) => self.retained_history(&newest, tree.bytes() + HISTORY_SLACK_BYTES),
            // Without an entry for this transfer, the older entries no longer lead to the current serial.
            None => VecDeque::new(),
        };

        // If the primary signs the zone, keep the index of its NSEC or NSEC3 records up to date.
        let changed_names = node::rows(transfer.names.bytes()).map(Node::name);
        let chain = match self.tree().presigned.get(apex.wire()) {
            Some(previous_chain) => previous_chain.updated(&tree, apex.wire(), changed_names),
            None => Chain::from_tree(&tree, apex.wire()),
        };
        Self::new(apex, tree, chain, Some(transfer.soa.clone()), history)
    }

    /// Returns the most recent entries, ending with `newest`, that fit into `budget_bytes`.
    fn retained_history(&self, newest: &HistoryEntry, mut budget_bytes: usize) -> VecDeque<HistoryEntry> {
        let mut history = VecDeque::new();
        for entry in self
            .history
            .iter()
            .chain([newest])
            .rev()
            .take(MAX_HISTORY_ENTRIES)
        {
            let Some(remaining) = budget_bytes.checked_sub(entry.bytes) else {
                break;
            };
            budget_bytes = remaining;
            history.push_front(entry.clone());
        }
        history
    }

    /// Returns the changes of a transfer. Returns `None` if there are too many, if the serial has not
    /// increased, or if other SOA fields changed, which a journal step cannot express.
    fn history_entry(&self, transfer: &ZoneDelta, after: &Snapshot) -> Option<HistoryEntry> {
        let from_serial = self.serial()?;
        let to_serial = serial::of_soa(&transfer.soa)?;
        let has_same_other_fields = serial::with_serial(self.soa()?, to_serial) == transfer.soa;
        if !serial::is_newer(to_serial, from_serial) || !has_same_other_fields {
            return None;
        }

        let mut step = JournalStep {
            revision: to_serial.into(),
            ..JournalStep::default()
        };
        for (name, _) in transfer.names.iter() {
            step.add_diff(
                &name,
                &comparable_sets(self.tree(), &name),
                &comparable_sets(after, &name),
            );
            if step.removed.len() + step.added.len() > MAX_IXFR_RECORDS {
                return None;
            }
        }

        let mut bytes = size_of::<JournalStep>();
        for rr in step.removed.iter_mut().chain(&mut step.added) {
            // `comparable_sets` has zeroed the TTL of each RRSIG. Restore it from the RDATA.
            if rr.rtype == Rtype::RRSIG {
                rr.ttl_s = u32_at(&rr.rdata, RRSIG_ORIGINAL_TTL_OFFSET)?;
            }
            bytes += size_of_val(rr) + rr.owner.wire().len() + rr.rdata.len();
        }
        Some(HistoryEntry {
            from_serial,
            bytes,
            step: Arc::new(step),
        })
    }

    /// Returns the zone in the form that queries use.
    #[must_use]
    pub fn served(&self) -> &Arc<OwnTreeZone> {
        &self.served
    }

    #[must_use]
    pub fn tree(&self) -> &Snapshot {
        &self.served.tree
    }

    /// Returns `None` if the zone is [empty](Self::empty).
    #[must_use]
    pub fn soa(&self) -> Option<&RrSet> {
        self.soa.as_ref()
    }

    /// Returns `None` if the zone is [empty](Self::empty).
    #[must_use]
    pub fn serial(&self) -> Option<u32> {
        self.soa.is_some().then(|| self.tree().serial())
    }

    /// Returns the changes since `serial`, if they are retained.
    #[must_use]
    pub fn steps_since(&self, serial: u32) -> Option<Vec<Arc<JournalStep>>> {
        let first = self
            .history
            .iter()
            .rposition(|entry| entry.from_serial == serial)?;
        Some(
            self.history
                .range(first..)
                .map(|entry| entry.step.clone())
                .collect(),
        )
    }
}

/// Returns `sets` without any SOA, and without records that conflict with a CNAME.
fn servable_sets(sets: &[RrSet]) -> Vec<RrSet> {
    merge_records(Vec::new(), sets)
}

/// Returns a name's sets for comparison, without the SOA.
///
/// All signatures of a name are stored as one set, although each has its own TTL, which is also in its RDATA.
/// The TTL of that set is zeroed, so that it cannot make unchanged signatures compare as different.
fn comparable_sets(tree: &Snapshot, name: &DnsName) -> Vec<RrSet> {
    let normalize = |set: RrSet| match set.rtype() {
        Rtype::SOA => None,
        Rtype::RRSIG => RrSet::new(Rtype::RRSIG, 0, set.rdatas().to_vec()).ok(),
        _ => Some(set),
    };
    tree.sets(name).into_iter().filter_map(normalize).collect()
}
