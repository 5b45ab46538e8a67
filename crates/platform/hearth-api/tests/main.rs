//! Tests of the API middleware and of chainfire-client's typed tables, against an in-process Chainfire
//! member.

#![expect(clippy::unwrap_used, reason = "test helpers")]

mod documents;
mod fixture;
mod guards;
mod lists;
mod middleware;
mod policy_lag;
mod tables;
