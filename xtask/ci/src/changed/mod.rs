//! Determines which checks a changed file affects, for `--changed` and `--full --stale`.
//!
//! There is no manual list of tests. The selection is derived from cargo's dependency graph, from the
//! scenarios' `Covers:` headers, and from the paths that appear in source files. A file with no known reader
//! selects every check. A scenario is a file of end-to-end tests.

use anyhow::{Context, Result};
use hearth_ci::{SCENARIO_DIRECTORIES, Subject};

use self::packages::{Package, Packages};
use self::references::{Reference, Tree};
pub(crate) use self::selection::{Selection, TestModule};

mod packages;
mod references;
mod selection;
#[cfg(test)]
mod tests;

/// The crate of the end-to-end scenarios.
pub(crate) const END_TO_END: &str = "hearth-tests";
/// The crate that has no tests and depends on all others.
pub(crate) const FEATURES: &str = "hearth-features";
/// The programs that every scenario runs.
const PROGRAMS: [&str; 2] = ["hearth", "hearthd"];
/// Crates that are tested on every change, because their tests read sources and documents throughout the
/// repository.
const ALWAYS_TESTED: [&str; 6] = [
    "access-test",
    "api-baseline",
    "hearth",
    "hearth-ci",
    "hearthd",
    "xtask",
];
/// Paths that affect how everything is built or tested. A change to one of them selects every check.
const GLOBAL_PATHS: [&str; 8] = [
    ".cargo",
    ".ci",
    ".config/nextest.toml",
    "Cargo.lock",
    "Cargo.toml",
    "clippy.toml",
    "scripts",
    "test",
];
/// Paths that are read only by the linters and by the steps that every change selects.
const LINT_ONLY_PATHS: [&str; 7] = [
    ".config",
    ".gitattributes",
    ".github",
    ".gitignore",
    "LICENSE",
    "deny.toml",
    "rustfmt.toml",
];
/// Inputs of the web console's build.
const CONSOLE_INPUTS: [&str; 3] = ["console", "docs", "openapi"];
/// Steps other than `test`, each with the crates whose changes select it.
const STEPS_OF_CRATES: [(&str, &[&str]); 9] = [
    ("sim", &["testkit"]),
    ("sim-chainfire", &["chainfire-sim"]),
    ("sim-flaredb", &["flaredb-sim"]),
    ("sim-stores", &["flaredb-sim"]),
    ("sim-fence", &["plasmavmc-sim"]),
    ("attacks", &["iam-server"]),
    ("mutants", &["flashdns-core"]),
    ("portable", &["hearth"]),
    (
        "speed",
        &[
            "chainfire-server",
            "flaredb-pd",
            "flaredb-server",
            "flashdns-server",
            "iam-server",
        ],
    ),
];

/// What the selection needs to know about one Rust source file.
#[derive(Debug)]
struct SourceFile {
    path: String,
    /// The repository paths that the file's string literals name.
    references: Vec<Reference>,
    /// The entries of the file's `Covers:` header.
    subjects: Vec<Subject>,
    is_scenario: bool,
    /// For a file in a scenario directory, the names in its `crate::` and `super::` paths. Empty for other
    /// files.
    imports: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Workspace {
    packages: Packages,
    sources: Vec<SourceFile>,
}

impl Workspace {
    /// Loads the crates of the workspace and analyses the Rust sources among `files`.
    pub(crate) fn load(files: &[String]) -> Result<Workspace> {
        let tree = Tree::new(files);
        let mut sources = vec![];
        // Skip `xtask`: its checks mention many files, and they run on every change anyway.
        for path in files
            .iter()
            .filter(|path| path.ends_with(".rs") && !is_within(path, "xtask"))
        {
            let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
            sources.push(SourceFile {
                path: path.clone(),
                references: tree.references(path, &text),
                subjects: hearth_ci::subjects(&text),
                is_scenario: hearth_ci::is_scenario(path, &text),
                imports: if scenario_group(path).is_some() {
                    imports(&text)
                } else {
                    vec![]
                },
            });
        }
        Ok(Workspace {
            packages: Packages::load()?,
            sources,
        })
    }

