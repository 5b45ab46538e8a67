//! Calls to the services that store projects' resources.
//!
//! A *role* in this module is the name under which such a service runs in the cluster, not an IAM role. An
//! `Inventory` lists resources by project.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::{RestClient, RestError, Server};
use hearth_service::tls::Identity;
use hearth_types::ProjectId;
use iam_client::projects::service::{Call, Inventory, PATH, Request};
use iam_client::projects::wire::ResourceQuota;
use iam_client::projects::{ResourceKind, Service};
use reqwest::Method;
use tokio::sync::Notify;

use crate::aegis::Aegis;

const TIMEOUT: Duration = Duration::from_secs(12);
const HINT: &str = "`hearth status` shows which services are down";

/// The responses of all services.
#[derive(Default)]
pub(crate) struct Responses {
    pub(crate) inventory: Inventory,
    pub(crate) errors: Vec<ApiError>,
}

impl Responses {
    /// Fails unless every service has responded.
    pub(crate) fn require_complete(mut self) -> Result<Inventory, ApiError> {
        match self.errors.pop() {
            Some(error) => Err(error),
            None => Ok(self.inventory),
        }
    }
}

/// Returns whether the call must be sent to the service with this role.
fn concerns_service(call: &Call, role: &str) -> bool {
    match call {
        Call::Usage(_, kind_names) => kind_names
            .iter()
            .filter_map(|name| ResourceKind::named(name))
            .any(|kind| kind.info().service.role() == role),
        // Databases are not stored under their project's name.
        Call::SyncNames(_) => role != Service::Database.role(),
        _ => true,
    }
}

/// Calls one service. A failed precondition is passed on; every other failure becomes a 503.
async fn send(
    identity: &Identity,
    role: &str,
    endpoints: &[String],
    request: &Request,
) -> Result<Inventory, ApiError> {
    let urls: Vec<_> = endpoints
        .iter()
        .map(|endpoint| format!("https://{endpoint}"))
        .collect();
    // The block collects the errors of both steps, so that they are converted in one place below.
    let response = async {
        let no_bearer_token = None;
        let tls = rustls::ClientConfig::clone(&identity.client_config());
        let client = RestClient::new(
            Server {
                name: "the service",
                hint: HINT,
            },
            &urls.join(","),
            tls,
            no_bearer_token,
            TIMEOUT,
        )?;
        client
            .strict_json(client.request(Method::POST, PATH).json(request))
            .await
    };
    response.await.map_err(|error| service_error(role, error))
}

fn service_error(role: &str, error: RestError) -> ApiError {
    let message = match &error {
        RestError::Refused(detail) if detail.kind == ErrorKind::FailedPrecondition => {
            return ApiError::new(detail.kind, detail.message.clone());
        }
        RestError::Refused(detail) => format!("the service `{role}` failed: {}", detail.message),
        _ => format!("the service `{role}` is not responding"),
    };
    ApiError::new(ErrorKind::Unavailable, message)
        .hint(HINT)
        .source(error)
}

impl Aegis {
    /// Sets the endpoints of the services that the cluster runs, keyed by role, and the TLS identity with
    /// which Aegis calls them. Later calls are ignored.
    pub fn connect_services(&self, identity: Identity, endpoints: BTreeMap<String, Vec<String>>) {
        self.inner
            .services
            .endpoints
            .get_or_init(|| (identity, endpoints));
    }

    /// The kinds of resources that the cluster offers.
    pub(crate) fn offered_kinds(&self) -> Vec<ResourceKind> {
        let endpoints = self.inner.services.endpoints.get();
        let is_running = |service: Service| {
            let is_aegis = service == Service::Identity;
            is_aegis || endpoints.is_some_and(|(_, by_role)| by_role.contains_key(service.role()))
        };
        ResourceKind::all()
            .filter(|kind| is_running(kind.info().service))
            .collect()
    }

    /// Sends `call` concurrently to every service that it concerns, and collects the responses and errors.
    #[hearth_service::boxed]
    pub(crate) async fn call_services(&self, call: Call) -> Result<Responses, ApiError> {
        let mut responses = Responses::default();
        let Some((identity, endpoints_by_role)) = self.inner.services.endpoints.get() else {
            // No other service is connected.
            return Ok(responses);
        };
        let request = Request {
            revision: self.policy_version().await?.revision,
            call,
        };
        let mut calls = Vec::new();
        for (role, endpoints) in endpoints_by_role {
            if concerns_service(&request.call, role) {
                calls.push(send(identity, role, endpoints, &request));
            }
        }
        for response in join_all(calls).await {
            match response {
                Ok(inventory) => {
                    for (project, resources) in inventory {
                        responses.inventory.entry(project).or_default().extend(resources);
                    }
                }
                Err(error) => responses.errors.push(error),
            }
        }
        Ok(responses)
    }

    /// Returns the resources that prevent a project's deletion. Fails if a service does not respond.
    pub(crate) async fn blocking_resources(
        &self,
        project: ProjectId,
    ) -> Result<Vec<ResourceQuota>, ApiError> {
        let mut kinds = self.offered_kinds();
        kinds.retain(|kind| kind.info().blocks_deletion);
        let mut inventory = self.usage(project, &kinds).await?.require_complete()?;
        let mut resources = inventory.remove(&project).unwrap_or_default();
        // An unknown usage (`None`) blocks the deletion too.
        resources.retain(|resource| resource.used != Some(0));
        Ok(resources)
    }

    /// Tells every service to release the names of deleted projects, and to serve restored projects under
    /// their names.
    ///
    /// # Errors
    /// 503 unless all services have finished.
    #[hearth_service::boxed]
    pub async fn sync_project_names(&self) -> Result<(), ApiError> {
        // A tombstone is the record of a deleted project.
        let tombstones = self.tombstones().await?;
        let former_names = tombstones
            .iter()
            .map(|tombstone| tombstone.former_name())
            .collect();
        self.call_services(Call::SyncNames(former_names))
            .await?
            .require_complete()
            .map(drop)
    }

    /// Runs [`Self::sync_project_names`] after a committed change. If that fails or the request is cancelled,
    /// the task that waits in [`Self::project_names_out_of_sync`] is woken to retry.
    pub(crate) async fn announce_project_change(&self) {
        /// Wakes the retry task when dropped, unless the `Notify` has been taken out.
        struct NotifyOnDrop<'a>(Option<&'a Notify>);
        impl Drop for NotifyOnDrop<'_> {
            fn drop(&mut self) {
                if let Some(task) = self.0 {
                    task.notify_one();
                }
            }
        }
        let mut retry_guard = NotifyOnDrop(Some(&self.inner.services.out_of_sync));
        match self.sync_project_names().await {
            Ok(()) => {
                // Disarm the guard: no retry is needed.
                retry_guard.0.take();
            }
            Err(error) => tracing::warn!(
                error = error.message,
                "a service has missed a change of a project; retrying"
            ),
        }
    }

    /// Waits until [`Self::sync_project_names`] is due.
    pub async fn project_names_out_of_sync(&self) {
        self.inner.services.out_of_sync.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inventory_is_incomplete_when_one_service_fails() {
        let mut responses = Responses::default();
        responses
            .errors
            .push(ApiError::new(ErrorKind::Unavailable, "down"));
        assert!(responses.require_complete().is_err());
        assert!(Responses::default().require_complete().is_ok());
    }
}
