//! Replaces a volume's contents with an upload.
//!
//! A raw disk is streamed directly to the node. Any other format is first stored on this server, where it is
//! unpacked and converted like an image. An *import* is the connection over which the node receives the new
//! contents. They take effect only when the import is committed.
//!
//! A volume's *holder* is the VM or node that may open it. Its *epoch* rises whenever it gets a new holder.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use axum::body::BodyDataStream;
use bytes::Bytes;
use chainfire_client::Retry;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::contents::VolumeUploadQuery;
use plasmavmc_client::sparse::is_zero;
use plasmavmc_client::types::Volume;
use plasmavmc_core::{Desired, Holder, VolumeRequestError};
use plasmavmc_hub::images::{ImageError, StagedUpload, is_sha256, run_blocking};
use plasmavmc_hub::transfer::{Import, Item};
use plasmavmc_image::{ImportError, MappedDisk};
use plasmavmc_store::jobs::TransferKind;
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_store::vm::VmView;

use super::body::{BLOCK_BYTES, BlockReader};
use super::{Opener, begin_transfer, open, update};
use crate::app::idempotency::IdempotencyKey;
use crate::error::{invalid, volume_error};
use crate::image::import::import_error as image_error;
use crate::jobs::Job;
use crate::lookup::find_volume;
use crate::volume::replica::check_volume_replica_not_last_copy;
use crate::volume::{protection, volume_response};
use crate::{App, Scope};

const MIB: u64 = 1 << 20;

/// An import can fill several disks. Here the volume is its only item.
const VOLUME_ITEM_INDEX: usize = 0;

/// An upload in another format than raw, which has been stored and converted on this server.
struct ConvertedDisk {
    /// The temporary files, which must be kept until `disk` has been sent.
    files: StagedUpload,
    disk: MappedDisk,
}

struct Upload<'a> {
    job: &'a Job,
    scope: &'a Scope<'a>,
    volume: VolumeRecord,
    blocks: BlockReader<'a>,
}

/// Replaces the volume's contents with `body`. The volume changes only if the whole upload is valid.
pub async fn upload(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    query: &VolumeUploadQuery,
    key: &IdempotencyKey,
    body: &mut BodyDataStream,
) -> Result<Volume, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.volume.upload", project)?;
    let sha256 = query.sha256.as_deref().map(str::to_ascii_lowercase);
    if sha256.as_deref().is_some_and(|sha256| !is_sha256(sha256)) {
        return Err(invalid("`sha256` is not a SHA-256 digest")
            .hint("pass 64 hexadecimal digits, as printed by `sha256sum FILE`"));
    }
    let idempotent = scope.idempotent_request(key, "upload_volume", &(name, query))?;
    if let Some(stored_response) = idempotent.stored_response().await? {
        return Ok(stored_response);
    }

    let volume = find_volume(&scope, name).await?.value;
    // A frozen volume is a read-only snapshot.
    if volume.volume.frozen {
        return Err(volume_error(&VolumeRequestError::Frozen));
    }
    protection::check_volume(&volume)?;
    // These checks are repeated later. Doing them now avoids rejecting the request only after a long upload.
    if let Some(vm) = attached_vm(&scope, &volume).await? {
        check_stopped(&volume, &vm.record.value)?;
        check_volume_replica_not_last_copy(&vm, volume.id)?;
    }
    // The old contents will be moved to the trash, so it must have space for another item.
    scope.store.admit_trash_item(scope.project.id).await?;

    let transfer = begin_transfer(app, ctx, &scope, &volume, TransferKind::UploadVolume).await?;
    let upload = Upload {
        job: &transfer.job,
        scope: &scope,
        volume,
        blocks: BlockReader::new(body, query.sparse, sha256),
    };
    let volume = transfer.run(Box::pin(upload.run(query.raw))).await?;
    transfer
        .end(Ok(format!("replaced the contents of volume `{name}`")))
        .await;
    let response = volume_response(&scope, &volume).await?.volume;
    let no_guards = Vec::new();
    idempotent.store_response(&response, no_guards).await?;
    Ok(response)
}

/// Returns the VM that the volume is attached to, if any.
async fn attached_vm(scope: &Scope<'_>, volume: &VolumeRecord) -> Result<Option<VmView>, ApiError> {
    match volume.volume.vm() {
        Some(vm) => Ok(scope.store.vm(scope.project.id, vm).await?),
        None => Ok(None),
    }
}

fn check_stopped(volume: &VolumeRecord, vm: &VmRecord) -> Result<(), ApiError> {
    if vm.desired == Desired::Stopped {
        return Ok(());
    }
    let message = format!(
        "volume `{}` is attached to VM `{}`, which is not stopped",
        volume.name, vm.name
    );
    Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("stop the VM or detach the volume first"))
}

