//! Checks lease expiry: no lease expires before its TTL has passed, and none survives long after it.
//!
//! Times are microseconds of *true time*: the simulator's clock, from which the members' clocks drift. A
//! leader measures a TTL in its own *local seconds*, so the checks convert the TTL to true time.

use testkit::sim::{MS, Service, World};

use crate::records::{Lease, RunHistory};
use crate::replay::Replay;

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
    let mut nodes = vec![leader];
    // Include the member that was already the leader at `from`.
    if let Some((_, node)) = history
        .leaders
        .iter()
        .rfind(|(elected_at, _)| *elected_at <= from)
    {
        nodes.push(*node);
    }
    for (elected_at, node) in history.leaders {
        if (from..=to).contains(elected_at) {
            nodes.push(*node);
        }
    }

    let mut shortest_us = u64::MAX;
    let mut longest_us = 0;
    for node in nodes {
        let second_us = local_second_us(world, node);
        shortest_us = shortest_us.min(second_us);
        longest_us = longest_us.max(second_us);
    }
    (shortest_us, longest_us)
}

/// When a lease expired, and which leader decided that.
struct Expiry {
    at: u64,
    term: u64,
    leader: u64,
}

/// Returns the expiry of this grant of a lease. Returns `None` if the lease still exists, if it was revoked,
/// or if the simulator did not observe the leader of that term.
fn expiry_of(world: &World<'_, impl Service>, lease: &Lease, replay: &Replay) -> Option<Expiry> {
    // An id can be granted several times, so take the first end after this grant.
    let end = replay
        .lease_ends
        .iter()
        .find(|end| end.id == lease.id && end.at >= lease.grant_called_at)?;
    let term = end.expiry_term?;
    let leader = world.leader_of_term(term)?;
    Some(Expiry {
        at: end.at,
        term,
        leader,
    })
}

/// Checks that no lease expires less than one TTL after its grant or its last acknowledged renewal. The TTL
/// is converted to true time with the fastest clock among the leaders involved.
pub(super) fn check_no_early_expiry(
    world: &World<'_, impl Service>,
    history: &RunHistory<'_>,
    replay: &Replay,
) -> Result<(), String> {
    for lease in history.leases {
        let Some(Expiry { at, term, leader }) = expiry_of(world, lease, replay) else {
            continue;
        };
        // A grant or renewal takes effect between its call and its response, so assume the earliest time.
        let mut last_renewal = lease.grant_called_at;
        for renewal in &lease.renewals {
            if renewal.acknowledged_at.is_some() {
                last_renewal = last_renewal.max(renewal.called_at);
            }
        }
        // Any leader since the last renewal may have measured part of the TTL.
        let (shortest_second_us, _) = leader_second_bounds(world, history, leader, last_renewal, at);
        let ttl_us = lease.ttl_s.cast_unsigned() * shortest_second_us;
        // Clocks are read in whole milliseconds, at both ends of the TTL.
        let rounding_us = 2 * MS;
        if at + rounding_us < last_renewal + ttl_us {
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

/// Returns the latest time before `expired_at` at which the lease's full TTL may have started again.
fn last_ttl_restart(lease: &Lease, history: &RunHistory<'_>, expired_at: u64) -> u64 {
    // Nothing is promised before the faults have ended and a leader is elected.
    let mut latest = lease
        .grant_acknowledged_at
        .max(history.healed_at + MAX_ELECTION_US);
    // A renewal takes effect between its call and its response, so assume the latest possible time.
    for renewal in &lease.renewals {
        let effective_at = renewal
            .acknowledged_at
            .unwrap_or(renewal.called_at + MAX_RENEWAL_DELAY_US);
        latest = latest.max(effective_at);
    }
    // A new leader may restart the full TTL, when it is elected or when it starts its timers.
    let election_times = history.leaders.iter().map(|(elected_at, _)| elected_at);
    for restarted_at in election_times.chain(history.timer_starts) {
        if *restarted_at <= expired_at {
            latest = latest.max(*restarted_at);
        }
    }
    latest
}

/// Checks that, once the faults have ended, a lease without renewals expires within its TTL plus a margin.
pub(super) fn check_timely_expiry(
    world: &World<'_, impl Service>,
    history: &RunHistory<'_>,
    replay: &Replay,
) -> Result<(), String> {
    // The run continued until the leader had no leases left, so the model must have none either.
    if let Some(id) = replay.model.leases.keys().next() {
        return Err(format!("lease {id} never ended"));
    }
    for lease in history.leases {
        let Some(Expiry { at, term, leader }) = expiry_of(world, lease, replay) else {
            continue;
        };
        // Assume the slowest clock of any leader since the start of the run.
        let (_, longest_second_us) = leader_second_bounds(world, history, leader, 0, at);
        let ttl_us = lease.ttl_s.cast_unsigned() * longest_second_us;
        let deadline = last_ttl_restart(lease, history, at) + ttl_us + MAX_EXPIRY_DELAY_US;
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
