//! `hearth db`: dispatches the FlareDB commands. Most go to the placement driver (`pd`), which keeps track of
//! FlareDB's stores and databases.

mod backup;
pub(super) mod databases;
mod import;
mod keys;
mod operator;
#[cfg(target_os = "linux")]
mod recover;
mod status;
mod store;

use anyhow::Result;
use flaredb_client::wire::own::{ChangeRequest, CreateRequest};

use self::operator::{connect_as_operator, is_operator};
use super::env::{Env, data_dir};
use crate::cli::db::{Db, DbKey, DbKeys};
use crate::cli::quota::Limit;
use crate::cluster::layout::Layout;

/// The quota that the placement driver treats as no limit.
const UNLIMITED: u64 = 0;
/// The GC life time that selects the cluster's setting.
const CLUSTER_GC_LIFE_TIME: u64 = 0;

pub(super) async fn run(env: &Env, command: Db) -> Result<()> {
    let pd = || connect_as_operator(env).map(|(pd, _)| pd);
    // The operator is whoever runs the command on a node, with the certificate in its data directory. Other
    // users go through the REST gateway instead, and see only what their permissions allow.
    let pd_if_operator = || {
        if is_operator(env) {
            pd().map(Some)
        } else {
            Ok(None)
        }
    };
    match command {
        Db::Status { regions } => status::run(env, &pd()?, regions).await,
        // Cancel the region's planned operations, and pause its scheduling.
        Db::LeaveAlone { region, seconds } => Ok(pd()?.cancel(region, seconds).await?),
        #[cfg(not(target_os = "linux"))]
        Db::Recover { .. } => crate::failure::needs_linux(),
        #[cfg(target_os = "linux")]
        Db::Recover { store, yes } => {
            recover::run(&Layout::load(&data_dir(&env.global))?, env.out, store, yes).await
        }
        Db::Store(command) => store::run(&pd()?, command).await,
        Db::Create {
            name,
            quota_bytes,
            quota_rps,
            gc_life_time,
            project,
            identity,
            labels,
        } => {
            let request = CreateRequest {
                name: name.to_string(),
                identities: identity,
                quota_bytes: quota_bytes.unwrap_or(UNLIMITED),
                quota_rps: quota_rps.unwrap_or(UNLIMITED),
                gc_life_time_s: gc_life_time.unwrap_or(CLUSTER_GC_LIFE_TIME),
                project: databases::resolve_project(env, project).await?,
            };
            databases::create(env, &pd()?, request, labels.parse()?).await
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
            labels,
        } => {
            // An absent option leaves the quota unchanged, whereas `Limit(None)` removes the quota.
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
            databases::change(env, &pd()?, request, labels.patch()?).await
        }
        Db::Import(import) => import::run(env, import).await,
        Db::Get(key) => keys::get(env, key).await,
        Db::Put { key, value, ttl } => keys::put(env, key, value, ttl).await,
        Db::Scan(scan) => keys::scan(env, scan).await,
        Db::DeleteKey(key) => keys::delete(env, key).await,
        // `delete NAME` deletes the database, and `delete NAME KEY` only that key.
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
            backup::backup(env, &pd, identity, &name, &file).await
        }
        Db::Restore { name, file } => {
            let (pd, identity) = connect_as_operator(env)?;
            backup::restore(env, &pd, identity, &name, &file).await
        }
        Db::BackupStatus { file } => backup::status(env, &file).await,
    }
}
