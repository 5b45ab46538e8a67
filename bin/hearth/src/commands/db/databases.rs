//! The `hearth db` commands that manage tenant databases.
//!
//! This node's operator creates, changes and deletes databases through FlareDB's placement driver (`pd`).
//! Members of a database's project have no access to the placement driver. They view the database through
//! FlareDB's REST gateway, and get client certificates from Aegis, the identity service.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use flaredb_client::gateway::{DatabaseDescription, DatabaseView};
use flaredb_client::wire::own::{ChangeRequest, CreateRequest, Database, Project};
use flaredb_client::{Error, Pd};
use hearth_disk::durable;
use hearth_service::pki::{signing_request, write_private};
use hearth_types::{ErrorKind, Labels, Name};
use iam_client::projects::ResourceKind;
use iam_client::wire::NewDatabaseCertificate;
use serde::Serialize;

use crate::cli::labels::{LabelPatch, as_patch};
use crate::commands::env::Env;
use crate::commands::session::aegis_for_credentials;
use crate::failure::fail;
use crate::output::format_labels;
use crate::output::{Row, bytes, note};
use hearth_service::rest::Labeled;

/// Formats a database's project, storage quota and request rate limit.
fn format_project_and_limits(database: &DatabaseView) -> [String; 3] {
    let no_limit = || "no limit".to_owned();
    [
        database.project.clone().unwrap_or_else(|| "-".to_owned()),
        database.quota_bytes.map_or_else(no_limit, bytes),
        database.quota_rps.map_or_else(no_limit, |rps| format!("{rps}/s")),
    ]
}

impl Row for Labeled<DatabaseView> {
    const HEADER: &'static [&'static str] = &["name", "project", "state", "used", "limit", "requests"];

    fn cells(&self) -> Vec<String> {
        let [project, storage_limit, rate_limit] = format_project_and_limits(self);
        vec![
            self.name.clone(),
            project,
            self.state.clone(),
            bytes(self.used_bytes),
            storage_limit,
            rate_limit,
        ]
    }
}

/// Converts a FlareDB client error into a CLI error with a hint.
pub(crate) fn flaredb_failure(error: Error) -> anyhow::Error {
    match error {
        Error::Invalid(message) => fail(
            ErrorKind::InvalidArgument,
            message,
            "`hearth db list` shows the databases",
        ),
        Error::NoKeyspace(name) => fail(
            ErrorKind::NotFound,
            format!("there is no database `{name}`"),
            "`hearth db list` shows the databases",
        ),
        Error::Unknown(_) => fail(
            ErrorKind::DeadlineExceeded,
            "the placement driver did not respond in time; the outcome is unknown",
            "check with `hearth db list` before retrying",
        ),
        other => anyhow::Error::new(other).context("FlareDB is not responding"),
    }
}

/// Looks up the project `name` in Aegis, if a name was given.
pub(crate) async fn resolve_project(env: &Env, name: Option<Name>) -> Result<Option<Project>> {
    let Some(name) = name else { return Ok(None) };
    let project = env.find_project(&name).await?;
    Ok(Some(Project {
        id: project.id.to_string(),
        name: project.name.to_string(),
    }))
}

/// Checks the project's database quota, which the placement driver does not enforce. If the quota request
/// fails, the check passes, so that it does not block the operator.
async fn check_quota(env: &Env, project: &Project) -> Result<()> {
    let aegis = env.context.aegis().await?;
    let quotas = aegis
        .quotas(Some(&project.name.parse()?))
        .await
        .unwrap_or_default();
    let quota = quotas
        .resources
        .iter()
        .find(|resource| resource.kind == ResourceKind::Databases.info().name);
    if let Some(quota) = quota
        && let Some(used) = quota.used
        && let Some(limit) = quota.limit
        && used >= limit
    {
        return Err(fail(
            ErrorKind::ResourceExhausted,
            format!("the project has {used} databases, and its quota is {limit}"),
            "raise it with `hearth project quota update --databases`",
        ));
    }
    Ok(())
}

