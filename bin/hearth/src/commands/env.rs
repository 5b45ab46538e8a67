//! What every command runs with: the output format, the context and the global options.

use std::path::PathBuf;

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;

use crate::cli::Global;
use crate::context::Context;
use crate::output::{DetailMode, Format, Output};

/// The output format, context and global options that every command receives.
#[derive(Clone)]
pub(crate) struct Env {
    pub(crate) out: Output,
    pub(crate) context: Context,
    pub(crate) global: Global,
}

impl Env {
    /// Returns a PlasmaVMC client that acts as the signed-in user.
    pub(crate) async fn plasmavmc(&self) -> Result<PlasmaClient> {
        self.context.plasmavmc().await
    }

    /// Returns an environment whose detail views list only what differs from the one that `show` produces now. Call
    /// this before an update. If `show` fails, as it does for a user who may not read, all fields are listed.
    pub(crate) async fn comparing(&self, show: impl AsyncFnOnce(&Env) -> Result<()>) -> Env {
        let mut env = self.clone();
        if self.out.format != Format::Table {
            return env;
        }
        // Leaking the fields, once per process, lets `Output` be `Copy`.
        let recording = &*Box::leak(Box::default());
        env.out.details = DetailMode::Record(recording);
        let _ = show(&env).await;
        env.out.details = recording.get().map_or(DetailMode::Print, DetailMode::Compare);
        env
    }

    /// Returns the project that the user selected, or else the context's default project.
    pub(crate) fn project(&self) -> Result<Name> {
        self.context.project(self.global.project.as_ref())
    }
}

/// Returns the data directory: `--data-dir` if set, otherwise /var/lib/hearth for root and a directory under
/// `XDG_DATA_HOME` for other users.
pub(super) fn data_dir(global: &Global) -> PathBuf {
    if let Some(dir) = &global.data_dir {
        return dir.clone();
    }
    #[cfg(target_os = "linux")]
    if nix::unistd::geteuid().is_root() {
        return "/var/lib/hearth".into();
    }
    let home = std::env::var_os("XDG_DATA_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/share")));
    home.unwrap_or_else(std::env::temp_dir).join("hearth")
}
