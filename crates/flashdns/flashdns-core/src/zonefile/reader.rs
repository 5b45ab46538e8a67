//! Interprets the entries of a zone file: directives, owners, TTLs, and the quirks of files exported by other
//! DNS software.

use std::{cell::Cell, collections::BTreeMap};

use super::{
    Admission, NoteKind, OffsetError, Rule, ZoneContents, ZoneFileError, generate,
    names::NameReader,
    notes::Notes,
    sets::{Collector, Position, Source},
};
use crate::{
    lexer::{Entry, FOREIGN_COMMENT, Lexer},
    limits::MAX_ZONE_TEXT,
    name::DnsName,
    rdata_format::{self, NameSyntax, Token},
    rr::Rtype,
    text,
};

/// Maximum number of records in a file, including skipped ones. Sized for a signed zone of a million records.
const MAX_RECORDS: usize = 5_000_000;
/// Maximum number of records that the `$GENERATE` lines of a file may produce.
const MAX_GENERATED: usize = 1_000_000;
const MAX_INCLUDE_DEPTH: usize = 16;
const MAX_INCLUSIONS: usize = 10_000;
const MAX_TTL_S: u32 = i32::MAX.unsigned_abs();
/// The TTL that Cloudflare serves for its "automatic" setting, which its exports write as 1.
const CLOUDFLARE_AUTOMATIC_TTL_S: u32 = 300;
const ZONEMD: Rtype = Rtype(63);

pub(super) fn read(
    text: &str,
    apex: &DnsName,
    includes: &BTreeMap<String, String>,
    rule: Rule<'_>,
) -> Result<ZoneContents, ZoneFileError> {
    let source = Source { name: None, text };
    if text.trim_start().starts_with("; <<>> DiG")
        && let Some(at) = text.find("; Transfer failed")
    {
        let reason = "the transfer that wrote this file failed, so the zone is incomplete; repeat it";
        return Err(source.locate(OffsetError::new(at, reason)));
    }
    let mut reader = Reader {
        names: NameReader {
            apex,
            origin: apex.clone(),
            omits_dots: false,
            warning: Cell::new(None),
        },
        includes,
        rule,
        position: Position {
            source,
            line: 1,
            offset: 0,
        },
        owner: None,
        default_ttl_s: None,
        last_ttl_s: None,
        has_export_header: text.lines().take(8).any(|line| line.starts_with(";; Exported:")),
        usage: Usage::default(),
        sets: Collector::default(),
        notes: Notes::default(),
    };
    reader.read_file(source, 0)?;
    reader.sets.finish(apex, reader.notes)
}

/// Resource counters that bound the work, which `$INCLUDE` and `$GENERATE` could otherwise multiply.
#[derive(Default)]
struct Usage {
    bytes: usize,
    records: usize,
    generated: usize,
    inclusions: usize,
}

/// Adds `amount` to a usage counter, and fails if the counter then exceeds `limit`.
fn charge(used: &mut usize, amount: usize, limit: usize, unit: &str, at: usize) -> Result<(), OffsetError> {
    *used = used.saturating_add(amount);
    if *used > limit {
        return Err(OffsetError::new(
            at,
            format!("a zone file has at most {limit} {unit}"),
        ));
    }
    Ok(())
}

struct Reader<'t, 'r> {
    names: NameReader<'t>,
    includes: &'t BTreeMap<String, String>,
    rule: Rule<'r>,
    /// Position of the current entry.
    position: Position<'t>,
    /// The most recent owner name, which a record without an owner inherits.
    owner: Option<DnsName>,
    default_ttl_s: Option<u32>,
    last_ttl_s: Option<u32>,
    /// The file has the `;; Exported:` comment with which Cloudflare's exports begin.
    has_export_header: bool,
    usage: Usage,
    sets: Collector<'t>,
    notes: Notes<'t>,
}

fn is_word(token: &Token<'_>, words: &[&str]) -> bool {
    words.iter().any(|word| token.raw.eq_ignore_ascii_case(word))
}

