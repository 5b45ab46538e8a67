//! Zone files: RFC 1035 section 5 with `$TTL` (RFC 2308), unknown types (RFC 3597), and BIND's `$GENERATE`
//! and TTL rules.
//!
//! A file that BIND loads yields the same records here. The quirks of other exporters are interpreted as
//! intended, and each is reported in a [`Note`]. The parser never accesses the file system: `$INCLUDE` can
//! refer only to texts that the caller supplies. Errors include the line and column.

mod encoding;
mod generate;
mod names;
mod notes;
mod reader;
mod sets;

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::{
    catalog::Catalog,
    lexer::Lexer,
    name::DnsName,
    rr::{RrSet, RrSetError, Rtype},
    svcb, text,
    user_input::unescape_classless,
};
pub use encoding::decode;
pub use notes::{Note, NoteKind};

/// An error in a zone file, with its position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}line {line}, column {column}: {reason}", file_prefix(.file.as_deref()))]
pub struct ZoneFileError {
    /// The included file, as `$INCLUDE` names it; `None` for the main file.
    pub file: Option<String>,
    /// The 1-based line number.
    pub line: usize,
    /// The 1-based column, in characters.
    pub column: usize,
    /// What is wrong and how to fix it.
    pub reason: String,
}

/// Returns the start of an error message, which names the file only if it is an included one.
fn file_prefix(file: Option<&str>) -> String {
    file.map(|file| format!("`{file}`, ")).unwrap_or_default()
}

/// A parse error at a byte offset, before it is converted to a line and column.
#[derive(Debug)]
pub(crate) struct OffsetError {
    pub(crate) offset: usize,
    pub(crate) reason: String,
}

impl OffsetError {
    pub(crate) fn new(offset: usize, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { offset, reason }
    }

    /// Converts the offset into a line and column of `text`, the contents of `file`.
    fn locate(self, file: Option<&str>, text: &str) -> ZoneFileError {
        let before = text.as_bytes().get(..self.offset.min(text.len())).unwrap_or(&[]);
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        let line_start = before
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |offset| offset + 1);
        // Count characters by skipping UTF-8 continuation bytes.
        let characters = before
            .iter()
            .skip(line_start)
            .filter(|byte| **byte & 0xc0 != 0x80);
        ZoneFileError {
            file: file.map(str::to_owned),
            line,
            column: 1 + characters.count(),
            reason: self.reason,
        }
    }
}

/// A complete zone, with an SOA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneFile {
    apex: DnsName,
    soa: RrSet,
    /// The records of each name, except the SOA.
    names: BTreeMap<DnsName, Vec<RrSet>>,
}

impl ZoneFile {
    /// Parses a zone file. `origin` is the zone's name, and the origin of relative names until a `$ORIGIN`
    /// directive changes it.
    ///
    /// # Errors
    /// Returns the first error, including a missing SOA and records that cannot coexist at one name.
    pub fn read(text: &str, origin: &DnsName) -> Result<Self, ZoneFileError> {
        let no_includes = BTreeMap::new();
        let contents = ZoneContents::read(text, origin, &no_includes, &mut |_, _| Admission::Keep)?;
        let Some(soa) = contents.soa else {
            let error = OffsetError::new(0, format!("`{origin}` has no SOA record"));
            return Err(error.locate(None, text));
        };
        Ok(Self::new(origin.clone(), soa, contents.names))
    }

    /// Creates a zone from record sets, for use with [`ZoneFile::write`].
    #[must_use]
    pub fn new(apex: DnsName, soa: RrSet, names: BTreeMap<DnsName, Vec<RrSet>>) -> Self {
        Self { apex, soa, names }
    }

    /// The zone's name.
    #[must_use]
    pub fn apex(&self) -> &DnsName {
        &self.apex
    }

    #[must_use]
    pub fn soa(&self) -> &RrSet {
        &self.soa
    }

    /// The record sets other than the SOA, by name.
    #[must_use]
    pub fn names(&self) -> &BTreeMap<DnsName, Vec<RrSet>> {
        &self.names
    }

