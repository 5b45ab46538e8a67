//! A bank workload: transfers between accounts, and a check that they had snapshot isolation. The clients
//! depend only on the [`Database`] trait, so they run both in the simulator and against real processes.
//!
//! An account is a list of numbers. Transfer `n` appends `n` to one account and `-n` to another. Every
//! snapshot of all accounts therefore sums to zero, and every read shows which transfers it saw and in which
//! order.

mod client;
mod history;

use bytes::Bytes;
use flaredb_core::keys::{DEFAULT, Mode, prefix};
pub use flaredb_server::simulation::transactions::{TxnCall, TxnCallResponse};

pub use client::Client;
pub use history::History;

/// Transfers never cross branches.
const ACCOUNTS_PER_BRANCH: u64 = 6;
/// After this many transactions all clients move on to the next branch, which keeps the lists short.
const TRANSACTIONS_PER_BRANCH: u64 = 60;
/// Size of a list element. Elements are padded so that a list of only a few is too long to be stored inline
/// in its lock.
const ELEMENT_BYTES: usize = 64;

/// The operations that a bank client needs from FlareDB.
pub trait Database {
    /// Returns a new timestamp from the oracle.
    fn timestamp(&self) -> impl Future<Output = u64>;
    /// Sleeps for `ms` milliseconds.
    fn pause(&self, ms: u64) -> impl Future<Output = ()>;
    /// Whether two keys are in the same region, according to routing information that may be stale.
    fn in_same_region(&self, a: &Bytes, b: &Bytes) -> impl Future<Output = bool>;
    /// Sends `call` once to the region of `key`. Returns `None` if there is no response or a region error.
    /// The call may then have taken effect, or may still do so later.
    fn attempt(&self, key: &Bytes, call: &TxnCall) -> impl Future<Output = Option<TxnCallResponse>>;
}

/// Returns the key of an account. Consecutive accounts are scattered over the key range.
fn account_key(account: u64) -> Bytes {
    let scatter_byte = u8::try_from(account * 97 % 251).unwrap_or(0);
    [
        &prefix(Mode::Txn, DEFAULT)[..],
        &[scatter_byte],
        &account.to_be_bytes(),
    ]
    .concat()
    .into()
}

fn decode_elements(value: &[u8]) -> Vec<i64> {
    let numbers = value.chunks(ELEMENT_BYTES).filter_map(<[u8]>::first_chunk);
    numbers.map(|number| i64::from_be_bytes(*number)).collect()
}

fn append_element(value: &[u8], element: i64) -> Bytes {
    [value, &element.to_be_bytes(), &[0; ELEMENT_BYTES - 8]]
        .concat()
        .into()
}
