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
use hearth_disk::durable;

use crate::store::{persist, secondary::SecondaryZones};

const MAGIC: &str = "flashdns-copy 2";

/// The directory that holds the saved zones.
#[derive(Clone)]
pub(super) struct Files(PathBuf);

/// A secondary zone as read from disk.
pub(super) struct Saved {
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

impl Files {
    pub(super) fn new(data: &Path) -> Self {
        Self(data.join("copies"))
    }

    /// Returns the path of a zone's records. The name is hashed, because it may be too long for a file name.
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

    /// Returns the file that the zone's link points to.
    fn linked(&self, zone: &DnsName) -> Option<PathBuf> {
        Some(self.0.join(fs::read_link(self.link(zone)).ok()?.file_name()?))
    }

    /// Reads the copy that was transferred with these settings, or else the zone's latest copy.
    pub(super) fn read(&self, zone: &DnsName, since: i64) -> io::Result<Option<Saved>> {
        let own = self.file(zone, since);
        let inherited = self.linked(zone).filter(|_| !own.exists());
        let path = inherited.as_ref().unwrap_or(&own);
        let Some(body) = persist::read(path, MAGIC).map_err(io::Error::other)? else {
            return Ok(None);
        };
        let rows = CopyRows::read(body).ok_or_else(|| io::Error::other("the file holds no zone"))?;
        // Earlier releases wrote no link, so create it if it is missing.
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

    /// Records the time of the last refresh as the file's mtime.
    pub(super) fn touch(&self, zone: &DnsName, refreshed_s: u64) -> io::Result<()> {
        File::open(self.link(zone))?.set_modified(UNIX_EPOCH + Duration::from_secs(refreshed_s))
    }

    /// Points a zone's link to `file`, and deletes the previous target. The link is replaced atomically and
    /// durably before the deletion, so that a crash always leaves a readable copy.
    fn point_to(&self, zone: &DnsName, file: &Path) -> io::Result<()> {
        let link = self.link(zone);
        let name = file.file_name().unwrap_or_default();
        let previous = self.linked(zone);
        if previous.as_deref() == Some(file) {
            return Ok(());
        }
        let staged = link.with_added_extension("new");
        remove_if_present(&staged)?;
        std::os::unix::fs::symlink(name, &staged)?;
        durable::rename(&staged, &link)?;
        previous.map_or(Ok(()), |previous| durable::remove_file(&previous))
    }

    pub(super) fn remove(&self, zone: &DnsName) -> io::Result<()> {
        self.linked(zone)
            .into_iter()
            .chain([self.link(zone)])
            .try_for_each(|path| durable::remove_file(&path))
    }

    /// Creates the directory, deletes incomplete temporary files, and returns the paths of the other files.
    pub(super) fn prepare(&self) -> io::Result<HashSet<PathBuf>> {
        durable::create_dir_all(&self.0, durable::DEFAULT_DIR)?;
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

    /// Deletes each of the given files that belongs to none of the zones, because its zone was deleted while
    /// the server was down.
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

#[cfg(test)]
mod tests {
    use flashdns_core::{RrSet, Rtype, incoming::ZoneCopy};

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

    fn configured(zone: &DnsName, since: i64) -> SecondaryZones {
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
            mod_revision: since,
        };
        let mut state = State::new(zones.into(), Metrics::default(), None).unwrap();
        let listed = state.anew(0, since, Entries::from_iter([settings]));
        state.replace(listed);
        state.resolve_zones().clone()
    }

    fn transferred(zone: &DnsName) -> SecondaryTree {
        // SOA RDATA: two root names and five 32-bit numbers.
        let soa = [&[0, 0][..], &[1; 20]].concat();
        let name_servers = RrSet::new(Rtype::NS, 60, vec![zone.wire().into()]).unwrap();
        SecondaryTree::empty(zone).apply(&ZoneCopy {
            soa: RrSet::new(Rtype::SOA, 60, vec![soa.into()]).unwrap(),
            names: [(zone.clone(), vec![name_servers])].into_iter().collect(),
            is_whole: true,
        })
    }

    #[test]
    fn a_zone_always_has_a_durable_copy_until_it_is_removed() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let zone: DnsName = "example.".parse().unwrap();
        let files = Files::new(scenario.dir());
        files.prepare().unwrap();
        files.write(&transferred(&zone), 1, 100).unwrap();
        scenario.acknowledge("first transfer");
        for (step, since) in [("refresh", 1), ("transfer with new settings", 2)] {
            scenario.protect("copies/*");
            files.write(&transferred(&zone), since, 200).unwrap();
            scenario.acknowledge(step);
        }
        files.remove(&zone).unwrap();
        scenario.acknowledge("remove");
    }

    #[test]
    fn a_copy_outlasts_a_restart_and_new_settings_but_not_its_zone() {
        let folder = tempfile::tempdir().unwrap();
        let zone: DnsName = "example.".parse().unwrap();
        let files = Files::new(folder.path());
        files.prepare().unwrap();
        files.write(&transferred(&zone), 1, 100).unwrap();
        let found = files.prepare().unwrap();
        for (since, is_inherited) in [(1, false), (2, true), (1, false)] {
            let saved = files.read(&zone, since).unwrap().unwrap();
            assert_eq!(saved.is_inherited, is_inherited);
            assert_eq!(saved.refreshed_s, 100);
        }
        assert!(files.read(&"other.".parse().unwrap(), 1).unwrap().is_none());

        fs::write(files.file(&zone, 1), "damaged\n").unwrap();
        assert!(files.read(&zone, 1).is_err());

        // Until its next transfer, a zone with new settings has only the file that its link points to.
        files.sweep(found.clone(), &configured(&zone, 2)).unwrap();
        assert!(files.file(&zone, 1).exists());
        assert!(files.linked(&zone).is_some());

        let no_zones = SecondaryZones::default();
        files.sweep(HashSet::new(), &no_zones).unwrap();
        assert!(files.file(&zone, 1).exists());
        files.sweep(found, &no_zones).unwrap();
        assert!(files.read(&zone, 1).unwrap().is_none());
    }
}
