//! `hearth iam`: dispatches the commands of Aegis, the identity service.

mod api_keys;
mod applications;
mod authorization;
mod client_scopes;
mod clients;
mod duration;
mod groups;
mod idempotency;
mod project_deletion;
mod projects;
mod providers;
mod realms;
mod roles;
mod service_accounts;
mod sessions;
mod settings;
mod transfer;
mod trust;
pub(super) mod users;

use anyhow::Result;
use iam_client::wire::KeyRotation;

use self::roles::{binding, role};
use super::audit;
use super::env::Env;
use crate::cli::iam::Iam;
use crate::output::note;

pub(super) async fn run(env: &Env, command: Iam) -> Result<()> {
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
        Iam::Project(command) => projects::run(env, command).await,
        Iam::ServiceAccount(command) => service_accounts::run(env, command).await,
        Iam::Client(command) => clients::run(env, command).await,
        Iam::ClientScope(command) => client_scopes::run(env, command).await,
        Iam::Realm(command) => realms::run(env, command).await,
        Iam::Application(command) => applications::run(env, command).await,
        Iam::Session(command) => sessions::run(env, command).await,
        Iam::Binding(command) => binding(env, command).await,
        Iam::Role(command) => role(env, command).await,
        Iam::Key(command) => api_keys::run(env, command).await,
        Iam::RotateSigningKey { at_once } => {
            let aegis = env.context.aegis().await?;
            aegis.rotate_signing_key(&KeyRotation { at_once }).await?;
            if at_once {
                env.context.invalidate_access_token()?;
            }
            note("rotated the signing key; existing tokens stay valid unless --at-once was used");
            Ok(())
        }
        Iam::Authority(command) => trust::authority(env, command).await,
        Iam::Issuer(command) => trust::issuer(env, command).await,
        Iam::Provider(command) => providers::run(env, command).await,
        Iam::Link(command) => trust::link(env, command).await,
        Iam::Audit(list) => audit::list(env, *list).await,
        other => authorization::run(env, other).await,
    }
}
