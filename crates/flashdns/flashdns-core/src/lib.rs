//! The DNS protocol logic of FlashDNS, without I/O.
//!
//! [`answer()`] takes an immutable [`Snapshot`] and the bytes of one query, and writes the bytes of one
//! response. [`Catalog`] builds the tree that snapshots are taken from, out of stored records and the names
//! of running VMs. It updates only the names that changed.
//!
//! The crate knows nothing about sockets, Chainfire, projects, permissions, clocks or private keys. It knows
//! the client only as far as that decides which names are visible (see [`Guest`] and [`primary`]). It does not
//! resolve names outside its own zones, and it does not decide who may transfer or update a zone.
//!
//! The entry points are [`answer()`], [`Catalog`] and [`Snapshot`], and these modules:
//! - [`text`], [`zonefile`]: the presentation format and zone files
//! - [`reverse`]: reverse zones
//! - [`tsig`]: signed messages
//! - [`transfer`], [`journal`]: outbound zone transfers to secondaries
//! - [`incoming`]: inbound zone transfers from primaries
//! - [`update`]: dynamic updates
//! - [`forward`]: queries that are forwarded to upstream resolvers
//! - [`dnssec`]: signed zones
//! - [`serial`]: serial number arithmetic (RFC 1982)
//!
//! Invariants:
//! - No input makes [`answer()`] panic. The work that one packet can cause is bounded by the constants in
//!   [`limits`] and does not depend on the size of a zone.
//! - A snapshot's records never change. Cloning a snapshot is cheap, and an edit copies a small part of the
//!   tree. Only its signatures are filled in later ([`render`]).
//! - Every ancestor of a stored name is in the tree (RFC 4592's empty non-terminals), so one walk from the
//!   root finds the zone, the zone cut and the closest encloser, and stops at the first missing label.
//! - Each [`primary`] and [`secondary`] zone has its own tree, which is selected by the query name and the
//!   client.
//! - Names in the tree are lower case. Names in a response keep the case of the question.

pub mod address_set;
pub mod alias;
pub mod answer;
pub mod catalog;
pub mod cookie;
pub mod dnssec;
mod extended_error;
pub mod forward;
pub mod guest;
pub mod incoming;
pub mod journal;
mod lexer;
pub mod limits;
mod loc;
mod message;
pub mod name;
mod node;
mod packed;
mod prefetch;
pub mod primary;
mod proof;
mod rdata_format;
pub mod render;
pub mod reverse;
mod rotation;
pub mod rr;
pub mod rrl;
pub mod secondary;
pub mod serial;
mod shard;
mod svcb;
pub mod text;
pub mod transfer;
mod tree;
pub mod tsig;
pub mod update;
pub mod user_input;
mod wire;
pub mod zonefile;

pub use alias::{Addresses, ExternalTarget};
pub use answer::{
    Answer, Outcome, QueryContext, Transport, ZoneKey, answer, answer_with_context, write_truncated,
};
pub use catalog::{Catalog, Host, ZoneSettings};
pub use extended_error::ExtendedError;
pub use guest::Guest;
pub use name::DnsName;
pub use packed::{NameRows, ZoneRows};
pub use prefetch::Prefetched;
pub use rotation::rotate_addresses;
pub use rr::{RrSet, Rtype};
pub use tree::Snapshot;
pub use wire::freshness;
