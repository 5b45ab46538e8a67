//! The PowerDNS API's `PATCH` of a zone's RRsets.

use std::collections::BTreeSet;

use axum::{body::Body, http::StatusCode};
use flashdns_core::{DnsName, Rtype};
use flashdns_nameserver::model::{NameData, Names};
use hearth_service::error::ApiError;
use iam_client::Denied;

use super::{
    extract::{PdnsCall, PdnsResult, json},
    names,
    rrsets::{RrSetChange, RrSetParser},
    wire::{ChangeType, Patch, ZonePath},
};
use crate::api::{app::invalid, change::Editor, zone_ref::ZoneRef};

/// Change RRsets
///
/// All changes are validated first and applied atomically.
#[utoipa::path(
    patch, path = "/api/v1/servers/{server}/zones/{zone}", operation_id = "powerdns_patch_zone", tag = "powerdns",
    params(ZonePath), request_body = Patch,
    responses((status = 204, description = "The changes were applied"))
)]
pub(super) async fn patch(call: PdnsCall, body: Body) -> PdnsResult<StatusCode> {
    let app = &call.app;
    let zone = app.open_zone_for_change(&call.ctx, &names::from_id(call.parameter("zone")))?;
    // A change sent to the cluster's domain may concern a project's names, so the key need not allow the
    // whole zone. `change_names` checks each name against the key's limits.
    let is_cluster_zone = matches!(zone, ZoneRef::Cluster(_));
    if !is_cluster_zone && !app.key_allows_zone(&call.key, &zone) {
        return Err(ApiError::from(Denied::Invisible).into());
    }

    // Only a project's primary zone is held to all of PowerDNS's rules. Built-in zones, which exist by
    // configuration, are parsed leniently.
    let parser = RrSetParser {
        is_strict: zone.primary().is_some(),
        now_s: app.clock.now_s(),
    };
    let changes = parse_changes(&parser, &json(body).await?)?;
    let changed_names = changes.iter().map(|change| change.name.clone()).collect();
    let editor = Editor::new(&call.ctx, "patched").with_key(&call.key);
    let edit = |names: &mut Names| {
        for change in &changes {
            change.apply(names.entry(change.name.clone()).or_default());
        }
        let removes_soa = names
            .get(zone.name())
            .is_some_and(|apex| apex.set(Rtype::SOA).is_none());
        if removes_soa {
            return Err(invalid("the SOA of a zone cannot be removed or disabled"));
        }
        names
            .iter()
            .try_for_each(|(name, data)| check_conflicts(name, data))
    };
    app.change_names(&editor, &zone, &changed_names, &edit).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Parses and validates the changes in `patch`, and orders deletions first.
fn parse_changes(parser: &RrSetParser, patch: &Patch) -> Result<Vec<RrSetChange>, ApiError> {
    let mut changes = Vec::with_capacity(patch.rrsets.len());
    let mut seen = BTreeSet::new();
    for rrset in &patch.rrsets {
        let label = || format!("RRset {} IN {}", rrset.name, rrset.rtype);
        let kind = rrset
            .changetype
            .ok_or_else(|| invalid(format!("{} has no `changetype`", label())))?;
        // Keep PowerDNS's wording, because clients match on it.
        if kind == ChangeType::Replace && rrset.records.is_none() && rrset.comments.is_none() {
            return Err(invalid(format!("No change for {}", label())).hint(
                "REPLACE needs `records`, also to change only the TTL; to remove the RRset, use DELETE",
            ));
        }
        let change = parser.parse(rrset, kind)?;
        let adds_records = change
            .records
            .as_ref()
            .is_some_and(|records| records.served.is_some());
        // A lenient parser accepts a repeated change, as long as the change adds no records.
        if parser.is_strict || adds_records {
            let is_first = seen.insert((change.name.clone(), change.rtype, kind));
            if !is_first {
                return Err(invalid(format!("{} is in the request twice", label())));
            }
        }
        changes.push((adds_records, change));
    }

    // `false` sorts first, so the order is: DELETE, REPLACE without served records, REPLACE with them.
    changes.sort_by_key(|(adds_records, change)| (change.kind == ChangeType::Replace, *adds_records));
    Ok(changes.into_iter().map(|(_, change)| change).collect())
}

/// Rejects a CNAME next to other records.
pub(super) fn check_conflicts(name: &DnsName, data: &NameData) -> Result<(), ApiError> {
    if data.set(Rtype::CNAME).is_some() && data.sets.len() > 1 {
        return Err(invalid(format!(
            "RRset {name} IN CNAME: Conflicts with pre-existing RRset"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use flashdns_core::RrSet;

    use super::*;

    #[test]
    fn a_replacement_without_records_is_not_a_deletion() {
        let parser = RrSetParser {
            is_strict: true,
            now_s: 0,
        };
        // Parses a patch of `www.example. A`. `fields` is JSON text that is appended to the RRset's object.
        let changes = |fields: &str| {
            let text =
                format!(r#"{{"rrsets": [{{"name": "www.example.", "type": "A", "ttl": 60{fields}}}]}}"#);
            parse_changes(&parser, &serde_json::from_str(&text).unwrap())
        };
        assert!(changes("").is_err());
        assert!(changes(r#", "changetype": "REPLACE""#).is_err());

        // Each case says whether an existing A record survives the patch.
        for (fields, is_kept) in [
            (r#", "changetype": "REPLACE", "comments": []"#, true),
            (r#", "changetype": "REPLACE", "records": []"#, false),
            (r#", "changetype": "DELETE""#, false),
        ] {
            let rdata = vec![192_u8, 0, 2, 1];
            let mut data = NameData::from(vec![RrSet::new(Rtype::A, 60, vec![rdata.into()]).unwrap()]);
            changes(fields).unwrap()[0].apply(&mut data);
            assert_eq!(data.set(Rtype::A).is_some(), is_kept, "{fields}");
        }
    }
}
