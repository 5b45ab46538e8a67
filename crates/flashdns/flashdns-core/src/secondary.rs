//! The records of a secondary zone: its tree, and its recent changes for serving IXFR to other secondaries.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    catalog::combined,
    copy::CopyRows,
    dnssec::presigned::Chain,
    incoming::ZoneCopy,
    journal::Step,
    limits::MAX_IXFR_RECORDS,
    name::DnsName,
    node::{self, Node},
    primary::{Audience, Primary},
    rr::{RrSet, Rtype},
    serial,
    tree::Snapshot,
    wire::u32_at,
};

/// Maximum number of transfers whose changes are retained.
const MAX_DELTAS: usize = 256;
/// The retained changes may use as much memory as the zone itself, plus this many bytes.
const DELTA_BYTES: usize = 16 << 10;

/// The changes of one transfer. The primary's intermediate serials are unknown here, so an IXFR can start
/// only at `from`.
#[derive(Clone, Debug)]
struct Delta {
    from: u32,
    bytes: usize,
    step: Arc<Step>,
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
    pub fn load(apex: &DnsName, saved: &CopyRows) -> Self {
        let mut tree = Snapshot::small();
        saved.rows().for_each(|row| tree.put_row(row));
        let chain = Chain::of(&tree, apex.wire());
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
    pub fn apply(&self, transfer: &ZoneCopy) -> Self {
        let apex = &self.served.apex;
        let mut tree = self.tree().clone();
        for (name, sets) in transfer.names.iter() {
            tree.put(&name, &combined(Vec::new(), &sets));
        }
        tree.put(apex, &combined(vec![transfer.soa.clone()], &tree.sets(apex)));
        let mut deltas = VecDeque::new();
        if let Some(delta) = self.delta(transfer, &tree) {
            let mut room = tree.bytes() + DELTA_BYTES;
            for delta in self.deltas.iter().chain([&delta]).rev().take(MAX_DELTAS) {
                let Some(rest) = room.checked_sub(delta.bytes) else {
                    break;
                };
                room = rest;
                deltas.push_front(delta.clone());
            }
        }
        let chain = match tree.presigned.get(apex.wire()) {
            Some(chain) => chain.follow(
                &tree,
                apex.wire(),
                node::rows(transfer.names.bytes()).map(Node::name),
            ),
            None => Chain::of(&tree, apex.wire()),
        };
        Self::new(apex, tree, chain, Some(transfer.soa.clone()), deltas)
    }

    /// Returns the changes of a transfer. Returns `None` if there are too many, if the serial has not
    /// increased, or if other SOA fields changed, which a journal step cannot express.
    fn delta(&self, transfer: &ZoneCopy, after: &Snapshot) -> Option<Delta> {
        let from = self.serial()?;
        let to = serial::of_soa(&transfer.soa)?;
        if !serial::is_newer(to, from) || serial::with_serial(self.soa()?, to) != transfer.soa {
            return None;
        }
        let mut step = Step {
            revision: to.into(),
            ..Step::default()
        };
        for (name, _) in transfer.names.iter() {
            step.change(&name, &comparable(self.tree(), &name), &comparable(after, &name));
            if step.removed.len() + step.added.len() > MAX_IXFR_RECORDS {
                return None;
            }
        }
        let mut bytes = size_of::<Step>();
        for rr in step.removed.iter_mut().chain(&mut step.added) {
            // Restore the RRSIG's own TTL from the Original TTL field of its RDATA.
            if rr.rtype == Rtype::RRSIG {
                rr.ttl_s = u32_at(&rr.rdata, 4)?;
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
    pub fn steps_since(&self, serial: u32) -> Option<Vec<Arc<Step>>> {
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
fn comparable(tree: &Snapshot, name: &DnsName) -> Vec<RrSet> {
    let normalize = |set: RrSet| match set.rtype() {
        Rtype::SOA => None,
        Rtype::RRSIG => RrSet::new(Rtype::RRSIG, 0, set.rdatas().to_vec()).ok(),
        _ => Some(set),
    };
    tree.sets(name).into_iter().filter_map(normalize).collect()
}
