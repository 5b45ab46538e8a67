//! The files that a migration or a move copies: snapshot layers, firmware state, and the active layer unless
//! a guest has it open.
//!
//! The files are sent in the order of the [`Manifest`]. Each file is a series of extents (offset, length,
//! bytes) that ends with an empty extent at the file's length. Extents of zeros are omitted. The target
//! writes the files in place, because it does not use them until their arrival is journaled, and it deletes
//! an interrupted copy.
//!
//! The *active* layer is the qcow2 file that the guest writes to. Snapshots keep the *frozen* layers below
//! it.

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
    /// For a disk whose active layer is mirrored: the name of the layer below the active one, and the size of
    /// the disk.
    parent: Option<(String, u64)>,
    /// For a mirrored disk without frozen layers: the size of the empty file that the target creates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    blank_bytes: Option<u64>,
    /// Set on the source of a live migration if the active layer has no backing file: an empty qcow2 image
    /// that is sent instead of that layer.
    #[serde(skip)]
    empty_active: Option<Vec<u8>>,
}

impl Manifest {
    /// Returns the manifest for a live migration, which lists what QEMU does not send itself, or `None` if
    /// there is nothing. QEMU does send the firmware state in use, but the target writes UEFI variables only
    /// when the guest resumes, and QEMU does not send the state of a disabled device at all.
    ///
    /// QEMU mirrors only the contents of the active layer, so the target's active layer must have the same
    /// backing chain. By default it is backed by the VM's image, which is wrong for a restored disk.
    pub(crate) async fn for_running_vm(root: &LayeredDisk) -> Result<Option<Self>, MigrationError> {
        let mut manifest = Self {
            files: root.frozen_files()?,
            state_files: state_file_names(root),
            ..Self::default()
        };
        if root.active.exists() {
            let chain = Chain::read(&root.active)?;
            manifest.parent = chain
                .frozen
                .first()
                .map(|layer| (layer.to_string(), chain.size_bytes));
            let has_no_backing_file = chain.file_count() == 1;
            if has_no_backing_file {
                // The empty layer is sent as the last file, so that targets running older releases accept it
                // too.
                manifest.files.extend(root.active.file_name().map(PathBuf::from));
                manifest.empty_active = Some(empty_layer(root, chain.size_bytes).await?);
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
            manifest.files.extend(disk.active.file_name().map(PathBuf::from));
        } else if let Some(layer) = chain.frozen.first() {
            manifest.parent = Some((layer.to_string(), chain.size_bytes));
        } else {
            manifest.blank_bytes = Some(chain.size_bytes);
        }
        Ok(manifest)
    }

    /// Whether the target only creates the active layer, so that QEMU must mirror the contents into it.
    pub(crate) const fn needs_mirror(&self) -> bool {
        self.parent.is_some() || self.blank_bytes.is_some()
    }

    /// Copies the files within this node, through an in-memory pipe. Returns their total length.
    pub(crate) async fn copy(
        &self,
        from: &LayeredDisk,
        to: &LayeredDisk,
        image: Option<&DiskSpec>,
        progress: ProgressCallback<'_>,
    ) -> Result<u64, MigrationError> {
        let (mut writer, mut reader) = tokio::io::duplex(2 * EXTENT_BYTES);
        let (sent_bytes, ()) = tokio::try_join!(
            self.send(from, &mut writer, progress),
            self.receive(to, image, &mut reader)
        )?;
        Ok(sent_bytes)
    }

    /// Returns the manifest for a stopped VM: all layers, including the active one, and the firmware state.
    pub(crate) fn for_stopped_vm(root: &LayeredDisk) -> Result<Self, HypervisorError> {
        let mut files = root.frozen_files()?;
        // A VM that has never run, or that boots from a volume, has no active layer.
        if root.active.exists() {
            files.extend(root.active.file_name().map(PathBuf::from));
        }
        Ok(Self {
            files,
            state_files: state_file_names(root),
            ..Self::default()
        })
    }

    /// Sends the files and returns their total length. `progress` is called with the bytes sent and the bytes
    /// remaining.
    pub(crate) async fn send(
        &self,
        root: &LayeredDisk,
        writer: Writer<'_>,
        progress: ProgressCallback<'_>,
    ) -> Result<u64, MigrationError> {
        let sent_bytes = self.send_disk_files(root, writer, progress).await?;
        if let Some(empty) = &self.empty_active {
            write_extent(writer, 0, empty).await?;
            write_end_of_file(writer, empty.len() as u64).await?;
        }
        self.send_state_files(root, writer).await?;
        Ok(sent_bytes)
    }

    /// Sends `files`, except an active layer that `empty_active` replaces. Returns their total length.
    async fn send_disk_files(
        &self,
        root: &LayeredDisk,
        writer: Writer<'_>,
        progress: ProgressCallback<'_>,
    ) -> Result<u64, MigrationError> {
        let mut paths: Vec<PathBuf> = self.files.iter().map(|name| root.dir().join(name)).collect();
        if self.empty_active.is_some() {
            paths.retain(|path| *path != root.active);
        }
        let total: u64 = paths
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
                let read = file.read(&mut buffer).await.map_err(file_error("read", path))?;
                let bytes = buffer.get(..read).unwrap_or_default();
                if read == 0 {
                    write_end_of_file(writer, offset).await?;
                    break;
                }
                if !is_all_zeros(bytes) {
                    write_extent(writer, offset, bytes).await?;
                }
                offset += read as u64;
                done_bytes += read as u64;
                if last_report_at.elapsed() >= PROGRESS_INTERVAL {
                    // Send the extent even if it is all zeros, so that the target does not mistake a long run
                    // of zeros for a stall.
                    write_extent(writer, offset - read as u64, bytes).await?;
                    progress(done_bytes, total.saturating_sub(done_bytes));
                    last_report_at = Instant::now();
                }
            }
        }

