//! Tests of zone rendering: reproducible transfers, the signature cache and signature renewal.
//!
//! Rendering signs a zone and expands its ALIAS records. `sign_ahead` fills the cache with deterministic
//! signatures, which transfers also use. A query that finds no cached signature is signed online.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use proptest::prelude::*;

use super::{stream::TransferStream, *};
use crate::{
    Catalog, ExternalTarget, QueryContext, RrSet, Rtype, Transport, answer_with_context,
    dnssec::{Denial, RESIGN_PERIOD_S, Signer, ZoneKey, keys, nsec3, stable_hash},
    journal::Rr,
    primary::{Audience, OwnTreeZone, OwnTreeZones},
    rr::{RRSIG_EXPIRATION_OFFSET, RRSIG_INCEPTION_OFFSET},
    text,
    wire::u32_at,
};

const KEYS_CREATED_S: u64 = 1_800_000_000;
const EXPIRE_S: u64 = 28 * 86_400;

const NO_MEMORY_LIMIT: usize = usize::MAX;

/// The pause callback with which `sign_ahead` signs every name.
fn never_pause() -> bool {
    false
}

/// The pause callback with which `sign_ahead` signs only one name besides the apex.
fn pause_at_once() -> bool {
    true
}

/// A fake signer that returns a hash, and counts the signatures of each kind.
#[derive(Debug, Default)]
struct CountingSigner {
    online: AtomicUsize,
    deterministic: AtomicUsize,
}

struct SignatureCounts {
    online: usize,
    deterministic: usize,
}

impl CountingSigner {
    fn take_counts(&self) -> SignatureCounts {
        SignatureCounts {
            online: self.online.swap(0, Relaxed),
            deterministic: self.deterministic.swap(0, Relaxed),
        }
    }
}

impl Signer for CountingSigner {
    fn sign(&self, data: &[u8]) -> Option<Vec<u8>> {
        self.online.fetch_add(1, Relaxed);
        Some(stable_hash(data.iter()).to_be_bytes().into())
    }

