//! Calls to the control plane outside the session stream: images and VM tokens. A *hub* is the endpoint for
//! agents on a control-plane replica.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::tls::Identity;
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::{FetchImageRequest, ImageChunk, VmTokenRequest};
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::images::{ImageSource, ImageStream};

/// Timeout for a hub's first response, and for space in the queue of outgoing messages.
pub(crate) const HUB_TIMEOUT: Duration = Duration::from_secs(15);

/// A hub address that cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("invalid control-plane address: {0}")]
pub(crate) struct HubAddressError(String);

/// Opens a new channel to a hub. It connects on first use.
pub(crate) fn dial(hub: &str, identity: Option<&Identity>) -> Result<Channel, HubAddressError> {
    let options = ChannelOptions {
        expected_identity: Some("service/plasmavmc"),
        ..ChannelOptions::default()
    };
    channel(hub, identity, &options).map_err(|e| HubAddressError(e.to_string()))
}

/// The channel of the current session, shared with the other calls to the hub. It is empty while the agent is
/// disconnected.
#[derive(Debug, Clone)]
pub(crate) struct CurrentHub {
    channel: Arc<Mutex<Option<Channel>>>,
    /// The addresses of all replicas. They are tried in turn, because an image may exist only on the replica
    /// that imported it.
    hubs: Arc<[String]>,
    identity: Identity,
}

impl CurrentHub {
    pub(crate) fn new(hubs: &[String], identity: &Identity) -> Self {
        Self {
            channel: Arc::default(),
            hubs: hubs.into(),
            identity: identity.clone(),
        }
    }

    /// Requests a token that proves a VM's identity.
    pub(crate) async fn vm_token(&self, request: VmTokenRequest) -> Result<String, tonic::Status> {
        let unreachable_error = || tonic::Status::unavailable("the control plane is unreachable");
        let channel = self.get().ok_or_else(unreachable_error)?;
        let mut hub = AgentHubClient::new(channel);
        let response = timeout(HUB_TIMEOUT, hub.vm_token(request))
            .await
            .map_err(|_| unreachable_error())?;
        Ok(response?.into_inner().token)
    }

    pub(crate) fn set(&self, channel: Option<Channel>) {
        *self.channel.lock().unwrap_or_else(PoisonError::into_inner) = channel;
    }

    pub(crate) fn get(&self) -> Option<Channel> {
        self.channel
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

impl ImageSource for CurrentHub {
    fn open(&self, sha256: &str, offset: u64) -> BoxFuture<'_, Result<Box<dyn ImageStream>, String>> {
        let request = FetchImageRequest {
            sha256: sha256.to_owned(),
            offset,
        };
        async move {
            let channel = self.get().ok_or("no control plane is connected")?;
            let mut response = AgentHubClient::new(channel).fetch_image(request.clone()).await;
            // With only one replica, there is no other to try.
            let fallback_hubs = if self.hubs.len() > 1 { &*self.hubs } else { &[] };
            for hub in fallback_hubs {
                if response.is_ok() {
                    break;
                }
                let Ok(channel) = dial(hub, Some(&self.identity)) else {
                    continue;
                };
                let fallback_response = AgentHubClient::new(channel).fetch_image(request.clone()).await;
                // If no replica has the image, the error of the current hub is reported.
                if fallback_response.is_ok() {
                    response = fallback_response;
                }
            }
            let stream = response.map_err(|s| s.message().to_owned())?.into_inner();
            Ok(Box::new(stream) as Box<dyn ImageStream>)
        }
        .boxed()
    }
}

impl ImageStream for Streaming<ImageChunk> {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        async move {
            let chunk = self.message().await.map_err(|s| s.message().to_owned())?;
            Ok(chunk.map(|c| Bytes::from(c.data)))
        }
        .boxed()
    }
}
