//! Parser for the subset of the OpenMetrics text format (see "Text Format" in its specification) that
//! Hearth's services emit. Exemplars and timestamps are ignored.

/// A parsed line.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Line<'a> {
    /// `# HELP FAMILY TEXT`.
    Help(&'a str, &'a str),
    /// `# TYPE FAMILY KIND`.
    Kind(&'a str, &'a str),
    /// `METRIC{LABELS} VALUE`.
    Sample(&'a str, &'a str, f64),
}

/// Parses `text`, skipping lines that are malformed or of another kind.
pub(crate) fn parse_lines(text: &str) -> impl Iterator<Item = Line<'_>> {
    text.lines().filter_map(parse_line)
}

fn parse_line(line: &str) -> Option<Line<'_>> {
    if let Some(rest) = line.strip_prefix("# HELP ") {
        return rest
            .split_once(' ')
            .map(|(family, help)| Line::Help(family, help));
    }
    if let Some(rest) = line.strip_prefix("# TYPE ") {
        return rest
            .split_once(' ')
            .map(|(family, kind)| Line::Kind(family, kind));
    }

    // Any other line is a sample: a name, optional labels in braces, and a value.
    let name_end = line.find(['{', ' '])?;
    let (name, rest) = line.split_at_checked(name_end)?;
    let (labels, after_labels) = match rest.strip_prefix('{') {
        Some(rest) => rest.split_at_checked(end_of_labels(rest)?)?,
        None => ("", rest),
    };
    let value_text = after_labels.trim_start_matches('}').split_whitespace().next()?;
    let value = value_text.parse().ok()?;
    if name.is_empty() || name.starts_with('#') {
        return None;
    }
    Some(Line::Sample(name, labels, value))
}

/// Returns the offset of the brace that closes the labels. Label values may contain braces and escaped
/// quotes.
fn end_of_labels(text: &str) -> Option<usize> {
    let mut quoted = false;
    let mut escaped = false;
    for (offset, character) in text.char_indices() {
        match character {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => quoted = !quoted,
            '}' if !quoted => return Some(offset),
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_kind_of_line() {
        let table = [
            ("# HELP a_b What it is.", Some(Line::Help("a_b", "What it is."))),
            ("# TYPE a_b counter", Some(Line::Kind("a_b", "counter"))),
            ("# UNIT a_b seconds", None),
            ("# EOF", None),
            ("", None),
            ("a_b_total 17", Some(Line::Sample("a_b_total", "", 17.0))),
            (
                r#"a{method="GET",path="/{id} \"x\""} 1.5e3 1700"#,
                Some(Line::Sample("a", r#"method="GET",path="/{id} \"x\"""#, 1500.0)),
            ),
            (
                r#"a_bucket{le="+Inf"} 3"#,
                Some(Line::Sample("a_bucket", r#"le="+Inf""#, 3.0)),
            ),
            ("a{b=\"c\"", None),
            ("a nonsense", None),
        ];
        for (text, expected) in table {
            assert_eq!(parse_line(text), expected, "{text}");
        }
    }
}
