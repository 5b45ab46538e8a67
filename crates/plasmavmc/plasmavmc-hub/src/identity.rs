//! Issues identity tokens for VMs. The node identifies the guest by its NIC, this server identifies the node
//! by its certificate, and Aegis signs the token.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::wire::NewVmToken;
use iam_client::{AegisClient, ClientError};
use plasmavmc_client::agent::VmTokenRequest;

use crate::Hub;

impl Hub {
    /// Requests a token for a VM from Aegis. The VM must be placed on `node`, so a node cannot obtain tokens
    /// for the VMs of other nodes.
    pub(super) async fn vm_token(&self, node: &Name, request: VmTokenRequest) -> Result<String, ApiError> {
        let not_found = || ApiError::new(ErrorKind::NotFound, format!("node {node} has no such VM"));
        let project_name: Name = request.project.parse().map_err(|_| not_found())?;
        let project = self
            .inner
            .authorizer
            .project(&project_name)
            .ok_or_else(not_found)?;
        let vm_id = request.vm_id.parse().map_err(|_| not_found())?;
        let view = self
            .inner
            .store
            .vm(project.id, vm_id)
            .await?
            .ok_or_else(not_found)?;
        let vm = view.record.value;
        if vm.placement.node != *node {
            return Err(not_found());
        }

        let token_request = NewVmToken {
            vm: vm.id.to_string(),
            name: vm.name.to_string(),
            project: project.name.to_string(),
            audience: Some(request.audience).filter(|audience| !audience.is_empty()),
        };
        let aegis_error = |error: ClientError| match error {
            ClientError::Api {
                kind: ErrorKind::InvalidArgument,
                ..
            } => ApiError::new(ErrorKind::InvalidArgument, error.to_string()),
            _ => ApiError::new(ErrorKind::Unavailable, "Aegis cannot issue a token now").source(error),
        };
        let aegis =
            AegisClient::with_identity(&self.inner.endpoints.aegis_url, &self.inner.endpoints.identity)
                .map_err(aegis_error)?;
        let response = aegis.create_vm_token(&token_request).await.map_err(aegis_error)?;
        Ok(response.token)
    }
}