pub(super) async fn create(env: &Env, pd: &Pd, request: CreateRequest, labels: Labels) -> Result<()> {
    if let Some(project) = &request.project {
        check_quota(env, project).await?;
    }
    let database = pd.create_database(&request).await.map_err(flaredb_failure)?;
    let labels = change_labels(pd, &database, &as_patch(labels)).await?;
    show_changed(env, Labeled::new(database, labels), Some(request.gc_life_time_s))?;
    note(format!(
        "`hearth db credential create {}` issues a client certificate",
        request.name
    ));
    Ok(())
}

pub(super) async fn change(env: &Env, pd: &Pd, request: ChangeRequest, patch: LabelPatch) -> Result<()> {
    let env = &env
        .comparing(async |env| show(env, find(pd, &request.name).await?))
        .await;
    let database = pd.change_database(&request).await.map_err(flaredb_failure)?;
    let labels = change_labels(pd, &database, &patch).await?;
    show_changed(env, Labeled::new(database, labels), request.gc_life_time_s)
}

/// Applies `patch`, and returns the database's labels.
async fn change_labels(pd: &Pd, database: &Database, patch: &LabelPatch) -> Result<Labels> {
    if patch.is_empty() {
        return Ok(labels_by_keyspace(pd)
            .await?
            .remove(&database.keyspace)
            .unwrap_or_default());
    }
    let labels = pd.change_database_labels(database.keyspace, patch).await;
    labels.context("the labels were not changed, but the other settings were applied")
}

async fn labels_by_keyspace(pd: &Pd) -> Result<BTreeMap<u32, Labels>> {
    match pd.database_labels().await {
        // The request has no arguments, so it is invalid only for an earlier release, which has no labels.
        Err(Error::Invalid(_)) => Ok(BTreeMap::new()),
        result => result.map_err(flaredb_failure),
    }
}

async fn labeled_databases(pd: &Pd) -> Result<Vec<Labeled<Database>>> {
    let databases = pd.databases().await.map_err(flaredb_failure)?;
    let mut labels = labels_by_keyspace(pd).await?;
    let with_labels = |database: Database| {
        let labels = labels.remove(&database.keyspace).unwrap_or_default();
        Labeled::new(database, labels)
    };
    Ok(databases.into_iter().map(with_labels).collect())
}

async fn find(pd: &Pd, name: &str) -> Result<Labeled<Database>> {
    // Use the last database with this name: any earlier ones are still being deleted.
    let newest = labeled_databases(pd)
        .await?
        .into_iter()
        .rfind(|database| database.name == name);
    newest.ok_or_else(|| flaredb_failure(Error::NoKeyspace(name.to_owned())))
}

/// Prints the database after a change. Fails if the requested GC life time was not applied, because older
/// placement drivers silently ignore it.
fn show_changed(env: &Env, database: Labeled<Database>, requested_gc_life_time_s: Option<u64>) -> Result<()> {
    if requested_gc_life_time_s.is_some_and(|requested| requested != database.gc_life_time_s) {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "the placement driver's release has no GC life time per database; the other settings were applied",
            "upgrade the cluster, then use `hearth db update --gc-life-time`",
        ));
    }
    show(env, database)
}

/// Lists the databases through the placement driver if `pd` is given, and otherwise through the gateway.
async fn fetch_databases(env: &Env, pd: Option<Pd>) -> Result<Vec<Labeled<DatabaseView>>> {
    let Some(pd) = pd else {
        let gateway = env.context.flaredb().await?;
        return Ok(gateway.labeled_databases().await?);
    };
    let databases = labeled_databases(&pd).await?.into_iter();
    Ok(databases
        .map(|database| Labeled::new(database.value.into(), database.labels))
        .collect())
}

pub(super) async fn list(env: &Env, pd: Option<Pd>) -> Result<()> {
    env.out.list(&fetch_databases(env, pd).await?)
}

