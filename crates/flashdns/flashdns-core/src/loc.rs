//! Parses and formats the RDATA of LOC records (RFC 1876), which is written in degrees and metres.

use crate::rdata_format::Token;

/// The wire value of latitude or longitude 0. Angles are in thousandths of an arc second (RFC 1876, 2).
const ZERO_ANGLE: u32 = 1 << 31;
/// The wire value of altitude 0, in centimetres above the lowest representable altitude.
const SEA_LEVEL_CM: i64 = 10_000_000;
const SECOND: u32 = 1000;
const MINUTE: u32 = 60 * SECOND;
const DEGREE: u32 = 60 * MINUTE;
/// The default extents, which are the size and the horizontal and vertical precision: 1 m, 10 km and 10 m.
/// See [`encode_extent`] for the encoding.
const DEFAULT_EXTENTS: [u8; 3] = [0x12, 0x16, 0x13];

pub(crate) const HINT: &str = "write degrees, minutes, seconds and N or S, the same and E or W, and an altitude, \
    such as `52 22 23.000 N 4 53 32.000 E -2.00m`; size and precisions in metres may follow";

/// Parses the tokens of a LOC record. The error is the index of the offending token.
pub(crate) fn parse(tokens: &[Token<'_>]) -> Result<Vec<u8>, usize> {
    let mut index = 0;
    let latitude = parse_angle(tokens, &mut index, 90, ["N", "S"])?;
    let longitude = parse_angle(tokens, &mut index, 180, ["E", "W"])?;
    let altitude = tokens
        .get(index)
        .and_then(|token| parse_centimetres(token.raw))
        .ok_or(index)?;
    let altitude = u32::try_from(altitude + SEA_LEVEL_CM).map_err(|_| index)?;
    index += 1;
    let mut extents = DEFAULT_EXTENTS;
    for extent in &mut extents {
        let Some(token) = tokens.get(index) else { break };
        *extent = parse_centimetres(token.raw)
            .and_then(encode_extent)
            .ok_or(index)?;
        index += 1;
    }
    if index < tokens.len() {
        return Err(index);
    }
    let [size, horizontal, vertical] = extents;
    let version = 0;
    let mut wire = vec![version, size, horizontal, vertical];
    for field in [latitude, longitude, altitude] {
        wire.extend(field.to_be_bytes());
    }
    Ok(wire)
}

/// Parses `degrees [minutes [seconds]] {N|S}` (or `{E|W}`) and advances the token index past it.
/// `hemispheres` are the letters of the positive and the negative hemisphere. The error is a token index.
fn parse_angle(
    tokens: &[Token<'_>],
    index: &mut usize,
    max_degrees: u32,
    hemispheres: [&str; 2],
) -> Result<u32, usize> {
    let mut total = 0;
    for unit in [DEGREE, MINUTE, SECOND] {
        let token = tokens.get(*index).ok_or(*index)?;
        // Minutes and seconds are optional, so a letter here is already the hemisphere.
        if unit != DEGREE && token.raw.starts_with(|first: char| first.is_ascii_alphabetic()) {
            break;
        }
        let value = match unit {
            DEGREE => parse_whole_number(token.raw, max_degrees).map(|degrees| degrees * DEGREE),
            MINUTE => parse_whole_number(token.raw, 59).map(|minutes| minutes * MINUTE),
            _ => parse_seconds(token.raw),
        };
        total += value.ok_or(*index)?;
        *index += 1;
    }
    if total > max_degrees * DEGREE {
        return Err(*index - 1);
    }

    let [positive, negative] = hemispheres;
    let hemisphere = tokens.get(*index).ok_or(*index)?;
    let angle = if hemisphere.raw.eq_ignore_ascii_case(positive) {
        ZERO_ANGLE + total
    } else if hemisphere.raw.eq_ignore_ascii_case(negative) {
        ZERO_ANGLE - total
    } else {
        return Err(*index);
    };
    *index += 1;
    Ok(angle)
}

fn parse_whole_number(text: &str, max: u32) -> Option<u32> {
    let number = u32::try_from(parse_fixed_point(text, 0)?).ok()?;
    (number <= max).then_some(number)
}

/// Parses less than 60 arc seconds into thousandths of an arc second.
fn parse_seconds(text: &str) -> Option<u32> {
    let thousandths = u32::try_from(parse_fixed_point(text, 3)?).ok()?;
    (thousandths < MINUTE).then_some(thousandths)
}

/// Parses a decimal with at most `places` fractional digits, and returns it multiplied by `10^places`.
fn parse_fixed_point(text: &str, places: usize) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_digits = !whole.is_empty() && (whole.bytes().chain(fraction.bytes())).all(|b| b.is_ascii_digit());
    if !is_digits || fraction.len() > places || whole.len() > 10 || text.ends_with('.') {
        return None;
    }
    // Pad the fraction with zeros to `places` digits, and leave out the point.
    format!("{whole}{fraction:0<places$}").parse().ok()
}

/// Parses metres, with an optional `m` suffix, into centimetres.
fn parse_centimetres(text: &str) -> Option<i64> {
    let text = text.strip_suffix(['m', 'M']).unwrap_or(text);
    let (sign, text) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text),
    };
    let centimetres = i64::try_from(parse_fixed_point(text, 2)?).ok()?;
    Some(sign * centimetres)
}

