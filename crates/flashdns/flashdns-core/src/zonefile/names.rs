//! Parses domain names in zone files, and warns about common mistakes.

use std::{borrow::Cow, cell::Cell};

use crate::{
    name::{self, DnsName},
    rdata_format::Token,
    user_input::{is_service, parse_address, to_ascii},
};

const TRAILING_AT_WARNING: &str = "a name ends in `.@`, which was read as the origin";
const IDN_WARNING: &str = "an internationalized name was converted to its ASCII form (`xn--`)";
const NOT_ASCII_WARNING: &str = "a name has bytes that are not ASCII; browsers query the `xn--` form instead";
const NOT_A_HOST_WARNING: &str = "an address or a URL stands where a host name belongs, and will not resolve";
const MISSING_DOT_WARNING: &str = "a name lacks its trailing dot, and was read as fully qualified";
const DOUBLED_ORIGIN_WARNING: &str =
    "a name without a trailing dot ends in the zone's name, so the origin was appended to it";

/// The root name in wire form.
const ROOT: &[u8] = &[0];

pub(super) struct NameReader<'t> {
    pub(super) apex: &'t DnsName,
    pub(super) origin: DnsName,
    /// The SOA's owner was the zone name without a trailing dot, so the file is assumed to omit trailing
    /// dots.
    pub(super) omits_dots: bool,
    /// The latest warning about a parsed name. The caller takes it after parsing.
    pub(super) warning: Cell<Option<&'static str>>,
}

impl NameReader<'_> {
    /// Whether the text ends in the zone's name but not in a dot.
    pub(super) fn lacks_dot(&self, text: &str) -> bool {
        // Comparing the last label first avoids parsing most names.
        let last = text.rsplit('.').next().unwrap_or_default().as_bytes();
        self.apex
            .labels()
            .last()
            .is_some_and(|label| label.eq_ignore_ascii_case(last))
            && text
                .parse::<DnsName>()
                .is_ok_and(|name| name.is_within(self.apex))
    }

    /// Parses a name into wire format, preserving case.
    pub(super) fn parse_to_wire(&self, token: &Token<'_>) -> Result<Vec<u8>, String> {
        let mut text = token.raw;
        if text == "@" {
            return Ok(self.origin.wire().to_vec());
        }
        // GoDaddy writes `_sip._tls.@`.
        if let Some(relative) = text.strip_suffix(".@").filter(|rest| !rest.ends_with('\\')) {
            self.warning.set(Some(TRAILING_AT_WARNING));
            text = relative;
        }
        let text = self.to_ascii(text)?;
        let mut origin = self.origin.wire();
        if origin != ROOT && self.lacks_dot(&text) {
            if self.omits_dots {
                self.warning.set(Some(MISSING_DOT_WARNING));
                origin = ROOT;
            } else {
                self.warning.set(Some(DOUBLED_ORIGIN_WARNING));
            }
        }
        let wire = name::parse_to_wire(&text, origin).map_err(|error| error.to_string())?;
        // Bytes that are written as `\DDD` are not converted to the `xn--` form.
        let has_escaped_non_ascii = !token.bytes.is_ascii() && text.is_ascii() && text == token.raw;
        if has_escaped_non_ascii && !is_service(&text) {
            self.warning.set(Some(NOT_ASCII_WARNING));
        }
        Ok(wire)
    }

    /// Like [`Self::parse_to_wire`], but for a name in record data, which may be outside the zone.
    pub(super) fn parse_target(&self, token: &Token<'_>) -> Result<Vec<u8>, String> {
        let is_dotted = token.raw.contains('.') && !token.raw.ends_with(['.', '@']);
        if self.omits_dots && is_dotted && !self.lacks_dot(token.raw) {
            return Err(format!(
                "`{:.80}` is ambiguous, because this file writes the zone's name without a trailing dot; write it in \
                 full, with the dot",
                token.raw
            ));
        }
        if parse_address(token.raw).is_some() || token.raw.contains("://") {
            self.warning.set(Some(NOT_A_HOST_WARNING));
        }
        self.parse_to_wire(token)
    }

    fn to_ascii<'n>(&self, text: &'n str) -> Result<Cow<'n, str>, String> {
        if text.is_ascii() || is_service(text) {
            return Ok(text.into());
        }
        self.warning.set(Some(IDN_WARNING));
        to_ascii(text).map(Cow::Owned)
    }
}
