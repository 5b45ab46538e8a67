//! Converts between PowerDNS's RRsets and the data stored at a name.
//!
//! What PowerDNS stores but DNS does not serve is kept in an [`Annotation`] beside the served records:
//! disabled records, comments, and *spellings*, which are the records' text exactly as a client sent it.

use std::collections::BTreeSet;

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

fn to_rrset(name: &DnsName, data: &NameData, rtype: Rtype) -> PowerDnsRrSet {
    let set = data.set(rtype);
    let annotation = data.annotation(rtype);
    let served = set.map_or(&[][..], RrSet::rdatas);
    // Another API may since have added a record that is disabled here. List it only once, as enabled.
    let disabled = annotation
        .iter()
        .flat_map(|annotation| &annotation.disabled)
        .filter(|rdata| !served.contains(rdata));

    // A record is shown as it was sent, if that text was stored.
    let mut spellings = Vec::new();
    for original_text in annotation.iter().flat_map(|annotation| &annotation.spellings) {
        if let Ok(parsed) = text::parse_rdata(rtype, original_text) {
            spellings.push((parsed, original_text));
        }
    }
    let record = |rdata: &[u8], is_disabled| RecordPatch {
        content: match spellings.iter().find(|(parsed, _)| **parsed == *rdata) {
            Some((_, original_text)) => (*original_text).clone(),
            None => format_content(rtype, rdata),
        },
        disabled: Some(is_disabled),
    };

    let comments = annotation
        .iter()
        .flat_map(|annotation| &annotation.comments)
        .map(|comment| PowerDnsComment {
            content: comment.content.clone(),
            account: Some(comment.account.clone()),
            modified_at: comment.modified_at_s.try_into().ok(),
        });
    let served_records = served.iter().map(|rdata| record(rdata, false));
    let disabled_records = disabled.map(|rdata| record(rdata, true));
    PowerDnsRrSet {
        name: names::format_name(name),
        rtype: text::format_type(rtype),
        // If all records are disabled, only the annotation has a TTL.
        ttl: set
            .map(RrSet::ttl_s)
            .or_else(|| annotation.map(|annotation| annotation.ttl_s))
            .unwrap_or(0),
        comments: comments.collect(),
        records: served_records.chain(disabled_records).collect(),
    }
}

/// The new records of an RRset. The default has no records, and so deletes the RRset.
#[derive(Default)]
pub(super) struct NewRecords {
    pub(super) served: Option<RrSet>,
    disabled: Option<RrSet>,
    /// The original text of records of the [`VERBATIM_TYPES`], where it differs from the canonical form.
    spellings: Vec<String>,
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
        for record in records {
            let rdata =
                text::parse_canonical_rdata(rtype, &record.content).map_err(|error| error.to_string())?;
            if self.is_strict && !has_valid_target(rtype, &rdata) {
                return Err(format!("the target of `{}` is not a host name", record.content));
            }
            if VERBATIM_TYPES.contains(&rtype) && record.content != format_content(rtype, &rdata) {
                spellings.push(record.content.clone());
            }
            if record.disabled == Some(true) {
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
        spellings.sort_unstable();
        Ok(NewRecords {
            served: build_set(served)?,
            disabled: build_set(disabled)?,
            spellings,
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
            annotation.spellings.clone_from(&records.spellings);
            let deletes_rrset = records.served.is_none() && records.disabled.is_none();
            if deletes_rrset {
                annotation.comments.clear();
            }
        }
        if let Some(comments) = &self.comments {
            annotation.comments.clone_from(comments);
        }
        data.annotations.retain(|old| old.rtype != rtype);
        data.annotations.push(annotation);
        data.normalize();
    }
}
