//! Converts between PowerDNS's RRsets and the data stored at a name.
//!
//! What PowerDNS stores but DNS does not serve is kept in an [`Annotation`] beside the served records:
//! disabled records, comments, and *spellings*, which are the records' text exactly as a client sent it.
//!
//! PowerDNS-Admin pairs records with comments by position, so the order in which the records were sent matters.
//! The spellings also keep that order: they then list every record. Earlier releases read such a list as usual.

use std::collections::{BTreeMap, BTreeSet};

use flashdns_core::{DnsName, RrSet, Rtype, text};
use flashdns_nameserver::model::{Annotation, Comment, NameData};
use hearth_service::error::ApiError;

use super::{
    names,
    wire::{ChangeType, PowerDnsComment, PowerDnsRrSet, RecordPatch, RrSetPatch},
};
use crate::api::app::invalid;

const SPF: Rtype = Rtype(99);
/// Types whose content PowerDNS returns as it was sent.
const VERBATIM_TYPES: [Rtype; 2] = [Rtype::TXT, SPF];

/// Formats a record's data as PowerDNS does.
fn format_content(rtype: Rtype, rdata: &[u8]) -> String {
    let formatted = text::format_rdata(rtype, rdata);
    match rtype {
        Rtype::SVCB | Rtype::HTTPS => {
            let words: Vec<String> = formatted.split(' ').map(unquote_alpn).collect();
            words.join(" ")
        }
        // Only names are unescaped. Data with quoted strings keeps its escapes.
        _ if formatted.contains('"') => formatted,
        _ => names::unescape_slashes(&formatted),
    }
}

/// Turns `alpn="h2"` into `alpn=h2`, and leaves other words unchanged. PowerDNS quotes the ALPN list only if
/// it contains special characters.
fn unquote_alpn(word: &str) -> String {
    let quoted_list = word
        .strip_prefix("alpn=\"")
        .and_then(|rest| rest.strip_suffix('"'));
    match quoted_list {
        Some(list) if !list.contains(['\\', ';', '(', ')']) => format!("alpn={list}"),
        _ => word.to_owned(),
    }
}

/// Returns the RRsets of a name whose type passes the filter, including disabled records and comments.
pub(super) fn to_rrsets(
    name: &DnsName,
    data: &NameData,
    include_type: &dyn Fn(Rtype) -> bool,
) -> Vec<PowerDnsRrSet> {
    let types = data
        .sets
        .iter()
        .map(RrSet::rtype)
        .chain(data.annotations.iter().map(|annotation| annotation.rtype));
    BTreeSet::from_iter(types)
        .into_iter()
        .filter(|rtype| include_type(*rtype))
        .map(|rtype| to_rrset(name, data, rtype))
        .filter(|rrset| !rrset.records.is_empty() || !rrset.comments.is_empty())
        .collect()
}

/// The stored spellings of one RRset.
struct Spellings<'a> {
    rtype: Rtype,
    texts: &'a [String],
    /// Maps a record's data to the index of its text.
    positions: BTreeMap<Box<[u8]>, usize>,
}

impl<'a> Spellings<'a> {
    fn new(rtype: Rtype, texts: &'a [String]) -> Self {
        let mut positions = BTreeMap::new();
        for (position, content) in texts.iter().enumerate() {
            if let Ok(rdata) = text::parse_rdata(rtype, content) {
                positions.entry(rdata).or_insert(position);
            }
        }
        Self {
            rtype,
            texts,
            positions,
        }
    }

    fn position(&self, rdata: &[u8]) -> Option<usize> {
        self.positions.get(rdata).copied()
    }

    /// Returns a record's text as it was sent, if that was stored.
    fn content(&self, rdata: &[u8]) -> String {
        match self.position(rdata) {
            Some(position) => self.texts[position].clone(),
            None => format_content(self.rtype, rdata),
        }
    }

    /// Whether the list gives the order of the records. Earlier releases listed only the records with an unusual
    /// text, which says nothing about the position of the others.
    fn has_order(&self, record_count: usize) -> bool {
        let mut listed = self.positions.keys();
        self.texts.len() >= record_count
            || listed.any(|rdata| self.content(rdata) == format_content(self.rtype, rdata))
    }
}

