//! LDAP and Active Directory integration. This file manages directory settings; `client` speaks the protocol,
//! and `sync` handles sign-in and synchronization.
//!
//! Aegis never writes to a directory. User passwords are checked with a bind and never stored.

mod client;
mod entries;
mod pin;
mod sync;
mod validity;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_authz::ResourceRef;
use iam_client::OpContext;
use iam_client::wire::settings::{Directory, DirectoryKind, DirectorySettings, DirectorySync};

use self::client::Connection;
pub(super) use self::validity::is_past_filetime;
use super::paths::no_such;
use super::sign_in_settings::require_administrator;
use super::{Aegis, AuditActor, invalid};
use crate::store::records::VERSION;
use crate::store::user_records::{
    DIRECTORIES, DIRECTORY_SYNCS, DirectoryRecord, DirectorySyncRecord, LdapServerRecord, ServicePassword,
};
use crate::store::{Commit, StoreError};

/// Must be shorter than the 8 seconds that the monitor waits for the health report.
const PROBE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
const MAX_DIRECTORIES: usize = 8;
const MAX_FALLBACK_URLS: usize = 4;
const MAX_PINS: usize = 10;
const SYNC_INTERVALS_S: std::ops::RangeInclusive<u64> = 60..=7 * 24 * 3600;
const DEFAULT_SYNC_INTERVAL_S: u64 = 900;

/// A directory's record and the revision that it was read at. Changes that follow from it are guarded by that revision.
#[derive(Clone, Debug)]
pub(super) struct StoredDirectory {
    record: DirectoryRecord,
    revision: i64,
}

fn server_record(settings: &DirectorySettings) -> Result<LdapServerRecord, ApiError> {
    let is_server_url = |url: &url::Url| {
        let has_extra_parts = !matches!(url.path(), "" | "/")
            || url.query().is_some()
            || !url.username().is_empty()
            || url.password().is_some();
        matches!(url.scheme(), "ldap" | "ldaps")
            && url.host_str().is_some_and(|host| !host.is_empty())
            && !has_extra_parts
    };
    let parse = |text: &String| {
        let url = url::Url::parse(text.trim()).ok().filter(is_server_url);
        url.map(String::from)
            .ok_or_else(|| invalid("the URL must be ldaps://HOST[:PORT] or ldap://HOST[:PORT]"))
    };
    let pins = &settings.pinned_certificates;
    if settings.fallback_urls.len() > MAX_FALLBACK_URLS || pins.len() > MAX_PINS {
        return Err(invalid(format!(
            "a directory has at most {MAX_FALLBACK_URLS} fallback URLs and {MAX_PINS} pinned certificates"
        )));
    }
    if !pins.is_empty() && (settings.ca.is_some() || settings.allow_plaintext) {
        return Err(invalid(
            "a pinned certificate cannot be combined with a CA or with plaintext",
        ));
    }
    Ok(LdapServerRecord {
        url: parse(&settings.url)?,
        fallback_urls: settings
            .fallback_urls
            .iter()
            .map(parse)
            .collect::<Result<_, _>>()?,
        pinned_certificates: pins
            .iter()
            .map(|text| pin::parse_fingerprint(text))
            .collect::<Result<_, _>>()?,
        allow_plaintext: settings.allow_plaintext,
        ca: settings.ca.clone(),
        login: service_login(
            "bind_dn",
            settings.bind_dn.as_deref(),
            settings.bind_password.as_deref(),
        )?,
    })
}

/// Splits a record with fallback URLs into one record per server.
fn split_servers(server: &LdapServerRecord) -> Vec<LdapServerRecord> {
    let urls = std::iter::once(&server.url).chain(&server.fallback_urls);
    urls.map(|url| LdapServerRecord {
        url: url.clone(),
        fallback_urls: Vec::new(),
        ..server.clone()
    })
    .collect()
}

/// Connects to one server. If its certificate is not trusted, the error says how to pin it.
async fn try_server(server: &LdapServerRecord) -> Result<(), ApiError> {
    let Err(error) = Connection::open(server).await else {
        return Ok(());
    };
    if error.message.contains("invalid peer certificate")
        && let Some(fingerprint) = Connection::fingerprint(server).await
    {
        return Err(error.hint(format!(
            "give its CA, or check this SHA-256 fingerprint on the server and pin it: {fingerprint}"
        )));
    }
    Err(error)
}

