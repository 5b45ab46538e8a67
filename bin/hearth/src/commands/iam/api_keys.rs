//! `hearth iam api-key`: lists, creates and revokes API keys.

use anyhow::Result;
use hearth_service::clock::now_ms;
use iam_client::wire::{AccessLimit, ApiKeyView, NewApiKey};

use super::authorization::scope_or_current_project;
use super::duration::format_duration;
use crate::cli::iam::{Key, ScopeArgs};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::output::{Row, note};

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

pub(super) async fn run(env: &Env, command: Key) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Key::List { subject } => {
            listing::print(env, &aegis, async |aegis| {
                aegis.api_keys(subject.as_deref()).await
            })
            .await
        }
        Key::Create {
            name,
            subject,
            days,
            role,
            on,
        } => {
            let limit = match role {
                None => None,
                Some(role) => Some(AccessLimit {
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