/// Makes the node retry at once any work that failed because the old contents were lost, instead of waiting
/// for its backoff.
async fn resume_pending_work(scope: &Scope<'_>, uploaded: &VolumeRecord) -> Result<VolumeRecord, ApiError> {
    let mut retry = Retry::new();
    while retry.attempt().await.is_ok() {
        let stored = scope.store.volume(scope.project.id, uploaded.id).await?;
        // A new epoch means that the volume has been handed to another VM or node since the upload.
        let Some(before) = stored.filter(|stored| stored.value.volume.epoch == uploaded.volume.epoch) else {
            break;
        };
        let mut after = before.value.clone();
        after.volume = after.volume.after_upload();
        if update(scope, &before, &after).await? {
            return Ok(after);
        }
    }
    // Give up. The node still retries after its backoff.
    Ok(uploaded.clone())
}

fn io_error(error: std::io::Error) -> ApiError {
    image_error(error.into())
}

impl Upload<'_> {
    /// Sends the upload to the node and commits it. With `force_raw`, the upload is taken as a raw disk
    /// without detecting its format.
    async fn run(mut self, force_raw: bool) -> Result<VolumeRecord, ApiError> {
        let first_block = self.blocks.next().await?;
        if self.blocks.size_bytes() == 0 {
            return Err(invalid("the upload is empty").hint("check the file; the volume is unchanged"));
        }
        // Blocks of zeros are skipped. If the first block is not at offset 0, the upload therefore starts
        // with zeros. It then has no format header, and is a raw disk.
        let converted = match &first_block {
            Some((offset, head)) if *offset == 0 && !force_raw => {
                self.convert_unless_raw(head.clone()).await?
            }
            _ => None,
        };
        let is_raw = converted.is_none();
        if is_raw {
            self.check_fits(self.blocks.size_bytes())?;
        }

        let (volume, mut import) = self.begin_import().await?;
        match converted {
            Some(ConvertedDisk {
                files: _keep_files,
                disk,
            }) => send_converted(&mut import, disk).await?,
            None => self.send_raw(&mut import, first_block, force_raw).await?,
        }

        let current = self.check_still_replaceable(&volume).await?;

        self.job.begin_commit().await?;
        import.commit().await?;

        // A node may have unfinished work on the volume, such as a resize.
        let has_pending_work = current.volume.reconciler().is_some();
        if !has_pending_work {
            return Ok(current);
        }
        let resumed = resume_pending_work(self.scope, &current).await;
        Ok(resumed.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot resume the work on an uploaded volume; its node will retry");
            current
        }))
    }

    /// Checks, after a possibly long upload, that the volume is still the one that was `opened`, is held by
    /// the same VM and node, and may be overwritten. Returns its current record.
    async fn check_still_replaceable(&mut self, opened: &VolumeRecord) -> Result<VolumeRecord, ApiError> {
        let current = find_volume(self.scope, opened.name.as_str()).await?.value;
        // A node that has finished its work on the volume releases it within the same epoch. That changes the
        // holder's node, but does not count as a move.
        let is_released =
            current.volume.holder == Holder::Nobody && current.volume.epoch == opened.volume.epoch;
        let has_moved = !is_released && current.volume.holder_node() != opened.volume.holder_node();
        let was_recreated = current.id != opened.id;
        let has_other_vm = current.volume.vm() != opened.volume.vm();
        if was_recreated || has_moved || has_other_vm {
            return Err(self.volume_changed_error());
        }
        protection::check_volume(&current)?;
        if let Some(vm) = attached_vm(self.scope, &current).await? {
            check_volume_replica_not_last_copy(&vm, current.id)?;
        }
        Ok(current)
    }

    fn volume_changed_error(&self) -> ApiError {
        let message = format!(
            "volume `{}` was attached, detached or deleted during the upload",
            self.volume.name
        );
        ApiError::new(ErrorKind::Conflict, message).hint("its contents are unchanged; upload the file again")
    }

    fn check_fits(&self, bytes: u64) -> Result<(), ApiError> {
        let name = &self.volume.name;
        let size_bytes = self.volume.volume.size_bytes;
        if bytes <= size_bytes {
            return Ok(());
        }
        let message =
            format!("the upload needs at least {bytes} bytes, but volume `{name}` has {size_bytes}");
        let size = bytes.div_ceil(MIB);
        Err(invalid(message).hint(format!(
            "grow the volume first: `hearth volume resize {name} {size}MiB`"
        )))
    }

    async fn begin_import(&mut self) -> Result<(VolumeRecord, Import), ApiError> {
        let (volume, opener) = open(self.scope, self.volume.name.as_str()).await?;
        if volume.id != self.volume.id {
            return Err(self.volume_changed_error());
        }
        let import = match opener {
            Opener::Node(node) => self.job.app.hub().import_volume(&volume, &node).await?,
            Opener::Vm(vm) => {
                check_stopped(&volume, &vm)?;
                let items = [(Item::Volume(volume.id), volume.volume.size_bytes)];
                self.job.app.hub().import_vm(&vm, &items).await?
            }
        };
        Ok((volume, import))
    }

    /// Streams the blocks to the node, starting with `next`, which was already read.
    async fn send_raw(
        &mut self,
        import: &mut Import,
        mut next: Option<(u64, Bytes)>,
        force_raw: bool,
    ) -> Result<(), ApiError> {
        while let Some((offset, block)) = next {
            self.check_fits(self.blocks.size_bytes())?;
            self.job
                .progress("uploading", offset, self.volume.volume.size_bytes)
                .await;
            import.write(VOLUME_ITEM_INDEX, offset, block).await?;
            next = self.blocks.next().await?;
        }
        // A fixed VHD looks like a raw disk until its footer arrives.
        if !force_raw && plasmavmc_image::ends_with_vhd_footer(self.blocks.tail()) {
            return Err(
                invalid("the upload is a fixed VHD, which cannot be uploaded as it is")
                    .hint("convert it with `qemu-img convert -f vpc -O raw OLD NEW`, or pack it with gzip"),
            );
        }
        self.check_fits(self.blocks.size_bytes())
    }

    /// Receives and converts an upload whose first block is `head`. Returns `None`, without reading further,
    /// if the upload is a raw disk.
    async fn convert_unless_raw(&mut self, head: Bytes) -> Result<Option<ConvertedDisk>, ApiError> {
        // Store the first block in a temporary file, and detect the format from it.
        let image_store = self.job.app.images();
        let (incoming, file) = image_store.begin_upload().map_err(io_error)?;
        let file = Arc::new(file);
        write_at(&file, 0, head).await?;
        let head_bytes = self.blocks.size_bytes().min(BLOCK_BYTES);
        file.set_len(head_bytes).map_err(io_error)?;
        if !plasmavmc_image::needs_conversion(&file).map_err(|error| image_error(error.into()))? {
            return Ok(None);
        }

        self.store_remaining_blocks(&file).await?;

        self.job.step("converting", None).await?;
        let mapped = image_store
            .map_disk(incoming, self.volume.volume.size_bytes)
            .await;
        if let Err(ImageError::Content(ImportError::DiskTooLarge { size, .. })) = &mapped {
            // Prefer the error of `check_fits`, which says how to grow the volume.
            self.check_fits(*size)?;
        }
        let (files, disk) = mapped.map_err(image_error)?;
        Ok(Some(ConvertedDisk { files, disk }))
    }

    /// Receives the rest of the upload into `file`, within the size limit for images.
    async fn store_remaining_blocks(&mut self, file: &Arc<File>) -> Result<(), ApiError> {
        let image_store = self.job.app.images();
        let mut stored_bytes = 0;
        loop {
            let next = self.blocks.next().await?;
            // The limit applies to the data stored so far. Holes take no space and do not count, but the
            // upload must not be endless either. The limit therefore also applies to its length beyond the
            // volume's size.
            let upload_bytes = self.blocks.size_bytes();
            let bytes_beyond_volume = upload_bytes.saturating_sub(self.volume.volume.size_bytes);
            image_store
                .check_size(bytes_beyond_volume.max(stored_bytes))
                .map_err(image_error)?;
            let Some((offset, block)) = next else { break };
            self.job.progress("uploading", offset, Job::UNKNOWN_TOTAL).await;
            write_at(file, offset, block).await?;
            stored_bytes += BLOCK_BYTES;
        }
        file.set_len(self.blocks.size_bytes()).map_err(io_error)
    }
}

