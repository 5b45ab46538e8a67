//! Tests of split-horizon answers for guest VMs, and of the isolation between tenants.
//!
//! The cluster's domain is `h.i.`. Tenant `a` owns the names below `a.h.i.`, and `b`, `c` and `e` are other
//! tenants. Every guest here is a VM of tenant `a`, whose `spy` records point at other tenants' names. A host
//! is a running VM, for which the catalog generates address and PTR records.
//!
//! Each tenant's names are invisible to the guests of other tenants. A client that is not a guest sees the
//! names of all tenants, except those of hosts in private networks.

use std::sync::Arc;

use crate::common::{
    self, answer_count,
    codes::{
        A, AAAA, ALIAS, ANY, AXFR, CNAME, DNAME, DNSKEY, DS, MX, NS, NSEC, PRIVATE_TYPE, PTR, RRSIG, SOA,
        SRV, TXT,
    },
    format_reply, load,
};
use flashdns_core::{
    Catalog, DnsName, ExternalTarget, Guest, Host, QueryContext, Snapshot, Transport, answer_with_context,
    dnssec::{self, ZoneKey, keys},
};

/// The network that the VMs of all tenants share.
const SHARED_NETWORK: u16 = 0;
/// The private network of tenant `a`.
const PRIVATE_NETWORK: u16 = 7;
const OTHER_PRIVATE_NETWORK: u16 = 8;

/// The records that belong to no tenant or to tenant `a`. `common` is an ALIAS of `web.b.h.i.`, written in
/// the generic form because the test's parser does not know that type.
const DOMAIN: &str = "\
$TTL 60
@ SOA ns h 1 2 3 4 5
@ NS ns
ns A 192.0.2.53
www A 192.0.2.1
common TYPE65401 \\# 11 0377656201620168016900
* TXT \"star\"
c TXT \"a common name above somebody's\"
office NS ns.office
office NS ns.b
e NS ns.e
ns.e A 192.0.2.54
txt.a TXT \"mine\"
db.a A 203.0.113.5
db.a TXT \"beside\"
spy1.a CNAME web.b
spy2.a MX 5 web.b
spy3.a SRV 1 2 3 db.b
spy4.a DNAME b
spy5.a MX 5 web.e
x.y.a TXT \"deep\"
";
/// The zone `10.in-addr.arpa.`, whose wildcard answers for every address that the client cannot see.
const REVERSE: &str = "$TTL 60\n@ SOA ns.h.i. h.h.i. 1 2 3 4 5\n@ NS ns.h.i.\n* PTR nobody.h.i.\n";
/// Records that belong to other tenants.
const OTHER_TENANT_RECORDS: &str = "\
s.b TXT \"secret\"
d.e.b TXT \"secret\"
*.w.b A 198.51.100.1
cn.b CNAME txt.a
sub.b NS ns.sub.b
ns.b A 198.51.100.2
web.e A 198.51.100.3
dn.b DNAME a
x.c TXT \"secret\"
*.c TXT \"secret\"
";

fn name(text: &str) -> DnsName {
    text.parse().unwrap()
}

fn host(address: &str, network: u16) -> Option<Host> {
    Some(Host {
        addresses: vec![address.parse().unwrap()],
        ttl_s: 30,
        network,
    })
}

/// A fake signer that returns a checksum. These tests do not validate signatures.
#[derive(Debug)]
struct ChecksumSigner;

impl dnssec::Signer for ChecksumSigner {
    fn sign(&self, data: &[u8]) -> Option<Vec<u8>> {
        let sum = data
            .iter()
            .fold(7_u8, |sum, byte| sum.wrapping_mul(31).wrapping_add(*byte));
        Some(vec![sum; dnssec::SIGNATURE_LEN])
    }

