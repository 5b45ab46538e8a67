//! `hearth iam`: dispatches the Aegis commands, and implements those for projects, service accounts, API
//! keys, sessions, roles and role bindings.

mod applications;
mod clients;
mod groups;
mod project_deletion;
pub(super) mod prompt;
mod providers;
pub(super) mod settings;
mod transfer;
pub(super) mod users;

use std::path::PathBuf;

use anyhow::Result;
use hearth_service::clock::now_ms;
use iam_client::AegisClient;
use iam_client::wire::{
    ApiKeyView, BindingView, KeyRotation, Limit, NewApiKey, NewBinding, NewProject, NewRole,
    NewServiceAccount, ProjectMove, ProjectView, PublicKeys, RoleChange, RoleView, ServiceAccountView,
    SignInKind, SignInView,
};

use super::Env;
use super::authorization::{condition_text, parse_condition, scope_or_current_project};
use super::session::aegis_for_credentials;
use crate::cli::iam::{Binding, Iam, Key, Project, Role, ScopeArgs, ServiceAccount, Session};
use crate::output::{Row, note};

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

impl Row for ServiceAccountView {
    const HEADER: &'static [&'static str] = &["name", "project", "client id", "disabled"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            self.project.clone(),
            self.id.to_string(),
            self.disabled.to_string(),
        ]
    }
}

/// Formats a duration in whole minutes, hours or days.
fn format_duration(ms: u64) -> String {
    let minutes = ms / 60_000;
    let hours = minutes / 60;
    match hours {
        0 => format!("{minutes} min"),
        1..48 => format!("{hours} h"),
        _ => format!("{} d", hours / 24),
    }
}

impl Row for ApiKeyView {
    const HEADER: &'static [&'static str] = &["id", "name", "subject", "limited to", "expires in"];
    fn cells(&self) -> Vec<String> {
        let restriction = self.limit.as_ref();
        vec![
            self.id.to_string(),
            self.name.to_string(),
            self.subject.clone(),
            restriction
                .map(|limit| format!("{} on {}", limit.role, limit.on))
                .unwrap_or_default(),
            format_duration((self.expires_s * 1000).saturating_sub(now_ms())),
        ]
    }
}

impl Row for SignInView {
    const HEADER: &'static [&'static str] = &["id", "client", "address", "age", "expires in"];
    fn cells(&self) -> Vec<String> {
        let now_ms = now_ms();
        let client = match self.kind {
            SignInKind::Browser => "browser".to_owned(),
            SignInKind::Cluster | SignInKind::Program => self.program.clone(),
        };
        vec![
            self.id.clone(),
            client,
            self.address.clone().unwrap_or_default(),
            format_duration(now_ms.saturating_sub(self.began_ms)),
            format_duration(self.end_ms.saturating_sub(now_ms)),
        ]
    }
}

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

pub(crate) async fn run(env: &Env, command: Iam) -> Result<()> {
    match command {
        Iam::User(command) => users::run(env, command).await,
        Iam::Profile(command) => users::profile(env, command).await,
        Iam::SshKey(command) => users::ssh_key(env, command).await,
        Iam::RecoverAdmin { name, password_stdin } => {
            users::recover_administrator(env, &name, password_stdin).await
        }
        Iam::Group(command) => groups::run(env, command).await,
        Iam::Directory(command) => settings::directory(env, command).await,
        Iam::Smtp(command) => settings::smtp(env, command).await,
        Iam::Settings(command) => settings::run(env, command).await,
        Iam::Project(command) => project(env, command).await,
        Iam::ServiceAccount(command) => service_account(env, command).await,
        Iam::Client(command) => clients::run(env, command).await,
        Iam::Application(command) => applications::run(env, command).await,
        Iam::Session(command) => session(env, command).await,
        Iam::Binding(command) => binding(env, command).await,
        Iam::Role(command) => role(env, command).await,
        Iam::Key(command) => key(env, command).await,
        Iam::RotateSigningKey { at_once } => {
            let aegis = env.context.aegis().await?;
            aegis.rotate_signing_key(&KeyRotation { at_once }).await?;
            if at_once {
                env.context.invalidate_access_token()?;
            }
            note("rotated the signing key; existing tokens stay valid unless --at-once was used");
            Ok(())
        }
        Iam::Authority(command) => super::trust::authority(env, command).await,
        Iam::Issuer(command) => super::trust::issuer(env, command).await,
        Iam::Provider(command) => providers::run(env, command).await,
        Iam::Link(command) => super::trust::link(env, command).await,
        Iam::Audit(list) => super::audit::list(env, *list).await,
        other => super::authorization::run(env, other).await,
    }
}

