//! Client calls for public images, and the upload of image files.

use std::path::PathBuf;

use futures::StreamExt;
use hearth_types::Name;
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

use crate::images::{ImageImport, ImageImportQuery};
use crate::rest::{ClientError, PlasmaClient};
use crate::types::{Image, ImageFormat, ImageList};

/// Buffer size for reading files.
const CHUNK_BYTES: usize = 256 << 10;

/// A file to import as an image.
#[derive(Clone, Debug)]
pub struct ImageUpload {
    /// Name of the new image.
    pub name: Name,
    pub format: ImageFormat,
    pub path: PathBuf,
    /// Expected SHA-256 of the file. If `None`, the client computes it before uploading.
    pub sha256: Option<String>,
}

impl PlasmaClient {
    /// Lists the public images.
    pub async fn list_images(&self) -> Result<ImageList, ClientError> {
        self.call("listing images", self.rest.list_request("/v1/images"))
            .await
    }

    /// Gets a public image by name.
    pub async fn get_image(&self, name: &Name) -> Result<Image, ClientError> {
        let path = format!("/v1/images/{name}");
        self.call("reading an image", self.rest.request(Method::GET, &path))
            .await
    }

    /// Deletes a public image. Fails if a VM uses it.
    pub async fn delete_image(&self, name: &Name) -> Result<(), ClientError> {
        let path = format!("/v1/images/{name}");
        self.send_delete(&path).await
    }

    /// Uploads a file as a public image. `progress` is called with the number of bytes sent and the total
    /// size.
    pub async fn upload_image(
        &self,
        upload: &ImageUpload,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<Image, ClientError> {
        let import = ImageImport {
            name: upload.name.clone().into(),
            format: Some(upload.format),
            path: upload.path.clone(),
            sha256: upload.sha256.clone(),
        };
        self.import_public_image(&import, progress).await
    }

    /// Uploads the local file of `import` to `url_path`. If `import` has no SHA-256, it is computed first.
    pub(crate) async fn put_image<T: DeserializeOwned + Serialize>(
        &self,
        url_path: &str,
        import: &ImageImport,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<T, ClientError> {
        let file_error = |source| ClientError::File {
            path: import.path.clone(),
            source,
        };
        let sha256 = match &import.sha256 {
            Some(digest) => digest.to_ascii_lowercase(),
            None => digest_of::<Sha256>(&import.path).await.map_err(file_error)?,
        };
        let file = tokio::fs::File::open(&import.path).await.map_err(file_error)?;
        let total = file.metadata().await.map_err(file_error)?.len();
        let mut sent = 0;
        let body = ReaderStream::with_capacity(file, CHUNK_BYTES).inspect(move |chunk| {
            sent += chunk.as_ref().map_or(0, |bytes| bytes.len() as u64);
            progress(sent, total);
        });
        let query = ImageImportQuery {
            format: import.format,
            sha256,
        };
        let request = self
            .rest
            .streaming_request(Method::PUT, url_path)
            .query(&query)
            .header(reqwest::header::CONTENT_LENGTH, total)
            .header(reqwest::header::CONTENT_TYPE, "application/octet-stream")
            .body(reqwest::Body::wrap_stream(body));
        self.mutate("importing an image", request).await
    }
}

/// Returns the hex-encoded digest of a file's contents.
///
/// # Errors
/// Fails if the file cannot be opened or read.
pub async fn digest_of<D: Digest>(path: &std::path::Path) -> std::io::Result<String> {
    let mut file = tokio::fs::File::open(path).await?;
    let mut hash = D::new();
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let count = file.read(&mut buffer).await?;
        if count == 0 {
            return Ok(hex::encode(hash.finalize()));
        }
        hash.update(&buffer[..count]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_is_hashed_in_full() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), b"abc").unwrap();
        assert_eq!(
            digest_of::<Sha256>(file.path()).await.unwrap(),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }
}
