//! The node's image cache. Images are downloaded by their SHA-256 digest and verified. Unused ones are
//! evicted when the cache exceeds its limit or the disk needs space.
//!
//! A download is written to a `.part` file and renamed only after verification, so a crash never leaves a
//! partial image under its final name.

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
const CHUNK_LIMIT: Duration = Duration::from_secs(30);
/// Number of attempts to download an image. Each resumes where the previous one stopped.
const ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// An image that was requested within this time is not evicted to free disk space, because a volume may be
/// about to copy it.
const MIN_IDLE: Duration = Duration::from_secs(60);
/// Largest image that is fetched: 256 GiB.
const MAX_IMAGE_BYTES: u64 = 256 << 30;

/// An error while obtaining an image.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ImageError {
    /// The image reference has an invalid digest or size.
    #[error("image reference: {0}")]
    Reference(String),
    /// The downloaded data does not match the reference's digest or size.
    #[error("image {sha256} was refused: {reason}")]
    Wrong { sha256: String, reason: String },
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
const MAX_TOLD: usize = 256;

fn is_sha256(text: &str) -> bool {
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

type Fetch = Shared<BoxFuture<'static, Result<PathBuf, ImageError>>>;

/// A directory of verified images, each named by its SHA-256 digest.
#[derive(Debug)]
pub(crate) struct ImageCache {
    folder: PathBuf,
    limit_bytes: u64,
    source: Arc<dyn ImageSource>,
    /// The downloads in progress, by digest.
    running: Mutex<BTreeMap<String, Fetch>>,
}

impl ImageCache {
    /// Opens the cache directory, and removes partial downloads left by an earlier run.
    pub(crate) fn open(folder: &Path, limit_mib: u64, source: Arc<dyn ImageSource>) -> io::Result<Self> {
        durable::create_dir_all(folder, durable::DEFAULT_DIR)?;
        let folder = folder.canonicalize()?;
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|e| e == "part") {
                fs::remove_file(path)?;
            }
        }
        Ok(Self {
            folder,
            limit_bytes: limit_mib << 20,
            source,
            running: Mutex::default(),
        })
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn has(&self, image: &ImageRef) -> bool {
        self.folder.join(image.sha256.to_ascii_lowercase()).is_file()
    }

    /// Returns the digests of the cached images, at most [`MAX_TOLD`].
    pub(crate) fn held(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let mut held: Vec<String> = names.filter(|name| is_sha256(name)).collect();
        // Sort before truncating. If the subset varied between reports, the control plane would write its
        // record each time.
        held.sort();
        held.truncate(MAX_TOLD);
        held
    }

    /// Returns the path of a verified image, downloading it if necessary. Concurrent callers share one
    /// download, which continues as long as any of them is waiting.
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
        if image.size_bytes == 0 || image.size_bytes > MAX_IMAGE_BYTES {
            return Err(ImageError::Reference(format!(
                "its size is {} bytes",
                image.size_bytes
            )));
        }
        let target = self.folder.join(&sha256);
        if target.is_file() {
            touch(&target);
            return Ok(target);
        }
        let fetch = {
            let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
            running
                .entry(sha256.clone())
                .or_insert_with(|| {
                    let job = Job {
                        source: self.source.clone(),
                        folder: self.folder.clone(),
                        sha256: sha256.clone(),
                        size: image.size_bytes,
                    };
                    job.run().boxed().shared()
                })
                .clone()
        };
        let result = fetch.clone().await;
        {
            let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
            if running.get(&sha256).is_some_and(|f| f.ptr_eq(&fetch)) {
                running.remove(&sha256);
            }
        }
        if result.is_ok() {
            let mut keep = in_use.clone();
            keep.insert(sha256);
            if let Err(error) = self.evict(&keep, 0) {
                tracing::warn!(%error, "cannot clean the image cache");
            }
        }
        result
    }

    /// Removes the images that are not in `keep`, least recently used first, until the cache fits its limit
    /// and `lacking` bytes have been freed.
    pub(crate) fn evict(&self, keep: &BTreeSet<String>, lacking: u64) -> io::Result<()> {
        let mut files: Vec<(SystemTime, u64, PathBuf)> = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let meta = entry.metadata()?;
            if entry.path().extension().is_none() {
                files.push((meta.modified()?, meta.len(), entry.path()));
            }
        }
        let mut total: u64 = files.iter().map(|f| f.1).sum();
        files.sort();
        let wanted = total.saturating_sub(lacking);
        for (used_at, size, path) in files {
            let is_idle = used_at.elapsed().is_ok_and(|idle| idle > MIN_IDLE);
            if total <= self.limit_bytes && (total <= wanted || !is_idle) {
                break;
            }
            let used = path
                .file_name()
                .and_then(|n| n.to_str())
                .is_some_and(|n| keep.contains(n));
            if !used {
                fs::remove_file(&path)?;
                tracing::info!(image = %path.display(), "removed an unused image");
                total = total.saturating_sub(size);
            }
        }
        Ok(())
    }
}

