//! Transfers between accounts, and the check that they had snapshot isolation. The same clients run in the simulator and against
//! real processes: all they know of either is a [`Database`].
//!
//! An account is a list. Transfer number `n` appends `n` to one account and `-n` to another one, so every snapshot of all accounts
//! sums to zero, and every value read says which transfers it has seen, in which order.

mod client;
mod history;

use bytes::Bytes;
use flaredb_core::keys::{DEFAULT, Mode, prefix};
pub use flaredb_server::simulation::transactions::{Call, Said};

pub use client::Client;
pub use history::History;

/// Accounts of one branch. Money stays within a branch.
const ACCOUNTS: u64 = 6;
/// After so many transactions all go on with the next branch: lists stay short.
const TRANSACTIONS_PER_BRANCH: u64 = 60;
/// Bytes of an element: from a few of them on, a list is too long to be kept in its lock.
const ELEMENT_BYTES: usize = 64;

/// What a client needs of a FlareDB.
pub trait Database {
    /// A timestamp of now.
    fn timestamp(&self) -> impl Future<Output = u64>;
    /// Waits.
    fn pause(&self, ms: u64) -> impl Future<Output = ()>;
    /// Whether two keys seem to lie in one region.
    fn are_together(&self, a: &Bytes, b: &Bytes) -> impl Future<Output = bool>;
    /// One attempt at the region of a key. `None`: no answer, or an error of the region; it may have been done, or be done later.
    fn attempt(&self, key: &Bytes, call: &Call) -> impl Future<Output = Option<Said>>;
}

/// Accounts in a row lie far apart.
fn key(account: u64) -> Bytes {
    let place = u8::try_from(account * 97 % 251).unwrap_or(0);
    [&prefix(Mode::Txn, DEFAULT)[..], &[place], &account.to_be_bytes()]
        .concat()
        .into()
}

fn elements(value: &[u8]) -> Vec<i64> {
    let numbers = value.chunks(ELEMENT_BYTES).filter_map(<[u8]>::first_chunk);
    numbers.map(|number| i64::from_be_bytes(*number)).collect()
}

fn appended(value: &[u8], element: i64) -> Bytes {
    [value, &element.to_be_bytes(), &[0; ELEMENT_BYTES - 8]]
        .concat()
        .into()
}