    fn find_cached(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn sign_deterministically(&self, data: &[u8]) -> Option<Vec<u8>> {
        self.deterministic.fetch_add(1, Relaxed);
        Some(stable_hash(data.iter()).to_be_bytes().into())
    }
}

fn name(text: &str) -> DnsName {
    text.parse().unwrap()
}

/// Parses comma-separated RRsets of the form `TTL TYPE DATA`.
fn sets(text: &str) -> Vec<RrSet> {
    let set = |text: &str| {
        let words = Vec::from_iter(text.splitn(3, ' '));
        let rtype = text::parse_type(words[1]).unwrap();
        RrSet::new(
            rtype,
            words[0].parse().unwrap(),
            vec![text::parse_rdata(rtype, words[2]).unwrap()],
        )
        .unwrap()
    };
    text.split_terminator(',').map(set).collect()
}

/// Creates the zone `z.`, which is unsigned if `denial` is `None`.
fn zone(denial: Option<Denial>, signer: Arc<CountingSigner>) -> Catalog {
    let mut catalog = Catalog::small();
    let soa = sets(&format!("60 SOA ns. h. 0 1 1 {EXPIRE_S} 30"));
    catalog
        .add_zone_records(&name("z"), &soa[0], sets("60 NS ns."))
        .unwrap();
    set_key(&mut catalog, [7; keys::PUBLIC_KEY_LEN], denial, signer);
    catalog.set_inputs(RenderInputs::default());
    catalog.track_changes(true);
    catalog
}

fn set_key(
    catalog: &mut Catalog,
    public_key: [u8; keys::PUBLIC_KEY_LEN],
    denial: Option<Denial>,
    signer: Arc<CountingSigner>,
) {
    let is_ksk = true;
    let key = ZoneKey {
        dnskey: keys::dnskey(is_ksk, &public_key),
        signs_keys: true,
        signs_data: true,
        signer,
    };
    let zone = Zone::new(
        name("z"),
        vec![key],
        KEYS_CREATED_S,
        &keys::DsRequest::Unpublished,
    )
    .unwrap();
    catalog.set_signing(
        &name("z"),
        denial.map(|denial| zone.with_denial(denial).unwrap().with_chain(true)),
    );
}

fn axfr_records(tree: &Snapshot) -> BTreeSet<Rr> {
    TransferStream::axfr(RenderedZone::for_zone(tree, &name("z")))
        .flat_map(Result::unwrap)
        .collect()
}

/// Renders the zone with an empty cache, as a newly started server does.
fn from_scratch(tree: &Snapshot) -> BTreeSet<Rr> {
    let mut tree = tree.clone();
    tree.rendered = None;
    axfr_records(&tree)
}

fn denial_modes() -> [Option<Denial>; 2] {
    [Some(Denial::Nsec), Some(Denial::Nsec3(nsec3::Params::default()))]
}

/// The names that a random edit can change. The last two differ only after the first 16 bytes, which the
/// chain's index compares separately.
const NAMES: &[&str] = &[
    "a.z",
    "b.z",
    "*.z",
    "a.a.z",
    "b.a.z",
    "a.a.a.z",
    "*.b.z",
    "\\000.z",
    "a-rather-long-label-1.z",
    "a-rather-long-label-2.z",
];
/// The records that a random edit gives to a name. An empty text deletes the name.
const DATA: &[&str] = &[
    "",
    "",
    "60 A 192.0.2.1",
    "30 A 192.0.2.1",
    "60 TXT x,60 AAAA ::1",
    "60 NS a.a.z.,60 A 192.0.2.2",
    "60 DNAME b.z.",
    "60 CNAME a.z.",
    "60 ALIAS b.z.",
    "60 ALIAS x.b.z.,60 A 192.0.2.3",
    "60 ALIAS cdn.example.",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_env::size(64, 256)))]

    #[test]
    fn ixfr_from_any_version_matches_a_fresh_rendering(
        // NSEC, NSEC3, or an unsigned zone.
        denial in prop::sample::select([&denial_modes()[..], &[None]].concat()),
        // Each edit is a name, its new records, and a roll of a die that selects what else happens.
        edits in prop::collection::vec(
            (prop::sample::select(NAMES), prop::sample::select(DATA), 0..8_u8),
            1..16,
        ),
    ) {
        let mut catalog = zone(denial, Arc::default());
        let mut versions = vec![from_scratch(&catalog.snapshot(0))];
        let mut steps = Vec::new();
        // This SOA only marks the boundary between the removals and the additions of an IXFR.
        let soa = Rr { owner: name("z"), rtype: Rtype::SOA, ttl_s: 0, rdata: [].into() };
        for (serial, (owner, data, roll)) in (1_u32..).zip(edits) {
            let changes_inputs = roll < 2;
            let runs_signer = roll % 2 == 0;
            let signer_pauses = roll == 2;

            catalog.set_records(&name(owner), sets(data));
            if changes_inputs {
                // Advance the signing time, and give the ALIAS target one of two addresses.
                let time_s = KEYS_CREATED_S + u64::from(serial) * RESIGN_PERIOD_S;
                let targets = [(name("cdn.example"), vec![[192, 0, 2, roll].into()])].into();
                catalog.set_inputs(RenderInputs { time_s, targets });
            }
            steps.push(Arc::new(catalog.take_changes(serial.into())));
            let tree = catalog.snapshot(serial);

            // The AXFR is the same whether the cache is up to date, partly filled, or several versions
            // behind.
            if runs_signer {
                tree.sign_ahead(NO_MEMORY_LIMIT, &|| signer_pauses);
            }
            let expected = from_scratch(&tree);
            prop_assert_eq!(&axfr_records(&tree), &expected);

            // A secondary with any earlier version gets the same records by applying an IXFR. It must have
            // every removed record, and no added record.
            let rendered = RenderedZone::for_zone(&tree, &name("z"));
            for (from, mut secondary_copy) in (0_u32..).zip(versions.clone()) {
                let ixfr = TransferStream::ixfr(&rendered, &soa, from, &steps[from as usize..]).unwrap();
                let mut records = ixfr.flat_map(Result::unwrap);
                let mut removals = records.by_ref().take_while(|rr| *rr != soa);
                prop_assert!(removals.all(|rr| secondary_copy.remove(&rr)));
                let mut additions = records;
                prop_assert!(additions.all(|rr| secondary_copy.insert(rr)));
                prop_assert_eq!(&secondary_copy, &expected);
            }
            versions.push(expected);
        }
    }
}

/// Sends a DNSSEC query for A records, and checks that the reply has at least two records.
fn query(tree: &Snapshot, owner: &str, now_s: u64) -> Vec<u8> {
    let reply = query_type(tree, owner, Rtype::A, now_s);
    let answer_count = reply[7];
    let authority_count = reply[9];
    assert!(answer_count + authority_count >= 2, "{owner}: {reply:?}");
    reply
}

