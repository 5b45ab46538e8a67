//! The files that a migration or a disk move copies: the disk's layers and the firmware state.
//!
//! The *active* layer is the qcow2 file that the guest writes to. Snapshots keep the *frozen* layers below
//! it. While a guest has the disk open, the active layer cannot be copied as a file. The target then creates
//! an empty active layer, and QEMU *mirrors* the contents into it.
//!
//! The files are sent in the order of the [`Manifest`]. Each file is a series of extents (offset, length,
//! bytes) that ends with an empty extent at the file's length. Extents of zeros are omitted. The target
//! needs no temporary files: it uses a copy only after its journal records the copy as complete, and it
//! deletes an interrupted copy.

use std::io::{self, SeekFrom};
use std::path::{Component, Path, PathBuf};

use hearth_disk::durable;
use plasmavmc_hypervisor::kvm::layers::{Chain, LayerName, LayeredDisk};
use plasmavmc_hypervisor::kvm::{state_files, volume_file};
use plasmavmc_hypervisor::{DiskSpec, HypervisorError};
use serde::{Deserialize, Serialize};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::{PROGRESS_INTERVAL, ProgressCallback, STALL_TIMEOUT};
use crate::error::MigrationError;
use crate::trash::blocking;

const EXTENT_BYTES: usize = 1 << 20;
/// The target syncs after this many bytes, so that the last sync is short.
const SYNC_INTERVAL_BYTES: usize = 256 << 20;

type Reader<'a> = &'a mut (dyn AsyncRead + Send + Unpin);
type Writer<'a> = &'a mut (dyn AsyncWrite + Send + Unpin);

/// The list of files that a copy transfers, and what the target must create after receiving them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// Paths relative to the VM's directory.
    files: Vec<PathBuf>,
    /// Names of the firmware state files, such as UEFI variables and TPM state.
    state_files: Vec<String>,
    /// Set for a mirrored disk that has frozen layers. It holds the name of the topmost frozen layer and the
    /// disk's size in bytes. The target creates an empty active layer of that size on top of that layer.
    parent: Option<(String, u64)>,
    /// Set for a mirrored volume that has no frozen layers. The target creates an empty disk of this size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    blank_bytes: Option<u64>,
    /// Set if no layers are sent, because the target's replica has the disk's contents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replica: Option<ReplicaSource>,
    /// The bytes of an empty qcow2 image, which the source of a live migration sends in place of an active
    /// layer that has no backing file.
    #[serde(skip)]
    empty_active_layer: Option<Vec<u8>>,
}

/// The run from which the target's replica supplies a disk.
#[derive(Debug, Serialize, Deserialize)]
struct ReplicaSource {
    checkpoint: String,
    /// Whether a guest has the disk open, so that its later writes are mirrored.
    is_open: bool,
}

impl Manifest {
    /// Returns the manifest for a disk that the target takes from its replica, whose last run is `checkpoint`.
    pub(crate) fn for_replicated_disk(disk: &LayeredDisk, checkpoint: &str, is_open: bool) -> Self {
        let is_root_disk = disk.volume.is_none();
        Self {
            state_files: if is_root_disk {
                state_file_names(disk)
            } else {
                Vec::new()
            },
            replica: Some(ReplicaSource {
                checkpoint: checkpoint.to_owned(),
                is_open,
            }),
            ..Self::default()
        }
    }

    /// Returns the run that the target's replica must have, if the disk is taken from there.
    pub(crate) fn replica_checkpoint(&self) -> Option<&str> {
        self.replica.as_ref().map(|replica| replica.checkpoint.as_str())
    }

