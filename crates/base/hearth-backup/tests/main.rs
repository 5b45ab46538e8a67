//! Integration tests of repositories in a directory and on a real S3 server.
#![expect(clippy::unwrap_used, reason = "tests")]

mod copy;
mod damage;
mod encoded;
mod integrity;
mod power_cut;
mod round_trip;
mod s3;
mod support;