/// Returns a client for one step of a command that sends several requests. Each step needs its own
/// idempotency key.
fn client_for_step(env: &Env, aegis: &AegisClient, name: &str) -> AegisClient {
    match &env.global.idempotency_key {
        Some(key) => aegis.with_idempotency_key(&format!("{key}-{name}")),
        None => aegis.clone(),
    }
}

async fn project(env: &Env, command: Project) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Project::List { deleted: true } => env.out.list(&aegis.deleted_projects().await?),
        Project::List { deleted: false } => env.out.list(&aegis.projects().await?),
        Project::Create {
            name,
            organisation,
            folder,
        } => {
            let request = NewProject {
                name,
                organisation,
                folder,
            };
            env.out.list(&[aegis.create_project(&request).await?])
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

fn public_keys(files: &[PathBuf]) -> Result<PublicKeys> {
    let read = |path: &PathBuf| crate::commands::text_file::read("public key file", path);
    let keys = files.iter().map(read).collect::<Result<_>>()?;
    Ok(PublicKeys { keys })
}

async fn service_account(env: &Env, command: ServiceAccount) -> Result<()> {
    let aegis = env.context.aegis().await?;
    let project = env.project()?.to_string();
    match command {
        ServiceAccount::List => env.out.list(&aegis.service_accounts(&project).await?),
        ServiceAccount::Create { name } => {
            let account = aegis
                .create_service_account(&project, &NewServiceAccount { name })
                .await?;
            env.out.list(&[account])
        }
        ServiceAccount::Secret { name } => {
            let aegis = aegis_for_credentials(env).await?;
            let secret = aegis.create_secret(&project, name.as_ref()).await?;
            let fields = [
                ("client id", secret.client_id.clone()),
                ("client secret", secret.client_secret.clone()),
            ];
            env.out.show(&secret, &fields)
        }
        ServiceAccount::Keys { name, files } => {
            let keys = public_keys(&files)?;
            let aegis = aegis_for_credentials(env).await?;
            aegis.set_account_keys(&project, name.as_ref(), &keys).await?;
            note(format!("`{name}` has {} public keys", keys.keys.len()));
            Ok(())
        }
        ServiceAccount::Delete { name } => {
            aegis.delete_service_account(&project, name.as_ref()).await?;
            note(format!(
                "deleted the service account `{name}` of project `{project}`"
            ));
            Ok(())
        }
    }
}

async fn key(env: &Env, command: Key) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Key::List { subject } => env.out.list(&aegis.api_keys(subject.as_deref()).await?),
        Key::Create {
            name,
            subject,
            days,
            role,
            on,
        } => {
            let limit = match role {
                None => None,
                Some(role) => Some(Limit {
                    role,
                    on: scope_or_current_project(env, ScopeArgs { on })?,
                }),
            };
            let request = NewApiKey {
                name,
                subject,
                days: Some(days),
                limit,
            };
            let api_key = aegis_for_credentials(env).await?.create_api_key(&request).await?;
            let fields = [
                ("id", api_key.key.id.to_string()),
                ("subject", api_key.key.subject.clone()),
                ("key", api_key.secret.clone()),
            ];
            env.out.show(&api_key, &fields)
        }
        Key::Revoke { id } => {
            aegis.revoke_api_key(&id).await?;
            note(format!("revoked the API key {id}"));
            Ok(())
        }
    }
}

async fn session(env: &Env, command: Session) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Session::List { user } => env.out.list(&aegis.sign_ins(user.as_deref()).await?),
        Session::End { id, user } => {
            aegis.end_sign_in(user.as_deref(), &id).await?;
            note(format!("revoked the session {id}"));
            Ok(())
        }
    }
}

async fn role(env: &Env, command: Role) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Role::List => env.out.list(&aegis.roles().await?),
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

async fn binding(env: &Env, command: Binding) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Binding::List { place: on } => env
            .out
            .list(&aegis.bindings(&scope_or_current_project(env, on)?).await?),
        Binding::Create {
            subject,
            role,
            place: on,
            when,
        } => {
            let binding = aegis
                .create_binding(&NewBinding {
                    subject,
                    role,
                    on: scope_or_current_project(env, on)?,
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
