//! Management of realms. Only an import creates one.

use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::redirect::{decode, encode};
use iam_authz::ResourceRef;
use iam_client::wire::{Realm, RealmUpdate};
use iam_client::{OpContext, Snapshot};

use super::client_settings::{check_uri, group_name, require_client_scopes};
use crate::aegis::Aegis;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::require_administrator;
use crate::store::realm_records::{REALMS, RealmRecord, client_scopes_prefix, realm_key};
use crate::store::{Commit, StoreError, StoredEntry};

pub(crate) const MAX_REALMS: usize = 100;
/// Maximum number of clients listed in an error message.
const MAX_LISTED_CLIENTS: usize = 10;

/// Validates the issuer of the realm `name`. Its path must be one that Aegis serves.
pub(crate) fn checked_issuer(name: &str, text: &str) -> Result<String, ApiError> {
    let url = text.trim_end_matches('/');
    let allow_http = false;
    let is_valid_url = check_uri(url, allow_http).is_ok();
    let (server, encoded_name) = url.rsplit_once("/realms/").unwrap_or_default();
    let origin = server
        .strip_suffix("/auth")
        .filter(|rest| rest.contains("://"))
        .unwrap_or(server);
    let is_origin = origin.starts_with("http") && origin.matches('/').count() == 2 && !origin.contains('?');
    if !is_valid_url || !is_origin || decode(encoded_name).as_deref() != Some(name) {
        let name = encode(name);
        let hint = format!("use https://HOST/realms/{name} or https://HOST/auth/realms/{name}");
        return Err(invalid(format!("`{url:.200}` is not an issuer of this realm")).hint(hint));
    }
    Ok(url.to_owned())
}

/// Returns the error for deleting something that `clients` still use.
pub(super) fn still_used(what: &str, clients: &[String], hint: &str) -> ApiError {
    let clients = hearth_text::format::list(clients, MAX_LISTED_CLIENTS);
    ApiError::new(
        ErrorKind::FailedPrecondition,
        format!("{what} is used by the clients {clients}"),
    )
    .hint(hint)
}

impl Aegis {
    fn realm_view(&self, snapshot: &Snapshot, record: &RealmRecord) -> Realm {
        let mut view = Realm::default();
        view.name.clone_from(&record.name);
        view.issuer = record.url(&self.settings().public_url);
        view.keeps_issuer = record.issuer.is_some();
        view.imported_keys = record.keys.iter().map(|key| key.kid.clone()).collect();
        view.group = group_name(snapshot, record.users);
        view.created_ms = record.created_ms;
        view
    }

    pub(crate) async fn all_realms(&self) -> Result<Vec<RealmRecord>, StoreError> {
        self.store()
            .list(REALMS)
            .await?
            .iter()
            .map(StoredEntry::read)
            .collect()
    }

    pub(super) async fn stored_realm(&self, name: &str) -> Result<StoredEntry, ApiError> {
        let stored = self.store().get(&realm_key(name)).await?;
        stored.ok_or_else(|| no_such("realm", name).hint("`hearth iam realm list` shows the imported realms"))
    }

    /// Lists the realms. Requires `iam.client.list`.
    pub async fn realms(&self, context: &OpContext) -> Result<Vec<Realm>, ApiError> {
        context.check("iam.client.list", &ResourceRef::Root)?;
        let records = self.all_realms().await?;
        let snapshot = self.authorizer().snapshot();
        Ok(records
            .iter()
            .map(|record| self.realm_view(&snapshot, record))
            .collect())
    }

    /// Returns one realm. Requires `iam.client.get`.
    pub async fn realm(&self, context: &OpContext, name: &str) -> Result<Realm, ApiError> {
        context.check("iam.client.get", &ResourceRef::Root)?;
        let record = self.stored_realm(name).await?.read()?;
        Ok(self.realm_view(&self.authorizer().snapshot(), &record))
    }

    /// Stores a realm, unless its record has changed since `revision`.
    pub(crate) async fn save_realm(
        &self,
        context: &OpContext,
        record: &RealmRecord,
        revision: i64,
    ) -> Result<WithRevision<Realm>, ApiError> {
        require_client_scopes(&self.authorizer().snapshot())?;
        let key = realm_key(&record.name);
        self.mutate(context, |snapshot| {
            require_administrator(context, snapshot)?;
            let view = self.realm_view(snapshot, record);
            Ok(Plan {
                detail: format!("issuer {}; imported keys: {}", view.issuer, record.keys.len()),
                value: view,
                commit: Commit::default().guard(&key, revision).put(&key, record),
                action: "realm.set",
                target: format!("realm/{}", record.name),
            })
        })
        .await
    }

    /// Changes a realm's issuer, or deletes its imported keys. Only an administrator may.
    pub async fn update_realm(
        &self,
        context: &OpContext,
        name: &str,
        update: &RealmUpdate,
    ) -> Result<WithRevision<Realm>, ApiError> {
        require_administrator(context, &self.authorizer().snapshot())?;
        let stored = self.stored_realm(name).await?;
        let mut record: RealmRecord = stored.read()?;
        match update.issuer.as_deref() {
            None => {}
            Some("") => record.issuer = None,
            Some(url) => record.issuer = Some(checked_issuer(name, url)?),
        }
        if update.delete_imported_keys {
            record.keys.clear();
            record.keys_deleted = true;
        }
        self.save_realm(context, &record, stored.mod_revision).await
    }

    /// Deletes a realm with its client scopes and keys. Its users, groups and roles stay.
    ///
    /// # Errors
    /// 412 while the realm has clients.
    pub async fn delete_realm(&self, context: &OpContext, name: &str) -> Result<WithRevision<()>, ApiError> {
        require_administrator(context, &self.authorizer().snapshot())?;
        let stored = self.stored_realm(name).await?;
        let clients = self.all_clients().await?;
        let members = clients
            .iter()
            .filter(|client| client.tokens.protocol.realm.as_deref() == Some(name));
        let ids = Vec::from_iter(members.map(|client| client.id().to_owned()));
        if !ids.is_empty() {
            return Err(still_used(
                &format!("the realm `{name}`"),
                &ids,
                "delete them first",
            ));
        }
        // A client that is created meanwhile is left without a realm, and `find_protocol_client` refuses it.
        self.mutate(context, |snapshot| {
            require_administrator(context, snapshot)?;
            let mut commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .delete(&stored.key);
            commit.delete_prefixes.push(client_scopes_prefix(Some(name)));
            Ok(Plan {
                value: (),
                commit,
                action: "realm.delete",
                target: format!("realm/{name}"),
                detail: name.to_owned(),
            })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_has_the_path_of_its_realm() {
        for good in [
            "https://sso.example.org/realms/shop",
            "https://sso.example.org:8443/auth/realms/shop",
            "https://auth/realms/shop",
            "http://keycloak:8080/realms/shop",
        ] {
            assert_eq!(checked_issuer("shop", &format!("{good}/")).unwrap(), good);
        }
        for bad in [
            "https://sso.example.org",
            "https://sso.example.org/realms/other",
            "https://sso.example.org/kc/realms/shop",
            "https://sso.example.org?/realms/shop",
            "http://sso.example.org/realms/shop",
            "app://sso/realms/shop",
        ] {
            assert!(checked_issuer("shop", bad).is_err(), "{bad}");
        }
    }
}
