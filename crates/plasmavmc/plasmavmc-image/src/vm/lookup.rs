//! Finds the files that a configuration names, on the user's own computer.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::ovf;
use crate::appliance::{base_name, is_named};
use crate::archive::Member;
use crate::{ImportError, local, manifest};

/// Where the CLI finds a VM's files. Disks go by their names in the source; `efivars` and `tpm` are the firmware's files.
#[derive(Clone, Debug, Default)]
pub struct Lookup {
    /// Searched before the directory of the configuration.
    pub directories: Vec<PathBuf>,
    /// Files that replace those of the configuration.
    pub files: BTreeMap<String, PathBuf>,
    /// Disks to leave out.
    pub skipped: BTreeSet<String>,
}

impl Lookup {
    pub(super) fn roots(&self, source: &Path) -> Vec<PathBuf> {
        self.directories
            .iter()
            .cloned()
            .chain(source.parent().map(Path::to_owned))
            .collect()
    }

    /// `location` is a path on any system, or a Proxmox volume, `STORAGE:NAME`.
    pub(super) fn find(&self, source: &Path, location: &str) -> Option<PathBuf> {
        let relative = location
            .split_once(':')
            .map_or(location, |(_, name)| name)
            .replace('\\', "/");
        let name = base_name(&relative);
        let candidates = [
            location.to_owned(),
            relative.clone(),
            format!("images/{relative}"),
            name.to_owned(),
            format!("{name}.raw"),
        ];
        let is_disk = |path: &PathBuf| path.exists() && !path.is_dir();
        let below = |root: &Path| {
            candidates
                .iter()
                .map(|candidate| root.join(candidate.trim_start_matches('/')))
                .find(is_disk)
        };
        self.directories
            .iter()
            .find_map(|directory| below(directory))
            .or_else(|| source.starts_with("/etc/pve").then(|| proxmox_path(location))?)
            .or_else(|| below(source.parent()?))
            .or_else(|| Some(PathBuf::from(location)).filter(|path| path.is_absolute() && is_disk(path)))
    }

    /// A file beside the configuration may be an old copy, and the one at its path may be another VM's.
    pub(super) fn check_unambiguous(&self, location: &str, found: &Path) -> Result<(), ImportError> {
        let named = Path::new(location);
        let is_chosen = self
            .directories
            .iter()
            .any(|directory| found.starts_with(directory));
        if !is_chosen
            && named.is_absolute()
            && named.exists()
            && named.canonicalize()? != found.canonicalize()?
        {
            return Err(ImportError::unusable(
                format!(
                    "both `{}` and `{}` could be the VM's file",
                    named.display(),
                    found.display()
                ),
                "choose one with --search-dir or --disk NAME=FILE",
            ));
        }
        Ok(())
    }

    /// The files that belong to a loose OVF descriptor.
    pub(super) fn package(&self, descriptor: &Path, text: &str) -> Result<Vec<Member>, ImportError> {
        let references = ovf::references(text);
        let roots = self.roots(descriptor);
        let mut members = BTreeMap::new();
        let mut paths: Vec<_> = references
            .iter()
            .filter_map(|(href, _)| self.find(descriptor, href))
            .collect();
        paths.extend(
            roots
                .iter()
                .flat_map(|root| root.read_dir().into_iter().flatten().flatten())
                .map(|entry| entry.path()),
        );
        for path in paths {
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            let file = manifest::chunk_of(&name).map_or(name.as_str(), |(file, _)| file);
            if path == descriptor
                || path == descriptor.with_extension("mf")
                || references.iter().any(|(href, _)| is_named(file, href))
            {
                local::open_file(&path, Some(&roots))?;
                members.entry(name).or_insert(path);
            }
        }
        Ok(members
            .into_iter()
            .map(|(name, path)| Member { name, path })
            .collect())
    }
}

fn proxmox_path(volume: &str) -> Option<PathBuf> {
    let output = Command::new("pvesm").args(["path", volume]).output().ok()?;
    Some(PathBuf::from(String::from_utf8(output.stdout).ok()?.trim()))
        .filter(|path| path.is_absolute() && path.exists())
}
