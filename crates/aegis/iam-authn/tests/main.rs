//! The integration tests of iam-authn, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod negative_tokens;
mod passkeys;
