//! Leader election and the leader's term. One task owns the cluster state, and requests that change it arrive
//! over a bounded queue.
//!
//! ```text
//!   follower --campaign won, state read--> leads --lease lost, Chainfire error, or resignation--> follower
//! ```

use std::sync::Arc;
use std::time::Duration;

use chainfire_client::Client;
use hearth_service::clock::now_ms;
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tonic::Status;

use crate::event::{Event, Reply};
use crate::state_owner::StateOwner;
use crate::storage::{LEADER_KEY, Storage, TermError};
use crate::term::{Settings, Shared, Term, maintain_tso_window, renew_window};
use crate::{databases, finalization, members, restore};

/// TTL of the leader's lease. A failed leader is replaced after this time.
const LEASE_TTL_S: i64 = 5;
/// Delay before retrying after a Chainfire error.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The task that campaigns for leadership, runs a term, and campaigns again until shutdown.
pub(crate) struct Leader {
    pub(crate) client: Client,
    pub(crate) shared: Shared,
    /// This process's name and address as JSON, published as its election value and in the member list.
    pub(crate) value: String,
    pub(crate) settings: Settings,
    /// Default time for which overwritten versions stay readable.
    pub(crate) gc_life: Duration,
    /// This process's own address and certificate, with which it erases deleted databases as a client.
    pub(crate) address: String,
    pub(crate) identity: Identity,
    pub(crate) tasks: Tasks,
}

