//! Turns what a user has typed, a name or an ID, into the name that the client's other methods take.
//!
//! A valid name is returned without a request, even if nothing has it. Anything else costs one request.

use std::str::FromStr;

use hearth_service::rest::segment;
use hearth_types::Name;
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::images::ImageName;
use crate::{ClientError, PlasmaClient};

impl PlasmaClient {
    pub async fn resolve_vm(&self, project: &Name, name_or_id: &str) -> Result<Name, ClientError> {
        self.resolve(&format!("/v1/projects/{project}/vms"), name_or_id)
            .await
    }

    pub async fn resolve_volume(&self, project: &Name, name_or_id: &str) -> Result<Name, ClientError> {
        self.resolve(&format!("/v1/projects/{project}/volumes"), name_or_id)
            .await
    }

    /// Resolves an image that the project can use or, for `None`, a public one.
    pub async fn resolve_image(
        &self,
        project: Option<&Name>,
        name_or_id: &str,
    ) -> Result<ImageName, ClientError> {
        let collection = match project {
            Some(project) => format!("/v1/projects/{project}/images"),
            None => "/v1/images".to_owned(),
        };
        self.resolve(&collection, name_or_id).await
    }

    pub async fn resolve_vm_snapshot(
        &self,
        project: &Name,
        vm: &Name,
        name_or_id: &str,
    ) -> Result<Name, ClientError> {
        self.resolve(&format!("/v1/projects/{project}/vms/{vm}/snapshots"), name_or_id)
            .await
    }

    async fn resolve<N>(&self, collection: &str, name_or_id: &str) -> Result<N, ClientError>
    where
        N: FromStr + DeserializeOwned,
    {
        const ACTION: &str = "looking up an ID";
        if let Ok(name) = name_or_id.parse() {
            return Ok(name);
        }
        let path = format!("{collection}/{}", segment(name_or_id));
        let resource: Value = self.call(ACTION, self.rest.request(Method::GET, &path)).await?;
        N::deserialize(&resource["name"]).map_err(|error| ClientError::Answer {
            what: ACTION,
            source: error.into(),
        })
    }
}
