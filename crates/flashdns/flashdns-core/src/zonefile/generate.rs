//! Parses the range and expands the templates of BIND's `$GENERATE` directive.

use crate::limits::MAX_NAME;

const MODIFIER_HINT: &str =
    "write a modifier as `${OFFSET,WIDTH,BASE}`, with a width up to 255 and a base of d, o, x, X, n or N";

/// The values of `START-STOP[/STEP]`.
pub(super) fn range(text: &str) -> Option<impl ExactSizeIterator<Item = u32>> {
    let (bounds, step) = text.split_once('/').unwrap_or((text, "1"));
    let (start, stop) = bounds.split_once('-')?;
    let start: u32 = start.parse().ok()?;
    let stop: u32 = stop.parse().ok()?;
    let step: usize = step.parse().ok()?;
    let is_valid = start <= stop && i32::try_from(stop).is_ok() && step > 0;
    is_valid.then(|| (start..stop + 1).step_by(step))
}

/// Replaces each `$` and `${OFFSET,WIDTH,BASE}` by the value. `$$` and `\$` are a dollar sign.
pub(super) fn expand(template: &str, value: u32) -> Result<String, &'static str> {
    let mut text = String::new();
    let mut rest = template.chars();
    while let Some(character) = rest.next() {
        match character {
            '\\' => {
                text.push('\\');
                if let Some(escaped) = rest.next() {
                    text.push(escaped);
                }
            }
            '$' if rest.as_str().starts_with('$') => {
                rest.next();
                text.push('$');
            }
            '$' => {
                let (modifier, remainder) = match rest.as_str().strip_prefix('{') {
                    Some(after_brace) => after_brace.split_once('}').ok_or(MODIFIER_HINT)?,
                    None => ("0", rest.as_str()),
                };
                text += &apply_modifier(value, modifier).ok_or(MODIFIER_HINT)?;
                rest = remainder.chars();
            }
            other => text.push(other),
        }
    }
    Ok(text)
}

fn apply_modifier(value: u32, modifier: &str) -> Option<String> {
    let mut parts = modifier.splitn(3, ',');
    let value = i32::try_from(value)
        .ok()?
        .checked_add(parts.next()?.parse().ok()?)?;
    let width = parts
        .next()
        .unwrap_or("0")
        .parse()
        .ok()
        .filter(|width| *width <= MAX_NAME)?;
    Some(match parts.next().unwrap_or("d") {
        "d" => format!("{value:0width$}"),
        "o" => format!("{value:0width$o}"),
        "x" => format!("{value:0width$x}"),
        "X" => format!("{value:0width$X}"),
        "n" => nibbles(value, width),
        "N" => nibbles(value, width).to_ascii_uppercase(),
        _ => return None,
    })
}

/// Formats `value` as one hexadecimal digit per label, least significant first. `width` includes the dots.
fn nibbles(value: i32, width: usize) -> String {
    let digits = format!("{value:x}");
    let length = width.max(2 * digits.len() - 1);
    let padded = digits.chars().rev().chain(std::iter::repeat('0'));
    padded.flat_map(|digit| [digit, '.']).take(length).collect()
}
