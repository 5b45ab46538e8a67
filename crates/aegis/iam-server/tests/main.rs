//! The integration tests of iam-server, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod applications;
mod attacks;
mod audit;
mod authorization;
mod authzen;
mod chromium;
mod common;
mod endpoints;
mod exchange;
mod expiry;
mod factor;
mod federation;
mod flows;
mod foreign_clients;
mod forward_auth;
mod gains;
mod interop;
mod issuers;
mod keycloak;
mod keys;
mod labels;
mod oauth_clients;
mod openapi;
mod openid;
mod passkeys;
mod people;
mod permissions;
mod processes;
mod races;
mod references;
mod refresh;
mod refusals;
mod resource_tokens;
mod rotation;
mod sign_out;