    /// Adds the zone to a catalog.
    ///
    /// # Errors
    /// Fails only if the SOA set has another type, which cannot happen for a parsed zone.
    pub fn add_to(self, catalog: &mut Catalog) -> Result<(), RrSetError> {
        let Self { apex, soa, mut names } = self;
        let apex_records = names.remove(&apex).unwrap_or_default();
        catalog.add_zone_records(&apex, &soa, apex_records)?;
        for (name, sets) in names {
            catalog.set_records(&name, sets);
        }
        Ok(())
    }

    /// Formats the zone as a zone file: the SOA and the apex first, then the other names in order, with one
    /// record per line and absolute names.
    #[must_use]
    pub fn write(&self) -> String {
        let mut text = format!("$ORIGIN {}\n", unescape_classless(&self.apex.to_string()));
        let apex = self.names.get_key_value(&self.apex);
        let others = self.names.iter().filter(|(name, _)| **name != self.apex);
        write_set(&mut text, &self.apex, &self.soa);
        for (name, sets) in apex.into_iter().chain(others) {
            for set in sets {
                write_set(&mut text, name, set);
            }
        }
        text
    }
}

fn write_set(text: &mut String, name: &DnsName, set: &RrSet) {
    let name = unescape_classless(&name.to_string());
    let rtype = text::format_type(set.rtype());
    for rdata in set.rdatas() {
        let data = text::format_rdata(set.rtype(), rdata);
        let data = match set.rtype() {
            Rtype::SVCB | Rtype::HTTPS => svcb::portable(&data),
            _ => unescape_classless(&data),
        };
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{name} {} IN {rtype} {data}", set.ttl_s());
    }
}

/// The caller's decision about the records of one name and type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Accept the records.
    Keep,
    /// Accept the records, and add a [`Note`] with this warning.
    Warn(&'static str),
    /// Skip the records, and add a [`Note`] with this reason.
    Skip(&'static str),
    /// Refuse the file with this reason.
    Refuse(String),
}

/// A caller's rule about what a file may contain. It gets the owner and the type of each record.
pub type Rule<'r> = &'r mut dyn FnMut(&DnsName, Rtype) -> Admission;

/// Whether a DNSSEC signer generates these records, so that a copy of them would go stale with the zone's
/// first change.
#[must_use]
pub fn is_generated_by_signer(apex: &DnsName, owner: &DnsName, rtype: Rtype) -> bool {
    /// The private type in which BIND keeps the state of signing.
    const BIND_SIGNING_STATE: Rtype = Rtype(65_534);

    match rtype {
        Rtype::RRSIG | Rtype::NSEC | Rtype::NSEC3 | Rtype::NSEC3PARAM => true,
        Rtype::DNSKEY | Rtype::CDS | Rtype::CDNSKEY | BIND_SIGNING_STATE => owner == apex,
        _ => false,
    }
}

/// The records of a zone file and the parser's notes. The SOA is optional, because some DNS providers omit it
/// from exports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneContents {
    pub soa: Option<RrSet>,
    /// All other RRsets, sorted by type.
    pub names: BTreeMap<DnsName, Vec<RrSet>>,
    /// Lines that were skipped or reinterpreted.
    pub notes: Vec<Note>,
}

impl ZoneContents {
    /// Parses a zone file and stops at the first error. `includes` has the text of each file that `$INCLUDE`
    /// may name.
    pub fn read(
        text: &str,
        apex: &DnsName,
        includes: &BTreeMap<String, String>,
        rule: Rule<'_>,
    ) -> Result<Self, ZoneFileError> {
        reader::read(text, apex, includes, rule)
    }
}

/// Returns the line number and file name of each `$INCLUDE`. Stops silently at a syntax error, which is
/// reported when the zone is parsed.
#[must_use]
pub fn included_files(text: &str) -> Vec<(usize, String)> {
    let mut lexer = Lexer::new(text);
    let mut files = Vec::new();
    while let Ok(Some(entry)) = lexer.next_entry() {
        if let [directive, file, ..] = entry.tokens.as_slice()
            && directive.raw.eq_ignore_ascii_case("$INCLUDE")
        {
            files.push((entry.line, file.raw.to_owned()));
        }
    }
    files
}
