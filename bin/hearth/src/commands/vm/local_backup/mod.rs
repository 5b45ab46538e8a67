//! `hearth vm download-disk`: downloads a backup of one disk into a local directory. The backup is incremental only
//! if the existing chain passes verification.
//!
//! The data is written to a `.part` file, which gets its final name only after it has been synced and its
//! checksum file has been written. A crash therefore never leaves an incomplete file that looks like a
//! backup.

mod chain;

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use hearth_service::os::OpenOptionsExt;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::{Console, PlasmaClient};
use sha2::{Digest, Sha256};

use self::chain::Chain;
use crate::failure::fail;
use crate::output::{Progress, bytes, note, print};

pub(super) async fn run(
    client: &PlasmaClient,
    project: &Name,
    vm: &Name,
    volume: Option<&Name>,
    directory: &Path,
    full: bool,
) -> Result<()> {
    durable::create_dir_all(directory, durable::DEFAULT_DIR_MODE)
        .with_context(|| format!("cannot create the directory `{}`", directory.display()))?;
    let disk = volume.map_or_else(|| vm.to_string(), |volume| format!("{vm}.{volume}"));
    let chain = if full {
        Chain::default()
    } else {
        load_base_chain(directory, &disk).await?
    };
    let name = chain::file_name(&disk, time::OffsetDateTime::now_utc());
    // The backup is incremental to `base`. An empty name asks for a full backup.
    let base = chain.newest().unwrap_or_default();
    let stream = client.backup(project, vm, volume, &name, base).await?;

    let path = directory.join(&name);
    let part_path = directory.join(format!("{name}.part"));
    let store_backup = async {
        let (file, sha256) = receive(stream, &part_path).await?;
        let summary = finalize_backup(&chain, directory, &name, &file, &sha256)?;
        durable::commit(&file, &part_path, &path)?;
        anyhow::Ok(format!("{}: {summary}", bytes(file.metadata()?.len())))
    };
    let result = store_backup.await;
    if result.is_err() {
        let _ = fs::remove_file(&part_path);
    }
    let summary = result.with_context(|| format!("no backup of `{disk}` was made"))?;
    note(summary);
    print(&path.display().to_string())
}

/// Returns the verified chain to extend, or the empty chain if there is no earlier backup or verification
/// fails.
async fn load_base_chain(directory: &Path, disk: &str) -> Result<Chain> {
    let newest =
        chain::newest(directory, disk).with_context(|| format!("cannot list `{}`", directory.display()))?;
    let Some(newest) = newest else {
        return Ok(Chain::default());
    };
    let mut progress = Progress::new();
    progress.show("verifying the earlier backups");
    let directory = directory.to_owned();
    let name = newest.clone();
    let verified = tokio::task::spawn_blocking(move || Chain::verify(&directory, &name)).await?;
    drop(progress);
    match verified {
        Ok(chain) => Ok(chain),
        Err(error) => {
            note(format!(
                "warning: taking a full backup, because the chain of `{newest}` cannot be relied on: {error}"
            ));
            Ok(Chain::default())
        }
    }
}

/// Writes the checksum file of the received backup. For an incremental backup, first checks that it builds on
/// `chain` and that the chain's files are unchanged. Returns a description of the backup for the user.
fn finalize_backup(chain: &Chain, directory: &Path, name: &str, file: &File, sha256: &str) -> Result<String> {
    let Some(backing) = chain::backing_file(file)? else {
        // The node sent a full backup, which starts a new chain even if an incremental one was requested.
        Chain::default().write_checksums(directory, name, sha256)?;
        return Ok(match chain.newest() {
            None => "full backup".to_owned(),
            Some(base) => format!(
                "full backup, because the node has no record of the changes after {base} (the VM was restarted, migrated or backed up elsewhere)"
            ),
        });
    };
    anyhow::ensure!(
        chain.newest() == Some(&backing),
        "the node sent an incremental backup based on `{backing}`, which was not requested"
    );
    chain.check_untouched(directory).map_err(|error| {
        fail(
            ErrorKind::Conflict,
            format!("the earlier backups changed during this one: {error}"),
            "run the command again; it will take a full backup",
        )
    })?;
    chain.write_checksums(directory, name, sha256)?;
    Ok(format!("incremental backup, which needs {backing}"))
}

/// Writes the stream to a new file, and returns the file and its SHA-256. The stream's first message is the
/// total length. The client reuses its `Console` type for this stream.
async fn receive(mut stream: Console, part_path: &Path) -> Result<(File, String)> {
    let mut file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(part_path)?;
    let mut digest = Sha256::new();
    let mut next_message = async || stream.recv().await?.context("the transfer was interrupted");
    let length_message = next_message().await?;
    let mut remaining_bytes = u64::from_be_bytes(length_message.as_ref().try_into()?);
    while remaining_bytes > 0 {
        let chunk = next_message().await?;
        remaining_bytes = remaining_bytes
            .checked_sub(chunk.len() as u64)
            .context("the node sent more data than it announced")?;
        digest.update(&chunk);
        file.write_all(&chunk)?;
    }
    // A full disk may be reported only by the sync, which must therefore happen before the checksum file is
    // written.
    durable::sync_file(&file)?;
    Ok((file, hex::encode(digest.finalize())))
}
