//! Writes one cluster backup.
//!
//! Chainfire, the metadata store, is copied first. Hearth always writes data (audit blocks, images, disks)
//! before the record that refers to it. The copies that follow the snapshot therefore contain everything that
//! the snapshot refers to.
//!
//! A database, image or disk that cannot be read is listed as omitted instead of failing the backup, because
//! a damaged cluster needs backups too.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::time::Duration;

use chainfire_client::{Client, ClientConfig};
use flaredb_client::wire::own::Database;
use flaredb_client::{METRICS, Pd};
use hearth_backup::{BackupWriter, Manifest, scratch_file};
use hearth_node::Layout;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use hearth_service::tls::Identity;
use plasmavmc_client::backups::cluster::format::{CHAINFIRE_FILE, Metadata, VERSION, database_file};
use plasmavmc_core::StorageClass;
use plasmavmc_store::records::VolumeRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{keys, while_doing};
use plasmavmc_vms::error::precondition;

use super::job::Attempt;
use super::manifest::image_file;
use super::{disks, node};
use crate::repositories::api_error;

/// How long Chainfire may take to stream its state.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);

fn create_scratch_file(layout: &Layout) -> Result<File, ApiError> {
    scratch_file(&layout.state_dir("plasmavmc")).map_err(api_error)
}

pub(super) async fn write(
    attempt: &Attempt<'_>,
    mut writer: BackupWriter,
    mut metadata: Metadata,
) -> Result<Manifest, ApiError> {
    let app = attempt.app;
    let store = attempt.app.store();
    let layout = node::layout(app)?;
    metadata.version = VERSION;
    metadata.created_at_ms = now_ms();
    metadata.target = attempt.run.target.to_string();

    attempt.step("copying Chainfire").await?;
    add_chainfire_and_keys(attempt, &layout, &mut writer, &mut metadata).await?;
    metadata.compute_nodes = store
        .nodes()
        .await?
        .iter()
        .map(|node| node.name.to_string())
        .collect();
    let volumes = store.list_all::<VolumeRecord>(keys::VOLUMES).await?;
    metadata.has_rbd_volumes = volumes
        .iter()
        .any(|stored| stored.value.volume.class == StorageClass::Rbd);

    Box::pin(add_databases(attempt, &layout, &mut writer, &mut metadata)).await?;
    add_images(attempt, &mut writer, &mut metadata.omitted).await?;
    if metadata.disks {
        Box::pin(disks::add_all_disks(attempt, &mut writer, &mut metadata.omitted)).await?;
    }
    store.fail_points().reach("clusterbackup.copied").await;
    writer
        .commit(serde_json::json!(metadata))
        .await
        .map_err(api_error)
}

/// Adds the node specs, a snapshot of this node's Chainfire member, and the key files that match it.
async fn add_chainfire_and_keys(
    attempt: &Attempt<'_>,
    layout: &Layout,
    writer: &mut BackupWriter,
    metadata: &mut Metadata,
) -> Result<(), ApiError> {
    // The first endpoint is this node's own member.
    let local_endpoint: Vec<_> = layout.chainfire_endpoints().into_iter().take(1).collect();
    let identity = node::load_identity(layout, &layout.operator())?;
    let chainfire = Client::connect(&ClientConfig::new(local_endpoint), Some(identity))
        .map_err(while_doing("connecting"))?;

    // `specs` makes linearizable reads through this member. The member's snapshot, taken afterwards,
    // therefore contains every write that was acknowledged before those reads.
    metadata.specs = node::specs(attempt.app, layout, &chainfire).await?;
    let ca_files = node::read_ca_files(layout);
    let snapshot = download_snapshot(
        &chainfire.with_deadline(SNAPSHOT_TIMEOUT),
        create_scratch_file(layout)?,
    )
    .await?;
    writer
        .add_file(CHAINFIRE_FILE, snapshot)
        .await
        .map_err(api_error)?;

    node::add_files(layout, writer).await?;
    if node::read_ca_files(layout) != ca_files {
        return Err(
            ApiError::new(ErrorKind::Unavailable, "the CA was rotated during the backup")
                .hint("take it again"),
        );
    }
    Ok(())
}

