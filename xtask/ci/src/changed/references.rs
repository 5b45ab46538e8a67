//! Finds the repository files that a Rust source reads, by scanning its string literals.

use std::collections::BTreeSet;

/// A file or directory that a source file refers to.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reference {
    pub(super) path: String,
    /// Whether the reference appears after the source's `#[cfg(test)] mod tests`.
    pub(super) is_in_test_module: bool,
}

/// Every file and directory of the repository.
#[derive(Debug)]
pub(super) struct Tree<'a> {
    files: BTreeSet<&'a str>,
    directories: BTreeSet<&'a str>,
}

impl<'a> Tree<'a> {
    pub(super) fn new(files: &'a [String]) -> Self {
        let ancestors = |file: &'a String| file.match_indices('/').map(|(end, _)| &file[..end]);
        Tree {
            files: files.iter().map(String::as_str).collect(),
            directories: files.iter().flat_map(ancestors).collect(),
        }
    }

    fn contains(&self, path: &str) -> bool {
        self.files.contains(path) || self.directories.contains(path)
    }

    /// Returns the paths that the source file `file` refers to. A literal that only looks like a path causes
    /// some unnecessary tests to run.
    pub(super) fn references(&self, file: &str, source: &str) -> Vec<Reference> {
        let mut references = vec![];
        let mut is_in_test_module = false;
        let mut preceding_text = "";
        // Splitting at quotes yields string literals and the code between them. Both are treated alike, which
        // is harmless because code resolves to no path.
        for piece in source.split('"') {
            is_in_test_module |= preceding_text.contains("#[cfg(test)]\nmod tests {");
            // A word without a slash counts as a path only if it is joined to the workspace's root.
            let may_be_path = piece.contains('/') || preceding_text.ends_with("root().join(");
            if may_be_path && let Some(path) = self.resolve(file, piece) {
                references.push(Reference {
                    path: self.widen_to_directory(&path).to_owned(),
                    is_in_test_module,
                });
            }
            preceding_text = piece;
        }
        references
    }

    /// Returns the existing repository path that a literal in `file` names. A literal with a format
    /// placeholder resolves to the directory before the placeholder.
    fn resolve(&self, file: &str, literal: &str) -> Option<String> {
        let literal = match literal.split_once('{') {
            Some((start, _)) => parent(start),
            None => literal,
        };
        // Remove the leading `../` components. They may also follow a slash, when `concat!` appends the
        // literal to the crate's directory.
        let mut rest = literal
            .strip_prefix("/../")
            .unwrap_or(literal)
            .trim_end_matches('/');
        let mut directory = parent(file);
        while let Some(remainder) = rest.strip_prefix("../") {
            rest = remainder;
            directory = parent(directory);
        }

        // A literal that starts with `../` may be relative to the source file, as in `include_str!`.
        let from_source_file = format!("{directory}/{rest}");
        if literal.starts_with("../") && self.contains(&from_source_file) {
            return Some(from_source_file);
        }
        // Otherwise, assume that any `../` components lead to the workspace's root.
        if self.contains(rest) {
            return Some(rest.to_owned());
        }
        None
    }

    /// Widens a reference to a script or manifest to its directory, on the assumption that such a file reads
    /// everything beside it. Any other path is returned unchanged.
    fn widen_to_directory<'p>(&self, path: &'p str) -> &'p str {
        let is_data = [".md", ".json", ".rs", ".txt"]
            .iter()
            .any(|extension| path.ends_with(extension));
        let is_script_or_manifest = self.files.contains(path) && !is_data;
        let is_in_root = parent(path).is_empty();
        if is_script_or_manifest && !is_in_root {
            parent(path)
        } else {
            path
        }
    }
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_path_literal_is_found() {
        let files = [
            "a/b/tests/help.rs",
            "guides/x.md",
            "pictures/tiny/build.sh",
            "start",
        ]
        .map(String::from);
        let tree = Tree::new(&files);
        // Each case is the text of `a/c/tests/main.rs` and the one path that it refers to.
        let cases = [
            (r#"#[path = "../../b/tests/help.rs"]"#, "a/b/tests/help.rs"),
            (r#"include_str!("../../../guides/x.md")"#, "guides/x.md"),
            (r#"concat!(env!("DIR"), "/../../guides")"#, "guides"),
            (r#"format!("guides/{name}.md")"#, "guides"),
            (r#"join("pictures/tiny/build.sh")"#, "pictures/tiny"),
            (r#"root().join("start")"#, "start"),
            // No references: a URL path, a plain word, and a file that does not exist.
            (r#"get("/guides/x.md"); run("start"); join("guides/y.md")"#, ""),
        ];
        for (source, expected) in cases {
            let references = tree.references("a/c/tests/main.rs", source);
            let actual: String = references.into_iter().map(|reference| reference.path).collect();
            assert_eq!(actual, expected, "{source}");
        }
    }
}
