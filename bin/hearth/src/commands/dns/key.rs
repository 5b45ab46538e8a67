//! `hearth dns tsig-key`: manages TSIG keys.

use anyhow::Result;
use flashdns_client::DnsClient;
use flashdns_client::keys::{CreateKey, KeyDetails};
use hearth_types::ErrorKind;

use crate::cli::dns::DnsKey;
use crate::commands::env::Env;
use crate::commands::input::text_file::secret_from_stdin;
use crate::commands::listing;
use crate::commands::session::credentials_token;
use crate::output::format_labels;
use crate::output::{Row, note};
use flashdns_client::keys::KeyUpdate;

impl Row for KeyDetails {
    const HEADER: &'static [&'static str] = &["name", "algorithm", "owner", "transfer", "limits", "state"];

    fn cells(&self) -> Vec<String> {
        let project = Vec::from_iter(self.project.iter().map(ToString::to_string));
        let mut limits = Vec::new();
        for (label, values) in [
            ("project", &project),
            ("zones", &self.zones),
            ("names", &self.names),
            ("types", &self.types),
        ] {
            if !values.is_empty() {
                limits.push(format!("{label} {}", values.join(",")));
            }
        }
        vec![
            self.name.clone(),
            self.algorithm.clone(),
            self.owner.clone(),
            if self.transfer { "yes" } else { "no" }.to_owned(),
            limits.join("; "),
            if self.revoked { "revoked" } else { "active" }.to_owned(),
        ]
    }
}

/// Creates a key. A server may refuse the ordinary access token for this, because a key outlives the token.
/// The request is then repeated with a token for creating DNS keys, which needs a recent sign-in.
async fn create(
    env: &Env,
    client: &DnsClient,
    key: &CreateKey,
) -> Result<flashdns_client::types::CreatedTsigKey> {
    match client.create_key_with(key).await {
        Err(error) if error.kind() == Some(ErrorKind::Unauthenticated) => {
            let token = credentials_token(env, iam_client::DNS_KEYS_AUDIENCE).await?;
            let client = env.context.flashdns_with_token(&token).await?;
            Ok(client.create_key_with(key).await?)
        }
        result => Ok(result?),
    }
}

fn show(env: &Env, key: &KeyDetails) -> Result<()> {
    let mut fields = Vec::from_iter(KeyDetails::HEADER.iter().copied().zip(key.cells()));
    fields.push(("labels", format_labels(&key.labels)));
    env.out.show(key, &fields)
}

pub(super) async fn run(env: &Env, client: &DnsClient, command: DnsKey) -> Result<()> {
    match command {
        DnsKey::List => listing::print(env, client, async |client| client.list_key_details().await).await,
        DnsKey::Show { name } => show(env, &client.get_key(&name).await?),
        DnsKey::Update { name, labels } => {
            let mut update = KeyUpdate::default();
            update.labels = labels.patch()?;
            let env = &env
                .comparing(async |env| show(env, &client.get_key(&name).await?))
                .await;
            show(env, &client.update_key(&name, &update).await?)
        }
        DnsKey::Create {
            name,
            algorithm,
            secret_stdin,
            transfer,
            listed_only,
            project_only,
            zones,
            names,
            types,
            labels,
        } => {
            let mut key = CreateKey::default();
            key.name = name;
            key.algorithm = algorithm;
            key.transfer = transfer;
            key.zones = zones;
            key.names = names;
            key.types = types;
            key.labels = labels.parse()?;
            if secret_stdin {
                // Base64 has no whitespace, but a secret that was copied or wrapped often does.
                key.secret = Some(secret_from_stdin()?.split_whitespace().collect());
            }
            if project_only {
                key.project = Some(env.project()?);
            }
            key.listed_only = listed_only;
            let created = create(env, client, &key).await?;
            let fields = [
                ("name", created.name.clone()),
                ("algorithm", created.algorithm.clone()),
                ("secret", created.secret.clone()),
            ];
            env.out.show(&created, &fields)
        }
        DnsKey::Delete { name } => {
            client.delete_key(&name).await?;
            note(format!("deleted the key `{name}`"));
            Ok(())
        }
    }
}
