//! Checks lease expiry: no lease expires before its TTL has passed, and none survives long after it.
//!
//! Times are microseconds of *true time*: the simulator's clock, from which the members' clocks drift.

use testkit::sim::{MS, Service, World};

use crate::records::{Lease, RunHistory};
use crate::replay::{LeaseEnd, Replay};

/// How long after its call a renewal whose response was lost may still have taken effect.
const MAX_RENEWAL_DELAY_US: u64 = 8_000 * MS;
/// How long a lease may outlive its TTL without faults. This covers a timer check, a proposal, and a new
/// leader's delay in starting its timers.
const MAX_EXPIRY_DELAY_US: u64 = 3_000 * MS;
/// How long the cluster may be without a leader after the faults have ended.
const MAX_ELECTION_US: u64 = 8_000 * MS;

/// Returns the length of one second of a member's local clock, in microseconds of true time.
fn local_second_us(world: &World<'_, impl Service>, node: u64) -> u64 {
    const TICKS_PER_SECOND: u64 = 10;
    world.tick_us(node) * TICKS_PER_SECOND
}

/// Returns the shortest and the longest local second among `leader` and all members that led between `from`
/// and `to`.
fn leader_second_bounds(
    world: &World<'_, impl Service>,
    history: &RunHistory<'_>,
    leader: u64,
    from: u64,
    to: u64,
) -> (u64, u64) {
    let leaders = history.leaders;
    // Include the member that was already the leader at `from`.
    let first = leaders
        .iter()
        .filter(|(at, _)| *at <= from)
        .map(|(_, node)| *node)
        .next_back();
    let later = leaders
        .iter()
        .filter(|(at, _)| (from..=to).contains(at))
        .map(|(_, node)| *node);
    let second_lengths = [leader]
        .into_iter()
        .chain(first)
        .chain(later)
        .map(|node| local_second_us(world, node));
    second_lengths.fold((u64::MAX, 0), |(shortest, longest), second| {
        (shortest.min(second), longest.max(second))
    })
}

/// Returns the end of this grant of a lease, if it has ended.
fn end_of(lease: &Lease, replay: &Replay) -> Option<LeaseEnd> {
    replay
        .lease_ends
        .iter()
        .copied()
        .find(|end| end.id == lease.id && end.at >= lease.grant_called_at)
}

/// Checks that no lease expires less than one TTL after its grant or its last acknowledged renewal. The TTL
/// is converted to true time with the fastest clock among the leaders involved.
pub(super) fn check_no_early_expiry(
    world: &World<'_, impl Service>,
    history: &RunHistory<'_>,
    replay: &Replay,
) -> Result<(), String> {
    for lease in history.leases {
        let Some(LeaseEnd {
            at,
            expiry_term: Some(term),
            ..
        }) = end_of(lease, replay)
        else {
            continue;
        };
        let Some(leader) = world.leader_of_term(term) else {
            continue;
        };
        let confirmed = lease
            .renewals
            .iter()
            .filter(|renewal| renewal.acknowledged_at.is_some());
        let last_renewal = confirmed
            .map(|renewal| renewal.called_at)
            .max()
            .unwrap_or(0)
            .max(lease.grant_called_at);
        // Any leader since the last renewal may have measured part of the TTL.
        let (shortest_second_us, _) = leader_second_bounds(world, history, leader, last_renewal, at);
        let ttl_us = lease.ttl_s.cast_unsigned() * shortest_second_us;
        // Clocks are read in whole milliseconds.
        if at + 2 * MS < last_renewal + ttl_us {
            let log_entries = replay.lease_history(lease.id);
            return Err(format!(
                "lease {} of {} s was ended at {at} us in term {term} of node {leader}, though it was renewed at {last_renewal} us; the log: {}",
                lease.id,
                lease.ttl_s,
                log_entries.join(", ")
            ));
        }
    }
    Ok(())
}

/// Checks that, once the faults have ended, a lease without renewals expires within its TTL plus a margin.
pub(super) fn check_timely_expiry(
    world: &World<'_, impl Service>,
    history: &RunHistory<'_>,
    replay: &Replay,
) -> Result<(), String> {
    if let Some((id, _)) = replay.model.leases.iter().next() {
        return Err(format!("lease {id} never ended"));
    }
    for lease in history.leases {
        let Some(LeaseEnd {
            at,
            expiry_term: Some(term),
            ..
        }) = end_of(lease, replay)
        else {
            continue;
        };
        let Some(leader) = world.leader_of_term(term) else {
            continue;
        };
        // A renewal takes effect between its call and its response, so assume the latest possible time.
        let renewals = lease.renewals.iter().map(|renewal| {
            renewal
                .acknowledged_at
                .unwrap_or(renewal.called_at + MAX_RENEWAL_DELAY_US)
        });
        // A new leader may restart the full TTL. Nothing is promised before the faults have ended and a
        // leader is elected.
        let election_times = history.leaders.iter().map(|(since, _)| *since);
        let timer_resets = election_times
            .chain(history.timer_starts.iter().copied())
            .filter(|since| *since <= at);
        let last_reset = renewals
            .chain([lease.grant_acknowledged_at, history.healed_at + MAX_ELECTION_US])
            .chain(timer_resets)
            .max()
            .unwrap_or(0);
        // Assume the slowest clock of any leader since the start of the run.
        let (_, longest_second_us) = leader_second_bounds(world, history, leader, 0, at);
        let deadline = last_reset + lease.ttl_s.cast_unsigned() * longest_second_us + MAX_EXPIRY_DELAY_US;
        if at > deadline {
            return Err(format!(
                "lease {} of {} s ended at {at} us only, in term {term} of node {leader}; it should have been gone by \
                 {deadline} us; known at {} us, healed at {} us, renewed {:?}, leaders {:?}; the log: {}",
                lease.id,
                lease.ttl_s,
                lease.grant_acknowledged_at,
                history.healed_at,
                lease.renewals,
                history.leaders,
                replay.lease_history(lease.id).join(", ")
            ));
        }
    }
    Ok(())
}