/// Validates a search filter. Like `ldapsearch`, accepts one without its outer parentheses.
fn parse_search_filter(configured: Option<&str>, default: &str) -> Result<String, ApiError> {
    let text = configured.unwrap_or(default).trim();
    let text = if text.starts_with('(') {
        text.to_owned()
    } else {
        format!("({text})")
    };
    match ldap3::parse_filter(&text) {
        Ok(_) => Ok(text),
        Err(()) => Err(
            invalid(format!("`{}` is not an LDAP filter", text.escape_debug()))
                .hint(format!("the default is `{default}`")),
        ),
    }
}

/// Builds a directory record from `settings`, filling in defaults from the server's root DSE, and tests it by
/// reading the directory.
async fn build_directory_record(
    name: Name,
    settings: &DirectorySettings,
    old: Option<&DirectoryRecord>,
) -> Result<DirectoryRecord, ApiError> {
    let server = server_record(settings)?;
    let sync_interval_s = settings.sync_interval_s.unwrap_or(DEFAULT_SYNC_INTERVAL_S);
    if !SYNC_INTERVALS_S.contains(&sync_interval_s) {
        return Err(invalid(
            "the synchronization interval must be between 1 minute and 7 days",
        ));
    }
    // With fallback URLs, only new servers are probed: an existing server that is down must not prevent a
    // change of the bind password.
    let known_servers = old
        .filter(|_| !server.fallback_urls.is_empty())
        .map(|old| split_servers(&old.server))
        .unwrap_or_default();
    for candidate in split_servers(&server) {
        if known_servers.iter().all(|old| old.url != candidate.url) {
            try_server(&candidate).await?;
        }
    }
    let mut connection = Connection::open(&server).await?;
    let (detected, naming_context) = connection.read_root_dse().await?;
    let kind = settings.kind.unwrap_or(detected);
    let (default_user_filter, default_username_attribute, default_group_filter) = match kind {
        DirectoryKind::ActiveDirectory => (
            "(&(objectCategory=person)(objectClass=user)(!(isCriticalSystemObject=TRUE)))",
            "sAMAccountName",
            "(objectClass=group)",
        ),
        _ => (
            "(|(objectClass=inetOrgPerson)(objectClass=posixAccount))",
            "uid",
            "(|(objectClass=groupOfNames)(objectClass=groupOfUniqueNames)(objectClass=posixGroup))",
        ),
    };
    let base_dn = settings.base_dn.clone().or(naming_context);
    let base_dn = base_dn.ok_or_else(|| {
        invalid("the server has no single naming context").hint("give the base DN, such as dc=example,dc=org")
    })?;
    let username_attribute = settings
        .username_attribute
        .as_deref()
        .unwrap_or(default_username_attribute)
        .to_owned();
    if username_attribute.is_empty()
        || !username_attribute
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '-')
    {
        return Err(invalid(
            "the username attribute must be an attribute's name, such as `uid`",
        ));
    }
    let record = DirectoryRecord {
        v: VERSION,
        name,
        server,
        kind,
        user_filter: parse_search_filter(settings.user_filter.as_deref(), default_user_filter)?,
        username_attribute,
        group_base_dn: settings.group_base_dn.clone().unwrap_or_else(|| base_dn.clone()),
        group_filter: parse_search_filter(settings.group_filter.as_deref(), default_group_filter)?,
        base_dn,
        sync_interval_s,
        primary_groups: settings
            .primary_groups
            .unwrap_or_else(|| old.is_some_and(|old| old.primary_groups)),
    };
    // Do a full read now, so that settings that cannot be synchronized are never stored.
    connection.read_all(&record).await?;
    Ok(record)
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

fn service_login(
    field: &str,
    account: Option<&str>,
    password: Option<&str>,
) -> Result<Option<(String, ServicePassword)>, ApiError> {
    match (
        account.filter(|text| !text.is_empty()),
        password.filter(|text| !text.is_empty()),
    ) {
        (None, None) => Ok(None),
        (Some(account), Some(password)) => {
            Ok(Some((account.to_owned(), ServicePassword(password.to_owned()))))
        }
        _ => Err(invalid(format!(
            "`{field}` and its password must be given together"
        ))),
    }
}

impl Aegis {
    pub(super) async fn stored_directories(&self) -> Result<Vec<StoredDirectory>, StoreError> {
        let records = self.store().list(DIRECTORIES).await?;
        records
            .iter()
            .map(|stored| {
                Ok(StoredDirectory {
                    record: stored.read()?,
                    revision: stored.mod_revision,
                })
            })
            .collect()
    }

