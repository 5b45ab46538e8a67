//! etcd's Watch service.
//!
//! ```text
//!   apply ──> ring ──> Hub: finds the affected watchers ──marks──> Session (one for each stream)
//!                │                                                   │ chainfire_core::watch::Stream
//!                └──────────── Reader: ring, else storage <──────────┤
//!                                                                    └── bounded queue ──> client
//! ```
//! The *ring* is the in-memory buffer of recent changes. A *mark* tells a session which revisions affect one
//! of its watchers, so a session is woken only by those changes.
//!
//! `chainfire-core` decides what each stream sends. This module supplies it with changes and delivers its
//! responses. The memory that one stream may use is bounded; see [`session`].

mod groups;
mod hub;
mod reader;
mod session;

use std::{net::SocketAddr, pin::Pin};

use axum::extract::ConnectInfo;
use chainfire_client::wire::etcdserverpb::{self as pb, WatchResponse, watch_server::Watch};
use chainfire_core::OpError;
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use groups::SessionGroups;
pub(crate) use hub::{Hub, HubLimits};
pub(crate) use reader::{Reader, ReaderLimits};
use session::Session;

use crate::{
    auth::Credential,
    node::{Node, requires_leader},
    status::status,
};

pub(crate) struct WatchService {
    node: Node,
    hub: Hub,
    groups: SessionGroups,
}

impl WatchService {
    pub(crate) fn new(node: Node, hub: Hub) -> WatchService {
        WatchService {
            node,
            hub,
            groups: SessionGroups::default(),
        }
    }
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let needs_leader = requires_leader(request.metadata());
        if needs_leader {
            self.node
                .await_leader(self.node.config.leader_wait_timeout())
                .await
                .map_err(status)?;
        }
        let credential = Credential::from_request(&request);
        credential.access().check_known_identity().map_err(status)?;
        let (session, responses) = Session::new(self.node.clone(), &self.hub, credential);
        let tasks = self.node.tasks.clone();
        let remote = request
            .extensions()
            .get::<ConnectInfo<SocketAddr>>()
            .map(|info| info.0);
        let requests = request.into_inner();
        let session_task = async move {
            let error_sender = session.error_sender();
            tokio::select! {
                () = tasks.stopping() => error_sender.send(status(OpError::Stopped)),
                _ = session.run(requests, needs_leader) => {}
            }
        };
        self.groups.add(&self.node.tasks, remote, Box::pin(session_task));
        Ok(Response::new(Box::pin(responses)))
    }
}
