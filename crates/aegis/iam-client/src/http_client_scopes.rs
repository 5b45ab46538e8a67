//! [`AegisClient`] methods for client scopes and realms. A scope's `path` is `NAME`, or `REALM/NAME`.

use hearth_service::rest::segment;
use reqwest::Method;

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::{ClientScope, ClientScopeCreate, ClientScopeUpdate, Realm, RealmUpdate};

fn scope_url(path: &str) -> String {
    format!("/v1/client-scopes/{}", segment(path))
}

fn realm_url(name: &str) -> String {
    format!("/v1/realms/{}", segment(name))
}

impl AegisClient {
    /// Lists the client scopes of the cluster and of all realms.
    pub async fn client_scopes(&self) -> Result<Vec<ClientScope>> {
        self.list("/v1/client-scopes").await
    }

    /// Gets a client scope.
    pub async fn client_scope(&self, path: &str) -> Result<ClientScope> {
        self.get(&scope_url(path)).await
    }

    /// Creates a client scope.
    pub async fn create_client_scope(&self, request: &ClientScopeCreate) -> Result<ClientScope> {
        self.post("/v1/client-scopes", request).await
    }

    /// Changes a client scope.
    pub async fn update_client_scope(&self, path: &str, update: &ClientScopeUpdate) -> Result<ClientScope> {
        let request = self.request(Method::PATCH, &scope_url(path));
        self.json(request.json(update)).await
    }

    /// Deletes a client scope that no client uses.
    pub async fn delete_client_scope(&self, path: &str) -> Result<()> {
        self.delete(&scope_url(path)).await
    }

    /// Lists the realms.
    pub async fn realms(&self) -> Result<Vec<Realm>> {
        self.list("/v1/realms").await
    }

    /// Gets a realm.
    pub async fn realm(&self, name: &str) -> Result<Realm> {
        self.get(&realm_url(name)).await
    }

    /// Changes a realm.
    pub async fn update_realm(&self, name: &str, update: &RealmUpdate) -> Result<Realm> {
        let request = self.request(Method::PATCH, &realm_url(name));
        self.json(request.json(update)).await
    }

    /// Deletes a realm that has no clients, with its client scopes and keys. Its users and groups stay.
    pub async fn delete_realm(&self, name: &str) -> Result<()> {
        self.delete(&realm_url(name)).await
    }
}