    async fn stored_directory(&self, name: &str) -> Result<StoredDirectory, ApiError> {
        let mut directories = self.stored_directories().await?.into_iter();
        directories
            .find(|directory| directory.record.name.as_str() == name)
            .ok_or_else(|| no_such("directory", name))
    }

    async fn last_sync(&self, name: &Name) -> Result<(DirectorySyncRecord, i64), StoreError> {
        match self.store().get(&format!("{DIRECTORY_SYNCS}{name}")).await? {
            Some(stored) => Ok((stored.read()?, stored.mod_revision)),
            None => Ok((DirectorySyncRecord::default(), 0)),
        }
    }

    async fn directory_view(&self, record: DirectoryRecord) -> Result<Directory, ApiError> {
        let mut view = Directory::default();
        let (last, _) = self.last_sync(&record.name).await?;
        view.last_sync = (last.time_ms > 0).then(|| sync_view(last));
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
        // Omitted unless enabled, because clients built from commit 2da93797 reject unknown settings.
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
        self.authorizer().can_decide("iam.provider.set")?;
        if self
            .settings()
            .incarnation
            .as_ref()
            .is_some_and(|incarnation| incarnation.is_drill())
        {
            return Ok(Vec::new());
        }
        let directories = self.stored_directories().await?;
        let checks = directories
            .into_iter()
            .map(|stored| self.directory_problem(stored.record));
        Ok(futures::future::try_join_all(checks)
            .await?
            .into_iter()
            .flatten()
            .collect())
    }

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
                    Err(_) => Some(format!("{} does not respond", server.url)),
                    Ok(connection) => connection.err().map(|error| error.message),
                }
            });
        let problem = match futures::future::join_all(probes)
            .await
            .into_iter()
            .flatten()
            .next()
        {
            Some(problem) => Some(problem),
            None => self
                .last_sync(&record.name)
                .await?
                .0
                .error
                .map(|error| format!("its last synchronization failed: {error}")),
        };
        Ok(problem.map(|problem| (record.name, problem)))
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
        require_administrator(context, &self.authorizer().snapshot())?;
        let name: Name = name
            .parse()
            .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
        let others = self.stored_directories().await?;
        if others.iter().filter(|other| other.record.name != name).count() >= MAX_DIRECTORIES {
            let message = format!("the limit of {MAX_DIRECTORIES} directories is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message));
        }
        let old = others
            .iter()
            .map(|other| &other.record)
            .find(|old| old.name == name);
        let record = build_directory_record(name.clone(), settings, old).await?;
        let commit = Commit::default().put(format!("{DIRECTORIES}{name}"), &record);
        let actor = AuditActor::from_context(context);
        let target = format!("directory/{name}");
        self.commit(commit.audit(&actor, "directory.set", &target, &record.server.url))
            .await?;
        self.directory_view(record).await
    }

    /// Synchronizes users and groups with a directory immediately. Fails with 412 if the directory cannot be
    /// read.
    pub async fn sync_directory(&self, context: &OpContext, name: &str) -> Result<DirectorySync, ApiError> {
        context.check("iam.provider.set", &ResourceRef::Root)?;
        self.synchronize(&self.stored_directory(name).await?)
            .await
            .map(sync_view)
    }

    /// Deletes a directory and disables its users. Its users and groups keep their IDs and role bindings, and
    /// are recognised if the directory is added again.
    pub async fn delete_directory(&self, context: &OpContext, name: &str) -> Result<(), ApiError> {
        context.check("iam.provider.delete", &ResourceRef::Root)?;
        let actor = AuditActor::from_context(context);
        let snapshot = self.authorizer().snapshot();
        let caller_profile = context.actor().subject().id().and_then(|id| snapshot.profile(id));
        if caller_profile.is_some_and(|profile| profile.directory.as_deref() == Some(name)) {
            let message = "your own account comes from this directory and would be disabled";
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("sign in as a local administrator"));
        }
        let directory = self.stored_directory(name).await;
        if directory.is_ok() {
            let commit = Commit::default()
                .delete(format!("{DIRECTORIES}{name}"))
                .delete(format!("{DIRECTORY_SYNCS}{name}"));
            self.commit(commit.audit(&actor, "directory.delete", &format!("directory/{name}"), ""))
                .await?;
        }
        // Detach users and groups even if the record is gone, because an earlier deletion may have been
        // interrupted.
        match (directory, self.detach_all(name, &actor).await?) {
            (Err(error), 0) => Err(error),
            _ => Ok(()),
        }
    }
}
