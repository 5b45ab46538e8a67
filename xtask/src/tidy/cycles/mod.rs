//! Finds large import cycles among the files of a crate.
//!
//! A file depends on each file that defines an item that it names, also through re-exports. Declaring a module
//! or re-exporting its items is no dependency. Tests are left out, and method calls are not seen.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, anyhow};

use self::scan::{GLOB, ItemPath, ScannedFile};
use super::coverage::SourceFile;
use super::finding::Finding;

mod scan;
#[cfg(test)]
mod tests;

const MAX_CYCLE_FILES: usize = 5;
/// Limits the imports that are followed for one path, because an import such as `use log::log` appears to
/// refer to itself.
const MAX_IMPORT_DEPTH: usize = 8;

/// Maps each file to the files that it depends on.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Checks the files of one crate.
pub(super) fn check(sources: &[SourceFile]) -> Result<Vec<Finding>> {
    // A package with a library and a program has two module trees.
    let mut graph = ModuleTree::load(sources, "src/lib.rs")?.dependencies();
    graph.extend(ModuleTree::load(sources, "src/main.rs")?.dependencies());
    let mut findings = vec![];
    for cycle in cycles(&graph) {
        if cycle.len() > MAX_CYCLE_FILES {
            findings.push(format!(
                "{} files import each other, at most {MAX_CYCLE_FILES} may; move what they share into a file below them: {}",
                cycle.len(),
                cycle.join(", ")
            ));
        }
    }
    Ok(findings)
}

/// Returns the strongly connected components: the sets in which every file reaches every other.
fn cycles<'a>(graph: &Graph<'a>) -> BTreeSet<Vec<&'a str>> {
    let mut reachable = Graph::new();
    for &file in graph.keys() {
        reachable.insert(file, reachable_from(graph, file));
    }
    // Every file of a component yields the same list, which the set keeps once.
    let mut cycles = BTreeSet::new();
    for (file, targets) in &reachable {
        let leads_back = |target: &&str| reachable[target].contains(file);
        let component: Vec<&str> = targets.iter().copied().filter(leads_back).collect();
        cycles.insert(component);
    }
    cycles
}

fn reachable_from<'a>(graph: &Graph<'a>, start: &'a str) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(file) = pending.pop() {
        if reached.insert(file) {
            pending.extend(&graph[file]);
        }
    }
    reached
}

struct Module<'a> {
    file: &'a str,
    contents: ScannedFile,
}

/// A crate's modules by their paths. The root has the empty path.
struct ModuleTree<'a> {
    modules: BTreeMap<ItemPath, Module<'a>>,
}

impl<'a> ModuleTree<'a> {
    /// Loads the modules that are declared from `root_file` downwards. The tree is empty if the crate has no
    /// such file.
    fn load(sources: &'a [SourceFile], root_file: &str) -> Result<Self> {
        let mut modules = BTreeMap::new();
        let mut pending = vec![ItemPath::new()];
        while let Some(path) = pending.pop() {
            let Some(source) = find_source(sources, root_file, &path) else {
                continue;
            };
            let file = source.path.as_str();
            let contents =
                ScannedFile::new(&source.text).map_err(|error| anyhow!("cannot parse {file}: {error}"))?;
            pending.extend(contents.children.iter().map(|child| child_path(&path, child)));
            modules.insert(path, Module { file, contents });
        }
        Ok(Self { modules })
    }

    fn dependencies(&self) -> Graph<'a> {
        let mut graph = Graph::new();
        for (scope, module) in &self.modules {
            let paths = module.contents.used_paths().into_iter();
            let files = paths.filter_map(|path| self.resolve(scope, path, 0));
            graph.insert(module.file, files.collect());
        }
        graph
    }

    /// Returns the file that defines `path` as written in the module `scope`, or `None` for another crate's
    /// item. `depth` counts the imports followed so far.
    fn resolve(&self, scope: &[String], path: &[String], depth: usize) -> Option<&'a str> {
        let module = self.modules.get(scope)?;
        let Some((name, rest)) = path.split_first() else {
            // The path names the module itself.
            return Some(module.file);
        };
        match name.as_str() {
            GLOB => Some(module.file),
            "crate" => self.resolve(&[], rest, depth),
            "self" => self.resolve(scope, rest, depth),
            "super" => {
                let (_, parent) = scope.split_last()?;
                self.resolve(parent, rest, depth)
            }
            _ if module.contents.children.contains(name) => {
                self.resolve(&child_path(scope, name), rest, depth)
            }
            _ if depth == MAX_IMPORT_DEPTH => None,
            _ => self.resolve_item(scope, path, depth),
        }
    }

    /// Resolves a path whose first segment is imported into `scope` or defined there.
    fn resolve_item(&self, scope: &[String], path: &[String], depth: usize) -> Option<&'a str> {
        let module = self.modules.get(scope)?;
        let imports = &module.contents.imports;
        let (name, rest) = path.split_first()?;
        if let Some(import) = imports.iter().find(|import| import.name == *name) {
            let full_path = [&import.path, rest].concat();
            return self.resolve(scope, &full_path, depth + 1);
        }
        if module.contents.definitions.contains(name) {
            return Some(module.file);
        }
        // Otherwise the name may come from a glob import: for `use a::b::*`, try `a::b::NAME`.
        let mut globs = imports.iter().filter(|import| import.name == GLOB);
        globs.find_map(|glob| {
            let (_, prefix) = glob.path.split_last()?;
            let full_path = [prefix, path].concat();
            self.resolve(scope, &full_path, depth + 1)
        })
    }
}

fn child_path(parent: &[String], name: &str) -> ItemPath {
    [parent, &[name.to_owned()]].concat()
}

fn find_source<'a>(sources: &'a [SourceFile], root_file: &str, module: &[String]) -> Option<&'a SourceFile> {
    let candidates = if module.is_empty() {
        vec![root_file.to_owned()]
    } else {
        let stem = module.join("/");
        vec![format!("src/{stem}.rs"), format!("src/{stem}/mod.rs")]
    };
    sources
        .iter()
        .find(|source| candidates.contains(&source.path_in_package))
}