    fn find_cached(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn sign_deterministically(&self, data: &[u8]) -> Option<Vec<u8>> {
        self.sign(data)
    }
}

fn sign(catalog: &mut Catalog, zone: &str) {
    let is_ksk = true;
    let key = ZoneKey {
        dnskey: keys::dnskey(is_ksk, &[7; keys::PUBLIC_KEY_LEN]),
        signs_keys: true,
        signs_data: true,
        signer: Arc::new(ChecksumSigner),
    };
    let keys_created_s = 0;
    let signed = dnssec::Zone::new(
        name(zone),
        vec![key],
        keys_created_s,
        &keys::DsRequest::Unpublished,
    );
    catalog.set_signing(&name(zone), Some(signed.unwrap()));
}

/// The tenants whose records and hosts a snapshot has.
#[derive(Clone, Copy, PartialEq)]
enum Tenants {
    OnlyA,
    All,
}

#[derive(Clone, Copy, PartialEq)]
enum Dnssec {
    Off,
    On,
}

fn build_snapshot(tenants: Tenants, dnssec: Dnssec) -> Snapshot {
    let has_others = tenants == Tenants::All;
    let mut catalog = Catalog::new();
    let others = if has_others { OTHER_TENANT_RECORDS } else { "" };
    load(&mut catalog, "h.i.", &format!("{DOMAIN}{others}"));
    load(&mut catalog, "10.in-addr.arpa.", REVERSE);
    catalog.set_host(&name("web.a.h.i"), host("10.0.1.5", SHARED_NETWORK));
    catalog.set_host(&name("db.a.h.i"), host("10.9.0.5", PRIVATE_NETWORK));
    catalog.set_host(&name("far.a.h.i"), host("172.16.0.5", PRIVATE_NETWORK));
    if has_others {
        catalog.set_host(&name("web.b.h.i"), host("10.0.1.6", SHARED_NETWORK));
        catalog.set_host(&name("api.b.h.i"), host("10.0.2.6", SHARED_NETWORK));
        // This VM has the same address as `db.a`, in another private network.
        catalog.set_host(&name("db.b.h.i"), host("10.9.0.5", OTHER_PRIVATE_NETWORK));
        // A VM that was in tenant `a`'s network and has been removed must leave no trace.
        catalog.set_host(&name("gone.b.h.i"), host("10.9.0.9", PRIVATE_NETWORK));
        catalog.set_host(&name("gone.b.h.i"), None);
    }
    if dnssec == Dnssec::On {
        sign(&mut catalog, "h.i.");
        sign(&mut catalog, "10.in-addr.arpa.");
    }
    // A serial would reveal other tenants' activity. It differs here, so that a reply which leaked it would
    // differ too.
    let serial = if has_others { 99 } else { 5 };
    catalog.snapshot(serial)
}

fn guest(network: u16) -> Guest {
    Guest {
        zone: name("a.h.i"),
        network,
    }
}

fn send_query(snapshot: &Snapshot, query: &[u8], guest: Option<&Guest>, transport: Transport) -> Vec<u8> {
    let context = QueryContext {
        may_sign: true,
        may_recurse: false,
        prefetched: None,
        client_address: [192, 0, 2, 1].into(),
        server_id: None,
        transport,
        reserved_bytes: 0,
        cookies: None,
        now_s: 1_800_000_000,
        guest,
        external_target: ExternalTarget::Unavailable,
    };
    let mut out = Vec::new();
    answer_with_context(snapshot, query, &context, &mut out);
    out
}

/// Returns the answers that three clients get: a non-guest, a guest in the shared network, and a guest in
/// tenant `a`'s private network. Each is the data of the answer records, or the response code if there are none.
fn answers_per_client(snapshot: &Snapshot, qname: &str, rtype: u16) -> [String; 3] {
    let query = common::query(qname, rtype, None);
    [None, Some(guest(SHARED_NETWORK)), Some(guest(PRIVATE_NETWORK))].map(|guest| {
        let reply = format_reply(&send_query(snapshot, &query, guest.as_ref(), Transport::Udp));
        // An answer line starts with `=` and ends with the record's data. The reply starts with its code.
        let answer_lines = reply.lines().filter(|line| line.starts_with('='));
        let data: Vec<&str> = answer_lines
            .map(|line| line.rsplit(' ').next().unwrap())
            .collect();
        if data.is_empty() {
            reply.split(' ').next().unwrap().to_owned()
        } else {
            data.join(" ")
        }
    })
}

#[test]
fn answers_depend_on_the_clients_tenant_and_network() {
    let snapshot = build_snapshot(Tenants::All, Dnssec::Off);
    // The expected answers are for a non-guest, a guest in the shared network and one in the private network.
    for (qname, rtype, expected) in [
        ("www.h.i", A, ["192.0.2.1"; 3]),
        ("web.a.h.i", A, ["10.0.1.5"; 3]),
        // For a guest, another tenant's name does not exist, so the TXT wildcard of the domain applies. An
        // address query then gets NOERROR without records.
        ("web.b.h.i", A, ["10.0.1.6", "NOERROR", "NOERROR"]),
        ("s.b.h.i", TXT, ["\"secret\"", "\"star\"", "\"star\""]),
        // Inside its private network the name has a different address, but its other records are unchanged.
        ("db.a.h.i", A, ["203.0.113.5", "203.0.113.5", "10.9.0.5"]),
        ("db.a.h.i", TXT, ["\"beside\""; 3]),
        // A VM in a private network exists only for the guests of that network.
        ("far.a.h.i", A, ["NXDOMAIN", "NXDOMAIN", "172.16.0.5"]),
        // `db.b` is in a private network too, so a non-guest gets NXDOMAIN. For a guest, all of `b` does not
        // exist, so the wildcard applies as it does for `web.b`.
        ("db.b.h.i", A, ["NXDOMAIN", "NOERROR", "NOERROR"]),
        ("5.1.0.10.in-addr.arpa", PTR, ["web.a.h.i."; 3]),
        (
            "6.1.0.10.in-addr.arpa",
            PTR,
            ["web.b.h.i.", "nobody.h.i.", "nobody.h.i."],
        ),
        // Reverse names in a private network resolve for its guests, even if no reverse zone covers them.
        (
            "5.0.9.10.in-addr.arpa",
            PTR,
            ["nobody.h.i.", "nobody.h.i.", "db.a.h.i."],
        ),
        (
            "5.0.16.172.in-addr.arpa",
            PTR,
            ["REFUSED", "REFUSED", "far.a.h.i."],
        ),
        // An ALIAS in the shared part of the zone may resolve to another tenant's host. A tenant's own CNAME
        // may not.
        ("common.h.i", A, ["10.0.1.6"; 3]),
        (
            "spy1.a.h.i",
            A,
            ["web.b.h.i. 10.0.1.6", "web.b.h.i.", "web.b.h.i."],
        ),
    ] {
        assert_eq!(
            answers_per_client(&snapshot, qname, rtype),
            expected,
            "{qname} {rtype}"
        );
    }
}

/// Two snapshots that differ only in whether the other tenants exist.
struct SnapshotPair {
    all_tenants: Snapshot,
    only_a: Snapshot,
}

/// Replies to a guest are byte for byte the same as if no other tenant existed.
#[test]
fn replies_to_guests_reveal_nothing_about_other_tenants() {
    let count = test_env::size(30_000, 1_000_000);
    let [unsigned, signed] = [Dnssec::Off, Dnssec::On].map(|dnssec| SnapshotPair {
        all_tenants: build_snapshot(Tenants::All, dnssec),
        only_a: build_snapshot(Tenants::OnlyA, dnssec),
    });
    let guests = [guest(SHARED_NETWORK), guest(PRIVATE_NETWORK)];

    // A xorshift generator with a fixed seed.
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = |bound: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        usize::try_from(state >> 33).unwrap() % bound
    };

