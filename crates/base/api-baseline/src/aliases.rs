//! Finds the deprecated aliases of renamed types.
//!
//! A baseline describes the interfaces of an earlier release, and identifies a type by its spelling. A
//! renamed type is therefore described under its former name, for as long as an alias of that name points to
//! the type.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use syn::visit::{self, Visit};
use syn::{Attribute, Ident, ItemType, ItemUse, Type, UseRename, Visibility};

use crate::syntax::{is_public, parse_source};

/// The aliases of one crate, by the current name of their target.
#[derive(Default)]
pub(crate) struct Aliases(BTreeMap<String, Alias>);

struct Alias {
    former_name: String,
    kind: AliasKind,
}

#[derive(PartialEq)]
enum AliasKind {
    /// `pub type Old = New;`
    Type,
    /// `pub use New as Old;`
    Reexport,
}

impl Aliases {
    /// Reads the aliases in a crate's source directory.
    pub(crate) fn read(sources: &Path) -> Result<Self> {
        let mut aliases = Self::default();
        for file in crate::files(sources, "rs")? {
            let source = crate::read(&file)?;
            if source.contains("#[deprecated") {
                aliases.visit_file(&parse_source(&file, &source)?);
            }
        }
        Ok(aliases)
    }

    /// Returns the former name of a renamed type. Any other name is returned unchanged.
    pub(crate) fn former_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.0.get(name).map_or(name, |alias| &alias.former_name)
    }

    /// Replaces the name of each renamed type in `text` with its former name.
    pub(crate) fn with_former_names(&self, text: &str) -> String {
        let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
        let mut result = String::new();
        // Each piece is an identifier, possibly empty, and at most one separator.
        for piece in text.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            result.push_str(self.former_name(word));
            result.push_str(&piece[word.len()..]);
        }
        result
    }

    /// Forgets the alias of the type `name` if it is a type alias, and keeps it if it is a re-export. Through
    /// a type alias, callers can neither import an enum's variants nor call the constructor of a tuple or
    /// unit struct.
    pub(crate) fn require_reexport(&mut self, name: &Ident) {
        self.0
            .retain(|target, alias| name != target || alias.kind == AliasKind::Reexport);
    }

    fn insert(&mut self, former_name: &Ident, target: &Ident, kind: AliasKind) {
        // A type that was renamed twice has two aliases, and only the first is kept. The crate must therefore
        // declare the alias with the oldest name first.
        self.0.entry(target.to_string()).or_insert(Alias {
            former_name: former_name.to_string(),
            kind,
        });
    }
}

fn is_public_and_deprecated(visibility: &Visibility, attributes: &[Attribute]) -> bool {
    is_public(visibility)
        && attributes
            .iter()
            .any(|attribute| attribute.path().is_ident("deprecated"))
}

impl Visit<'_> for Aliases {
    fn visit_item_type(&mut self, item: &ItemType) {
        if is_public_and_deprecated(&item.vis, &item.attrs)
            && let Type::Path(target) = &*item.ty
            && let Some(segment) = target.path.segments.last()
        {
            self.insert(&item.ident, &segment.ident, AliasKind::Type);
        }
    }

    fn visit_item_use(&mut self, item: &ItemUse) {
        if is_public_and_deprecated(&item.vis, &item.attrs) {
            visit::visit_item_use(self, item);
        }
    }

    /// Called only for public, deprecated `use` items, because `visit_item_use` descends into no others.
    fn visit_use_rename(&mut self, rename: &UseRename) {
        self.insert(&rename.rename, &rename.ident, AliasKind::Reexport);
    }
}
