//! `hearth vm import`: uploads a VM from the files of another hypervisor.
//!
//! A blocking thread opens the source and sends back the VM's description. The server validates that
//! description in a dry run, and only then does the thread unpack the disks for the upload.

mod body;
mod compare;
mod warm;

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::vm_transfer::{VmImport, VmImportQuery};
use plasmavmc_image::vm::{Description, Lookup, Source, Stream};
use plasmavmc_image::{ImportError, Limits, Options, Writers};
use tokio::sync::oneshot;

use crate::cli::vm::{settings, transfer};
use crate::commands::env::Env;
use crate::commands::input::local_disk;
use crate::output::{bytes, format_labels, note};

/// What the error of a server up to release 42771329 says about a description with options.
const RELEASED_SERVERS_REFUSAL: &str = "unknown field `options`";
/// Generous local limits. The server enforces the real ones.
const LIMITS: Limits = Limits {
    max_file_bytes: u64::MAX,
    max_disk_bytes: 64 << 40,
    timeout: Duration::MAX,
};

pub(super) async fn run(env: &Env, project: &Name, args: transfer::VmImport) -> Result<()> {
    let directory = local_disk::work_dir(args.work_dir.as_deref())?;
    let lookup = Lookup {
        directories: args.search_dir.clone(),
        files: args
            .disk
            .iter()
            .map(|(name, file)| (name.clone(), PathBuf::from(file)))
            .collect(),
        skipped: args.skip_disk.iter().cloned().collect(),
        writers: if args.sync {
            Writers::Allowed
        } else {
            Writers::Refused
        },
    };

    // Start the reader, and validate the description that it sends. If it sends none, it has failed, and its
    // error is reported below.
    let (description_tx, description_rx) = oneshot::channel();
    let (approval_tx, approval_rx) = oneshot::channel();
    let file = args.file.clone();
    let work_dir = directory.path().to_owned();
    let is_cutover = args.cutover;
    let reader = tokio::task::spawn_blocking(move || {
        read_source(&file, &work_dir, &lookup, is_cutover, description_tx, approval_rx)
    });
    let mut server_knows_options = true;
    if let Ok(mut description) = description_rx.await {
        let mut dry_run_query = query_from_args(&args);
        dry_run_query.dry_run = true;
        let dry_run = |description| upload(env, project, &dry_run_query, description, Stream::default());
        let plan = match dry_run(description.clone()).await {
            Err(error) if format!("{error:#}").contains(RELEASED_SERVERS_REFUSAL) => {
                server_knows_options = false;
                description.drop_options();
                dry_run(description).await?
            }
            plan => plan?,
        };
        if args.cutover {
            warm::check_begun(env, project, &plan).await?;
        }
        if args.dry_run {
            return show(env, &plan);
        }
        // If the reader has already ended, its error is reported below.
        let _ = approval_tx.send(());
    }

    let (mut description, contents) = reader
        .await?
        .map_err(|error| local_disk::import_failure(&args.file, &error))?;
    if !server_knows_options {
        description.drop_options();
    }
    let query = query_from_args(&args);
    if query.warm {
        let vm = upload(env, project, &query, description.clone(), Stream::default()).await?;
        let import = warm::WarmImport::new(env, project, description, vm)?;
        let report = if args.cutover {
            import.cut_over(contents, !args.no_start).await?
        } else {
            import.sync(contents).await?
        };
        let mut fields = fields(&report.vm);
        fields.push(("sent", bytes(report.sent_bytes)));
        return env.out.show(&report, &fields);
    }
    let imported = upload(env, project, &query, description, contents).await?;
    show(env, &imported)?;
    note(format!(
        "imported the VM `{0}`; keep its original off, and run `hearth vm start {0}`",
        imported.name
    ));
    Ok(())
}

fn query_from_args(args: &transfer::VmImport) -> VmImportQuery {
    let mut query = VmImportQuery::default();
    query.pool.clone_from(&args.pool);
    query.name = args.name.clone();
    query.volume_class = args.volume_class.clone();
    if !args.network.is_empty() {
        query.networks = Some(args.network.join(","));
    }
    query.vcpus = args.cpus;
    query.memory_bytes = args.memory;
    query.disk_bus = args.disk_bus;
    query.nic_model = args.nic_model;
    query.new_identity = args.new_identity;
    query.sparse = true;
    query.warm = args.sync || args.cutover;
    query
}

/// Runs on the reader thread: sends the source's description, waits for approval, then unpacks the disks.
fn read_source(
    file: &Path,
    work_dir: &Path,
    lookup: &Lookup,
    is_cutover: bool,
    description_tx: oneshot::Sender<Description>,
    approval_rx: oneshot::Receiver<()>,
) -> Result<(Description, Stream), ImportError> {
    let options = Options {
        declared: None,
        limits: LIMITS,
        work_dir,
        cancelled: &AtomicBool::new(false),
    };
    note(format!("reading `{}`", file.display()));
    let source = Source::open(file, &options, Some(lookup))?;
    if is_cutover {
        source.check_not_locked_by_vmware()?;
    }
    for (disk, path) in source.files() {
        note(format!("{disk}: {}", path.display()));
    }
    description_tx
        .send(source.description().clone())
        .map_err(|_| ImportError::Cancelled)?;
    approval_rx.blocking_recv().map_err(|_| ImportError::Cancelled)?;
    note("preparing the disks");
    source.load()
}

async fn upload(
    env: &Env,
    project: &Name,
    query: &VmImportQuery,
    description: Description,
    contents: Stream,
) -> Result<VmImport> {
    // Create a new client, because the access token may have expired while the disks were unpacked.
    let client = env.plasmavmc().await?;
    let (imported, ()) = body::send(
        move |sender| body::encode_vm(&description, contents, sender),
        |body| client.import_vm(project, query, body),
    )
    .await?;
    Ok(imported)
}

fn show(env: &Env, import: &VmImport) -> Result<()> {
    env.out.show(import, &fields(import))
}

fn fields(import: &VmImport) -> Vec<(&str, String)> {
    let mut fields = vec![
        ("name", import.name.clone()),
        ("cpus", import.vcpus.to_string()),
        ("memory", bytes(import.memory_bytes)),
        ("uuid", import.uuid.clone().unwrap_or_default()),
    ];
    fields.extend(settings::rows(&import.settings));
    fields.push(("labels", format_labels(&import.labels)));
    for disk in &import.disks {
        let target = match &disk.volume {
            Some(name) => format!("volume {name}"),
            None => "root disk".to_owned(),
        };
        let mut details = vec![target, bytes(disk.size_bytes)];
        details.extend(disk.boot_index.map(|index| format!("boot index {index}")));
        details.extend(disk.max_iops.map(|iops| format!("at most {iops} IOPS")));
        details.extend(
            disk.max_bytes_per_second
                .map(|limit| format!("at most {}/s", bytes(limit))),
        );
        fields.push((&disk.source, details.join(", ")));
    }
    for nic in &import.nics {
        let network = nic.network.as_deref().unwrap_or("shared");
        let mac = nic.mac.as_deref().unwrap_or("new MAC address");
        let mut details = vec![format!("{} -> {network}", nic.source_network), mac.to_owned()];
        details.extend(
            nic.pci_address
                .iter()
                .map(|address| format!("PCI address {address}")),
        );
        fields.push((&nic.source, details.join(", ")));
    }
    fields.extend(import.warnings.iter().map(|warning| ("warning", warning.clone())));
    fields
}
