//! The election of the one server that runs the leader's tasks.

use std::net::SocketAddr;

use chainfire_client::{Client, Compare, Error, Lease};
use futures::future::join_all;
use hearth_service::tasks::Tasks;

use super::{BackgroundTask, Next, PassResult};
use crate::while_doing;

const KEY: &str = "/plasmavmc/v1/leadership";
/// Time to live of the leader's lease, in seconds. An unresponsive leader is replaced when it expires.
const LEASE_TTL_S: i64 = 10;

/// One period during which this server is the leader.
#[derive(Clone, Debug)]
pub struct Term {
    /// Must be included in each of the leader's transactions, so that a deposed leader cannot write.
    pub guard: Compare,
}

/// Creates the tasks that the leader runs during one term.
type LeaderTasks = Box<dyn Fn(&Term) -> Vec<BackgroundTask> + Send + Sync>;

struct Candidate {
    client: Client,
    tasks: Tasks,
    address: String,
    leader_tasks: LeaderTasks,
    /// The id of the last campaign's lease, which is renewed until it is revoked. `None` before the first
    /// campaign.
    lease: Option<i64>,
}

impl BackgroundTask {
    /// Campaigns as the server at `address`. Each term runs new `leader_tasks`, which are dropped when it
    /// ends.
    pub fn election(client: &Client, tasks: &Tasks, address: SocketAddr, leader_tasks: LeaderTasks) -> Self {
        let candidate = Candidate {
            client: client.clone(),
            tasks: tasks.clone(),
            address: address.to_string(),
            leader_tasks,
            lease: None,
        };
        Self::new("election", candidate, |candidate| Box::pin(candidate.campaign()))
    }
}

impl Candidate {
    /// Waits to be elected, and leads until the lease or the leadership is lost. The next pass campaigns
    /// again.
    async fn campaign(&mut self) -> PassResult {
        let lease = self
            .replace_lease()
            .await
            .map_err(while_doing("taking a lease"))?;
        let mut keep_alive = lease.keep_alive_in(&self.tasks);
        tokio::select! {
            result = self.lead(&lease) => result.map_err(while_doing("leading"))?,
            () = keep_alive.lost() => {}
        }
        Ok(Next::Again)
    }

    /// Revokes the previous lease and grants a new one.
    ///
    /// If the current leader has this server's address, it must be dead, because this process now owns the
    /// port. Its lease is revoked so that no server has to wait for it to expire. Only the first campaign
    /// makes this assumption; otherwise two servers on the same wildcard address would depose each other
    /// forever.
    async fn replace_lease(&mut self) -> Result<Lease, Error> {
        let stale_lease = match self.lease {
            Some(previous) => Some(previous),
            None => {
                // This is the first campaign. The election key's value is the leader's address.
                let leader = self.client.get(KEY).await?;
                leader
                    .filter(|leader| leader.value == self.address)
                    .map(|leader| leader.lease)
            }
        };
        if let Some(lease) = stale_lease {
            match self.client.lease_revoke(lease).await {
                Ok(()) | Err(Error::LeaseNotFound) => {}
                Err(error) => return Err(error),
            }
        }
        let lease = self.client.lease_grant(LEASE_TTL_S).await?;
        self.lease = Some(lease.id());
        Ok(lease)
    }

    /// Waits until this server is elected, and then runs the leader's tasks until it loses the leadership.
    async fn lead(&self, lease: &Lease) -> Result<(), Error> {
        let leadership = self.client.election(KEY).campaign(lease, &self.address).await?;
        tracing::info!(token = leadership.token(), "this server is the leader");
        let term = Term {
            guard: leadership.guard(),
        };
        let tasks = (self.leader_tasks)(&term);
        let running = join_all(tasks.into_iter().map(|task| task.drive(&self.client)));
        tokio::select! {
            lost = leadership.lost() => lost,
            _ = running => Ok(()),
        }
    }
}
