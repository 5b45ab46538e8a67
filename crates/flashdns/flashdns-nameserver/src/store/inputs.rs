//! Stores the [`RenderInputs`] of a zone: its signing time and the addresses of its external ALIAS targets.
//!
//! To *render* a zone is to produce what secondaries receive: the stored records, plus signatures, plus the
//! addresses of each ALIAS. Every server must render the same bytes for one serial, so none may use its own clock
//! or resolver for that. All read these two inputs from Chainfire instead.
//!
//! - The cluster's built-in zones share one name tree, whose inputs are stored at [`KEY`].
//! - A project's primary zone has its own tree, whose inputs come from its [`Head`], the record with the zone's
//!   serial and options. The values defined here go into the head's free-form metadata map, because earlier
//!   releases preserve unknown keys there but would reject a new field.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use flashdns_core::{
    DnsName, Snapshot,
    render::{RenderInputs, period_start_s},
};
use serde::{Deserialize, Serialize};

use super::primary::{Head, PrimaryZone, PrimaryZones};
use crate::context::ServerContext;

/// The Chainfire key of the built-in zones' inputs.
pub const KEY: &str = "/flashdns/v1/transfer-inputs";
/// The metadata key that holds one line `NAME ADDRESS...` per target. The API neither returns nor
/// accepts it.
pub const ALIAS_TARGETS: &str = "alias-targets";
/// The metadata key that enables answering queries with the NSEC or NSEC3 chain.
const NSEC_CHAIN: &str = "nsec-chain";

/// The metadata key that holds the last serial that was written by a release which renders zones from these
/// inputs. See [`Head::is_rendered`].
const RENDERED_SERIAL: &str = "rendered-serial";

/// The addresses of each external ALIAS target.
pub type Targets = BTreeMap<DnsName, Vec<IpAddr>>;

/// Identifies a tree that has its own inputs: the built-in zones, or one primary zone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TreeId {
    BuiltIn,
    /// The primary zone with this ID.
    Primary(String),
}

impl TreeId {
    /// Returns the primary zone, or `None` for the built-in zones and for a zone that is no longer served.
    pub fn zone(&self, shared: &ServerContext) -> Option<Arc<PrimaryZone>> {
        let Self::Primary(id) = self else { return None };
        shared.primaries.load().by_id.get(id).cloned()
    }

    /// Returns the tree's current version, or `None` if its zone is no longer served.
    pub fn load(&self, shared: &ServerContext) -> Option<Snapshot> {
        Some(match self {
            Self::BuiltIn => Snapshot::clone(&shared.published.load()),
            Self::Primary(id) => shared.primaries.load().by_id.get(id)?.tree().clone(),
        })
    }

    /// Returns the relevant trees that may have changed since `last_seen`, and updates `last_seen` to the
    /// current zones. A tree is relevant if `is_relevant` accepts its old or its new version.
    pub fn changed(
        shared: &ServerContext,
        last_seen: &mut Arc<PrimaryZones>,
        is_relevant: fn(&Snapshot) -> bool,
    ) -> Vec<Self> {
        let current = shared.primaries.load_full();
        let previous = std::mem::replace(last_seen, Arc::clone(&current));
        let mut trees = Vec::new();
        for (old, new) in current.changes_since(&previous) {
            let mut versions = old.into_iter().chain(new);
            if let Some(zone) = versions.find(|zone| is_relevant(zone.tree())) {
                trees.push(Self::Primary(zone.id.clone()));
            }
        }
        // `last_seen` does not cover the built-in zones, so they always count as changed.
        if is_relevant(&shared.published.load()) {
            trees.push(Self::BuiltIn);
        }
        trees
    }
}

/// Returns whether the tree has an ALIAS target that no server has tried to resolve yet. The check follows every
/// ALIAS, so it runs on a blocking thread.
#[hearth_service::boxed]
pub async fn has_new_targets(tree: Snapshot) -> bool {
    if tree.aliases().next().is_none() {
        return false;
    }
    let check = tokio::task::spawn_blocking(move || tree.has_new_targets());
    check.await.unwrap_or(false)
}