fn to_rrset(name: &DnsName, data: &NameData, rtype: Rtype) -> PowerDnsRrSet {
    let set = data.set(rtype);
    let annotation = data.annotation(rtype);
    let served = set.map_or(&[][..], RrSet::rdatas);
    // Another API may since have added a record that is disabled here. List it only once, as enabled.
    let disabled = annotation
        .iter()
        .flat_map(|annotation| &annotation.disabled)
        .filter(|rdata| !served.contains(rdata));

    let spellings = Spellings::new(rtype, annotation.map_or(&[], |annotation| &annotation.spellings));

    let served_records = served.iter().map(|rdata| (rdata, false));
    let disabled_records = disabled.map(|rdata| (rdata, true));
    let mut records: Vec<_> = served_records.chain(disabled_records).collect();
    let mut comments: Vec<&Comment> = annotation
        .iter()
        .flat_map(|annotation| &annotation.comments)
        .collect();
    if spellings.has_order(records.len()) {
        // The records that another API has added since come last.
        records.sort_by_key(|(rdata, _)| spellings.position(rdata).unwrap_or(usize::MAX));
        if comments.len() == spellings.texts.len() {
            // So do the comments of the records that another API has removed, or they would shift the others.
            let remaining: BTreeSet<usize> = records
                .iter()
                .filter_map(|(rdata, _)| spellings.position(rdata))
                .collect();
            let mut numbered: Vec<_> = comments.into_iter().enumerate().collect();
            numbered.sort_by_key(|(position, _)| !remaining.contains(position));
            comments = numbered.into_iter().map(|(_, comment)| comment).collect();
        }
    }

    let records = records.into_iter().map(|(rdata, is_disabled)| RecordPatch {
        content: spellings.content(rdata),
        disabled: Some(is_disabled),
    });
    let comments = comments.into_iter().map(|comment| PowerDnsComment {
        content: comment.content.clone(),
        account: Some(comment.account.clone()),
        modified_at: comment.modified_at_s.try_into().ok(),
    });
    PowerDnsRrSet {
        name: names::format_name(name),
        rtype: text::format_type(rtype),
        // If all records are disabled, only the annotation has a TTL.
        ttl: set
            .map(RrSet::ttl_s)
            .or_else(|| annotation.map(|annotation| annotation.ttl_s))
            .unwrap_or(0),
        comments: comments.collect(),
        records: records.collect(),
    }
}

/// The new records of an RRset. The default has no records, and so deletes the RRset.
#[derive(Default)]
pub(super) struct NewRecords {
    pub(super) served: Option<RrSet>,
    disabled: Option<RrSet>,
    /// The text of each record in the order of the request. Only the [`VERBATIM_TYPES`] keep their original text.
    spellings: Vec<String>,
    /// Whether a response would differ from the request without `spellings`.
    needs_spellings: bool,
}

/// A validated change of one RRset.
pub(super) struct RrSetChange {
    pub(super) name: DnsName,
    pub(super) rtype: Rtype,
    pub(super) kind: ChangeType,
    /// The new records, or `None` to leave them unchanged.
    pub(super) records: Option<NewRecords>,
    /// The new comments, or `None` to leave them unchanged.
    comments: Option<Vec<Comment>>,
}

/// Parses and validates the RRsets of a request.
pub(super) struct RrSetParser {
    /// Whether to also reject input that only PowerDNS rejects. It is off for the zones that exist by
    /// configuration ("built-in" zones), which have always accepted such input.
    pub(super) is_strict: bool,
    pub(super) now_s: u64,
}

impl RrSetParser {
    pub(super) fn parse(&self, rrset: &RrSetPatch, kind: ChangeType) -> Result<RrSetChange, ApiError> {
        let name = if self.is_strict {
            names::parse_canonical(&rrset.name)?
        } else {
            names::parse(&rrset.name)?
        };
        let rtype = text::parse_type(&rrset.rtype).map_err(|error| invalid(error.to_string()))?;
        // This value describes a DELETE. For a REPLACE, the request's records and comments are filled in
        // below.
        let mut change = RrSetChange {
            name,
            rtype,
            kind,
            records: Some(NewRecords::default()),
            comments: None,
        };
        if kind == ChangeType::Replace {
            let rrset_error = |reason| invalid(format!("RRset {} IN {}: {reason}", rrset.name, rrset.rtype));
            change.records = match &rrset.records {
                Some(records) => Some(
                    self.parse_records(rtype, rrset.ttl, records)
                        .map_err(rrset_error)?,
                ),
                None => None,
            };
            if let Some(comments) = &rrset.comments {
                let parsed: Result<Vec<Comment>, String> = comments
                    .iter()
                    .map(|comment| self.parse_comment(comment))
                    .collect();
                change.comments = Some(parsed.map_err(rrset_error)?);
            }
        }
        Ok(change)
    }

