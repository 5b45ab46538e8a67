//! Stores the builds of `hearthd` on a machine, and which of them is selected.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use hearth_disk::durable;
use hearth_service::format::Format;
use hearth_service::pki::write_private;
use kindling_client::release::{RELEASES_DIR, Release, SOCKET};
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;

/// Name of the process that receives uploaded releases, and of its directory.
pub(crate) const KINDLING: &str = "kindling";
const SELECTION_FILE: &str = "choice.json";
const SELECTION_FORMAT: Format = Format::new("the release selection", 1);

/// The release selection, which is stored durably and survives a power failure.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Selection {
    /// Size and modification time of the installed program. If they change, the selection is reset, so that a
    /// newly installed program runs.
    pub(super) installed: (u64, i64),
    pub(super) running: Release,
    pub(super) previous: Option<Release>,
    pub(super) failure: Option<String>,
    /// Whether another release is being tried, so that some processes may not run `running`.
    pub(super) is_trying: bool,
}

pub(super) struct ReleaseStore {
    directory: PathBuf,
    installed: PathBuf,
    pub(super) selection: Selection,
}

impl ReleaseStore {
    pub(super) fn open(data_dir: &Path) -> Result<ReleaseStore> {
        let directory = data_dir.join(KINDLING).join(RELEASES_DIR);
        let installed = std::env::current_exe().context("cannot find this program")?;
        let fingerprint = fs::metadata(&installed).map(|file| (file.len(), file.mtime()))?;
        let path = directory.join(SELECTION_FILE);
        let mut selection = match fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Selection::default(),
            text => {
                let text = text?;
                SELECTION_FORMAT.check_json(path.display(), "version", &text)?;
                serde_json::from_slice(&text).with_context(|| format!("cannot read {}", path.display()))?
            }
        };
        if selection.installed != fingerprint {
            selection = Selection {
                installed: fingerprint,
                ..Selection::default()
            };
        }
        Ok(ReleaseStore {
            directory,
            installed,
            selection,
        })
    }

    /// Binds the socket on which the supervisor receives upgrade requests.
    pub(super) fn listen(&self) -> Result<UnixListener> {
        let created = durable::create_dir_all(&self.directory, durable::PRIVATE_DIR_MODE);
        created
            .and_then(|()| hearth_service::socket::bind(&self.directory.join(SOCKET)))
            .with_context(|| format!("cannot listen in {}", self.directory.display()))
    }

    pub(super) fn program(&self, release: &Release) -> PathBuf {
        release
            .file_name()
            .map_or_else(|| self.installed.clone(), |name| self.directory.join(name))
    }

    pub(super) fn running_program(&self) -> PathBuf {
        self.program(&self.selection.running)
    }

    /// Applies `change` to the selection. The file is written first, so that memory never holds a selection
    /// that a crash would lose.
    pub(super) fn update_selection(&mut self, change: impl FnOnce(&mut Selection)) -> Result<()> {
        let mut selection = self.selection.clone();
        change(&mut selection);
        write_private(
            &self.directory.join(SELECTION_FILE),
            &serde_json::to_vec(&selection)?,
        )?;
        self.selection = selection;
        Ok(())
    }

    /// Removes all programs except the running and the previous release.
    pub(super) fn prune(&self) {
        let previous = self.selection.previous.as_ref().and_then(Release::file_name);
        let retained = [
            Some(SELECTION_FILE),
            Some(SOCKET),
            self.selection.running.file_name(),
            previous,
        ];
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            if !retained.contains(&entry.file_name().to_str()) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join(KINDLING).join(RELEASES_DIR);
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(SELECTION_FILE), r#"{"version":2}"#).unwrap();
        let error = ReleaseStore::open(dir.path()).err().unwrap().to_string();
        assert!(error.contains("choice.json` has format version 2"), "{error}");
    }

    #[tokio::test]
    async fn the_selected_release_survives_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let mut store = ReleaseStore::open(scenario.dir()).unwrap();
        let _listener = store.listen().unwrap();
        store
            .update_selection(|selection| selection.is_trying = true)
            .unwrap();
        scenario.acknowledge("select");
    }

    #[test]
    fn pruning_keeps_the_running_and_previous_releases() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = ReleaseStore::open(dir.path()).unwrap();
        let [old, previous, running] = [1, 2, 3].map(|byte| Release::from_sha256([byte; 32]));
        let retained = [
            store.program(&previous),
            store.program(&running),
            store.directory.join(SELECTION_FILE),
            store.directory.join(SOCKET),
        ];
        fs::create_dir_all(&store.directory).unwrap();
        for file in retained.iter().chain([&store.program(&old)]) {
            fs::write(file, "").unwrap();
        }
        store.selection.running = running;
        store.selection.previous = Some(previous);
        store.prune();
        assert!(!store.program(&old).exists());
        for file in retained {
            assert!(file.exists(), "{}", file.display());
        }
    }

    #[test]
    fn selection_is_reset_when_the_installed_program_changes() {
        let dir = tempfile::tempdir().unwrap();
        let reopen = || ReleaseStore::open(dir.path());
        let mut store = reopen().unwrap();
        fs::create_dir_all(&store.directory).unwrap();
        store
            .update_selection(|selection| selection.running = Release::from_sha256([1; 32]))
            .unwrap();
        assert_eq!(reopen().unwrap().running_program(), store.running_program());
        store
            .update_selection(|selection| selection.installed.1 += 1)
            .unwrap();
        assert_eq!(reopen().unwrap().running_program(), store.installed);
        fs::write(store.directory.join(SELECTION_FILE), "{}").unwrap();
        assert!(reopen().is_err());
    }
}
