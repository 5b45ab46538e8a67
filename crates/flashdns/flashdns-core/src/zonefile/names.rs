//! Parses domain names in zone files, and warns about common mistakes.
//!
//! The origin is appended to a name that does not end in a dot. Some exporters write fully qualified names
//! without that dot, so that `www.example.com` would become `www.example.com.example.com`.

use std::{borrow::Cow, cell::Cell};

use crate::{
    name::{self, DnsName},
    rdata_format::Token,
    user_input::{is_service_instance, parse_address, to_ascii},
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
    /// Whether the file is assumed to write fully qualified names without the trailing dot. This is set when
    /// the SOA's owner is written that way.
    pub(super) omits_dots: bool,
    /// The latest warning about a parsed name. The caller takes it after parsing.
    pub(super) warning: Cell<Option<&'static str>>,
}

impl NameReader<'_> {
    /// Whether the text ends in the zone's name but not in a dot, as `www.example.com` does in
    /// `example.com.`.
    pub(super) fn lacks_dot(&self, text: &str) -> bool {
        // Comparing the last label first avoids parsing most names. After a trailing dot, that label is
        // empty.
        let last_label = text.rsplit('.').next().unwrap_or_default().as_bytes();
        let apex_last_label = self.apex.labels().last();
        if !apex_last_label.is_some_and(|label| label.eq_ignore_ascii_case(last_label)) {
            return false;
        }
        text.parse::<DnsName>()
            .is_ok_and(|name| name.is_within(self.apex))
    }

    /// Parses a name into wire format, preserving case.
    pub(super) fn parse_to_wire(&self, token: &Token<'_>) -> Result<Vec<u8>, String> {
        let mut text = token.raw;
        if text == "@" {
            return Ok(self.origin.wire().to_vec());
        }
        // GoDaddy writes `_sip._tls.@` for the relative name `_sip._tls`. An escaped dot does not count.
        if let Some(relative) = text.strip_suffix(".@")
            && !relative.ends_with('\\')
        {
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
        // Bytes that are written as `\DDD` are not converted to the `xn--` form. The token has such bytes if
        // its text is ASCII, but is not ASCII once the escapes are decoded.
        let was_rewritten = text != token.raw;
        let has_escaped_non_ascii = !was_rewritten && text.is_ascii() && !token.bytes.is_ascii();
        if has_escaped_non_ascii && !is_service_instance(&text) {
            self.warning.set(Some(NOT_ASCII_WARNING));
        }
        Ok(wire)
    }

    /// Like [`Self::parse_to_wire`], but for a name in record data, which may be outside the zone.
    pub(super) fn parse_target(&self, token: &Token<'_>) -> Result<Vec<u8>, String> {
        // In a file that omits dots, `mail.other.net` could be fully qualified or relative. A single label is
        // taken as relative, and a name that ends in the zone's name as fully qualified.
        let is_dotted_relative = token.raw.contains('.') && !token.raw.ends_with(['.', '@']);
        if self.omits_dots && is_dotted_relative && !self.lacks_dot(token.raw) {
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

    /// Converts an internationalized name to its `xn--` form. A DNS-SD service instance name is free text,
    /// and is left as it is.
    fn to_ascii<'n>(&self, text: &'n str) -> Result<Cow<'n, str>, String> {
        if text.is_ascii() || is_service_instance(text) {
            return Ok(text.into());
        }
        self.warning.set(Some(IDN_WARNING));
        to_ascii(text).map(Cow::Owned)
    }
}
