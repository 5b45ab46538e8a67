//! Finds the records in Chainfire that another build cannot read.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use chainfire_client::{Client, ClientConfig, KeyValue, TableError};
use hearth_node::Layout;
use hearth_seal::Sealer;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::socket;
use hearth_service::tls::Identity;
use kindling_client::release::{Compatibility, Release, SOCKET, UnreadableRecords};

use super::formats::{FORMATS, Since};
use super::{ANSWER_LIMIT, no_supervisor};
use crate::app::App;

/// The most resources of one format that are named.
const MAX_NAMES: usize = 20;
/// Aegis encrypts these records.
const SEALED: &[u8] = b"/aegis/v1/secret/";

pub(super) async fn check(app: &App, release: &Release) -> Result<Compatibility, ApiError> {
    let program = match release.file_name() {
        Some(name) => app.releases.join(name),
        None => installed_program(&app.releases).await.map_err(no_supervisor)?,
    };
    let readable = formats_of(&program).await.map_err(|error| {
        ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("cannot run release {release} on `{}`: {error}", app.config.node),
        )
        .hint("`hearth cluster releases` shows the releases that each machine has")
    })?;
    let chainfire = operator_client(app)?;
    let sealer = Sealer::load(&app.config.seal_key_file)
        .map_err(|error| ApiError::internal("reading the seal key", error))?;
    let unsealed = |kv: &KeyValue| {
        kv.key
            .starts_with(SEALED)
            .then(|| sealer.open(&kv.key, &kv.value))
            .flatten()
    };
    let mut compatibility = Compatibility::default();
    for format in FORMATS.iter().filter(|format| !readable.contains(format.id)) {
        let mut found = UnreadableRecords::new(format.id, format.what, format.fix, format.blocks);
        for prefix in format.prefixes {
            let scan = |page: Vec<KeyValue>| {
                for name in page.iter().flat_map(|kv| {
                    format.names_in(&kv.key_text(), unsealed(kv).as_deref().unwrap_or(&kv.value))
                }) {
                    found.count += 1;
                    if found.names.len() < MAX_NAMES {
                        found.names.push(name);
                    }
                }
            };
            Box::pin(chainfire.list_pages(prefix, scan))
                .await
                .map_err(TableError::from)?;
        }
        if found.count > 0 {
            compatibility.unreadable.push(found);
        }
    }
    Ok(compatibility)
}

/// The supervisor is always the installed program.
async fn installed_program(releases: &Path) -> io::Result<PathBuf> {
    let supervisor = socket::connect(&releases.join(SOCKET)).await?;
    let pid = supervisor.peer_cred()?.pid().ok_or(io::ErrorKind::NotFound)?;
    let path = std::fs::read_link(format!("/proc/{pid}/exe"))?;
    // It starts whatever a package has put there since.
    let replaced = path
        .to_str()
        .and_then(|path| path.strip_suffix(" (deleted)"))
        .map(PathBuf::from);
    Ok(replaced.unwrap_or(path))
}

async fn formats_of(program: &Path) -> io::Result<BTreeSet<String>> {
    if let Some(listed) = output_of(program, &["formats"]).await? {
        return Ok(listed.lines().map(str::to_owned).collect());
    }
    // Of the two releases without that command, only the second has a monitor.
    let is_second = output_of(program, &["monitor", "--help"]).await?.is_some();
    let readable = FORMATS
        .iter()
        .filter(|format| is_second && format.since == Since::Second);
    Ok(readable.map(|format| format.id.to_owned()).collect())
}

/// `None` if the program refuses the arguments.
async fn output_of(program: &Path, arguments: &[&str]) -> io::Result<Option<String>> {
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(ANSWER_LIMIT, command.output()).await??;
    Ok(output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned()))
}

/// Kindling's own identity reads only Kindling's keys.
fn operator_client(app: &App) -> Result<Client, ApiError> {
    let doing = "connecting to Chainfire as the node's operator";
    let directory = app
        .config
        .node_dir
        .as_deref()
        .ok_or_else(|| ApiError::new(ErrorKind::FailedPrecondition, "`kindling.node_dir` is not set"))?;
    let layout = Layout::load(directory).map_err(|error| ApiError::internal(doing, error))?;
    let identity =
        Identity::load(&layout.tls(&layout.operator())).map_err(|error| ApiError::internal(doing, error))?;
    let config = ClientConfig::new(layout.chainfire_endpoints());
    Client::connect(&config, Some(identity)).map_err(|error| ApiError::internal(doing, error))
}
