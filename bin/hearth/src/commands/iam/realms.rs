//! `hearth iam realm`: manages the realms that were imported from Keycloak.

use anyhow::Result;
use iam_client::wire::{self, RealmUpdate};

use crate::cli::iam::client_scopes::Realm;
use crate::commands::env::Env;
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::output::{Row, note};

impl Row for wire::Realm {
    const HEADER: &'static [&'static str] = &["name", "issuer", "group"];
    fn cells(&self) -> Vec<String> {
        vec![self.name.clone(), self.issuer.clone(), self.group.clone()]
    }
}

fn show(env: &Env, realm: &wire::Realm) -> Result<()> {
    let mut keys = realm.imported_keys.join(", ");
    if !keys.is_empty() && !realm.keeps_issuer {
        keys.push_str(" (unused until the realm has its own issuer)");
    }
    let details = [
        ("name", realm.name.clone()),
        ("issuer", realm.issuer.clone()),
        ("group", realm.group.clone()),
        ("imported keys", keys),
    ];
    env.out.show(realm, &details)
}

pub(super) async fn run(env: &Env, command: Realm) -> Result<()> {
    match command {
        Realm::List => {
            let aegis = env.context.aegis().await?;
            listing::print(env, &aegis, async |aegis| aegis.realms().await).await
        }
        Realm::Show { name } => show(env, &env.context.aegis().await?.realm(&name).await?),
        Realm::Update {
            name,
            issuer,
            delete_imported_keys,
        } => {
            let mut update = RealmUpdate::default();
            update.issuer = issuer;
            update.delete_imported_keys = delete_imported_keys;
            let aegis = aegis_for_credentials(env).await?;
            let show_current = async |env: &Env| show(env, &aegis.realm(&name).await?);
            let env = env.comparing(show_current).await;
            show(&env, &aegis.update_realm(&name, &update).await?)
        }
        Realm::Delete { name } => {
            aegis_for_credentials(env).await?.delete_realm(&name).await?;
            note(format!("deleted the realm `{name}`; its users and groups stay"));
            Ok(())
        }
    }
}
