//! The node's image cache. Images are downloaded by their SHA-256 digest and verified. Unused ones are
//! evicted when the cache exceeds its limit or the disk needs space.
//!
//! A download is written to a `.part` file and renamed only after verification, so a crash never leaves a
//! partial image under its final name.

mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared};
use hearth_disk::durable;
use plasmavmc_client::agent::ImageRef;
use sha2::{Digest, Sha256};
use tokio::time::timeout;

/// Timeout for opening a download, and for each of its chunks.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of attempts to download an image. Each resumes where the previous one stopped.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// An image that was requested within this time is not evicted to free disk space, because a volume may be
/// about to copy it.
const MIN_IDLE: Duration = Duration::from_secs(60);

/// An error while obtaining an image.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ImageError {
    /// The image reference has an invalid digest or size.
    #[error("image reference: {0}")]
    Reference(String),
    /// The downloaded data does not match the reference's digest or size.
    #[error("image {sha256} was refused: {reason}")]
    Mismatch { sha256: String, reason: String },
    #[error("the disk of this node is full: image {sha256} needs {size_bytes} bytes")]
    DiskFull { sha256: String, size_bytes: u64 },
    /// A file system operation failed.
    #[error("cannot {action} the image {sha256}: {source}")]
    Io {
        action: &'static str,
        sha256: String,
        source: Arc<io::Error>,
    },
    /// The download from the control plane failed.
    #[error("cannot fetch the image {sha256}: {reason}")]
    Fetch { sha256: String, reason: String },
}

/// Maximum number of cached images that are reported to the control plane.
const MAX_REPORTED_IMAGES: usize = 256;

pub(crate) fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit())
}

/// The source of image data: the control plane, or a fake in tests.
pub(crate) trait ImageSource: Send + Sync + std::fmt::Debug {
    /// Opens a stream of the image's data, starting at `offset`.
    fn open(&self, sha256: &str, offset: u64) -> BoxFuture<'_, Result<Box<dyn ImageStream>, String>>;
}

/// A download in progress.
pub(crate) trait ImageStream: Send {
    /// Returns the next chunk, or `None` at the end.
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>>;
}

type SharedDownload = Shared<BoxFuture<'static, Result<PathBuf, ImageError>>>;

/// A directory of verified images, each named by its SHA-256 digest.
#[derive(Debug)]
pub(crate) struct ImageCache {
    dir: PathBuf,
    limit_bytes: u64,
    source: Arc<dyn ImageSource>,
    /// The downloads in progress, by digest.
    downloads: Mutex<BTreeMap<String, SharedDownload>>,
    /// Held during a repair, because all repairs download into one directory.
    repair_lock: tokio::sync::Mutex<()>,
}

