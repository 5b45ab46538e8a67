//! The saved copies of secondary zones. All functions block.
//!
//! ```text
//! DATA/copies/HASH          the zone's records (flashdns_core::CopyRows); the file's mtime is the last refresh.
//!                           HASH covers the zone's name and the revision of the settings that it was transferred with
//! DATA/copies/HASH.latest   a link to the zone's newest file, which is served until a transfer with changed settings
//!                           succeeds. HASH covers the name alone
//! ```

use std::{
    collections::HashSet,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use aws_lc_rs::digest::{SHA256, digest};
use flashdns_core::{CopyRows, DnsName, secondary::SecondaryTree};

use crate::store::{persist, secondary::SecondaryZones};

const MAGIC: &str = "flashdns-copy 2";

#[derive(Clone)]
pub(super) struct Files(PathBuf);

pub(super) struct Saved {
    pub(super) records: SecondaryTree,
    pub(super) refreshed_s: u64,
    /// It was transferred with earlier settings.
    pub(super) is_inherited: bool,
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

impl Files {
    pub(super) fn new(data: &Path) -> Self {
        Self(data.join("copies"))
    }

    /// A name as text may be too long for a file name.
    fn file(&self, zone: &DnsName, since: i64) -> PathBuf {
        self.0.join(hex::encode(digest(
            &SHA256,
            &[zone.wire(), &since.to_be_bytes()].concat(),
        )))
    }

    fn link(&self, zone: &DnsName) -> PathBuf {
        self.0
            .join(hex::encode(digest(&SHA256, zone.wire())))
            .with_extension("latest")
    }

    fn linked(&self, zone: &DnsName) -> Option<PathBuf> {
        Some(self.0.join(fs::read_link(self.link(zone)).ok()?.file_name()?))
    }

    pub(super) fn read(&self, zone: &DnsName, since: i64) -> io::Result<Option<Saved>> {
        let own = self.file(zone, since);
        let inherited = self.linked(zone).filter(|_| !own.exists());
        let path = inherited.as_ref().unwrap_or(&own);
        let Some(body) = persist::read(path, MAGIC).map_err(io::Error::other)? else {
            return Ok(None);
        };
        let rows = CopyRows::read(body).ok_or_else(|| io::Error::other("the file holds no zone"))?;
        // Earlier releases wrote no link.
        if let Err(error) = self.point_to(zone, path) {
            tracing::warn!(%zone, %error, "cannot link the saved secondary zone");
        }
        Ok(Some(Saved {
            records: SecondaryTree::load(zone, &rows),
            refreshed_s: fs::metadata(path)?
                .modified()?
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs(),
            is_inherited: inherited.is_some(),
        }))
    }

    pub(super) fn write(&self, records: &SecondaryTree, since: i64, refreshed_s: u64) -> io::Result<()> {
        let zone = &records.served().apex;
        let Some(rows) = CopyRows::of(records.tree(), zone) else {
            return Ok(());
        };
        let path = self.file(zone, since);
        persist::write(&path, MAGIC, rows.bytes())?;
        self.point_to(zone, &path)?;
        self.touch(zone, refreshed_s)
    }

    pub(super) fn touch(&self, zone: &DnsName, refreshed_s: u64) -> io::Result<()> {
        File::open(self.link(zone))?.set_modified(UNIX_EPOCH + Duration::from_secs(refreshed_s))
    }

    /// Points a zone's link to `file`, and deletes the file that it named before.
    fn point_to(&self, zone: &DnsName, file: &Path) -> io::Result<()> {
        let (link, name) = (self.link(zone), file.file_name().unwrap_or_default());
        match self.linked(zone) {
            None => std::os::unix::fs::symlink(name, link),
            Some(previous) if previous == file => Ok(()),
            Some(previous) => {
                let staged = link.with_added_extension("new");
                remove_if_present(&staged)?;
                std::os::unix::fs::symlink(name, &staged)?;
                hearth_service::fs::rename_durably(&staged, &link)?;
                remove_if_present(&previous)
            }
        }
    }

    pub(super) fn remove(&self, zone: &DnsName) -> io::Result<()> {
        self.linked(zone)
            .into_iter()
            .chain([self.link(zone)])
            .try_for_each(|path| remove_if_present(&path))
    }

    /// Creates the directory, deletes unfinished files, and lists the others.
    pub(super) fn prepare(&self) -> io::Result<HashSet<PathBuf>> {
        fs::create_dir_all(&self.0)?;
        let mut found = HashSet::new();
        for entry in fs::read_dir(&self.0)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "new") {
                remove_if_present(&path)?;
            } else {
                found.insert(path);
            }
        }
        Ok(found)
    }

    /// Deletes those of the files whose zones were deleted while the server was down.
    pub(super) fn sweep(&self, mut found: HashSet<PathBuf>, zones: &SecondaryZones) -> io::Result<()> {
        for zone in zones.iter() {
            let own = [
                self.file(&zone.name, zone.definition.since),
                self.link(&zone.name),
            ];
            for path in own.into_iter().chain(self.linked(&zone.name)) {
                found.remove(&path);
            }
        }
        found.iter().try_for_each(|path| remove_if_present(path))
    }
}
