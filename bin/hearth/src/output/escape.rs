//! Escapes text that others have written, so that it cannot control the terminal or forge lines.

/// Makes text safe to show as part of one line. Characters that move the cursor, start a terminal command,
/// break the line or reorder it are written as escapes, such as `\n` or `\u{1b}`.
pub(crate) fn escape(text: &str) -> String {
    escape_except(text, &[])
}

/// Like [`escape`], but leaves the `allowed` characters unchanged.
pub(crate) fn escape_except(text: &str, allowed: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        // Line and paragraph separators, and Unicode's Bidi_Control characters.
        let breaks_or_reorders = matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if (c.is_control() || breaks_or_reorders) && !allowed.contains(&c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Escapes a message that may have several lines. Each line after the first is marked as a continuation, so
/// that it cannot be mistaken for a separate message.
pub(crate) fn escape_lines(text: &str) -> String {
    Vec::from_iter(text.trim_end_matches('\n').split('\n').map(escape)).join("\n  | ")
}
