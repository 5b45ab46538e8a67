//! `hearth iam service-account`: manages service accounts and their credentials.

use std::path::PathBuf;

use anyhow::Result;
use iam_client::wire::{NewServiceAccount, PublicKeys, ServiceAccountView};

use crate::cli::iam::ServiceAccount;
use crate::commands::env::Env;
use crate::commands::input::text_file;
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::output::format_labels;
use crate::output::{Row, note};
use iam_client::labels::{Labeled, LabelsUpdate};

impl Row for Labeled<ServiceAccountView> {
    const HEADER: &'static [&'static str] = &["name", "project", "client id", "disabled", "labels"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            self.project.clone(),
            self.id.to_string(),
            self.disabled.to_string(),
            format_labels(&self.labels),
        ]
    }
}

pub(super) fn public_keys(files: &[PathBuf]) -> Result<PublicKeys> {
    let read = |path: &PathBuf| text_file::read("public key file", path);
    let keys = files.iter().map(read).collect::<Result<_>>()?;
    Ok(PublicKeys { keys })
}

pub(super) async fn run(env: &Env, command: ServiceAccount) -> Result<()> {
    let aegis = env.context.aegis().await?;
    let project = env.project()?.to_string();
    match command {
        ServiceAccount::List => {
            listing::print(env, &aegis, async |aegis| {
                aegis.labeled_service_accounts(&project).await
            })
            .await
        }
        ServiceAccount::Create { name, labels } => {
            let request = Labeled::new(NewServiceAccount { name }, labels.parse()?);
            env.out
                .list(&[aegis.create_labeled_service_account(&project, &request).await?])
        }
        ServiceAccount::Update { name, labels } => {
            let mut update = LabelsUpdate::default();
            update.labels = labels.patch()?;
            env.out.row(
                &aegis
                    .update_service_account(&project, name.as_str(), &update)
                    .await?,
            )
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