/// Shows a database through the placement driver if `pd` is given, and otherwise through the gateway.
pub(super) async fn show_one(env: &Env, pd: Option<Pd>, name: &Name) -> Result<()> {
    let Some(pd) = pd else {
        let description = env.context.flaredb().await?.describe(name.as_str()).await?;
        return show_view(
            env,
            &description.database,
            &description.labels,
            description.gc_life_time_s,
        );
    };
    show(env, find(&pd, name.as_str()).await?)
}

pub(crate) fn show(env: &Env, database: Labeled<Database>) -> Result<()> {
    let gc_life_time_s = match database.gc_life_time_s {
        // The database uses the cluster's setting.
        0 => None,
        seconds => Some(seconds),
    };
    show_view(env, &database.value.into(), &database.labels, gc_life_time_s)
}

#[derive(Serialize)]
struct DatabaseWithSettings<'a> {
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    database: &'a DatabaseView,
    /// `None` if the database uses the cluster's setting.
    gc_life_time_s: Option<u64>,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    labels: &'a Labels,
}

fn show_view(env: &Env, database: &DatabaseView, labels: &Labels, gc_life_time_s: Option<u64>) -> Result<()> {
    let [project, storage_limit, rate_limit] = format_project_and_limits(database);
    let mut fields = vec![
        ("name", database.name.clone()),
        ("project", project),
        ("state", database.state.clone()),
        (
            "used",
            format!("{} of {storage_limit}", bytes(database.used_bytes)),
        ),
        ("requests", rate_limit),
        ("labels", format_labels(labels)),
        ("regions", database.regions.to_string()),
    ];
    if !database.identities.is_empty() {
        fields.push(("identities", database.identities.join(", ")));
    }
    if let Some(seconds) = gc_life_time_s {
        let life_time = humantime::format_duration(Duration::from_secs(seconds));
        fields.push(("GC life time", life_time.to_string()));
    }
    env.out.show(
        &DatabaseWithSettings {
            database,
            gc_life_time_s,
            labels,
        },
        &fields,
    )
}

pub(super) async fn delete(pd: &Pd, name: &str) -> Result<()> {
    pd.delete_database(name).await.map_err(flaredb_failure)?;
    note(format!(
        "deleted the database `{name}`; its data is being removed"
    ));
    Ok(())
}

/// Has Aegis issue a client certificate, and writes it to `out_dir` with its key and the CA certificate. The
/// private key is generated locally and is never sent.
pub(super) async fn issue_credentials(env: &Env, name: &Name, days: u32, out_dir: &Path) -> Result<()> {
    let DatabaseDescription {
        database,
        pd,
        pd_v1_txn,
        pd_v1_raw,
        ..
    } = env.context.flaredb().await?.describe(name.as_str()).await?;
    let (key, csr) = signing_request(name.as_str())?;
    let request = NewDatabaseCertificate {
        database: name.clone(),
        project: database.project.as_deref().map(str::parse).transpose()?,
        generation: database.generation,
        days,
        csr,
    };
    let issued = aegis_for_credentials(env)
        .await?
        .create_database_certificate(&request)
        .await?;
    durable::create_dir_all(out_dir, durable::DEFAULT_DIR_MODE)
        .with_context(|| format!("cannot create the directory `{}`", out_dir.display()))?;
    // Clients of TiKV's API V2 use `address` and `keyspace`. API V1 has no keyspaces, so transactional and
    // raw V1 clients each have their own addresses.
    let mut fields = vec![
        ("address", pd.join(",")),
        ("keyspace", database.name),
        ("address_v1_txn", pd_v1_txn.join(",")),
        ("address_v1_raw", pd_v1_raw.join(",")),
    ];
    for (field, file, text) in [
        ("ca", "ca.crt".to_owned(), issued.ca),
        ("cert", format!("{name}.crt"), issued.certificate),
        ("key", format!("{name}.key"), key),
    ] {
        let path = out_dir.join(file);
        write_private(&path, text.as_bytes())?;
        fields.push((field, path.display().to_string()));
    }
    env.out.show(&BTreeMap::from_iter(fields.clone()), &fields)
}
