//! `hearth db`: dispatches the FlareDB commands, and implements `status` and the store commands.

mod import;
mod keys;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use flaredb_client::wire::own::{ChangeRequest, CreateRequest, StatusReply, StoreChange};
use flaredb_client::{Pd, physical_ms, summary};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use serde::Serialize;

use super::{Env, data_dir, databases, db_backup};
use crate::cli::{Db, DbKey, DbKeys, DbStore, Limit};
use crate::cluster::layout::Layout;
use crate::failure::fail;
use crate::output::{Format, bytes, note, print, table};

/// Timeout of a request to the placement driver.
const PD_TIMEOUT: Duration = Duration::from_secs(5);
/// Waiting for a drain fails when no replica has left the store for this long.
const DRAIN_STALL_TIMEOUT: Duration = Duration::from_secs(600);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The quota that the placement driver treats as no limit.
const UNLIMITED: u64 = 0;
/// The GC life time that selects the cluster's setting.
const CLUSTER_GC_LIFE_TIME: u64 = 0;

pub(crate) async fn run(env: &Env, command: Db) -> Result<()> {
    let pd = || connect_as_operator(env).map(|(pd, _)| pd);
    // A user without the cluster's keys goes through the gateway instead, and sees only what Aegis permits.
    let pd_if_operator = || is_operator(env).then(pd).transpose();
    match command {
        Db::Status { regions } => status(env, &pd()?, regions).await,
        Db::LeaveAlone { region, seconds } => Ok(pd()?.cancel(region, seconds).await?),
        #[cfg(not(target_os = "linux"))]
        Db::Recover { .. } => crate::failure::needs_linux(),
        #[cfg(target_os = "linux")]
        Db::Recover { store, yes } => {
            super::db_recover::run(&Layout::load(&data_dir(&env.global))?, env.out, store, yes).await
        }
        Db::Store(command) => change_store(&pd()?, command).await,
        Db::Create {
            name,
            quota_bytes,
            quota_rps,
            gc_life_time,
            project,
            identity,
        } => {
            let request = CreateRequest {
                name: name.to_string(),
                identities: identity,
                quota_bytes: quota_bytes.unwrap_or(UNLIMITED),
                quota_rps: quota_rps.unwrap_or(UNLIMITED),
                gc_life_time_s: gc_life_time.unwrap_or(CLUSTER_GC_LIFE_TIME),
                project: databases::resolve_project(env, project).await?,
            };
            databases::create(env, &pd()?, request).await
        }
        Db::List => databases::list(env, pd_if_operator()?).await,
        Db::Show { name } => databases::show_one(env, pd_if_operator()?, &name).await,
        Db::Credentials { name, days, out } => databases::issue_credentials(env, &name, days, &out).await,
        Db::Set {
            name,
            quota_bytes,
            quota_rps,
            gc_life_time,
            project,
            revoke_credentials,
            identity,
        } => {
            let limit = |Limit(requested)| requested.unwrap_or(UNLIMITED);
            let request = ChangeRequest {
                name: name.to_string(),
                quota_bytes: quota_bytes.map(limit),
                quota_rps: quota_rps.map(limit),
                gc_life_time_s: gc_life_time,
                identities: identity,
                project: databases::resolve_project(env, project).await?,
                revoke_credentials,
            };
            databases::change(env, &pd()?, request).await
        }
        Db::Import(import) => import::run(env, import).await,
        Db::Get(key) => keys::get(env, key).await,
        Db::Put { key, value, ttl } => keys::put(env, key, value, ttl).await,
        Db::Scan(scan) => keys::scan(env, scan).await,
        Db::DeleteKey(key) => keys::delete(env, key).await,
        Db::Delete { name, key: None, .. } => databases::delete(&pd()?, &name).await,
        Db::Delete {
            name,
            key: Some(key),
            mode,
            hex,
        } => {
            let mode = mode.unwrap_or_default();
            let keys = DbKeys { name, mode, hex };
            keys::delete(env, DbKey { keys, key }).await
        }
        Db::Backup { name, file } => {
            let (pd, identity) = connect_as_operator(env)?;
            db_backup::backup(env, &pd, identity, &name, &file).await
        }
        Db::Restore { name, file } => {
            let (pd, identity) = connect_as_operator(env)?;
            db_backup::restore(env, &pd, identity, &name, &file).await
        }
        Db::BackupStatus { file } => db_backup::status(env, &file).await,
    }
}

fn is_operator(env: &Env) -> bool {
    Layout::exists(&data_dir(&env.global)) && !env.context.is_from_environment()
}