async fn write_at(file: &Arc<File>, offset: u64, block: Bytes) -> Result<(), ApiError> {
    let file = file.clone();
    run_blocking(move || file.write_all_at(&block, offset))
        .await
        .map_err(image_error)
}

/// Sends the data of a converted disk to the node, leaving out blocks of zeros.
async fn send_converted(import: &mut Import, disk: MappedDisk) -> Result<(), ApiError> {
    let file = Arc::new(File::open(&disk.path).map_err(io_error)?);
    for extent in disk.extents {
        for block_index in 0..extent.length.div_ceil(BLOCK_BYTES) {
            let done_bytes = block_index * BLOCK_BYTES;
            let file_offset = extent.offset + done_bytes;
            let volume_offset = extent.start + done_bytes;
            let file = file.clone();
            let read = run_blocking(move || {
                let length = BLOCK_BYTES.min(extent.length - done_bytes);
                let length = usize::try_from(length).map_err(std::io::Error::other)?;
                let mut block = vec![0; length];
                file.read_exact_at(&mut block, file_offset)?;
                Ok(block)
            });
            let block = read.await.map_err(image_error)?;
            if !is_zero(&block) {
                import
                    .write(VOLUME_ITEM_INDEX, volume_offset, block.into())
                    .await?;
            }
        }
    }
    Ok(())
}