async fn download_snapshot(chainfire: &Client, mut file: File) -> Result<File, ApiError> {
    const CONTEXT: &str = "copying Chainfire";
    let mut chunks = chainfire.snapshot().await.map_err(while_doing(CONTEXT))?;
    let mut is_complete = false;
    while let Some((chunk, remaining)) = chunks.next().await.map_err(while_doing(CONTEXT))? {
        file.write_all(&chunk)
            .map_err(|error| precondition(format!("cannot write a temporary file: {error}")))?;
        is_complete = remaining == 0;
    }
    if !is_complete {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            "Chainfire's snapshot ended early",
        ));
    }
    Ok(file)
}

/// Connects to FlareDB's placement driver (`Pd`), and lists the tenants' databases and the built-in ones,
/// which hold the audit log. The metrics keyspace is left out because of its size.
async fn list_databases(layout: &Layout, identity: &Identity) -> flaredb_client::Result<(Pd, Vec<Database>)> {
    let pd = Pd::connect(&layout.placement_drivers(), Some(identity.clone()))?;
    let tenant_databases = pd.databases().await?;
    let keyspaces = pd.status().await?.keyspaces;
    let mut databases = Vec::new();
    for keyspace in keyspaces {
        if keyspace.id == METRICS.0 {
            continue;
        }
        let tenant_database = tenant_databases
            .iter()
            .find(|database| database.keyspace == keyspace.id);
        databases.push(match tenant_database {
            Some(database) => database.clone(),
            // A built-in keyspace has no database record, so one is made up for it.
            None => Database {
                keyspace: keyspace.id,
                name: keyspace.name,
                ..Database::default()
            },
        });
    }
    Ok((pd, databases))
}

async fn add_databases(
    attempt: &Attempt<'_>,
    layout: &Layout,
    writer: &mut BackupWriter,
    metadata: &mut Metadata,
) -> Result<(), ApiError> {
    let identity = node::load_identity(layout, layout.database_operator())?;
    let (pd, databases) = match list_databases(layout, &identity).await {
        Ok(listing) => listing,
        Err(error) => {
            metadata.omitted.push(format!("all databases: {}", chain(&error)));
            return Ok(());
        }
    };
    for database in databases {
        attempt
            .step(&format!("copying database {}", database.name))
            .await?;
        match crate::database::dump(layout, &pd, &identity, &database).await {
            Ok(file) => {
                writer
                    .add_file(&database_file(database.keyspace), file)
                    .await
                    .map_err(api_error)?;
                metadata.databases.insert(database.keyspace, database.name);
            }
            Err(_) if is_database_deleted(&pd, &database).await => {}
            Err(error) => metadata
                .omitted
                .push(format!("database {}: {}", database.name, error.message)),
        }
    }
    Ok(())
}

async fn is_database_deleted(pd: &Pd, database: &Database) -> bool {
    pd.status().await.is_ok_and(|status| {
        status
            .keyspaces
            .iter()
            .all(|keyspace| keyspace.id != database.keyspace)
    })
}

async fn is_image_deleted(attempt: &Attempt<'_>, sha256: &str) -> Result<bool, ApiError> {
    let images = attempt.app.store().images().await?;
    Ok(images
        .iter()
        .all(|image| image.value.deleting || image.value.sha256 != sha256))
}

async fn add_images(
    attempt: &Attempt<'_>,
    writer: &mut BackupWriter,
    omitted: &mut Vec<String>,
) -> Result<(), ApiError> {
    let mut added_digests = BTreeSet::new();
    for stored in attempt.app.store().images().await? {
        let image = stored.value;
        if image.deleting || !added_digests.insert(image.sha256.clone()) {
            continue;
        }
        attempt.step(&format!("copying image {}", image.name)).await?;
        match File::open(attempt.app.images().path(&image.sha256)) {
            Ok(file) => writer
                .add_file(&image_file(&image.sha256), file)
                .await
                .map_err(api_error)?,
            Err(_) if is_image_deleted(attempt, &image.sha256).await? => {}
            Err(error) => omitted.push(format!("image {}: cannot read its file: {error}", image.name)),
        }
    }
    Ok(())
}
