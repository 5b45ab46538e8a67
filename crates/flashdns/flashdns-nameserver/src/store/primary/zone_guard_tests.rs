//! Tests the checks that keep an incomplete zone from being served, and that restrict the members of catalog
//! zones. A zone's head (its metadata) lists runs of records, each stored in one or more parts.

use std::sync::Arc;

use flashdns_client::zones::{CatalogScope, Visibility};
use flashdns_core::{DnsName, RrSet, Rtype};

use super::{
    Head, PrimaryError, PrimaryZone, PrimaryZones, Run, run, run_prefix, tests::head, zone::ZoneBuilder,
};
use crate::{
    config::Zones,
    model::NameData,
    store::{
        dnssec::Cache,
        entries::{Entries, Entry},
        secondary::{self, Exclusion, Members, RefreshedZone, Settings},
        zone_table::ZoneTable,
    },
};

const ZONE_ID: &str = "zone";
/// The last segment of the key of a run's first part.
const FIRST_PART: &str = "000000";

fn name(text: &str) -> DnsName {
    text.parse().unwrap()
}

fn soa() -> NameData {
    // SOA RDATA: two root names and five 32-bit numbers.
    let rdata = [&[0_u8, 0][..], &[1; 20]].concat();
    NameData::from(vec![RrSet::new(Rtype::SOA, 60, vec![rdata.into()]).unwrap()])
}

fn address() -> NameData {
    let rdata = vec![192_u8, 0, 2, 1];
    NameData::from(vec![RrSet::new(Rtype::A, 60, vec![rdata.into()]).unwrap()])
}

/// Adds a run of one part, which holds one name. The run's ID is its index in the head.
fn add_run(entries: &mut Entries, head: &mut Head, owner: &str, data: &NameData) {
    let rows = run::encode(&head.name, std::iter::once((&name(owner), data))).unwrap();
    let id = head.runs.len().to_string();
    let bytes = run::size(&rows);
    entries.insert(Entry {
        key: (run_prefix(ZONE_ID, &id) + FIRST_PART).into(),
        value: run::split_into_parts(rows).remove(0).into(),
        mod_revision: 1,
    });
    head.runs.push(Run { id, parts: 1, bytes });
}

fn build(entries: &Entries, head: Head) -> Result<PrimaryZone, PrimaryError> {
    let builder = ZoneBuilder {
        entries,
        domain: &name("hearth.internal."),
        sealer: None,
        signatures: &Cache::new(Default::default()),
        is_in_order: false,
    };
    let revision = 1;
    builder.build(ZONE_ID, head, revision, None)
}

/// Builds the public zone `z.`, which has only an SOA, after `change` has edited its head.
fn zone_with(change: impl FnOnce(&mut Head)) -> PrimaryZone {
    let mut entries = Entries::default();
    let mut head = head(1);
    add_run(&mut entries, &mut head, "z.", &soa());
    change(&mut head);
    build(&entries, head).unwrap()
}

#[test]
fn a_zone_is_loaded_only_with_all_its_parts() {
    let mut entries = Entries::default();
    let mut complete = head(1);
    add_run(&mut entries, &mut complete, "z.", &soa());
    let without_last_run = entries.clone();
    add_run(&mut entries, &mut complete, "www.z.", &address());
    assert_eq!(build(&entries, complete.clone()).unwrap().name_count(), 2);
    let outcome = build(&without_last_run, complete.clone());
    assert!(matches!(outcome, Err(PrimaryError::Missing)));

    let mut with_more_parts = complete.clone();
    with_more_parts.runs[1].parts += 1;
    assert!(matches!(
        build(&entries, with_more_parts),
        Err(PrimaryError::Missing)
    ));

    let mut without_soa = complete.clone();
    without_soa.runs.remove(0);
    assert!(matches!(build(&entries, without_soa), Err(PrimaryError::NoSoa)));

    // Overwrite the second run's only part with invalid protobuf.
    entries.insert(Entry {
        key: (run_prefix(ZONE_ID, "1") + FIRST_PART).into(),
        value: vec![0xff_u8].into(),
        mod_revision: 2,
    });
    assert!(matches!(build(&entries, complete), Err(PrimaryError::Decode(_))));
}

#[test]
fn a_catalog_lists_only_public_zones_of_its_project_that_are_not_assigned_elsewhere() {
    let mut catalog = head(1);
    catalog.name = name("catalog.");
    let plain = zone_with(|_| {});
    // The zone becomes a catalog only through `set_producer`.
    assert!(!catalog.lists(&plain));

    // With the scope `Assigned`, the catalog lists only the zones that name it.
    catalog.options.set_producer(CatalogScope::Assigned);
    assert!(!catalog.lists(&plain));
    let assigned = zone_with(|head| head.options.set_member_of(Some(&name("catalog."))));
    assert!(catalog.lists(&assigned));

    // With the scope `Project`, it also lists the project's public zones that name no catalog.
    catalog.options.set_producer(CatalogScope::Project);
    assert!(catalog.lists(&plain));
    let foreign = zone_with(|head| head.project = "0190d0c0-0000-7000-8000-000000000002".parse().unwrap());
    assert!(!catalog.lists(&foreign));
    let private = zone_with(|head| head.options.visibility = Visibility::Private);
    assert!(!catalog.lists(&private));
    let other_catalog = zone_with(|head| head.options.set_producer(CatalogScope::Project));
    assert!(!catalog.lists(&other_catalog));
    let in_other_catalog = zone_with(|head| head.options.set_member_of(Some(&name("other."))));
    assert!(!catalog.lists(&in_other_catalog));
}

