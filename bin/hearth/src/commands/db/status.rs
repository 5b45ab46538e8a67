//! `hearth db status`: shows FlareDB's stores, keyspaces and regions (replicated key ranges).

use std::collections::BTreeMap;

use anyhow::Result;
use flaredb_client::wire::own::{KeyspaceStatus, Planned, StatusReply, StoreStatus};
use flaredb_client::{Pd, physical_ms, summary};
use serde::Serialize;

use crate::commands::env::Env;
use crate::output::{Format, bytes, print, table};

pub(super) async fn run(env: &Env, pd: &Pd, with_regions: bool) -> Result<()> {
    let status = Status::from_reply(&pd.status().await?);
    if env.out.format != Format::Table {
        return env.out.show(&status, &[]);
    }
    status.show(with_regions)
}

/// Formats how long ago the Unix time `at_s` was. Zero is shown as "the beginning".
pub(super) fn format_age(at_s: u64, now_s: u64) -> String {
    if at_s == 0 {
        return "the beginning".to_owned();
    }
    format!(
        "{} ago",
        hearth_text::format::compact_duration(now_s.saturating_sub(at_s))
    )
}

/// The output of `hearth db status`.
#[derive(Debug, Serialize)]
struct Status {
    cluster: String,
    #[serde(rename = "laid_out")]
    bootstrapped: bool,
    /// The placement driver that leads.
    leader: String,
    stores: Vec<Store>,
    keyspaces: Vec<Keyspace>,
    regions: Vec<Region>,
    /// Operations that the placement driver has scheduled.
    planned: Vec<PlannedOperation>,
    /// Whether the regions cover the key space exactly once.
    covered: bool,
}

#[derive(Debug, Serialize)]
struct Store {
    store: u64,
    name: String,
    address: String,
    zone: String,
    draining: bool,
    /// Seconds since the store's last heartbeat, or `None` if it has not sent one.
    #[serde(rename = "heard_s")]
    last_seen_ago_s: Option<u64>,
    leaders: u32,
    /// Requests per second to the regions that this store leads.
    load: u64,
    replicas: u32,
    used_bytes: u64,
}

#[derive(Debug, Serialize)]
struct Keyspace {
    id: u32,
    name: String,
    regions: usize,
    bytes: u64,
    /// The oldest time that can still be read, in seconds since the Unix epoch. Zero means that all versions
    /// can be read.
    safe_point_s: u64,
    /// The time up to which old versions are garbage-collected. It is before the safe point while older
    /// transactions are still running.
    settled_s: u64,
    /// The service that is holding back garbage collection, if any.
    held_by: Option<String>,
}

#[derive(Debug, Serialize)]
struct PlannedOperation {
    region: u64,
    #[serde(rename = "what")]
    description: String,
}

#[derive(Debug, Serialize)]
struct Region {
    region: u64,
    keyspace: Option<u32>,
    start: String,
    end: String,
    /// The id of the leader's store, or 0 if it is unknown.
    leader: u64,
    stores: Vec<u64>,
    keys: u64,
    bytes: u64,
}

#[derive(Clone, Copy, Default)]
struct KeyspaceSize {
    regions: usize,
    bytes: u64,
}

impl Store {
    fn new(store: &StoreStatus) -> Store {
        Store {
            store: store.store,
            name: store.name.clone(),
            address: store.address.clone(),
            zone: store.zone.clone(),
            draining: store.draining,
            last_seen_ago_s: store.silent_s,
            leaders: store.leaders,
            load: store.load,
            replicas: store.replicas,
            used_bytes: store.used_bytes,
        }
    }
}

impl Keyspace {
    fn new(keyspace: &KeyspaceStatus, size: KeyspaceSize) -> Keyspace {
        let held_by = if keyspace.held_by.is_empty() {
            None
        } else {
            Some(keyspace.held_by.clone())
        };
        Keyspace {
            id: keyspace.id,
            name: keyspace.name.clone(),
            regions: size.regions,
            bytes: size.bytes,
            safe_point_s: physical_ms(keyspace.safe_point) / 1_000,
            settled_s: physical_ms(keyspace.settled) / 1_000,
            held_by,
        }
    }
}

impl PlannedOperation {
    fn new(planned: &Planned) -> PlannedOperation {
        // An operator can pause the scheduling of a region. `held_s` is the time that remains of the pause.
        let description = if planned.held_s > 0 {
            format!("nothing for {} s more", planned.held_s)
        } else {
            planned.what.clone()
        };
        PlannedOperation {
            region: planned.region,
            description,
        }
    }
}

