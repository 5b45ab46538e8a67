//! Property tests with random packets, record data and zone edits.

use std::collections::BTreeMap;

use crate::common::{
    self, Edns, HEADER_LEN,
    codes::{
        A, AAAA, ANY, AXFR, CAA, CNAME, DS, IXFR, MX, NS, NXDOMAIN, OPT, PRIVATE_TYPE, PTR, SOA, SRV, TXT,
    },
    format_reply, is_response, query, rcode_of, zone,
};
use flashdns_core::{Catalog, DnsName, Host, Outcome, RrSet, Rtype, Snapshot, Transport, answer, text};
use proptest::{collection::vec, prelude::*};

const ZONE: &str = "\
@ 60 SOA ns h 1 2 3 4 5
@ 60 NS ns
ns 60 A 192.0.2.1
a 60 CNAME b
b 60 CNAME a
*.c 60 MX 5 a.c
d 60 NS x.d
x.d 60 A 192.0.2.2
e.f.g 60 TXT \"t\"
big 60 TXT \"0123456789012345678901234567890123456789012345678901234567890123456789\"
";

static SNAPSHOT: std::sync::LazyLock<Snapshot> = std::sync::LazyLock::new(|| zone("o.", ZONE));

/// Checks that `packet` gets either no reply, or a well-formed reply that fits the transport's limit and
/// echoes the ID.
fn check(snapshot: &Snapshot, packet: &[u8]) {
    let mut out = Vec::new();
    for (transport, max_len) in [(Transport::Udp, 1232), (Transport::Tcp, 65_535)] {
        match answer(snapshot, packet, transport, &mut out) {
            Outcome::NoReply => assert!(packet.len() < HEADER_LEN || is_response(packet)),
            Outcome::Reply { .. } => {
                assert!(out.len() >= HEADER_LEN && out.len() <= max_len);
                assert_eq!(out[..2], packet[..2]);
                assert!(is_response(&out));
                // Formatting panics if the independent parser cannot read the reply.
                format_reply(&out);
            }
        }
    }
}

fn label() -> impl Strategy<Value = String> {
    prop::sample::select(vec![
        "a", "b", "c", "d", "e", "f", "g", "x", "*", "ns", "big", "A", "zz",
    ])
    .prop_map(str::to_owned)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_env::size(500, 2000)))]

    #[test]
    fn random_bytes_never_panic(packet in vec(any::<u8>(), 0..200)) {
        check(&SNAPSHOT, &packet);
    }

    #[test]
    fn mutated_queries_never_panic(
        labels in vec(label(), 0..6),
        rtype in prop::sample::select(vec![
            A, NS, CNAME, SOA, PTR, MX, TXT, AAAA, SRV, OPT, DS, IXFR, AXFR, ANY, PRIVATE_TYPE,
        ]),
        // The UDP size and the EDNS version.
        edns in prop::option::of((any::<u16>(), 0u8..2)),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        cut in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let name = format!("{}.o", labels.join("."));
        let edns = edns.map(|(size, version)| Edns { size, version });
        let mut packet = query(&name, rtype, edns);
        for (position, value) in changes {
            let offset = position.index(packet.len());
            packet[offset] = value;
        }
        if let Some(cut) = cut {
            packet.truncate(cut.index(packet.len()));
        }
        check(&SNAPSHOT, &packet);
    }

    #[test]
    fn rdata_text_round_trips_without_panicking(
        rtype in prop::sample::select(vec![A, NS, CNAME, PTR, MX, TXT, AAAA, SRV, CAA, PRIVATE_TYPE]),
        // Any printable text, or ASCII that is rich in the syntax of RDATA.
        data in "\\PC{0,60}|[ -~\\t\\\\\"();#0-9a-f.]{0,60}",
    ) {
        let rtype = Rtype(rtype);
        if let Ok(wire) = text::parse_rdata(rtype, &data) {
            let formatted = text::format_rdata(rtype, &wire);
            prop_assert_eq!(text::parse_rdata(rtype, &formatted).unwrap(), wire);
        }
    }

    #[test]
    fn any_rdata_can_be_formatted(
        rtype in prop::sample::select(vec![A, NS, SOA, MX, TXT, AAAA, SRV, CAA, PRIVATE_TYPE]),
        data in vec(any::<u8>(), 0..64),
    ) {
        let rtype = Rtype(rtype);
        let formatted = text::format_rdata(rtype, &data);
        // Valid RDATA must also parse back. That is not checked for an SOA.
        if RrSet::new(rtype, 0, vec![data.clone().into()]).is_ok() && rtype != Rtype::SOA {
            prop_assert_eq!(&*text::parse_rdata(rtype, &formatted).unwrap(), &data[..]);
        }
    }

    #[test]
    // The input is any printable text, or text made of the characters of names and escapes.
    fn names_never_panic(text in "\\PC{0,80}|[a-z.\\\\0-9]{0,300}") {
        if let Ok(name) = text.parse::<DnsName>() {
            prop_assert_eq!(name.to_string().parse::<DnsName>().unwrap(), name.clone());
            prop_assert_eq!(DnsName::from_wire(name.wire()).unwrap(), name);
        }
    }
}

/// The names that are edited. Some are ancestors of others, and one is the apex.
const NAMES: [&str; 8] = ["a.o", "b.a.o", "c.b.a.o", "d.o", "e.d.o", "o", "x.y.z.o", "y.z.o"];

