//! What every command runs with: the output format, the context and the global options.

use std::path::PathBuf;

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use iam_client::wire::ProjectView;
use plasmavmc_client::PlasmaClient;

use crate::cli::Global;
use crate::context::Context;
use crate::failure::fail;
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

    /// Replaces an ID in `--project` with the project's name, which scopes and contexts need.
    pub(crate) async fn resolve_project_id(&mut self) -> Result<()> {
        let is_id = |project: &&Name| project.as_str().parse::<Name>().is_err();
        if let Some(id) = self.global.project.as_ref().filter(is_id) {
            self.global.project = Some(self.find_project(id).await?.name);
        }
        Ok(())
    }

    /// Looks up a project by its name or ID.
    pub(crate) async fn find_project(&self, reference: &Name) -> Result<ProjectView> {
        let projects = self.context.aegis().await?.projects().await?;
        let by_name = projects.iter().find(|project| project.name == *reference);
        let by_id = projects
            .iter()
            .find(|project| project.id.to_string() == reference.as_str());
        by_name.or(by_id).cloned().ok_or_else(|| {
            fail(
                ErrorKind::NotFound,
                format!("the project `{reference}` does not exist, or you do not have access to it"),
                "`hearth project list` shows your projects",
            )
        })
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
