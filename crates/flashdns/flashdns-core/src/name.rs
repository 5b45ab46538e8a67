//! Domain names in lower-case wire form.
//!
//! Wire form is a sequence of length-prefixed labels that ends with the empty root label. A length byte is at
//! most 63 and so is never an ASCII letter. Whole names can therefore be compared and lower-cased as ASCII
//! bytes.

use std::{borrow::Borrow, fmt, str::FromStr};

use crate::limits::{MAX_LABEL, MAX_NAME};

/// An absolute domain name, lower case, 1..=255 bytes in wire form.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DnsName(Box<[u8]>);

/// The reason why a domain name is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Two dots in a row, or one at the start.
    #[error("a domain name must not have an empty label")]
    EmptyLabel,
    /// A label of more than 63 bytes.
    #[error("a label of a domain name has at most 63 bytes")]
    LongLabel,
    /// More than 255 bytes in wire form.
    #[error("a domain name has at most 253 characters")]
    LongName,
    /// A backslash that is followed by neither a character nor three digits up to 255.
    #[error("`\\` in a domain name must be followed by a character or three digits up to 255")]
    BadEscape,
    /// Bytes that are not a name in wire form.
    #[error("invalid domain name in wire format")]
    BadWire,
}

impl DnsName {
    /// The root, `.`.
    #[must_use]
    pub fn root() -> Self {
        Self(Box::new([0]))
    }

    /// Parses an uncompressed name that fills `wire` exactly, and converts it to lower case.
    pub fn from_wire(wire: &[u8]) -> Result<Self, NameError> {
        if wire_len(wire) != Some(wire.len()) {
            return Err(NameError::BadWire);
        }
        Ok(Self(wire.to_ascii_lowercase().into()))
    }

    #[must_use]
    pub fn wire(&self) -> &[u8] {
        &self.0
    }

    /// Returns the name with `label` prepended. `label` is plain text without dots.
    ///
    /// # Errors
    /// Fails if the label is empty, or if the label or the resulting name is too long.
    pub fn child(&self, label: &str) -> Result<Self, NameError> {
        let bytes = label.as_bytes();
        if bytes.is_empty() {
            return Err(NameError::EmptyLabel);
        }
        if bytes.len() > MAX_LABEL {
            return Err(NameError::LongLabel);
        }
        let mut wire = Vec::with_capacity(1 + bytes.len() + self.0.len());
        push_label(&mut wire, bytes);
        wire.extend_from_slice(&self.0);
        if wire.len() > MAX_NAME {
            return Err(NameError::LongName);
        }
        Ok(Self(wire.into()))
    }

    /// Returns the name without its first label, or `None` for the root.
    #[must_use]
    pub fn parent(&self) -> Option<Self> {
        parent(&self.0).map(|wire| Self(wire.into()))
    }

    /// Whether `self` is `ancestor` or a subdomain of it.
    #[must_use]
    pub fn is_within(&self, ancestor: &Self) -> bool {
        let mut rest: &[u8] = &self.0;
        loop {
            if rest.len() == ancestor.0.len() {
                return rest == &*ancestor.0;
            }
            match parent(rest) {
                Some(next) => rest = next,
                None => return false,
            }
        }
    }

    /// Whether this is a reverse name of an address or a network (RFC 1035, 3.5; RFC 3596, 2.5).
    #[must_use]
    pub fn is_reverse(&self) -> bool {
        self.0.ends_with(b"\x04arpa\0")
    }

    /// The labels, first to last, without the root.
    pub fn labels(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest: &[u8] = &self.0;
        std::iter::from_fn(move || {
            let length = usize::from(*rest.first()?);
            if length == 0 {
                return None;
            }
            let label = rest.get(1..=length)?;
            rest = rest.get(1 + length..)?;
            Some(label)
        })
    }

    /// Whether the first label is `*` (RFC 4592).
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.0.starts_with(b"\x01*")
    }

    /// Returns a key that sorts in canonical DNS order. It is a prefix of the keys of all subdomains.
    #[must_use]
    pub fn sort_key(&self) -> Vec<u8> {
        crate::dnssec::canonical::sort_key(self.wire())
    }
}