fn query_type(tree: &Snapshot, owner: &str, rtype: Rtype, now_s: u64) -> Vec<u8> {
    let opt_with_do_bit = [0, 0, 41, 16, 0, 0, 0, 0x80, 0, 0, 0];
    let header_with_question_and_opt = [0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1];
    let class_in = [0, 1];
    let query = [
        &header_with_question_and_opt,
        name(owner).wire(),
        &rtype.0.to_be_bytes(),
        &class_in,
        &opt_with_do_bit,
    ]
    .concat();
    let context = QueryContext {
        transport: Transport::Tcp,
        reserved_bytes: 0,
        cookies: None,
        now_s,
        guest: None,
        may_sign: true,
        may_recurse: false,
        prefetched: None,
        client_address: [192, 0, 2, 1].into(),
        server_id: None,
        external_target: ExternalTarget::Unavailable,
    };
    let mut reply = Vec::new();
    answer_with_context(tree, &query, &context, &mut reply);
    reply
}

#[test]
fn queries_sign_online_only_without_a_valid_cached_signature() {
    for denial in denial_modes() {
        let signer = Arc::new(CountingSigner::default());
        let mut catalog = zone(denial, signer.clone());
        for owner in (0..3000).map(|n| format!("h{n}.z")).chain(["*.w.z".to_owned()]) {
            catalog.set_records(&name(&owner), sets("60 A 192.0.2.1"));
        }
        catalog.set_records(&name("cut.z"), sets("60 NS ns."));

        // Once the whole zone is signed, no query and no transfer needs a new signature. The queries are for
        // an address, NODATA, NXDOMAIN, a wildcard, an empty non-terminal and a referral.
        let progress = catalog.snapshot(1).sign_ahead(NO_MEMORY_LIMIT, &never_pause);
        assert_eq!(progress.pending_names, 0);
        signer.take_counts(); // Resets the counts.
        for owner in ["h7.z", "z", "missing.z", "a.w.z", "w.z", "a.cut.z"] {
            query(&catalog.snapshot(1), owner, KEYS_CREATED_S);
            for rtype in [Rtype::NSEC, Rtype::RRSIG, Rtype::ANY, Rtype::DS, Rtype::DNSKEY] {
                query_type(&catalog.snapshot(1), owner, rtype, KEYS_CREATED_S);
            }
        }
        axfr_records(&catalog.snapshot(1));
        let counts = signer.take_counts();
        assert_eq!(counts.online, 0);
        assert_eq!(counts.deterministic, 0);

        // A change costs no signature either. Only expired signatures are replaced for the query.
        catalog.set_records(&name("h7.z"), sets("60 A 192.0.2.2"));
        let expired_s = KEYS_CREATED_S + 2 * EXPIRE_S;
        for (owner, now_s, is_online) in [
            ("h8.z", KEYS_CREATED_S, false),
            ("h7.z", KEYS_CREATED_S, false),
            ("missing.z", KEYS_CREATED_S, false),
            ("h8.z", expired_s, true),
        ] {
            query(&catalog.snapshot(2), owner, now_s);
            assert_eq!(signer.take_counts().online > 0, is_online, "{owner}");
        }

        // Catching up signs only the few sets that the change affects, not all 3000 names.
        catalog.snapshot(2).sign_ahead(NO_MEMORY_LIMIT, &never_pause);
        assert!(signer.take_counts().deterministic < 10);
    }
}

/// The names of [`zone_with_hosts`] whose answers depend on the address of `h7.z`, and a missing one.
const QUERIED_NAMES: [&str; 4] = ["h7.z", "cname.z", "alias.z", "missing.z"];

fn zone_with_hosts(denial: Option<Denial>, signer: Arc<CountingSigner>, address: &str) -> Catalog {
    let mut catalog = zone(denial, signer);
    catalog.set_records(&name("cname.z"), sets("60 CNAME h7.z."));
    catalog.set_records(&name("alias.z"), sets("60 ALIAS h7.z."));
    set_hosts(&mut catalog, address);
    catalog
}

fn set_hosts(catalog: &mut Catalog, address: &str) {
    for n in 0..50 {
        catalog.set_records(&name(&format!("h{n}.z")), sets(&format!("60 A {address}")));
    }
}