    /// Returns the manifest for a live migration, or `None` if QEMU itself sends everything that is needed.
    ///
    /// The firmware state files are listed, although QEMU's migration carries the state that is in use. That
    /// alone has two gaps. The target's QEMU writes the UEFI variables to disk only when the guest resumes,
    /// and the state of a disabled device is not carried at all.
    ///
    /// QEMU mirrors only the contents of the active layer. The empty active layer on the target therefore
    /// needs the same backing file as the one here:
    ///
    /// - If that is a frozen layer, `parent` names it.
    /// - If it is the VM's base image, nothing is listed, because the target uses that image by default.
    /// - If there is none, as for a restored disk, `empty_active_layer` is sent to override that default.
    pub(crate) async fn for_running_vm(disk: &LayeredDisk) -> Result<Option<Self>, MigrationError> {
        let mut manifest = Self {
            files: disk.frozen_files()?,
            state_files: state_file_names(disk),
            ..Self::default()
        };
        if disk.active.exists() {
            let chain = Chain::read(&disk.active)?;
            if let Some(top_frozen_layer) = chain.frozen.first() {
                manifest.parent = Some((top_frozen_layer.to_string(), chain.size_bytes));
            }
            let has_no_backing_file = chain.file_count() == 1;
            if has_no_backing_file {
                // Sending the empty layer as an ordinary file, after the others, also works with targets that
                // run older releases.
                manifest.list_active_layer(disk);
                manifest.empty_active_layer = Some(empty_layer(disk, chain.size_bytes).await?);
            }
        }
        if manifest.files.is_empty() && manifest.state_files.is_empty() {
            return Ok(None);
        }
        Ok(Some(manifest))
    }

    /// Returns the manifest for a disk that becomes a volume on the target. If a guest has the disk open, its
    /// active layer is omitted and must be mirrored.
    pub(crate) fn for_volume(disk: &LayeredDisk, is_open: bool) -> Result<Self, HypervisorError> {
        let chain = Chain::read(&disk.active)?;
        let mut manifest = Self {
            files: disk.frozen_files()?,
            ..Self::default()
        };
        if !is_open {
            manifest.list_active_layer(disk);
        } else if let Some(layer) = chain.frozen.first() {
            manifest.parent = Some((layer.to_string(), chain.size_bytes));
        } else {
            manifest.blank_bytes = Some(chain.size_bytes);
        }
        Ok(manifest)
    }

    fn list_active_layer(&mut self, disk: &LayeredDisk) {
        if let Some(name) = disk.active.file_name() {
            self.files.push(PathBuf::from(name));
        }
    }

    /// Whether the target only creates the active layer, so that QEMU must mirror the contents into it.
    pub(crate) fn needs_mirror(&self) -> bool {
        let continues_replica = self.replica.as_ref().is_some_and(|replica| replica.is_open);
        self.parent.is_some() || self.blank_bytes.is_some() || continues_replica
    }

    /// Copies the files within this node, through an in-memory pipe. Returns their total length.
    pub(crate) async fn copy(
        &self,
        from: &LayeredDisk,
        to: &LayeredDisk,
        base_image: Option<&DiskSpec>,
        progress: ProgressCallback<'_>,
    ) -> Result<u64, MigrationError> {
        let (mut writer, mut reader) = tokio::io::duplex(2 * EXTENT_BYTES);
        let (sent_bytes, ()) = tokio::try_join!(
            self.send(from, &mut writer, progress),
            self.receive(to, base_image, &mut reader)
        )?;
        Ok(sent_bytes)
    }

    /// Returns the manifest for a stopped VM: all layers, including the active one, and the firmware state.
    pub(crate) fn for_stopped_vm(disk: &LayeredDisk) -> Result<Self, HypervisorError> {
        let mut manifest = Self {
            files: disk.frozen_files()?,
            state_files: state_file_names(disk),
            ..Self::default()
        };
        // A VM that has never run, or that boots from a volume, has no active layer.
        if disk.active.exists() {
            manifest.list_active_layer(disk);
        }
        Ok(manifest)
    }

    /// Sends the files and returns their total length. `progress` is called with the bytes sent and the bytes
    /// remaining.
    pub(crate) async fn send(
        &self,
        disk: &LayeredDisk,
        writer: Writer<'_>,
        progress: ProgressCallback<'_>,
    ) -> Result<u64, MigrationError> {
        let sent_bytes = self.send_disk_files(disk, writer, progress).await?;
        if let Some(empty) = &self.empty_active_layer {
            write_extent(writer, 0, empty).await?;
            write_end_of_file(writer, empty.len() as u64).await?;
        }
        self.send_state_files(disk, writer).await?;
        Ok(sent_bytes)
    }