    let mut answered = 0;
    let mut non_guest_differences = 0;
    for number in 0..count {
        let query = random_query(&mut random);
        let transport = [Transport::Udp, Transport::Tcp][random(2)];
        let SnapshotPair { all_tenants, only_a } = [&unsigned, &signed][random(2)];
        let guest = &guests[random(2)];

        let with_others = send_query(all_tenants, &query, Some(guest), transport);
        let without_others = send_query(only_a, &query, Some(guest), transport);
        assert_eq!(
            format_reply(&with_others),
            format_reply(&without_others),
            "question {number}"
        );
        assert_eq!(with_others, without_others, "question {number}");
        if answer_count(&with_others) > 0 {
            answered += 1;
        }

        // As a control, send some of the queries as a non-guest, who must notice the other tenants.
        if number % 64 == 0 {
            let non_guest_reply = |snapshot| format_reply(&send_query(snapshot, &query, None, transport));
            if non_guest_reply(&unsigned.all_tenants) != non_guest_reply(&unsigned.only_a) {
                non_guest_differences += 1;
            }
        }
    }
    println!("{count} questions, {answered} with answers");
    // The test is meaningful only if over 5 % of the queries had answers, and the control found a difference.
    assert!(answered * 20 > count, "{answered} {non_guest_differences}");
    assert!(non_guest_differences > 0, "{answered} {non_guest_differences}");
}