impl ImageCache {
    /// Opens the cache directory, and removes partial downloads left by an earlier run.
    pub(crate) fn open(dir: &Path, limit_mib: u64, source: Arc<dyn ImageSource>) -> io::Result<Self> {
        durable::create_dir_all(dir, durable::DEFAULT_DIR_MODE)?;
        let dir = dir.canonicalize()?;
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|e| e == "part") {
                fs::remove_file(path)?;
            }
        }
        Ok(Self {
            dir,
            limit_bytes: limit_mib << 20,
            source,
            downloads: Mutex::default(),
            repair_lock: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn contains(&self, image: &ImageRef) -> bool {
        self.dir.join(image.sha256.to_ascii_lowercase()).is_file()
    }

    /// Returns the digests of the cached images, at most [`MAX_REPORTED_IMAGES`].
    pub(crate) fn cached_digests(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let mut digests: Vec<String> = names.filter(|name| is_sha256(name)).collect();
        // Sort before truncating. If the subset varied between reports, the control plane would write its
        // record each time.
        digests.sort();
        digests.truncate(MAX_REPORTED_IMAGES);
        digests
    }

    /// Returns the path of a verified image, downloading it if necessary. Concurrent callers share one
    /// download, which continues as long as any of them is waiting.
    ///
    /// After a download, the cache is trimmed to its limit. The images with the digests `in_use` are kept.
    pub(crate) async fn ensure(
        &self,
        image: &ImageRef,
        in_use: &BTreeSet<String>,
    ) -> Result<PathBuf, ImageError> {
        let sha256 = image.sha256.to_ascii_lowercase();
        if !is_sha256(&sha256) {
            return Err(ImageError::Reference(format!(
                "`{}` is not a sha256",
                image.sha256
            )));
        }
        if image.size_bytes == 0 || image.size_bytes > plasmavmc_core::MAX_DISK_BYTES {
            return Err(ImageError::Reference(format!(
                "its size is {} bytes",
                image.size_bytes
            )));
        }
        let path = self.dir.join(&sha256);
        if path.is_file() {
            touch(&path);
            return Ok(path);
        }

        let download = self.join_or_start_download(&sha256, image.size_bytes);
        let result = download.clone().await;
        self.forget_download(&sha256, &download);

        if result.is_ok() {
            let mut keep = in_use.clone();
            keep.insert(sha256);
            // Enforce only the cache's limit.
            let bytes_to_free = 0;
            if let Err(error) = self.evict(&keep, bytes_to_free) {
                tracing::warn!(%error, "cannot clean the image cache");
            }
        }
        result
    }

    fn join_or_start_download(&self, sha256: &str, size_bytes: u64) -> SharedDownload {
        let mut downloads = self.downloads.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(in_progress) = downloads.get(sha256) {
            return in_progress.clone();
        }
        let download = Download {
            source: self.source.clone(),
            dir: self.dir.clone(),
            sha256: sha256.to_owned(),
            size_bytes,
        };
        let shared = download.run().boxed().shared();
        downloads.insert(sha256.to_owned(), shared.clone());
        shared
    }

    /// Removes a finished download from `downloads`, unless a newer download of the image has taken its
    /// place.
    fn forget_download(&self, sha256: &str, finished: &SharedDownload) {
        let mut downloads = self.downloads.lock().unwrap_or_else(PoisonError::into_inner);
        if downloads
            .get(sha256)
            .is_some_and(|current| current.ptr_eq(finished))
        {
            downloads.remove(sha256);
        }
    }

    /// Removes the images that are not in `keep`, least recently used first, until the cache fits its limit
    /// and `bytes_to_free` bytes have been freed. An image that was used within [`MIN_IDLE`] is removed only
    /// to meet the limit.
    pub(crate) fn evict(&self, keep: &BTreeSet<String>, bytes_to_free: u64) -> io::Result<()> {
        // Each entry holds an image's time of last use, its size and its path, so the oldest sorts first.
        let mut files: Vec<(SystemTime, u64, PathBuf)> = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let meta = entry.metadata()?;
            // Files with an extension are downloads in progress.
            if entry.path().extension().is_none() {
                files.push((meta.modified()?, meta.len(), entry.path()));
            }
        }
        let mut total_bytes: u64 = files.iter().map(|(_, size, _)| size).sum();
        files.sort();
        let wanted_total_bytes = total_bytes.saturating_sub(bytes_to_free);
        for (used_at, size, path) in files {
            let is_idle = used_at.elapsed().is_ok_and(|idle| idle > MIN_IDLE);
            let is_over_limit = total_bytes > self.limit_bytes;
            let is_needed_for_space = total_bytes > wanted_total_bytes && is_idle;
            if !is_over_limit && !is_needed_for_space {
                break;
            }
            let is_in_use = path
                .file_name()
                .and_then(|n| n.to_str())
                .is_some_and(|n| keep.contains(n));
            if !is_in_use {
                fs::remove_file(&path)?;
                tracing::info!(image = %path.display(), "removed an unused image");
                total_bytes = total_bytes.saturating_sub(size);
            }
        }
        Ok(())
    }
}

/// Records the use of an image in its file's modification time. A failure only makes eviction less accurate.
fn touch(path: &Path) {
    let result = File::open(path).and_then(|f| f.set_modified(SystemTime::now()));
    if let Err(error) = result {
        tracing::debug!(%error, "cannot note the use of an image");
    }
}

/// How one stream of a download ended.
enum StreamEnd {
    /// The source sent no more data. The image may still be incomplete.
    Closed,
    /// The stream failed for this reason, and another one may resume the download.
    Interrupted(String),
}

/// The download of one image.
struct Download {
    source: Arc<dyn ImageSource>,
    dir: PathBuf,
    sha256: String,
    size_bytes: u64,
}