    /// Sends `files`, except an active layer that `empty_active_layer` replaces. Returns their total length.
    async fn send_disk_files(
        &self,
        disk: &LayeredDisk,
        writer: Writer<'_>,
        progress: ProgressCallback<'_>,
    ) -> Result<u64, MigrationError> {
        let mut paths: Vec<PathBuf> = self.files.iter().map(|name| disk.dir().join(name)).collect();
        if self.empty_active_layer.is_some() {
            paths.retain(|path| *path != disk.active);
        }
        let total_bytes: u64 = paths
            .iter()
            .filter_map(|path| path.metadata().ok())
            .map(|file| file.len())
            .sum();

        let mut done_bytes = 0;
        let mut last_report_at = Instant::now();
        let mut buffer = vec![0; EXTENT_BYTES];
        for path in &paths {
            let mut file = File::open(path).await.map_err(file_error("open", path))?;
            let mut offset = 0;
            loop {
                let length = file.read(&mut buffer).await.map_err(file_error("read", path))?;
                if length == 0 {
                    write_end_of_file(writer, offset).await?;
                    break;
                }
                let bytes = buffer.get(..length).unwrap_or_default();
                if !is_all_zeros(bytes) {
                    write_extent(writer, offset, bytes).await?;
                }
                done_bytes += length as u64;
                if last_report_at.elapsed() >= PROGRESS_INTERVAL {
                    // Send the extent even if it is all zeros, so that the target does not mistake a long run
                    // of zeros for a stall. Sending an extent twice is harmless.
                    write_extent(writer, offset, bytes).await?;
                    progress(done_bytes, total_bytes.saturating_sub(done_bytes));
                    last_report_at = Instant::now();
                }
                offset += length as u64;
            }
        }

        Ok(done_bytes)
    }

    /// Sends each firmware state file as a single extent.
    async fn send_state_files(&self, disk: &LayeredDisk, writer: Writer<'_>) -> Result<(), MigrationError> {
        let contents = state_files::read(disk.dir())?;
        for name in &self.state_files {
            let Some((_, bytes)) = contents.iter().find(|(file_name, _)| file_name == name) else {
                return Err(MigrationError::File {
                    action: "read",
                    path: disk.dir().join(name),
                    source: io::ErrorKind::NotFound.into(),
                });
            };
            write_extent(writer, 0, bytes).await?;
        }
        Ok(())
    }

    /// Receives the files, syncs them and assembles the disk from them. For a root disk, `base_image` is this
    /// node's copy of its base image.
    pub(crate) async fn receive(
        &self,
        disk: &LayeredDisk,
        base_image: Option<&DiskSpec>,
        reader: Reader<'_>,
    ) -> Result<(), MigrationError> {
        create_dir(disk.dir()).await?;
        for name in &self.files {
            let stays_in_directory = name.components().all(|part| matches!(part, Component::Normal(_)));
            if !stays_in_directory {
                return Err(invalid_data("a file name leaves the VM's directory"));
            }
            receive_file(&disk.dir().join(name), reader).await?;
        }
        for name in &self.state_files {
            let (_, bytes) = read_extent(reader, state_files::MAX_BYTES).await?;
            state_files::write(disk.dir(), name, &bytes)?;
        }

        // The copied layers still name the source node's copy of the base image as their backing file.
        if let Some(spec) = base_image
            && spec.base().is_some()
        {
            disk.adopt_copied(&spec.image, spec.format).await?;
        }

        // For a mirrored disk, create the active layer that QEMU will fill.
        if let Some(size_bytes) = self.blank_bytes {
            let backing_image = None;
            volume_file::create(&disk.active, size_bytes, backing_image).await?;
        }
        if let Some((parent, size_bytes)) = &self.parent {
            let parent = LayerName::parse(parent).ok_or_else(|| invalid_data("a layer's name is invalid"))?;
            disk.create_active(&parent, *size_bytes).await?;
        }
        Ok(())
    }
}

/// Returns the bytes of a qcow2 file without data or backing file. They fit in one extent even for the
/// largest disk.
async fn empty_layer(disk: &LayeredDisk, size_bytes: u64) -> Result<Vec<u8>, MigrationError> {
    let path = disk.active.with_extension("empty");
    volume_file::create_empty(&path, size_bytes).await?;
    // Remove the file even if reading it fails.
    let bytes = std::fs::read(&path).map_err(file_error("read", &path));
    std::fs::remove_file(&path).map_err(file_error("remove", &path))?;
    bytes
}

fn is_all_zeros(bytes: &[u8]) -> bool {
    const ZERO_PAGE: &[u8] = &[0; 4096];
    bytes
        .chunks(ZERO_PAGE.len())
        .all(|page| ZERO_PAGE.starts_with(page))
}

fn state_file_names(disk: &LayeredDisk) -> Vec<String> {
    let files = state_files::list(disk.dir());
    files.iter().map(|file| file.name.to_owned()).collect()
}