/// Returns the length of the uncompressed name at the start of `wire`, or `None` if it is incomplete or
/// invalid.
#[must_use]
pub fn wire_len(wire: &[u8]) -> Option<usize> {
    let mut offset = 0;
    loop {
        let length = usize::from(*wire.get(offset)?);
        offset += 1;
        if length == 0 {
            return (offset <= MAX_NAME).then_some(offset);
        }
        if length > MAX_LABEL || offset + length >= MAX_NAME {
            return None;
        }
        offset += length;
    }
}

/// Copies a name in wire format into `buffer`, in lower case. Returns `None` if it is too long.
#[inline]
pub(crate) fn to_lowercase<'b>(name: &[u8], buffer: &'b mut [u8; MAX_NAME]) -> Option<&'b [u8]> {
    let lower = buffer.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    Some(lower)
}

/// Returns a wire-form name without its first label, or `None` for the root and for malformed input.
pub(crate) fn parent(wire: &[u8]) -> Option<&[u8]> {
    match wire.first() {
        None | Some(0) => None,
        Some(&length) => wire.get(1 + usize::from(length)..),
    }
}

/// Returns the "next closer" name (RFC 5155, 1.3): the ancestor of `name` that is one label longer than the
/// closest encloser, which starts at byte offset `encloser`.
pub(crate) fn next_closer(name: &[u8], encloser: usize) -> &[u8] {
    let encloser_len = name.len() - encloser;
    let ancestors = std::iter::successors(Some(name), |name| parent(name));
    let below_encloser = ancestors.take_while(|ancestor| ancestor.len() > encloser_len);
    below_encloser.last().unwrap_or(name)
}

fn push_label(wire: &mut Vec<u8>, label: &[u8]) {
    debug_assert!(label.len() <= MAX_LABEL);
    wire.push(u8::try_from(label.len()).unwrap_or(0));
    wire.extend(label.iter().map(u8::to_ascii_lowercase));
}

impl Borrow<[u8]> for DnsName {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl FromStr for DnsName {
    type Err = NameError;

    /// Parses presentation format (RFC 1035, 5.1: `\.` and `\032` are escapes). The trailing dot is optional.
    fn from_str(text: &str) -> Result<Self, NameError> {
        let mut wire = parse_to_wire(text, &[0])?;
        wire.make_ascii_lowercase();
        Ok(Self(wire.into()))
    }
}

/// Parses presentation format into wire form, preserving case. A name without a trailing dot is relative to
/// `origin`, which is in wire form.
pub(crate) fn parse_to_wire(text: &str, origin: &[u8]) -> Result<Vec<u8>, NameError> {
    if text == "." {
        return Ok(vec![0]);
    }
    let mut wire = Vec::with_capacity(text.len().min(MAX_NAME) + origin.len());
    let mut bytes = text.bytes();
    loop {
        // Read one label. Its length byte is filled in afterwards.
        let start = wire.len();
        wire.push(0);
        let ends_with_dot = loop {
            match bytes.next() {
                None => break false,
                Some(b'.') => break true,
                Some(b'\\') => wire.push(unescape(&mut bytes)?),
                Some(other) => wire.push(other),
            }
        };
        wire[start] = match u8::try_from(wire.len() - start - 1) {
            Ok(0) => return Err(NameError::EmptyLabel),
            Ok(length) if usize::from(length) <= MAX_LABEL => length,
            _ => return Err(NameError::LongLabel),
        };
        if wire.len() >= MAX_NAME {
            return Err(NameError::LongName);
        }
        let is_last_label = bytes.len() == 0;
        if is_last_label {
            let root: &[u8] = &[0];
            wire.extend_from_slice(if ends_with_dot { root } else { origin });
            break;
        }
    }
    if wire.len() > MAX_NAME {
        return Err(NameError::LongName);
    }
    Ok(wire)
}

/// Formats a wire-form name in presentation format, preserving case.
pub(crate) fn to_text(wire: &[u8]) -> String {
    let mut text = String::new();
    let mut rest = wire;
    while let Some((&length, after_length)) = rest.split_first()
        && length > 0
    {
        let Some((label, next)) = after_length.split_at_checked(length.into()) else {
            break;
        };
        for &byte in label {
            match byte {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'*' => text.push(byte.into()),
                other => text += &format!("\\{other:03}"),
            }
        }
        text.push('.');
        rest = next;
    }
    if text.is_empty() {
        text.push('.');
    }
    text
}

/// Decodes the part of an escape after the backslash: one character, or a byte as three decimal digits.
fn unescape(bytes: &mut std::str::Bytes<'_>) -> Result<u8, NameError> {
    let first = bytes.next().ok_or(NameError::BadEscape)?;
    if !first.is_ascii_digit() {
        return Ok(first);
    }
    let mut value = u16::from(first - b'0');
    for _ in 0..2 {
        let digit = bytes
            .next()
            .filter(u8::is_ascii_digit)
            .ok_or(NameError::BadEscape)?;
        value = value * 10 + u16::from(digit - b'0');
    }
    u8::try_from(value).map_err(|_| NameError::BadEscape)
}

impl fmt::Display for DnsName {
    /// Formats the name with the trailing dot. Every byte except letters, digits, `-`, `_` and `*` is
    /// escaped, so the result is safe to use in a storage key or a log line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&to_text(&self.0))
    }
}

