//! `hearth cluster orphan`: lists, adopts and deletes orphans. An orphan is a VM, volume or database that has no
//! record because it is newer than the backup that Chainfire, the cluster's metadata store, was restored
//! from. PlasmaVMC reports the orphaned VMs and volumes, and FlareDB's placement driver the orphaned
//! databases.

use anyhow::Result;
use flaredb_client::Pd;
use flaredb_client::wire::own::{AdoptOrphanRequest, OrphanDatabase, Project};
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{Orphan, OrphanAdopt, OrphanKind};
use serde::Serialize;

use super::db::databases;
use super::env::{Env, data_dir};
use crate::cli::orphan::Orphan as Command;
use crate::cluster::database;
use crate::cluster::layout::Layout;
use crate::failure::fail;
use crate::output::time::age;
use crate::output::{Row, bytes, note};
use hearth_service::rest::Labeled;
use hearth_types::Labels;

/// An orphaned database.
#[derive(Serialize)]
struct DatabaseOrphan {
    id: String,
    kind: &'static str,
    /// `None` if the database has lost its name.
    name: Option<String>,
    /// The name of the database's project, if that project still exists.
    project: Option<Name>,
    project_exists: bool,
    /// `None` if the database never belonged to a project.
    project_id: Option<String>,
    keyspace: u32,
    used_bytes: u64,
}

#[derive(Serialize)]
#[serde(untagged)]
enum AnyOrphan {
    /// A VM or a volume.
    Compute(Orphan),
    Database(DatabaseOrphan),
}

impl AnyOrphan {
    fn id(&self) -> &str {
        match self {
            AnyOrphan::Compute(orphan) => &orphan.id,
            AnyOrphan::Database(database) => &database.id,
        }
    }

    fn name(&self) -> Option<&str> {
        match self {
            AnyOrphan::Compute(orphan) => orphan.name.as_ref().map(Name::as_str),
            AnyOrphan::Database(database) => database.name.as_deref(),
        }
    }
}

impl Row for AnyOrphan {
    const HEADER: &'static [&'static str] = &["id", "kind", "name", "project", "node", "details"];

    fn cells(&self) -> Vec<String> {
        let (kind, project, node, details) = match self {
            AnyOrphan::Database(database) => {
                let project = match &database.project {
                    Some(name) => Some(name.to_string()),
                    None if database.project_id.is_some() => Some("(gone)".to_owned()),
                    None => None,
                };
                ("database", project, None, bytes(database.used_bytes))
            }
            AnyOrphan::Compute(orphan) => {
                let suffix = if orphan.project_exists { "" } else { " (gone)" };
                let project = orphan.project.as_ref().map(|name| format!("{name}{suffix}"));
                let kind = if orphan.kind == OrphanKind::Vm {
                    "vm"
                } else {
                    "volume"
                };
                (kind, project, Some(orphan.node.as_str()), compute_details(orphan))
            }
        };
        let cells = [
            Some(self.id()),
            Some(kind),
            self.name(),
            project.as_deref(),
            node,
            Some(&details),
        ];
        cells.map(|cell| cell.unwrap_or("-").to_owned()).into()
    }
}

fn compute_details(orphan: &Orphan) -> String {
    // A VM has an address, and a volume has none.
    let mut parts = match orphan.address {
        Some(address) => vec![
            address.to_string(),
            format!("{} CPUs", orphan.vcpus),
            bytes(orphan.memory_bytes),
        ],
        None => vec![
            bytes(orphan.disk_bytes),
            format!("created {}", age(&orphan.created_at)),
        ],
    };
    if let Some(vm) = orphan.attached_to.as_ref() {
        parts.push(format!("attached to {vm}"));
    }
    if orphan.conflict {
        parts.push("stopped: its address or network is in use".to_owned());
    }
    parts.join(", ")
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    // Query PlasmaVMC first, because it rejects callers who are not administrators.
    let client = env.plasmavmc().await?;
    let response = client.list_orphans().await?;
    let mut items: Vec<AnyOrphan> = response.items.into_iter().map(AnyOrphan::Compute).collect();
    match orphaned_databases(env).await {
        Ok(databases) => items.extend(databases.into_iter().map(AnyOrphan::Database)),
        Err(error) => note(format!("databases are not included: {error:#}")),
    }

    match command {
        Command::List => {
            if !response.awaited_nodes.is_empty() {
                note(crate::cluster::orphans::awaited_nodes_message(
                    &response.awaited_nodes,
                ));
            }
            env.out.list(&items)
        }
        Command::Adopt { orphan, name } => match find(&items, &orphan)? {
            AnyOrphan::Database(database) => adopt_database(env, database, name).await,
            AnyOrphan::Compute(orphan) => {
                let request = OrphanAdopt {
                    project: explicit_project(env).map(|project| project.to_string()),
                    name: name.map(|name| name.to_string()),
                };
                let adopted = client.adopt_orphan(&orphan.id, &request).await?;
                adopted.notes.iter().for_each(note);
                let fields = [
                    ("name", adopted.name.to_string()),
                    ("project", adopted.project.to_string()),
                    ("id", adopted.id.clone()),
                ];
                env.out.show(&adopted, &fields)
            }
        },
        Command::Delete { orphan } => {
            let item = find(&items, &orphan)?;
            match item {
                AnyOrphan::Database(database) => {
                    let result = placement_driver(env)?.delete_orphan(database.keyspace).await;
                    result.map_err(databases::flaredb_failure)?;
                }
                AnyOrphan::Compute(orphan) => client.delete_orphan(&orphan.id).await?,
            }
            note(format!(
                "deleted the orphan {}; its data is being removed",
                item.id()
            ));
            Ok(())
        }
    }
}

