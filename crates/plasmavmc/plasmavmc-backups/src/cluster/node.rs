//! The key files and node specs of control-plane nodes in a cluster backup. A node's *spec* is the file from
//! which its processes are configured. Every server publishes its node's spec in Chainfire, so that any
//! server can back up all specs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use chainfire_client::{Client, Op, Txn};
use hearth_backup::BackupWriter;
use hearth_node::{Layout, NodeError, Source, SpecFile};
use hearth_service::error::ApiError;
use hearth_service::tasks::chain;
use hearth_service::tls::Identity;
use plasmavmc_client::backups::cluster::format::{NODE_FILE_PREFIX, PUBLIC_CERTIFICATE_FILES};
use plasmavmc_store::background::{BackgroundTask, Next};
use plasmavmc_store::while_doing;
use plasmavmc_vms::error::precondition;

use crate::Backups;
use crate::repositories::api_error;

/// Key prefix for the text of each node's spec. The text carries its own format version.
const SPECS_PREFIX: &str = "/plasmavmc/v1/nodespecs/";
const PUBLISH_INTERVAL: Duration = Duration::from_secs(60);
/// The files without which a cluster cannot be restored.
const REQUIRED_FILES: [&str; 4] = ["pki/ca.crt", "pki/ca.key", "pki/seal.key", "pki/dns-seal.key"];

fn unreadable_spec_error(error: &NodeError) -> ApiError {
    precondition(format!("cannot read the node spec: {}", chain(error)))
}

/// Returns the data directory of this server's node, derived from the path of its seal key,
/// `DATA/pki/seal.key`. Returns `None` if that is not a node's directory.
fn node_dir(app: &Backups) -> Option<&Path> {
    let seal_key_file = app.config().seal_key_file.as_deref()?;
    let pki_dir = seal_key_file.parent()?;
    let data_dir = pki_dir.parent()?;
    Layout::exists(data_dir).then_some(data_dir)
}

pub(crate) fn layout(app: &Backups) -> Result<Layout, ApiError> {
    let Some(directory) = node_dir(app) else {
        return Err(precondition(
            "this server does not belong to a node, so it cannot back up the cluster or a database",
        )
        .hint("`plasmavmc.seal_key_file` must be `pki/seal.key` in a node's data directory"));
    };
    Layout::load(directory).map_err(|error| unreadable_spec_error(&error))
}

pub(crate) fn load_identity(layout: &Layout, name: &str) -> Result<Identity, ApiError> {
    Identity::load(&layout.tls(name)).map_err(|error| precondition(chain(&error)))
}

/// Returns the text of the node's spec. Settings that were edited by hand in a process's `conf/NAME.toml` are
/// added as overrides.
fn spec_text(layout: &Layout) -> Result<String, NodeError> {
    let mut file = SpecFile::from_spec(&layout.data, &layout.spec)?;
    for process in layout.processes() {
        for setting in layout.settings(&process)? {
            if matches!(setting.source, Source::FileEdit)
                && let Some(value) = &setting.value
            {
                file.set(&setting.key, value)?;
            }
        }
    }
    Ok(file.text().to_owned())
}

async fn publish_spec(app: &Backups) -> Result<(), ApiError> {
    let layout = layout(app)?;
    let key = format!("{SPECS_PREFIX}{}", layout.spec.name);
    let text = spec_text(&layout).map_err(|error| unreadable_spec_error(&error))?;
    let stored = app
        .store()
        .client()
        .get(&key)
        .await
        .map_err(while_doing("reading a node spec"))?;
    if stored.is_none_or(|stored| stored.value != text) {
        app.store()
            .txn("publishing a node spec", Txn::new().then([Op::put(key, text)]))
            .await?;
    }
    Ok(())
}

pub fn task(app: &Backups) -> BackgroundTask {
    BackgroundTask::new("node spec", app.clone(), |app| {
        Box::pin(async {
            if node_dir(app).is_some() {
                publish_spec(app).await?;
            }
            Ok(Next::Idle)
        })
    })
    .every(PUBLISH_INTERVAL)
    .max_backoff(PUBLISH_INTERVAL)
}

/// Returns the specs of this node and of all nodes that run a Chainfire member, by node name.
pub(super) async fn specs(
    app: &Backups,
    layout: &Layout,
    chainfire: &Client,
) -> Result<BTreeMap<String, String>, ApiError> {
    publish_spec(app).await?;
    let members = chainfire
        .member_list()
        .await
        .map_err(while_doing("listing members"))?;
    let listing = chainfire
        .list(SPECS_PREFIX)
        .await
        .map_err(while_doing("reading the node specs"))?;
    let mut specs = BTreeMap::new();
    for kv in &listing.kvs {
        let key = kv.key_text();
        let Some(node) = key.strip_prefix(SPECS_PREFIX) else {
            continue;
        };
        let is_member = members
            .iter()
            .any(|member| member.name.strip_prefix("chainfire-") == Some(node));
        if is_member || node == layout.spec.name.as_str() {
            specs.insert(node.to_owned(), String::from_utf8_lossy(&kv.value).into_owned());
        }
    }
    Ok(specs)
}

/// Reads the CA's certificate and key, so that the caller can detect a rotation during the backup. An
/// unreadable file is `None`.
pub(super) fn read_ca_files(layout: &Layout) -> [Option<Vec<u8>>; 2] {
    ["ca.crt", "ca.key"].map(|file| fs::read(layout.pki(file)).ok())
}

/// Adds the cluster's keys and credentials to the backup. An unreadable file is skipped, unless it is one of
/// [`REQUIRED_FILES`].
pub(super) async fn add_files(layout: &Layout, writer: &mut BackupWriter) -> Result<(), ApiError> {
    let files = files_to_back_up(layout);
    for (name, path) in files {
        match File::open(&path) {
            Ok(file) => writer
                .add_file(&format!("{NODE_FILE_PREFIX}{name}"), file)
                .await
                .map_err(api_error)?,
            Err(error) if REQUIRED_FILES.contains(&name.as_str()) => {
                return Err(precondition(format!("cannot read `{}`: {error}", path.display())));
            }
            Err(_) => {}
        }
    }
    Ok(())
}

/// Returns the path of each key and credential file, by its name in the backup.
fn files_to_back_up(layout: &Layout) -> BTreeMap<String, PathBuf> {
    let mut files = BTreeMap::new();

    // Take all of `pki/` except the leaf certificates and their keys, because a restore issues new ones. Each
    // process has a leaf, and so has the operator `root`.
    let mut leaf_names: Vec<String> = layout
        .processes()
        .into_iter()
        .map(|process| process.name)
        .collect();
    leaf_names.push("root".to_owned());
    if let Ok(entries) = fs::read_dir(layout.pki("")) {
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let stem = name.split('.').next().unwrap_or_default();
            let is_leaf = leaf_names.iter().any(|leaf_name| leaf_name == stem);
            if !is_leaf && !name.starts_with('.') && entry.path().is_file() {
                files.insert(format!("pki/{name}"), entry.path());
            }
        }
    }

    let fixed_names = REQUIRED_FILES.into_iter().chain(["admin-credentials"]);
    files.extend(fixed_names.map(|name| (name.to_owned(), layout.data.join(name))));
    let public_tls_paths = [&layout.spec.public.certificate, &layout.spec.public.key];
    for (name, path) in PUBLIC_CERTIFICATE_FILES.into_iter().zip(public_tls_paths) {
        if let Some(path) = path {
            files.insert(name.to_owned(), path.clone());
        }
    }
    files
}