        Ok(done_bytes)
    }

    /// Sends each firmware state file as a single extent.
    async fn send_state_files(&self, root: &LayeredDisk, writer: Writer<'_>) -> Result<(), MigrationError> {
        let contents = state_files::read(root.dir())?;
        for name in &self.state_files {
            let entry = contents.iter().find(|(file_name, _)| file_name == name);
            let (_, bytes) = entry
                .ok_or_else(|| file_error("read", &root.dir().join(name))(io::ErrorKind::NotFound.into()))?;
            write_extent(writer, 0, bytes).await?;
        }
        Ok(())
    }

    /// Receives the files, syncs them and assembles the disk from them. For a root disk, `image` is this
    /// node's copy of its base image.
    pub(crate) async fn receive(
        &self,
        root: &LayeredDisk,
        image: Option<&DiskSpec>,
        reader: Reader<'_>,
    ) -> Result<(), MigrationError> {
        create_dir(root.dir()).await?;
        for name in &self.files {
            if !name.components().all(|part| matches!(part, Component::Normal(_))) {
                return Err(invalid_data("a file name leaves the VM's directory"));
            }
            receive_file(&root.dir().join(name), reader).await?;
        }
        for name in &self.state_files {
            let (_, bytes) = read_extent(reader, state_files::MAX_BYTES).await?;
            state_files::write(root.dir(), name, &bytes)?;
        }
        if let Some(disk) = image.filter(|disk| disk.base().is_some()) {
            root.adopt_copied(&disk.image, disk.format).await?;
        }
        if let Some(size_bytes) = self.blank_bytes {
            volume_file::create(&root.active, size_bytes, None).await?;
        }
        if let Some((parent, size_bytes)) = &self.parent {
            let parent = LayerName::parse(parent).ok_or_else(|| invalid_data("a layer's name is invalid"))?;
            root.create_active(&parent, *size_bytes).await?;
        }
        Ok(())
    }
}

