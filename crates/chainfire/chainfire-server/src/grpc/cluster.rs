//! etcd's Cluster service.

use chainfire_client::wire::etcdserverpb::{self as pb, cluster_server::Cluster};
use chainfire_member::{
    auth::Credential,
    members::{
        change::{Change, ChangeOutcome, MembershipChanger},
        urls,
    },
    node::Node,
    status::status,
};
use raft_host::{Membership, NodeId};
use tonic::{Request, Response, Status};

/// As in etcd, the response headers of this service carry no revision.
const NO_REVISION: i64 = 0;

/// The Cluster service of a member.
pub(crate) struct ClusterService {
    node: Node,
    changer: MembershipChanger,
}

impl ClusterService {
    pub(crate) fn new(node: Node, changer: MembershipChanger) -> ClusterService {
        ClusterService { node, changer }
    }

    fn members(&self, membership: &Membership) -> Vec<pb::Member> {
        let table = self.node.shared.members();
        let config = &self.node.config;
        let to_wire = |member: &raft_host::Member| {
            // A member publishes its name, URLs and disk id when it first starts. Until then `disk` is 0.
            let published = table.get(member.id).filter(|record| record.disk != 0);
            // Until a member has published its record, take its name and URLs from the configuration.
            let configured = config
                .members
                .iter()
                .find(|configured| config.node_id(&configured.name) == member.id);
            let (name, client_urls) = if let Some(record) = published {
                (record.name.clone(), record.client_urls.clone())
            } else if let Some(configured) = configured {
                (configured.name.clone(), config.client_urls(&configured.client))
            } else {
                (String::new(), Vec::new())
            };
            pb::Member {
                id: member.id,
                name,
                // prost turns etcd's `peerURLs` and `clientURLs` into these names.
                peer_ur_ls: urls::display_urls(&member.address),
                client_ur_ls: client_urls,
                is_learner: member.learner,
            }
        };
        membership.members.iter().map(to_wire).collect()
    }

    /// Checks that the caller may change the membership, and makes the change.
    async fn change<T: Sync>(&self, request: &Request<T>, change: Change) -> Result<ChangeOutcome, Status> {
        self.node.require_leader(request.metadata())?;
        let credential = Credential::from_request(request);
        let caller = self.node.current_caller(&credential).await.map_err(status)?;
        caller.check_change_members().map_err(status)?;
        self.changer.change(&change).await.map_err(status)
    }

    fn find_member(members: &[pb::Member], id: NodeId) -> Option<pb::Member> {
        members.iter().find(|member| member.id == id).cloned()
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_authenticated().map_err(status)?;
        if request.get_ref().linearizable {
            self.node.read_barrier().await.map_err(status)?;
        }
        let membership = self.node.membership.borrow().clone();
        Ok(Response::new(pb::MemberListResponse {
            header: self.node.header_at(NO_REVISION),
            members: self.members(&membership),
        }))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let message = request.get_ref();
        let address = urls::address(&message.peer_ur_ls).map_err(status)?;
        let learner = message.is_learner;
        let changed = self.change(&request, Change::Add { address, learner }).await?;
        let members = self.members(&changed.members);
        Ok(Response::new(pb::MemberAddResponse {
            header: self.node.header_at(NO_REVISION),
            member: ClusterService::find_member(&members, changed.id),
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let id = request.get_ref().id;
        let changed = self.change(&request, Change::Remove(id)).await?;
        Ok(Response::new(pb::MemberRemoveResponse {
            header: self.node.header_at(NO_REVISION),
            members: self.members(&changed.members),
        }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let message = request.get_ref();
        let address = urls::address(&message.peer_ur_ls).map_err(status)?;
        let id = message.id;
        let changed = self.change(&request, Change::Update { id, address }).await?;
        Ok(Response::new(pb::MemberUpdateResponse {
            header: self.node.header_at(NO_REVISION),
            members: self.members(&changed.members),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let id = request.get_ref().id;
        let changed = self.change(&request, Change::Promote(id)).await?;
        Ok(Response::new(pb::MemberPromoteResponse {
            header: self.node.header_at(NO_REVISION),
            members: self.members(&changed.members),
        }))
    }
}
