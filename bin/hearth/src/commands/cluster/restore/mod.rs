//! `hearth cluster restore`: rebuilds a lost cluster from a cluster backup, with an empty machine as its
//! first node.
//!
//! 1. Create the node from the backup's keys and spec, and write the marker `DATA/restoring`. While this
//!    marker exists, only Chainfire (the cluster's store) and FlareDB (its databases) run.
//! 2. Restore Chainfire, and then the databases.
//! 3. Hand over to the services: write their instructions, and rename the marker to `DATA/restored`.
//! 4. Start everything, and wait while PlasmaVMC (the VM service) restores the images and disks.
//!
//! The command can be interrupted at any point and run again, because the marker records how far it got. The
//! other machines join afterwards, under their old names.
//!
//! A drill (`--drill`) is a rehearsal: a restore beside the live cluster that must not disturb it.

mod choices;
mod databases;
mod leases;
mod managed_spec;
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
    // Until the node is fully created, its CA certificate may exist alone. If the marker is there too, the
    // certificate is a leftover of an interrupted restore, and may be replaced.
    let is_data_dir_in_use =
        Layout::exists(data) || (data.join("pki/ca.crt").exists() && !data.join(RESTORING_FILE).exists());
    let is_same_restore = resumed.is_some_and(|choices| match &options.backup {
        Some(requested) => *requested == choices.backup,
        None => true,
    });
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
            format!("continue it {original_mode} --drill, or start again after `hearth cluster reset`"),
        ));
    }
    Ok(())
}

fn describe_backup(source: &RestoreSource) {
    // Only the summary's id and time are printed, so its size does not matter.
    let stored_bytes = 0;
    let summary = source.metadata.summary(&source.manifest.id, stored_bytes);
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
    let mut repository_target = target::request_for_location(&options.location)?;
    let repository = source::open(&mut repository_target).await?;
    if options.list {
        return env.out.list(&source::list(&repository).await?);
    }

    // If an earlier run has created the node, continue with that run's choices, such as the backup.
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
    let is_before_handover = layout.data.join(RESTORING_FILE).exists();
    if is_before_handover {
        node::restore_chainfire(&layout, &source, &choices.id).await?;
        leases::revoke(&layout).await?;
        let lost_data = databases::restore(&layout, &source).await?;
        services::stop(&layout).await?;
        let handover = plasmavmc_handover(&layout, &source, &choices, repository_target, lost_data)?;
        hand_over(&layout, &choices, &handover)?;
    }

    start_and_sign_in(&layout, &options, env).await?;
    let WaitOutcome { restore, is_stuck } = wait_for_data(&layout).await?;
    show_restore(env.out, &restore)?;
    print_next_steps(&layout, &source, &choices);
    if is_stuck {
        let hint = "the cluster keeps trying; remove the cause above and see `hearth cluster show-restore`";
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "the cluster runs, but some data is not restored yet",
            hint,
        ));
    }
    Ok(())
}

/// Builds the instructions with which PlasmaVMC restores the images and disks. `lost_data` describes the
/// database contents that could not be restored.
fn plasmavmc_handover(
    layout: &Layout,
    source: &RestoreSource,
    choices: &RestoreChoices,
    mut repository_target: BackupTargetCreate,
    lost_data: Vec<String>,
) -> Result<Handover> {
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

    // PlasmaVMC needs the repository's location and secrets. They are passed as a backup target of the
    // original name, encrypted with the cluster's seal key.
    repository_target.name.clone_from(&source.metadata.target);
    let sealer = Sealer::new(Keyring::load(&layout.pki("seal.key"))?);
    let target_json = serde_json::to_vec(&repository_target)?;
    handover.target = sealer.seal(HANDOVER_FILE, &target_json)?;

    if choices.single_node {
        // This node takes over the VMs and volumes of all other nodes.
        handover.move_to = Some(layout.spec.name.to_string());
    }
    if choices.drill {
        handover.drill_node = Some(layout.spec.name.to_string());
    }
    handover.keep_shared_volumes = choices.keep_shared_volumes;
    handover.data_missing = Some(!lost_data.is_empty());
    handover.not_restored = [choices.not_restored.clone(), lost_data].concat();
    Ok(handover)
}

