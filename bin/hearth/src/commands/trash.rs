//! `hearth project trash`: lists, restores and purges deleted VMs and volumes, and superseded disks.
//!
//! A superseded disk was replaced by another copy rather than deleted by a user. It may hold the only copy of
//! some data, so `purge --all` keeps it.

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::trash::{TrashItem, TrashReason, TrashRestore};
use plasmavmc_client::types::OrphanKind;

use super::env::Env;
use crate::cli::trash::Trash as Command;
use crate::failure::fail;
use crate::output::time::age;
use crate::output::{Row, bytes, note};

/// Tells how to get back a VM or volume that was deleted without `--purge`.
pub(super) fn undo_advice(name: &Name) -> String {
    format!("while it is in the trash, `hearth project trash restore {name}` brings it back")
}

fn kind_label(kind: OrphanKind) -> &'static str {
    if kind == OrphanKind::Vm { "vm" } else { "volume" }
}

impl Row for TrashItem {
    const HEADER: &'static [&'static str] =
        &["id", "kind", "name", "reason", "node", "size", "since", "expires"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            kind_label(self.kind).to_owned(),
            self.name.to_string(),
            self.reason.as_str().to_owned(),
            self.node.as_ref().map_or("-", Name::as_str).to_owned(),
            bytes(self.size_bytes),
            age(&self.created_at),
            age(self.expires_at.as_deref().unwrap_or("never")),
        ]
    }
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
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
            env.out.show(item, &fields)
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
            env.out.show(
                &restored,
                &[
                    ("name", restored.name.to_string()),
                    ("kind", kind_label(restored.kind).to_owned()),
                    ("id", restored.id.clone()),
                ],
            )
        }
        Command::Purge { items, all } => {
            let selected = items
                .iter()
                .map(|item| find(&trash, item))
                .collect::<Result<Vec<_>>>()?;
            for item in &trash {
                if all && item.reason == TrashReason::Superseded {
                    note(format!(
                        "kept the superseded disk of `{}`; `hearth project trash purge {}` destroys it",
                        item.name, item.id
                    ));
                } else if all || selected.contains(&item) {
                    match client.purge_trash_item(&project, &item.id).await {
                        // The item has gone since it was listed.
                        Err(error) if all && error.is_not_found() => {}
                        Err(error) => return Err(error.into()),
                        Ok(()) => note(format!("purged `{}` ({})", item.name, item.id)),
                    }
                }
            }
            Ok(())
        }
    }
}

fn find<'a>(trash: &'a [TrashItem], id_or_name: &str) -> Result<&'a TrashItem> {
    let matches: Vec<_> = trash
        .iter()
        .filter(|item| {
            [item.id.as_str(), item.resource_id.as_str(), item.name.as_str()].contains(&id_or_name)
        })
        .collect();
    match matches.as_slice() {
        [only_match] => Ok(only_match),
        [] => Err(fail(
            ErrorKind::NotFound,
            format!("`{id_or_name}` is not in the trash"),
            "list the trash with `hearth project trash list`",
        )),
        several => Err(fail(
            ErrorKind::InvalidArgument,
            format!("{} trash items are named `{id_or_name}`", several.len()),
            "use the ID from `hearth project trash list`",
        )),
    }
}
