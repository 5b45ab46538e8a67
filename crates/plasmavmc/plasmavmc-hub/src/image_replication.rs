//! Replicates every image to every server, so that no image is lost with the server that imported it.
//!
//! Each server registers its address under a lease, watches the image records, and fetches missing files from
//! the other servers. A fetched file must match the record's hash. Until a server has a file, it proxies its
//! agents' requests for it to another server.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures::TryStreamExt;
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::{FetchImageRequest, ImageChunk};
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::copy_checks::{CheckWriter, CopyHolder};
use plasmavmc_store::records::ImageRecord;
use plasmavmc_store::{Store, StoreError, keys, while_doing};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Streaming;

use crate::images::{ImageError, ImageFiles};
use crate::scrub;

/// TTL of a server's registration lease, in seconds. After it expires, other servers stop fetching from that
/// server.
const REGISTRATION_TTL_S: i64 = 60;
/// How long to wait for another server to start responding.
const FETCH_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("no reachable server has it")]
    NoSource,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Image(#[from] ImageError),
}

/// Keeps this server's image files in sync with the image records, fetching missing files from other servers.
#[derive(Clone)]
pub struct ImageReplicator {
    pub store: Store,
    pub files: ImageFiles,
    pub identity: Identity,
    /// The address at which other servers reach this server.
    pub address: SocketAddr,
}

impl ImageReplicator {
    /// Streams an image from the first other server that has it.
    pub async fn fetch_from_peers(
        &self,
        request: &FetchImageRequest,
    ) -> Result<Option<Streaming<ImageChunk>>, StoreError> {
        for server in self.peers().await? {
            if let Some(chunks) = self.fetch(server, request).await {
                return Ok(Some(chunks));
            }
        }
        Ok(None)
    }

    async fn peers(&self) -> Result<Vec<SocketAddr>, StoreError> {
        let mut servers = self.store.servers().await?;
        servers.retain(|server| *server != self.address);
        Ok(servers)
    }

    /// Starts a download from `server`. Returns `None` if the server is unreachable or lacks the image.
    async fn fetch(&self, server: SocketAddr, request: &FetchImageRequest) -> Option<Streaming<ImageChunk>> {
        let options = ChannelOptions {
            expected_identity: Some("service/plasmavmc"),
            ..ChannelOptions::default()
        };
        let channel = channel(&server.to_string(), Some(&self.identity), &options).ok()?;
        let mut client = AgentHubClient::new(channel);
        match timeout(FETCH_RESPONSE_TIMEOUT, client.fetch_image(request.clone())).await {
            Ok(Ok(response)) => Some(response.into_inner()),
            Ok(Err(status)) => {
                tracing::debug!(%server, %status, "the server has no copy of the image");
                None
            }
            Err(_) => {
                tracing::debug!(%server, "the image request timed out");
                None
            }
        }
    }

    /// Without a `scrub_interval`, the files are never checked.
    pub fn background_tasks(&self, tasks: &Tasks, scrub_interval: Option<Duration>) -> Vec<BackgroundTask> {
        let (set_aside, on_set_aside) = watch::channel(());
        let mut background_tasks = vec![
            BackgroundTask::new(
                "server registration",
                (self.clone(), tasks.clone()),
                |(replicator, tasks)| Box::pin(replicator.register(tasks)),
            ),
            BackgroundTask::new(
                "image replication",
                (self.clone(), BTreeSet::new()),
                |(replicator, previous_hashes)| Box::pin(replicator.reconcile(previous_hashes)),
            )
            .on_keys(&[keys::ALL_IMAGES])
            .on_signal(on_set_aside)
            .max_backoff(MAX_BACKOFF),
        ];
        if let Some(interval) = scrub_interval {
            let task = BackgroundTask::new(
                "image scrub",
                (self.clone(), interval, set_aside),
                |(replicator, interval, set_aside)| Box::pin(replicator.scrub(*interval, set_aside)),
            );
            background_tasks.push(scrub::schedule(task, interval));
        }
        background_tasks
    }

