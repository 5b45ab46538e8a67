//! `hearth trash`: lists, restores and purges deleted VMs and volumes, and superseded disks.

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::trash::{TrashItem, TrashReason, TrashRestore};
use plasmavmc_client::types::OrphanKind;

use super::Env;
use crate::cli::trash::Trash as Command;
use crate::failure::fail;
use crate::output::{Row, bytes, note};

fn kind(kind: OrphanKind) -> &'static str {
    if kind == OrphanKind::Vm { "vm" } else { "volume" }
}

impl Row for TrashItem {
    const HEADER: &'static [&'static str] =
        &["id", "kind", "name", "reason", "node", "size", "since", "expires"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            kind(self.kind).to_owned(),
            self.name.to_string(),
            self.reason.as_str().to_owned(),
            self.node.as_ref().map_or("-", Name::as_str).to_owned(),
            bytes(self.size_bytes),
            self.created_at.clone(),
            self.expires_at.as_deref().unwrap_or("never").to_owned(),
        ]
    }
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.context.project(env.global.project.as_ref())?;
    let trash = client.list_trash(&project).await?;
    match command {
        Command::List => env.out.list(&trash),
        Command::Show { item } => {
            let item = find(&trash, &item)?;
            let mut fields: Vec<_> = TrashItem::HEADER.iter().copied().zip(item.cells()).collect();
            fields.extend([
                ("used", bytes(item.used_bytes)),
                ("former id", item.resource_id.clone()),
                ("volumes", item.volumes.join(", ")),
                ("snapshots", item.snapshots.join(", ")),
            ]);
            env.out.one(item, &fields)
        }
        Command::Restore {
            item,
            name,
            overwrite,
        } => {
            let mut request = TrashRestore::default();
            request.name = name.map(|name| name.to_string());
            request.overwrite = overwrite;
            let restored = client
                .restore_trash_item(&project, &find(&trash, &item)?.id, &request)
                .await?;
            restored.notes.iter().for_each(note);
            if restored.kind == OrphanKind::Vm {
                note(format!(
                    "the VM is stopped; start it with `hearth vm start {}`",
                    restored.name
                ));
            }
            env.out.one(
                &restored,
                &[
                    ("name", restored.name.to_string()),
                    ("kind", kind(restored.kind).to_owned()),
                    ("id", restored.id.clone()),
                ],
            )
        }
        Command::Purge { items, all } => {
            let named = items
                .iter()
                .map(|item| find(&trash, item))
                .collect::<Result<Vec<_>>>()?;
            for item in &trash {
                if all && item.reason == TrashReason::Superseded {
                    note(format!(
                        "kept the superseded disk of `{}`; `hearth trash purge {}` destroys it",
                        item.name, item.id
                    ));
                } else if all || named.contains(&item) {
                    match client.purge_trash_item(&project, &item.id).await {
                        Err(error) if all && error.is_not_found() => {}
                        purged => purged.map(|()| note(format!("purged `{}` ({})", item.name, item.id)))?,
                    }
                }
            }
            Ok(())
        }
    }
}

fn find<'a>(trash: &'a [TrashItem], wanted: &str) -> Result<&'a TrashItem> {
    let found: Vec<_> = trash
        .iter()
        .filter(|item| item.id == wanted || item.name.as_str() == wanted)
        .collect();
    match found.as_slice() {
        [one] => Ok(one),
        [] => Err(fail(
            ErrorKind::NotFound,
            format!("`{wanted}` is not in the trash"),
            "list the trash with `hearth trash list`",
        )),
        several => Err(fail(
            ErrorKind::InvalidArgument,
            format!("{} trash items are named `{wanted}`", several.len()),
            "use the ID from `hearth trash list`",
        )),
    }
}
