//! `hearth project`: lists, creates, moves and deletes projects.

use anyhow::Result;
use iam_client::wire::{NewProject, ProjectMove, ProjectView};

use super::project_deletion;
use crate::cli::iam::Project;
use crate::commands::env::Env;
use crate::commands::listing;
use crate::output::Row;
use crate::output::format_labels;
use iam_client::labels::{Labeled, LabelsUpdate};

impl Row for ProjectView {
    const HEADER: &'static [&'static str] = &["name", "organisation", "folder", "id"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            self.organisation.clone(),
            self.folder.clone().unwrap_or_default(),
            self.id.to_string(),
        ]
    }
}

fn show(env: &Env, project: &Labeled<ProjectView>) -> Result<()> {
    let fields = Vec::from_iter(
        Labeled::<ProjectView>::HEADER
            .iter()
            .copied()
            .zip(project.cells()),
    );
    env.out.show(project, &fields)
}

impl Row for Labeled<ProjectView> {
    const HEADER: &'static [&'static str] = &["name", "organisation", "folder", "id", "labels"];
    fn cells(&self) -> Vec<String> {
        [self.value.cells(), vec![format_labels(&self.labels)]].concat()
    }
}

pub(super) async fn run(env: &Env, command: Project) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Project::List { deleted: true } => {
            listing::print(env, &aegis, async |aegis| aegis.deleted_projects().await).await
        }
        Project::List { deleted: false } => {
            listing::print(env, &aegis, async |aegis| aegis.labeled_projects().await).await
        }
        Project::Create {
            name,
            organisation,
            folder,
            labels,
        } => {
            let request = NewProject {
                name,
                organisation,
                folder,
            };
            let request = Labeled::new(request, labels.parse()?);
            env.out.list(&[aegis.create_labeled_project(&request).await?])
        }
        Project::Show { name } => show(env, &aegis.labeled_project(name.as_str()).await?),
        Project::Update { name, labels } => {
            let mut update = LabelsUpdate::default();
            update.labels = labels.patch()?;
            let env = &env
                .comparing(async |env| show(env, &aegis.labeled_project(name.as_str()).await?))
                .await;
            show(env, &aegis.update_project(name.as_str(), &update).await?)
        }
        Project::Delete { name, force } => project_deletion::delete(env, &name, force).await,
        Project::Undelete {
            name,
            new_name,
            without_bindings,
        } => project_deletion::undelete(env, &name, new_name, without_bindings).await,
        Project::Purge { id } => project_deletion::purge(env, id).await,
        Project::Move {
            name,
            organisation,
            folder,
        } => {
            let destination = ProjectMove { organisation, folder };
            env.out
                .list(&[aegis.move_project(name.as_ref(), &destination).await?])
        }
    }
}