/// Returns the replies for [`QUERIED_NAMES`] of a server that has `tree` as a primary zone.
fn replies(tree: &Snapshot) -> [Vec<u8>; 4] {
    let zone = OwnTreeZone {
        apex: name("z"),
        owner: name("owner"),
        audience: Audience::Everyone,
        view: None,
        allow_query: None,
        tree: tree.clone(),
    };
    let mut zones = OwnTreeZones::default();
    zones.set(&name("z"), vec![Arc::new(zone)]);
    let main_tree = Snapshot::small().with_own_tree_zones(Arc::new(zones));
    QUERIED_NAMES.map(|owner| query(&main_tree, owner, KEYS_CREATED_S))
}

#[test]
fn the_last_complete_version_is_served_until_the_next_is_signed() {
    for denial in denial_modes() {
        let signer = Arc::new(CountingSigner::default());
        let mut catalog = zone_with_hosts(denial.clone(), signer.clone(), "192.0.2.1");
        catalog.snapshot(1).sign_ahead(NO_MEMORY_LIMIT, &never_pause);
        let old_replies = replies(&catalog.snapshot(1));

        set_hosts(&mut catalog, "192.0.2.2");
        let changed = catalog.snapshot(2);
        loop {
            assert_eq!(replies(&changed), old_replies);
            assert_eq!(changed.signed_serial(KEYS_CREATED_S), 1);
            if changed
                .sign_ahead(NO_MEMORY_LIMIT, &pause_at_once)
                .has_just_finished
            {
                break;
            }
        }
        let fresh = zone_with_hosts(denial, Arc::default(), "192.0.2.2").snapshot(2);
        fresh.sign_ahead(NO_MEMORY_LIMIT, &never_pause);
        assert_eq!(replies(&changed), replies(&fresh));
        assert_eq!(signer.take_counts().online, 0);

        // A version that cannot be signed within the memory limit is served all the same.
        set_hosts(&mut catalog, "192.0.2.3");
        let too_large = catalog.snapshot(3);
        let max_bytes = too_large.sign_ahead(NO_MEMORY_LIMIT, &pause_at_once).bytes - 1;
        assert!(too_large.sign_ahead(max_bytes, &pause_at_once).is_full);
        assert_eq!(too_large.signed_serial(KEYS_CREATED_S), 3);
    }
}

#[test]
fn saved_signatures_are_used_only_for_the_same_records_and_parameters() {
    let saved_zones = denial_modes().map(|denial| {
        let tree = zone_with_hosts(denial, Arc::default(), "192.0.2.1").snapshot(1);
        tree.sign_ahead(NO_MEMORY_LIMIT, &never_pause);
        tree.save_signatures().unwrap()
    });
    let [nsec, nsec3] = denial_modes();
    let [saved_nsec, saved_nsec3] = &saved_zones;
    let next_day = RenderInputs {
        time_s: KEYS_CREATED_S + RESIGN_PERIOD_S,
        ..RenderInputs::default()
    };
    // The zone has about 110 signatures, half of which cover addresses.
    for (denial, saved, address, inputs, expected_signatures) in [
        (&nsec, saved_nsec, "192.0.2.1", None, 0..=0),
        (&nsec3, saved_nsec3, "192.0.2.1", None, 0..=0),
        (&nsec, saved_nsec, "192.0.2.2", None, 51..=51),
        (&nsec, saved_nsec, "192.0.2.1", Some(next_day), 1..=30),
        (&nsec3, saved_nsec, "192.0.2.1", None, 100..=120),
    ] {
        let signer = Arc::new(CountingSigner::default());
        let mut catalog = zone_with_hosts(denial.clone(), signer.clone(), address);
        catalog.set_inputs(inputs.unwrap_or_default());
        let tree = catalog.snapshot(1);
        tree.restore_signatures(saved);
        assert_eq!(signer.take_counts().deterministic, 0);
        tree.sign_ahead(NO_MEMORY_LIMIT, &never_pause);
        let signatures = signer.take_counts().deterministic;
        assert!(expected_signatures.contains(&signatures), "{signatures}");
        assert_eq!(axfr_records(&tree), from_scratch(&tree));
    }
}

