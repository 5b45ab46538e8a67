//! Searches the names, records and comments of the zones that the caller may read.

use axum::Json;
use flashdns_core::Rtype;
use serde::Deserialize;

use super::{
    extract::{PdnsCall, PdnsResult, unprocessable},
    names, rrsets,
    wire::{PowerDnsRrSet, PowerDnsSearchResult, ServerPath},
    zones,
};
use crate::api::change::LIST;

const DEFAULT_RESULTS: usize = 100;
const MAX_RESULTS: usize = 10_000;
const MAX_PATTERN_BYTES: usize = 255;

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct SearchQuery {
    /// Pattern that a whole name or content must match, without a trailing dot. `*` matches any text, and `?`
    /// matches one character.
    #[param(min_length = 1, max_length = 255)]
    q: String,
    /// Maximum number of results. A value above 10 000 is treated as 10 000. Default: 100.
    #[param(minimum = 1)]
    max: Option<usize>,
    /// `all` (default), `zone`, `record` or `comment`.
    object_type: Option<String>,
}

#[derive(Clone)]
struct Search {
    /// The glob pattern, in lower case.
    pattern: Vec<char>,
    /// `all`, `zone`, `record` or `comment`.
    object_type: String,
}

impl Search {
    fn includes_type(&self, object_type: &str) -> bool {
        self.object_type == "all" || self.object_type == object_type
    }

    /// Matches `text` against the glob pattern, ignoring case and a trailing dot, which PowerDNS does not
    /// store.
    fn matches(&self, text: &str) -> bool {
        let without_dot = text.strip_suffix('.').unwrap_or(text);
        let chars: Vec<char> = without_dot.to_lowercase().chars().collect();
        // These two slices are the parts that remain to be matched.
        let mut pattern = self.pattern.as_slice();
        let mut text = chars.as_slice();
        // The pattern after the last `*`, and the text that this `*` has not consumed.
        let mut backtrack: Option<(&[char], &[char])> = None;
        loop {
            match (pattern, text) {
                ([], []) => return true,
                // A `*` first matches no characters.
                (['*', pattern_rest @ ..], _) => {
                    pattern = pattern_rest;
                    backtrack = Some((pattern_rest, text));
                }
                ([expected, pattern_rest @ ..], [actual, text_rest @ ..])
                    if *expected == '?' || expected == actual =>
                {
                    pattern = pattern_rest;
                    text = text_rest;
                }
                // After a mismatch, let the last `*` consume one more character, and try again from there.
                _ => match backtrack {
                    Some((pattern_rest, [_, text_rest @ ..])) => {
                        pattern = pattern_rest;
                        text = text_rest;
                        backtrack = Some((pattern_rest, text_rest));
                    }
                    _ => return false,
                },
            }
        }
    }

    /// Returns the matching records and comments of an RRset. `zone` is the search result that describes the
    /// RRset's zone; the new results take their zone fields from it.
    fn search_rrset(&self, zone: &PowerDnsSearchResult, rrset: PowerDnsRrSet) -> Vec<PowerDnsSearchResult> {
        let name_matches = self.matches(&rrset.name);
        let is_match = |object_type, content: &str| {
            self.includes_type(object_type) && (name_matches || self.matches(content))
        };
        let to_result = |object_type, content| PowerDnsSearchResult {
            object_type,
            name: rrset.name.clone(),
            zone: Some(zone.name.clone()),
            rtype: Some(rrset.rtype.clone()),
            content: Some(content),
            ..zone.clone()
        };

        let mut results = Vec::new();
        for record in rrset.records {
            if is_match("record", &record.content) {
                results.push(PowerDnsSearchResult {
                    ttl: Some(rrset.ttl),
                    disabled: record.disabled,
                    ..to_result("record", record.content)
                });
            }
        }
        for comment in rrset.comments {
            if is_match("comment", &comment.content) {
                results.push(to_result("comment", comment.content));
            }
        }
        results
    }
}

/// Search zones, records and comments
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/search-data", operation_id = "powerdns_search", tag = "powerdns",
    params(ServerPath, SearchQuery),
    responses((status = 200, description = "Success", body = Vec<PowerDnsSearchResult>))
)]
pub(super) async fn search(call: PdnsCall) -> PdnsResult<Json<Vec<PowerDnsSearchResult>>> {
    call.require_zone_management()?;
    let SearchQuery { q, max, object_type } = call.query()?;
    let max = max.unwrap_or(DEFAULT_RESULTS).min(MAX_RESULTS);
    let search = Search {
        pattern: q.to_lowercase().chars().collect(),
        object_type: object_type
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| "all".to_owned()),
    };
    if !(1..=MAX_PATTERN_BYTES).contains(&q.len()) || max == 0 {
        return unprocessable(format!(
            "`q` must have 1 to {MAX_PATTERN_BYTES} bytes, and `max` must be at least 1"
        ));
    }
    let is_known_type = ["zone", "record", "comment"]
        .iter()
        .any(|object_type| search.includes_type(object_type));
    if !is_known_type {
        return unprocessable("`object_type` must be all, zone, record or comment");
    }

    // Matching zones come first.
    let targets = call.permitted_zones(LIST)?;
    let all_zones = Vec::from_iter(targets.iter().map(|target| PowerDnsSearchResult {
        object_type: "zone",
        name: names::unescape_slashes(&target.details.name),
        zone_id: names::to_id(&target.details.id),
        ..PowerDnsSearchResult::default()
    }));
    let matching = all_zones
        .iter()
        .filter(|zone| search.includes_type("zone") && search.matches(&zone.name));
    let mut results: Vec<_> = matching.take(max).cloned().collect();

    // Records and comments fill the rest of the response.
    for (target, zone) in targets.iter().zip(all_zones) {
        let remaining = max - results.len();
        if remaining == 0 || search.object_type == "zone" {
            break;
        }
        let name_filter = None;
        let zone_data = zones::read_zone_data(&call, target, name_filter).await?;
        let search = search.clone();
        let scan = move || {
            let all_types = |_: Rtype| true;
            zone_data
                .iter()
                .flat_map(|(name, data)| rrsets::to_rrsets(name, data, &all_types))
                .flat_map(|rrset| search.search_rrset(&zone, rrset))
                .take(remaining)
                .collect::<Vec<_>>()
        };
        results.extend(call.app.run_blocking(scan).await?);
    }
    Ok(Json(results))
}