    /// Returns the checks that `files` can affect. If a file can affect every check, returns the first such
    /// file as the error.
    pub(crate) fn select<'a>(&self, files: &'a [String]) -> Result<Selection, &'a str> {
        let mut selection = Selection::default();
        for file in files {
            let has_limited_effect = self.add_file(file, &mut selection);
            if !has_limited_effect {
                return Err(file);
            }
        }
        for (step, crates) in STEPS_OF_CRATES {
            let is_input = |file: &String| match file.as_str() {
                "docs/benchmarks.md" => step == "speed",
                "xtask/defences.toml" => step == "attacks",
                _ => is_within(file, "xtask/src") || (step == "speed" && is_in_server_program(file)),
            };
            let is_step_edited = files.iter().any(is_input);
            if is_step_edited || crates.iter().any(|name| selection.packages.contains(*name)) {
                selection.steps.insert(step);
            }
        }
        selection.steps.extend(["fmt", "tidy", "clippy", "test"]);
        selection.packages.extend(ALWAYS_TESTED.map(str::to_owned));
        selection.packages.remove(FEATURES);
        Ok(selection)
    }

    /// Adds the checks that `file` affects to `selection`. Returns `false` if it can affect every check.
    fn add_file(&self, file: &str, selection: &mut Selection) -> bool {
        let is_in = |paths: &[&str]| paths.iter().any(|path| is_within(file, path));
        if is_in(&GLOBAL_PATHS) {
            return false;
        }
        let is_document = file.ends_with(".md") || is_within(file, "docs");
        if !is_document && !file.ends_with(".rs") {
            selection.steps.insert("lint");
        }
        if file.ends_with(".toml") {
            selection.steps.insert("deny");
        }
        if is_in(&CONSOLE_INPUTS) {
            selection.steps.insert("console");
        }
        let owner = self.packages.owner(file);
        let is_data = is_document || is_within(file, "console") || owner.is_some();
        let is_read = self.add_readers(file, is_data, selection);
        match owner {
            // Scripts, fixtures and third-party clients affect only the tests that refer to them.
            Some(package) if package.name == END_TO_END && is_read && !is_harness_or_scenario(file) => true,
            Some(package) => {
                self.add_file_of(package, file, selection);
                true
            }
            // A Rust file outside every crate belongs to a crate that was moved or deleted.
            None if file.ends_with(".rs") => false,
            None => is_read || is_document || is_in(&LINT_ONLY_PATHS),
        }
    }

    /// Selects the tests of the sources that refer to `file`, and returns whether there are any.
    ///
    /// `is_data` means that the file cannot change the behaviour of its readers, so their dependents need not
    /// be tested: programs only serve the documents that they embed, and only checks read the files of other
    /// crates.
    fn add_readers(&self, file: &str, is_data: bool, selection: &mut Selection) -> bool {
        let mut is_read = false;
        for source in &self.sources {
            let is_covered =
                |subject: &Subject| matches!(subject, Subject::Path(path) if is_within(file, path));
            if source.subjects.iter().any(is_covered) {
                self.add_module(source, selection);
                is_read = true;
            }
            // A reference to a directory does not cover the harness and scenario sources in it. Those must be
            // referenced individually.
            let names_file = |reference: &&Reference| {
                reference.path == file || (!is_harness_or_scenario(file) && is_within(file, &reference.path))
            };
            for reference in source.references.iter().filter(names_file) {
                let Some(reader) = self.packages.owner(&source.path) else {
                    continue;
                };
                is_read = true;
                if reader.name != END_TO_END && (is_data || reference.is_in_test_module) {
                    selection.packages.insert(reader.name.clone());
                } else {
                    self.add_file_of(reader, &source.path, selection);
                }
            }
        }
        is_read
    }

    /// Selects the tests that a change to `file`, which belongs to `package`, can affect.
    fn add_file_of(&self, package: &Package, file: &str, selection: &mut Selection) {
        let relative = &file[package.directory.len() + 1..];
        if package.name == END_TO_END {
            self.add_scenario_file(file, selection);
        } else if is_test_code(relative) {
            selection.packages.insert(package.name.clone());
        } else {
            self.add_dependents(package, selection);
            self.add_covering(package, relative, selection);
            if relative.starts_with("generated/") {
                selection.packages.insert("proto-codegen".to_owned());
            }
        }
    }

    /// Selects the crates that link `changed`, and those whose tests use one of them as more than a fixture.
    fn add_dependents(&self, changed: &Package, selection: &mut Selection) {
        for package in self.packages.with_dependents(changed) {
            selection.packages.insert(package.name.clone());
            let users = self.packages.dev_dependents(package);
            // Skip the scenarios: they link a few base crates only for their types, and their headers state
            // what they cover.
            let users = users.filter(|user| user.name != END_TO_END && !user.uses_as_fixture(changed));
            selection.packages.extend(users.map(|user| user.name.clone()));
        }
        // The tests of all crates with a dev-dependency on `changed` must still compile.
        let importers = self.packages.dev_dependents(changed);
        selection
            .compile_only
            .extend(importers.map(|user| user.name.clone()));
    }

    /// Selects the scenarios that cover the file's crate or module. If no scenario names its module, any part
    /// of the crate may depend on the file, so all scenarios that cover some part of the crate are selected.
    fn add_covering(&self, package: &Package, relative: &str, selection: &mut Selection) {
        let names_module = |subject: &Subject| subject.is_module_of(&package.name, relative);
        let is_named = self
            .sources
            .iter()
            .flat_map(|source| &source.subjects)
            .any(names_module);
        // Every scenario runs these programs, so any of them may depend on the file.
        if !is_named && PROGRAMS.contains(&package.name.as_str()) {
            selection.packages.insert(END_TO_END.to_owned());
        }
        let covers = |subject: &Subject| match subject {
            Subject::Module { .. } if is_named => names_module(subject),
            _ => subject.package() == Some(&package.name),
        };
        for source in self
            .sources
            .iter()
            .filter(|source| source.subjects.iter().any(covers))
        {
            self.add_module(source, selection);
        }
    }

    /// Selects the scenarios of the file's group, and of the groups that import it directly or indirectly. A
    /// harness file selects all scenarios.
    fn add_scenario_file(&self, file: &str, selection: &mut Selection) {
        let Some(group) = scenario_group(file) else {
            selection.packages.insert(END_TO_END.to_owned());
            return;
        };
        // A breadth-first search, in which `groups` is both the queue and the result.
        let mut groups = vec![group];
        let mut next = 0;
        while let Some(imported_group) = groups.get(next) {
            let name = imported_group.rsplit('/').next().unwrap_or_default();
            let importers = self
                .sources
                .iter()
                .filter(|source| source.imports.iter().any(|word| word == name));
            for importer in importers.filter_map(|source| scenario_group(&source.path)) {
                if !groups.contains(&importer) {
                    groups.push(importer);
                }
            }
            next += 1;
        }
        for source in self.sources.iter().filter(|source| source.is_scenario) {
            if scenario_group(&source.path).is_some_and(|group| groups.contains(&group)) {
                self.add_module(source, selection);
            }
        }
        selection.compile_only.insert(END_TO_END.to_owned());
    }

    /// Selects the tests that are defined in `source`.
    fn add_module(&self, source: &SourceFile, selection: &mut Selection) {
        let Some(package) = self.packages.owner(&source.path) else {
            return;
        };
        let relative = source.path[package.directory.len() + 1..].trim_start_matches("tests/");
        let module = relative.trim_end_matches(".rs").trim_end_matches("/mod");
        selection.modules.insert(TestModule {
            package: package.name.clone(),
            module: module.replace('/', "::"),
        });
    }
}