/// A change to one name, which is given by its index in [`NAMES`]. `None` is a removal.
#[derive(Clone, Debug)]
enum Edit {
    /// Sets a TXT record that holds this byte.
    Records(usize, Option<u8>),
    /// Sets a running VM, whose addresses in 10.0.0.0/24 end in these bytes.
    Host(usize, Option<Vec<u8>>),
}

fn edit() -> impl Strategy<Value = Edit> {
    prop_oneof![
        (0..NAMES.len(), prop::option::of(any::<u8>())).prop_map(|(name, value)| Edit::Records(name, value)),
        (0..NAMES.len(), prop::option::of(vec(0u8..4, 1..3)))
            .prop_map(|(name, value)| Edit::Host(name, value)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_env::size(50, 300)))]

    /// Any sequence of edits gives the same answers as building the final state from scratch, and a snapshot
    /// taken before an edit never changes.
    #[test]
    fn edits_equal_a_fresh_build(edits in vec(edit(), 0..40)) {
        let mut catalog = base_catalog();

        // The last edit of each name's records, and of each name's VM.
        let mut last_edits: BTreeMap<(usize, bool), Edit> = BTreeMap::new();
        let mut snapshot = catalog.snapshot(1);
        let mut snapshot_answers = all_answers(&snapshot);
        for edit in edits {
            apply(&mut catalog, &edit);
            // An edit must not change a snapshot that was taken before it.
            prop_assert_eq!(&all_answers(&snapshot), &snapshot_answers);
            snapshot = catalog.snapshot(1);
            snapshot_answers = all_answers(&snapshot);

            let (Edit::Records(name_index, _) | Edit::Host(name_index, _)) = edit;
            let is_host = matches!(edit, Edit::Host(..));
            last_edits.insert((name_index, is_host), edit);
        }

        // The last edits alone must lead to the same state.
        let mut fresh = base_catalog();
        for edit in last_edits.values() {
            apply(&mut fresh, edit);
        }
        prop_assert_eq!(fresh.snapshot(1).names(), snapshot.names());
        prop_assert_eq!(all_answers(&fresh.snapshot(1)), snapshot_answers);
    }
}

fn base_catalog() -> Catalog {
    let mut catalog = Catalog::new();
    common::load(&mut catalog, "o.", "@ 60 SOA ns h 1 2 3 4 5\n");
    common::load(&mut catalog, "10.in-addr.arpa.", "@ 60 SOA ns h 1 2 3 4 5\n");
    catalog
}

fn apply(catalog: &mut Catalog, edit: &Edit) {
    match edit {
        Edit::Records(name, value) => {
            let set = value.map(|byte| RrSet::new(Rtype::TXT, 60, vec![[1, byte].into()]).unwrap());
            catalog.set_records(&NAMES[*name].parse().unwrap(), set.into_iter().collect());
        }
        Edit::Host(name, value) => {
            let host = value.as_ref().map(|bytes| Host {
                addresses: bytes.iter().map(|byte| [10, 0, 0, *byte].into()).collect(),
                ttl_s: 30,
                network: 0,
            });
            catalog.set_host(&NAMES[*name].parse().unwrap(), host);
        }
    }
}

/// Returns the formatted replies to a fixed set of queries, for comparing snapshots.
fn all_answers(snapshot: &Snapshot) -> String {
    let mut answers = String::new();
    // An empty non-terminal, a name that never exists, and the PTR names of two VM addresses.
    let other_names = ["z.o", "q.o", "0.0.0.10.in-addr.arpa", "1.0.0.10.in-addr.arpa"];
    for name in NAMES.into_iter().chain(other_names) {
        for rtype in [Rtype::A, Rtype::TXT, Rtype::PTR] {
            answers += &common::query_text(snapshot, name, rtype);
        }
    }
    answers
}

/// An NXDOMAIN response takes as long in a large zone as in a small one: no code path may scan all names.
#[test]
fn nxdomain_time_is_independent_of_zone_size() {
    // Times nine rounds of 2000 queries and takes the fastest, which is the least disturbed by other work.
    let fastest_round_with = |names: u32| {
        let mut catalog = Catalog::new();
        common::load(&mut catalog, "o.", "@ 60 SOA ns h 1 2 3 4 5\n");
        for n in 0..names {
            let set = RrSet::new(Rtype::A, 60, vec![n.to_be_bytes().into()]).unwrap();
            catalog.set_records(&format!("h{n}.o").parse().unwrap(), vec![set]);
        }
        let snapshot = catalog.snapshot(1);
        let deep = format!("{}o", "nope.".repeat(40));
        let query = query(&deep, A, None);
        let mut out = Vec::new();
        let mut rounds: Vec<_> = (0..9)
            .map(|_| {
                let start = std::time::Instant::now();
                for _ in 0..2000 {
                    answer(&snapshot, &query, Transport::Udp, &mut out);
                }
                start.elapsed()
            })
            .collect();
        rounds.sort();
        assert_eq!(rcode_of(&out), NXDOMAIN);
        rounds[0]
    };
    let small = fastest_round_with(100);
    let large = fastest_round_with(100_000);
    println!("2000 queries: {small:?} of 100 names, {large:?} of 100000");
    // A scan would be a thousand times slower. The factor of 8 allows for cache misses and a busy machine.
    assert!(large < small * 8, "{small:?} against {large:?}");
}
