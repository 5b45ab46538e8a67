//! `hearth cluster restore`: rebuilds a lost cluster from a cluster backup, with an empty machine as its
//! first node.
//!
//! ```text
//!   keys, spec ─> Chainfire ─> Chainfire and FlareDB run: databases ─> everything runs: PlasmaVMC restores images and disks
//!   └───────────────────────── DATA/restoring ──────────────────────┘└─────────────────── DATA/restored ─────────────────────
//! ```
//!
//! The command can be interrupted at any point and run again. The marker files in the diagram record how far
//! it got. The other machines join afterwards, under their old names.
//!
//! A drill (`--drill`) is a rehearsal: a restore beside the live cluster that must not disturb it.

mod choices;
mod databases;
mod leases;
mod node;
mod overrides;
mod source;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_backup::{Keyring, Sealer};
use hearth_disk::durable;
use hearth_node::plan::{RESTORED_FILE, RESTORING_FILE};
use hearth_node::{pki, roles};
use hearth_service::pki::write_private;
use hearth_service::rest::{RestClient, Server};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use plasmavmc_client::backups::BackupTargetCreate;
use plasmavmc_client::backups::cluster::ClusterRestore;
use plasmavmc_client::backups::cluster::format::{HANDOVER_FILE, Handover, VERSION};

use self::choices::RestoreChoices;
use self::source::RestoreSource;
use super::backup::show_restore;
use crate::cli::cluster::backup::ClusterRestore as Options;
use crate::cluster::layout::Layout;
use crate::cluster::{database, first_vm, services, sign_in, supervisor, tiny_image};
use crate::commands::backup::target;
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Progress, note};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The command stops waiting when everything left to restore on this machine has been failing for this long.
const STUCK_TIMEOUT: Duration = Duration::from_secs(180);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Fails unless the data directory is unused, or holds an earlier run of the same restore.
fn check_data_directory(data: &Path, options: &Options, resumed: Option<&RestoreChoices>) -> Result<()> {
    let is_other_backup = |choices: &RestoreChoices| {
        options
            .backup
            .as_ref()
            .is_some_and(|backup| *backup != choices.backup)
    };
    let is_data_dir_in_use =
        Layout::exists(data) || (data.join("pki/ca.crt").exists() && !data.join(RESTORING_FILE).exists());
    let is_same_restore = resumed.is_some_and(|choices| !is_other_backup(choices));
    if is_data_dir_in_use && !is_same_restore {
        return Err(fail(
            ErrorKind::AlreadyExists,
            format!(
                "the data directory `{}` already belongs to a cluster",
                data.display()
            ),
            "a restore needs an empty one: run `hearth down`, then move the directory away or use --data-dir",
        ));
    }
    if resumed.is_some_and(|choices| choices.drill != options.drill) {
        let original_mode = if options.drill { "without" } else { "with" };
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!(
                "the restore into `{}` was started {original_mode} --drill",
                data.display()
            ),
            format!("continue it {original_mode} --drill, or start again after `hearth reset`"),
        ));
    }
    Ok(())
}

fn describe_backup(source: &RestoreSource) {
    let unused_size = 0;
    let summary = source.metadata.summary(&source.manifest.id, unused_size);
    note(format!(
        "restoring the backup {} of {}",
        summary.id, summary.created_at
    ));
    if !source.metadata.disks {
        note("warning: this backup holds no disks; VMs and volumes come back without their data");
    }
    for item in &source.metadata.omitted {
        note(format!("warning: this backup omits {item}"));
    }
}

pub(crate) async fn run(data: &Path, options: Options, env: &Env) -> Result<()> {
    let mut target = target::request_for_location(&options.location)?;
    let repository = source::open(&mut target).await?;
    if options.list {
        return env.out.list(&source::list(&repository).await?);
    }

    // An earlier run has saved its choices, such as the backup, and this run continues with them.
    let resumed = if Layout::exists(data) {
        RestoreChoices::read(data)
    } else {
        None
    };
    check_data_directory(data, &options, resumed.as_ref())?;
    let backup_id = match &resumed {
        Some(choices) => Some(choices.backup.as_str()),
        None => options.backup.as_deref(),
    };
    let source = RestoreSource::choose(repository, backup_id).await?;
    describe_backup(&source);

    let (layout, choices) = match resumed {
        Some(choices) => (Layout::load(data)?, choices),
        None => node::create(data, &options, &source).await?,
    };
    if layout.data.join(RESTORING_FILE).exists() {
        node::restore_chainfire(&layout, &source, &choices.id).await?;
        leases::revoke(&layout).await?;
        let lost_data = databases::restore(&layout, &source).await?;
        services::stop(&layout).await?;
        hand_over(&layout, &source, &choices, target, lost_data)?;
    }

    start(&layout, &options, env).await?;
    let WaitOutcome { restore, is_stuck } = wait_for_data(&layout).await?;
    show_restore(env.out, &restore)?;
    print_next_steps(&layout, &source, &choices);
    if is_stuck {
        let hint = "the cluster keeps trying; remove the cause above and see `hearth cluster restore-status`";
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "the cluster runs, but some data is not restored yet",
            hint,
        ));
    }
    Ok(())
}