#[test]
fn a_reloaded_zone_inherits_only_the_signatures_of_its_own_keys() {
    for denial in denial_modes() {
        let previous = zone_with_hosts(denial.clone(), Arc::default(), "192.0.2.1").snapshot(1);
        previous.sign_ahead(NO_MEMORY_LIMIT, &never_pause);

        let signer = Arc::new(CountingSigner::default());
        let reloaded = zone_with_hosts(denial.clone(), signer.clone(), "192.0.2.1").snapshot(1);
        reloaded.inherit_signatures(&previous);
        assert_eq!(replies(&reloaded), replies(&previous));
        reloaded.sign_ahead(NO_MEMORY_LIMIT, &never_pause);
        let counts = signer.take_counts();
        assert_eq!(counts.online + counts.deterministic, 0);

        // Validators may no longer trust the previous key.
        let mut catalog = zone_with_hosts(denial.clone(), Arc::default(), "192.0.2.1");
        set_key(&mut catalog, [8; keys::PUBLIC_KEY_LEN], denial, Arc::default());
        let with_new_key = catalog.snapshot(2);
        with_new_key.inherit_signatures(&previous);
        assert_eq!(with_new_key.signed_serial(KEYS_CREATED_S), 2);
    }
}

#[test]
fn signatures_outlast_the_expire_time_and_are_renewed_gradually() {
    let mut catalog = zone(Some(Denial::Nsec), Arc::default());
    for n in 0..300 {
        catalog.set_records(&name(&format!("h{n}.z")), sets("60 A 192.0.2.1"));
    }
    let mut before = axfr_records(&catalog.snapshot(1));
    // Each period of one day makes resigning due, exactly at its start.
    for time_s in (1..30).map(|day| KEYS_CREATED_S + day * RESIGN_PERIOD_S) {
        assert!(catalog.snapshot(1).is_resigning_due(time_s));
        assert!(!catalog.snapshot(1).is_resigning_due(time_s - 1));
        catalog.set_inputs(RenderInputs {
            time_s,
            ..RenderInputs::default()
        });
        let after = axfr_records(&catalog.snapshot(1));
        for rr in after.iter().filter(|rr| rr.rtype == Rtype::RRSIG) {
            let expiration = u64::from(u32_at(&rr.rdata, RRSIG_EXPIRATION_OFFSET).unwrap());
            let inception = u64::from(u32_at(&rr.rdata, RRSIG_INCEPTION_OFFSET).unwrap());
            assert!(inception < time_s);
            assert!(expiration > time_s + RESIGN_PERIOD_S + EXPIRE_S);
        }
        // Each day renews some of the roughly 600 signatures, but never a large part.
        let renewed_count = after.difference(&before).count();
        assert!((1..100).contains(&renewed_count));
        before = after;
    }
}

#[test]
fn zone_over_the_memory_limit_is_signed_on_demand() {
    let mut catalog = zone(Some(Denial::Nsec), Arc::default());
    for n in 0..300 {
        catalog.set_records(&name(&format!("h{n}.z")), sets("60 A 192.0.2.1"));
    }
    let tree = catalog.snapshot(1);
    // Leave room for only a few more names, then sign one at a time until the cache is full.
    let max_bytes = tree.sign_ahead(NO_MEMORY_LIMIT, &pause_at_once).bytes + 5000;
    let full = (0..300)
        .map(|_| tree.sign_ahead(max_bytes, &pause_at_once))
        .find(|progress| progress.is_full)
        .unwrap();
    assert!(full.pending_names > 200, "{full:?}");
    assert!(full.bytes < max_bytes + 5000, "{full:?}");

    // A transfer signs the names that are not cached.
    assert_eq!(axfr_records(&tree), from_scratch(&tree));

    // A limit that is too low even for the index drops the cache. Queries are still answered.
    let tiny_limit_bytes = 1000;
    assert_eq!(tree.sign_ahead(tiny_limit_bytes, &pause_at_once).bytes, 0);
    query(&tree, "missing.z", KEYS_CREATED_S);
}

#[test]
fn one_tenants_alias_targets_do_not_displace_anothers() {
    let mut catalog = zone(None, Arc::default());
    // The subtrees `a.z` and `b.z` stand for two tenants. The first has more than `MAX_TARGETS` targets.
    for n in 0..300 {
        catalog.set_records(&name(&format!("h{n}.a.z")), sets(&format!("60 ALIAS a.n{n}.")));
    }
    catalog.set_records(&name("www.b.z"), sets("60 ALIAS sorts-last."));
    assert!(catalog.snapshot(1).external_targets()[..MAX_TARGETS].contains(&name("sorts-last")));
}
