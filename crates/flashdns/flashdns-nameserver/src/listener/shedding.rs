//! Chooses the queries that an overloaded socket loses.
//!
//! When a socket's queue overflows, the kernel drops queries of all zones alike. Sending a response costs more than
//! everything else, so a listener whose queue is half full catches up by not answering the random names of a flood.

use std::{cell::RefCell, net::UdpSocket, os::fd::AsRawFd};

use flashdns_core::ZoneKey;
use nix::libc;

/// The denials of one zone that are still sent from each batch. An ordinary zone has fewer in so short a time.
const DENIALS_PER_ZONE: usize = 2;

/// Limits each zone's denials in one batch.
#[derive(Default)]
pub(super) struct DenialBudget {
    /// The zone of each denial that has been admitted.
    admitted: RefCell<Vec<ZoneKey>>,
}

impl DenialBudget {
    /// Returns a budget if the socket's queue is more than half full.
    pub(super) fn if_overloaded(socket: &UdpSocket) -> Option<Self> {
        let [queued_bytes, capacity_bytes] = queue_memory(socket)?;
        (queued_bytes > capacity_bytes / 2).then(Self::default)
    }

    pub(super) fn admit(&self, zone: ZoneKey) -> bool {
        let mut admitted = self.admitted.borrow_mut();
        let has_room = admitted.iter().filter(|other| **other == zone).count() < DENIALS_PER_ZONE;
        if has_room {
            admitted.push(zone);
        }
        has_room
    }
}

/// Returns the first two values of `SO_MEMINFO`: the bytes in the receive queue, and their limit.
fn queue_memory(socket: &UdpSocket) -> Option<[u32; 2]> {
    let mut values = [0_u32; 2];
    let mut size = size_of_val(&values) as libc::socklen_t;
    #[expect(unsafe_code, reason = "the option has no wrapper in nix or socket2")]
    // SAFETY: the kernel writes at most `size` bytes, which is the size of `values`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            values.as_mut_ptr().cast(),
            &raw mut size,
        )
    };
    (result == 0).then_some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flooded_zone_does_not_use_up_the_denials_of_another() {
        let budget = DenialBudget::default();
        let zones = [1, 1, 1, 2, 1, 2, 2];
        let admitted = zones.map(|zone| budget.admit(ZoneKey(zone)));
        assert_eq!(admitted, [true, true, false, true, false, true, false]);
    }
}
