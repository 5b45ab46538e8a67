//! Parses the range and expands the templates of BIND's `$GENERATE` directive.

use crate::limits::MAX_NAME;

const MODIFIER_HINT: &str =
    "write a modifier as `${OFFSET,WIDTH,BASE}`, with a width up to 255 and a base of d, o, x, X, n or N";

/// Returns the values of `START-STOP[/STEP]`, including `STOP`, or `None` if the range is invalid.
pub(super) fn range(text: &str) -> Option<impl ExactSizeIterator<Item = u32>> {
    let (bounds, step) = text.split_once('/').unwrap_or((text, "1"));
    let (start, stop) = bounds.split_once('-')?;
    let start: u32 = start.parse().ok()?;
    let stop: u32 = stop.parse().ok()?;
    let step: usize = step.parse().ok()?;
    let is_valid = start <= stop && i32::try_from(stop).is_ok() && step > 0;
    if !is_valid {
        return None;
    }
    Some((start..stop + 1).step_by(step))
}

/// Replaces each `$` and `${OFFSET,WIDTH,BASE}` by the value. `$$` and `\$` are a dollar sign.
pub(super) fn expand(template: &str, value: u32) -> Result<String, &'static str> {
    let mut text = String::new();
    let mut rest = template.chars();
    while let Some(character) = rest.next() {
        match character {
            // An escape is copied as it is, because the generated line is parsed afterwards.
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
                    // A bare `$` is the same as `${0}`.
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

/// Formats `value` according to `OFFSET[,WIDTH[,BASE]]`: adds the offset, and pads with zeros to the width.
/// Returns `None` if the modifier is invalid or the sum overflows.
fn apply_modifier(value: u32, modifier: &str) -> Option<String> {
    let mut parts = modifier.splitn(3, ',');
    let offset: i32 = parts.next()?.parse().ok()?;
    let width: usize = parts.next().unwrap_or("0").parse().ok()?;
    let base = parts.next().unwrap_or("d");
    if width > MAX_NAME {
        return None;
    }
    let value = i32::try_from(value).ok()?.checked_add(offset)?;
    Some(match base {
        "d" => format!("{value:0width$}"),
        "o" => format!("{value:0width$o}"),
        "x" => format!("{value:0width$x}"),
        "X" => format!("{value:0width$X}"),
        "n" => nibbles(value, width),
        "N" => nibbles(value, width).to_ascii_uppercase(),
        _ => return None,
    })
}

/// Formats `value` as one hexadecimal digit per label, least significant first, as in `ip6.arpa`. `width`
/// includes the dots: 0x1a with a width of 5 is `a.1.0`.
fn nibbles(value: i32, width: usize) -> String {
    let digits = format!("{value:x}");
    let length = width.max(2 * digits.len() - 1);
    let padded = digits.chars().rev().chain(std::iter::repeat('0'));
    padded.flat_map(|digit| [digit, '.']).take(length).collect()
}
