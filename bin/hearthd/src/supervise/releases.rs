//! Stores the builds of `hearthd` on a machine, and which of them is selected.
//!
//! The *installed* build is the program that the supervisor itself runs. Other builds are uploaded for an
//! upgrade, and are kept in one directory together with the selection.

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

/// Name of the process that receives uploaded releases, and of its subdirectory in the data directory.
pub(crate) const KINDLING: &str = "kindling";
const SELECTION_FILE: &str = "choice.json";
const SELECTION_FORMAT: Format = Format::new("the release selection", 1);

/// The release selection, which is stored durably and survives a power failure.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Selection {
    /// Size and modification time of the installed program. If they change, the selection is reset, so that a
    /// newly installed program runs.
    pub(super) installed: (u64, i64),
    /// The release that the node's processes run.
    pub(super) running: Release,
    /// The release that ran before the last successful upgrade.
    pub(super) previous: Option<Release>,
    /// Why the last upgrade was rolled back.
    pub(super) failure: Option<String>,
    /// Whether an upgrade is in progress. Some processes may then already run the new release.
    pub(super) is_trying: bool,
}

pub(super) struct ReleaseStore {
    directory: PathBuf,
    installed_program: PathBuf,
    pub(super) selection: Selection,
}

impl ReleaseStore {
    pub(super) fn open(data_dir: &Path) -> Result<ReleaseStore> {
        let directory = data_dir.join(KINDLING).join(RELEASES_DIR);
        let installed_program = std::env::current_exe().context("cannot find this program")?;
        let metadata = fs::metadata(&installed_program)?;
        let fingerprint = (metadata.len(), metadata.mtime());
        let path = directory.join(SELECTION_FILE);
        let mut selection = match fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Selection::default(),
            Err(error) => return Err(error.into()),
            Ok(text) => {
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
            installed_program,
            selection,
        })
    }

    /// Binds the socket on which the supervisor receives upgrade requests.
    pub(super) fn listen(&self) -> Result<UnixListener> {
        durable::create_dir_all(&self.directory, durable::PRIVATE_DIR_MODE)
            .and_then(|()| hearth_service::socket::bind(&self.directory.join(SOCKET)))
            .with_context(|| format!("cannot listen in {}", self.directory.display()))
    }

    /// Returns the path of a release's `hearthd` binary.
    pub(super) fn program(&self, release: &Release) -> PathBuf {
        match release.file_name() {
            Some(uploaded_file) => self.directory.join(uploaded_file),
            None => self.installed_program.clone(),
        }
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
        let Ok(entries) = fs::read_dir(&self.directory) else {
            return;
        };
        for entry in entries.flatten() {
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
        // The harness runs this test again under strace, and checks that all writes were durable by the time
        // of `acknowledge`. Only the traced run gets a scenario.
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

        // A different recorded modification time looks like a newly installed program.
        store
            .update_selection(|selection| selection.installed.1 += 1)
            .unwrap();
        assert_eq!(reopen().unwrap().running_program(), store.installed_program);

        // A damaged file is an error, not a reason to reset the selection.
        fs::write(store.directory.join(SELECTION_FILE), "{}").unwrap();
        assert!(reopen().is_err());
    }
}
