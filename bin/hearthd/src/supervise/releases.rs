//! Stores the builds of `hearthd` on a machine, and which of them is selected.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use hearth_disk::durable;
use hearth_service::format::Format;
use hearth_service::pki::write_private;
use kindling_client::release::{FOLDER, Release, SOCKET};
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;

/// Name of the process that receives uploaded releases, and of its directory.
pub(crate) const KINDLING: &str = "kindling";
const CHOICE: &str = "choice.json";
const CHOICE_FORMAT: Format = Format::new("the release selection", 1);

/// The release selection, which is stored durably and survives a power failure.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Selection {
    /// Size and modification time of the installed program. If they change, the selection is reset, so that a
    /// newly installed program runs.
    pub(super) installed: (u64, i64),
    pub(super) running: Release,
    pub(super) previous: Option<Release>,
    pub(super) failure: Option<String>,
    /// Whether a trial is in progress, so that some processes may run a release other than `running`.
    pub(super) is_trying: bool,
}

pub(super) struct ReleaseStore {
    folder: PathBuf,
    installed: PathBuf,
    pub(super) selection: Selection,
}

impl ReleaseStore {
    pub(super) fn open(data_dir: &Path) -> Result<ReleaseStore> {
        let folder = data_dir.join(KINDLING).join(FOLDER);
        let installed = std::env::current_exe().context("cannot find this program")?;
        let stamp = fs::metadata(&installed).map(|file| (file.len(), file.mtime()))?;
        let path = folder.join(CHOICE);
        let mut selection = match fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Selection::default(),
            text => {
                let text = text?;
                CHOICE_FORMAT.check_json(path.display(), "version", &text)?;
                serde_json::from_slice(&text).with_context(|| format!("cannot read {}", path.display()))?
            }
        };
        if selection.installed != stamp {
            selection = Selection {
                installed: stamp,
                ..Selection::default()
            };
        }
        Ok(ReleaseStore {
            folder,
            installed,
            selection,
        })
    }

    /// Binds the socket on which the supervisor receives upgrade requests.
    pub(super) fn listen(&self) -> Result<UnixListener> {
        let made = durable::create_dir_all(&self.folder, durable::PRIVATE_DIR);
        made.and_then(|()| hearth_service::socket::bind(&self.folder.join(SOCKET)))
            .with_context(|| format!("cannot listen in {}", self.folder.display()))
    }

    pub(super) fn program(&self, release: &Release) -> PathBuf {
        release
            .file_name()
            .map_or_else(|| self.installed.clone(), |name| self.folder.join(name))
    }

    pub(super) fn running(&self) -> PathBuf {
        self.program(&self.selection.running)
    }

    /// Applies `change` to the selection. The file is written first, so that memory never holds a selection
    /// that a crash would lose.
    pub(super) fn select(&mut self, change: impl FnOnce(&mut Selection)) -> Result<()> {
        let mut selection = self.selection.clone();
        change(&mut selection);
        write_private(&self.folder.join(CHOICE), &serde_json::to_vec(&selection)?)?;
        self.selection = selection;
        Ok(())
    }

    /// Removes all programs except the running and the previous release.
    pub(super) fn prune(&self) {
        let previous = self.selection.previous.as_ref().and_then(Release::file_name);
        let kept = [
            Some(CHOICE),
            Some(SOCKET),
            self.selection.running.file_name(),
            previous,
        ];
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            if !kept.contains(&entry.file_name().to_str()) {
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
        let folder = dir.path().join(KINDLING).join(FOLDER);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join(CHOICE), r#"{"version":2}"#).unwrap();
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
        store.select(|selection| selection.is_trying = true).unwrap();
        scenario.acknowledge("select");
    }

    #[test]
    fn pruning_keeps_the_running_release_and_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = ReleaseStore::open(dir.path()).unwrap();
        let [old, previous, running] = [1, 2, 3].map(|byte| Release::of([byte; 32]));
        let kept = [
            store.program(&previous),
            store.program(&running),
            store.folder.join(CHOICE),
            store.folder.join(SOCKET),
        ];
        fs::create_dir_all(&store.folder).unwrap();
        for file in kept.iter().chain([&store.program(&old)]) {
            fs::write(file, "").unwrap();
        }
        store.selection.running = running;
        store.selection.previous = Some(previous);
        store.prune();
        assert!(!store.program(&old).exists());
        for file in kept {
            assert!(file.exists(), "{}", file.display());
        }
    }

    #[test]
    fn a_selection_holds_only_for_the_program_that_was_installed_then() {
        let dir = tempfile::tempdir().unwrap();
        let reopen = || ReleaseStore::open(dir.path());
        let mut store = reopen().unwrap();
        fs::create_dir_all(&store.folder).unwrap();
        store
            .select(|selection| selection.running = Release::of([1; 32]))
            .unwrap();
        assert_eq!(reopen().unwrap().running(), store.running());
        store.select(|selection| selection.installed.1 += 1).unwrap();
        assert_eq!(reopen().unwrap().running(), store.installed);
        fs::write(store.folder.join(CHOICE), "{}").unwrap();
        assert!(reopen().is_err());
    }
}
