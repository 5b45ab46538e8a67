//! The test level (`HEARTH_TEST_LEVEL`) and the lines by which a test reports a skip to `./test`.

use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};

const VARIABLE: &str = "HEARTH_TEST_LEVEL";

/// How much the tests do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// `./test --quick`: fewer tests are selected; those run at the standard size.
    Quick,
    /// `./test`, and a plain `cargo test`: every feature at a small size.
    Standard,
    /// `./test --full`: full sizes, foreign test suites, real cloud images.
    Full,
}

impl Level {
    /// The level of this run.
    ///
    /// # Panics
    /// When the variable names no level: a typo must not run the small sizes unnoticed.
    #[must_use]
    pub fn current() -> Level {
        let text = std::env::var(VARIABLE).unwrap_or_default();
        let level = Level::parse(&text);
        assert!(
            level.is_some(),
            "{VARIABLE} is `{text}`; use quick, standard or full"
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

/// Whether this is `./test --full`.
#[must_use]
pub fn is_full() -> bool {
    Level::current() == Level::Full
}

/// `full` under `./test --full`, otherwise `standard`.
#[must_use]
pub fn size<T>(standard: T, full: T) -> T {
    if is_full() { full } else { standard }
}

/// The seed of a randomised test, which it prints: `SEED` if that is set, a new one under `./test --full`, otherwise `fixed`.
///
/// # Panics
/// When `SEED` is not a number.
#[must_use]
pub fn seed(fixed: u64) -> u64 {
    let seed = match std::env::var("SEED") {
        Ok(text) => {
            let seed = text.parse().ok();
            assert!(seed.is_some(), "SEED is `{text}`; use a number");
            seed.unwrap_or(fixed)
        }
        Err(_) => size(fixed, RandomState::new().hash_one(fixed)),
    };
    println!("SEED={seed}");
    seed
}

/// Returns true, and reports the skip, unless this is `./test --full`. The test then returns at once.
#[must_use]
pub fn requires_full(what: &str) -> bool {
    let skipped = !is_full();
    if skipped {
        skip(format_args!("{what} runs in ./test --full"));
    }
    skipped
}

/// Reports a skip that can be avoided, such as a missing package. It fails unless it is in `.config/expected-skips.txt`.
pub fn skip(reason: impl Display) {
    println!("SKIPPED: {reason}");
}

/// Reports a skip that no installation step avoids (hardware, kernel, privileges). It must be in that file too.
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
