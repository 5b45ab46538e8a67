//! The integration tests of iam-server, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod attacks;
mod audit;
mod authzen;
mod chromium;
mod common;
mod endpoints;
mod exchange;
mod factor;
mod federation;
mod flows;
mod foreign_clients;
mod gains;
mod issuers;
mod keys;
mod openapi;
mod openid;
mod passkeys;
mod processes;
mod races;
mod rights;
mod rotation;