impl Download {
    async fn run(self) -> Result<PathBuf, ImageError> {
        let part = self.dir.join(format!("{}.part", self.sha256));
        let result = self.fetch(&part).await;
        if result.is_err() {
            // A partial image is useless, and may be filling the disk.
            let _ = fs::remove_file(&part);
        }
        result
    }

    async fn fetch(&self, part: &Path) -> Result<PathBuf, ImageError> {
        let mut file = File::create(part).map_err(self.io_error("make"))?;
        let mut digest = Sha256::new();
        let mut received = 0;
        // Each attempt opens a new stream at the offset `received`.
        let mut last_error = String::new();
        for attempt in 0..MAX_ATTEMPTS {
            if attempt > 0 {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            match self.receive_stream(&mut file, &mut digest, &mut received).await? {
                StreamEnd::Closed if received == self.size_bytes => return self.finish(&file, part, digest),
                StreamEnd::Closed => {
                    last_error = format!("it ended after {received} of {} bytes", self.size_bytes)
                }
                StreamEnd::Interrupted(reason) => last_error = reason,
            }
        }
        Err(ImageError::Fetch {
            sha256: self.sha256.clone(),
            reason: last_error,
        })
    }

    /// Appends the data of one stream to `file`, and updates `digest` and the byte count `received`. A
    /// failure that another attempt may overcome is returned as [`StreamEnd::Interrupted`]. An `Err` is
    /// final.
    async fn receive_stream(
        &self,
        file: &mut File,
        digest: &mut Sha256,
        received: &mut u64,
    ) -> Result<StreamEnd, ImageError> {
        let open_result = timeout(CHUNK_TIMEOUT, self.source.open(&self.sha256, *received)).await;
        let mut stream = match open_result {
            Ok(Ok(stream)) => stream,
            Ok(Err(reason)) => return Ok(StreamEnd::Interrupted(reason)),
            Err(_) => return Ok(StreamEnd::Interrupted("no response in time".to_owned())),
        };
        loop {
            let chunk = match timeout(CHUNK_TIMEOUT, stream.next()).await {
                Ok(Ok(Some(chunk))) => chunk,
                Ok(Ok(None)) => return Ok(StreamEnd::Closed),
                Ok(Err(reason)) => return Ok(StreamEnd::Interrupted(reason)),
                Err(_) => return Ok(StreamEnd::Interrupted("the download stalled".to_owned())),
            };
            *received += chunk.len() as u64;
            if *received > self.size_bytes {
                let reason = format!("it is longer than {} bytes", self.size_bytes);
                return Err(ImageError::Mismatch {
                    sha256: self.sha256.clone(),
                    reason,
                });
            }
            digest.update(&chunk);
            file.write_all(&chunk).map_err(self.io_error("write"))?;
            hearth_disk::check_free_space(&self.dir).map_err(self.io_error("write"))?;
        }
    }

    /// Verifies the digest, and publishes the file read-only under its final name.
    fn finish(&self, file: &File, part: &Path, digest: Sha256) -> Result<PathBuf, ImageError> {
        let actual = hex::encode(digest.finalize());
        if actual != self.sha256 {
            let reason = format!("its sha256 is {actual}");
            return Err(ImageError::Mismatch {
                sha256: self.sha256.clone(),
                reason,
            });
        }
        let mut permissions = file.metadata().map_err(self.io_error("inspect"))?.permissions();
        permissions.set_readonly(true);
        file.set_permissions(permissions)
            .map_err(self.io_error("protect"))?;
        let target = self.dir.join(&self.sha256);
        durable::commit(file, part, &target).map_err(self.io_error("store"))?;
        Ok(target)
    }

    fn io_error(&self, action: &'static str) -> impl FnOnce(io::Error) -> ImageError + use<> {
        let sha256 = self.sha256.clone();
        let size_bytes = self.size_bytes;
        move |source| {
            if source.kind() == io::ErrorKind::StorageFull {
                ImageError::DiskFull { sha256, size_bytes }
            } else {
                ImageError::Io {
                    action,
                    sha256,
                    source: Arc::new(source),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    const LIMIT_MIB: u64 = 1;

    /// Serves `data` in chunks of 10 bytes. The first `failing_streams` streams fail after two chunks.
    #[derive(Debug)]
    struct FakeSource {
        data: Vec<u8>,
        open_count: AtomicU32,
        failing_streams: u32,
    }

    struct FakeStream {
        /// In reverse order: the last element is served next.
        remaining_chunks: Vec<Bytes>,
        fails_at_end: bool,
    }

    impl ImageStream for FakeStream {
        fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
            let next = match self.remaining_chunks.pop() {
                Some(chunk) => Ok(Some(chunk)),
                None if self.fails_at_end => Err("broken".to_owned()),
                None => Ok(None),
            };
            async move {
                tokio::task::yield_now().await;
                next
            }
            .boxed()
        }
    }

    impl ImageSource for FakeSource {
        fn open(&self, _: &str, offset: u64) -> BoxFuture<'_, Result<Box<dyn ImageStream>, String>> {
            let earlier_streams = self.open_count.fetch_add(1, Ordering::SeqCst);
            let from = usize::try_from(offset).unwrap();
            let mut remaining_chunks: Vec<Bytes> =
                self.data[from..].chunks(10).map(Bytes::copy_from_slice).collect();
            let fails_at_end = earlier_streams < self.failing_streams;
            if fails_at_end {
                remaining_chunks.truncate(2);
            }
            remaining_chunks.reverse();
            async move {
                Ok(Box::new(FakeStream {
                    remaining_chunks,
                    fails_at_end,
                }) as Box<dyn ImageStream>)
            }
            .boxed()
        }
    }

    fn fake_source(data: &[u8], failing_streams: u32) -> (Arc<FakeSource>, ImageRef) {
        let source = FakeSource {
            data: data.to_vec(),
            open_count: AtomicU32::new(0),
            failing_streams,
        };
        let sha256 = hex::encode(Sha256::digest(data));
        let image = ImageRef {
            sha256,
            size_bytes: data.len() as u64,
            ..Default::default()
        };
        (Arc::new(source), image)
    }

    fn file_names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir)
            .unwrap()
            .flatten()
            .map(|e| e.file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[tokio::test]
    async fn concurrent_requests_share_one_download_that_resumes_after_errors() {
        let dir = tempfile::tempdir().unwrap();
        let failing_streams = 2;
        let (source, image) = fake_source(&[5; 95], failing_streams);
        let cache = ImageCache::open(dir.path(), LIMIT_MIB, source.clone()).unwrap();
        let in_use = BTreeSet::new();
        let results = futures::future::join_all((0..20).map(|_| cache.ensure(&image, &in_use))).await;
        for path in results {
            assert_eq!(fs::read(path.unwrap()).unwrap(), [5; 95]);
        }
        assert_eq!(
            source.open_count.load(Ordering::SeqCst),
            3,
            "one download opens two failing streams and one complete stream"
        );
        assert_eq!(file_names(dir.path()), std::slice::from_ref(&image.sha256));

        // A later request is served from the cache.
        cache.ensure(&image, &in_use).await.unwrap();
        assert_eq!(source.open_count.load(Ordering::SeqCst), 3);
    }

    #[tokio::test]
    async fn a_repair_reaches_a_guest_that_has_the_file_open_and_copies_only_a_verified_download() {
        let dir = tempfile::tempdir().unwrap();
        let (source, image) = fake_source(&[5; 95], 0);
        let cache = ImageCache::open(dir.path(), LIMIT_MIB, source).unwrap();
        let other_sha256 = "0".repeat(64);
        for (sha256, expected) in [(&image.sha256, vec![5; 95]), (&other_sha256, vec![6; 40])] {
            let path = dir.path().join(sha256);
            fs::write(&path, [6; 40]).unwrap();
            let mut open_file = File::open(&path).unwrap();
            let result = cache.repair(sha256, image.size_bytes).await;
            assert_eq!(result.is_ok(), *sha256 == image.sha256, "{result:?}");
            let mut bytes = Vec::new();
            io::Read::read_to_end(&mut open_file, &mut bytes).unwrap();
            assert_eq!(bytes, expected);
        }
    }

    #[tokio::test]
    async fn mismatching_image_is_rejected_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let (source, mut image) = fake_source(b"a good image", 0);
        let cache = ImageCache::open(dir.path(), LIMIT_MIB, source).unwrap();
        image.sha256 = "0".repeat(64);
        let error = cache.ensure(&image, &BTreeSet::new()).await.unwrap_err();
        assert!(error.to_string().contains("its sha256 is"), "{error}");
        image.size_bytes = 5;
        let error = cache.ensure(&image, &BTreeSet::new()).await.unwrap_err();
        assert!(error.to_string().contains("longer than 5 bytes"), "{error}");
        image.sha256 = "../../etc/passwd".to_owned();
        assert!(matches!(
            cache.ensure(&image, &BTreeSet::new()).await,
            Err(ImageError::Reference(_))
        ));
        assert!(file_names(dir.path()).is_empty());
    }

    /// Runs the test below on a 64 KiB file system in a private mount namespace.
    #[test]
    fn full_disk_is_reported_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        // `$0` is this test binary, and `$1` is the mount point.
        let script = "mount -t tmpfs -o size=64k none \"$1\" && cd \"$1\" && \
                      exec \"$0\" --exact images::tests::full_disk_in_mount_namespace --ignored";
        let exe = std::env::current_exe().unwrap();
        let mut command = std::process::Command::new("unshare");
        command
            .args(["--mount", "sh", "-c", script])
            .arg(exe)
            .arg(dir.path());
        match command.output() {
            Ok(output) if output.status.success() => {
                assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"));
            }
            Ok(output) if String::from_utf8_lossy(&output.stderr).contains("not permitted") => {
                test_env::unsupported("no privilege for mount namespaces");
            }
            Ok(output) => panic!("{}", String::from_utf8_lossy(&output.stdout)),
            Err(error) => println!("SKIPPED: cannot start `unshare`: {error}"),
        }
    }

    #[tokio::test]
    #[ignore = "run by `full_disk_is_reported_and_leaves_no_file` on a tiny file system"]
    async fn full_disk_in_mount_namespace() {
        let dir = std::env::current_dir().unwrap();
        // The image would fit only by using the disk's reserve.
        let (source, image) = fake_source(&[9; 56_000], 0);
        let cache = ImageCache::open(&dir.join("images"), LIMIT_MIB, source).unwrap();
        let error = cache.ensure(&image, &BTreeSet::new()).await.unwrap_err();
        assert!(
            error.to_string().starts_with("the disk of this node is full"),
            "{error}"
        );
        assert!(file_names(&dir.join("images")).is_empty());
    }

    #[tokio::test]
    async fn only_unused_images_are_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let (source, image) = fake_source(b"newest", 0);
        // Two old images of 1 MiB each put the cache over its limit.
        for (name, age_s) in [("old-used", 300), ("old-unused", 200)] {
            let path = dir.path().join(name);
            fs::write(&path, vec![0; 1 << 20]).unwrap();
            let modified_at = SystemTime::now() - Duration::from_secs(age_s);
            File::options()
                .write(true)
                .open(&path)
                .unwrap()
                .set_modified(modified_at)
                .unwrap();
        }
        fs::write(dir.path().join("half.part"), b"x").unwrap();

        // Opening the cache removes the partial download. The new download then evicts the unused image.
        let cache = ImageCache::open(dir.path(), LIMIT_MIB, source).unwrap();
        let used = BTreeSet::from(["old-used".to_owned()]);
        cache.ensure(&image, &used).await.unwrap();
        assert_eq!(
            file_names(dir.path()),
            [image.sha256.clone(), "old-used".to_owned()]
        );

        // Without a limit, images are evicted only to free disk space.
        let cache = ImageCache {
            limit_bytes: u64::MAX,
            ..cache
        };
        for (keep, bytes_to_free, remaining) in [
            // No space is needed.
            (BTreeSet::new(), 0, 2),
            // Space is needed, but the old image is in use.
            (used, u64::MAX, 2),
            // The old image is no longer in use.
            (BTreeSet::new(), u64::MAX, 1),
        ] {
            cache.evict(&keep, bytes_to_free).unwrap();
            assert_eq!(file_names(dir.path()).len(), remaining);
        }
        assert!(
            cache.contains(&image),
            "a recently requested image is not evicted"
        );
    }

    #[tokio::test]
    async fn a_fetched_image_survives_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let (source, image) = fake_source(&[5; 95], 0);
        let cache = ImageCache::open(&scenario.dir().join("images"), LIMIT_MIB, source).unwrap();
        cache.ensure(&image, &BTreeSet::new()).await.unwrap();
        scenario.acknowledge("fetch");
    }
}
