//! Varies the order of address records in authoritative and forwarded responses.

use std::{
    cell::Cell,
    hash::{BuildHasher, RandomState},
};

use flashdns_core::rotate_addresses;

/// Rotates a response's address records by a random amount. A counter would synchronize with clients that
/// alternate between names.
pub(crate) fn rotate(response: &mut [u8]) {
    thread_local!(static STATE: Cell<u64> = Cell::new(RandomState::new().hash_one(0)));
    rotate_addresses(response, || {
        // Knuth's linear congruential generator. Only its high bits are used, because the low bits have short
        // periods.
        STATE.set(
            STATE
                .get()
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1),
        );
        usize::try_from(STATE.get() >> 33).unwrap_or(0)
    });
}
