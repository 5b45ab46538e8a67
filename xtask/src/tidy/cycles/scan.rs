//! Extracts the imports and paths of one source file, leaving out items marked `#[cfg(test)]`.
//!
//! It reads tokens instead of a syntax tree, because that is faster and also sees the paths in macro calls.

use std::collections::BTreeSet;

use proc_macro2::{Delimiter, LexError, TokenStream, TokenTree};

const DEFINITION_KEYWORDS: [&str; 7] = ["const", "enum", "fn", "static", "struct", "trait", "type"];
/// The last segment of a glob import.
pub(super) const GLOB: &str = "*";

/// The segments of a Rust path, such as `crate::vm::create`.
pub(super) type ItemPath = Vec<String>;

/// One leaf of a `use` declaration.
pub(super) struct Import {
    /// The name that the import brings into scope.
    pub(super) name: String,
    pub(super) path: ItemPath,
    is_reexport: bool,
}

#[derive(Default)]
pub(super) struct ScannedFile {
    /// The modules that the file declares with `mod NAME;`.
    pub(super) children: Vec<String>,
    pub(super) imports: Vec<Import>,
    /// The names of the items that the file defines.
    pub(super) definitions: BTreeSet<String>,
    /// The paths outside `use` declarations, including single identifiers.
    paths: BTreeSet<ItemPath>,
}

impl ScannedFile {
    pub(super) fn new(source: &str) -> Result<Self, LexError> {
        let mut file = Self::default();
        file.scan(source.parse()?);
        Ok(file)
    }

    /// Returns the paths that the file depends on. A re-export counts only if the file also uses the item.
    pub(super) fn used_paths(&self) -> Vec<&ItemPath> {
        // A single identifier refers to another file only through an import, and imports are added next.
        let mut used: Vec<&ItemPath> = self.paths.iter().filter(|path| path.len() > 1).collect();
        for import in &self.imports {
            let is_named_in_file = self.paths.contains(std::slice::from_ref(&import.name));
            if !import.is_reexport || is_named_in_file {
                used.push(&import.path);
            }
        }
        used
    }

    fn scan(&mut self, stream: TokenStream) {
        let tokens: Vec<TokenTree> = stream.into_iter().collect();
        let mut rest = tokens.as_slice();
        while !rest.is_empty() {
            rest = self.scan_next(rest);
        }
    }

    /// Records the construct at the start of `tokens`, and returns the tokens after it.
    fn scan_next<'a>(&mut self, tokens: &'a [TokenTree]) -> &'a [TokenTree] {
        use TokenTree::{Group, Ident};

        let item = skip_visibility(tokens);
        let is_public = item.len() < tokens.len();
        match item {
            // `#[cfg(test)] ITEM`
            [hash, Group(attribute), rest @ ..] if is_punct(hash, '#') && is_cfg_test(attribute.stream()) => {
                skip_item(rest)
            }
            // `use TREE;`, but not `use<'a>`, which is a bound of a return type.
            [Ident(keyword), next, ..] if keyword == "use" && !is_punct(next, '<') => {
                let end = item
                    .iter()
                    .position(|token| is_punct(token, ';'))
                    .unwrap_or(item.len());
                self.scan_use_tree(&item[1..end], vec![], is_public);
                &item[end..]
            }
            // `mod NAME;`
            [Ident(keyword), Ident(name), end, rest @ ..] if keyword == "mod" && is_punct(end, ';') => {
                self.children.push(name.to_string());
                rest
            }
            // `fn NAME`, `struct NAME` and so on. Scanning continues after the keyword.
            [Ident(keyword), Ident(name), ..] if DEFINITION_KEYWORDS.iter().any(|known| keyword == known) => {
                self.definitions.insert(name.to_string());
                &item[1..]
            }
            // Any other identifier starts a path.
            [Ident(first), rest @ ..] => self.scan_path(first.to_string(), rest),
            // The contents of brackets of any kind.
            [Group(group), rest @ ..] => {
                self.scan(group.stream());
                rest
            }
            [_, rest @ ..] => rest,
            [] => &[],
        }
    }

    /// Records a path by adding each `::SEGMENT` at the start of `tokens`, and returns the tokens after it.
    fn scan_path<'a>(&mut self, first_segment: String, mut tokens: &'a [TokenTree]) -> &'a [TokenTree] {
        let mut path = vec![first_segment];
        while let [colon, second_colon, TokenTree::Ident(segment), rest @ ..] = tokens
            && is_punct(colon, ':')
            && is_punct(second_colon, ':')
        {
            path.push(segment.to_string());
            tokens = rest;
        }
        self.paths.insert(path);
        tokens
    }

    /// Records each leaf of a tree such as `a::{self, b as c, d::*}`, with `path` as its prefix.
    fn scan_use_tree(&mut self, tree: &[TokenTree], mut path: ItemPath, is_reexport: bool) {
        let mut alias = None;
        let mut tokens = tree.iter();
        while let Some(token) = tokens.next() {
            match token {
                TokenTree::Ident(word) if word == "as" => alias = tokens.next().map(ToString::to_string),
                TokenTree::Ident(word) if word == "self" => {}
                TokenTree::Ident(segment) => path.push(segment.to_string()),
                TokenTree::Group(group) => {
                    let list: Vec<TokenTree> = group.stream().into_iter().collect();
                    let branches = list.split(|token| is_punct(token, ','));
                    for branch in branches.filter(|branch| !branch.is_empty()) {
                        self.scan_use_tree(branch, path.clone(), is_reexport);
                    }
                    return;
                }
                _ if is_punct(token, '*') => path.push(GLOB.to_owned()),
                _ => {}
            }
        }
        // The import binds its alias, or else its last segment.
        if let Some(name) = alias.or_else(|| path.last().cloned()) {
            self.imports.push(Import {
                name,
                path,
                is_reexport,
            });
        }
    }
}

fn is_punct(token: &TokenTree, character: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == character)
}

fn is_cfg_test(attribute: TokenStream) -> bool {
    let tokens: Vec<TokenTree> = attribute.into_iter().collect();
    matches!(&tokens[..], [TokenTree::Ident(name), condition] if name == "cfg" && condition.to_string() == "(test)")
}

/// Skips a leading `pub` or `pub(...)`.
fn skip_visibility(tokens: &[TokenTree]) -> &[TokenTree] {
    match tokens {
        [TokenTree::Ident(word), TokenTree::Group(_), rest @ ..] if word == "pub" => rest,
        [TokenTree::Ident(word), rest @ ..] if word == "pub" => rest,
        _ => tokens,
    }
}

/// Returns the tokens after the first item or field. An item ends with a semicolon or a block, and a field
/// with a comma.
fn skip_item(tokens: &[TokenTree]) -> &[TokenTree] {
    let is_field = matches!(skip_visibility(tokens), [_, colon, ..] if is_punct(colon, ':'));
    let ends_item = |token: &TokenTree| match token {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        _ => is_punct(token, ';') || (is_field && is_punct(token, ',')),
    };
    match tokens.iter().position(ends_item) {
        Some(end) => &tokens[end + 1..],
        None => &[],
    }
}