impl fmt::Debug for DnsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{self}`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_writes_presentation_format() {
        for (text, expected) in [
            (".", "."),
            ("Web.Default.hearth.INTERNAL", "web.default.hearth.internal."),
            ("*.a.", "*.a."),
            ("a\\.b.c.", "a\\046b.c."),
            ("0\\/25.2.0.192.in-addr.arpa.", "0\\04725.2.0.192.in-addr.arpa."),
            ("\\000.x", "\\000.x."),
        ] {
            let name: DnsName = text.parse().unwrap();
            assert_eq!(name.to_string(), expected);
            assert_eq!(expected.parse::<DnsName>().unwrap(), name);
            assert_eq!(DnsName::from_wire(name.wire()).unwrap(), name);
        }
    }

    #[test]
    fn rejects_invalid_names() {
        let long = "a".repeat(64);
        let longest = format!("{0}.{0}.{0}.{1}", "a".repeat(63), "a".repeat(61));
        assert_eq!(longest.parse::<DnsName>().unwrap().wire().len(), 255);
        assert_eq!(format!("{longest}a").parse::<DnsName>(), Err(NameError::LongName));
        assert_eq!(long.parse::<DnsName>(), Err(NameError::LongLabel));
        assert_eq!("".parse::<DnsName>(), Err(NameError::EmptyLabel));
        assert_eq!("a..b".parse::<DnsName>(), Err(NameError::EmptyLabel));
        assert_eq!(".a".parse::<DnsName>(), Err(NameError::EmptyLabel));
        assert_eq!("a\\".parse::<DnsName>(), Err(NameError::BadEscape));
        assert_eq!("\\256".parse::<DnsName>(), Err(NameError::BadEscape));
        assert_eq!("\\25".parse::<DnsName>(), Err(NameError::BadEscape));
        for wire in [
            &b""[..],
            b"\x01",
            b"\x01a",
            b"\x40a\0",
            b"\xc0\x0c",
            b"\0\0",
            b"\x01a\0\0",
        ] {
            assert_eq!(DnsName::from_wire(wire), Err(NameError::BadWire));
        }
    }

    #[test]
    fn computes_ancestors_parents_and_children() {
        let name: DnsName = "a.b.c".parse().unwrap();
        assert!(name.is_within(&name));
        assert!(name.is_within(&"c".parse().unwrap()));
        assert!(name.is_within(&DnsName::root()));
        assert!(!name.is_within(&"x.a.b.c".parse().unwrap()));
        assert!(!name.is_within(&"bb.c".parse().unwrap()));
        assert_eq!(name.parent().unwrap().to_string(), "b.c.");
        assert_eq!(DnsName::root().parent(), None);
        assert_eq!(name.child("Z").unwrap().to_string(), "z.a.b.c.");
    }
}
