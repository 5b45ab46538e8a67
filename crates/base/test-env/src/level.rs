//! The test level (`HEARTH_TEST_LEVEL`), and the output lines that report a skipped test to `./test`.

use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};

const LEVEL_ENV_VAR: &str = "HEARTH_TEST_LEVEL";

/// How thorough a test run is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// `./test --quick`: a subset of the tests, at the standard size.
    Quick,
    /// `./test`, and a plain `cargo test`: every feature at a small size.
    Standard,
    /// `./test --full`: full sizes, third-party test suites and real cloud images.
    Full,
}

impl Level {
    /// Returns the level of this run.
    ///
    /// # Panics
    /// Panics if the variable has an unknown value, so that a typo does not silently select the small sizes.
    #[must_use]
    pub fn current() -> Level {
        let text = std::env::var(LEVEL_ENV_VAR).unwrap_or_default();
        let level = Level::parse(&text);
        assert!(
            level.is_some(),
            "{LEVEL_ENV_VAR} is `{text}`; use quick, standard or full"
        );
        level.unwrap_or(Level::Standard)
    }

    fn parse(text: &str) -> Option<Level> {
        match text {
            "quick" => Some(Level::Quick),
            "" | "standard" => Some(Level::Standard),
            "full" => Some(Level::Full),
            _ => None,
        }
    }
}

/// Returns whether this run is `./test --full`.
#[must_use]
pub fn is_full() -> bool {
    Level::current() == Level::Full
}

/// Returns `full` under `./test --full`, and `standard` otherwise.
#[must_use]
pub fn size<T>(standard: T, full: T) -> T {
    if is_full() { full } else { standard }
}

/// Chooses and prints the seed for a randomised test. The `SEED` environment variable takes precedence.
/// Without it, the seed is random under `./test --full`, and `fixed` at the other levels.
///
/// # Panics
/// Panics if `SEED` is not a number.
#[must_use]
pub fn seed(fixed: u64) -> u64 {
    let seed = match std::env::var("SEED") {
        Ok(text) => {
            let seed = text.parse().ok();
            assert!(seed.is_some(), "SEED is `{text}`; use a number");
            seed.unwrap_or(fixed)
        }
        Err(_) if is_full() => RandomState::new().hash_one(fixed),
        Err(_) => fixed,
    };
    println!("SEED={seed}");
    seed
}

/// Reports a skip and returns true unless this run is `./test --full`. The test should then return
/// immediately.
#[must_use]
pub fn requires_full(description: &str) -> bool {
    let skipped = !is_full();
    if skipped {
        skip(format_args!("{description} runs in ./test --full"));
    }
    skipped
}

/// Reports an avoidable skip, such as one caused by a missing package. `./test` fails unless the skip is
/// listed in `.config/expected-skips.txt`.
pub fn skip(reason: impl Display) {
    println!("SKIPPED: {reason}");
}

/// Reports a skip that installing software cannot avoid (hardware, kernel, privileges). It must also be
/// listed in `.config/expected-skips.txt`.
pub fn unsupported(reason: impl Display) {
    println!("SKIPPED: not supported on this machine: {reason}");
}

#[cfg(test)]
mod tests {
    use super::Level;

    #[test]
    fn an_unknown_level_is_not_the_default() {
        assert_eq!(Level::parse(""), Some(Level::Standard));
        assert_eq!(Level::parse("full"), Some(Level::Full));
        assert_eq!(Level::parse("ful"), None);
    }
}
