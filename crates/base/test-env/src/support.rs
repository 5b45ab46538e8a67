//! Identifies the crates that exist only for tests, so that checks of product code can skip them.

/// The names of the test-only crates, which are also their directory names.
const SUPPORT_CRATES: [&str; 6] = [
    "access-test",
    "api-baseline",
    "plasmavmc-contract",
    "test-cluster",
    "test-env",
    "testkit",
];

/// Returns whether the named crate exists only for tests.
pub fn is_support_crate(name: &str) -> bool {
    SUPPORT_CRATES.contains(&name)
}

/// Returns whether a repository-relative path is in a crate that exists only for tests.
pub fn is_support_file(path: &str) -> bool {
    path.split('/').any(is_support_crate)
}
