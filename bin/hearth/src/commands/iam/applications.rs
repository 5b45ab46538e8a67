//! `hearth iam application`: manages external applications that define their own permissions.

use anyhow::Result;
use iam_client::wire::{self, ApplicationSpec};

use super::clients::list_change;
use crate::cli::iam::sso::Application;
use crate::commands::env::Env;
use crate::commands::listing;
use crate::output::{Row, note};

impl Row for wire::Application {
    const HEADER: &'static [&'static str] = &["name", "scope", "resources", "actions"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            self.on.clone(),
            self.resources.len().to_string(),
            self.actions.join(" "),
        ]
    }
}

fn show(env: &Env, application: &wire::Application) -> Result<()> {
    let name = &application.name;
    let mut details = vec![("name", name.to_string()), ("scope", application.on.clone())];
    details.extend(
        application
            .actions
            .iter()
            .map(|action| ("permission", format!("{name}.{action}"))),
    );
    for resource in &application.resources {
        let tags: String = resource
            .tags
            .iter()
            .map(|(key, value)| format!(",{key}={value}"))
            .collect();
        details.push(("resource", format!("{}/{}{tags}", resource.kind, resource.id)));
    }
    env.out.show(application, &details)
}

pub(super) async fn run(env: &Env, command: Application) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Application::List => listing::print(env, &aegis, async |aegis| aegis.applications().await).await,
        Application::Show { name } => show(env, &aegis.application(&name).await?),
        Application::Set {
            name,
            actions,
            on,
            resource,
            no_resources,
        } => {
            let mut spec = ApplicationSpec::default();
            spec.actions = actions;
            spec.on = on;
            spec.resources = list_change(resource, no_resources)?;
            show(env, &aegis.set_application(&name, &spec).await?)
        }
        Application::Delete { name } => {
            aegis.delete_application(&name).await?;
            note(format!("deleted the application `{name}`"));
            Ok(())
        }
    }
}