impl Status {
    fn from_reply(reply: &StatusReply) -> Status {
        let (regions, covered) = summary::regions(reply);
        let mut sizes: BTreeMap<u32, KeyspaceSize> = BTreeMap::new();
        for region in &regions {
            if let Some(id) = region.keyspace {
                let size = sizes.entry(id).or_default();
                size.regions += 1;
                size.bytes += region.bytes;
            }
        }

        Status {
            cluster: format!("{:x}", reply.cluster),
            bootstrapped: reply.bootstrapped,
            leader: reply.leader.clone(),
            stores: reply.stores.iter().map(Store::new).collect(),
            keyspaces: reply
                .keyspaces
                .iter()
                .map(|keyspace| {
                    let size = sizes.get(&keyspace.id).copied().unwrap_or_default();
                    Keyspace::new(keyspace, size)
                })
                .collect(),
            regions: regions
                .into_iter()
                .map(|region| Region {
                    region: region.id,
                    keyspace: region.keyspace,
                    start: region.start,
                    end: region.end,
                    leader: region.leader,
                    stores: region.stores,
                    keys: region.keys,
                    bytes: region.bytes,
                })
                .collect(),
            planned: reply.planned.iter().map(PlannedOperation::new).collect(),
            covered,
        }
    }

    fn show(&self, with_regions: bool) -> Result<()> {
        self.print_stores()?;
        self.print_keyspaces()?;
        if with_regions {
            self.print_regions()?;
        }
        self.print_summary()
    }

    fn print_stores(&self) -> Result<()> {
        let stores = self.stores.iter().map(|store| {
            let last_seen = store
                .last_seen_ago_s
                .map_or_else(|| "never".to_owned(), |s| format!("{s} s ago"));
            vec![
                store.store.to_string(),
                store.name.clone(),
                store.address.clone(),
                store.zone.clone(),
                if store.draining { "draining" } else { "in use" }.to_owned(),
                last_seen,
                store.leaders.to_string(),
                store.load.to_string(),
                store.replicas.to_string(),
                bytes(store.used_bytes),
            ]
        });
        let header = [
            "STORE",
            "NAME",
            "ADDRESS",
            "ZONE",
            "STATE",
            "LAST SEEN",
            "LEADERS",
            "REQUESTS/S",
            "REPLICAS",
            "USED",
        ];
        print(table(&header, stores).trim_end())
    }

    fn print_keyspaces(&self) -> Result<()> {
        let now_s = hearth_service::clock::now_s();
        let keyspaces = self.keyspaces.iter().map(|keyspace| {
            vec![
                keyspace.id.to_string(),
                keyspace.name.clone(),
                keyspace.regions.to_string(),
                bytes(keyspace.bytes),
                format_age(keyspace.safe_point_s, now_s),
                format_age(keyspace.settled_s, now_s),
                keyspace.held_by.clone().unwrap_or_default(),
            ]
        });
        let header = [
            "ID",
            "KEYSPACE",
            "REGIONS",
            "SIZE",
            "SAFE POINT",
            "COLLECTED UP TO",
            "HELD BY",
        ];
        print(table(&header, keyspaces).trim_end())
    }

    fn print_regions(&self) -> Result<()> {
        let regions = self.regions.iter().map(|region| {
            let stores: Vec<String> = region.stores.iter().map(u64::to_string).collect();
            vec![
                region.region.to_string(),
                region.start.clone(),
                region.end.clone(),
                region.leader.to_string(),
                stores.join(","),
                region.keys.to_string(),
                bytes(region.bytes),
            ]
        });
        let header = ["REGION", "START", "END", "LEADER", "STORES", "KEYS", "SIZE"];
        print(table(&header, regions).trim_end())
    }

    /// Prints the planned operations, and one line about the whole cluster.
    fn print_summary(&self) -> Result<()> {
        if !self.planned.is_empty() {
            let rows = self
                .planned
                .iter()
                .map(|operation| vec![operation.region.to_string(), operation.description.clone()]);
            print(table(&["REGION", "PLANNED"], rows).trim_end())?;
        }
        let with_leader = self.regions.iter().filter(|region| region.leader != 0).count();
        let state = if self.bootstrapped {
            let coverage = if self.covered {
                "all keys covered"
            } else {
                "some key ranges currently have no region"
            };
            format!(
                "{} regions, {with_leader} with a leader; {coverage}",
                self.regions.len()
            )
        } else {
            "waiting for stores".to_owned()
        };
        print(&format!("{state}; placement driver {}", self.leader))
    }
}
