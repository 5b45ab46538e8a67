//! Passes the damage that this server's reads have met on to the leader.

use std::collections::{BTreeMap, BTreeSet};

use hearth_backup::Repository;
use hearth_types::Name;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::backup_integrity::IntegrityRecord;
use tokio::sync::watch;

use crate::Backups;

/// Further objects of a namespace are dropped until these are stored.
const MAX_PENDING_OBJECTS: usize = 2000;

/// The names of the damaged objects that are not stored yet, by target and namespace.
#[derive(Debug, Default)]
pub(crate) struct DamageReports(watch::Sender<BTreeMap<(Name, String), BTreeSet<String>>>);

impl DamageReports {
    /// Collects the damage that reads from `repository` meet.
    pub(crate) fn observe(&self, target: &Name, repository: &Repository) {
        let pending = self.0.clone();
        let target = target.clone();
        repository.set_damage_observer(move |namespace, object| {
            pending.send_if_modified(|pending| {
                let objects = pending.entry((target.clone(), namespace.to_owned())).or_default();
                objects.len() < MAX_PENDING_OBJECTS && objects.insert(object.to_owned())
            });
        });
    }
}

pub(crate) fn task(app: &Backups) -> BackgroundTask {
    let reports = app.repositories.damage_reports.0.subscribe();
    BackgroundTask::new("backup damage reports", app.clone(), |app| {
        Box::pin(store_reports(app))
    })
    .on_signal(reports)
}

async fn store_reports(app: &Backups) -> PassResult {
    let pending = &app.repositories.damage_reports.0;
    let reports = pending.borrow().clone();
    for (key, objects) in reports {
        // An assessment meets known damage again. That must not request the next one.
        let add_suspects = |record: &mut IntegrityRecord| {
            if record.add_suspects(&objects) {
                record.requests += 1;
            }
        };
        let (target, namespace) = &key;
        app.store()
            .update_backup_integrity(target, namespace, &add_suspects)
            .await?;
        pending.send_if_modified(|pending| {
            let mut remaining = pending.remove(&key).unwrap_or_default();
            remaining.retain(|object| !objects.contains(object));
            if !remaining.is_empty() {
                pending.insert(key, remaining);
            }
            // Whoever added the remaining objects has triggered another pass.
            false
        });
    }
    Ok(Next::Idle)
}
