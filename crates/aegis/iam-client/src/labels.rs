//! [`AegisClient`] methods for projects and service accounts with their labels.

use std::collections::BTreeMap;

pub use hearth_service::rest::Labeled;
use hearth_service::rest::segment;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::{NewProject, NewServiceAccount, ProjectView, ServiceAccountView};

/// Changes to the labels of a resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
#[schema(as = ServiceAccountUpdate)]
pub struct LabelsUpdate {
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

fn accounts_path(project: &str) -> String {
    format!("/v1/projects/{}/service-accounts", segment(project))
}

impl AegisClient {
    pub async fn labeled_projects(&self) -> Result<Vec<Labeled<ProjectView>>> {
        self.list("/v1/projects").await
    }

    pub async fn labeled_project(&self, project: &str) -> Result<Labeled<ProjectView>> {
        self.get(&format!("/v1/projects/{}", segment(project))).await
    }

    pub async fn create_labeled_project(
        &self,
        request: &Labeled<NewProject>,
    ) -> Result<Labeled<ProjectView>> {
        self.post("/v1/projects", request).await
    }

    /// Changes the labels of a project, and leaves it where it is.
    pub async fn update_project(&self, project: &str, update: &LabelsUpdate) -> Result<Labeled<ProjectView>> {
        // A body without `labels` would move the project out of its folder.
        let body = serde_json::json!({"labels": update.labels});
        let request = self.request(Method::PATCH, &format!("/v1/projects/{}", segment(project)));
        self.json(request.json(&body)).await
    }

    pub async fn labeled_service_accounts(&self, project: &str) -> Result<Vec<Labeled<ServiceAccountView>>> {
        self.list(&accounts_path(project)).await
    }

    pub async fn create_labeled_service_account(
        &self,
        project: &str,
        request: &Labeled<NewServiceAccount>,
    ) -> Result<Labeled<ServiceAccountView>> {
        self.post(&accounts_path(project), request).await
    }

    pub async fn update_service_account(
        &self,
        project: &str,
        account: &str,
        update: &LabelsUpdate,
    ) -> Result<Labeled<ServiceAccountView>> {
        let path = format!("{}/{}", accounts_path(project), segment(account));
        self.json(self.request(Method::PATCH, &path).json(update)).await
    }
}
