//! Stores, lists and deletes LDAP directories, and reports those that fail.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_authz::ResourceRef;
use iam_client::OpContext;
use iam_client::wire::settings::{Directory, DirectorySettings, DirectorySync};

use super::client::Connection;
use super::settings::{build_directory_record, split_servers};
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::{invalid, no_such};
use crate::policy::checks::require_administrator;
use crate::store::user_records::{DIRECTORIES, DIRECTORY_SYNCS, DirectoryRecord, DirectorySyncRecord};
use crate::store::{ABSENT_REVISION, Commit, StoreError};

/// Must be shorter than the 8 seconds that the monitor waits for the health report.
const PROBE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
const MAX_DIRECTORIES: usize = 8;

/// A directory's record and the revision that it was read at. A synchronization guards its writes with that
/// revision, so they fail once the directory has been changed or deleted.
#[derive(Clone, Debug)]
pub(crate) struct StoredDirectory {
    pub(super) record: DirectoryRecord,
    pub(super) revision: i64,
}

fn sync_view(record: DirectorySyncRecord) -> DirectorySync {
    let mut view = DirectorySync::default();
    view.time_ms = record.time_ms;
    view.users = record.users;
    view.groups = record.groups;
    view.changes = record.changes;
    view.skipped = record.skipped;
    view.error = record.error;
    view
}

/// The operations on the cluster's LDAP directories. The module `sync` adds the methods for synchronization
/// and password checks.
#[derive(Clone, Copy)]
pub struct Ldap<'a> {
    pub(super) aegis: &'a Aegis,
}

impl<'a> Ldap<'a> {
    #[must_use]
    pub const fn new(aegis: &'a Aegis) -> Self {
        Self { aegis }
    }

    pub(crate) async fn stored_directories(&self) -> Result<Vec<StoredDirectory>, StoreError> {
        let mut directories = Vec::new();
        for stored in self.aegis.store().list(DIRECTORIES).await? {
            directories.push(StoredDirectory {
                record: stored.read()?,
                revision: stored.mod_revision,
            });
        }
        Ok(directories)
    }

