//! Tests that need access to the crate's private items.
//!
//! The randomized tests make a million decisions under `./test --full`. Set `SEED=N` to use another seed. A
//! failure prints its seed.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod fixed;
mod oracle;
mod random;
mod searches;
mod walk;

fn seed(default: u64) -> u64 {
    std::env::var("SEED").map_or(default, |text| text.parse().unwrap())
}

fn case_count() -> u64 {
    test_env::size(1000, 1_000_000)
}
