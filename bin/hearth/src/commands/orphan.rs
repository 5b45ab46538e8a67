//! `hearth orphan`: lists, adopts and deletes orphans. An orphan is a VM, volume or database that has no
//! record because it is newer than the backup that Chainfire was restored from.

use anyhow::Result;
use flaredb_client::Pd;
use flaredb_client::wire::own::{AdoptOrphanRequest, OrphanDatabase, Project};
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{Orphan, OrphanAdopt, OrphanKind};
use serde::Serialize;

use super::{Env, data_dir, databases};
use crate::cli::orphan::Orphan as Command;
use crate::cluster::database;
use crate::cluster::layout::Layout;
use crate::failure::fail;
use crate::output::{Row, bytes, note};

/// An orphaned database.
#[derive(Serialize)]
struct Database {
    id: String,
    kind: &'static str,
    name: Option<String>,
    project: Option<Name>,
    project_exists: bool,
    project_id: Option<String>,
    keyspace: u32,
    used_bytes: u64,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Item {
    Compute(Orphan),
    Database(Database),
}

impl Item {
    fn id(&self) -> &str {
        match self {
            Item::Compute(orphan) => &orphan.id,
            Item::Database(database) => &database.id,
        }
    }

    fn name(&self) -> Option<&str> {
        match self {
            Item::Compute(orphan) => orphan.name.as_ref().map(Name::as_str),
            Item::Database(database) => database.name.as_deref(),
        }
    }
}

impl Row for Item {
    const HEADER: &'static [&'static str] = &["id", "kind", "name", "project", "node", "details"];