impl Leader {
    pub(crate) async fn run(self, mut events: mpsc::Receiver<Event>) {
        let mut last_reason = String::new();
        while !self.tasks.is_stopping() {
            let mut lease_id = None;
            let term_result = tokio::select! {
                () = self.tasks.stopping() => return,
                result = self.run_term(&mut events, &mut lease_id) => result,
            };
            self.shared.set_term(None);

            // Log a reason only once while it repeats.
            let reason = match term_result {
                Ok(()) => "the lease is lost".to_owned(),
                Err(error) => error.to_string(),
            };
            if last_reason != reason {
                tracing::warn!(why = reason, "this placement driver is not the leader");
            }
            last_reason = reason;

            // Discard the requests of the ended term. Dropping their reply channels fails them.
            while events.try_recv().is_ok() {}
            if let Some(id) = lease_id {
                tokio::select! {
                    () = self.tasks.stopping() => return,
                    () = self.revoke(id) => {}
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Revokes the lease of an ended term, which would otherwise keep being renewed and block every election.
    ///
    /// Call this only after `set_term(None)`. The revocation lets another leader start, and a request that
    /// still saw this term could then get an earlier timestamp than that leader has already issued.
    async fn revoke(&self, lease_id: i64) {
        loop {
            match self.client.lease_revoke(lease_id).await {
                Ok(()) | Err(chainfire_client::Error::LeaseNotFound) => return,
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Campaigns, loads the state, and serves as leader until the term ends. `Ok` means that the lease was
    /// lost. `lease_id` receives the term's lease, so that the caller can revoke it after an error too.
    async fn run_term(
        &self,
        events: &mut mpsc::Receiver<Event>,
        lease_id: &mut Option<i64>,
    ) -> Result<(), TermError> {
        let lease = self.client.lease_grant(LEASE_TTL_S).await?;
        *lease_id = Some(lease.id());
        let mut lease_keepalive = lease.keep_alive_in(&self.tasks);
        members::register(&self.client, &lease, &self.address, &self.value).await?;
        let election = self.client.election(LEADER_KEY);
        let leadership = tokio::select! {
            () = lease_keepalive.lost() => return Ok(()),
            won = election.campaign(&lease, &self.value) => won?,
        };

        // The election is won. Load the state that earlier terms left.
        let storage = Storage::new(self.client.clone(), &leadership);
        let mut stored = storage.load().await?;
        restore::begin_term(&self.client, &storage, &mut stored, now_ms()).await?;
        let mut cluster = stored.cluster;
        // The rules are each database's access and quotas. Their revision is not persisted; starting from the
        // wall clock makes it increase across terms.
        cluster.rules_revision = now_ms();
        cluster.first_rules_revision = cluster.rules_revision;
        cluster.update_ready_databases();
        let is_new_cluster = cluster.record.id == 0;
        if is_new_cluster {
            // The ID is non-zero, and small enough for clients that store it in a signed integer.
            let random_62_bits = rand::random::<u64>() >> 2;
            cluster.record.id = random_62_bits | 1;
            storage.save_cluster(&cluster.record, &[]).await?;
        }
        let term = Arc::new(Term::new(
            cluster,
            stored.tso_until_ms,
            self.settings,
            lease_keepalive.clone(),
        ));
        let gc_life_ms = u64::try_from(self.gc_life.as_millis()).unwrap_or(u64::MAX);
        let mut owner = StateOwner::new(storage.clone(), term.clone(), stored.next_id, gc_life_ms);

        // Reserve the first window of timestamps durably, and only then let requests see the term.
        renew_window(&storage, &term).await?;
        self.shared.set_term(Some(term.clone()));
        tracing::info!(token = leadership.token(), "this placement driver is the leader");

        // Run the leader's tasks together. The first that returns ends the term.
        tokio::select! {
            () = lease_keepalive.lost() => Ok(()),
            ended = maintain_tso_window(&storage, &term) => ended,
            ended = owner.serve(events) => ended,
            () = databases::erase_deleted_databases(&self.shared, &self.address, &self.identity) => Ok(()),
            () = finalization::watch(&self.client, &term) => Ok(()),
            () = term.resignation.notified() => Err(TermError::Resigned),
        }
    }
}

impl StateOwner {
    /// Passes each queued event to its handler.
    async fn serve(&mut self, events: &mut mpsc::Receiver<Event>) -> Result<(), TermError> {
        while let Some(event) = events.recv().await {
            let may_delete_database = matches!(
                event,
                Event::DeleteDatabase(..) | Event::DeleteOrphan(..) | Event::Reconcile(..)
            );
            match event {
                Event::Join(request, reply) => send_reply(reply, self.join(request).await)?,
                Event::Heartbeat(request, reply) => send_reply(reply, self.heartbeat(*request).await)?,
                Event::ChangeStore(request, reply) => send_reply(reply, self.change_store(request).await)?,
                Event::Retire(request, reply) => send_reply(reply, self.retire(request).await)?,
                Event::Alloc(count, reply) => send_reply(reply, self.alloc(count).await)?,
                Event::GcSafePoint(safe_point, reply) => {
                    send_reply(reply, self.update_safe_point(safe_point).await)?
                }
                Event::Barrier(safe_point, barrier, reply) => {
                    send_reply(reply, self.update_barrier(safe_point, barrier).await)?
                }
                Event::Settle(request, now, reply) => send_reply(reply, self.settle(request, now).await)?,
                Event::CreateDatabase(request, reply) => {
                    send_reply(reply, self.create_database(request).await)?
                }
                Event::ChangeLabels(request, reply) => send_reply(reply, self.change_labels(request).await)?,
                Event::ChangeDatabase(request, reply) => {
                    send_reply(reply, self.change_database(request).await)?
                }
                Event::DeleteDatabase(name, reply) => send_reply(reply, self.delete_database(&name).await)?,
                Event::Erased(id, reply) => send_reply(reply, self.mark_erased(id).await)?,
                Event::Reconcile(request, reply) => send_reply(reply, self.reconcile(*request).await)?,
                Event::AdoptOrphan(request, reply) => send_reply(reply, self.adopt_orphan(request).await)?,
                Event::DeleteOrphan(id, reply) => send_reply(reply, self.delete_orphan(id).await)?,
                Event::RecoverRegions(request, reply) => {
                    send_reply(reply, self.recover_regions(request).await)?
                }
            }
            if may_delete_database {
                // Wake the task that erases deleted databases.
                self.term.deletions.notify_one();
            }
        }
        Ok(())
    }
}

/// Sends a handler's result to the requester. A storage error is also returned, which ends the term; the
/// requester gets `Unavailable` and may retry.
fn send_reply<T>(reply: Reply<T>, result: Result<Result<T, Status>, TermError>) -> Result<(), TermError> {
    match result {
        Ok(response) => {
            // The requester may have stopped waiting.
            let _ = reply.send(response);
            Ok(())
        }
        Err(error) => {
            let _ = reply.send(Err(Status::unavailable(error.to_string())));
            Err(error)
        }
    }
}

#[cfg(test)]
mod guard_tests;
