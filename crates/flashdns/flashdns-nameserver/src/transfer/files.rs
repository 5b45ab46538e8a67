//! The saved copies of secondary zones. All functions block.
//!
//! ```text
//! DATA/copies/HASH          the zone's records (flashdns_core::ZoneRows); the mtime is the last refresh
//! DATA/copies/HASH.latest   a link to the zone's newest file
//! ```
//! A zone's *generation* identifies the settings that it is transferred with. The hash of a records file
//! covers the zone's name and generation, and the hash of a link covers the name alone. After the settings
//! change, the link therefore still finds the old copy, which is served until the next transfer succeeds.

use std::{
    collections::HashSet,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use aws_lc_rs::digest::{SHA256, digest};
use flashdns_core::{DnsName, ZoneRows, secondary::SecondaryTree};
use hearth_disk::durable;

use crate::store::{persist, secondary::SecondaryZones};

const MAGIC: &str = "flashdns-copy 2";

/// The directory that holds the saved zones.
#[derive(Clone)]
pub(super) struct SavedZoneDir {
    path: PathBuf,
}

/// A secondary zone as read from disk.
pub(super) struct SavedZone {
    pub(super) records: SecondaryTree,
    pub(super) refreshed_s: u64,
    /// Whether the zone was transferred with earlier settings than the current ones.
    pub(super) is_inherited: bool,
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

impl SavedZoneDir {
    pub(super) fn new(data: &Path) -> Self {
        Self {
            path: data.join("copies"),
        }
    }

    /// Returns the path of a zone's records. The name is hashed, because it may be too long for a file name.
    fn file_path(&self, zone: &DnsName, generation: i64) -> PathBuf {
        let hash = digest(&SHA256, &[zone.wire(), &generation.to_be_bytes()].concat());
        self.path.join(hex::encode(hash))
    }

    fn link_path(&self, zone: &DnsName) -> PathBuf {
        self.path
            .join(hex::encode(digest(&SHA256, zone.wire())))
            .with_extension("latest")
    }

    /// Returns the file that the zone's link points to.
    fn link_target(&self, zone: &DnsName) -> Option<PathBuf> {
        let target = fs::read_link(self.link_path(zone)).ok()?;
        Some(self.path.join(target.file_name()?))
    }

    /// Reads the zone's copy of this generation, or else its latest copy. Returns `None` if there is no copy.
    pub(super) fn read(&self, zone: &DnsName, generation: i64) -> io::Result<Option<SavedZone>> {
        let current = self.file_path(zone, generation);
        let inherited_path = if current.exists() {
            None
        } else {
            self.link_target(zone)
        };
        let path = inherited_path.as_ref().unwrap_or(&current);
        let Some(body) = persist::read(path, MAGIC).map_err(io::Error::other)? else {
            return Ok(None);
        };
        let rows = ZoneRows::from_bytes(body).ok_or_else(|| io::Error::other("the file holds no zone"))?;
        // Earlier releases wrote no link, so create it if it is missing.
        if let Err(error) = self.point_to(zone, path) {
            tracing::warn!(%zone, %error, "cannot link the saved secondary zone");
        }
        let records = SecondaryTree::load(zone, &rows);
        let modified = fs::metadata(path)?.modified()?;
        Ok(Some(SavedZone {
            records,
            refreshed_s: modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
            is_inherited: inherited_path.is_some(),
        }))
    }

    pub(super) fn write(&self, records: &SecondaryTree, generation: i64, refreshed_s: u64) -> io::Result<()> {
        let zone = &records.served().apex;
        let Some(rows) = ZoneRows::from_snapshot(records.tree(), zone) else {
            return Ok(());
        };
        let path = self.file_path(zone, generation);
        persist::write(&path, MAGIC, rows.bytes())?;
        self.point_to(zone, &path)?;
        self.touch(zone, refreshed_s)
    }

    /// Records the time of the last refresh as the file's mtime.
    pub(super) fn touch(&self, zone: &DnsName, refreshed_s: u64) -> io::Result<()> {
        File::open(self.link_path(zone))?.set_modified(UNIX_EPOCH + Duration::from_secs(refreshed_s))
    }

    /// Points a zone's link to `file`, and deletes the previous target. The link is replaced atomically and
    /// durably before the deletion, so that a crash always leaves a readable copy.
    fn point_to(&self, zone: &DnsName, file: &Path) -> io::Result<()> {
        let link = self.link_path(zone);
        let name = file.file_name().unwrap_or_default();
        let previous = self.link_target(zone);
        if previous.as_deref() == Some(file) {
            return Ok(());
        }
        let staged = link.with_added_extension("new");
        remove_if_present(&staged)?;
        std::os::unix::fs::symlink(name, &staged)?;
        durable::rename(&staged, &link)?;
        if let Some(previous) = previous {
            durable::remove_file(&previous)?;
        }
        Ok(())
    }

    pub(super) fn remove(&self, zone: &DnsName) -> io::Result<()> {
        if let Some(file) = self.link_target(zone) {
            durable::remove_file(&file)?;
        }
        durable::remove_file(&self.link_path(zone))
    }

    /// Creates the directory, deletes incomplete temporary files, and returns the paths of the other files.
    pub(super) fn prepare(&self) -> io::Result<HashSet<PathBuf>> {
        durable::create_dir_all(&self.path, durable::DEFAULT_DIR_MODE)?;
        let mut paths = HashSet::new();
        for entry in fs::read_dir(&self.path)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "new") {
                remove_if_present(&path)?;
            } else {
                paths.insert(path);
            }
        }
        Ok(paths)
    }

    /// Deletes each of the `candidates` that belongs to none of the zones. Such a file is left over from a
    /// zone that was deleted while the server was down. The candidates are what [`Self::prepare`] returned.
    pub(super) fn sweep(&self, mut candidates: HashSet<PathBuf>, zones: &SecondaryZones) -> io::Result<()> {
        for zone in zones.iter() {
            let zone_paths = [
                self.file_path(&zone.name, zone.definition.generation),
                self.link_path(&zone.name),
            ];
            for path in zone_paths.into_iter().chain(self.link_target(&zone.name)) {
                candidates.remove(&path);
            }
        }
        candidates.iter().try_for_each(|path| remove_if_present(path))
    }
}

