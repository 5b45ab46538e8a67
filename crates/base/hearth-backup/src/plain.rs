//! Backing up and restoring whole files, for callers that do not work with sparse ranges.

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};

use crate::crypto::random;
use crate::error::{BackupError, Result, run_blocking};
use crate::{BackupWriter, CHUNK_BYTES, Manifest, Repository};

fn local_io_error(action: &str, name: &str, error: &io::Error) -> BackupError {
    BackupError::Unavailable(format!("cannot {action} `{name}`: {error}"))
}

/// Creates a temporary file in `directory`. The file is unlinked at once, so a crash leaves nothing behind.
pub fn scratch_file(directory: &Path) -> Result<File> {
    let path = directory.join(format!(".scratch-{}", hex::encode(random::<8>()?)));
    let to_error =
        |error: io::Error| local_io_error("create a temporary file in", &directory.to_string_lossy(), &error);
    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .map_err(to_error)?;
    fs::remove_file(&path).map_err(to_error)?;
    Ok(file)
}

impl BackupWriter {
    /// Adds the whole of `source` as the file `name`.
    #[hearth_service::boxed]
    pub async fn add_file(&mut self, name: &str, source: File) -> Result<()> {
        let size = source
            .metadata()
            .map_err(|error| local_io_error("read", name, &error))?
            .len();
        let source = Arc::new(source);
        let mut file = self.file(name, size, None).await?;
        for offset in (0..size).step_by(CHUNK_BYTES) {
            let source = source.clone();
            let name = name.to_owned();
            let chunk = run_blocking(move || {
                let mut chunk = vec![0; chunk_length(size - offset)];
                source
                    .read_exact_at(&mut chunk, offset)
                    .map_err(|error| local_io_error("read", &name, &error))?;
                Ok(chunk)
            })
            .await?;
            file.write(offset, &chunk).await?;
        }
        file.finish().await
    }
}

/// Returns the length of the next chunk when `remaining` bytes are left.
fn chunk_length(remaining: u64) -> usize {
    usize::try_from(remaining).map_or(CHUNK_BYTES, |remaining| remaining.min(CHUNK_BYTES))
}

/// Yields as many zeroes as `gap` is long, in pieces of at most one chunk.
fn zeroes_for(gap: Range<u64>) -> impl Iterator<Item = Bytes> + Send {
    let end = gap.end;
    gap.step_by(CHUNK_BYTES)
        .map(move |offset| Bytes::from(vec![0; chunk_length(end - offset)]))
}

impl Repository {
    /// Streams the verified contents of a whole file, including zeroes.
    #[hearth_service::boxed]
    pub async fn read_all(&self, backup: &Manifest, name: &str) -> Result<BoxStream<'static, Result<Bytes>>> {
        self.read_range(backup, name, 0..u64::MAX).await
    }

    /// Like [`Self::read_all`], but streams only the bytes in `range`.
    #[hearth_service::boxed]
    pub async fn read_range(
        &self,
        backup: &Manifest,
        name: &str,
        range: Range<u64>,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        // `read_chunks` yields only the stored data, as `(offset, data)`. The closure below inserts zeroes
        // for the gap before each piece. An empty piece is appended at the end of the range, so that a gap at
        // the end is filled too.
        let file_size = backup.file(name).map_or(0, |file| file.size_bytes);
        let end_marker = (file_size.min(range.end), Bytes::new());
        // The offset up to which the stream has produced bytes.
        let mut position = range.start;
        let chunks = self.read_chunks(backup, name, range).await?;
        let filled = chunks
            .chain(stream::iter([Ok(end_marker)]))
            .flat_map(move |chunk| {
                let (offset, data) = match chunk {
                    Ok(chunk) => chunk,
                    Err(error) => return stream::iter([Err(error)]).boxed(),
                };
                let zeroes = zeroes_for(position..offset);
                position = offset + data.len() as u64;
                stream::iter(zeroes.chain([data]).map(Ok)).boxed()
            });
        Ok(filled.boxed())
    }

    /// Writes the verified contents of a file to `out`.
    #[hearth_service::boxed]
    pub async fn extract(&self, backup: &Manifest, name: &str, out: &mut (dyn Write + Send)) -> Result<()> {
        let mut contents = self.read_all(backup, name).await?;
        while let Some(data) = contents.next().await {
            out.write_all(&data?)
                .map_err(|error| local_io_error("write", name, &error))?;
        }
        Ok(())
    }
}
