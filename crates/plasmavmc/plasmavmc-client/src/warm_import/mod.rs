//! REST types and client calls of a warm import, which copies a VM's disks while its source runs.
//!
//! ```text
//! begin -> ( digests -> changes )* -> cutover
//! ```
//!
//! The client compares [`digest`]s of its disks with those of the cluster's copies, and sends the blocks that
//! differ. Neither side keeps any other state, so every step can be repeated.

pub mod digest;

use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::stream::BoxStream;
use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::vm_transfer::VmImport;
use crate::{ClientError, PlasmaClient};

/// The maximum number of chunks in a request for digests, and in its response.
pub const MAX_PAGE_CHUNKS: usize = 1024;

/// Selects digests of a disk. A chunk is 1 MiB, and a block is 4 KiB.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DiskDigestsRequest {
    /// Return one digest for each chunk from this offset on that is not all zeros.
    pub offset: u64,
    /// Instead, return the digests of the blocks of the chunks at these ascending offsets. At most 1024.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chunks: Vec<u64>,
}

/// A page of a disk's digests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DiskDigests {
    /// The chunks, in ascending order.
    pub chunks: Vec<ChunkDigests>,
    /// The first chunk that this page does not cover. Omitted on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_offset: Option<u64>,
}

/// The digests of one chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ChunkDigests {
    /// The chunk's offset in the disk.
    pub offset: u64,
    /// In base64: the chunk's BLAKE3 hash, or the first 8 bytes of that of each block. The disk's last chunk
    /// is padded with zeros.
    pub digests: String,
}

impl ChunkDigests {
    /// Returns `None` if the digests are not in base64.
    #[must_use]
    pub fn decode(&self) -> Option<Vec<u8>> {
        STANDARD.decode(&self.digests).ok()
    }
}

impl From<crate::agent::DigestPage> for DiskDigests {
    fn from(page: crate::agent::DigestPage) -> Self {
        let chunks = page.chunks.into_iter().map(|chunk| ChunkDigests {
            offset: chunk.offset,
            digests: STANDARD.encode(chunk.digests),
        });
        Self {
            chunks: chunks.collect(),
            next_offset: page.next_offset,
        }
    }
}

/// The result of sending changes to a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DiskChanges {
    /// The size of the ranges that were overwritten.
    pub written_bytes: u64,
}

/// The parameters of a cutover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct CutoverQuery {
    /// The digest of each disk of the source, in hexadecimal and separated by commas. It is the BLAKE3 hash
    /// of the offset (8 bytes, big-endian) and the digest of each chunk that is not all zeros.
    pub digests: String,
}

impl PlasmaClient {
    /// Returns a page of the digests of a disk of an unfinished import. Disk 0 is the root disk.
    pub async fn import_digests(
        &self,
        project: &Name,
        vm: &Name,
        disk: usize,
        request: &DiskDigestsRequest,
    ) -> Result<DiskDigests, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/import/disks/{disk}/digests");
        let request = self.rest.streaming_request(Method::POST, &path).json(request);
        self.call("reading the digests of a disk", request).await
    }

    /// Overwrites ranges of a disk of an unfinished import. The call has no timeout.
    pub async fn sync_import(
        &self,
        project: &Name,
        vm: &Name,
        disk: usize,
        changes: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<DiskChanges, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/import/disks/{disk}/changes");
        let request = self
            .rest
            .streaming_request(Method::POST, &path)
            .header("content-type", "application/octet-stream")
            .body(reqwest::Body::wrap_stream(changes));
        self.call("sending the changes to a disk", request).await
    }

    /// Verifies the disks of an unfinished import and ends it. `stream` is a VM stream without the disks. The
    /// call has no timeout.
    pub async fn cut_over_import(
        &self,
        project: &Name,
        vm: &Name,
        query: &CutoverQuery,
        stream: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<VmImport, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/import/cutover");
        let request = self
            .rest
            .streaming_request(Method::POST, &path)
            .query(query)
            .header("content-type", "application/octet-stream")
            .body(reqwest::Body::wrap_stream(stream));
        self.call("finishing an import", request).await
    }
}
