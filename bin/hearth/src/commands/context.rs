//! `hearth context`: manages the saved cluster connections and selects the current one.

use std::path::PathBuf;

use anyhow::Result;
use serde::Serialize;

use super::env::Env;
use super::session;
use crate::cli::context::Context as Command;
use crate::context::{Context, Settings};
use crate::output::{Row, note};

/// A context without its secrets.
#[derive(Serialize)]
struct Summary {
    name: String,
    current: bool,
    url: String,
    project: String,
    credential: Option<&'static str>,
    ca_file: PathBuf,
}

impl Row for Summary {
    const HEADER: &'static [&'static str] = &["name", "current", "url", "project", "credential"];

    fn cells(&self) -> Vec<String> {
        let current = if self.current { "yes" } else { "no" };
        vec![
            self.name.clone(),
            current.to_owned(),
            self.url.clone(),
            self.project.clone(),
            self.credential.unwrap_or("-").to_owned(),
        ]
    }
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let selected = env.context.selected_name()?;
    let summarize = |(name, settings): (String, Settings)| Summary {
        current: name == selected,
        name,
        url: settings.aegis,
        project: settings.project,
        // An API key is saved as a session that has no refresh token.
        credential: settings.session.map(|session| {
            if session.refresh_token.is_some() {
                "session"
            } else {
                "api_key"
            }
        }),
        ca_file: settings.ca,
    };
    match command {
        Command::List => {
            let summaries: Vec<Summary> = env.context.list()?.into_iter().map(summarize).collect();
            env.out.list(&summaries)?;
        }
        Command::Show { name } => {
            let name = name.unwrap_or_else(|| selected.clone());
            let context_summary = summarize((name.clone(), env.context.get(&name)?));
            // Show the list's columns as fields, and add the CA file.
            let mut fields = Vec::from_iter(Summary::HEADER.iter().copied().zip(context_summary.cells()));
            fields.push(("ca file", context_summary.ca_file.display().to_string()));
            env.out.show(&context_summary, &fields)?;
        }
        Command::Use { name } => {
            env.context.select(&name)?;
            note(format!("switched to the context `{name}`"));
            warn_if_overridden("HEARTH_CONTEXT", &name);
        }
        Command::SetProject { name } => {
            env.context.set_project(&name)?;
            note(format!("the context `{selected}` now uses the project `{name}`"));
            warn_if_overridden("HEARTH_PROJECT", name.as_str());
        }
        Command::Rename { name, new_name } => {
            env.context.rename(&name, &new_name)?;
            note(format!("renamed the context `{name}` to `{new_name}`"));
        }
        Command::Delete { name } => {
            // A failed logout is only a warning, because the context's cluster may no longer exist.
            if env.context.get(&name)?.session.is_some()
                && let Err(error) = session::logout(&Context::new(Some(name.clone()))).await
            {
                note(format!("warning: {error:#}"));
            }
            env.context.delete(&name)?;
            note(format!("deleted the context `{name}`"));
        }
    }
    Ok(())
}

fn warn_if_overridden(variable: &str, saved: &str) {
    if std::env::var_os(variable).is_some_and(|value| value != saved) {
        note(format!("warning: {variable} overrides this while it is set"));
    }
}