    /// Returns whether any directory has a user with this login name, synchronized or not.
    ///
    /// # Errors
    /// 503 if a directory does not answer, because it may have such a user.
    pub(crate) async fn has_user(&self, login_name: &str) -> Result<bool, ApiError> {
        for StoredDirectory { record, .. } in self.stored_directories().await? {
            let unavailable = |error: ApiError| {
                tracing::warn!(directory = %record.name, error = error.message, "cannot search the directory");
                ApiError::new(ErrorKind::Unavailable, "the user directory is unavailable")
                    .hint("try again later")
            };
            let mut connection = Connection::open(&record.server).await.map_err(unavailable)?;
            let entry = connection
                .find_user(&record, login_name)
                .await
                .map_err(unavailable)?;
            if entry.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn stored_directory(&self, name: &str) -> Result<StoredDirectory, ApiError> {
        let mut directories = self.stored_directories().await?.into_iter();
        directories
            .find(|directory| directory.record.name.as_str() == name)
            .ok_or_else(|| no_such("directory", name))
    }

    /// Returns the last synchronization's report and its revision. `time_ms` is 0 if there has been none.
    pub(super) async fn last_sync(&self, name: &Name) -> Result<(DirectorySyncRecord, i64), StoreError> {
        let key = format!("{DIRECTORY_SYNCS}{name}");
        match self.aegis.store().get(&key).await? {
            Some(stored) => Ok((stored.read()?, stored.mod_revision)),
            None => Ok((DirectorySyncRecord::default(), ABSENT_REVISION)),
        }
    }

    async fn directory_view(&self, record: DirectoryRecord) -> Result<Directory, ApiError> {
        let mut view = Directory::default();
        let (last, _) = self.last_sync(&record.name).await?;
        let has_synchronized = last.time_ms > 0;
        view.last_sync = has_synchronized.then(|| sync_view(last));
        view.name = record.name.into();
        let settings = &mut view.settings;
        let server = record.server;
        settings.url = server.url;
        settings.allow_plaintext = server.allow_plaintext;
        settings.ca = server.ca;
        settings.fallback_urls = server.fallback_urls;
        settings.pinned_certificates = server.pinned_certificates;
        settings.bind_dn = server.login.map(|(dn, _)| dn);
        settings.kind = Some(record.kind);
        settings.sync_interval_s = Some(record.sync_interval_s);
        settings.base_dn = Some(record.base_dn);
        settings.user_filter = Some(record.user_filter);
        settings.group_base_dn = Some(record.group_base_dn);
        settings.group_filter = Some(record.group_filter);
        // Omitted unless enabled, because clients of an older release (2da93797) reject unknown settings.
        settings.primary_groups = record.primary_groups.then_some(true);
        settings.username_attribute = Some(record.username_attribute);
        Ok(view)
    }

    /// Returns each directory that this server cannot connect to or whose last synchronization failed, with
    /// the reason. The monitor calls this.
    #[hearth_service::boxed]
    pub async fn failing_directories(&self, context: &OpContext) -> Result<Vec<(Name, String)>, ApiError> {
        if !context.actor().is_service("monitor") {
            context.check("iam.provider.set", &ResourceRef::Root)?;
        }
        // Fail fast if the cluster has no quorum.
        self.aegis.authorizer().check_freshness("iam.provider.set")?;
        // A restore drill tests a backup by running a copy of the cluster, which must not contact the real
        // directories.
        if self.aegis.settings().is_drill() {
            return Ok(Vec::new());
        }
        let directories = self.stored_directories().await?;
        let checks = directories
            .into_iter()
            .map(|stored| self.directory_problem(stored.record));
        let problems = futures::future::try_join_all(checks).await?;
        Ok(problems.into_iter().flatten().collect())
    }

    /// Returns the directory's name and its problem, or `None` if it has none. Every server is probed on its
    /// own, so that a working fallback does not hide one that is down.
    async fn directory_problem(
        &self,
        mut record: DirectoryRecord,
    ) -> Result<Option<(Name, String)>, StoreError> {
        // Probe without binding, because frequent binds with an outdated password would lock the service
        // account.
        record.server.login = None;
        let probes = split_servers(&record.server)
            .into_iter()
            .map(|server| async move {
                match tokio::time::timeout(PROBE_TIMEOUT, Connection::open(&server)).await {
                    Ok(Ok(_connection)) => None,
                    Ok(Err(error)) => Some(error.message),
                    Err(_elapsed) => Some(format!("{} does not respond", server.url)),
                }
            });
        let probe_errors = futures::future::join_all(probes).await;
        if let Some(error) = probe_errors.into_iter().flatten().next() {
            return Ok(Some((record.name, error)));
        }

        let (last, _) = self.last_sync(&record.name).await?;
        let Some(error) = last.error else {
            return Ok(None);
        };
        let problem = format!("its last synchronization failed: {error}");
        Ok(Some((record.name, problem)))
    }

    /// Lists the LDAP directories. Requires `iam.provider.list`.
    pub async fn directories(&self, context: &OpContext) -> Result<Vec<Directory>, ApiError> {
        context.check("iam.provider.list", &ResourceRef::Root)?;
        let mut views = Vec::new();
        for stored in self.stored_directories().await? {
            views.push(self.directory_view(stored.record).await?);
        }
        Ok(views)
    }

    /// Returns the LDAP directory called `name`. Requires `iam.provider.list`.
    pub async fn directory(&self, context: &OpContext, name: &str) -> Result<Directory, ApiError> {
        context.check("iam.provider.list", &ResourceRef::Root)?;
        self.directory_view(self.stored_directory(name).await?.record)
            .await
    }

    /// Adds an LDAP directory or replaces its settings, after testing them against the server.
    ///
    /// # Errors
    /// 400 for invalid settings; 403 unless the caller is an administrator; 412 if the directory cannot be
    /// read with the settings.
    pub async fn set_directory(
        &self,
        context: &OpContext,
        name: &str,
        settings: &DirectorySettings,
    ) -> Result<Directory, ApiError> {
        require_administrator(context, &self.aegis.authorizer().snapshot())?;
        let name: Name = name
            .parse()
            .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
        let directories = self.stored_directories().await?;
        let others = directories.iter().filter(|other| other.record.name != name);
        if others.count() >= MAX_DIRECTORIES {
            let message = format!("the limit of {MAX_DIRECTORIES} directories is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message));
        }
        let old = directories
            .iter()
            .map(|stored| &stored.record)
            .find(|old| old.name == name);
        let record = build_directory_record(name.clone(), settings, old).await?;
        let commit = Commit::default().put(format!("{DIRECTORIES}{name}"), &record);
        let actor = AuditActor::from_context(context);
        let target = format!("directory/{name}");
        self.aegis
            .commit(commit.audit(&actor, "directory.set", &target, &record.server.url))
            .await?;
        self.directory_view(record).await
    }

    /// Synchronizes users and groups with a directory immediately. Fails with 412 if the directory cannot be
    /// read.
    pub async fn sync_directory(&self, context: &OpContext, name: &str) -> Result<DirectorySync, ApiError> {
        context.check("iam.provider.set", &ResourceRef::Root)?;
        let directory = self.stored_directory(name).await?;
        let report = self.synchronize(&directory).await?;
        Ok(sync_view(report))
    }

    /// Deletes a directory and disables its users. Its users and groups keep their IDs and role bindings, and
    /// are recognised if the directory is added again.
    pub async fn delete_directory(&self, context: &OpContext, name: &str) -> Result<(), ApiError> {
        context.check("iam.provider.delete", &ResourceRef::Root)?;
        let actor = AuditActor::from_context(context);
        let snapshot = self.aegis.authorizer().snapshot();
        let caller_profile = context.actor().subject().id().and_then(|id| snapshot.profile(id));
        if caller_profile.is_some_and(|profile| profile.directory.as_deref() == Some(name)) {
            let message = "your own account comes from this directory and would be disabled";
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("sign in as a local administrator"));
        }

        let lookup = self.stored_directory(name).await;
        if lookup.is_ok() {
            let commit = Commit::default()
                .delete(format!("{DIRECTORIES}{name}"))
                .delete(format!("{DIRECTORY_SYNCS}{name}"));
            self.aegis
                .commit(commit.audit(&actor, "directory.delete", &format!("directory/{name}"), ""))
                .await?;
        }
        // Disable the directory's users and make them and its groups local. Do so even if the record is gone,
        // because an earlier deletion may have been interrupted.
        let detached_count = self.detach_all(name, &actor).await?;
        match lookup {
            // There was neither a record nor anything left over from one.
            Err(error) if detached_count == 0 => Err(error),
            _ => Ok(()),
        }
    }
}