/// Builds a query for a name in or near the tenants' zones. `random(n)` must return a number below `n`.
fn random_query(random: &mut impl FnMut(usize) -> usize) -> Vec<u8> {
    const LABELS: [&str; 24] = [
        "web", "db", "api", "s", "d", "e", "w", "cn", "sub", "dn", "ns", "x", "y", "a", "b", "c", "*",
        "_tcp", "0", "1", "2", "5", "6", "9",
    ];
    const SUFFIXES: [&str; 12] = [
        "h.i",
        "a.h.i",
        "b.h.i",
        "B.h.I",
        "c.h.i",
        "office.h.i",
        "10.in-addr.arpa",
        "0.10.in-addr.arpa",
        "1.0.10.in-addr.arpa",
        "2.0.10.in-addr.arpa",
        "0.9.10.in-addr.arpa",
        "i",
    ];
    /// Names whose records point into other tenants' zones.
    const CROSS_TENANT_NAMES: [&str; 7] = [
        "spy1.a.h.i",
        "spy2.a.h.i",
        "spy3.a.h.i",
        "web.spy4.a.h.i",
        "s.spy4.a.h.i",
        "spy5.a.h.i",
        "office.h.i",
    ];
    const TYPES: [u16; 18] = [
        A,
        NS,
        CNAME,
        SOA,
        PTR,
        MX,
        TXT,
        AAAA,
        SRV,
        DNAME,
        DS,
        RRSIG,
        NSEC,
        DNSKEY,
        AXFR,
        ANY,
        PRIVATE_TYPE,
        ALIAS,
    ];

    let mut qname = String::new();
    for _ in 0..random(4) {
        qname = format!("{qname}{}.", LABELS[random(LABELS.len())]);
    }
    qname += SUFFIXES[random(SUFFIXES.len())];
    if random(16) == 0 {
        qname = CROSS_TENANT_NAMES[random(CROSS_TENANT_NAMES.len())].to_owned();
    }
    let edns = common::Edns::DEFAULT;
    let mut query = common::query(&qname, TYPES[random(TYPES.len())], Some(edns));

    // The query ends with the OPT record's flags (2 bytes) and its RDATA length (2 bytes).
    const DNSSEC_OK: u8 = 0x80;
    const COMPACT_DENIAL_OK: u8 = 0x40;
    let flags_offset = query.len() - 4;
    query[flags_offset] = [0, DNSSEC_OK, DNSSEC_OK | COMPACT_DENIAL_OK][random(3)];
    query
}
