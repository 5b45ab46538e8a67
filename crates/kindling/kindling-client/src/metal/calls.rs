//! The calls about machines that have no system yet: the machines' own, and people's.

use std::time::Duration;

use hearth_service::rest::{RestClient, RestError};
use reqwest::Method;

use super::{
    Approval, ApprovalRequest, Claim, Hello, Instruction, Mac, MetalList, MetalLog, MetalMachine, Report,
};
use crate::rest::KindlingClient;
use crate::types::MadeToken;

/// Longest that one connection may take for a file.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(3600);

/// A file on its way.
#[derive(Debug)]
pub struct Download {
    response: reqwest::Response,
    rest: RestClient,
}

impl Download {
    /// The next piece; none at the end.
    ///
    /// # Errors
    /// [`RestError::Unreachable`] when the connection breaks: the rest can be asked for.
    pub async fn piece(&mut self) -> Result<Option<impl AsRef<[u8]>>, RestError> {
        let piece = self.response.chunk().await;
        piece.map_err(|source| self.rest.unreachable(source))
    }
}

impl KindlingClient {
    /// Says which machine this is, and asks what to do.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn hello(&self, hello: &Hello) -> Result<Instruction, RestError> {
        self.rest
            .strict_json(self.rest.request(Method::POST, "/v1/installer/hello").json(hello))
            .await
    }

    /// Says how far this machine is.
    ///
    /// # Errors
    /// [`RestError`]; a refusal when it is not installed any more, or not this one.
    pub async fn report(&self, report: &Report) -> Result<(), RestError> {
        let request = self.rest.request(Method::POST, "/v1/installer/reports");
        self.rest.body(request.json(report)).await.map(drop)
    }

    /// The token with which this machine joins. Asked again, the earlier one ends.
    ///
    /// # Errors
    /// [`RestError`]; a refusal when this machine does not install.
    pub async fn claim_token(&self, claim: &Claim) -> Result<MadeToken, RestError> {
        self.rest
            .strict_json(self.rest.request(Method::POST, "/v1/installer/token").json(claim))
            .await
    }

    /// A file at a whole URL, from byte `from` on, over plain HTTP: whoever asks compares what comes.
    ///
    /// # Errors
    /// [`RestError`]; `Unexpected` when the file is not there, or the server does not serve parts of it.
    pub async fn download(&self, url: &str, from: u64) -> Result<Download, RestError> {
        let mut request = self.rest.file(url).timeout(DOWNLOAD_TIMEOUT);
        if from > 0 {
            request = request.header("range", format!("bytes={from}-"));
        }
        let response = request.send().await;
        let response = response.map_err(|source| self.rest.unreachable(source))?;
        let status = response.status().as_u16();
        let expected = if from > 0 { 206 } else { 200 };
        if status != expected {
            return Err(self.rest.unexpected(status));
        }
        Ok(Download {
            response,
            rest: self.rest.clone(),
        })
    }

    /// The machines that were seen.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn metal(&self) -> Result<MetalList, RestError> {
        self.rest.json(self.rest.request(Method::GET, "/v1/metal")).await
    }

    /// One of them.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn metal_machine(&self, machine: &Mac) -> Result<MetalMachine, RestError> {
        self.rest
            .json(self.rest.request(Method::GET, &format!("/v1/metal/{machine}")))
            .await
    }

    /// What it has reported after number `after`.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn metal_log(&self, machine: &Mac, after: u64) -> Result<MetalLog, RestError> {
        let path = format!("/v1/metal/{machine}/log?after={after}");
        self.rest.json(self.rest.request(Method::GET, &path)).await
    }

    /// Has it installed.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn approve_metal(&self, machine: &Mac, approval: &Approval) -> Result<MetalMachine, RestError> {
        let path = format!("/v1/metal/{machine}/approval");
        self.rest
            .json(self.rest.request(Method::PUT, &path).json(approval))
            .await
    }

    /// Approves it as a node that may be limited to some roles.
    ///
    /// # Errors
    /// [`RestError`]; servers of the first release refuse roles.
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

    /// Takes its approval back, and has its disk erased if the installation has written to it.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn wipe_metal(&self, machine: &Mac) -> Result<MetalMachine, RestError> {
        let path = format!("/v1/metal/{machine}/approval");
        self.rest.json(self.rest.request(Method::DELETE, &path)).await
    }

    /// Forgets it. It is found again at its next start from the network.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn forget_metal(&self, machine: &Mac) -> Result<(), RestError> {
        let path = format!("/v1/metal/{machine}");
        self.rest
            .body(self.rest.request(Method::DELETE, &path))
            .await
            .map(drop)
    }
}