/// Returns a placement driver client, and the certificate with which this node's operator authenticates to
/// FlareDB.
fn connect_as_operator(env: &Env) -> Result<(Pd, Identity)> {
    if env.context.is_from_environment() {
        return Err(fail(
            ErrorKind::PermissionDenied,
            "this command acts as this node's operator, and would ignore HEARTH_URL and HEARTH_API_KEY",
            "unset them, or manage databases through the REST API or Terraform",
        ));
    }
    let layout = Layout::load(&data_dir(&env.global))?;
    let identity = Identity::load(&layout.tls(layout.database_operator()))?;
    let pd = Pd::with_deadline(&layout.placement_drivers(), Some(identity.clone()), PD_TIMEOUT)?;
    Ok((pd, identity))
}

async fn status(env: &Env, pd: &Pd, regions: bool) -> Result<()> {
    let status = Status::from_reply(&pd.status().await?);
    if env.out.format != Format::Table {
        return env.out.show(&status, &[]);
    }
    status.show(regions)
}

async fn change_store(pd: &Pd, command: DbStore) -> Result<()> {
    match command {
        DbStore::Drain { store, wait } => drain(pd, &store, wait).await?,
        DbStore::Undrain { store } => {
            pd.change_store(&store, StoreChange::Undrain).await?;
            note(format!("store {store} accepts replicas again"));
        }
        DbStore::Remove { store } => {
            pd.change_store(&store, StoreChange::Remove).await?;
            note(format!(
                "removed store {store}; stop its process, then its data directory can be deleted"
            ));
        }
    }
    Ok(())
}

async fn drain(pd: &Pd, store: &str, wait: bool) -> Result<()> {
    let mut fewest_remaining = u32::MAX;
    let mut last_progress_at = Instant::now();
    while last_progress_at.elapsed() < DRAIN_STALL_TIMEOUT {
        let remaining = pd.change_store(store, StoreChange::Drain).await?;
        if remaining == 0 {
            note(format!(
                "store {store} is empty; remove it with `hearth db store remove {store}`"
            ));
            return Ok(());
        }
        if remaining < fewest_remaining {
            note(format!("replicas left on store {store}: {remaining}"));
            fewest_remaining = remaining;
            last_progress_at = Instant::now();
        }
        if !wait {
            return Ok(());
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
    Err(fail(
        ErrorKind::Unavailable,
        format!(
            "no replica has left store {store} for {} s",
            DRAIN_STALL_TIMEOUT.as_secs()
        ),
        "the drain continues; `hearth db status` shows planned moves and unresponsive stores",
    ))
}

/// Formats how long ago the Unix time `at_s` was. Zero is shown as "the beginning".
pub(super) fn format_age(at_s: u64, now_s: u64) -> String {
    match (at_s, now_s.saturating_sub(at_s)) {
        (0, _) => "the beginning".to_owned(),
        (_, s) if s < 120 => format!("{s} s ago"),
        (_, s) if s < 7_200 => format!("{} min ago", s / 60),
        (_, s) => format!("{} h ago", s / 3_600),
    }
}

/// The output of `hearth db status`.
#[derive(Debug, Serialize)]
struct Status {
    cluster: String,
    #[serde(rename = "laid_out")]
    bootstrapped: bool,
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
            stores: reply
                .stores
                .iter()
                .map(|store| Store {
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
                })
                .collect(),
            keyspaces: reply
                .keyspaces
                .iter()
                .map(|keyspace| {
                    let KeyspaceSize { regions, bytes } =
                        sizes.get(&keyspace.id).copied().unwrap_or_default();
                    Keyspace {
                        id: keyspace.id,
                        name: keyspace.name.clone(),
                        regions,
                        bytes,
                        safe_point_s: physical_ms(keyspace.safe_point) / 1_000,
                        settled_s: physical_ms(keyspace.settled) / 1_000,
                        held_by: (!keyspace.held_by.is_empty()).then(|| keyspace.held_by.clone()),
                    }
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
            planned: reply
                .planned
                .iter()
                .map(|planned| PlannedOperation {
                    region: planned.region,
                    description: match planned.held_s {
                        0 => planned.what.clone(),
                        s => format!("nothing for {s} s more"),
                    },
                })
                .collect(),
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
        let state = match (self.bootstrapped, self.covered) {
            (false, _) => "waiting for stores".to_owned(),
            (true, true) => format!(
                "{} regions, {with_leader} with a leader; all keys covered",
                self.regions.len()
            ),
            (true, false) => format!(
                "{} regions, {with_leader} with a leader; some key ranges currently have no region",
                self.regions.len()
            ),
        };
        print(&format!("{state}; placement driver {}", self.leader))
    }
}