/// Writes extents to a new file, up to the empty extent that gives the file's length.
async fn receive_file(path: &Path, reader: Reader<'_>) -> Result<(), MigrationError> {
    create_dir(path.parent().unwrap_or(path)).await?;
    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .await;
    let mut file = created.map_err(file_error("create", path))?;
    let mut unsynced_bytes = 0;
    loop {
        let (offset, bytes) = read_extent(reader, EXTENT_BYTES).await?;
        let is_end_of_file = bytes.is_empty();
        if is_end_of_file {
            file.set_len(offset).await.map_err(file_error("write", path))?;
            return sync(&file, path).await.map_err(file_error("write", path));
        }
        write_at(&mut file, offset, &bytes)
            .await
            .map_err(file_error("write", path))?;
        unsynced_bytes += bytes.len();
        if unsynced_bytes >= SYNC_INTERVAL_BYTES {
            unsynced_bytes = 0;
            sync(&file, path).await.map_err(file_error("write", path))?;
        }
    }
}

async fn write_at(file: &mut File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset)).await?;
    file.write_all(bytes).await?;
    // Tokio reports a failed write only on flush.
    file.flush().await
}

async fn create_dir(path: &Path) -> Result<(), MigrationError> {
    let dir = path.to_owned();
    let created = blocking(move || durable::create_dir_all(&dir, durable::PRIVATE_DIR_MODE)).await;
    created.map_err(file_error("create", path))
}

async fn sync(file: &File, path: &Path) -> io::Result<()> {
    let file = file.try_clone().await?.into_std().await;
    let path = path.to_owned();
    blocking(move || durable::sync_new_file(&file, &path)).await
}

async fn write_extent(writer: Writer<'_>, offset: u64, bytes: &[u8]) -> Result<(), MigrationError> {
    let write = timeout(STALL_TIMEOUT, async {
        writer.write_u64(offset).await?;
        writer.write_u64(bytes.len() as u64).await?;
        writer.write_all(bytes).await?;
        writer.flush().await
    });
    let written = write
        .await
        .map_err(|_| MigrationError::Timeout("sending a file"))?;
    Ok(written?)
}

/// Ends a file with the empty extent that gives its length.
async fn write_end_of_file(writer: Writer<'_>, length: u64) -> Result<(), MigrationError> {
    write_extent(writer, length, &[]).await
}

async fn read_extent(reader: Reader<'_>, max_bytes: usize) -> Result<(u64, Vec<u8>), MigrationError> {
    let read = timeout(STALL_TIMEOUT, async {
        let offset = reader.read_u64().await?;
        let length = usize::try_from(reader.read_u64().await?).unwrap_or(usize::MAX);
        if length > max_bytes {
            return Err(invalid_data("an extent is too long"));
        }
        let mut bytes = vec![0; length];
        reader.read_exact(&mut bytes).await?;
        Ok((offset, bytes))
    });
    read.await
        .map_err(|_| MigrationError::Timeout("receiving a file"))?
}