/// Records the use of an image in its file's modification time. A failure only makes eviction less accurate.
fn touch(path: &Path) {
    let touched = File::open(path).and_then(|f| f.set_modified(SystemTime::now()));
    if let Err(error) = touched {
        tracing::debug!(%error, "cannot note the use of an image");
    }
}

/// The download of one image.
struct Job {
    source: Arc<dyn ImageSource>,
    folder: PathBuf,
    sha256: String,
    size: u64,
}

impl Job {
    async fn run(self) -> Result<PathBuf, ImageError> {
        let part = self.folder.join(format!("{}.part", self.sha256));
        let result = self.fetch(&part).await;
        if result.is_err() {
            // A partial image is useless, and may be filling the disk.
            let _ = fs::remove_file(&part);
        }
        result
    }

    async fn fetch(&self, part: &Path) -> Result<PathBuf, ImageError> {
        let mut file = File::create(part).map_err(self.io("make"))?;
        let mut digest = Sha256::new();
        let mut received = 0;
        let mut last = String::new();
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            match self.stream(&mut file, &mut digest, &mut received).await? {
                Ok(()) if received == self.size => return self.finish(&file, part, digest),
                Ok(()) => last = format!("it ended after {received} of {} bytes", self.size),
                Err(reason) => last = reason,
            }
        }
        Err(ImageError::Fetch {
            sha256: self.sha256.clone(),
            reason: last,
        })
    }

    /// Appends the data of one stream to `file`. The inner error is retryable; the outer one is not.
    async fn stream(
        &self,
        file: &mut File,
        digest: &mut Sha256,
        received: &mut u64,
    ) -> Result<Result<(), String>, ImageError> {
        let opened = timeout(CHUNK_LIMIT, self.source.open(&self.sha256, *received)).await;
        let mut stream = match opened {
            Ok(Ok(stream)) => stream,
            Ok(Err(reason)) => return Ok(Err(reason)),
            Err(_) => return Ok(Err("no response in time".to_owned())),
        };
        loop {
            let piece = match timeout(CHUNK_LIMIT, stream.next()).await {
                Ok(Ok(Some(piece))) => piece,
                Ok(Ok(None)) => return Ok(Ok(())),
                Ok(Err(reason)) => return Ok(Err(reason)),
                Err(_) => return Ok(Err("the download stalled".to_owned())),
            };
            *received += piece.len() as u64;
            if *received > self.size {
                let reason = format!("it is longer than {} bytes", self.size);
                return Err(ImageError::Wrong {
                    sha256: self.sha256.clone(),
                    reason,
                });
            }
            digest.update(&piece);
            file.write_all(&piece)
                .and_then(|()| hearth_disk::check_room(&self.folder))
                .map_err(self.io("write"))?;
        }
    }

    fn finish(&self, file: &File, part: &Path, digest: Sha256) -> Result<PathBuf, ImageError> {
        let found = hex::encode(digest.finalize());
        if found != self.sha256 {
            let reason = format!("its sha256 is {found}");
            return Err(ImageError::Wrong {
                sha256: self.sha256.clone(),
                reason,
            });
        }
        let mut permissions = file.metadata().map_err(self.io("inspect"))?.permissions();
        permissions.set_readonly(true);
        file.set_permissions(permissions).map_err(self.io("protect"))?;
        let target = self.folder.join(&self.sha256);
        durable::commit(file, part, &target).map_err(self.io("store"))?;
        Ok(target)
    }

    fn io(&self, action: &'static str) -> impl FnOnce(io::Error) -> ImageError {
        let sha256 = self.sha256.clone();
        let size_bytes = self.size;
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

    /// Serves `data` in chunks of 10 bytes. The first `breaks` streams fail after two chunks.
    #[derive(Debug)]
    struct Shop {
        data: Vec<u8>,
        opened: AtomicU32,
        breaks: u32,
    }

    struct Delivery {
        rest: Vec<Bytes>,
        breaks: bool,
    }

    impl ImageStream for Delivery {
        fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
            let next = match self.rest.pop() {
                Some(piece) => Ok(Some(piece)),
                None if self.breaks => Err("broken".to_owned()),
                None => Ok(None),
            };
            async move {
                tokio::task::yield_now().await;
                next
            }
            .boxed()
        }
    }

    impl ImageSource for Shop {
        fn open(&self, _: &str, offset: u64) -> BoxFuture<'_, Result<Box<dyn ImageStream>, String>> {
            let n = self.opened.fetch_add(1, Ordering::SeqCst);
            let from = usize::try_from(offset).unwrap();
            let mut rest: Vec<Bytes> = self.data[from..].chunks(10).map(Bytes::copy_from_slice).collect();
            let breaks = n < self.breaks;
            if breaks {
                rest.truncate(2);
            }
            rest.reverse();
            async move { Ok(Box::new(Delivery { rest, breaks }) as Box<dyn ImageStream>) }.boxed()
        }
    }

    fn shop(data: &[u8], breaks: u32) -> (Arc<Shop>, ImageRef) {
        let shop = Shop {
            data: data.to_vec(),
            opened: AtomicU32::new(0),
            breaks,
        };
        let sha256 = hex::encode(Sha256::digest(data));
        let image = ImageRef {
            sha256,
            size_bytes: data.len() as u64,
            ..Default::default()
        };
        (Arc::new(shop), image)
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir)
            .unwrap()
            .flatten()
            .map(|e| e.file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[tokio::test]
    async fn many_ask_and_it_is_fetched_once_across_broken_streams() {
        let dir = tempfile::tempdir().unwrap();
        let (shop, image) = shop(&[5; 95], 2);
        let cache = ImageCache::open(dir.path(), 1, shop.clone()).unwrap();
        let none = BTreeSet::new();
        let all = futures::future::join_all((0..20).map(|_| cache.ensure(&image, &none))).await;
        for path in all {
            assert_eq!(fs::read(path.unwrap()).unwrap(), [5; 95]);
        }
        assert_eq!(
            shop.opened.load(Ordering::SeqCst),
            3,
            "one download opens two failing streams and one complete stream"
        );
        assert_eq!(names(dir.path()), std::slice::from_ref(&image.sha256));
        cache.ensure(&image, &none).await.unwrap();
        assert_eq!(shop.opened.load(Ordering::SeqCst), 3);
    }

    #[tokio::test]
    async fn a_wrong_image_is_refused_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let (shop, mut image) = shop(b"a good image", 0);
        let cache = ImageCache::open(dir.path(), 1, shop).unwrap();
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
        assert!(names(dir.path()).is_empty());
    }

    /// Runs the test below on a 64 KiB file system in a private mount namespace.
    #[test]
    fn a_full_disk_is_said_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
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
    async fn a_full_disk_inside() {
        let here = std::env::current_dir().unwrap();
        // The image would fit only by using the disk's reserve.
        let (shop, image) = shop(&[9; 56_000], 0);
        let cache = ImageCache::open(&here.join("images"), 1, shop).unwrap();
        let error = cache.ensure(&image, &BTreeSet::new()).await.unwrap_err();
        assert!(
            error.to_string().starts_with("the disk of this node is full"),
            "{error}"
        );
        assert!(names(&here.join("images")).is_empty());
    }

    #[tokio::test]
    async fn only_unused_images_are_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let (shop, image) = shop(b"newest", 0);
        for (name, age_s) in [("old-used", 300), ("old-unused", 200)] {
            let path = dir.path().join(name);
            fs::write(&path, vec![0; 1 << 20]).unwrap();
            let then = SystemTime::now() - Duration::from_secs(age_s);
            File::options()
                .write(true)
                .open(&path)
                .unwrap()
                .set_modified(then)
                .unwrap();
        }
        fs::write(dir.path().join("half.part"), b"x").unwrap();
        let cache = ImageCache::open(dir.path(), 1, shop).unwrap();
        let used = BTreeSet::from(["old-used".to_owned()]);
        cache.ensure(&image, &used).await.unwrap();
        assert_eq!(names(dir.path()), [image.sha256.clone(), "old-used".to_owned()]);
        let cache = ImageCache {
            limit_bytes: u64::MAX,
            ..cache
        };
        for (keep, lacking, left) in [
            (BTreeSet::new(), 0, 2),
            (used, u64::MAX, 2),
            (BTreeSet::new(), u64::MAX, 1),
        ] {
            cache.evict(&keep, lacking).unwrap();
            assert_eq!(names(dir.path()).len(), left);
        }
        assert!(cache.has(&image), "a recently requested image is not evicted");
    }

    #[tokio::test]
    async fn a_fetched_image_survives_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let (shop, image) = shop(&[5; 95], 0);
        let cache = ImageCache::open(&scenario.dir().join("images"), 1, shop).unwrap();
        cache.ensure(&image, &BTreeSet::new()).await.unwrap();
        scenario.acknowledge("fetch");
    }
}
