//! The crates that exist only for tests. Checks of product code skip them.

/// Their names, which are also the names of their directories.
const CRATES: [&str; 6] = [
    "access-test",
    "api-baseline",
    "plasmavmc-contract",
    "test-cluster",
    "test-env",
    "testkit",
];

/// Whether the crate of that name exists only for tests.
pub fn is_support_crate(name: &str) -> bool {
    CRATES.contains(&name)
}

/// Whether a path, relative to the repository, is in a crate that exists only for tests.
pub fn is_support_file(path: &str) -> bool {
    path.split('/').any(is_support_crate)
}
