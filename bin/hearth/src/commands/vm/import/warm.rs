//! `hearth vm import --sync` and `--cutover`: brings the disks of an unfinished import up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use anyhow::{Context, Result};
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::vm_transfer::VmImport;
use plasmavmc_client::warm_import::digest::DiskHasher;
use plasmavmc_client::warm_import::{CutoverQuery, DiskDigests, DiskDigestsRequest, MAX_PAGE_CHUNKS};
use plasmavmc_image::vm::{Description, Stream};
use serde::Serialize;

use super::body;
use super::compare::{ChangedChunk, ChunkDigests, SourceDisk, differing_chunks};
use crate::cli::wait::Wait;
use crate::commands::env::Env;
use crate::commands::vm::wait::wait_for_operation;
use crate::failure;
use crate::output::note;

/// One request sends the changes to at most this many chunks. Their block digests take up to 32 MiB.
const MAX_BATCH_CHUNKS: usize = 16 * MAX_PAGE_CHUNKS;
const START_TIMEOUT_S: u64 = 300;

#[derive(Serialize)]
pub(super) struct Report {
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    pub(super) vm: VmImport,
    /// The size of the encoded changes.
    pub(super) sent_bytes: u64,
}

/// Each request takes a new client from `env`, because an import may outlast an access token.
pub(super) struct WarmImport<'a> {
    env: &'a Env,
    project: &'a Name,
    name: Name,
    source: Description,
    vm: VmImport,
}

/// Fails unless a sync has created the VM of `plan`. Otherwise a cutover with a forgotten option would start a
/// second copy. Also prints the warnings, while the user can still act on them.
pub(super) async fn check_begun(env: &Env, project: &Name, plan: &VmImport) -> Result<()> {
    let client = env.plasmavmc().await?;
    if let Err(error) = client
        .get_vm_details(project, &plan.name.parse()?)
        .await
        .map_err(anyhow::Error::from)
    {
        if failure::kind(&error) != Some(ErrorKind::NotFound) {
            return Err(error);
        }
        return Err(failure::fail(
            ErrorKind::NotFound,
            format!("no import of a VM `{}` has begun", plan.name),
            "run the import with --sync first, and give the cutover the same --name",
        ));
    }
    for warning in &plan.warnings {
        note(format!("warning: {warning}"));
    }
    Ok(())
}

/// Runs `work` on a blocking thread, and hands the disk back with its result.
async fn read_disk<T: Send + 'static>(
    mut disk: SourceDisk,
    work: impl FnOnce(&mut SourceDisk) -> io::Result<T> + Send + 'static,
) -> Result<(SourceDisk, T)> {
    let task = tokio::task::spawn_blocking(move || work(&mut disk).map(|result| (disk, result)));
    Ok(task.await??)
}

impl<'a> WarmImport<'a> {
    pub(super) fn new(env: &'a Env, project: &'a Name, source: Description, vm: VmImport) -> Result<Self> {
        Ok(Self {
            env,
            project,
            name: vm.name.parse()?,
            source,
            vm,
        })
    }

    fn source_disk(&self, index: usize, stream: Stream) -> Result<SourceDisk> {
        let copy = self
            .vm
            .disks
            .get(index)
            .context("the VM lacks a disk of its source")?;
        Ok(SourceDisk {
            name: copy.source.clone(),
            stream,
            part: self.source.parts()[index],
            copy_bytes: copy.size_bytes,
        })
    }

    pub(super) async fn sync(self, mut stream: Stream) -> Result<Report> {
        let mut sent_bytes = 0;
        for index in 0..self.source.disks.len() {
            let copy = self.chunk_digests(index).await?;
            let copied_chunks = BTreeSet::from_iter(copy.keys().copied());
            let compare = move |disk: &mut SourceDisk| {
                // A chunk that the copy lacks is read only once, when it is sent.
                let new_chunks = &disk.allocated_chunks()? - &copied_chunks;
                Ok((new_chunks, disk.digests(copied_chunks)?))
            };
            let (disk, (new_chunks, source)) = read_disk(self.source_disk(index, stream)?, compare).await?;
            let changed = &new_chunks | &differing_chunks(&source, &copy);
            stream = self
                .send_changes(index, disk, changed, &copy, &mut sent_bytes)
                .await?;
        }
        note(format!(
            "copied the disks of `{}`; repeat this to send what changes meanwhile. \
             Then shut the source down, and use --cutover instead of --sync",
            self.name
        ));
        Ok(Report {
            vm: self.vm,
            sent_bytes,
        })
    }