#[test]
fn the_clusters_secondaries_get_only_approved_zones_that_are_not_private_or_catalogs() {
    for (visibility, is_approved, expected) in [
        (Visibility::Public, false, false),
        (Visibility::Public, true, true),
        (Visibility::Private, true, false),
        (Visibility::Shared, false, true),
    ] {
        let zone = zone_with(|head| {
            head.options.visibility = visibility;
            head.options.approved = is_approved;
        });
        assert_eq!(zone.is_for_cluster_secondaries(), expected, "{visibility:?}");
    }
    let catalog = zone_with(|head| {
        head.options.approved = true;
        head.options.set_producer(CatalogScope::Project);
    });
    assert!(!catalog.is_for_cluster_secondaries());
}

/// A table with the secondary catalog zone `catalog.`, whose members are not known yet.
fn table_with_catalog(primaries: &PrimaryZones) -> ZoneTable {
    let mut table = ZoneTable::new(Arc::new(Zones {
        domain: name("hearth.internal."),
        reverse: Vec::new(),
        servers: Vec::new(),
        catalog: None,
        includes_primaries: false,
    }));
    table.update(primaries, &catalog_settings());
    table
}

fn catalog_settings() -> Settings {
    let key = secondary::key(&name("catalog."));
    let value = r#"{"version":1,"primaries":[],"key":null,"catalog":true}"#;
    let mut settings = Settings::default();
    settings.set(key.as_bytes(), Some((value.as_bytes(), 1))).unwrap();
    settings
}

/// The member zones that a transfer of the catalog lists.
#[derive(Clone, Copy, Debug)]
enum Listing {
    Only(&'static str),
    Unreadable,
}

/// Returns the result of a transfer of `catalog.` that has this list of members.
fn transfer_catalog(table: &ZoneTable, listing: Listing) -> RefreshedZone {
    let catalog = table.secondaries.get(&name("catalog.")).unwrap();
    RefreshedZone {
        refresh: catalog.refresh.clone(),
        records: catalog.records.clone(),
        members: match listing {
            Listing::Only(member) => Some(Members::unit(name(member), name("node."))),
            Listing::Unreadable => None,
        },
    }
}

#[test]
fn a_foreign_catalog_takes_over_no_built_in_or_approved_zone() {
    // The catalog lists `member`. The server has the built-in zone `hearth.internal.` and the primary zone
    // `z.`. Each case expects the reason why the member is excluded, or `None` if it becomes a secondary.
    let inside = Exclusion::InsideBuiltIn(name("hearth.internal."));
    for (member, is_approved, expected) in [
        ("p.hearth.internal.", false, Some(inside)),
        ("z.", true, Some(Exclusion::Primary)),
        ("z.", false, None),
    ] {
        let mut primaries = PrimaryZones::default();
        primaries.insert(Arc::new(zone_with(|head| head.options.approved = is_approved)));
        let mut table = table_with_catalog(&primaries);
        let refreshed = transfer_catalog(&table, Listing::Only(member));
        table.install(refreshed);

        let reasons = table.secondaries.excluded.get(&name(member));
        let first_reason = reasons.map(|reasons| {
            let (_catalog, reason) = &reasons[0];
            reason.clone()
        });
        assert_eq!(first_reason, expected, "{member}");
        assert_eq!(table.secondaries.get(&name(member)).is_some(), expected.is_none());
    }
}

#[test]
fn an_unreadable_list_of_members_removes_no_zone() {
    let mut table = table_with_catalog(&PrimaryZones::default());
    // Once the table is complete, the files of zones that it lacks are deleted. The table must therefore
    // stay incomplete until the catalog's members are known.
    assert!(!table.secondaries.is_complete);
    let unreadable = transfer_catalog(&table, Listing::Unreadable);
    table.install(unreadable);
    assert!(!table.secondaries.is_complete);

    // `a.` is added, survives an unreadable list, and is removed by a readable list without it.
    for (listing, is_kept) in [
        (Listing::Only("a."), true),
        (Listing::Unreadable, true),
        (Listing::Only("b."), false),
    ] {
        let refreshed = transfer_catalog(&table, listing);
        table.install(refreshed);
        assert!(table.secondaries.is_complete);
        assert_eq!(
            table.secondaries.get(&name("a.")).is_some(),
            is_kept,
            "{listing:?}"
        );
    }
}

#[test]
fn a_transfer_for_a_deleted_zone_is_not_applied_to_a_recreated_one() {
    let primaries = PrimaryZones::default();
    let mut table = table_with_catalog(&primaries);
    let stale = transfer_catalog(&table, Listing::Only("a."));
    // Delete the catalog zone and create it again.
    table.update(&primaries, &Settings::default());
    table.update(&primaries, &catalog_settings());
    table.install(stale);
    assert!(table.secondaries.get(&name("a.")).is_none());

    let current = transfer_catalog(&table, Listing::Only("a."));
    table.install(current);
    assert!(table.secondaries.get(&name("a.")).is_some());
}
