//! Polls every Chainfire member for its leader when the renewals of this node's lease fail. One poll of all
//! members is a *round*.
//!
//! The responses distinguish two cases. If the cluster has no quorum, no other node can take over this node's
//! highly available (HA) guests, so they may keep running. If only this node is cut off, they must stop.
//!
//! The member list always comes from Chainfire, never from the configuration. The configuration of a
//! cluster's first host lists only that host's own member, which has no leader when the host is partitioned.
//! That would look like a loss of quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use chainfire_client::{Client, ClientConfig, LeaderProbeResult, Member};
use hearth_service::clock::next_tick;
use hearth_service::tasks::chain;
use hearth_service::tls::Identity;
use plasmavmc_client::guard::Members;
use plasmavmc_core::fence::{DEFAULT_TIMINGS, MemberResponse};

use crate::clock::now_ms;
use crate::shared::Shared;

/// Time without a lease renewal after which polling starts.
const POLL_AFTER_MS: u64 = 2_500;
const ROUND_TIMEOUT: Duration = Duration::from_millis(400);
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// Refreshes the member list as often as the lease is renewed. Never returns.
pub(crate) async fn refresh_members(chainfire: Client, shared: Arc<Shared>) {
    let period = Duration::from_millis(DEFAULT_TIMINGS.renew_ms);
    loop {
        match chainfire.with_deadline(period).member_list().await {
            Ok(member_list) => shared.set_members(members_to_poll(&member_list)),
            // Debug level is enough, because the lease task warns when Chainfire is unreachable.
            Err(error) => tracing::debug!(error = chain(&error), "no list of members"),
        }
        next_tick(period).await;
    }
}

/// Returns the cluster size and the addresses to poll.
///
/// A learner counts towards the size, because it may have been promoted by the time of a round. It is not
/// polled, because its response proves nothing about the quorum.
fn members_to_poll(member_list: &[Member]) -> Members {
    let voters = member_list.iter().filter(|member| !member.is_learner);
    let addresses: BTreeSet<&str> = voters.filter_map(Member::client_address).collect();
    Members {
        count: member_list.len(),
        asked: addresses.into_iter().map(str::to_owned).collect(),
    }
}

/// Runs rounds while renewals are overdue. Never returns. No round can run until the member list is known.
pub(crate) async fn poll_leaders(identity: Identity, shared: Arc<Shared>) {
    // The client is connected to these members. It is replaced whenever the member list changes.
    let mut connected_members = Members::default();
    let mut chainfire = None;
    loop {
        let without_renewal_ms = shared.without_renewal_ms();
        if is_round_due(without_renewal_ms, shared.has_guests()) {
            let members = shared.members();
            if members != connected_members {
                chainfire = Client::connect(&ClientConfig::new(&members.asked), Some(identity.clone())).ok();
                connected_members = members;
            }
            if let Some(chainfire) = &chainfire {
                let began_ms = now_ms();
                let probe_results = chainfire.probe_leaders(ROUND_TIMEOUT).await;
                let mut responses: Vec<MemberResponse> =
                    probe_results.into_iter().map(to_member_response).collect();
                // Members that were not polled count as silent.
                responses.resize(connected_members.count, MemberResponse::Nothing);
                tracing::debug!(said = ?responses, "asked the members for their leaders");
                shared.record_round(began_ms, &responses);
            }
        }

        // Wait until a round could be due. Each renewal ends the wait early, and the next iteration computes
        // a new delay, so the timeout never fires while the lease is healthy.
        let until_due_ms = without_renewal_ms.map_or(0, |ms| POLL_AFTER_MS.saturating_sub(ms));
        let delay = MIN_ROUND_INTERVAL.max(Duration::from_millis(until_due_ms));
        let _ = tokio::time::timeout(delay, shared.renewed.notified()).await;
    }
}

/// Returns whether a round should run now.
///
/// Rounds only serve to keep HA guests running, and they add load to a cluster that is already degraded. A
/// node without HA guests therefore stops polling.
fn is_round_due(without_renewal_ms: Option<u64>, has_guests: bool) -> bool {
    let Some(without_renewal_ms) = without_renewal_ms else {
        // The node holds no lease, so no further guest can start.
        return has_guests;
    };
    let is_renewal_overdue = without_renewal_ms > POLL_AFTER_MS;
    // A guest may start for a few seconds after a renewal, and `has_guests` reflects it only after the next
    // scan for guests. By the time that guests are due to be paused, that scan has run.
    let may_have_unseen_guest = without_renewal_ms <= DEFAULT_TIMINGS.pause_ms;
    is_renewal_overdue && (has_guests || may_have_unseen_guest)
}

const fn to_member_response(answer: LeaderProbeResult) -> MemberResponse {
    match answer {
        LeaderProbeResult::Nothing => MemberResponse::Nothing,
        LeaderProbeResult::Refused => MemberResponse::Refused,
        LeaderProbeResult::Leader => MemberResponse::Leader,
        LeaderProbeResult::NoLeader { for_ms } => MemberResponse::NoLeader { for_ms },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_guests_stops_polling_once_none_can_start() {
        for (without_renewal_ms, due_with_guests, due_without_guests) in [
            (Some(DEFAULT_TIMINGS.renew_ms), false, false), // the lease is healthy
            (Some(POLL_AFTER_MS + 1), true, true),          // the renewal is overdue
            (Some(DEFAULT_TIMINGS.start_ms + 1_000), true, true), // a guest may have just started
            (Some(DEFAULT_TIMINGS.pause_ms + 1), true, false), // any guest has been found by now
            (None, true, false),                            // there is no lease
        ] {
            let due = [true, false].map(|has_guests| is_round_due(without_renewal_ms, has_guests));
            assert_eq!(
                due,
                [due_with_guests, due_without_guests],
                "{without_renewal_ms:?}"
            );
        }
    }

    #[test]
    fn all_members_are_counted_and_each_voter_is_polled_once() {
        let member = |url: &str, is_learner| Member {
            id: 1,
            name: String::new(),
            peer_urls: Vec::new(),
            client_urls: url.split_whitespace().map(str::to_owned).collect(),
            is_learner,
        };
        // Two voters with the same address, a voter without an address, and a learner.
        let selection = members_to_poll(&[
            member("https://10.0.0.1:2379", false),
            member("https://10.0.0.1:2379", false),
            member("", false),
            member("https://10.0.0.4:2379", true),
        ]);
        assert_eq!(selection.count, 4);
        assert_eq!(selection.asked, vec!["10.0.0.1:2379".to_owned()]);
    }
}
