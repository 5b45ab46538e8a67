//! The public items of the `*-client` crates, read from their sources.
//!
//! Types are compared as they are spelled. Items that a macro or a build script generates are not seen; those from
//! `.proto` files are covered by [`crate::grpc`].

use std::path::Path;

use anyhow::{Context, Result};
use quote::ToTokens;
use syn::{Attribute, Fields, FnArg, ImplItem, Item, ItemImpl, Signature, TraitItem, UseTree, Visibility};

use crate::Facts;

/// The client crates, relative to the repository's root.
pub const CLIENTS: [&str; 8] = [
    "crates/aegis/iam-client",
    "crates/chainfire/chainfire-client",
    "crates/flaredb/flaredb-client",
    "crates/flashdns/flashdns-client",
    "crates/kindling/kindling-client",
    "crates/monitor/monitor-client",
    "crates/plasmavmc/plasmavmc-client",
    "crates/plasmavmc/plasmavmc-dns",
];

/// Describes those of these crates that exist below `root`.
///
/// # Errors
/// When a source file cannot be read or parsed.
pub fn describe(root: &Path, crates: &[&str]) -> Result<Facts> {
    let mut facts = Facts::default();
    for path in crates.iter().filter(|path| root.join(path).exists()) {
        let name = match path.rsplit('/').next().unwrap_or(path) {
            // Its items are re-exported at the paths that they had there.
            "plasmavmc-dns" => "plasmavmc-client",
            name => name,
        };
        let directory = root.join(path).join("src");
        let mut scanner = Scanner {
            name,
            facts: &mut facts,
        };
        scanner.module(&parse(&directory.join("lib.rs"))?.items, &directory, name, true)?;
    }
    Ok(facts)
}

pub(crate) fn parse(file: &Path) -> Result<syn::File> {
    parse_source(file, &crate::read(file)?)
}

pub(crate) fn parse_source(file: &Path, source: &str) -> Result<syn::File> {
    syn::parse_file(source).with_context(|| format!("cannot parse {}", file.display()))
}

/// Tokens as text, without the differences that line wrapping makes.
pub(crate) fn text(tokens: &impl ToTokens) -> String {
    let spaced = tokens.to_token_stream().to_string();
    let pairs = [
        (" ::", "::"),
        (":: ", "::"),
        (" <", "<"),
        ("< ", "<"),
        (" >", ">"),
        (" ,", ","),
        ("& ", "&"),
        (",>", ">"),
        (",)", ")"),
    ];
    let text = pairs
        .iter()
        .fold(spaced, |text, (from, to)| text.replace(from, to));
    text.trim_end_matches(',').to_owned()
}

/// The names in all attributes called `name`: `Clone` and `Debug` for `#[derive(Clone, Debug)]`.
pub(crate) fn arguments(attributes: &[Attribute], name: &str) -> Vec<String> {
    let lists = attributes
        .iter()
        .filter(|attribute| attribute.path().is_ident(name));
    let lists = lists.filter_map(|attribute| Some(text(&attribute.meta.require_list().ok()?.tokens)));
    lists
        .flat_map(|list| {
            list.split(',')
                .map(|word| last_segment(word.trim()))
                .collect::<Vec<_>>()
        })
        .collect()
}

pub(crate) fn is_test(attributes: &[Attribute]) -> bool {
    arguments(attributes, "cfg") == ["test"]
}

fn last_segment(path: &str) -> String {
    let name_end = path.find('<').unwrap_or(path.len());
    let start = path[..name_end].rfind("::").map_or(0, |at| at + 2);
    path[start..].to_owned()
}

const fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

struct Scanner<'a> {
    name: &'a str,
    facts: &'a mut Facts,
}

