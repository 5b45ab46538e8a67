//! Parses untrusted XML with limits on size and depth, and provides lookup helpers.

use roxmltree::{Document, Node, ParsingOptions};

const MAX_NODES: u32 = 100_000;
/// The parser is recursive, so limiting the nesting depth prevents a stack overflow.
const MAX_DEPTH: usize = 64;

pub(super) fn parse(text: &str) -> Result<Document<'_>, String> {
    if max_nesting_depth(text) > MAX_DEPTH {
        return Err(format!("it is nested more than {MAX_DEPTH} elements deep"));
    }
    let options = ParsingOptions {
        nodes_limit: MAX_NODES,
        ..ParsingOptions::default()
    };
    Document::parse_with_options(text.trim(), options)
        .map_err(|error| format!("it is not valid XML: {error}"))
}

/// Returns an upper bound on the nesting depth without parsing the document. A tag counts as self-closing
/// only if that is certain.
fn max_nesting_depth(text: &str) -> usize {
    let mut depth = 0_usize;
    let mut deepest = 0;
    let mut rest = text;
    while let Some((_, tag)) = rest.split_once('<') {
        if let Some(after) = skip_non_element(tag) {
            rest = after;
            continue;
        }
        rest = tag;
        if tag.starts_with('/') {
            depth = depth.saturating_sub(1);
        } else if !is_self_closing(tag) {
            depth += 1;
            deepest = deepest.max(depth);
        }
    }
    deepest
}

/// Skips a comment, CDATA section or processing instruction, which may contain `<`, and returns the text
/// after it. `tag` starts just after a `<`.
fn skip_non_element(tag: &str) -> Option<&str> {
    for (open, close) in [("!--", "-->"), ("![CDATA[", "]]>"), ("?", "?>")] {
        if let Some(body) = tag.strip_prefix(open) {
            let (_, after) = body.split_once(close).unwrap_or_default();
            return Some(after);
        }
    }
    None
}

/// Whether the tag ends with `/`. A `>` inside a quoted attribute value does not end the tag.
fn is_self_closing(tag: &str) -> bool {
    let mut quote = None;
    for (index, c) in tag.char_indices() {
        if quote == Some(c) {
            quote = None;
        } else if quote.is_none() && matches!(c, '"' | '\'') {
            quote = Some(c);
        }
        if c == '<' || (c == '>' && quote.is_none()) {
            return tag[..index].ends_with('/');
        }
    }
    false
}

/// Returns the descendants called `name`. Only local names are compared, because exporters disagree
/// about namespaces.
pub(super) fn elements<'a, 'i>(
    parent: Node<'a, 'i>,
    name: &'static str,
) -> impl Iterator<Item = Node<'a, 'i>> {
    parent
        .descendants()
        .filter(move |node| node.tag_name().name() == name)
}

pub(super) fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let matching = node.attributes().find(|attribute| attribute.name() == name);
    matching.map(|attribute| attribute.value().trim())
}

/// Returns the trimmed text of the first descendant called `name`.
pub(super) fn field<'a>(item: Node<'a, '_>, name: &'static str) -> Option<&'a str> {
    elements(item, name).next()?.text().map(str::trim)
}

pub(super) fn child<'a, 'i>(parent: Node<'a, 'i>, name: &str) -> Option<Node<'a, 'i>> {
    parent.children().find(|node| node.tag_name().name() == name)
}

/// Returns the attribute `name` of the first child called `element`.
pub(super) fn child_attribute<'a>(parent: Node<'a, '_>, element: &str, name: &str) -> Option<&'a str> {
    attribute(child(parent, element)?, name)
}
