//! Determines which checks a changed file affects, for `--changed` and `--full --stale`.
//!
//! There is no manual list of tests. The selection is derived from three sources:
//! - cargo's dependency graph;
//! - the paths in string literals: a source file that names a path is a *reader* of that path;
//! - the `Covers:` header of each *scenario*, which is a file of end-to-end tests. The header lists the
//!   crates, modules and directories (the *subjects*) that the scenario tests.
//!
//! The *harness* is the code that all scenarios share. A *step* is one command of the CI run, such as
//! `clippy`. A file whose use is unknown selects every check.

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
/// A crate that only makes cargo unify the workspace's features. It depends on all others and has no tests.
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

/// How far a change to a file can reach.
#[derive(PartialEq, Eq)]
enum Effect {
    /// Only the checks that were added to the selection are affected.
    Limited,
    /// Every check may be affected.
    Global,
}

/// What a file means to the sources that read it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileUse {
    /// The file can change the behaviour of a reader's crate, and so of the crates that depend on it.
    BuildInput,
    /// The file can only change the outcome of the tests of a reader's crate.
    Data,
}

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
            if self.add_file(file, &mut selection) == Effect::Global {
                return Err(file);
            }
        }

        for (step, crates) in STEPS_OF_CRATES {
            let has_changed_input = files.iter().any(|file| is_input_of_step(file, step));
            let has_selected_crate = crates.iter().any(|name| selection.packages.contains(*name));
            if has_changed_input || has_selected_crate {
                selection.steps.insert(step);
            }
        }

        selection.steps.extend(["fmt", "tidy", "clippy", "test"]);
        selection.packages.extend(ALWAYS_TESTED.map(str::to_owned));
        selection.packages.remove(FEATURES);
        Ok(selection)
    }

    /// Adds the checks that `file` affects to `selection`.
    fn add_file(&self, file: &str, selection: &mut Selection) -> Effect {
        let is_in = |paths: &[&str]| paths.iter().any(|path| is_within(file, path));
        if is_in(&GLOBAL_PATHS) {
            return Effect::Global;
        }

        // Select the steps that check this kind of file. `lint` checks everything but Rust and documents.
        let is_document = file.ends_with(".md") || is_within(file, "docs");
        if !is_document && !file.ends_with(".rs") {
            selection.steps.insert("lint");
        }
        if is_within(file, "kubernetes") || is_within(file, "sdk") {
            selection.steps.insert("lint-kubernetes");
        }
        if file.ends_with(".toml") {
            selection.steps.insert("deny");
        }
        if is_in(&CONSOLE_INPUTS) {
            selection.steps.insert("console");
        }

        // Select the tests of the file's readers.
        let owner = self.packages.owner(file);
        // A program that embeds a document or the console serves it unchanged.
        let is_only_served = is_document || is_within(file, "console");
        // A source that reads a file of a crate does so only to check that file.
        let is_only_checked = owner.is_some();
        let file_use = if is_only_served || is_only_checked {
            FileUse::Data
        } else {
            FileUse::BuildInput
        };
        let has_readers = self.add_readers(file, file_use, selection);

        // Select the tests that depend on the file's own crate.
        let Some(package) = owner else {
            // A Rust file outside every crate belongs to a crate that was moved or deleted.
            if file.ends_with(".rs") {
                return Effect::Global;
            }
            let has_known_use = has_readers || is_document || is_in(&LINT_ONLY_PATHS);
            return if has_known_use {
                Effect::Limited
            } else {
                Effect::Global
            };
        };
        // Scripts, fixtures and third-party clients in the end-to-end crate affect only their readers.
        let affects_only_readers = package.name == END_TO_END && has_readers && !is_harness_or_scenario(file);
        if !affects_only_readers {
            self.add_crate_file(package, file, selection);
        }
        Effect::Limited
    }

    /// Selects the tests of the sources that cover or name `file`, and returns whether there are any.
    fn add_readers(&self, file: &str, file_use: FileUse, selection: &mut Selection) -> bool {
        let covers_file = |subject: &Subject| matches!(subject, Subject::Path(path) if is_within(file, path));
        let names_file = |reference: &&Reference| is_named_by(file, reference);

        let mut has_readers = false;
        for source in &self.sources {
            if source.subjects.iter().any(covers_file) {
                self.add_tests_in(source, selection);
                has_readers = true;
            }
            for reference in source.references.iter().filter(names_file) {
                let Some(reader_crate) = self.packages.owner(&source.path) else {
                    continue;
                };
                has_readers = true;
                let affects_only_tests = file_use == FileUse::Data || reference.is_in_test_module;
                if reader_crate.name == END_TO_END {
                    // Selecting this crate would run every scenario, so select only those that use the reader.
                    self.add_scenario_file(&source.path, selection);
                } else if affects_only_tests {
                    selection.packages.insert(reader_crate.name.clone());
                } else {
                    // Proceed as if the reader itself had changed.
                    self.add_crate_file(reader_crate, &source.path, selection);
                }
            }
        }
        has_readers
    }

    /// Selects the tests that a change to `file`, which belongs to `package`, can affect.
    fn add_crate_file(&self, package: &Package, file: &str, selection: &mut Selection) {
        let relative_path = package.relative_path(file);
        if package.name == END_TO_END {
            self.add_scenario_file(file, selection);
        } else if is_test_code(relative_path) {
            selection.packages.insert(package.name.clone());
        } else {
            self.add_dependents(package, selection);
            self.add_covering_scenarios(package, relative_path, selection);
            // `proto-codegen` checks that the generated code is up to date.
            if relative_path.starts_with("generated/") {
                selection.packages.insert("proto-codegen".to_owned());
            }
        }
    }

    /// Selects `changed` and the crates that link it, and then the crates whose tests link one of those.
    fn add_dependents(&self, changed: &Package, selection: &mut Selection) {
        for package in self.packages.with_dependents(changed) {
            selection.packages.insert(package.name.clone());
            for tester in self.packages.dev_dependents(package) {
                // The end-to-end crate links some crates only for their types. Its `Covers:` headers say
                // what it tests.
                if tester.name == END_TO_END {
                    continue;
                }
                // Tests that merely run on top of the changed service are not tests of that service.
                if tester.uses_as_fixture(changed) {
                    continue;
                }
                selection.packages.insert(tester.name.clone());
            }
        }
        // The tests of all crates with a dev-dependency on `changed` must still compile.
        for tester in self.packages.dev_dependents(changed) {
            selection.compile_only.insert(tester.name.clone());
        }
    }

    /// Selects the scenarios whose headers cover the file at `relative_path` in `package`.
    ///
    /// A header that names the whole crate always matches. For headers that name modules, there are two cases:
    /// - Some header names the file's own module. Then only the headers that name this module match.
    /// - No header names it. Then any module may use the file, so every module of the crate matches.
    fn add_covering_scenarios(&self, package: &Package, relative_path: &str, selection: &mut Selection) {
        let is_own_module = |subject: &Subject| subject.is_module_of(&package.name, relative_path);
        let mut all_subjects = self.sources.iter().flat_map(|source| &source.subjects);
        let any_header_names_own_module = all_subjects.any(is_own_module);
        // Every scenario runs these programs, so any scenario may depend on the file.
        if !any_header_names_own_module && PROGRAMS.contains(&package.name.as_str()) {
            selection.packages.insert(END_TO_END.to_owned());
        }
        let covers_file = |subject: &Subject| {
            let is_module = matches!(subject, Subject::Module { .. });
            if is_module && any_header_names_own_module {
                is_own_module(subject)
            } else {
                subject.package() == Some(&package.name)
            }
        };
        for source in &self.sources {
            if source.subjects.iter().any(covers_file) {
                self.add_tests_in(source, selection);
            }
        }
    }

    /// Selects the scenarios that a file of the end-to-end crate can affect: those of the file's group (see
    /// [`scenario_group`]), and of the groups that import that group.
    fn add_scenario_file(&self, file: &str, selection: &mut Selection) {
        let Some(group) = scenario_group(file) else {
            // A file outside the groups belongs to the harness, which every scenario uses.
            selection.packages.insert(END_TO_END.to_owned());
            return;
        };
        let groups = self.with_importing_groups(group);
        for source in self.sources.iter().filter(|source| source.is_scenario) {
            if scenario_group(&source.path).is_some_and(|group| groups.contains(&group)) {
                self.add_tests_in(source, selection);
            }
        }
        selection.compile_only.insert(END_TO_END.to_owned());
    }

    /// Returns `group` and the groups that import it, directly or indirectly.
    fn with_importing_groups<'a>(&'a self, group: &'a str) -> Vec<&'a str> {
        let mut groups = vec![group];
        let mut unsearched = vec![group];
        while let Some(imported_group) = unsearched.pop() {
            let module_name = imported_group.rsplit('/').next().unwrap_or_default();
            let importers = self
                .sources
                .iter()
                .filter(|source| source.imports.iter().any(|name| name == module_name));
            for importer in importers.filter_map(|source| scenario_group(&source.path)) {
                if !groups.contains(&importer) {
                    groups.push(importer);
                    unsearched.push(importer);
                }
            }
        }
        groups
    }

    /// Selects the tests that are defined in `source`.
    fn add_tests_in(&self, source: &SourceFile, selection: &mut Selection) {
        let Some(package) = self.packages.owner(&source.path) else {
            return;
        };
        let relative = package.relative_path(&source.path).trim_start_matches("tests/");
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

/// Whether `reference` names `file`, or a directory that contains it.
fn is_named_by(file: &str, reference: &Reference) -> bool {
    // The harness and the scenarios count only if they are named individually.
    if is_harness_or_scenario(file) {
        return reference.path == file;
    }
    is_within(file, &reference.path)
}

/// Whether `file` affects one of the steps in `STEPS_OF_CRATES` directly, rather than through its crates.
fn is_input_of_step(file: &str, step: &str) -> bool {
    // A change to `xtask` selects all of these steps.
    if is_within(file, "xtask/src") {
        return true;
    }
    match step {
        "speed" => file == "docs/benchmarks.md" || is_in_server_program(file),
        "attacks" => file == "xtask/defences.toml",
        _ => false,
    }
}

/// Returns whether a file affects every server without being in a server's crate.
fn is_in_server_program(file: &str) -> bool {
    is_within(file, "bin/hearthd/src") || is_within(file, "crates/base/hearth-allocator")
}

fn is_harness_or_scenario(file: &str) -> bool {
    file.ends_with(".rs") && (is_within(file, "tests/src") || scenario_group(file).is_some())
}

/// Returns whether a file is used only by its crate's own tests. `relative_path` is its path within the crate.
fn is_test_code(relative_path: &str) -> bool {
    let is_test_directory = |name| ["tests", "benches", "examples"].contains(&name);
    relative_path.split('/').any(is_test_directory)
        || relative_path.ends_with("/tests.rs")
        || relative_path.ends_with("_tests.rs")
}

/// Returns the file's group, which is the top-level scenario module that contains it. For example, both
/// `machines.rs` and `machines/*` belong to `tests/functional/machines`. Returns `None` for a file outside
/// the scenario directories.
fn scenario_group(file: &str) -> Option<&str> {
    let directory = SCENARIO_DIRECTORIES
        .iter()
        .find(|directory| file.starts_with(**directory))?;
    // The module's name ends at the next `/`, or at the `.` of `.rs`.
    let module_name = file[directory.len()..].split(['/', '.']).next()?;
    Some(&file[..directory.len() + module_name.len()])
}

/// Returns the names in every path that starts with `crate::` or `super::`, including those in braces. A path
/// is taken to end at the next `;` or `(`, so the result may contain unrelated words.
fn imports(source: &str) -> Vec<String> {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    let mut names = vec![];
    for prefix in ["crate::", "super::"] {
        for after_prefix in source.split(prefix).skip(1) {
            let path = after_prefix.split([';', '(']).next().unwrap_or_default();
            let words = path.split(is_separator).filter(|word| !word.is_empty());
            names.extend(words.map(str::to_owned));
        }
    }
    names
}