impl Scanner<'_> {
    /// `path` is the nearest public module. Names are recorded where callers can write them, and their definitions under
    /// the crate, so moving an item behind a re-export is no break.
    fn module(&mut self, items: &[Item], directory: &Path, path: &str, public: bool) -> Result<()> {
        for item in items {
            let names = match item {
                Item::Mod(module) if !is_test(&module.attrs) => {
                    let name = module.ident.to_string();
                    let below = directory.join(&name);
                    let items = match &module.content {
                        Some((_, items)) => items.clone(),
                        None if below.join("mod.rs").exists() => parse(&below.join("mod.rs"))?.items,
                        None => parse(&below.with_extension("rs"))?.items,
                    };
                    self.module(
                        &items,
                        &below,
                        &format!("{path}::{name}"),
                        public && is_public(&module.vis),
                    )?;
                    is_public(&module.vis).then_some(name).into_iter().collect()
                }
                Item::Use(export) if is_public(&export.vis) => exported(&export.tree),
                other => self.definition(other).into_iter().collect(),
            };
            for name in names.into_iter().filter(|_| public) {
                self.facts.add(&format!("mod {path}"), name);
            }
        }
        Ok(())
    }

    /// Records a public item and returns its name.
    fn definition(&mut self, item: &Item) -> Option<String> {
        let (name, fact) = match item {
            Item::Fn(function) if is_public(&function.vis) => (&function.sig.ident, signature(&function.sig)),
            Item::Const(constant) if is_public(&constant.vis) => (
                &constant.ident,
                format!("const {}: {}", constant.ident, text(&constant.ty)),
            ),
            Item::Type(alias) if is_public(&alias.vis) => (
                &alias.ident,
                format!("type {} = {}", alias.ident, text(&alias.ty)),
            ),
            Item::Struct(structure) if is_public(&structure.vis) => {
                let item = self.derives(&structure.ident, &structure.attrs);
                self.fields(&item, &structure.fields, &structure.attrs, false);
                (&structure.ident, format!("struct {}", structure.ident))
            }
            Item::Enum(enumeration) if is_public(&enumeration.vis) => {
                let item = self.derives(&enumeration.ident, &enumeration.attrs);
                for variant in &enumeration.variants {
                    self.fields(
                        &format!("{item}::{}", variant.ident),
                        &variant.fields,
                        &variant.attrs,
                        true,
                    );
                }
                (&enumeration.ident, format!("enum {}", enumeration.ident))
            }
            Item::Trait(definition) if is_public(&definition.vis) => {
                let item = format!("{} {}", self.name, definition.ident);
                for member in &definition.items {
                    let TraitItem::Fn(method) = member else { continue };
                    self.facts.add(&item, signature(&method.sig));
                    if method.default.is_none() {
                        self.facts.require(&item, &[method.sig.ident.to_string()]);
                    }
                }
                (&definition.ident, format!("trait {}", definition.ident))
            }
            Item::Impl(block) => {
                self.methods(block);
                return None;
            }
            _ => return None,
        };
        self.facts.add(self.name, fact);
        Some(name.to_string())
    }

    /// Records the derived traits that callers use, and returns the type's item name.
    fn derives(&mut self, name: &syn::Ident, attributes: &[Attribute]) -> String {
        let item = format!("{} {name}", self.name);
        let derived = arguments(attributes, "derive");
        for name in derived
            .iter()
            .filter(|name| matches!(name.as_str(), "Clone" | "Copy" | "Eq" | "Ord" | "Hash"))
        {
            self.facts.add(&item, format!("derive {name}"));
        }
        item
    }

    fn fields(&mut self, item: &str, fields: &Fields, attributes: &[Attribute], in_enum: bool) {
        self.facts.add_item(item);
        let is_visible = |field: &syn::Field| in_enum || is_public(&field.vis);
        let is_open = attributes
            .iter()
            .any(|attribute| attribute.path().is_ident("non_exhaustive"));
        let has_literal = !is_open && fields.iter().all(is_visible);
        if has_literal && !in_enum {
            self.facts.add(item, "struct literal");
        }
        for (index, field) in fields.iter().enumerate().filter(|(_, field)| is_visible(field)) {
            let name = field
                .ident
                .as_ref()
                .map_or_else(|| index.to_string(), ToString::to_string);
            self.facts.add(item, format!("{name}: {}", text(&field.ty)));
            if has_literal {
                self.facts.require(item, &[name]);
            }
        }
    }

    fn methods(&mut self, block: &ItemImpl) {
        let item = format!("{} {}", self.name, last_segment(&text(&block.self_ty)));
        for member in &block.items {
            match member {
                ImplItem::Fn(method) if is_public(&method.vis) => {
                    self.facts.add(&item, signature(&method.sig))
                }
                ImplItem::Const(constant) if is_public(&constant.vis) => {
                    self.facts
                        .add(&item, format!("const {}: {}", constant.ident, text(&constant.ty)));
                }
                _ => {}
            }
        }
    }
}

/// A signature without the names of its parameters.
fn signature(function: &Signature) -> String {
    let parameters = function.inputs.iter().map(|input| match input {
        FnArg::Receiver(receiver) => text(&receiver.ty),
        FnArg::Typed(parameter) => text(&parameter.ty),
    });
    let parts = [
        text(&function.asyncness),
        format!(
            "fn {}{}({})",
            function.ident,
            text(&function.generics),
            parameters.collect::<Vec<_>>().join(", ")
        ),
        text(&function.output),
        text(&function.generics.where_clause),
    ];
    parts.join(" ").trim().to_owned()
}

fn exported(tree: &UseTree) -> Vec<String> {
    match tree {
        UseTree::Path(path) if matches!(*path.tree, UseTree::Glob(_)) => vec![format!("{}::*", path.ident)],
        UseTree::Path(path) => exported(&path.tree),
        UseTree::Name(name) => vec![name.ident.to_string()],
        UseTree::Rename(rename) => vec![rename.rename.to_string()],
        UseTree::Group(group) => group.items.iter().flat_map(exported).collect(),
        UseTree::Glob(_) => vec![],
    }
}