/// Returns the project given with `--project`. `HEARTH_PROJECT` is ignored, because a variable left in the
/// shell must not hand one tenant's data to another.
fn explicit_project(env: &Env) -> Option<Name> {
    env.global.project_flag().cloned()
}

fn placement_driver(env: &Env) -> Result<Pd> {
    database::placement_driver(&Layout::load(&data_dir(&env.global))?)
}

async fn orphaned_databases(env: &Env) -> Result<Vec<DatabaseOrphan>> {
    anyhow::ensure!(
        Layout::exists(&data_dir(&env.global)),
        "manage them on a cluster node, as with `hearth db create`"
    );
    let response = placement_driver(env)?.orphans().await?;
    if !response.not_ready.is_empty() {
        note(format!(
            "the list of databases may be incomplete: {}",
            response.not_ready
        ));
    }
    if response.orphans.is_empty() {
        return Ok(Vec::new());
    }

    let projects = env.context.aegis().await?.projects().await?;
    let to_row = |orphan: OrphanDatabase| {
        let project = projects
            .iter()
            .find(|project| project.id.to_string() == orphan.project_id);
        DatabaseOrphan {
            id: format!("keyspace-{}", orphan.keyspace),
            kind: "database",
            name: Some(orphan.name).filter(|name| !name.is_empty()),
            project: project.map(|project| project.name.clone()),
            project_exists: project.is_some(),
            project_id: Some(orphan.project_id).filter(|id| !id.is_empty()),
            keyspace: orphan.keyspace,
            used_bytes: orphan.used_bytes,
        }
    };
    Ok(response.orphans.into_iter().map(to_row).collect())
}

fn find<'a>(items: &'a [AnyOrphan], id_or_name: &str) -> Result<&'a AnyOrphan> {
    if let Some(by_id) = items.iter().find(|item| item.id() == id_or_name) {
        return Ok(by_id);
    }
    let matches: Vec<&AnyOrphan> = items
        .iter()
        .filter(|item| item.name() == Some(id_or_name))
        .collect();
    match matches.as_slice() {
        [only_match] => Ok(only_match),
        [] => Err(fail(
            ErrorKind::NotFound,
            format!("there is no orphan `{id_or_name}`"),
            "`hearth cluster orphan list` shows the orphans",
        )),
        several => Err(fail(
            ErrorKind::InvalidArgument,
            format!("{} orphans are named `{id_or_name}`", several.len()),
            "use the ID from `hearth cluster orphan list`",
        )),
    }
}

async fn adopt_database(env: &Env, orphan: &DatabaseOrphan, name: Option<Name>) -> Result<()> {
    let missing_argument = |problem: &str, hint: &str| {
        fail(
            ErrorKind::InvalidArgument,
            format!("{} {problem}", orphan.id),
            hint,
        )
    };
    let name = name.map(|name| name.to_string()).or_else(|| orphan.name.clone());
    let name = name.ok_or_else(|| missing_argument("has lost its name", "specify one with `--name`"))?;

    // Without `--project`, the database returns to its former project, if it had one.
    let project = if let Some(explicit) = explicit_project(env) {
        databases::resolve_project(env, Some(explicit)).await?
    } else if let Some(project_id) = &orphan.project_id {
        let Some(project_name) = &orphan.project else {
            return Err(missing_argument(
                "belonged to a project that no longer exists",
                "specify a project with `--project`, or create one with `hearth project create`",
            ));
        };
        Some(Project {
            id: project_id.clone(),
            name: project_name.to_string(),
        })
    } else {
        None
    };

    let request = AdoptOrphanRequest {
        keyspace: orphan.keyspace,
        name,
        project,
    };
    let adopted = match placement_driver(env)?.try_adopt_orphan(&request).await {
        Err(flaredb_client::NamingError::Taken(message)) => {
            return Err(fail(
                ErrorKind::AlreadyExists,
                message,
                "give the orphan another name with `--name`",
            ));
        }
        Err(error) => return Err(databases::flaredb_failure(error.into())),
        Ok(adopted) => adopted,
    };
    databases::show(env, Labeled::new(adopted, Labels::default()))?;
    note(format!(
        "earlier certificates are no longer valid for it; `hearth db credential create {}` issues a new one",
        request.name
    ));
    Ok(())
}
