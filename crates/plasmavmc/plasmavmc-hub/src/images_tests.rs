//! Tests that accepted uploads are stored durably and that failed uploads leave no files.

use super::*;

async fn open_image_files() -> (tempfile::TempDir, ImageFiles) {
    let dir = tempfile::tempdir().unwrap();
    let limits = ImageLimits {
        max_bytes: 1 << 20,
        max_virtual_bytes: 1 << 30,
    };
    let files = ImageFiles::open(dir.path(), limits).await.unwrap();
    (dir, files)
}

fn body(parts: &[&'static [u8]]) -> impl Stream<Item = Result<Bytes, std::io::Error>> + use<> {
    futures::stream::iter(
        parts
            .iter()
            .map(|part| Ok(Bytes::from_static(part)))
            .collect::<Vec<_>>(),
    )
}

fn count_leftover_files(dir: &tempfile::TempDir) -> usize {
    let images = dir.path().join("images");

    // The lock file and the `incoming` directory always exist, so they are subtracted.
    let incoming = std::fs::read_dir(images.join("incoming")).unwrap().count();
    incoming + std::fs::read_dir(images).unwrap().count() - 2
}

/// The SHA-256 of the bytes `abc`.
const ABC_SHA256: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

#[tokio::test]
async fn stores_upload_and_reads_it_from_an_offset() {
    let (_dir, files) = open_image_files().await;
    let upload = files.receive(body(&[b"a", b"bc"]), ABC_SHA256).await.unwrap();
    let inspected = files.inspect(upload, Some(ImageFormat::Raw)).await.unwrap();
    assert_eq!(inspected.file.size_bytes, 3);
    // The virtual size is rounded up to a whole sector.
    assert_eq!(inspected.virtual_size_bytes, 512);
    assert!(!files.path(ABC_SHA256).exists());
    files.commit(inspected.file).await.unwrap();
    assert!(files.path(ABC_SHA256).exists());
    let stream = files.read(ABC_SHA256, 1).await.unwrap().unwrap();
    let chunks: Vec<_> = stream.map(|chunk| chunk.unwrap()).collect().await;
    assert_eq!(chunks.concat(), b"bc");

    // A second removal also succeeds.
    files.remove(ABC_SHA256).await.unwrap();
    files.remove(ABC_SHA256).await.unwrap();
    assert!(files.read(ABC_SHA256, 0).await.unwrap().is_none());
    assert!(files.read("../../etc/passwd", 0).await.unwrap().is_none());

    // These files exist, so only the name validation prevents them from being read. The first name is one
    // digit too short. The second is as long as a hash, but is a path.
    let digest_length_path = format!("incoming/{}", &ABC_SHA256["incoming/".len()..]);
    for name in [&ABC_SHA256[1..], digest_length_path.as_str()] {
        std::fs::write(files.path(name), b"x").unwrap();
        assert!(files.read(name, 0).await.unwrap().is_none(), "{name}");
    }
}

#[tokio::test]
async fn rejected_or_interrupted_uploads_leave_no_files() {
    let (dir, files) = open_image_files().await;
    let checksum_error = files.receive(body(&[b"abd"]), ABC_SHA256).await.unwrap_err();
    assert!(matches!(checksum_error, ImageError::Checksum { .. }));

    let upload = files.receive(body(&[b"abc"]), ABC_SHA256).await.unwrap();
    let format_error = files.inspect(upload, Some(ImageFormat::Qcow2)).await.unwrap_err();
    assert!(matches!(
        format_error,
        ImageError::Content(ImportError::FormatMismatch { .. })
    ));

    let endless = futures::stream::repeat_with(|| Ok::<_, std::io::Error>(Bytes::from(vec![0; 65536])));
    let size_error = files.receive(endless, ABC_SHA256).await.unwrap_err();
    assert!(matches!(size_error, ImageError::TooLarge { .. }));

    let interrupted = body(&[b"ab"]).chain(futures::stream::iter([Err(std::io::Error::other("reset"))]));
    let interruption_error = files.receive(interrupted, ABC_SHA256).await.unwrap_err();
    assert!(matches!(
        interruption_error,
        ImageError::Interrupted { bytes: 2, .. }
    ));

    // Cancel one upload, and abandon another before its commit.
    let stalled_upload = files.receive(
        futures::stream::pending::<Result<Bytes, std::io::Error>>(),
        ABC_SHA256,
    );
    tokio::time::timeout(Duration::from_millis(20), stalled_upload)
        .await
        .unwrap_err();
    drop(files.receive(body(&[b"abc"]), ABC_SHA256).await.unwrap());
    assert_eq!(count_leftover_files(&dir), 0);

    // The next start removes what a crash left. It can only do so once `files` has released the directory's
    // lock.
    std::fs::write(dir.path().join("images/incoming/old"), b"x").unwrap();
    let lock_error = ImageFiles::open(dir.path(), files.limits).await.unwrap_err();
    assert_eq!(lock_error.kind(), std::io::ErrorKind::ResourceBusy);
    let limits = files.limits;
    drop(files);
    ImageFiles::open(dir.path(), limits).await.unwrap();
    assert_eq!(count_leftover_files(&dir), 0);
}

#[tokio::test]
async fn stored_image_survives_power_cut() {
    // The harness runs this test again under `strace`, and checks that everything written before
    // `acknowledge` has been synced by then.
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };

    // Uploads in progress are removed at every start.
    for pattern in ["incoming", "incoming/*", ".lock"] {
        scenario.ignore(pattern);
    }
    let limits = ImageLimits {
        max_bytes: 1 << 20,
        max_virtual_bytes: 1 << 30,
    };
    let files = ImageFiles::open(scenario.dir(), limits).await.unwrap();
    let upload = files.receive(body(&[b"abc"]), ABC_SHA256).await.unwrap();
    files.commit(upload).await.unwrap();
    scenario.acknowledge("keep");
}