/// Writes the files that tell PlasmaVMC, Kindling and Aegis about the restore, then renames `restoring` to
/// `restored`, which lets those services start. The rename comes last, so after a crash the next run writes
/// the files again.
fn hand_over(
    layout: &Layout,
    source: &RestoreSource,
    choices: &RestoreChoices,
    mut target: BackupTargetCreate,
    lost_data: Vec<String>,
) -> Result<()> {
    target.name.clone_from(&source.metadata.target);
    let sealer = Sealer::new(Keyring::load(&layout.pki("seal.key"))?);
    let mut handover = Handover::default();
    handover.version = VERSION;
    handover.id = choices.id.clone();
    handover.backup = choices.backup.clone();
    handover.created_at_ms = source.metadata.created_at_ms;
    handover.files = source
        .manifest
        .files
        .iter()
        .map(|file| (file.name.clone(), file.size_bytes))
        .collect();
    handover.target = sealer.seal(HANDOVER_FILE, &serde_json::to_vec(&target)?)?;
    handover.move_to = choices.single_node.then(|| layout.spec.name.to_string());
    handover.drill_node = choices.drill.then(|| layout.spec.name.to_string());
    handover.keep_shared_volumes = choices.keep_shared_volumes;
    handover.data_missing = Some(!lost_data.is_empty());
    handover.not_restored = [choices.not_restored.clone(), lost_data].concat();

    // This marker tells Kindling that the recorded machines are lost. It is named after the incarnation
    // (this restore's identity), so that no other cluster acts on it.
    let lost_machines_marker = pki::incarnation(layout)
        .map_or_else(|| RESTORED_FILE.to_owned(), |incarnation| incarnation.to_string());
    let mut files = vec![
        ("plasmavmc", HANDOVER_FILE, serde_json::to_vec(&handover)?),
        ("kindling", lost_machines_marker.as_str(), Vec::new()),
    ];

    // Without this file, and without a revocation snapshot, Aegis revokes every key and secret.
    if !choices.revoke_credentials {
        files.push(("aegis", "keep-credentials", Vec::new()));
    }
    for (process, name, contents) in files {
        let directory = layout.state_dir(process);
        durable::create_dir_all(&directory, durable::DEFAULT_DIR_MODE)
            .with_context(|| format!("cannot create `{}`", directory.display()))?;
        write_private(&directory.join(name), &contents)?;
    }

    first_vm::mark_done(layout)?;
    durable::rename(
        &layout.data.join(RESTORING_FILE),
        &layout.data.join(RESTORED_FILE),
    )
    .context("cannot mark the node as restored")
}

async fn start(layout: &Layout, options: &Options, env: &Env) -> Result<()> {
    if layout.spec.runs("agent") {
        tiny_image::ensure_image(layout, options.tiny_image.as_deref())?;
    }
    supervisor::start(layout)?;
    supervisor::wait_ready(layout).await?;
    database::wait_ready(layout).await?;
    supervisor::wait_registered(layout).await;
    env.context
        .save_cluster(&sign_in::context_settings(layout, None))?;
    sign_in::run(layout, &env.context).await.map(drop)
}

struct WaitOutcome {
    restore: ClusterRestore,
    /// The wait ended because the remaining data kept failing for [`STUCK_TIMEOUT`].
    is_stuck: bool,
}

/// Waits until all data that needs no other machine is restored.
async fn wait_for_data(layout: &Layout) -> Result<WaitOutcome> {
    let tls = rustls::ClientConfig::clone(&Identity::load(&layout.tls("root"))?.client_config());
    let server = Server {
        name: "PlasmaVMC",
        hint: "`hearth status` shows whether it is running",
    };
    let rest = RestClient::new(server, &layout.url(roles::PLASMAVMC), tls, None, REQUEST_TIMEOUT)?;
    let nodes = layout.spec.node_names();
    let mut progress = Progress::new();
    let mut last_progress_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let request = rest.request(reqwest::Method::GET, "/v1/cluster/restore");
        let restore: ClusterRestore = match rest.strict_json(request).await {
            Err(_) if last_progress_at.elapsed() < STUCK_TIMEOUT => continue,
            restore => restore?,
        };
        let local_pending = || {
            restore
                .pending
                .iter()
                .filter(|item| item.node.as_ref().is_none_or(|node| nodes.contains(node)))
        };
        let remaining = local_pending().count();
        if let Some(item) = local_pending().find(|item| item.error.is_none()) {
            last_progress_at = Instant::now();
            progress.show(format!("restoring {} ({remaining} left)", item.name));
        }
        if remaining == 0 || last_progress_at.elapsed() > STUCK_TIMEOUT {
            let is_stuck = remaining > 0;
            return Ok(WaitOutcome { restore, is_stuck });
        }
    }
}

fn print_next_steps(layout: &Layout, source: &RestoreSource, choices: &RestoreChoices) {
    if choices.drill {
        note(
            "this is a drill: VMs are stopped, and `hearth vm start` boots one without a network; end the drill with `hearth reset`",
        );
    } else if !choices.revoke_credentials {
        note(
            "warning: passwords, API keys and permissions are as in the backup; revoke again what was revoked since",
        );
    }
    if choices.single_node {
        return;
    }
    let Some(address) = layout.spec.address else {
        return;
    };
    for (node, roles) in source
        .nodes()
        .into_iter()
        .filter(|(node, _)| node != layout.spec.name.as_str())
    {
        note(format!(
            "to bring back {node}: `hearth node token create --name {node} --roles {roles}`, then on an empty machine `hearth join {address} --token TOKEN`"
        ));
    }
}
