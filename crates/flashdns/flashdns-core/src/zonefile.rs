//! Zone files: RFC 1035 section 5 with `$TTL` (RFC 2308), unknown types (RFC 3597), and BIND's `$GENERATE` and TTL rules.
//!
//! A file that BIND loads gives the same records here. The habits of other exporters are read as their authors meant them,
//! each with a [`Note`]. Nothing in a file reaches outside: `$INCLUDE` refers only to texts that the caller supplies.
//! Errors name line and column.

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
    typed::readable,
};
pub use encoding::decode;
pub use notes::{Note, NoteKind};

/// Why a text is not a zone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}line {line}, column {column}: {reason}", .file.as_ref().map(|file| format!("`{file}`, ")).unwrap_or_default())]
pub struct ZoneFileError {
    /// The included file, as `$INCLUDE` names it; `None` for the main file.
    pub file: Option<String>,
    /// Line, from 1.
    pub line: usize,
    /// Column in characters, from 1.
    pub column: usize,
    /// What is wrong there, and what to do.
    pub reason: String,
}

/// What is wrong, and at which byte of the text.
#[derive(Debug)]
pub(crate) struct Fault {
    pub(crate) at: usize,
    pub(crate) reason: String,
}

impl Fault {
    pub(crate) fn new(at: usize, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { at, reason }
    }

    fn locate(self, file: Option<&str>, text: &str) -> ZoneFileError {
        let before = text.as_bytes().get(..self.at.min(text.len())).unwrap_or(&[]);
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        let start = before
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| at + 1);
        // Bytes that go on with a character are none of their own.
        let characters = before.iter().skip(start).filter(|byte| **byte & 0xc0 != 0x80);
        ZoneFileError {
            file: file.map(str::to_owned),
            line,
            column: 1 + characters.count(),
            reason: self.reason,
        }
    }
}

/// A whole zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneFile {
    apex: DnsName,
    soa: RrSet,
    /// All names with records; the SOA is not among them.
    names: BTreeMap<DnsName, Vec<RrSet>>,
}

impl ZoneFile {
    /// Reads a zone. `origin` is its name, and what names without a last dot lie below until `$ORIGIN` says
    /// otherwise. The SOA must be there, and what must not stand together must not stand together.
    ///
    /// # Errors
    /// [`ZoneFileError`] for the first thing that is wrong.
    pub fn read(text: &str, origin: &DnsName) -> Result<Self, ZoneFileError> {
        let contents = ZoneContents::read(text, origin, &BTreeMap::new(), &mut |_, _| Admission::Keep)?;
        let missing = || Fault::new(0, format!("`{origin}` has no SOA record")).locate(None, text);
        Ok(Self::new(
            origin.clone(),
            contents.soa.ok_or_else(missing)?,
            contents.names,
        ))
    }

    /// Makes a zone of record sets, as [`ZoneFile::write`] wants it.
    #[must_use]
    pub fn new(apex: DnsName, soa: RrSet, names: BTreeMap<DnsName, Vec<RrSet>>) -> Self {
        Self { apex, soa, names }
    }

    /// The zone's name.
    #[must_use]
    pub fn apex(&self) -> &DnsName {
        &self.apex
    }

    /// Its SOA record.
    #[must_use]
    pub fn soa(&self) -> &RrSet {
        &self.soa
    }

    /// Its other record sets by name.
    #[must_use]
    pub fn names(&self) -> &BTreeMap<DnsName, Vec<RrSet>> {
        &self.names
    }

    /// Puts the zone into a catalog.
    ///
    /// # Errors
    /// Never for a zone that was read: it has an SOA.
    pub fn add_to(self, catalog: &mut Catalog) -> Result<(), RrSetError> {
        let Self { apex, soa, mut names } = self;
        let fixed = names.remove(&apex).unwrap_or_default();
        catalog.add_zone_records(&apex, &soa, fixed)?;
        for (name, sets) in names {
            catalog.set_records(&name, sets);
        }
        Ok(())
    }

    /// The zone as a file: SOA first, names in order, one record a line, all names whole.
    #[must_use]
    pub fn write(&self) -> String {
        let mut text = format!("$ORIGIN {}\n", readable(&self.apex.to_string()));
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
    let name = readable(&name.to_string());
    let rtype = text::show_type(set.rtype());
    for rdata in set.rdatas() {
        let data = text::show_rdata(set.rtype(), rdata);
        let data = match set.rtype() {
            Rtype::SVCB | Rtype::HTTPS => svcb::portable(&data),
            _ => readable(&data),
        };
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{name} {} IN {rtype} {data}", set.ttl_s());
    }
}

/// What the caller wants done with the records of a name and type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Read them.
    Keep,
    /// Read them, with this warning in a [`Note`].
    Warn(&'static str),
    /// Leave them out, with this reason in a [`Note`].
    Skip(&'static str),
    /// Refuse the file with this reason.
    Refuse(String),
}

/// A caller's rule about what a file may contain.
pub type Rule<'r> = &'r mut dyn FnMut(&DnsName, Rtype) -> Admission;

/// Whether a signer generates these records, so that a copy of them would go stale with the zone's first change.
#[must_use]
pub fn is_generated_by_signer(apex: &DnsName, owner: &DnsName, rtype: Rtype) -> bool {
    match rtype.0 {
        // RRSIG, NSEC, NSEC3, NSEC3PARAM.
        46 | 47 | 50 | 51 => true,
        // DNSKEY, CDS, CDNSKEY, and BIND's signing state.
        48 | 59 | 60 | 65_534 => owner == apex,
        _ => false,
    }
}

/// The records of a file that may lack an SOA, as some hosters' exports do, and what the reader has to say about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneContents {
    /// The SOA.
    pub soa: Option<RrSet>,
    /// All other RRsets, sorted by type.
    pub names: BTreeMap<DnsName, Vec<RrSet>>,
    /// Lines that were skipped or reinterpreted.
    pub notes: Vec<Note>,
}

impl ZoneContents {
    /// Reads a zone file. `includes` has the text of each file that `$INCLUDE` may name.
    ///
    /// # Errors
    /// [`ZoneFileError`] for the first error.
    pub fn read(
        text: &str,
        apex: &DnsName,
        includes: &BTreeMap<String, String>,
        rule: Rule<'_>,
    ) -> Result<Self, ZoneFileError> {
        reader::read(text, apex, includes, rule)
    }
}

/// The line and file name of each `$INCLUDE` before the first syntax error, which reading the zone reports.
#[must_use]
pub fn included_files(text: &str) -> Vec<(usize, String)> {
    let mut lexer = Lexer::new(text);
    let mut files = Vec::new();
    while let Ok(Some(entry)) = lexer.entry() {
        if let [directive, file, ..] = entry.tokens.as_slice()
            && directive.raw.eq_ignore_ascii_case("$INCLUDE")
        {
            files.push((entry.line, file.raw.to_owned()));
        }
    }
    files
}