    pub(super) async fn cut_over(mut self, mut stream: Stream, start: bool) -> Result<Report> {
        let mut sent_bytes = 0;
        let mut disk_digests = Vec::new();
        for index in 0..self.source.disks.len() {
            let read_source = read_disk(self.source_disk(index, stream)?, |disk| {
                let chunks = disk.allocated_chunks()?;
                disk.digests(chunks)
            });
            let ((disk, source), copy) = tokio::try_join!(read_source, self.chunk_digests(index))?;
            let mut hasher = DiskHasher::default();
            for (offset, digest) in &source {
                hasher.add(*offset, digest);
            }
            disk_digests.push(hasher.finish());
            let changed = differing_chunks(&source, &copy);
            stream = self
                .send_changes(index, disk, changed, &copy, &mut sent_bytes)
                .await?;
        }

        note("verifying the disks");
        let mut query = CutoverQuery::default();
        query.digests = disk_digests.join(",");
        // Reading the stream to its end also checks that no source file has changed.
        stream.seek(self.source.firmware_state_offset());
        let source = self.source.clone();
        let client = self.env.plasmavmc().await?;
        let (finished, ()) = body::send(
            move |sender| body::encode_vm(&source, stream, sender),
            |body| client.cut_over_import(self.project, &self.name, &query, body),
        )
        .await?;
        self.vm.settings = finished.settings;

        if start {
            let started = self.start().await;
            started.with_context(|| format!("the VM `{}` is imported, but has not started", self.name))?;
            note(format!(
                "imported and started the VM `{}`; keep its original off",
                self.name
            ));
        } else {
            note(format!(
                "imported the VM `{0}`; keep its original off, and run `hearth vm start {0}`",
                self.name
            ));
        }
        Ok(Report {
            vm: self.vm,
            sent_bytes,
        })
    }

    async fn start(&self) -> Result<()> {
        let client = self.env.plasmavmc().await?;
        let vm = client.start_vm(self.project, &self.name).await?;
        let wait = Wait {
            wait: true,
            timeout: START_TIMEOUT_S,
        };
        wait_for_operation(&client, vm.into(), &wait).await.map(drop)
    }

    async fn digest_page(&self, index: usize, request: &DiskDigestsRequest) -> Result<DiskDigests> {
        let client = self.env.plasmavmc().await?;
        Ok(client
            .import_digests(self.project, &self.name, index, request)
            .await?)
    }

    /// Returns the chunk digests of the copy of a disk.
    async fn chunk_digests(&self, index: usize) -> Result<ChunkDigests> {
        let mut digests = ChunkDigests::new();
        let mut request = DiskDigestsRequest::default();
        loop {
            let page = self.digest_page(index, &request).await?;
            for chunk in page.chunks {
                let digest = chunk.decode().and_then(|digest| digest.try_into().ok());
                digests.insert(chunk.offset, digest.context("the server sent an invalid digest")?);
            }
            match page.next_offset {
                Some(offset) => request.offset = offset,
                None => return Ok(digests),
            }
        }
    }

    /// Returns the block digests of the copies of `chunks`, by offset.
    async fn block_digests(&self, index: usize, mut chunks: &[u64]) -> Result<BTreeMap<u64, Vec<u8>>> {
        let mut digests = BTreeMap::new();
        while !chunks.is_empty() {
            let mut request = DiskDigestsRequest::default();
            request.chunks = chunks.iter().copied().take(MAX_PAGE_CHUNKS).collect();
            let page = self.digest_page(index, &request).await?;
            let remaining = chunks
                .get(page.chunks.len()..)
                .filter(|_| !page.chunks.is_empty());
            chunks = remaining.context("the server sent the digests of other chunks")?;
            for chunk in page.chunks {
                digests.insert(
                    chunk.offset,
                    chunk.decode().context("the server sent invalid digests")?,
                );
            }
        }
        Ok(digests)
    }

    /// Sends the blocks of the `changed` chunks that differ, and hands the source's stream back.
    async fn send_changes(
        &self,
        index: usize,
        mut disk: SourceDisk,
        changed: BTreeSet<u64>,
        copy: &ChunkDigests,
        sent_bytes: &mut u64,
    ) -> Result<Stream> {
        for batch in Vec::from_iter(changed).chunks(MAX_BATCH_CHUNKS) {
            let copied_chunks =
                Vec::from_iter(batch.iter().copied().filter(|offset| copy.contains_key(offset)));
            let mut block_digests = self.block_digests(index, &copied_chunks).await?;
            let chunks = Vec::from_iter(batch.iter().map(|&offset| ChangedChunk {
                offset,
                block_digests: block_digests.remove(&offset),
            }));
            let client = self.env.plasmavmc().await?;
            let (_, (returned_disk, batch_bytes)) = body::send(
                move |sender| {
                    disk.encode_changes(&chunks, sender)?;
                    Ok((disk, sender.sent_bytes))
                },
                |body| client.sync_import(self.project, &self.name, index, body),
            )
            .await?;
            disk = returned_disk;
            *sent_bytes += batch_bytes;
        }
        Ok(disk.stream)
    }
}
