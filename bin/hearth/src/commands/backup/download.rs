//! `hearth backup download` and `hearth backup list-files`. A whole disk comes straight from the API. Single files
//! and directories are read with guestfish, whose commands are separated by `:`.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};

use anyhow::{Context, Result};
use hearth_types::Name;
use plasmavmc_client::backups::{Backup, BackupDownload};
use serde::Serialize;
use serde_json::json;

use super::locator::locator_for;
use crate::cli::backup::{BackupRef, Download};
use crate::commands::env::Env;
use crate::commands::file_transfer::PartialDownload;
use crate::output::{Format, Progress, Row, bytes, print};

/// A backup to read from.
pub(super) struct BackupSource<'a> {
    env: &'a Env,
    project: &'a Name,
    from_vm: Option<String>,
    pub(super) backup: Backup,
}

/// A range of a disk.
#[derive(Clone, Copy)]
pub(super) struct ByteRange {
    pub(super) offset: u64,
    pub(super) length: u64,
}

#[derive(Serialize)]
struct FileSystem<'a> {
    device: &'a str,
    r#type: &'a str,
}

impl Row for FileSystem<'_> {
    const HEADER: &'static [&'static str] = &["device", "type"];

    fn cells(&self) -> Vec<String> {
        vec![self.device.to_owned(), self.r#type.to_owned()]
    }
}

/// Returns the guestfish arguments that mount `filesystem`, or by default the guest's operating system, and
/// then run `command`.
fn mount_and_run_args<'a>(filesystem: Option<&'a str>, command: &[&'a str]) -> Vec<&'a str> {
    match filesystem {
        Some(device) => [&["--", "run", ":", "mount-ro", device, "/", ":"], command].concat(),
        None => [&["--inspector", "--"], command].concat(),
    }
}

impl<'a> BackupSource<'a> {
    pub(super) async fn find(env: &'a Env, project: &'a Name, reference: &BackupRef) -> Result<Self> {
        let backup = env
            .plasmavmc()
            .await?
            .get_backup(project, &reference.id, &locator_for(reference))
            .await?;
        Ok(Self {
            env,
            project,
            from_vm: reference.from_vm.clone(),
            backup,
        })
    }

    /// Passes the contents of `volume`, or by default of the root disk, to `write`. Without a `range`, reads
    /// the whole disk. Returns the number of bytes read.
    pub(super) async fn read(
        &self,
        volume: Option<&str>,
        range: Option<ByteRange>,
        write: &mut (dyn FnMut(&[u8]) -> std::io::Result<()> + Send),
    ) -> Result<u64> {
        let mut query = BackupDownload::default();
        query.target = Some(self.backup.target.clone());
        query.from_vm = self.from_vm.clone();
        query.offset = range.map(|range| range.offset);
        query.length = range.map(|range| range.length);
        query.volume = volume.map(str::to_owned);
        // Create a new client for each read, so that the access token is still valid.
        let client = self.env.plasmavmc().await?;
        Ok(client
            .download_backup(self.project, &self.backup.id, &query, write)
            .await?)
    }

    /// Lists the directory `path` in the guest or, without a path, the backup's file systems.
    pub(super) async fn list(&self, path: Option<&str>, filesystem: Option<&str>) -> Result<()> {
        let Some(path) = path else {
            return self.list_filesystems().await;
        };
        let out = self.env.out;
        if matches!(out.format, Format::Table) {
            // `ll` prints a listing like that of `ls -la`.
            let args = mount_and_run_args(filesystem, &["ll", path]);
            let listing = self.guestfish(&args).await?;
            return print(listing.trim_end());
        }

        // `ls0` writes only the names, each followed by a NUL, to `-` (standard output).
        let args = mount_and_run_args(filesystem, &["ls0", path, "-"]);
        let names = self.guestfish(&args).await?;
        let entries = Vec::from_iter(names.split_terminator('\0').map(|name| json!({ "name": name })));
        // The format is not a table, so no table rows are needed.
        out.show(&entries, &[])
    }

    async fn list_filesystems(&self) -> Result<()> {
        // Each line of the output reads `DEVICE: TYPE`.
        let text = self.guestfish(&["--", "run", ":", "list-filesystems"]).await?;
        let rows: Vec<FileSystem<'_>> = text
            .lines()
            .filter_map(|line| line.rsplit_once(": "))
            .map(|(device, r#type)| FileSystem { device, r#type })
            .collect();
        self.env.out.list(&rows)
    }

    /// Downloads the file or directory `args.path` or, without a path, a whole disk. The data goes to a
    /// temporary file, which gets its final name only when it is complete.
    pub(super) async fn download(&self, args: &Download) -> Result<()> {
        let partial = PartialDownload::create(&args.file, args.force)?;
        if let Some(path) = &args.path {
            let destination = std::path::absolute(&partial.path)?;
            let destination = destination
                .to_str()
                .context("the directory's name is not UTF-8; download into another")?;
            let command: &[&str] = if args.tar {
                &[
                    "tar-out",
                    path,
                    destination,
                    "numericowner:true",
                    "xattrs:true",
                    "acls:true",
                    "selinux:true",
                ]
            } else {
                &["download", path, destination]
            };
            self.guestfish(&mount_and_run_args(args.filesystem.as_deref(), command))
                .await?;
        } else {
            self.write_sparse(args.volume.as_deref(), &partial.file).await?;
        }

        let file = args.file.display().to_string();
        let size_bytes = partial.file.metadata()?.len();
        partial.commit(&args.file, args.force)?;
        let summary = json!({ "backup": self.backup.id, "file": file, "size_bytes": size_bytes });
        self.env
            .out
            .show(&summary, &[("file", file), ("size", bytes(size_bytes))])
    }

    /// Downloads a whole disk into `file`, leaving holes where the data is all zeros.
    async fn write_sparse(&self, volume: Option<&str>, mut file: &File) -> Result<()> {
        static ZEROS: [u8; 4096] = [0; 4096];
        let mut offset = 0;
        let mut progress = Progress::new();
        let mut write = |data: &[u8]| {
            // Compare slices, which is faster than testing each byte.
            let is_all_zeros = data.chunks(ZEROS.len()).all(|page| ZEROS.starts_with(page));
            if !is_all_zeros {
                file.seek(SeekFrom::Start(offset))?;
                file.write_all(data)?;
            }
            offset += data.len() as u64;
            let downloaded_gib = offset >> 30;
            if downloaded_gib > 0 {
                progress.show(format!("downloading: {downloaded_gib} GiB"));
            }
            Ok(())
        };
        let size_bytes = self.read(volume, None, &mut write).await?;
        // If the disk ends in zeros, nothing was written there, so extend the file.
        Ok(file.set_len(size_bytes)?)
    }

    #[cfg(not(target_os = "linux"))]
    async fn guestfish(&self, _: &[&str]) -> Result<String> {
        Err(crate::failure::fail(
            hearth_types::ErrorKind::FailedPrecondition,
            "reading single files needs libguestfs, which runs only on Linux",
            "run the command on Linux, or download the whole disk without --path",
        ))
    }
}
