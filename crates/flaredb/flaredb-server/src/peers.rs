//! The `Peer` service, which receives Raft messages and region queries from other stores. Callers must
//! present a certificate for `service/flaredb`.

use flaredb_client::wire::own::peer_server::Peer;
use flaredb_client::wire::own::{Delivered, Frame, LookReply, LookRequest, Sender};
use hearth_service::raw::RawService;
use hearth_service::tls::PeerIdentity;
use http::Extensions;
use prost::Message;
use raft_host::net::{self, AdmittedPeer};
use raft_host::{HostHandle, PeerMessage};
use replica_repair::Scrubber;
use tonic::{Request, Response, Status, Streaming};

use crate::outbox::{MAX_FRAME_BYTES, STORE_IDENTITY};
use crate::tables::Tables;

#[derive(Clone)]
pub(crate) struct PeerService {
    /// The IDs of this store and its cluster.
    pub(crate) local: Sender,
    pub(crate) raft: HostHandle,
    pub(crate) tables: Tables,
    pub(crate) scrubber: Scrubber,
}

fn require_store_certificate(client: &Extensions) -> Result<(), Status> {
    match client.get::<PeerIdentity>() {
        Some(identity) if identity.path == STORE_IDENTITY => Ok(()),
        _ => Err(Status::permission_denied("only stores may call this")),
    }
}

impl PeerService {
    /// Returns the service that hands the connections of other stores to Raft's thread.
    pub(crate) fn raft_connections(self) -> RawService {
        RawService::new(move |stream, client| {
            let service = self.clone();
            async move {
                let admit = |greeting| {
                    service
                        .admit(&client, greeting)
                        .map_err(|status| status.message().to_owned())
                };
                net::receive(&service.raft, stream, admit).await;
            }
        })
    }

    fn admit(&self, client: &Extensions, greeting: bytes::Bytes) -> Result<AdmittedPeer, Status> {
        require_store_certificate(client)?;
        let sender = Sender::decode(greeting)
            .map_err(|_| Status::invalid_argument("the sender did not identify itself"))?;
        self.check_sender(sender)?;
        Ok(AdmittedPeer {
            id: sender.store,
            max_message_bytes: MAX_FRAME_BYTES,
            monitor: Box::new(|_| true),
        })
    }

    fn check_sender(&self, sender: Sender) -> Result<(), Status> {
        if sender.cluster != self.local.cluster {
            return Err(Status::permission_denied("the sender belongs to another cluster"));
        }
        if sender.store == 0 || sender.store == self.local.store {
            return Err(Status::permission_denied("the sender claims to be this store"));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    /// Only stores of release 42771329 call this.
    async fn deliver(&self, request: Request<Streaming<Frame>>) -> Result<Response<Delivered>, Status> {
        require_store_certificate(request.extensions())?;
        let mut frames = request.into_inner();
        let mut sender = None;
        while let Some(frame) = frames.message().await? {
            if let Some(claimed) = frame.sender {
                self.check_sender(claimed)?;
                sender = Some(claimed);
            }
            let sender =
                sender.ok_or_else(|| Status::invalid_argument("the sender did not identify itself"))?;
            for bytes in frame.messages {
                let message = PeerMessage::decode(bytes)
                    .map_err(|error| Status::invalid_argument(format!("not a peer message: {error}")))?;
                if message.from != sender.store {
                    return Err(Status::permission_denied("a message of another store"));
                }
                // The message is dropped if the queue is full. Raft retransmits.
                let _ = self.raft.step(message);
            }
        }
        Ok(Response::new(Delivered {}))
    }

    /// Returns a region's state on this store's disk, or an empty reply if the store does not have it.
    async fn look(&self, request: Request<LookRequest>) -> Result<Response<LookReply>, Status> {
        require_store_certificate(request.extensions())?;
        let tables = self.tables.clone();
        let region_id = request.into_inner().region;
        let region = tokio::task::spawn_blocking(move || tables.durable_region(region_id))
            .await
            .map_err(|_| Status::internal("the lookup ended early"))?
            .map_err(|error| Status::data_loss(error.to_string()))?;
        let encoded = match region {
            Some(region) => region.encode_to_vec(),
            None => Vec::new(),
        };
        Ok(Response::new(LookReply {
            region: encoded.into(),
            damaged: self.scrubber.is_damaged(),
        }))
    }
}
