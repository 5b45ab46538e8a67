//! Parses domain names in zone files, and warns about common mistakes.

use std::{borrow::Cow, cell::Cell};

use crate::{
    form::Token,
    name::{self, DnsName},
    typed::{address, is_service, to_ascii},
};

const TRAILING_AT: &str = "a name ends in `.@`, which was read as the origin";
const INTERNATIONAL: &str = "an internationalized name was converted to its ASCII form (`xn--`)";
const NOT_ASCII: &str = "a name has bytes that are not ASCII; browsers query the `xn--` form instead";
const NOT_A_HOST: &str = "an address or a URL stands where a host name belongs, and will not resolve";
const MISSING_DOT: &str = "a name lacks its trailing dot, and was read as fully qualified";
const DOUBLED: &str =
    "a name without a trailing dot ends in the zone's name, so the origin was appended to it";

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
    pub(super) fn wire(&self, token: &Token<'_>) -> Result<Vec<u8>, String> {
        let mut text = token.raw;
        if text == "@" {
            return Ok(self.origin.wire().to_vec());
        }
        // GoDaddy writes `_sip._tls.@`.
        if let Some(relative) = text.strip_suffix(".@").filter(|rest| !rest.ends_with('\\')) {
            self.warning.set(Some(TRAILING_AT));
            text = relative;
        }
        let text = self.to_ascii(text)?;
        let mut origin = self.origin.wire();
        if origin != [0] && self.lacks_dot(&text) {
            self.warning
                .set(Some(if self.omits_dots { MISSING_DOT } else { DOUBLED }));
            if self.omits_dots {
                origin = &[0];
            }
        }
        let wire = name::read(&text, origin).map_err(|error| error.to_string())?;
        if token.bytes.iter().any(|byte| !byte.is_ascii())
            && text.is_ascii()
            && text == token.raw
            && !is_service(&text)
        {
            self.warning.set(Some(NOT_ASCII));
        }
        Ok(wire)
    }

    /// Like [`Self::wire`], but for a name in record data, which may be outside the zone.
    pub(super) fn target(&self, token: &Token<'_>) -> Result<Vec<u8>, String> {
        let is_dotted = token.raw.contains('.') && !token.raw.ends_with(['.', '@']);
        if self.omits_dots && is_dotted && !self.lacks_dot(token.raw) {
            return Err(format!(
                "`{:.80}` is ambiguous, because this file writes the zone's name without a trailing dot; write it in \
                 full, with the dot",
                token.raw
            ));
        }
        if address(token.raw).is_some() || token.raw.contains("://") {
            self.warning.set(Some(NOT_A_HOST));
        }
        self.wire(token)
    }

    fn to_ascii<'n>(&self, text: &'n str) -> Result<Cow<'n, str>, String> {
        if text.is_ascii() || is_service(text) {
            return Ok(text.into());
        }
        self.warning.set(Some(INTERNATIONAL));
        to_ascii(text).map(Cow::Owned)
    }
}
