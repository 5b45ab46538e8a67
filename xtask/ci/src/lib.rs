//! Parses the `Covers:` header of a scenario, for `./test --changed` and `cargo xtask tidy`.
//!
//! This crate does not check that the named crates and files exist. A scenario is an end-to-end test file,
//! and its header looks like this:
//!
//! ```text
//! //! Covers: plasmavmc-backups, plasmavmc-agent::transfer, sdk/
//! ```
//!
//! Entry points: [`subjects`], [`is_scenario`].
//!
//! Invariants: the list ends at the first line that is not a comment with text.

/// The directories of the end-to-end scenarios.
pub const SCENARIO_DIRECTORIES: [&str; 4] = [
    "tests/faults/",
    "tests/functional/",
    "tests/performance/",
    "tests/security/",
];

/// An entry of a `Covers:` header: code whose changes require the scenario to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// A whole crate: `plasmavmc-backups`.
    Crate(String),
    /// A module of a large crate, at any depth. For example, `hearth::dns` matches `cli::dns` and
    /// `commands::dns` with their submodules.
    Module {
        /// The crate's name.
        package: String,
        /// The module's path, with slashes.
        path: String,
    },
    /// A directory outside the crates: `sdk/`.
    Path(String),
}

impl Subject {
    fn parse(word: &str) -> Subject {
        match word.split_once("::") {
            Some((package, module)) => Subject::Module {
                package: package.to_owned(),
                path: module.replace("::", "/"),
            },
            None if word.contains('/') => Subject::Path(word.trim_end_matches('/').to_owned()),
            None => Subject::Crate(word.to_owned()),
        }
    }

    /// Returns whether this is a module of the crate `name` that contains `file`, a path relative to that
    /// crate.
    #[must_use]
    pub fn is_module_of(&self, name: &str, file: &str) -> bool {
        let Subject::Module { package, path } = self else {
            return false;
        };
        let module = format!("{}/", file.trim_end_matches(".rs"));
        package == name && file.starts_with("src/") && module.contains(&format!("/{path}/"))
    }

    /// Returns the crate that is covered, wholly or in part.
    #[must_use]
    pub fn package(&self) -> Option<&str> {
        match self {
            Subject::Crate(package) | Subject::Module { package, .. } => Some(package),
            Subject::Path(_) => None,
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Subject::Crate(name) => write!(f, "{name}"),
            Subject::Module { package, path } => write!(f, "{package}::{}", path.replace('/', "::")),
            Subject::Path(path) => write!(f, "{path}/"),
        }
    }
}

/// Parses the `Covers:` header of a source file. The result is empty if the file has no such header.
#[must_use]
pub fn subjects(source: &str) -> Vec<Subject> {
    let comments = source.lines().map_while(|line| line.strip_prefix("//!"));
    let list = comments
        .map(str::trim)
        .skip_while(|line| !line.starts_with("Covers:"))
        .take_while(|line| !line.is_empty());
    list.flat_map(|line| line.trim_start_matches("Covers:").split([',', ' ']))
        .filter(|word| !word.is_empty())
        .map(Subject::parse)
        .collect()
}

/// Returns whether the file at `path`, relative to the workspace, contains end-to-end tests.
#[must_use]
pub fn is_scenario(path: &str, source: &str) -> bool {
    SCENARIO_DIRECTORIES
        .iter()
        .any(|directory| path.starts_with(directory))
        && source.contains("#[test]")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_may_have_several_lines() {
        let source = "//! Title.\n//!\n//! Covers: a-b, c::d::e,\r\n//! sdk/\n//!\n//! More text.\n";
        let module = Subject::Module {
            package: "c".into(),
            path: "d/e".into(),
        };
        let expected = [Subject::Crate("a-b".into()), module, Subject::Path("sdk".into())];
        assert_eq!(subjects(source), expected);
        assert_eq!(subjects("//! Title.\n\nfn f() {}\n//! Covers: a"), []);
    }

    #[test]
    fn a_module_is_found_at_any_depth() {
        let files = [
            "src/dns.rs",
            "src/cli/dns/zone.rs",
            "src/dns_keys.rs",
            "tests/dns.rs",
        ];
        let subject = Subject::parse("hearth::dns");
        assert_eq!(
            files.map(|file| subject.is_module_of("hearth", file)),
            [true, true, false, false]
        );
        assert!(!subject.is_module_of("hearthd", files[0]));
    }
}