    fn parse_comment(&self, comment: &PowerDnsComment) -> Result<Comment, String> {
        if self.is_strict && comment.account.is_none() {
            return Err("a comment needs an `account`, which may be empty".to_owned());
        }
        Ok(Comment {
            content: comment.content.clone(),
            account: comment.account.clone().unwrap_or_default(),
            modified_at_s: comment.modified_at.map_or(self.now_s, u64::from),
        })
    }

    fn parse_records(
        &self,
        rtype: Rtype,
        ttl_s: Option<u32>,
        records: &[RecordPatch],
    ) -> Result<NewRecords, String> {
        let mut served = Vec::new();
        let mut disabled = Vec::new();
        let mut spellings = Vec::new();
        let mut has_unusual_text = false;
        // The sort keys of the records. By default, a response has the served records first, each kind sorted.
        let mut sort_keys = Vec::new();
        for record in records {
            let rdata =
                text::parse_canonical_rdata(rtype, &record.content).map_err(|error| error.to_string())?;
            if self.is_strict && !has_valid_target(rtype, &rdata) {
                return Err(format!("the target of `{}` is not a host name", record.content));
            }
            let formatted = format_content(rtype, &rdata);
            if VERBATIM_TYPES.contains(&rtype) && record.content != formatted {
                has_unusual_text = true;
                spellings.push(record.content.clone());
            } else {
                spellings.push(formatted);
            }
            let is_disabled = record.disabled == Some(true);
            sort_keys.push((is_disabled, rdata.clone()));
            if is_disabled {
                disabled.push(rdata);
            } else {
                served.push(rdata);
            }
        }

        // Builds an RRset, or `None` if there are no records.
        let build_set = |rdatas: Vec<Box<[u8]>>| {
            if rdatas.is_empty() {
                return Ok(None);
            }
            let ttl_s = ttl_s.ok_or("`records` needs a `ttl`")?;
            RrSet::new(rtype, ttl_s, rdatas)
                .map(Some)
                .map_err(|error| error.to_string())
        };

        // An `RrSet` drops duplicates, so a shorter set means that a record was given twice.
        let combined = build_set([served.as_slice(), disabled.as_slice()].concat())?;
        if self.is_strict && combined.is_some_and(|combined| combined.rdatas().len() < records.len()) {
            return Err("a record is given twice".to_owned());
        }
        Ok(NewRecords {
            served: build_set(served)?,
            disabled: build_set(disabled)?,
            spellings,
            needs_spellings: has_unusual_text || !sort_keys.is_sorted(),
        })
    }
}

/// Returns whether the target of an NS, MX or SRV record is a host name. The root is accepted, because it
/// means "no service".
fn has_valid_target(rtype: Rtype, rdata: &[u8]) -> bool {
    // The target follows the preference of an MX, and the priority, weight and port of an SRV.
    let offset = match rtype {
        Rtype::NS => 0,
        Rtype::MX => 2,
        Rtype::SRV => 6,
        _ => return true,
    };
    let is_host = |label: &[u8]| {
        label
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-')
    };
    let target = rdata.get(offset..).and_then(|wire| DnsName::from_wire(wire).ok());
    target.is_some_and(|target| target.labels().all(is_host))
}

impl RrSetChange {
    pub(super) fn apply(&self, data: &mut NameData) {
        let rtype = self.rtype;
        let mut annotation = data.annotation(rtype).cloned().unwrap_or(Annotation {
            rtype,
            ttl_s: 0,
            disabled: Vec::new(),
            comments: Vec::new(),
            spellings: Vec::new(),
        });

        if let Some(records) = &self.records {
            data.remove(rtype);
            data.sets.extend(records.served.clone());
            annotation.ttl_s = records.disabled.as_ref().map_or(0, RrSet::ttl_s);
            annotation.disabled = records
                .disabled
                .as_ref()
                .map_or_else(Vec::new, |set| set.rdatas().to_vec());
            let deletes_rrset = records.served.is_none() && records.disabled.is_none();
            if deletes_rrset {
                annotation.comments.clear();
            }
        }
        if let Some(comments) = &self.comments {
            annotation.comments.clone_from(comments);
        }
        if let Some(records) = &self.records {
            // With comments, the list shows which record each belongs to after another API has changed the set.
            let has_paired_comments = !annotation.comments.is_empty() && records.spellings.len() > 1;
            annotation.spellings.clear();
            if records.needs_spellings || has_paired_comments {
                annotation.spellings.clone_from(&records.spellings);
            }
        }
        data.annotations.retain(|old| old.rtype != rtype);
        data.annotations.push(annotation);
        data.normalize();
    }
}
