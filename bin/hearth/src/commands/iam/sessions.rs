//! `hearth iam session`: lists and ends users' sessions.

use anyhow::Result;
use hearth_service::clock::now_ms;
use iam_client::wire::{SignInKind, SignInView};

use super::duration::format_duration;
use crate::cli::iam::Session;
use crate::commands::env::Env;
use crate::commands::listing;
use crate::output::{Row, note};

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

pub(super) async fn run(env: &Env, command: Session) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Session::List { user } => {
            listing::print(env, &aegis, async |aegis| aegis.sessions(user.as_deref()).await).await
        }
        Session::End { id, user } => {
            aegis.end_session(user.as_deref(), &id).await?;
            note(format!("revoked the session {id}"));
            Ok(())
        }
    }
}
