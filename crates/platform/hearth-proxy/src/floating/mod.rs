//! The floating address: one IP address of the API, which moves between the control-plane nodes.
//!
//! ```text
//! waiting ──the key is vacant, and this node is eligible──> holding ──lease lost, ineligible, or stopping──> waiting
//! ```
//!
//! At most one node has the address. Its holder owns a key in Chainfire under a lease, and after each
//! renewal gives the address a lifetime that ends [`EXPIRY_MARGIN`] before the lease can. The kernel enforces
//! that lifetime, so the address is gone before another node can claim the key, also if the holder's process
//! is killed, hangs or is cut off.

mod eligibility;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use chainfire_client::{Client, Compare, Op, Txn};
use hearth_lan::{Link, LinkError};
use hearth_service::server::{BindError, Listener};
use hearth_service::tasks::{Tasks, chain};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::eligibility::Eligibility;

/// Prefix of the key that the holder owns. The floating address follows it.
const HOLDERS_PREFIX: &str = "/kindling/api/v1/holders/";
/// How long a dead holder keeps other nodes from the address.
const LEASE_TTL_S: u32 = 12;
/// The kernel checks lifetimes once a second. The rest of the margin is for a busy machine.
const EXPIRY_MARGIN: Duration = Duration::from_secs(3);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a new holder announces the address, because a single announcement can be lost.
const ANNOUNCEMENTS: u32 = 3;
/// How long a node that gave up the address leaves it to the others.
const CLAIM_PAUSE: Duration = Duration::from_secs(3);
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's part in the floating address, as `/.well-known/hearth` shows it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct CandidateStatus {
    pub(crate) address: IpAddr,
    is_held: bool,
    /// Why this node last failed to get or keep the address.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

/// The [`CandidateStatus`] that the candidate writes and the discovery endpoint reads.
#[derive(Clone, Debug)]
pub(crate) struct SharedStatus(Arc<Mutex<CandidateStatus>>);

impl SharedStatus {
    pub(crate) fn new(address: IpAddr) -> Self {
        Self(Arc::new(Mutex::new(CandidateStatus {
            address,
            is_held: false,
            problem: None,
        })))
    }