impl<'t> Reader<'t, '_> {
    fn note(&mut self, kind: NoteKind, reason: &'static str) {
        self.notes
            .add(kind, self.position.source.name, self.position.line, reason);
    }

    fn skip(&mut self, reason: &'static str) -> Result<(), OffsetError> {
        self.note(NoteKind::Skipped, reason);
        Ok(())
    }

    fn read_file(&mut self, source: Source<'t>, depth: usize) -> Result<(), ZoneFileError> {
        let locate = |error| source.locate(error);
        charge(
            &mut self.usage.bytes,
            source.text.len(),
            MAX_ZONE_TEXT,
            "bytes",
            0,
        )
        .map_err(locate)?;
        let mut lexer = Lexer::new(source.text);
        while let Some(entry) = lexer.next_entry().map_err(locate)? {
            let line = entry.line;
            let at = entry.start;
            self.position = Position {
                source,
                line,
                offset: at,
            };
            match entry.tokens.as_slice() {
                [first, arguments @ ..] if is_word(first, &["$INCLUDE"]) => {
                    let (included, origin) = self
                        .resolve_include(first.offset, arguments, depth)
                        .map_err(locate)?;
                    // The origin and owner are restored after the included file (RFC 1035, 5.1). The default
                    // TTL is not restored, as in BIND.
                    let outer_origin = std::mem::replace(&mut self.names.origin, origin);
                    let outer_owner = self.owner.clone();
                    self.read_file(included, depth + 1)?;
                    self.names.origin = outer_origin;
                    self.owner = outer_owner;
                }
                [first, arguments @ ..] if first.raw.starts_with('$') && !first.is_quoted => {
                    self.read_directive(first, arguments).map_err(locate)?;
                }
                [first] if first.raw == FOREIGN_COMMENT => {
                    self.note(
                        NoteKind::Skipped,
                        "the line was taken for a comment; comments start with `;`",
                    );
                }
                _ => self.read_record(&entry).map_err(locate)?,
            }
        }
        Ok(())
    }

    /// Returns the file that an `$INCLUDE` names, and the origin to read it with.
    fn resolve_include(
        &mut self,
        at: usize,
        arguments: &[Token<'_>],
        depth: usize,
    ) -> Result<(Source<'t>, DnsName), OffsetError> {
        let (file, origin) = match arguments {
            [file] => (file, self.names.origin.clone()),
            [file, origin] => (file, self.parse_name(origin)?),
            _ => {
                return Err(OffsetError::new(
                    at,
                    "write `$INCLUDE`, a file name and perhaps an origin",
                ));
            }
        };
        let reason = "`$INCLUDE` is not supported for a file that was not uploaded; import with `hearth dns zone import`";
        let (name, text) = self
            .includes
            .get_key_value(file.raw)
            .ok_or_else(|| OffsetError::new(at, reason))?;
        if depth >= MAX_INCLUDE_DEPTH {
            let reason = format!(
                "`$INCLUDE` is nested more than {MAX_INCLUDE_DEPTH} deep; does `{name}` include itself?"
            );
            return Err(OffsetError::new(at, reason));
        }
        charge(&mut self.usage.inclusions, 1, MAX_INCLUSIONS, "inclusions", at)?;
        Ok((
            Source {
                name: Some(name),
                text,
            },
            origin,
        ))
    }

    fn read_directive(&mut self, first: &Token<'_>, arguments: &[Token<'_>]) -> Result<(), OffsetError> {
        let error = |reason: &str| Err(OffsetError::new(first.offset, reason));
        match (first.raw.to_ascii_uppercase().as_str(), arguments) {
            ("$ORIGIN", [origin]) => {
                // Accept a leading `$ORIGIN` that is the zone name without a trailing dot. BIND would append
                // the zone name to itself and then reject the SOA.
                if self.owner.is_none() && origin.raw.parse().as_ref() == Ok(self.names.apex) {
                    self.names.origin = self.names.apex.clone();
                } else {
                    self.names.origin = self.parse_name(origin)?;
                }
            }
            ("$TTL", [ttl]) => {
                let reason = "write `$TTL` and seconds up to 2147483647, such as `$TTL 300` or `$TTL 1h`";
                self.default_ttl_s = Some(self.parse_ttl(ttl, reason)?);
            }
            ("$GENERATE", [range, owner, rest @ ..]) => self.generate(range, owner, rest)?,
            ("$DATE", _) => self.note(NoteKind::Skipped, "`$DATE` applies only to cache dumps"),
            ("$ORIGIN", _) => return error("write `$ORIGIN` and one domain name"),
            ("$TTL", _) => return error("write `$TTL` and one number of seconds"),
            ("$GENERATE", _) => return error("write `$GENERATE`, a range, an owner, a type and its data"),
            _ => {
                return error(
                    "unknown directive; only `$ORIGIN`, `$TTL`, `$INCLUDE` and `$GENERATE` are supported",
                );
            }
        }
        Ok(())
    }

    fn generate(
        &mut self,
        range: &Token<'_>,
        owner: &Token<'_>,
        rest: &[Token<'_>],
    ) -> Result<(), OffsetError> {
        let reason = "write the range as `START-STOP` or `START-STOP/STEP`, ascending and up to 2147483647";
        let at = self.position.offset;
        let values = generate::range(range.raw).ok_or_else(|| OffsetError::new(at, reason))?;
        charge(
            &mut self.usage.generated,
            values.len(),
            MAX_GENERATED,
            "generated records",
            at,
        )?;

        let quoted_count = rest.iter().filter(|token| token.is_quoted).count();
        let word = |token: &Token<'_>| match (token.is_quoted, quoted_count) {
            (false, _) => token.raw.to_owned(),
            // A single pair of quotes only groups record data that consists of several words.
            (true, 1) => token.raw.replace("\\\"", "\""),
            (true, _) => format!("\"{}\"", token.raw),
        };
        let template = format!(
            "{} {}",
            owner.raw,
            Vec::from_iter(rest.iter().map(word)).join(" ")
        );

        let outer_owner = self.owner.take();
        for value in values {
            let line = generate::expand(&template, value).map_err(|reason| OffsetError::new(at, reason))?;
            charge(&mut self.usage.bytes, line.len(), MAX_ZONE_TEXT, "bytes", at)?;
            self.read_generated_line(&line, at).map_err(|error| {
                OffsetError::new(
                    at,
                    format!("in the generated record `{line:.80}`: {}", error.reason),
                )
            })?;
        }
        self.owner = outer_owner;
        Ok(())
    }

    /// Reads one line that `$GENERATE` produced. Its tokens get the position of the directive.
    fn read_generated_line(&mut self, line: &str, directive_offset: usize) -> Result<(), OffsetError> {
        let Some(mut entry) = Lexer::new(line).next_entry()? else {
            return Ok(());
        };
        for token in &mut entry.tokens {
            token.offset = directive_offset;
        }
        self.read_record(&entry)
    }

    fn parse_name(&mut self, token: &Token<'_>) -> Result<DnsName, OffsetError> {
        if token.is_pair {
            return Err(OffsetError::new(
                token.offset,
                "there is no space before an opening quote",
            ));
        }
        let name = self
            .names
            .parse_to_wire(token)
            .and_then(|wire| DnsName::from_wire(&wire).map_err(|error| error.to_string()));
        self.note_name_warning();
        name.map_err(|error| {
            OffsetError::new(token.offset, format!("invalid name `{:.80}`: {error}", token.raw))
        })
    }

    fn note_name_warning(&mut self) {
        if let Some(reason) = self.names.warning.take() {
            self.note(NoteKind::Warning, reason);
        }
    }

    fn parse_ttl(&mut self, token: &Token<'_>, hint: &str) -> Result<u32, OffsetError> {
        let written_s =
            rdata_format::parse_duration(token.raw).ok_or_else(|| OffsetError::new(token.offset, hint))?;
        Ok(match written_s {
            // This applies only to files that BIND would reject, so every other file is read as BIND
            // reads it.
            1 if self.names.omits_dots && self.has_export_header => {
                self.note(
                    NoteKind::Warning,
                    "Cloudflare's TTL 1 means automatic, and was read as 300",
                );
                CLOUDFLARE_AUTOMATIC_TTL_S
            }
            seconds @ ..=MAX_TTL_S => seconds,
            _ => {
                self.note(
                    NoteKind::Warning,
                    "a TTL above 2147483647 was read as 0 (RFC 2181, 8)",
                );
                0
            }
        })
    }

    /// Consumes the tokens before the type: TTL and class in either order, and the aging timestamp that
    /// Windows DNS writes.
    fn ttl_and_class(&mut self, tokens: &mut &[Token<'_>]) -> Result<Option<u32>, OffsetError> {
        let mut ttl_s = None;
        let mut has_class = false;
        while let Some((first, rest)) = tokens.split_first() {
            let is_aging = |prefix| first.raw.starts_with(prefix) && first.raw.ends_with(']');
            if first.raw.starts_with(|first: char| first.is_ascii_digit()) && ttl_s.is_none() {
                ttl_s = Some(self.parse_ttl(first, "a time to live is seconds up to 2147483647")?);
            } else if !has_class && is_word(first, &["IN", "CLASS1"]) {
                has_class = true;
            } else if is_word(first, &["CH", "HS", "CS"]) {
                return Err(OffsetError::new(first.offset, "only class IN is served"));
            } else if is_aging("[AGE:") || is_aging("[Aging:") {
                self.note(
                    NoteKind::Warning,
                    "Windows's aging timestamp was dropped; the record is permanent",
                );
            } else {
                break;
            }
            *tokens = rest;
        }
        Ok(ttl_s)
    }

    fn read_owner(&mut self, entry: &Entry<'_>, tokens: &mut &[Token<'_>]) -> Result<DnsName, OffsetError> {
        if !entry.is_indented
            && let Some(first) = tokens.split_off_first()
        {
            // Cloudflare writes `example.com 3600 IN SOA`.
            let is_soa = || {
                tokens
                    .iter()
                    .take(3)
                    .find(|token| !is_ttl_or_class(token))
                    .is_some_and(|token| is_word(token, &["SOA"]))
            };
            if self.names.origin != DnsName::root() && self.names.lacks_dot(first.raw) && is_soa() {
                self.names.omits_dots = true;
            }
            self.owner = Some(self.parse_name(first)?);
        }
        let missing = || OffsetError::new(entry.start, "the first record must name its owner");
        self.owner.clone().ok_or_else(missing)
    }

    fn read_record(&mut self, entry: &Entry<'_>) -> Result<(), OffsetError> {
        charge(&mut self.usage.records, 1, MAX_RECORDS, "records", entry.start)?;
        let mut tokens = entry.tokens.as_slice();
        let owner = self.read_owner(entry, &mut tokens)?;
        let ttl_s = self.ttl_and_class(&mut tokens)?;
        self.last_ttl_s = ttl_s.or(self.last_ttl_s);

        // Read the type, allowing for the pseudo-types that other DNS software exports.
        let (first, rtype, data) = match tokens {
            [] => return Err(OffsetError::new(entry.end, "a type and its data are missing")),
            [class, tsig, ..] if is_word(class, &["ANY"]) && is_word(tsig, &["TSIG"]) => {
                return self.skip("TSIG signs a transfer and is not part of the zone");
            }
            [first, ..] if is_word(first, &["WINS", "WINSR", "WINS-R"]) => {
                return self.skip("WINS lookups work only in Windows's DNS server");
            }
            // cli53 writes `AWS ALIAS TYPE TARGET ZONE-ID HEALTH`.
            [first, alias, alias_type, data @ ..]
                if is_word(first, &["AWS"]) && is_word(alias, &["ALIAS"]) =>
            {
                if !is_word(alias_type, &["A", "AAAA"]) {
                    return self.skip("only Route 53 aliases of type A or AAAA can become ALIAS records");
                }
                self.note(NoteKind::Warning, "a Route 53 alias was read as an ALIAS record");
                (first, Rtype::ALIAS, data.get(..1).unwrap_or_default())
            }
            [first, data @ ..] if is_word(first, &["ANAME"]) => (first, Rtype::ALIAS, data),
            [first, data @ ..] => {
                let rtype = text::parse_type(first.raw)
                    .map_err(|error| OffsetError::new(first.offset, error.to_string()))?;
                (first, rtype, data)
            }
        };

        // Check whether the record belongs in this zone.
        let apex = self.names.apex;
        if rtype == Rtype::SOA && owner != *apex {
            return Err(OffsetError::new(
                first.offset,
                format!("the SOA is at `{owner}`, but the zone is `{apex}`"),
            ));
        }
        if !owner.is_within(apex) {
            return self.skip("the name is outside the zone");
        }
        let admission = (self.rule)(&owner, rtype);
        if let Admission::Refuse(reason) = admission {
            return Err(OffsetError::new(first.offset, reason));
        }

        // Parse the data even if the caller's rule skips the record, so that syntax errors are reported.
        let rdata = rdata_format::parse(
            rtype,
            data,
            NameSyntax::Custom(&|token| self.names.parse_target(token)),
        )
        .map_err(|parse_error| {
            let token = parse_error.token.and_then(|token| data.get(token));
            OffsetError::new(token.map_or(entry.end, |token| token.offset), parse_error.reason)
        })?;
        self.note_name_warning();
        let reason = "there is no time to live: write it, or `$TTL` at the start of the file";
        let ttl_s = ttl_s
            .or_else(|| self.implied_ttl_s(rtype, &rdata))
            .ok_or_else(|| OffsetError::new(first.offset, reason))?;

        if let Admission::Skip(reason) = admission {
            return self.skip(reason);
        }
        if let Admission::Warn(reason) = admission {
            self.note(NoteKind::Warning, reason);
        }
        self.add_record(owner, rtype, ttl_s, rdata, first.offset);
        Ok(())
    }

    /// Returns the TTL for a record without one. As in BIND, this is `$TTL`, or else the last explicit TTL.
    /// If there is neither, an SOA's minimum field becomes the `$TTL`.
    fn implied_ttl_s(&mut self, rtype: Rtype, rdata: &[u8]) -> Option<u32> {
        if rtype == Rtype::SOA && self.default_ttl_s.or(self.last_ttl_s).is_none() {
            let minimum = u32::from_be_bytes(*rdata.last_chunk()?);
            self.default_ttl_s = Some(if minimum > MAX_TTL_S { 0 } else { minimum });
        }
        self.default_ttl_s.or(self.last_ttl_s)
    }

    fn add_record(&mut self, owner: DnsName, rtype: Rtype, ttl_s: u32, rdata: Vec<u8>, at: usize) {
        let position = Position {
            offset: at,
            ..self.position
        };
        let (ttl_s, ttl_differs) = self.sets.add(owner, rtype, ttl_s, rdata, position);
        // The RRSIGs of one name cover different RRsets, so their TTLs may differ.
        if rtype != Rtype::RRSIG {
            self.last_ttl_s = Some(ttl_s);
            if ttl_differs {
                self.note(
                    NoteKind::Warning,
                    "the records of one name and type have different TTLs; one applies to all",
                );
            }
        }
        if rtype == ZONEMD {
            self.note(
                NoteKind::Warning,
                "ZONEMD is not recomputed; delete it before the zone changes",
            );
        }
    }
}

fn is_ttl_or_class(token: &Token<'_>) -> bool {
    rdata_format::parse_duration(token.raw).is_some() || is_word(token, &["IN"])
}
