//! Ends a warm import: verifies every disk, writes the firmware state, and releases the hold.

use axum::body::BodyDataStream;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::vm_transfer::{VmImport, VmImportQuery};
use plasmavmc_client::warm_import::digest::DiskHasher;
use plasmavmc_client::warm_import::{CutoverQuery, DiskDigestsRequest};
use plasmavmc_hub::transfer::Item;
use plasmavmc_image::vm::Description;
use plasmavmc_store::jobs::TransferKind;
use plasmavmc_store::records::{VmRecord, vm_rewrite};
use plasmavmc_store::{Stored, WriteSet};

use super::upload::Upload;
use super::warm;
use super::write::{self, Parts};
use crate::App;
use crate::error::{invalid, precondition};
use crate::jobs::Job;
use crate::lookup::find_vm;

#[hearth_service::boxed]
pub async fn cut_over(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    query: &CutoverQuery,
    body: &mut BodyDataStream,
) -> Result<VmImport, ApiError> {
    let scope = warm::authorize(app, ctx, project)?;
    let is_sparse = true;
    let (source, upload) = Upload::open(app, body, is_sparse).await?;
    let vm = find_vm(&scope, name).await?.record.value;
    let digests = Vec::from_iter(query.digests.split(',').filter(|digest| !digest.is_empty()));
    if digests.len() != source.disks.len() {
        return Err(invalid("`digests` needs one digest for each disk of the source"));
    }
    // The verification may take longer than the client's connection may be idle in mid-request.
    let upload = upload.buffer_firmware_state(&source).await?;

    let transfer = warm::begin_job(app, ctx, &scope, &vm, TransferKind::CutOverImport).await?;
    let job = &transfer.job;
    let work = async {
        let vm = job.vm().await?.record.value;
        let report = warm::check_source(&vm, &source, &VmImportQuery::default())?;
        for ((disk, reported), expected) in write::disk_items(&vm).zip(&report.disks).zip(&digests) {
            if !disk_digest(job, &vm, &disk, reported.size_bytes)
                .await?
                .eq_ignore_ascii_case(expected)
            {
                return Err(
                    precondition(format!("disk {} differs from its source", reported.source))
                        .hint("make sure that nothing writes to the source, and repeat the cutover"),
                );
            }
        }
        write::write_parts(job, &vm, &source, upload, Parts::FirmwareState).await?;
        release_hold(job, &source, report).await
    };
    let report = transfer.run(Box::pin(work)).await?;
    let outcome = format!("imported VM `{}`, whose disks equal their sources", vm.name);
    transfer.end(Ok(outcome)).await;
    Ok(report)
}

async fn disk_digest(job: &Job, vm: &VmRecord, disk: &Item, size_bytes: u64) -> Result<String, ApiError> {
    let mut hasher = DiskHasher::default();
    let mut request = DiskDigestsRequest::default();
    loop {
        job.progress("verifying", request.offset, size_bytes).await;
        let page = job.app.hub().disk_digests(vm, disk, &request).await?;
        for chunk in &page.chunks {
            hasher.add(chunk.offset, &chunk.digests);
        }
        match page.next_offset {
            Some(offset) => request.offset = offset,
            None => return Ok(hasher.finish()),
        }
    }
}

async fn release_hold(job: &Job, source: &Description, mut report: VmImport) -> Result<VmImport, ApiError> {
    let prepare = async |before: Stored<VmRecord>| {
        let mut vm = before.value.next_generation();
        if vm.warm_import().is_none() {
            // An earlier attempt committed, but Chainfire's response was lost.
            return Ok((WriteSet::default(), vm.settings));
        }
        vm.hold = None;
        vm.settings.deletion_protection |= source.options.deletion_protection;
        // The UEFI variables have just been written for this mode.
        vm.settings.secure_boot = source.secure_boot.then_some(true);
        Ok((vm_rewrite(&before, &vm)?, vm.settings))
    };
    report.settings = write::update_vm(job, |before| Box::pin(prepare(before))).await?;
    Ok(report)
}
