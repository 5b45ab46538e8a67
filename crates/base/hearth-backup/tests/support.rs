//! Helpers shared by the integration tests.

use std::path::{Path, PathBuf};

use futures::StreamExt;
use hearth_backup::{Location, Manifest, Repository};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;
use tempfile::TempDir;

pub(crate) const PASSPHRASE: &str = "correct horse";
pub(crate) const PROJECT: &str = "project";
pub(crate) const MIB: usize = 1 << 20;

pub(crate) async fn temp_repository() -> (TempDir, Repository) {
    let directory = tempfile::tempdir().unwrap();
    let location = Location::Directory(directory.path().to_owned());
    (
        directory,
        Repository::open_or_create(&location, PASSPHRASE, "test")
            .await
            .unwrap(),
    )
}

/// Returns `length` bytes that repeat one random, incompressible 64 KiB block.
pub(crate) fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut block = vec![0; 64 << 10];
    StdRng::seed_from_u64(seed).fill_bytes(&mut block);
    let mut data = block.repeat(length.div_ceil(block.len()));
    data.truncate(length);
    data
}

/// Creates a full backup that has a single file, `disk`.
pub(crate) async fn back_up(repository: &Repository, id: &str, disk: &[u8]) -> Manifest {
    let mut backup = repository.begin(PROJECT, id).await.unwrap();
    let mut file = backup.file("disk", disk.len() as u64, None).await.unwrap();
    file.write(0, disk).await.unwrap();
    file.finish().await.unwrap();
    backup.commit(json!({ "vm": "secret-name" })).await.unwrap()
}

pub(crate) async fn restore(repository: &Repository, id: &str) -> Vec<u8> {
    let manifest = repository.manifest(PROJECT, id).await.unwrap();
    let mut disk = vec![0; manifest.file("disk").unwrap().size_bytes as usize];
    let mut extents = repository.read(&manifest, "disk").await.unwrap();
    while let Some(extent) = extents.next().await {
        let (offset, data) = extent.unwrap();
        disk[offset as usize..][..data.len()].copy_from_slice(&data);
    }
    disk
}

/// Lists all files under `directory` recursively, largest first.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            paths.extend(files(&path));
        } else {
            paths.push(path);
        }
    }
    paths.sort_by_key(|path| std::cmp::Reverse(path.metadata().unwrap().len()));
    paths
}

pub(crate) fn flip_a_bit(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[20] ^= 1;
    std::fs::write(path, bytes).unwrap();
}
