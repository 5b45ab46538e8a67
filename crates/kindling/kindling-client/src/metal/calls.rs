//! Client methods for bare-metal machines: the installer's calls, followed by the administrator's.
//!
//! The installer runs on a machine that has booted from the network. It uses `strict_json`, which rejects
//! values from newer releases that `json` would tolerate, because it acts on the responses.

use std::time::Duration;

use hearth_service::rest::{RestClient, RestError};
use reqwest::Method;

use super::{
    Approval, ApprovalRequest, BasicRegistration, InstallerCredentials, Instruction, Mac, MetalList,
    MetalLog, MetalMachine, Report,
};
use crate::rest::KindlingClient;
use crate::types::CreatedJoinToken;

/// Timeout for one download request, including its body.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(3600);

/// A download in progress.
#[derive(Debug)]
pub struct Download {
    response: reqwest::Response,
    rest: RestClient,
}

impl Download {
    /// Returns the next chunk, or `None` at the end of the file.
    ///
    /// # Errors
    /// [`RestError::Unreachable`] if the connection breaks. The caller can resume with
    /// [`KindlingClient::download`].
    pub async fn next_chunk(&mut self) -> Result<Option<impl AsRef<[u8]>>, RestError> {
        let chunk = self.response.chunk().await;
        chunk.map_err(|source| self.rest.unreachable(source))
    }
}

impl KindlingClient {
    /// Registers this machine, and returns the installer's next action. This request is for installers that
    /// cannot apply a disk and network layout; others use [`KindlingClient::register`].
    pub async fn register_basic(&self, registration: &BasicRegistration) -> Result<Instruction, RestError> {
        self.rest
            .strict_json(
                self.rest
                    .request(Method::POST, "/v1/installer/hello")
                    .json(registration),
            )
            .await
    }

    /// Reports the progress of this machine's installation.
    ///
    /// # Errors
    /// The server refuses the report if the machine is no longer being installed, or if the secret does not
    /// match.
    pub async fn report(&self, report: &Report) -> Result<(), RestError> {
        let request = self.rest.request(Method::POST, "/v1/installer/reports");
        self.rest.body(request.json(report)).await.map(drop)
    }

    /// Returns the token with which this machine joins. Each call invalidates the previous token.
    ///
    /// # Errors
    /// The server refuses the request unless this machine is being installed.
    pub async fn claim_token(&self, claim: &InstallerCredentials) -> Result<CreatedJoinToken, RestError> {
        self.rest
            .strict_json(self.rest.request(Method::POST, "/v1/installer/token").json(claim))
            .await
    }

    /// Starts downloading the absolute `url` at byte `offset`. The download uses plain HTTP, so the caller
    /// must verify the content.
    ///
    /// # Errors
    /// `RestError::Unexpected` if the file does not exist, or the server does not support range requests.
    pub async fn download(&self, url: &str, offset: u64) -> Result<Download, RestError> {
        let is_resuming = offset > 0;
        let mut request = self.rest.file(url).timeout(DOWNLOAD_TIMEOUT);
        if is_resuming {
            request = request.header("range", format!("bytes={offset}-"));
        }
        let response = request.send().await;
        let response = response.map_err(|source| self.rest.unreachable(source))?;
        let status = response.status().as_u16();
        // A server that ignores the range answers 200 with the whole file, instead of 206 Partial Content.
        let expected_status = if is_resuming { 206 } else { 200 };
        if status != expected_status {
            return Err(self.rest.unexpected(status));
        }
        Ok(Download {
            response,
            rest: self.rest.clone(),
        })
    }

    /// Lists the bare-metal machines that have registered.
    pub async fn metal(&self) -> Result<MetalList, RestError> {
        self.rest.json(self.rest.list_request("/v1/metal")).await
    }

    /// Returns a bare-metal machine.
    pub async fn metal_machine(&self, machine: &Mac) -> Result<MetalMachine, RestError> {
        self.rest
            .json(self.rest.request(Method::GET, &format!("/v1/metal/{machine}")))
            .await
    }

    /// Returns a machine's progress reports whose sequence number is greater than `after`.
    pub async fn metal_log(&self, machine: &Mac, after: u64) -> Result<MetalLog, RestError> {
        let path = format!("/v1/metal/{machine}/log?after={after}");
        self.rest.json(self.rest.request(Method::GET, &path)).await
    }

    /// Approves the installation of a machine as a node with all roles. This is the request of the first
    /// release; [`Self::approve_machine`] also takes roles.
    pub async fn approve_metal(&self, machine: &Mac, approval: &Approval) -> Result<MetalMachine, RestError> {
        let path = format!("/v1/metal/{machine}/approval");
        self.rest
            .json(self.rest.request(Method::PUT, &path).json(approval))
            .await
    }

    /// Approves the installation of a machine as a node that may be limited to some roles.
    ///
    /// # Errors
    /// Servers of the first release refuse a request with roles.
    pub async fn approve_machine(
        &self,
        machine: &Mac,
        approval: &ApprovalRequest,
    ) -> Result<MetalMachine, RestError> {
        let path = format!("/v1/metal/{machine}/approval");
        self.rest
            .json(self.rest.request(Method::PUT, &path).json(approval))
            .await
    }

    /// Withdraws a machine's approval. If the installation has already written to the disk, the disk is
    /// erased.
    pub async fn wipe_metal(&self, machine: &Mac) -> Result<MetalMachine, RestError> {
        let path = format!("/v1/metal/{machine}/approval");
        self.rest.json(self.rest.request(Method::DELETE, &path)).await
    }

    /// Deletes a machine's record. The machine registers again at its next network boot.
    pub async fn delete_metal(&self, machine: &Mac) -> Result<(), RestError> {
        let path = format!("/v1/metal/{machine}");
        self.rest
            .body(self.rest.request(Method::DELETE, &path))
            .await
            .map(drop)
    }
}