fn invalid_data(message: &'static str) -> MigrationError {
    io::Error::new(io::ErrorKind::InvalidData, message).into()
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> MigrationError {
    let path = path.to_owned();
    move |source| MigrationError::File { action, path, source }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const TPM_STATE_FILE: &str = "tpm2-00.permall";
    const NO_BASE_IMAGE: Option<&DiskSpec> = None;
    /// An empty file on the wire is only its final extent: offset 0 and length 0, in eight bytes each.
    const EMPTY_FILE: &[u8] = &[0; 16];

    fn ignore_progress(_sent_bytes: u64, _remaining_bytes: u64) {}

    fn disk_in(dir: &Path, name: &str) -> LayeredDisk {
        LayeredDisk {
            volume: None,
            active: dir.join(name).join("disk.qcow2"),
        }
    }

    #[tokio::test]
    async fn files_are_copied_sparsely_and_a_truncated_stream_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let [source, target, truncated] = ["source", "target", "cut"].map(|name| disk_in(dir.path(), name));
        // The disk has five extents, and only the second contains data.
        let mut disk = vec![0; 4 * EXTENT_BYTES + 5];
        disk[EXTENT_BYTES + 1] = 7;
        fs::create_dir(source.dir()).unwrap();
        fs::write(&source.active, &disk).unwrap();
        state_files::write(source.dir(), TPM_STATE_FILE, b"sealed").unwrap();

        // The whole disk counts as sent, although its extents of zeros are omitted.
        let manifest = Manifest::for_stopped_vm(&source).unwrap();
        let mut wire = Vec::new();
        let sent = manifest.send(&source, &mut wire, &ignore_progress).await.unwrap();
        assert_eq!(sent, disk.len() as u64);
        assert!(wire.len() < 3 * EXTENT_BYTES);

        // The target gets the same disk and firmware state.
        manifest
            .receive(&target, NO_BASE_IMAGE, &mut &wire[..])
            .await
            .unwrap();
        assert!(fs::read(&target.active).unwrap() == disk);
        let state = state_files::read(target.dir()).unwrap();
        assert_eq!(state, [(TPM_STATE_FILE, b"sealed".to_vec())]);

        let mut without_last_byte = &wire[..wire.len() - 1];
        let error = manifest
            .receive(&truncated, NO_BASE_IMAGE, &mut without_last_byte)
            .await;
        assert!(matches!(error, Err(MigrationError::Disconnected)), "{error:?}");
    }

    #[tokio::test]
    async fn a_name_outside_the_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let outside = dir.path().join("outside");
        for name in [PathBuf::from("../outside"), outside.clone()] {
            let manifest = Manifest {
                files: vec![name],
                ..Manifest::default()
            };
            let mut wire = EMPTY_FILE;
            let received = manifest
                .receive(&disk_in(dir.path(), "vm"), NO_BASE_IMAGE, &mut wire)
                .await;
            assert!(received.is_err());
            assert!(!outside.exists());
        }
    }

    #[tokio::test]
    async fn received_files_survive_a_power_cut() {
        // `begin` runs this test again under `strace` and checks the traced file operations. It returns a
        // scenario only in that traced run.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        // The source has a snapshot, so that the copy must also create a nested directory.
        let source = disk_in(scenario.dir(), "source");
        let snapshot = source
            .dir()
            .join("snapshots/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d");
        fs::create_dir_all(&snapshot).unwrap();
        fs::write(snapshot.join("pin.json"), "pin").unwrap();
        fs::write(&source.active, "disk").unwrap();
        state_files::write(source.dir(), TPM_STATE_FILE, b"sealed").unwrap();
        scenario.assume_durable();

        // Everything that the copy writes must be durable by the time it is acknowledged.
        let target = disk_in(scenario.dir(), "pool/volumes/target");
        let manifest = Manifest::for_stopped_vm(&source).unwrap();
        manifest
            .copy(&source, &target, NO_BASE_IMAGE, &ignore_progress)
            .await
            .unwrap();
        scenario.acknowledge("receive");
    }

    #[tokio::test]
    async fn a_received_file_never_replaces_one_that_exists() {
        let dir = tempfile::tempdir().unwrap();
        let target = disk_in(dir.path(), "vm");
        let manifest = Manifest {
            files: vec![PathBuf::from("disk.qcow2")],
            ..Manifest::default()
        };
        let mut wire = EMPTY_FILE;
        manifest.receive(&target, NO_BASE_IMAGE, &mut wire).await.unwrap();
        fs::write(&target.active, "data").unwrap();

        let mut wire = EMPTY_FILE;
        manifest
            .receive(&target, NO_BASE_IMAGE, &mut wire)
            .await
            .unwrap_err();
        assert_eq!(fs::read_to_string(&target.active).unwrap(), "data");
    }

    #[tokio::test]
    async fn an_extent_above_the_limit_is_refused() {
        let mut wire = Vec::<u8>::new();
        let data = b"data";
        write_extent(&mut wire, 0, data).await.unwrap();
        read_extent(&mut &wire[..], data.len()).await.unwrap();
        read_extent(&mut &wire[..], data.len() - 1).await.unwrap_err();
    }

    #[tokio::test]
    async fn firmware_state_that_has_vanished_fails_the_copy() {
        let dir = tempfile::tempdir().unwrap();
        let source = disk_in(dir.path(), "vm");
        state_files::write(source.dir(), TPM_STATE_FILE, b"sealed").unwrap();
        let manifest = Manifest::for_stopped_vm(&source).unwrap();
        let mut wire = Vec::<u8>::new();
        manifest.send(&source, &mut wire, &ignore_progress).await.unwrap();
        state_files::clear(source.dir()).unwrap();
        manifest
            .send(&source, &mut wire, &ignore_progress)
            .await
            .unwrap_err();
    }
}
