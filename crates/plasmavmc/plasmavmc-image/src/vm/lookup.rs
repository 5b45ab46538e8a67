//! Locates the files that a VM configuration refers to, on the user's computer.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::ovf;
use crate::appliance::{base_name, matches_reference};
use crate::archive::Member;
use crate::{ImportError, local, manifest};

/// Options that tell the CLI where to find a VM's files.
///
/// Disks are identified by their names on the source system. The names `efivars` and `tpm` identify the
/// firmware state files.
#[derive(Clone, Debug, Default)]
pub struct Lookup {
    /// Directories to search before the one that holds the configuration file.
    pub directories: Vec<PathBuf>,
    /// Files to use instead of those in the configuration, keyed by disk name.
    pub files: BTreeMap<String, PathBuf>,
    /// Names of the disks to leave out.
    pub skipped: BTreeSet<String>,
    /// Whether the VM may be running.
    pub writers: local::Writers,
}

impl Lookup {
    /// Returns the search directories, followed by the directory of the configuration file `config_file`.
    pub(super) fn roots(&self, config_file: &Path) -> Vec<PathBuf> {
        self.directories
            .iter()
            .cloned()
            .chain(config_file.parent().map(Path::to_owned))
            .collect()
    }

    /// Finds the file for `location`, which is a Unix or Windows path, or a Proxmox volume id
    /// (`STORAGE:NAME`).
    ///
    /// The search order is: the search directories, Proxmox's storage (if `config_file` is in `/etc/pve`),
    /// the directory of `config_file`, and `location` itself if it is absolute.
    pub(super) fn find(&self, config_file: &Path, location: &str) -> Option<PathBuf> {
        // Drop a Proxmox storage name or a Windows drive letter.
        let relative = location
            .split_once(':')
            .map_or(location, |(_, name)| name)
            .replace('\\', "/");
        let name = base_name(&relative);
        // The user may have copied a whole tree, a Proxmox storage (which has `images/`), or single disks.
        let candidates = [
            location.to_owned(),
            relative.clone(),
            format!("images/{relative}"),
            name.to_owned(),
            format!("{name}.raw"),
        ];
        let is_disk = |path: &PathBuf| path.exists() && !path.is_dir();
        let find_under = |root: &Path| {
            candidates
                .iter()
                .map(|candidate| root.join(candidate.trim_start_matches('/')))
                .find(is_disk)
        };

        for directory in &self.directories {
            if let Some(path) = find_under(directory) {
                return Some(path);
            }
        }
        if config_file.starts_with("/etc/pve")
            && let Some(path) = proxmox_path(location)
        {
            return Some(path);
        }
        if let Some(path) = config_file.parent().and_then(find_under) {
            return Some(path);
        }
        let path = PathBuf::from(location);
        if path.is_absolute() && is_disk(&path) {
            Some(path)
        } else {
            None
        }
    }

    /// Fails if `location` exists on this computer but is not the file that was found, unless that file is in
    /// one of the user's search directories.
    ///
    /// Either could be wrong: a file next to the configuration may be an old copy, and the file at the
    /// configured path may belong to another VM.
    pub(super) fn check_unambiguous(&self, location: &str, found_path: &Path) -> Result<(), ImportError> {
        let configured_path = Path::new(location);
        let is_in_search_directory = self
            .directories
            .iter()
            .any(|directory| found_path.starts_with(directory));
        if !is_in_search_directory
            && configured_path.is_absolute()
            && configured_path.exists()
            && configured_path.canonicalize()? != found_path.canonicalize()?
        {
            return Err(ImportError::unusable(
                format!(
                    "both `{}` and `{}` could be the VM's file",
                    configured_path.display(),
                    found_path.display()
                ),
                "choose one with --search-dir or --disk NAME=FILE",
            ));
        }
        Ok(())
    }

    /// Returns the files of an OVF package that is not packed into an OVA: the descriptor, its manifest, and
    /// the files that it references.
    pub(super) fn package_members(&self, descriptor: &Path, text: &str) -> Result<Vec<Member>, ImportError> {
        let references = ovf::references(text);
        let roots = self.roots(descriptor);

        // Gather candidates: the referenced files, and everything in the directories. The latter is needed
        // because the descriptor lists neither itself, nor the manifest, nor the chunks of a split file.
        let mut candidates: Vec<_> = references
            .iter()
            .filter_map(|(href, _)| self.find(descriptor, href))
            .collect();
        for root in &roots {
            if let Ok(entries) = root.read_dir() {
                candidates.extend(entries.flatten().map(|entry| entry.path()));
            }
        }

        // Keep those that belong to the package. Of several files with one name, the first wins.
        let mut members = BTreeMap::new();
        for path in candidates {
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            // A chunk is referenced by the name of the whole file.
            let whole_file_name = match manifest::parse_chunk_name(&name) {
                Some((file_name, _)) => file_name,
                None => name.as_str(),
            };
            let is_referenced = references
                .iter()
                .any(|(href, _)| matches_reference(whole_file_name, href));
            let is_manifest = path == descriptor.with_extension("mf");
            if path == descriptor || is_manifest || is_referenced {
                // This fails if the file, perhaps through a link, is outside the search directories.
                local::open_file(&path, local::AllowedDirs::Only(&roots))?;
                members.entry(name).or_insert(path);
            }
        }
        Ok(members
            .into_iter()
            .map(|(name, path)| Member { name, path })
            .collect())
    }
}

/// Asks Proxmox's storage manager for the path of a volume.
fn proxmox_path(volume: &str) -> Option<PathBuf> {
    let output = Command::new("pvesm").args(["path", volume]).output().ok()?;
    let path = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    if path.is_absolute() && path.exists() {
        Some(path)
    } else {
        None
    }
}