#[derive(Serialize, Deserialize)]
struct StoredInputs {
    time_s: u64,
    /// One line `NAME ADDRESS...` per target.
    targets: Vec<String>,
}

/// Parses target lines. An unreadable line is skipped, so its target is resolved again.
fn parse_target_lines(lines: &[String]) -> Targets {
    lines.iter().filter_map(|line| parse_target_line(line)).collect()
}

fn parse_target_line(line: &str) -> Option<(DnsName, Vec<IpAddr>)> {
    let mut words = line.split(' ');
    let name: DnsName = words.next()?.parse().ok()?;
    let addresses: Result<Vec<IpAddr>, _> = words.map(str::parse).collect();
    Some((name, addresses.ok()?))
}

fn format_target_lines(targets: &Targets) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, addresses) in targets {
        let mut words = vec![name.to_string()];
        words.extend(addresses.iter().map(IpAddr::to_string));
        lines.push(words.join(" "));
    }
    lines
}

/// Decodes the value of [`KEY`]. An unreadable value is treated as absent, so it is written again.
pub fn parse(value: &[u8]) -> RenderInputs {
    let Ok(stored) = serde_json::from_slice::<StoredInputs>(value) else {
        return RenderInputs::default();
    };
    RenderInputs {
        time_s: stored.time_s,
        targets: parse_target_lines(&stored.targets),
    }
}

/// Encodes the inputs as the value of [`KEY`]. This is the inverse of [`parse`].
pub fn value(inputs: &RenderInputs) -> Result<Vec<u8>, serde_json::Error> {
    serde_json::to_vec(&StoredInputs {
        time_s: inputs.time_s,
        targets: format_target_lines(&inputs.targets),
    })
}

impl Head {
    /// Returns the zone's inputs. The signing time is the start of the one-day signing period in which the
    /// serial last changed.
    pub fn inputs(&self) -> RenderInputs {
        let time_s = match &self.dnssec {
            Some(keys) => period_start_s(keys.signed_since_s(), self.changed_s),
            // An unsigned zone does not use the time.
            None => 0,
        };
        let targets = match self.options.metadata.get(ALIAS_TARGETS) {
            Some(lines) => parse_target_lines(lines),
            None => Targets::new(),
        };
        RenderInputs { time_s, targets }
    }

    pub fn set_targets(&mut self, targets: &Targets) {
        self.set_metadata(ALIAS_TARGETS, format_target_lines(targets));
    }

    /// Returns whether the current serial was written by a release that renders zones from these inputs.
    ///
    /// An earlier release raises the serial without updating [`RENDERED_SERIAL`]. A secondary that
    /// transferred such a serial holds different signatures and no ALIAS addresses, so it cannot be updated
    /// incrementally.
    pub(crate) fn is_rendered(&self) -> bool {
        self.options
            .metadata
            .get(RENDERED_SERIAL)
            .is_some_and(|values| *values == [self.serial.to_string()])
    }

    /// Makes [`Self::is_rendered`] true for the current serial.
    pub(crate) fn mark_rendered(&mut self) {
        self.set_metadata(RENDERED_SERIAL, vec![self.serial.to_string()]);
    }

    /// Whether negative answers use the zone's precomputed NSEC or NSEC3 chain, rather than a proof that is
    /// signed for each query. Guests (tenants' VMs) never get the chain, because it lists names that they
    /// must not see.
    pub fn serves_chain(&self) -> bool {
        self.options.metadata.contains_key(NSEC_CHAIN)
    }

    pub fn set_chain(&mut self, is_served: bool) {
        // Only the presence of the key matters, not its value.
        let values = if is_served {
            vec!["1".to_owned()]
        } else {
            Vec::new()
        };
        self.set_metadata(NSEC_CHAIN, values);
    }

    /// Sets a metadata key, or removes it if `values` is empty.
    fn set_metadata(&mut self, key: &str, values: Vec<String>) {
        if values.is_empty() {
            self.options.metadata.remove(key);
        } else {
            self.options.metadata.insert(key.to_owned(), values);
        }
    }
}
