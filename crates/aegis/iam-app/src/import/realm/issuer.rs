//! Imports the realm itself: its issuer and its signing keys.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hearth_service::clock::now_ms;
use hearth_service::error::ApiError;
use iam_authn::names::client_label;
use iam_authn::openid::RsaKey;
use serde_json::Value;

use super::dry_run::DryRun;
use super::file::{Realm, setting_value};
use super::groups::users_key;
use crate::errors::invalid;
use crate::mutate::WithRevision;
use crate::openid::realms::{MAX_REALMS, checked_issuer};
use crate::store::realm_records::{RealmKeyRecord, RealmRecord};
use crate::store::records::VERSION;

/// Maximum number of imported keys of a realm.
const MAX_KEYS: usize = 10;

/// Returns whether a key provider's key signs tokens with RS256, or has done so.
fn is_rs256_provider(provider: &Value) -> bool {
    let setting = |key: &str| setting_value(&provider["config"][key]);
    matches!(provider["providerId"].as_str(), Some("rsa" | "rsa-generated"))
        && setting("enabled") != "false"
        && !setting("keyUse").eq_ignore_ascii_case("enc")
        && matches!(setting("algorithm").as_str(), "" | "RS256")
}

/// Reads a provider's key. The admin console exports none.
fn read_key(provider: &Value) -> Option<RealmKeyRecord> {
    let setting = |key: &str| setting_value(&provider["config"][key]);
    let pem = setting("privateKey");
    let lines = pem.lines().filter(|line| !line.starts_with("-----"));
    let key: String = lines.flat_map(str::split_whitespace).collect();
    let kid = Some(setting("kid")).filter(|kid| !kid.is_empty());
    let parsed = RsaKey::from_der(kid.as_deref(), &STANDARD.decode(&key).ok()?)?;
    Some(RealmKeyRecord {
        kid: parsed.kid().to_owned(),
        key,
        active: setting("active") != "false",
    })
}

impl Realm {
    /// Returns the keys that sign with RS256, the one that Keycloak uses first.
    fn signing_keys(&self, notes: &mut Vec<String>) -> Vec<RealmKeyRecord> {
        let providers = self.components["org.keycloak.keys.KeyProvider"].as_array();
        let mut providers = Vec::from_iter(
            providers
                .into_iter()
                .flatten()
                .filter(|provider| is_rs256_provider(provider)),
        );
        providers.sort_by_key(|provider| {
            let config = &provider["config"];
            let priority = setting_value(&config["priority"])
                .parse::<i64>()
                .unwrap_or_default();
            (
                setting_value(&config["active"]) == "false",
                std::cmp::Reverse(priority),
            )
        });
        let keys = Vec::from_iter(
            providers
                .iter()
                .take(MAX_KEYS)
                .filter_map(|provider| read_key(provider)),
        );
        if keys.len() < providers.len() {
            let note = "a signing key is missing from the file or has fewer than 2048 bits; `kc.sh export` writes the keys";
            notes.push(note.to_owned());
        }
        keys
    }

    /// Returns the issuer that the realm's frontend URL gives it.
    fn issuer(&self, notes: &mut Vec<String>) -> Option<String> {
        let frontend_url = setting_value(&self.attributes["frontendUrl"]);
        if frontend_url.is_empty() {
            return None;
        }
        let name = iam_authn::redirect::encode(&self.realm);
        let url = format!("{}/realms/{name}", frontend_url.trim_end_matches('/'));
        let issuer = checked_issuer(&self.realm, &url);
        if let Err(error) = &issuer {
            notes.push(format!(
                "the setting `frontendUrl` is not kept: {}",
                error.message
            ));
        }
        issuer.ok()
    }
}

impl DryRun<'_> {
    /// Queues the write of a realm's record, unless it is stored already.
    pub(super) fn plan_realm_write(&mut self, record: RealmRecord) -> Result<(), ApiError> {
        let existing = self.existing_realms.get(&record.name);
        if existing.is_none() && self.existing_realms.len() + self.realm_writes.len() >= MAX_REALMS {
            return Err(invalid(format!("the limit is {MAX_REALMS} realms")).hint("delete one first"));
        }
        if existing.is_none_or(|existing| existing.value != record) {
            self.realm_writes.push(WithRevision {
                revision: existing.map_or(0, |existing| existing.revision),
                value: record,
            });
        }
        Ok(())
    }

    /// Plans the record of the file's realm. A repeated import keeps the issuer, and follows a change of keys.
    pub(super) fn plan_realm(&mut self) -> Result<RealmRecord, ApiError> {
        let realm = self.realm;
        let users = self.groups.id(&users_key(&realm.realm));
        let users = users.ok_or_else(|| invalid("the group for the realm's users cannot be created"))?;
        let mut notes = Vec::new();
        let mut record = match self.existing_realms.get(&realm.realm) {
            Some(existing) => RealmRecord {
                users,
                ..existing.value.clone()
            },
            None => RealmRecord {
                v: VERSION,
                name: realm.realm.clone(),
                users,
                issuer: realm.issuer(&mut notes),
                keys: Vec::new(),
                keys_deleted: false,
                client_ids: Default::default(),
                created_ms: now_ms(),
            },
        };
        let keys = realm.signing_keys(&mut notes);
        if !keys.is_empty() && !record.keys_deleted {
            record.keys = keys;
        }
        for client in &realm.clients {
            if let Some(label) = client_label(&client.client_id) {
                record.client_ids.insert(label.into(), client.client_id.clone());
            }
        }

        for note in notes {
            self.skipped.add("realm", &realm.realm, note);
        }
        self.plan_realm_write(record.clone())?;
        Ok(record)
    }
}