fn write_state_file(layout: &Layout, process: &str, name: &str, contents: &[u8]) -> Result<()> {
    let directory = layout.state_dir(process);
    durable::create_dir_all(&directory, durable::DEFAULT_DIR_MODE)
        .with_context(|| format!("cannot create `{}`", directory.display()))?;
    write_private(&directory.join(name), contents)?;
    Ok(())
}

/// Writes the files that tell PlasmaVMC, Kindling (which admits machines) and Aegis (the identity service)
/// about the restore. Then renames `restoring` to `restored`, which lets those services start. The rename
/// comes last, so after a crash the next run writes the files again.
fn hand_over(layout: &Layout, choices: &RestoreChoices, handover: &Handover) -> Result<()> {
    write_state_file(layout, "plasmavmc", HANDOVER_FILE, &serde_json::to_vec(handover)?)?;

    // This empty file tells Kindling that the machines in its restored records are lost. The file is named
    // after the incarnation (the id of this restore), so that no other cluster acts on it.
    let lost_machines_marker = match pki::incarnation(layout) {
        Some(incarnation) => incarnation.to_string(),
        None => RESTORED_FILE.to_owned(),
    };
    write_state_file(layout, "kindling", &lost_machines_marker, &[])?;

    // Aegis cannot know which credentials were revoked after the backup, so by default it revokes every key
    // and secret. This empty file tells it to keep them.
    if !choices.revoke_credentials {
        write_state_file(layout, "aegis", "keep-credentials", &[])?;
    }

    // Keep `hearth up` from creating the example VM that a new cluster gets.
    first_vm::mark_done(layout)?;
    durable::rename(
        &layout.data.join(RESTORING_FILE),
        &layout.data.join(RESTORED_FILE),
    )
    .context("cannot mark the node as restored")
}

async fn start_and_sign_in(layout: &Layout, options: &Options, env: &Env) -> Result<()> {
    if layout.spec.runs("agent") {
        tiny_image::ensure_image(layout, options.tiny_image.as_deref())?;
    }
    supervisor::start(layout)?;
    supervisor::wait_ready(layout).await?;
    database::wait_ready(layout).await?;
    supervisor::wait_registered(layout).await;

    // Save the cluster's URLs first, so that `hearth login` works if the automatic sign-in does not.
    let session = None;
    env.context
        .save_cluster(&sign_in::context_settings(layout, session))?;
    sign_in::run(layout, &env.context).await?;
    Ok(())
}

struct WaitOutcome {
    restore: ClusterRestore,
    /// The wait ended because the remaining data kept failing for [`STUCK_TIMEOUT`].
    is_stuck: bool,
}

/// Waits until all data that needs no other machine is restored.
async fn wait_for_data(layout: &Layout) -> Result<WaitOutcome> {
    // Authenticate with the operator certificate, which is named `root`. The CLI may not be signed in.
    let identity = Identity::load(&layout.tls("root"))?;
    let tls = rustls::ClientConfig::clone(&identity.client_config());
    let server = Server {
        name: "PlasmaVMC",
        hint: "`hearth status` shows whether it is running",
    };
    let rest = RestClient::new(server, &layout.url(roles::PLASMAVMC), tls, None, REQUEST_TIMEOUT)?;
    let local_nodes = layout.spec.node_names();
    let mut progress = Progress::new();
    let mut last_progress_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let request = rest.request(reqwest::Method::GET, "/v1/cluster/restore");
        let restore: ClusterRestore = match rest.strict_json(request).await {
            Ok(restore) => restore,
            // PlasmaVMC may still be starting.
            Err(_) if last_progress_at.elapsed() < STUCK_TIMEOUT => continue,
            Err(error) => return Err(error.into()),
        };

        // An item without a node can be restored on any node, including this one.
        let local_pending: Vec<_> = restore
            .pending
            .iter()
            .filter(|item| item.node.as_ref().is_none_or(|node| local_nodes.contains(node)))
            .collect();
        let remaining = local_pending.len();
        // The server keeps retrying the items that have an error, but that does not count as progress.
        if let Some(item) = local_pending.iter().find(|item| item.error.is_none()) {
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
            "this is a drill: VMs are stopped, and `hearth vm start` boots one without a network; end the drill with `hearth cluster reset`",
        );
    } else if !choices.revoke_credentials {
        note(
            "warning: passwords, API keys and permissions are as in the backup; revoke again what was revoked since",
        );
    }
    if choices.single_node {
        return;
    }
    // A node without an address is a single-machine cluster, which no other machine can join.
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
