//! Hooks for the life cycle of projects: they report a project's DNS usage, follow its name when it is
//! deleted or restored, and purge what it leaves behind.
//!
//! A project has the *built-in* zone `PROJECT.DOMAIN`, and the *primary* zones that it creates. A primary
//! zone's *head* is the Chainfire entry with its owner and settings.

use std::collections::BTreeSet;

use chainfire_client::{Op, Retry, Txn};
use flashdns_core::DnsName;
use flashdns_nameserver::store::{key_source, keys, primary, record};
use hearth_service::error::ApiError;
use hearth_types::{ErrorKind, ProjectId};
use iam_client::projects::{
    ResourceKind,
    service::{FormerName, ProjectResources, current_name},
    wire::ResourceQuota,
};

use super::{
    app::{App, contended, store_error},
    primary::{commit_on, primary_error},
    project_zones::{archive_prefix, archived_names_prefix},
};

impl App {
    fn project_key_names(&self, project: ProjectId) -> Vec<DnsName> {
        let keyring = self.keys.load();
        keyring
            .iter()
            .filter(|(_, key)| key.scope.project == Some(project))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Updates the project name in the head of every primary zone. That name decides which guests (VMs) see a
    /// private zone, and which VMs supply the addresses of the zone's records.
    async fn sync_primary_zones(&self) -> Result<(), ApiError> {
        // Read the heads from Chainfire: this server's cache may predate another server's update of the name.
        let heads_prefix = primary::head_key("");
        for kv in self.list_prefix(&heads_prefix).await? {
            let key = kv.key_text().into_owned();
            let mut stored = Some(kv);
            let mut retry = Retry::new();
            // Repeat until the stored head has the current name. A deleted or unreadable head is skipped.
            while let Some(entry) = stored
                && let Ok(mut head) = primary::Head::parse(&entry.value)
            {
                // The guards fail if the project is deleted or restored before the commit.
                let (name, guards) = current_name(&self.authorizer, head.project);
                if head.project_name == name {
                    break;
                }
                retry.attempt().await.map_err(|_| contended(&head.name))?;
                head.project_name = name;
                let zone_id = key.rsplit('/').next().unwrap_or_default();
                let mut commit = commit_on(zone_id, entry.mod_revision, head);
                commit.when = guards;
                if let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? {
                    self.wait_until_zone_served(revision).await;
                }
                // Read the head again, whether the commit succeeded or lost to a concurrent change.
                stored = self.store.get(&key).await.map_err(store_error)?;
            }
        }
        Ok(())
    }
}

impl ProjectResources for App {
    async fn owners(&self) -> Result<BTreeSet<ProjectId>, ApiError> {
        self.load_registry().await?;
        let mut owners = self.archived_projects().await?;
        owners.extend(self.primaries.load().iter().map(|zone| zone.head.project));
        Ok(owners)
    }

    async fn usage(
        &self,
        project: ProjectId,
        kinds: &[ResourceKind],
    ) -> Result<Vec<ResourceQuota>, ApiError> {
        self.load_registry().await?;
        let limits = self.limits(project).await?;
        let builtin_prefix = match self.builtin_zone_of(project) {
            Some(zone) => record::zone_prefix(&zone),
            // A deleted project's names are in its archive.
            None => archived_names_prefix(project),
        };
        let builtin_entries = self.list_prefix(&builtin_prefix).await?;
        let builtin_names = builtin_entries.len() as u64;
        let builtin_bytes: usize = builtin_entries
            .iter()
            .map(|kv| kv.key.len() + kv.value.len())
            .sum();
        let primary_usage = self.primary_usage(project);
        let usage = [
            (
                ResourceKind::DnsZones,
                self.primary_zones_of(project).len() as u64,
            ),
            (ResourceKind::DnsNames, primary_usage.names + builtin_names),
            (ResourceKind::DnsBytes, primary_usage.bytes + builtin_bytes as u64),
            (
                ResourceKind::TsigKeys,
                self.project_key_names(project).len() as u64,
            ),
        ];
        let requested = usage.into_iter().filter(|(kind, _)| kinds.contains(kind));
        Ok(requested
            .map(|(kind, used)| ResourceQuota::new(kind, &limits, Some(used)))
            .collect())
    }

    async fn sync_names(&self, deleted: &[FormerName]) -> Result<(), ApiError> {
        self.sync_primary_zones().await?;
        match self.sync_builtin_zones(deleted).await {
            // A concurrent request did part of the work, so retry once from the new state.
            Err(error) if error.kind == ErrorKind::Conflict => self.sync_builtin_zones(deleted).await,
            outcome => outcome,
        }
    }

    async fn purge(&self, project: ProjectId) -> Result<(), ApiError> {
        self.load_registry().await?;
        // Delete the project's TSIG keys, each with the record of the credential that created it.
        for name in self.project_key_names(project) {
            let deletes = [
                keys::key(&name),
                key_source::key(&name),
                super::key_labels::key(&name),
            ]
            .map(Op::delete);
            self.store
                .txn(Txn::new().then(deletes))
                .await
                .map_err(store_error)?;
        }
        // Delete the archive of its built-in zone, and the last serials of its deleted primary zones.
        let deletes = [archive_prefix(project), primary::serials_prefix(project)].map(Op::delete_prefix);
        self.store
            .txn(Txn::new().then(deletes))
            .await
            .map_err(store_error)?;
        Ok(())
    }
}
