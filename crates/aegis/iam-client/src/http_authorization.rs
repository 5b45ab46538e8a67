//! [`AegisClient`] methods for folders, custom roles, deny policies, permission boundaries and policy
//! queries.

use reqwest::Method;

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::{
    AccessLimit, Boundary, DenyView, FolderMove, FolderView, NewDeny, NewFolder, NewRole, PermissionSearch,
    ProjectMove, ProjectView, RoleChange, RoleView, ScopeSearch, SearchResults, Simulation,
    SimulationRequest, SubjectSearch, TokenResponse,
};

impl AegisClient {
    /// Lists the folders of an organisation.
    pub async fn folders(&self, organisation: &str) -> Result<Vec<FolderView>> {
        self.list(&format!("/v1/organisations/{organisation}/folders"))
            .await
    }

    /// Creates a folder.
    pub async fn create_folder(&self, organisation: &str, request: &NewFolder) -> Result<FolderView> {
        self.post(&format!("/v1/organisations/{organisation}/folders"), request)
            .await
    }

    /// Moves a folder.
    pub async fn move_folder(
        &self,
        organisation: &str,
        name: &str,
        destination: &FolderMove,
    ) -> Result<FolderView> {
        let path = format!("/v1/organisations/{organisation}/folders/{name}");
        self.json(self.request(Method::PATCH, &path).json(destination))
            .await
    }

    /// Deletes an empty folder.
    pub async fn delete_folder(&self, organisation: &str, name: &str) -> Result<()> {
        self.delete(&format!("/v1/organisations/{organisation}/folders/{name}"))
            .await
    }

    /// Moves a project.
    pub async fn move_project(&self, name: &str, destination: &ProjectMove) -> Result<ProjectView> {
        let path = format!("/v1/projects/{name}");
        self.json(self.request(Method::PATCH, &path).json(destination))
            .await
    }

    /// Creates a custom role.
    pub async fn create_role(&self, request: &NewRole) -> Result<RoleView> {
        self.post("/v1/roles", request).await
    }

    /// Replaces the permissions of a custom role.
    pub async fn change_role(&self, name: &str, change: &RoleChange) -> Result<RoleView> {
        let path = format!("/v1/roles/{name}");
        self.json(self.request(Method::PUT, &path).json(change)).await
    }

    /// Deletes a custom role.
    pub async fn delete_role(&self, name: &str) -> Result<()> {
        self.delete(&format!("/v1/roles/{name}")).await
    }

    /// Lists the deny policies on the scope `on`.
    pub async fn denies(&self, on: &str) -> Result<Vec<DenyView>> {
        self.list(&format!("/v1/denies?on={on}")).await
    }

    /// Creates a deny policy.
    pub async fn create_deny(&self, request: &NewDeny) -> Result<DenyView> {
        self.post("/v1/denies", request).await
    }

    /// Deletes a deny policy.
    pub async fn delete_deny(&self, id: &str) -> Result<()> {
        self.delete(&format!("/v1/denies/{id}")).await
    }

    /// Sets or removes a permission boundary.
    pub async fn set_boundary(&self, boundary: &Boundary) -> Result<Boundary> {
        self.json(self.request(Method::PUT, "/v1/boundaries").json(boundary))
            .await
    }

    /// Gets a token that is restricted to a subset of the caller's permissions.
    pub async fn create_restricted_token(&self, limit: &AccessLimit) -> Result<TokenResponse> {
        self.post("/v1/whoami/tokens", limit).await
    }

    /// Finds the subjects that have a permission on a scope.
    pub async fn search_subjects(&self, request: &SubjectSearch) -> Result<SearchResults> {
        self.post("/v1/search/who", request).await
    }

    /// Finds the permissions that a subject has on a scope.
    pub async fn search_permissions(&self, request: &PermissionSearch) -> Result<SearchResults> {
        self.post("/v1/search/what", request).await
    }

    /// Finds the scopes on which a subject has a permission.
    pub async fn search_scopes(&self, request: &ScopeSearch) -> Result<SearchResults> {
        self.post("/v1/search/where", request).await
    }

    /// Computes the effect of policy changes without applying them.
    pub async fn simulate(&self, request: &SimulationRequest) -> Result<Simulation> {
        self.post("/v1/simulate", request).await
    }
}