    /// Checks the files that are due, and signals `set_aside` for each damaged one. A failure does not stop the
    /// other checks.
    async fn scrub(&self, interval: Duration, set_aside: &watch::Sender<()>) -> PassResult {
        let mut result = Ok(Next::Idle);
        for image in self.store.images().await? {
            match self.files.scrub(&image.value.sha256, interval).await {
                Ok(false) => {}
                Ok(true) => {
                    tracing::warn!(image = %image.value.name, "this server's copy of an image is damaged");
                    set_aside.send_replace(());
                }
                Err(error) => result = Err(ApiError::internal("checking an image file", error)),
            }
        }
        self.report_checks().await?;
        result
    }

    /// Stores when each of this server's files was last checked, and with what result.
    async fn report_checks(&self) -> Result<(), StoreError> {
        let images = self.store.images().await?;
        let checks: Vec<_> = images
            .iter()
            .filter_map(|image| self.files.last_check(&image.value.sha256))
            .collect();
        let mut writer = CheckWriter::new(CopyHolder::Server(self.address));
        writer.replace(&self.store, &checks).await
    }

    /// Registers this server's address under a lease, and returns when the lease is lost.
    async fn register(&self, tasks: &Tasks) -> PassResult {
        let lease = self.store.client().lease_grant(REGISTRATION_TTL_S).await;
        let lease = lease.map_err(while_doing("taking a lease"))?;
        self.store.register_server(self.address, lease.id()).await?;
        lease.keep_alive_in(tasks).lost().await;
        Ok(Next::Again)
    }

    /// Deletes the files of deleted images and copies missing files from other servers.
    ///
    /// `previous_hashes` holds the hashes that had a record in the previous pass, and only those files can be
    /// deleted. A server that starts against a mistakenly empty Chainfire therefore loses no images.
    async fn reconcile(&self, previous_hashes: &mut BTreeSet<String>) -> PassResult {
        let images = self.store.images().await?;
        let current_hashes: BTreeSet<String> =
            images.iter().map(|image| image.value.sha256.clone()).collect();
        for sha256 in previous_hashes.difference(&current_hashes) {
            let _guard = self.files.change_lock.lock().await;
            delete_unreferenced_image_file(&self.files, &self.store, sha256).await?;
        }
        *previous_hashes = current_hashes;

        // A failed copy does not stop the others. The pass then reports the last failure.
        let mut result = Ok(Next::Idle);
        for image in images.iter().map(|image| &image.value) {
            if self.files.path(&image.sha256).exists() {
                continue;
            }
            match self.copy(image).await {
                Ok(()) => tracing::info!(image = %image.name, "image copied from another server"),
                Err(error) => {
                    let message = format!("this server has no copy of image `{}`", image.name);
                    result = Err(ApiError::new(ErrorKind::Unavailable, message).source(error));
                }
            }
        }
        self.report_checks().await?;
        result
    }

    async fn copy(&self, image: &ImageRecord) -> Result<(), CopyError> {
        let request = FetchImageRequest {
            sha256: image.sha256.clone(),
            offset: 0,
        };
        let mut last_error = CopyError::NoSource;
        for server in self.peers().await? {
            let Some(chunks) = self.fetch(server, &request).await else {
                continue;
            };
            let bytes = chunks.map_ok(|chunk| chunk.data.into());
            match self.files.receive(bytes, &image.sha256).await {
                Ok(received) => {
                    self.files.commit(received).await.map_err(ImageError::from)?;
                    return Ok(());
                }
                // A local disk error would recur with any other source.
                Err(error @ ImageError::Disk(_)) => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(%server, image = %image.name, %error, "cannot copy the image from this server");
                    last_error = error.into();
                }
            }
        }
        Err(last_error)
    }
}

/// Deletes the image file with this hash, unless an image record still refers to it.
///
/// The caller must hold [`ImageFiles::change_lock`]. Otherwise an import could store the same file and create
/// its record between the check and the deletion.
pub async fn delete_unreferenced_image_file(
    files: &ImageFiles,
    store: &Store,
    sha256: &str,
) -> Result<(), ApiError> {
    let images = store.images().await?;
    if images.iter().any(|image| image.value.sha256 == sha256) {
        return Ok(());
    }
    files
        .remove(sha256)
        .await
        .map_err(|error| ApiError::internal("deleting the image file", error))
}