/// Returns the bytes of a qcow2 file without data or backing file. They fit in one extent even for the
/// largest disk.
async fn empty_layer(root: &LayeredDisk, size_bytes: u64) -> Result<Vec<u8>, MigrationError> {
    let path = root.active.with_extension("empty");
    volume_file::create_empty(&path, size_bytes).await?;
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

fn state_file_names(root: &LayeredDisk) -> Vec<String> {
    let files = state_files::list(root.dir());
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
    let mut unsynced = 0;
    loop {
        let (offset, bytes) = read_extent(reader, EXTENT_BYTES).await?;
        let write = async {
            if bytes.is_empty() {
                file.set_len(offset).await?;
                return sync(&file, path).await;
            }
            file.seek(SeekFrom::Start(offset)).await?;
            file.write_all(&bytes).await?;
            // Tokio reports a failed write only on flush.
            file.flush().await?;
            unsynced += bytes.len();
            if unsynced >= SYNC_INTERVAL_BYTES {
                unsynced = 0;
                sync(&file, path).await?;
            }
            Ok(())
        };
        write.await.map_err(file_error("write", path))?;
        if bytes.is_empty() {
            return Ok(());
        }
    }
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
    Ok(write
        .await
        .map_err(|_| MigrationError::Timeout("sending a file"))??)
}

/// Ends a file with the empty extent that gives its length.
async fn write_end_of_file(writer: Writer<'_>, length: u64) -> Result<(), MigrationError> {
    write_extent(writer, length, &[]).await
}

async fn read_extent(reader: Reader<'_>, max_bytes: usize) -> Result<(u64, Vec<u8>), MigrationError> {
    let read = timeout(STALL_TIMEOUT, async {
        let offset = reader.read_u64().await?;
        let length = usize::try_from(reader.read_u64().await?)
            .ok()
            .filter(|length| *length <= max_bytes);
        let mut bytes = vec![0; length.ok_or_else(|| invalid_data("an extent is too long"))?];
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

    fn root(dir: &Path, name: &str) -> LayeredDisk {
        LayeredDisk {
            volume: None,
            active: dir.join(name).join("disk.qcow2"),
        }
    }

    #[tokio::test]
    async fn files_are_copied_sparsely_and_a_truncated_stream_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let [source, target, truncated] = ["source", "target", "cut"].map(|name| root(dir.path(), name));
        let mut disk = vec![0; 4 * EXTENT_BYTES + 5];
        disk[EXTENT_BYTES + 1] = 7;
        fs::create_dir(source.dir()).unwrap();
        fs::write(&source.active, &disk).unwrap();
        state_files::write(source.dir(), "tpm2-00.permall", b"sealed").unwrap();

        let manifest = Manifest::for_stopped_vm(&source).unwrap();
        let mut wire = Vec::new();
        let sent = manifest.send(&source, &mut wire, &|_, _| ()).await.unwrap();
        assert_eq!(sent, disk.len() as u64);
        assert!(wire.len() < 3 * EXTENT_BYTES);
        manifest.receive(&target, None, &mut &wire[..]).await.unwrap();
        assert!(fs::read(&target.active).unwrap() == disk);
        let state = state_files::read(target.dir()).unwrap();
        assert_eq!(state, [("tpm2-00.permall", b"sealed".to_vec())]);

        let error = manifest
            .receive(&truncated, None, &mut &wire[..wire.len() - 1])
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
            let received = manifest
                .receive(&root(dir.path(), "vm"), None, &mut &[0; 16][..])
                .await;
            assert!(received.is_err());
            assert!(!outside.exists());
        }
    }

    #[tokio::test]
    async fn received_files_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let source = root(scenario.dir(), "source");
        let snapshot = source
            .dir()
            .join("snapshots/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d");
        fs::create_dir_all(&snapshot).unwrap();
        fs::write(snapshot.join("pin.json"), "pin").unwrap();
        fs::write(&source.active, "disk").unwrap();
        state_files::write(source.dir(), "tpm2-00.permall", b"sealed").unwrap();
        scenario.assume_durable();
        let target = root(scenario.dir(), "pool/volumes/target");
        let manifest = Manifest::for_stopped_vm(&source).unwrap();
        manifest.copy(&source, &target, None, &|_, _| ()).await.unwrap();
        scenario.acknowledge("receive");
    }

    #[tokio::test]
    async fn a_received_file_never_replaces_one_that_exists() {
        let dir = tempfile::tempdir().unwrap();
        let target = root(dir.path(), "vm");
        let manifest = Manifest {
            files: vec![PathBuf::from("disk.qcow2")],
            ..Manifest::default()
        };
        // Only the final extent: offset 0 and length 0.
        let empty_file = [0_u8; 16];
        manifest
            .receive(&target, None, &mut &empty_file[..])
            .await
            .unwrap();
        fs::write(&target.active, "data").unwrap();
        manifest
            .receive(&target, None, &mut &empty_file[..])
            .await
            .unwrap_err();
        assert_eq!(fs::read_to_string(&target.active).unwrap(), "data");
    }

    #[tokio::test]
    async fn an_extent_above_the_limit_is_refused() {
        let mut wire = Vec::<u8>::new();
        write_extent(&mut wire, 0, b"data").await.unwrap();
        read_extent(&mut &wire[..], 4).await.unwrap();
        read_extent(&mut &wire[..], 3).await.unwrap_err();
    }

    #[tokio::test]
    async fn firmware_state_that_has_vanished_fails_the_copy() {
        let dir = tempfile::tempdir().unwrap();
        let source = root(dir.path(), "vm");
        state_files::write(source.dir(), "tpm2-00.permall", b"sealed").unwrap();
        let manifest = Manifest::for_stopped_vm(&source).unwrap();
        let mut wire = Vec::<u8>::new();
        manifest.send(&source, &mut wire, &|_, _| ()).await.unwrap();
        state_files::clear(source.dir()).unwrap();
        manifest.send(&source, &mut wire, &|_, _| ()).await.unwrap_err();
    }
}