/// Encodes centimetres as a one-digit mantissa in the high four bits and a power of ten in the low four bits.
/// Rounds down, as other servers do.
fn encode_extent(centimetres: i64) -> Option<u8> {
    let mut mantissa = u64::try_from(centimetres).ok()?;
    let mut power = 0_u8;
    while mantissa > 9 {
        mantissa /= 10;
        power += 1;
    }
    if power > 9 {
        return None;
    }
    let mantissa = u8::try_from(mantissa).ok()?;
    Some((mantissa << 4) | power)
}

/// Formats LOC RDATA. Returns `None` if the version is not 0 or a value has no presentation format.
pub(crate) fn format_rdata(rdata: &[u8]) -> Option<String> {
    let (&[version, size, horizontal, vertical], rest) = rdata.split_first_chunk::<4>()?;
    if version != 0 || rest.len() != 12 {
        return None;
    }
    let mut numbers = [0_u32; 3];
    for (number, bytes) in numbers.iter_mut().zip(rest.chunks_exact(4)) {
        *number = u32::from_be_bytes(bytes.try_into().ok()?);
    }
    let [latitude, longitude, altitude] = numbers;

    let mut text = format_angle(latitude, 90, ["N", "S"])?;
    text += " ";
    text += &format_angle(longitude, 180, ["E", "W"])?;
    let altitude_cm = i64::from(altitude) - SEA_LEVEL_CM;
    let sign = if altitude_cm < 0 { "-" } else { "" };
    let distance_cm = altitude_cm.unsigned_abs();
    text += &format!(" {sign}{}.{:02}m", distance_cm / 100, distance_cm % 100);
    for extent in [size, horizontal, vertical] {
        let mantissa = u64::from(extent >> 4);
        let power = u32::from(extent & 0xf);
        if mantissa > 9 || power > 9 || (mantissa == 0 && power > 0) {
            return None;
        }
        let extent_cm = mantissa * 10_u64.pow(power);
        text += &format!(" {}.{:02}m", extent_cm / 100, extent_cm % 100);
    }
    Some(text)
}

fn format_angle(angle: u32, max_degrees: u32, [positive, negative]: [&str; 2]) -> Option<String> {
    let (hemisphere, total) = if angle >= ZERO_ANGLE {
        (positive, angle - ZERO_ANGLE)
    } else {
        (negative, ZERO_ANGLE - angle)
    };
    if total > max_degrees * DEGREE {
        return None;
    }
    let degrees = total / DEGREE;
    let minutes = total % DEGREE / MINUTE;
    let rest = total % MINUTE;
    Some(format!(
        "{degrees} {minutes} {}.{:03} {hemisphere}",
        rest / SECOND,
        rest % SECOND
    ))
}