/// Whether `file` is `path` or below it.
fn is_within(file: &str, path: &str) -> bool {
    let rest = file.strip_prefix(path);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns whether a file affects every server without being in a server's crate.
fn is_in_server_program(file: &str) -> bool {
    is_within(file, "bin/hearthd/src") || is_within(file, "crates/base/hearth-allocator")
}

fn is_harness_or_scenario(file: &str) -> bool {
    file.ends_with(".rs") && (is_within(file, "tests/src") || scenario_group(file).is_some())
}

/// Returns whether a file is used only by its crate's own tests. `relative` is its path within the crate.
fn is_test_code(relative: &str) -> bool {
    let is_test_directory = |name| ["tests", "benches", "examples"].contains(&name);
    relative.split('/').any(is_test_directory)
        || relative.ends_with("/tests.rs")
        || relative.ends_with("_tests.rs")
}

/// Returns the top-level scenario module that contains `file`, such as `tests/functional/machines` for
/// `machines.rs` and `machines/*`.
fn scenario_group(file: &str) -> Option<&str> {
    let directory = SCENARIO_DIRECTORIES
        .iter()
        .find(|directory| file.starts_with(**directory))?;
    let name = file[directory.len()..].split(['/', '.']).next()?;
    Some(&file[..directory.len() + name.len()])
}

/// Returns the names in every path that starts with `crate::` or `super::`, including those in braces.
fn imports(source: &str) -> Vec<String> {
    let paths = ["crate::", "super::"]
        .into_iter()
        .flat_map(|start| source.split(start).skip(1));
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    paths
        .filter_map(|rest| rest.split([';', '(']).next())
        .flat_map(|path| path.split(|character| !is_word(character)))
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect()
}