    fn cells(&self) -> Vec<String> {
        let (kind, project, node, details) = match self {
            Item::Database(database) => {
                let gone = || database.project_id.as_ref().map(|_| "(gone)".to_owned());
                let project = database.project.as_ref().map(Name::to_string).or_else(gone);
                ("database", project, None, bytes(database.used_bytes))
            }
            Item::Compute(orphan) => {
                let suffix = if orphan.project_exists { "" } else { " (gone)" };
                let project = orphan.project.as_ref().map(|name| format!("{name}{suffix}"));
                let kind = if orphan.kind == OrphanKind::Vm {
                    "vm"
                } else {
                    "volume"
                };
                (kind, project, Some(orphan.node.as_str()), details(orphan))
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

fn details(orphan: &Orphan) -> String {
    let mut parts = match orphan.address {
        Some(address) => vec![
            address.to_string(),
            format!("{} CPUs", orphan.vcpus),
            bytes(orphan.memory_bytes),
        ],
        None => vec![bytes(orphan.disk_bytes), format!("created {}", orphan.created_at)],
    };
    parts.extend(orphan.attached_to.as_ref().map(|vm| format!("attached to {vm}")));
    if orphan.conflict {
        parts.push("stopped: its address or network is in use".to_owned());
    }
    parts.join(", ")
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    // Query PlasmaVMC first, because it rejects callers who are not administrators.
    let client = env.plasmavmc().await?;
    let listed = client.list_orphans().await?;
    let mut items: Vec<Item> = listed.items.into_iter().map(Item::Compute).collect();
    match orphaned_databases(env).await {
        Ok(databases) => items.extend(databases.into_iter().map(Item::Database)),
        Err(error) => note(format!("databases are not included: {error:#}")),
    }
    match command {
        Command::List => {
            if !listed.awaited_nodes.is_empty() {
                note(crate::cluster::orphans::awaiting(&listed.awaited_nodes));
            }
            env.out.list(&items)
        }
        Command::Adopt { orphan, name } => match find(&items, &orphan)? {
            Item::Database(database) => adopt_database(env, database, name).await,
            Item::Compute(orphan) => {
                let request = OrphanAdopt {
                    project: named_project(env).map(|project| project.to_string()),
                    name: name.map(|name| name.to_string()),
                };
                let adopted = client.adopt_orphan(&orphan.id, &request).await?;
                adopted.notes.iter().for_each(note);
                let fields = [
                    ("name", adopted.name.to_string()),
                    ("project", adopted.project.to_string()),
                    ("id", adopted.id.clone()),
                ];
                env.out.one(&adopted, &fields)
            }
        },
        Command::Delete { orphan } => {
            let found = find(&items, &orphan)?;
            match found {
                Item::Database(database) => {
                    let deleted = placement_driver(env)?.delete_orphan(database.keyspace).await;
                    deleted.map_err(databases::told)?;
                }
                Item::Compute(orphan) => client.delete_orphan(&orphan.id).await?,
            }
            note(format!(
                "deleted the orphan {}; its data is being removed",
                found.id()
            ));
            Ok(())
        }
    }
}

/// Returns the project given with `--project`. `HEARTH_PROJECT` is ignored, because a variable left in the
/// shell must not hand one tenant's data to another.
fn named_project(env: &Env) -> Option<Name> {
    env.global.project_flag().cloned()
}

fn placement_driver(env: &Env) -> Result<Pd> {
    database::placement_driver(&Layout::load(&data_dir(&env.global))?)
}

async fn orphaned_databases(env: &Env) -> Result<Vec<Database>> {
    anyhow::ensure!(
        Layout::exists(&data_dir(&env.global)),
        "manage them on a cluster node, as with `hearth db create`"
    );
    let listed = placement_driver(env)?.orphans().await?;
    if !listed.not_ready.is_empty() {
        note(format!(
            "the list of databases may be incomplete: {}",
            listed.not_ready
        ));
    }
    if listed.orphans.is_empty() {
        return Ok(Vec::new());
    }
    let projects = env.context.aegis().await?.projects().await?;
    let shown = |orphan: OrphanDatabase| {
        let project = projects
            .iter()
            .find(|project| project.id.to_string() == orphan.project_id);
        Database {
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
    Ok(listed.orphans.into_iter().map(shown).collect())
}

fn find<'a>(items: &'a [Item], wanted: &str) -> Result<&'a Item> {
    if let Some(found) = items.iter().find(|item| item.id() == wanted) {
        return Ok(found);
    }
    let named: Vec<&Item> = items.iter().filter(|item| item.name() == Some(wanted)).collect();
    match named.as_slice() {
        [one] => Ok(one),
        [] => Err(fail(
            ErrorKind::NotFound,
            format!("there is no orphan `{wanted}`"),
            "`hearth orphan list` shows the orphans",
        )),
        several => Err(fail(
            ErrorKind::InvalidArgument,
            format!("{} orphans are named `{wanted}`", several.len()),
            "use the ID from `hearth orphan list`",
        )),
    }
}

async fn adopt_database(env: &Env, orphan: &Database, name: Option<Name>) -> Result<()> {
    let missing =
        |what: &str, hint: &str| fail(ErrorKind::InvalidArgument, format!("{} {what}", orphan.id), hint);
    let name = name.map(|name| name.to_string()).or_else(|| orphan.name.clone());
    let name = name.ok_or_else(|| missing("has lost its name", "specify one with `--name`"))?;
    let project = match (named_project(env), &orphan.project, &orphan.project_id) {
        (Some(named), ..) => databases::project(env, Some(named)).await?,
        (None, Some(name), Some(id)) => Some(Project {
            id: id.clone(),
            name: name.to_string(),
        }),
        (None, None, Some(_)) => {
            return Err(missing(
                "belonged to a project that no longer exists",
                "specify a project with `--project`, or create one with `hearth project create`",
            ));
        }
        (None, _, None) => None,
    };
    let request = AdoptOrphanRequest {
        keyspace: orphan.keyspace,
        name,
        project,
    };
    let adopted = match placement_driver(env)?.try_adopt_orphan(&request).await {
        Err(flaredb_client::NamingError::Taken(why)) => {
            return Err(fail(
                ErrorKind::AlreadyExists,
                why,
                "give the orphan another name with `--name`",
            ));
        }
        adopted => adopted.map_err(|error| databases::told(error.into()))?,
    };
    databases::show(env, adopted)?;
    note(format!(
        "earlier certificates are no longer valid for it; `hearth db credentials {}` issues a new one",
        request.name
    ));
    Ok(())
}
