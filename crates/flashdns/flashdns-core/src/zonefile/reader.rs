//! Interprets the entries of a zone file: directives, owners, TTLs, and the quirks of files exported by other
//! DNS software. An entry is one record or directive, which may span lines.
//!
//! Whatever is skipped or reinterpreted is recorded in a note for the user.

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
    // `dig` reports a failed transfer only in a comment, after the records that it did receive.
    if text.trim_start().starts_with("; <<>> DiG")
        && let Some(offset) = text.find("; Transfer failed")
    {
        let reason = "the transfer that wrote this file failed, so the zone is incomplete; repeat it";
        return Err(source.locate(OffsetError::new(offset, reason)));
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
        is_cloudflare_export: text.lines().take(8).any(|line| line.starts_with(";; Exported:")),
        usage: Usage::default(),
        sets: Collector::default(),
        notes: Notes::default(),
    };
    let depth = 0;
    reader.read_file(source, depth)?;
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

/// Adds `amount` to a usage counter, and fails at `offset` if the counter then exceeds `limit`.
fn charge(
    used: &mut usize,
    amount: usize,
    limit: usize,
    unit: &str,
    offset: usize,
) -> Result<(), OffsetError> {
    *used = used.saturating_add(amount);
    if *used > limit {
        return Err(OffsetError::new(
            offset,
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
    /// The value of `$TTL`.
    default_ttl_s: Option<u32>,
    /// The most recent TTL of a record, which a record without a TTL inherits if there is no `$TTL`.
    last_ttl_s: Option<u32>,
    /// The file has the `;; Exported:` comment with which Cloudflare's exports begin.
    is_cloudflare_export: bool,
    usage: Usage,
    sets: Collector<'t>,
    notes: Notes<'t>,
}

/// Whether the token is one of `words`, ignoring case.
fn is_word(token: &Token<'_>, words: &[&str]) -> bool {
    words.iter().any(|word| token.raw.eq_ignore_ascii_case(word))
}

impl<'t> Reader<'t, '_> {
    fn note(&mut self, kind: NoteKind, reason: &'static str) {
        self.notes
            .add(kind, self.position.source.name, self.position.line, reason);
    }

    /// Notes that the current entry is skipped. Always succeeds, so that a caller can return the result.
    fn skip(&mut self, reason: &'static str) -> Result<(), OffsetError> {
        self.note(NoteKind::Skipped, reason);
        Ok(())
    }

    /// Reads all entries of a file. `depth` is the number of `$INCLUDE` directives that led to it.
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
            self.position = Position {
                source,
                line: entry.line,
                offset: entry.start,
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
                // The lexer reduces a line that starts with `#` or `//` to this one token.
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
        offset: usize,
        arguments: &[Token<'_>],
        depth: usize,
    ) -> Result<(Source<'t>, DnsName), OffsetError> {
        let (file, origin) = match arguments {
            [file] => (file, self.names.origin.clone()),
            [file, origin] => (file, self.parse_name(origin)?),
            _ => {
                return Err(OffsetError::new(
                    offset,
                    "write `$INCLUDE`, a file name and perhaps an origin",
                ));
            }
        };
        let reason = "`$INCLUDE` is not supported for a file that was not uploaded; import with `hearth dns zone import`";
        let (name, text) = self
            .includes
            .get_key_value(file.raw)
            .ok_or_else(|| OffsetError::new(offset, reason))?;
        if depth >= MAX_INCLUDE_DEPTH {
            let reason = format!(
                "`$INCLUDE` is nested more than {MAX_INCLUDE_DEPTH} deep; does `{name}` include itself?"
            );
            return Err(OffsetError::new(offset, reason));
        }
        charge(
            &mut self.usage.inclusions,
            1,
            MAX_INCLUSIONS,
            "inclusions",
            offset,
        )?;
        let source = Source {
            name: Some(name),
            text,
        };
        Ok((source, origin))
    }

    fn read_directive(&mut self, directive: &Token<'_>, arguments: &[Token<'_>]) -> Result<(), OffsetError> {
        let error = |reason: &str| Err(OffsetError::new(directive.offset, reason));
        match (directive.raw.to_ascii_uppercase().as_str(), arguments) {
            ("$ORIGIN", [origin]) => {
                // Accept a leading `$ORIGIN` that is the zone name without a trailing dot. BIND would append
                // the zone name to itself and then reject the SOA.
                let is_before_first_record = self.owner.is_none();
                let is_zone_name = origin
                    .raw
                    .parse::<DnsName>()
                    .is_ok_and(|name| name == *self.names.apex);
                if is_before_first_record && is_zone_name {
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

    /// Expands `$GENERATE RANGE OWNER ...` and reads the resulting records. `rest` has their TTL, class, type
    /// and data.
    fn generate(
        &mut self,
        range: &Token<'_>,
        owner: &Token<'_>,
        rest: &[Token<'_>],
    ) -> Result<(), OffsetError> {
        let reason = "write the range as `START-STOP` or `START-STOP/STEP`, ascending and up to 2147483647";
        let offset = self.position.offset;
        let values = generate::range(range.raw).ok_or_else(|| OffsetError::new(offset, reason))?;
        charge(
            &mut self.usage.generated,
            values.len(),
            MAX_GENERATED,
            "generated records",
            offset,
        )?;

        let template = generate_template(owner, rest);
        // The records after the directive do not inherit a generated owner.
        let outer_owner = self.owner.take();
        for value in values {
            let line =
                generate::expand(&template, value).map_err(|reason| OffsetError::new(offset, reason))?;
            charge(&mut self.usage.bytes, line.len(), MAX_ZONE_TEXT, "bytes", offset)?;
            self.read_generated_line(&line, offset).map_err(|error| {
                OffsetError::new(
                    offset,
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
        // A token such as `key="value"` is valid only in the data of an SVCB or HTTPS record.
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

    /// Parses a TTL. `hint` is the error message if the token is not a duration.
    fn parse_ttl(&mut self, token: &Token<'_>, hint: &str) -> Result<u32, OffsetError> {
        let written_s =
            rdata_format::parse_duration(token.raw).ok_or_else(|| OffsetError::new(token.offset, hint))?;
        // Only a file that omits trailing dots gets Cloudflare's meaning. BIND rejects such a file, so every
        // file that BIND loads is still read as BIND reads it.
        if written_s == 1 && self.is_cloudflare_export && self.names.omits_dots {
            self.note(
                NoteKind::Warning,
                "Cloudflare's TTL 1 means automatic, and was read as 300",
            );
            return Ok(CLOUDFLARE_AUTOMATIC_TTL_S);
        }
        if written_s > MAX_TTL_S {
            self.note(
                NoteKind::Warning,
                "a TTL above 2147483647 was read as 0 (RFC 2181, 8)",
            );
            return Ok(0);
        }
        Ok(written_s)
    }

    /// Consumes the tokens before the type: TTL and class in either order, and the aging timestamp that
    /// Windows DNS writes. Returns the TTL, if there is one.
    fn read_ttl_and_class(&mut self, tokens: &mut &[Token<'_>]) -> Result<Option<u32>, OffsetError> {
        let mut ttl_s = None;
        let mut has_class = false;
        while let Some((first, rest)) = tokens.split_first() {
            let is_aging = |prefix| first.raw.starts_with(prefix) && first.raw.ends_with(']');
            let starts_with_digit = first
                .raw
                .starts_with(|character: char| character.is_ascii_digit());
            if starts_with_digit && ttl_s.is_none() {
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

    /// Consumes the record's owner from `tokens`. An indented entry has none, and inherits the previous
    /// owner.
    fn read_owner(&mut self, entry: &Entry<'_>, tokens: &mut &[Token<'_>]) -> Result<DnsName, OffsetError> {
        if !entry.is_indented
            && let Some(first) = tokens.split_off_first()
        {
            // Cloudflare writes `example.com 3600 IN SOA`. A file whose SOA lacks the trailing dot is taken
            // to omit such dots throughout.
            if self.names.origin != DnsName::root() && self.names.lacks_dot(first.raw) && is_soa(tokens) {
                self.names.omits_dots = true;
            }
            self.owner = Some(self.parse_name(first)?);
        }
        let missing = || OffsetError::new(entry.start, "the first record must name its owner");
        self.owner.clone().ok_or_else(missing)
    }

    /// Reads an entry of the form `[OWNER] [TTL] [CLASS] TYPE DATA`.
    fn read_record(&mut self, entry: &Entry<'_>) -> Result<(), OffsetError> {
        charge(&mut self.usage.records, 1, MAX_RECORDS, "records", entry.start)?;
        let mut tokens = entry.tokens.as_slice();
        let owner = self.read_owner(entry, &mut tokens)?;
        let ttl_s = self.read_ttl_and_class(&mut tokens)?;
        self.last_ttl_s = ttl_s.or(self.last_ttl_s);

        // Read the type, allowing for the pseudo-types that other DNS software exports.
        let (type_token, rtype, data) = match tokens {
            [] => return Err(OffsetError::new(entry.end, "a type and its data are missing")),
            [class, tsig, ..] if is_word(class, &["ANY"]) && is_word(tsig, &["TSIG"]) => {
                return self.skip("TSIG signs a transfer and is not part of the zone");
            }
            [type_token, ..] if is_word(type_token, &["WINS", "WINSR", "WINS-R"]) => {
                return self.skip("WINS lookups work only in Windows's DNS server");
            }
            // cli53 writes `AWS ALIAS TYPE TARGET ZONE-ID HEALTH`.
            [type_token, alias, alias_type, data @ ..]
                if is_word(type_token, &["AWS"]) && is_word(alias, &["ALIAS"]) =>
            {
                if !is_word(alias_type, &["A", "AAAA"]) {
                    return self.skip("only Route 53 aliases of type A or AAAA can become ALIAS records");
                }
                self.note(NoteKind::Warning, "a Route 53 alias was read as an ALIAS record");
                let target = data.get(..1).unwrap_or_default();
                (type_token, Rtype::ALIAS, target)
            }
            [type_token, data @ ..] if is_word(type_token, &["ANAME"]) => (type_token, Rtype::ALIAS, data),
            [type_token, data @ ..] => {
                let rtype = text::parse_type(type_token.raw)
                    .map_err(|error| OffsetError::new(type_token.offset, error.to_string()))?;
                (type_token, rtype, data)
            }
        };

        // Check whether the record belongs in this zone.
        let apex = self.names.apex;
        if rtype == Rtype::SOA && owner != *apex {
            return Err(OffsetError::new(
                type_token.offset,
                format!("the SOA is at `{owner}`, but the zone is `{apex}`"),
            ));
        }
        if !owner.is_within(apex) {
            return self.skip("the name is outside the zone");
        }
        let admission = (self.rule)(&owner, rtype);
        if let Admission::Refuse(reason) = admission {
            return Err(OffsetError::new(type_token.offset, reason));
        }

        // Parse the data even if the caller's rule skips the record, so that syntax errors are reported.
        let rdata = rdata_format::parse(
            rtype,
            data,
            NameSyntax::Custom(&|token| self.names.parse_target(token)),
        )
        .map_err(|parse_error| {
            // An error without a token means that the data ends too early.
            let token = parse_error.token.and_then(|index| data.get(index));
            let offset = token.map_or(entry.end, |token| token.offset);
            OffsetError::new(offset, parse_error.reason)
        })?;
        self.note_name_warning();
        let reason = "there is no time to live: write it, or `$TTL` at the start of the file";
        let ttl_s = ttl_s
            .or_else(|| self.implied_ttl_s(rtype, &rdata))
            .ok_or_else(|| OffsetError::new(type_token.offset, reason))?;

        if let Admission::Skip(reason) = admission {
            return self.skip(reason);
        }
        if let Admission::Warn(reason) = admission {
            self.note(NoteKind::Warning, reason);
        }
        self.add_record(owner, rtype, ttl_s, rdata, type_token.offset);
        Ok(())
    }

    /// Returns the TTL for a record without one. As in BIND, this is `$TTL`, or else the last explicit TTL.
    /// If there is neither, an SOA's minimum field becomes the `$TTL`.
    fn implied_ttl_s(&mut self, rtype: Rtype, rdata: &[u8]) -> Option<u32> {
        let has_inherited_ttl = self.default_ttl_s.is_some() || self.last_ttl_s.is_some();
        if rtype == Rtype::SOA && !has_inherited_ttl {
            let minimum = u32::from_be_bytes(*rdata.last_chunk()?);
            self.default_ttl_s = Some(if minimum > MAX_TTL_S { 0 } else { minimum });
        }
        self.default_ttl_s.or(self.last_ttl_s)
    }

    fn add_record(&mut self, owner: DnsName, rtype: Rtype, ttl_s: u32, rdata: Vec<u8>, offset: usize) {
        let position = Position {
            offset,
            ..self.position
        };
        let (set_ttl_s, ttl_differs) = self.sets.add(owner, rtype, ttl_s, rdata, position);
        // The RRSIGs of one name cover different RRsets, so their TTLs may differ.
        if rtype != Rtype::RRSIG {
            self.last_ttl_s = Some(set_ttl_s);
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

/// Joins the owner and the other arguments of `$GENERATE` into the text of a record, with its `$`
/// placeholders.
fn generate_template(owner: &Token<'_>, rest: &[Token<'_>]) -> String {
    let quoted_count = rest.iter().filter(|token| token.is_quoted).count();
    let mut words = Vec::new();
    for token in rest {
        let word = if !token.is_quoted {
            token.raw.to_owned()
        } else if quoted_count == 1 {
            // A single pair of quotes only groups record data that consists of several words. Drop the pair,
            // and unescape the quotes inside it.
            token.raw.replace("\\\"", "\"")
        } else {
            // Several quoted tokens are the strings of the record, and keep their quotes.
            format!("\"{}\"", token.raw)
        };
        words.push(word);
    }
    format!("{} {}", owner.raw, words.join(" "))
}

/// Whether the tokens after a record's owner have the type SOA. At most a TTL and a class precede the type.
fn is_soa(after_owner: &[Token<'_>]) -> bool {
    let type_token = after_owner.iter().take(3).find(|token| !is_ttl_or_class(token));
    type_token.is_some_and(|token| is_word(token, &["SOA"]))
}

fn is_ttl_or_class(token: &Token<'_>) -> bool {
    rdata_format::parse_duration(token.raw).is_some() || is_word(token, &["IN"])
}
