//! Parses Rust sources, and reads their attributes and types as text.

use std::path::Path;

use anyhow::{Context, Result};
use quote::ToTokens;
use syn::{Attribute, Visibility};

pub(crate) fn parse(file: &Path) -> Result<syn::File> {
    parse_source(file, &crate::read(file)?)
}

pub(crate) fn parse_source(file: &Path, source: &str) -> Result<syn::File> {
    syn::parse_file(source).with_context(|| format!("cannot parse {}", file.display()))
}

/// Formats tokens as text, normalized so that line wrapping does not affect the result.
pub(crate) fn tokens_to_string(tokens: &impl ToTokens) -> String {
    let spaced = tokens.to_token_stream().to_string();
    let replacements = [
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
    let mut text = spaced;
    for (from, to) in replacements {
        text = text.replace(from, to);
    }
    text.trim_end_matches(',').to_owned()
}

/// Returns the arguments of all attributes called `name`, such as `Clone` and `Debug` for `#[derive(Clone,
/// Debug)]`. Module paths are stripped, so `serde::Serialize` becomes `Serialize`.
pub(crate) fn attribute_arguments(attributes: &[Attribute], name: &str) -> Vec<String> {
    let mut arguments = Vec::new();
    for attribute in attributes {
        if attribute.path().is_ident(name)
            && let Ok(list) = attribute.meta.require_list()
        {
            let text = tokens_to_string(&list.tokens);
            arguments.extend(text.split(',').map(|argument| last_segment(argument.trim())));
        }
    }
    arguments
}

pub(crate) fn is_test(attributes: &[Attribute]) -> bool {
    attribute_arguments(attributes, "cfg") == ["test"]
}

/// Strips the module path from a name, but not from its generic arguments.
pub(crate) fn last_segment(path: &str) -> String {
    let name_end = path.find('<').unwrap_or(path.len());
    let start = path[..name_end].rfind("::").map_or(0, |index| index + 2);
    path[start..].to_owned()
}

pub(crate) const fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}
