//! `hearth iam role` and `binding`: defines roles and grants them.

use anyhow::Result;
use iam_client::wire::{BindingView, NewBinding, NewRole, RoleChange, RoleView};

use super::authorization::{condition_text, parse_condition, scope_or_current_project};
use crate::cli::iam::{Binding, Role};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::output::{Row, note};

impl Row for BindingView {
    const HEADER: &'static [&'static str] = &["id", "subject", "role", "scope", "condition"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.id.to_string(),
            self.subject.clone(),
            self.role.clone(),
            self.on.clone(),
            condition_text(self.condition.as_ref()),
        ]
    }
}

impl Row for RoleView {
    const HEADER: &'static [&'static str] = &["name", "description", "actions"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.description.clone(),
            self.actions.join(" "),
        ]
    }
}

pub(super) async fn role(env: &Env, command: Role) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Role::List => listing::print(env, &aegis, async |aegis| aegis.roles().await).await,
        Role::Create { name, actions, on } => {
            let on = Some(on);
            let role = aegis.create_role(&NewRole { name, on, actions }).await?;
            env.out.list(&[role])
        }
        Role::Set { name, actions } => {
            let updated_role = aegis.change_role(name.as_ref(), &RoleChange { actions }).await?;
            env.out.list(&[updated_role])
        }
        Role::Delete { name } => {
            aegis.delete_role(name.as_ref()).await?;
            note(format!("deleted the role `{name}`"));
            Ok(())
        }
    }
}

pub(super) async fn binding(env: &Env, command: Binding) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Binding::List { scope } => {
            let scope = scope_or_current_project(env, scope)?;
            listing::print(env, &aegis, async |aegis| aegis.bindings(&scope).await).await
        }
        Binding::Create {
            subject,
            role,
            scope,
            when,
        } => {
            let binding = aegis
                .create_binding(&NewBinding {
                    subject,
                    role,
                    on: scope_or_current_project(env, scope)?,
                    condition: parse_condition(*when)?,
                })
                .await?;
            env.out.list(&[binding])
        }
        Binding::Delete { id } => {
            aegis.delete_binding(&id).await?;
            note(format!("deleted the role binding {id}"));
            Ok(())
        }
    }
}