#[cfg(test)]
mod tests {
    use flashdns_core::{RrSet, Rtype, incoming::ZoneDelta};

    use super::*;
    use crate::{
        config::Zones,
        metrics::Metrics,
        store::{
            entries::{Entries, Entry},
            secondary,
            state::State,
        },
    };

    fn configured_zones(zone: &DnsName, generation: i64) -> SecondaryZones {
        let zones = Zones {
            domain: "hearth.internal".parse().unwrap(),
            reverse: Vec::new(),
            servers: Vec::new(),
            catalog: None,
            includes_primaries: false,
        };
        let settings = Entry {
            key: secondary::key(zone).into(),
            value: r#"{"version":1,"primaries":[],"key":null}"#.into(),
            mod_revision: generation,
        };
        let mut state = State::new(zones.into(), Metrics::default(), None).unwrap();
        let rebuilt = state.rebuild_at(0, generation, Entries::from_iter([settings]));
        state.replace(rebuilt);
        state.resolve_zones().clone()
    }

    fn transferred_records(zone: &DnsName) -> SecondaryTree {
        // SOA RDATA: two root names and five 32-bit numbers.
        let soa = [&[0, 0][..], &[1; 20]].concat();
        let name_servers = RrSet::new(Rtype::NS, 60, vec![zone.wire().into()]).unwrap();
        SecondaryTree::empty(zone).apply(&ZoneDelta {
            soa: RrSet::new(Rtype::SOA, 60, vec![soa.into()]).unwrap(),
            names: [(zone.clone(), vec![name_servers])].into_iter().collect(),
            is_full_transfer: true,
        })
    }

    #[test]
    fn a_zone_always_has_a_durable_copy_until_it_is_removed() {
        // The test runs again under `strace`, and only that run gets a scenario. The trace must show that
        // each acknowledged step would survive a power cut.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let zone: DnsName = "example.".parse().unwrap();
        let files = SavedZoneDir::new(scenario.dir());
        files.prepare().unwrap();
        files.write(&transferred_records(&zone), 1, 100).unwrap();
        scenario.acknowledge("first transfer");
        for (step, generation) in [("refresh", 1), ("transfer with new settings", 2)] {
            // At every moment of the write, at least one copy must be durable.
            scenario.protect("copies/*");
            files.write(&transferred_records(&zone), generation, 200).unwrap();
            scenario.acknowledge(step);
        }
        files.remove(&zone).unwrap();
        scenario.acknowledge("remove");
    }

    #[test]
    fn a_copy_survives_restarts_and_new_settings_until_its_zone_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let zone: DnsName = "example.".parse().unwrap();
        let files = SavedZoneDir::new(dir.path());
        files.prepare().unwrap();
        files.write(&transferred_records(&zone), 1, 100).unwrap();
        let paths = files.prepare().unwrap();
        // The copy was written with generation 1. Reading with generation 2 falls back to it.
        for (generation, is_inherited) in [(1, false), (2, true), (1, false)] {
            let saved = files.read(&zone, generation).unwrap().unwrap();
            assert_eq!(saved.is_inherited, is_inherited);
            assert_eq!(saved.refreshed_s, 100);
        }
        assert!(files.read(&"other.".parse().unwrap(), 1).unwrap().is_none());

        fs::write(files.file_path(&zone, 1), "damaged\n").unwrap();
        assert!(files.read(&zone, 1).is_err());

        // Until its next transfer, a zone with new settings has only the file that its link points to.
        files.sweep(paths.clone(), &configured_zones(&zone, 2)).unwrap();
        assert!(files.file_path(&zone, 1).exists());
        assert!(files.link_target(&zone).is_some());

        // A sweep deletes only files that were among its candidates.
        let no_zones = SecondaryZones::default();
        files.sweep(HashSet::new(), &no_zones).unwrap();
        assert!(files.file_path(&zone, 1).exists());
        files.sweep(paths, &no_zones).unwrap();
        assert!(files.read(&zone, 1).unwrap().is_none());
    }
}
