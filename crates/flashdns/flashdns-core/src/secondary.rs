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
    primary::{Audience, Primary},
    rr::{RRSIG_ORIGINAL_TTL_OFFSET, RrSet, Rtype},
    serial,
    tree::Snapshot,
    wire::u32_at,
};

/// Maximum number of transfers whose changes are retained.
const MAX_DELTAS: usize = 256;
/// The retained changes may use as much memory as the zone itself, plus this many bytes.
const DELTA_SLACK_BYTES: usize = 16 << 10;

/// The changes of one transfer. The primary's intermediate serials are unknown here, so an IXFR can start
/// only at `from`.
#[derive(Clone, Debug)]
struct Delta {
    from: u32,
    bytes: usize,
    step: Arc<JournalStep>,
}

/// One version of a secondary zone. Versions share what has not changed.
#[derive(Clone, Debug)]
pub struct SecondaryTree {
    served: Arc<Primary>,
    soa: Option<RrSet>,
    deltas: VecDeque<Delta>,
}

impl SecondaryTree {
    /// Creates a zone that has not been transferred or has expired. Queries for it are refused, not answered
    /// from a parent zone.
    #[must_use]
    pub fn empty(apex: &DnsName) -> Self {
        Self::new(apex, Snapshot::small(), None, None, VecDeque::new())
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

    fn new(
        apex: &DnsName,
        mut tree: Snapshot,
        chain: Option<Chain>,
        soa: Option<RrSet>,
        deltas: VecDeque<Delta>,
    ) -> Self {
        tree.serial = soa.as_ref().and_then(serial::of_soa).unwrap_or(0);
        let chain = chain.map(|chain| (apex.wire().into(), Arc::new(chain)));
        tree.presigned = Arc::new(chain.into_iter().collect());
        // Queries find every zone that has its own tree as a `Primary`. The root as owner means no tenant.
        let served = Primary {
            apex: apex.clone(),
            owner: DnsName::root(),
            audience: Audience::Everyone,
            tree,
        };
        Self {
            served: Arc::new(served),
            soa,
            deltas,
        }
    }

    /// Returns the next version of the zone. `transfer` must have been computed against this version.
    #[must_use]
    pub fn apply(&self, transfer: &ZoneDelta) -> Self {
        let apex = &self.served.apex;
        let mut tree = self.tree().clone();
        // `merge_records` drops a stored SOA and records that conflict with a CNAME. The apex gets the new SOA.
        for (name, sets) in transfer.names.iter() {
            tree.put(&name, &merge_records(Vec::new(), &sets));
        }
        tree.put(apex, &merge_records(vec![transfer.soa.clone()], &tree.sets(apex)));

        let deltas = match self.delta(transfer, &tree) {
            Some(newest) => self.retained_deltas(&newest, tree.bytes() + DELTA_SLACK_BYTES),
            // Without this transfer's delta, the older ones no longer lead to the current serial.
            None => VecDeque::new(),
        };

        // If the primary signs the zone, keep the index of its NSEC or NSEC3 records up to date.
        let chain = match tree.presigned.get(apex.wire()) {
            Some(chain) => chain.updated(
                &tree,
                apex.wire(),
                node::rows(transfer.names.bytes()).map(Node::name),
            ),
            None => Chain::from_tree(&tree, apex.wire()),
        };
        Self::new(apex, tree, chain, Some(transfer.soa.clone()), deltas)
    }

    /// Returns the most recent deltas, ending with `newest`, that fit into `budget_bytes`.
    fn retained_deltas(&self, newest: &Delta, mut budget_bytes: usize) -> VecDeque<Delta> {
        let mut deltas = VecDeque::new();
        for delta in self.deltas.iter().chain([newest]).rev().take(MAX_DELTAS) {
            let Some(remaining) = budget_bytes.checked_sub(delta.bytes) else {
                break;
            };
            budget_bytes = remaining;
            deltas.push_front(delta.clone());
        }
        deltas
    }

    /// Returns the changes of a transfer. Returns `None` if there are too many, if the serial has not
    /// increased, or if other SOA fields changed, which a journal step cannot express.
    fn delta(&self, transfer: &ZoneDelta, after: &Snapshot) -> Option<Delta> {
        let from = self.serial()?;
        let to = serial::of_soa(&transfer.soa)?;
        if !serial::is_newer(to, from) || serial::with_serial(self.soa()?, to) != transfer.soa {
            return None;
        }
        let mut step = JournalStep {
            revision: to.into(),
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
            // Restore the RRSIG's own TTL from the Original TTL field of its RDATA.
            if rr.rtype == Rtype::RRSIG {
                rr.ttl_s = u32_at(&rr.rdata, RRSIG_ORIGINAL_TTL_OFFSET)?;
            }
            bytes += size_of_val(rr) + rr.owner.wire().len() + rr.rdata.len();
        }
        Some(Delta {
            from,
            bytes,
            step: Arc::new(step),
        })
    }

    /// Returns the zone in the form that queries use.
    #[must_use]
    pub fn served(&self) -> &Arc<Primary> {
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
        self.soa().map(|_| self.tree().serial())
    }

    /// Returns the changes since `serial`, if they are retained.
    #[must_use]
    pub fn steps_since(&self, serial: u32) -> Option<Vec<Arc<JournalStep>>> {
        let first = self.deltas.iter().rposition(|delta| delta.from == serial)?;
        Some(
            self.deltas
                .range(first..)
                .map(|delta| delta.step.clone())
                .collect(),
        )
    }
}

/// Returns a name's sets for comparison, without the SOA. The TTL of the RRSIG set is zeroed: all of a name's
/// signatures are stored as one set, and each has its own TTL in its RDATA.
fn comparable_sets(tree: &Snapshot, name: &DnsName) -> Vec<RrSet> {
    let normalize = |set: RrSet| match set.rtype() {
        Rtype::SOA => None,
        Rtype::RRSIG => RrSet::new(Rtype::RRSIG, 0, set.rdatas().to_vec()).ok(),
        _ => Some(set),
    };
    tree.sets(name).into_iter().filter_map(normalize).collect()
}