    pub(crate) fn get(&self) -> CandidateStatus {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn update(&self, change: impl FnOnce(&mut CandidateStatus)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

#[derive(Debug, thiserror::Error)]
enum HoldError {
    #[error("cannot claim or renew the address in Chainfire")]
    Chainfire(#[from] chainfire_client::Error),
    #[error("the lease of the address was not renewed in time")]
    Expired,
    #[error("{0}")]
    Ineligible(String),
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Bind(#[from] BindError),
}

/// One period in which this node owns the key.
struct Term {
    lease_id: i64,
    /// When the last confirmed grant or renewal of the lease was sent.
    renewed_at: Instant,
    /// The interface to which the address was added.
    link: Option<Link>,
}

impl Term {
    /// Returns how much longer this node may have the address.
    fn remaining(&self) -> Duration {
        let lifetime = Duration::from_secs(LEASE_TTL_S.into()) - EXPIRY_MARGIN;
        lifetime.saturating_sub(self.renewed_at.elapsed())
    }
}

/// Starts serving the API on a listener.
pub(crate) type Serve = Box<dyn FnOnce(Listener) + Send + Sync>;

/// This node as a candidate for the floating address.
pub(crate) struct Candidate {
    /// The floating address, with the API's port.
    pub(crate) floating: SocketAddr,
    pub(crate) own_address: IpAddr,
    pub(crate) chainfire: Client,
    pub(crate) status: SharedStatus,
    /// Called when the node first has the address, which cannot be bound earlier. The listener outlives
    /// the term. `None` once the API listens on the address.
    pub(crate) serve: Option<Serve>,
}

impl Candidate {
    /// Takes the address whenever it is free, until `tasks` are stopped.
    pub(crate) async fn run(mut self, eligibility: Eligibility, tasks: Tasks) {
        loop {
            if let Err(error) = self.run_term(&eligibility, &tasks).await {
                self.report(&error);
            }
            let is_stopping = timeout(CLAIM_PAUSE, tasks.stopping()).await.is_ok();
            if is_stopping {
                return;
            }
        }
    }

    async fn run_term(&mut self, eligibility: &Eligibility, tasks: &Tasks) -> Result<(), HoldError> {
        let mut term = tokio::select! {
            term = self.claim(eligibility) => term?,
            () = tasks.stopping() => return Ok(()),
        };
        let outcome = tokio::select! {
            outcome = self.hold(&mut term) => outcome,
            reason = eligibility.lost() => Err(HoldError::Ineligible(reason)),
            () = tasks.stopping() => Ok(()),
        };
        self.release(term).await;
        outcome
    }

    fn report(&self, error: &HoldError) {
        let problem = chain(error);
        if self.status.get().problem.as_ref() != Some(&problem) {
            tracing::warn!(problem, "this node does not hold the floating address");
        }
        self.status.update(|status| status.problem = Some(problem));
    }

    /// Waits until this node owns the key.
    async fn claim(&self, eligibility: &Eligibility) -> Result<Term, HoldError> {
        let key = format!("{HOLDERS_PREFIX}{}", self.floating.ip());
        let mut changes = self.chainfire.list_watch(&key);
        loop {
            // The first update is a snapshot, and so comes at once.
            changes.next().await?;
            if self.chainfire.get(&key).await?.is_some() {
                continue;
            }
            Link::find(self.own_address, self.floating.ip())?;
            eligibility.check().await.map_err(HoldError::Ineligible)?;

            let renewed_at = Instant::now();
            let lease = self.chainfire.lease_grant(LEASE_TTL_S.into()).await?;
            let put = Op::put_with_lease(&key, self.own_address.to_string(), lease.id());
            let claim = Txn::new().when([Compare::absent(&key)]).then([put]);
            // The lease of a claim that fails, or whose outcome is unknown, expires by itself.
            if self.chainfire.txn(claim).await?.succeeded {
                return Ok(Term {
                    lease_id: lease.id(),
                    renewed_at,
                    link: None,
                });
            }
        }
    }

    /// Keeps the address and the lease. Returns only when that fails.
    async fn hold(&mut self, term: &mut Term) -> Result<(), HoldError> {
        // No other node has the address during this term, so whoever responds is a stranger.
        let link = Link::find(self.own_address, self.floating.ip())?;
        link.check_unused(self.own_address, self.floating.ip()).await?;

        let mut announcements = 0;
        loop {
            let link = self.extend_address(term).await?;
            if self.serve.is_some() {
                let listener = Listener::bind(self.floating).await?;
                if let Some(serve) = self.serve.take() {
                    serve(listener);
                }
            }
            if announcements < ANNOUNCEMENTS {
                hearth_lan::announce(link.device(), self.floating.ip()).map_err(LinkError::from)?;
                announcements += 1;
            }
            if !self.status.get().is_held {
                tracing::info!(address = %self.floating.ip(), "this node holds the floating address");
                self.status.update(|status| {
                    status.is_held = true;
                    status.problem = None;
                });
            }

            sleep(RENEWAL_INTERVAL).await;
            let sent_at = Instant::now();
            let renewal = self.chainfire.lease_keep_alive_once(term.lease_id);
            let response = timeout(term.remaining(), renewal).await;
            response.map_err(|_elapsed| HoldError::Expired)??;
            term.renewed_at = sent_at;
        }
    }

    /// Adds the address for the rest of the term, and returns its interface.
    async fn extend_address(&self, term: &mut Term) -> Result<Link, HoldError> {
        // The agent may have moved the node's own address to a bridge.
        let link = Link::find(self.own_address, self.floating.ip())?;
        if let Some(former) = term.link.replace(link.clone())
            && former != link
        {
            former.remove(self.floating.ip()).await?;
        }
        match u32::try_from(term.remaining().as_secs()) {
            Ok(lifetime_s @ 1..) => link.add_expiring(self.floating.ip(), lifetime_s).await?,
            _ => return Err(HoldError::Expired),
        }
        Ok(link)
    }

    /// Removes the address, and only then frees the key. If either fails, it expires.
    async fn release(&self, term: Term) {
        self.status.update(|status| status.is_held = false);
        if let Some(link) = &term.link {
            match link.remove(self.floating.ip()).await {
                // Without the permission, the address was never added.
                Ok(()) | Err(LinkError::NotPermitted) => {}
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "cannot remove the floating address; it will expire");
                    return;
                }
            }
        }
        let _ = timeout(REVOKE_TIMEOUT, self.chainfire.lease_revoke(term.lease_id)).await;
    }
}
