//! Storage of the [`RenderInputs`] for rendering transfers: the signing time and the addresses of external ALIAS
//! targets.
//!
//! A primary zone stores them in its head (its metadata record), where earlier releases preserve but ignore
//! them. The built-in zones share [`KEY`].

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use flashdns_core::{
    DnsName, Snapshot,
    render::{RenderInputs, period_start_s},
};
use serde::{Deserialize, Serialize};

use super::primary::{Head, PrimaryZone, PrimaryZones};
use crate::context::ServerContext;

pub const KEY: &str = "/flashdns/v1/transfer-inputs";
/// The zone metadata kind that holds one line `NAME ADDRESS...` per target. The API neither returns nor
/// accepts it.
pub const ALIAS_TARGETS: &str = "alias-targets";
/// The zone metadata kind that enables answering queries with the NSEC or NSEC3 chain.
const NSEC_CHAIN: &str = "nsec-chain";

/// The zone metadata kind that holds the last serial written by a release with deterministic signatures.
const RENDERED_SERIAL: &str = "rendered-serial";

pub type Targets = BTreeMap<DnsName, Vec<IpAddr>>;

/// Identifies a tree that has its own inputs: the built-in zones, or one primary zone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TreeId {
    BuiltIn,
    Primary(String),
}

impl TreeId {
    pub fn zone(&self, shared: &ServerContext) -> Option<Arc<PrimaryZone>> {
        let Self::Primary(id) = self else { return None };
        shared.primaries.load().by_id.get(id).cloned()
    }

    pub fn load(&self, shared: &ServerContext) -> Option<Snapshot> {
        Some(match self {
            Self::BuiltIn => Snapshot::clone(&shared.published.load()),
            Self::Primary(id) => shared.primaries.load().by_id.get(id)?.tree().clone(),
        })
    }

    /// Returns the trees that may have changed since `last_seen` and that match `is_relevant`, before or after the
    /// change. Updates `last_seen` to the current zones.
    pub fn changed(
        shared: &ServerContext,
        last_seen: &mut Arc<PrimaryZones>,
        is_relevant: fn(&Snapshot) -> bool,
    ) -> Vec<Self> {
        let previous = std::mem::replace(last_seen, shared.primaries.load_full());
        let mut trees = Vec::new();
        for (old, new) in last_seen.changes_since(&previous) {
            let mut versions = old.into_iter().chain(new);
            if let Some(zone) = versions.find(|zone| is_relevant(zone.tree())) {
                trees.push(Self::Primary(zone.id.clone()));
            }
        }
        if is_relevant(&shared.published.load()) {
            trees.push(Self::BuiltIn);
        }
        trees
    }
}

/// Runs [`Snapshot::has_new_targets`] on a blocking thread, because it follows every ALIAS.
#[hearth_service::boxed]
pub async fn has_new_targets(tree: Snapshot) -> bool {
    let has_aliases = tree.aliases().next().is_some();
    has_aliases
        && tokio::task::spawn_blocking(move || tree.has_new_targets())
            .await
            .unwrap_or(false)
}

#[derive(Serialize, Deserialize)]
struct StoredInputs {
    time_s: u64,
    targets: Vec<String>,
}

/// Parses target lines. An unreadable line is skipped, so its target is resolved again.
fn read_targets(lines: &[String]) -> Targets {
    let parse_line = |line: &String| {
        let mut words = line.split(' ');
        let name = words.next()?.parse().ok()?;
        let addresses = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
        Some((name, addresses))
    };
    lines.iter().filter_map(parse_line).collect()
}

fn target_lines(targets: &Targets) -> Vec<String> {
    let line = |(name, addresses): (&DnsName, &Vec<IpAddr>)| {
        addresses
            .iter()
            .fold(name.to_string(), |line, address| format!("{line} {address}"))
    };
    targets.iter().map(line).collect()
}

/// Parses the stored inputs. An unreadable value is treated as absent, so it is written again.
pub fn parse(value: &[u8]) -> RenderInputs {
    let inputs = |stored: StoredInputs| RenderInputs {
        time_s: stored.time_s,
        targets: read_targets(&stored.targets),
    };
    serde_json::from_slice(value).map(inputs).unwrap_or_default()
}

pub fn value(inputs: &RenderInputs) -> Result<Vec<u8>, serde_json::Error> {
    serde_json::to_vec(&StoredInputs {
        time_s: inputs.time_s,
        targets: target_lines(&inputs.targets),
    })
}

impl Head {
    pub fn inputs(&self) -> RenderInputs {
        RenderInputs {
            time_s: self
                .dnssec
                .as_ref()
                .map_or(0, |keys| period_start_s(keys.signed_since_s(), self.changed_s)),
            targets: self
                .options
                .metadata
                .get(ALIAS_TARGETS)
                .map(|lines| read_targets(lines))
                .unwrap_or_default(),
        }
    }

    pub fn set_targets(&mut self, targets: &Targets) {
        self.set_metadata(ALIAS_TARGETS, target_lines(targets));
    }

    /// Returns `false` if an earlier release wrote this version of the zone. Secondaries that received it
    /// from that release have different signatures and no ALIAS addresses.
    pub(crate) fn is_rendered(&self) -> bool {
        self.options
            .metadata
            .get(RENDERED_SERIAL)
            .is_some_and(|values| *values == [self.serial.to_string()])
    }

    pub(crate) fn mark_rendered(&mut self) {
        self.set_metadata(RENDERED_SERIAL, vec![self.serial.to_string()]);
    }

    pub fn serves_chain(&self) -> bool {
        self.options.metadata.contains_key(NSEC_CHAIN)
    }

    pub fn set_chain(&mut self, is_served: bool) {
        let values = if is_served {
            vec!["1".to_owned()]
        } else {
            Vec::new()
        };
        self.set_metadata(NSEC_CHAIN, values);
    }

    fn set_metadata(&mut self, kind: &str, values: Vec<String>) {
        if values.is_empty() {
            self.options.metadata.remove(kind);
        } else {
            self.options.metadata.insert(kind.to_owned(), values);
        }
    }
}
