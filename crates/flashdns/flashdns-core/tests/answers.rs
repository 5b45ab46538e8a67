//! Tests of the responses to queries. An expected response shows the response code and flags, then one line
//! per entry: `?` question, `=` answer, `@` authority, `+` additional. The lines of a section are sorted as
//! text, so they are not in the order of the packet.

use std::cell::OnceCell;

use crate::common::{
    Edns, HEADER_LEN,
    codes::{A, FORMERR, NOTIMP, REFUSED, TXT},
    format_reply, load, query, query_text, rcode_of, zone,
};
use expect_test::{Expect, expect};
use flashdns_core::{
    Addresses, Catalog, ExternalTarget, Outcome, QueryContext, Rtype, Snapshot, Transport, answer,
    answer_with_context,
    forward::{ForwardQuery, UpstreamResponse},
    zonefile::ZoneFile,
};

const ZONE: &str = "\
$TTL 300
@ 3600 IN SOA ns hostmaster 7 3600 600 86400 60
@ NS ns
ns A 192.0.2.53
www A 192.0.2.1
www A 192.0.2.2
www AAAA 2001:db8::1
mail MX 10 www
_sip._tcp SRV 0 5 5060 www
alias CNAME www
out CNAME www.elsewhere.test.
gone CNAME nothing
chain1 CNAME chain2
chain2 CNAME chain3
chain3 CNAME www
loop1 CNAME loop2
loop2 CNAME loop1
a.ent TXT \"below\"
*.wild TXT \"star\"
host.wild A 192.0.2.9
*.walias CNAME www
sub NS ns.sub
sub NS ns.other.test.
sub DS 1 8 2 0000000000000000000000000000000000000000000000000000000000000000
ns.sub A 192.0.2.54
unknown TYPE65280 \\# 3 010203
";

// Offsets in a message's header.
const FLAGS_OFFSET: usize = 2;
const QUESTION_COUNT_OFFSET: usize = 4;
const ANSWER_COUNT_OFFSET: usize = 6;
const AUTHORITY_COUNT_OFFSET: usize = 8;
const ADDITIONAL_COUNT_OFFSET: usize = 10;
/// Length of an OPT record without options.
const OPT_LEN: usize = 11;
// Values for the first byte of the flags.
const RESPONSE_WITH_RD: u8 = 0x81;
const NOTIFY_WITH_AA: u8 = 0x24;
const OPCODE_UPDATE: u8 = 0x28;

fn check(snapshot: &Snapshot, name: &str, rtype: Rtype, expected: Expect) {
    expected.assert_eq(&query_text(snapshot, name, rtype));
}

#[test]
fn positive_answers() {
    let snapshot = zone("example.", ZONE);
    check(
        &snapshot,
        "WWW.example",
        Rtype::A,
        expect![[r#"
        NOERROR aa rd
        ? WWW.example A
        = WWW.example 300 A 192.0.2.1
        = WWW.example 300 A 192.0.2.2
    "#]],
    );
    check(
        &snapshot,
        "mail.example",
        Rtype::MX,
        expect![[r#"
        NOERROR aa rd
        ? mail.example MX
        = mail.example 300 MX 10 www.example.
        + www.example 300 A 192.0.2.1
        + www.example 300 A 192.0.2.2
        + www.example 300 AAAA 2001:db8::1
    "#]],
    );
    check(
        &snapshot,
        "example",
        Rtype::SOA,
        expect![[r#"
        NOERROR aa rd
        ? example SOA
        = example 3600 SOA ns.example. hostmaster.example. 7 3600 600 86400 60
    "#]],
    );
    check(
        &snapshot,
        "example",
        Rtype::NS,
        expect![[r#"
        NOERROR aa rd
        ? example NS
        = example 300 NS ns.example.
        + ns.example 300 A 192.0.2.53
    "#]],
    );
    check(
        &snapshot,
        "unknown.example",
        Rtype(65280),
        expect![[r#"
        NOERROR aa rd
        ? unknown.example TYPE65280
        = unknown.example 300 TYPE65280 \# 3 01 02 03
    "#]],
    );
}

#[test]
fn negative_answers() {
    let snapshot = zone("example.", ZONE);
    // The negative TTL is the lower of the SOA's TTL (3600) and its MINIMUM (60), per RFC 2308.
    check(
        &snapshot,
        "no.such.example",
        Rtype::A,
        expect![[r#"
        NXDOMAIN aa rd
        ? no.such.example A
        @ example 60 SOA ns.example. hostmaster.example. 7 3600 600 86400 60
    "#]],
    );
    check(
        &snapshot,
        "www.example",
        Rtype::TXT,
        expect![[r#"
        NOERROR aa rd
        ? www.example TXT
        @ example 60 SOA ns.example. hostmaster.example. 7 3600 600 86400 60
    "#]],
    );
    // An empty non-terminal exists, so the response is NODATA rather than NXDOMAIN.
    check(
        &snapshot,
        "ent.example",
        Rtype::A,
        expect![[r#"
        NOERROR aa rd
        ? ent.example A
        @ example 60 SOA ns.example. hostmaster.example. 7 3600 600 86400 60
    "#]],
    );
    check(
        &snapshot,
        "elsewhere.test",
        Rtype::A,
        expect![[r#"
        REFUSED rd
        ? elsewhere.test A
    "#]],
    );
}

#[test]
fn cname_chains() {
    let snapshot = zone("example.", ZONE);
    check(
        &snapshot,
        "chain1.example",
        Rtype::AAAA,
        expect![[r#"
        NOERROR aa rd
        ? chain1.example AAAA
        = chain1.example 300 CNAME chain2.example.
        = chain2.example 300 CNAME chain3.example.
        = chain3.example 300 CNAME www.example.
        = www.example 300 AAAA 2001:db8::1
    "#]],
    );
    check(
        &snapshot,
        "alias.example",
        Rtype::CNAME,
        expect![[r#"
        NOERROR aa rd
        ? alias.example CNAME
        = alias.example 300 CNAME www.example.
    "#]],
    );
    // RFC 6604: the response code describes the last name in the chain.
    check(
        &snapshot,
        "gone.example",
        Rtype::A,
        expect![[r#"
        NXDOMAIN aa rd
        ? gone.example A
        = gone.example 300 CNAME nothing.example.
        @ example 60 SOA ns.example. hostmaster.example. 7 3600 600 86400 60
    "#]],
    );
    check(
        &snapshot,
        "out.example",
        Rtype::A,
        expect![[r#"
        NOERROR aa rd
        ? out.example A
        = out.example 300 CNAME www.elsewhere.test.
    "#]],
    );
    check(
        &snapshot,
        "loop1.example",
        Rtype::A,
        expect![[r#"
        NOERROR aa rd
        ? loop1.example A
        = loop1.example 300 CNAME loop2.example.
        = loop2.example 300 CNAME loop1.example.
    "#]],
    );
}

#[test]
fn wildcards() {
    let snapshot = zone("example.", ZONE);
    check(
        &snapshot,
        "x.y.wild.example",
        Rtype::TXT,
        expect![[r#"
        NOERROR aa rd
        ? x.y.wild.example TXT
        = x.y.wild.example 300 TXT "star"
    "#]],
    );
    // RFC 4592, 2.2.1: a name that exists hides the wildcard, for all types and for names below.
    check(
        &snapshot,
        "host.wild.example",
        Rtype::TXT,
        expect![[r#"
        NOERROR aa rd
        ? host.wild.example TXT
        @ example 60 SOA ns.example. hostmaster.example. 7 3600 600 86400 60
    "#]],
    );
    check(
        &snapshot,
        "x.host.wild.example",
        Rtype::TXT,
        expect![[r#"
        NXDOMAIN aa rd
        ? x.host.wild.example TXT
        @ example 60 SOA ns.example. hostmaster.example. 7 3600 600 86400 60
    "#]],
    );
    check(
        &snapshot,
        "x.walias.example",
        Rtype::A,
        expect![[r#"
        NOERROR aa rd
        ? x.walias.example A
        = www.example 300 A 192.0.2.1
        = www.example 300 A 192.0.2.2
        = x.walias.example 300 CNAME www.example.
    "#]],
    );
}

#[test]
fn delegations() {
    let snapshot = zone("example.", ZONE);
    check(
        &snapshot,
        "a.sub.example",
        Rtype::A,
        expect![[r#"
        NOERROR rd
        ? a.sub.example A
        @ sub.example 300 NS ns.other.test.
        @ sub.example 300 NS ns.sub.example.
        + ns.sub.example 300 A 192.0.2.54
    "#]],
    );
    // DS belongs to the parent's side of the cut (RFC 4035, 3.1.4.1).
    check(
        &snapshot,
        "sub.example",
        Rtype::DS,
        expect![[r#"
        NOERROR aa rd
        ? sub.example DS
        = sub.example 300 DS 1 8 2 0000000000000000000000000000000000000000000000000000000000000000
    "#]],
    );
}

#[test]
fn the_closest_zone_answers() {
    let mut catalog = Catalog::new();
    load(&mut catalog, "example.", ZONE);
    // This zone lies below `sub.example`, which the first zone delegates.
    let serial = load(
        &mut catalog,
        "deep.sub.example.",
        "@ 60 SOA ns.a. h.a. 9 1 1 1 5\n@ 60 NS ns.a.\nx 60 A 192.0.2.7\n",
    );
    let snapshot = catalog.snapshot(serial);
    check(
        &snapshot,
        "x.deep.sub.example",
        Rtype::A,
        expect![[r#"
        NOERROR aa rd
        ? x.deep.sub.example A
        = x.deep.sub.example 60 A 192.0.2.7
    "#]],
    );
    check(
        &snapshot,
        "y.deep.sub.example",
        Rtype::A,
        expect![[r#"
        NXDOMAIN aa rd
        ? y.deep.sub.example A
        @ deep.sub.example 5 SOA ns.a. h.a. 9 1 1 1 5
    "#]],
    );
}

#[test]
fn any_is_answered_with_the_smallest_set() {
    let snapshot = zone("example.", ZONE);
    check(
        &snapshot,
        "www.example",
        Rtype::ANY,
        expect![[r#"
        NOERROR aa rd
        ? www.example ANY
        = www.example 300 AAAA 2001:db8::1
    "#]],
    );
}

#[test]
fn axfr_and_meta_types_are_rejected() {
    let snapshot = zone("example.", ZONE);
    check(
        &snapshot,
        "example",
        Rtype::AXFR,
        expect![[r#"
        REFUSED rd
        ? example AXFR
    "#]],
    );
    check(
        &snapshot,
        "example",
        Rtype(250),
        expect![[r#"
        NOTIMP rd
        ? example TSIG
    "#]],
    );
}

/// Returns the reply to a packet, or `None` if the server stays silent.
fn reply(snapshot: &Snapshot, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
    // The buffer starts with junk, which `answer` must discard.
    let mut out = vec![1, 2, 3];
    match answer(snapshot, query, transport, &mut out) {
        Outcome::Reply { .. } => Some(out),
        Outcome::NoReply => None,
    }
}

#[test]
fn large_answers_are_truncated_over_udp_only() {
    let records: String = (0..60).map(|n| format!("big 60 TXT \"{n:0100}\"\n")).collect();
    let snapshot = zone("example.", &format!("{ZONE}{records}"));
    // The UDP limit is 512 without EDNS. With EDNS it is the client's size, clamped to 512..=1232.
    for (edns_size, max_len) in [
        (None, 512),
        (Some(4096), 1232),
        (Some(100), 512),
        (Some(1000), 1000),
    ] {
        let query = query(
            "big.example",
            TXT,
            edns_size.map(|size| Edns { size, version: 0 }),
        );
        let udp = reply(&snapshot, &query, Transport::Udp).unwrap();
        assert!(udp.len() <= max_len, "{} bytes", udp.len());
        assert!(
            format_reply(&udp).starts_with("NOERROR aa tc rd"),
            "{}",
            format_reply(&udp)
        );
        let tcp = reply(&snapshot, &query, Transport::Tcp).unwrap();
        assert_eq!(format_reply(&tcp).matches("TXT \"0").count(), 60);
    }
}

#[test]
fn glue_that_does_not_fit_sets_tc() {
    let servers: String = (0..20)
        .map(|n| format!("cut 60 NS ns{n:040}.cut\nns{n:040}.cut 60 A 192.0.2.1\n"))
        .collect();
    let snapshot = zone("example.", &format!("{ZONE}{servers}"));
    let udp = reply(
        &snapshot,
        &query("x.cut.example", A, Some(Edns::DEFAULT)),
        Transport::Udp,
    )
    .unwrap();
    assert!(
        format_reply(&udp).starts_with("NOERROR tc rd"),
        "{}",
        format_reply(&udp)
    );
}

#[test]
fn edns_version_and_unknown_options() {
    let snapshot = zone("example.", ZONE);
    let bad_version_reply = reply(
        &snapshot,
        &query(
            "www.example",
            A,
            Some(Edns {
                size: 1232,
                version: 1,
            }),
        ),
        Transport::Udp,
    )
    .unwrap();
    assert!(
        format_reply(&bad_version_reply).starts_with("BADVERS rd"),
        "{}",
        format_reply(&bad_version_reply)
    );

    let plain = reply(&snapshot, &query("www.example", A, None), Transport::Udp).unwrap();
    let additional_count = plain[ADDITIONAL_COUNT_OFFSET + 1];
    assert_eq!(additional_count, 0, "a query without OPT gets no OPT");

    // An unknown option (code 65001, two bytes) is ignored, and the reply has an OPT without options.
    let mut query_with_option = query("www.example", A, Some(Edns::DEFAULT));
    let option = [0xfd, 0xe9, 0, 2, 7, 7];
    // The query ends with the OPT's RDATA length, which must now cover the option's 6 bytes.
    let length_offset = query_with_option.len() - 2;
    query_with_option[length_offset..].copy_from_slice(&6_u16.to_be_bytes());
    query_with_option.extend(option);
    let option_reply = reply(&snapshot, &query_with_option, Transport::Udp).unwrap();
    assert!(
        format_reply(&option_reply).starts_with("NOERROR aa rd"),
        "{}",
        format_reply(&option_reply)
    );
    // The root name, type 41, a UDP size of 1232, no flags and no data.
    let bare_opt = [0, 0, 41, 0x04, 0xd0, 0, 0, 0, 0, 0, 0];
    assert_eq!(option_reply[option_reply.len() - OPT_LEN..], bare_opt);
}

/// Returns a copy of `base` in which `bytes` overwrite those at `offset`.
fn patch(base: &[u8], offset: usize, bytes: &[u8]) -> Vec<u8> {
    let mut packet = base.to_vec();
    packet[offset..offset + bytes.len()].copy_from_slice(bytes);
    packet
}

/// Asserts that `packet` gets the response code `expected` over both UDP and TCP.
#[track_caller]
fn assert_rcode(case: &str, packet: &[u8], expected: u16) {
    let snapshot = zone("example.", ZONE);
    for transport in [Transport::Udp, Transport::Tcp] {
        let response = reply(&snapshot, packet, transport).expect(case);
        assert_eq!(rcode_of(&response), expected, "{case}");
    }
}

#[test]
fn packets_that_are_not_queries_get_no_reply() {
    let snapshot = zone("example.", ZONE);
    let good = query("www.example", A, Some(Edns::DEFAULT));
    for (case, packet) in [
        ("empty", vec![]),
        ("an incomplete header", good[..HEADER_LEN - 1].to_vec()),
        ("a response", patch(&good, FLAGS_OFFSET, &[RESPONSE_WITH_RD])),
    ] {
        for transport in [Transport::Udp, Transport::Tcp] {
            assert_eq!(reply(&snapshot, &packet, transport), None, "{case}");
        }
    }
}

#[test]
fn wrong_section_counts_are_format_errors() {
    let good = query("www.example", A, Some(Edns::DEFAULT));
    for (case, field, count) in [
        ("no question", QUESTION_COUNT_OFFSET, 0_u16),
        ("two questions", QUESTION_COUNT_OFFSET, 2),
        ("65535 questions", QUESTION_COUNT_OFFSET, u16::MAX),
        ("65535 answers", ANSWER_COUNT_OFFSET, u16::MAX),
        ("65535 authorities", AUTHORITY_COUNT_OFFSET, u16::MAX),
        ("65535 additional", ADDITIONAL_COUNT_OFFSET, u16::MAX),
    ] {
        assert_rcode(case, &patch(&good, field, &count.to_be_bytes()), FORMERR);
    }
}

#[test]
fn malformed_names_are_format_errors() {
    let plain = query("www.example", A, None);
    let name_starting_with = |bytes: &[u8]| patch(&plain, HEADER_LEN, bytes);
    // 0xc0 starts a compression pointer, and the name itself is at offset 12.
    assert_rcode("a pointer to itself", &name_starting_with(&[0xc0, 12]), FORMERR);
    assert_rcode("a forward pointer", &name_starting_with(&[0xc0, 40]), FORMERR);
    assert_rcode("a label of 64", &name_starting_with(&[64]), FORMERR);

    let with_label_lengths = |lengths: &[usize]| {
        let mut packet = plain[..HEADER_LEN].to_vec();
        for length in lengths {
            packet.push(u8::try_from(*length).unwrap());
            packet.extend(vec![b'a'; *length]);
        }
        packet.extend([0, 0, 1, 0, 1]); // The root label, type A and class IN.
        packet
    };
    // The longest valid name is refused only because it is outside the zone.
    assert_rcode("a name of 255", &with_label_lengths(&[63, 63, 63, 61]), REFUSED);
    assert_rcode("a name of 256", &with_label_lengths(&[63, 63, 63, 62]), FORMERR);
}

#[test]
fn malformed_opt_records_are_format_errors() {
    let good = query("www.example", A, Some(Edns::DEFAULT));
    let opt_offset = good.len() - OPT_LEN;

    let mut duplicate = patch(&good, ADDITIONAL_COUNT_OFFSET, &[0, 2]);
    duplicate.extend_from_slice(&good[opt_offset..]);
    assert_rcode("two OPT", &duplicate, FORMERR);

    // The owner is a compression pointer to the query name instead of the root.
    let owned_by_query_name = patch(&good, opt_offset, &[0xc0, 12, 0, 41, 4, 0xd0, 0, 0, 0, 0, 0]);
    assert_rcode("OPT that is not at the root", &owned_by_query_name, FORMERR);

    // The RDATA length announces 9 bytes that are not there.
    let wrong_length = patch(&good, good.len() - 1, &[9]);
    assert_rcode("OPT with a wrong length", &wrong_length, FORMERR);
}

#[test]
fn hostile_packets() {
    let snapshot = zone("example.", ZONE);
    let good = query("www.example", A, Some(Edns::DEFAULT));
    let plain = query("www.example", A, None);
    assert_rcode("trailing garbage", &[&good[..], b"x"].concat(), FORMERR);
    assert_rcode("NOTIFY", &patch(&good, FLAGS_OFFSET, &[NOTIFY_WITH_AA]), NOTIMP);
    assert_rcode("UPDATE", &patch(&good, FLAGS_OFFSET, &[OPCODE_UPDATE]), NOTIMP);
    // A query without EDNS ends with its class, and 3 is CH.
    assert_rcode("class CH", &patch(&plain, plain.len() - 1, &[3]), REFUSED);
    for end in HEADER_LEN..good.len() {
        let response = reply(&snapshot, &good[..end], Transport::Udp).unwrap();
        assert_eq!(rcode_of(&response), FORMERR, "truncated at {end}");
    }
}

/// Sends an address query. An ALIAS target is external if no local zone has it, and the server must then
/// resolve it upstream; `resolved` is the result, or `None` before that. Returns the formatted reply, and the
/// target that the server would have to resolve, if any.
fn query_alias(
    snapshot: &Snapshot,
    name: &str,
    rtype: Rtype,
    resolved: Option<&Addresses>,
) -> (String, Option<String>) {
    let unresolved_target = OnceCell::new();
    let context = QueryContext {
        may_sign: true,
        may_recurse: false,
        prefetched: None,
        client_address: [192, 0, 2, 1].into(),
        server_id: None,
        transport: Transport::Udp,
        reserved_bytes: 0,
        cookies: None,
        now_s: 0,
        guest: None,
        external_target: resolved.map_or(
            ExternalTarget::Pending(&unresolved_target),
            ExternalTarget::Resolved,
        ),
    };
    let mut reply = Vec::new();
    answer_with_context(snapshot, &query(name, rtype.0, None), &context, &mut reply);
    (
        format_reply(&reply),
        unresolved_target.get().map(ToString::to_string),
    )
}

/// A zone with ALIAS records. An ALIAS answers address queries with the addresses of its target. Only `out`
/// has an external target.
const ALIAS_ZONE: &str = "\
    $TTL 300\n\
    @ SOA ns h 7 1 2 3 60\n\
    @ NS ns\n\
    @ MX 5 mail\n\
    @ ALIAS www\n\
    www CNAME web.other.test.\n\
    out 50 ALIAS lb.test.\n\
    to CNAME out\n\
    loop ALIAS pool\n\
    pool ALIAS loop\n\
    own ALIAS www\n\
    own A 192.0.2.9\n\
    none ALIAS nothing\n\
    *.w ALIAS www\n";

/// The local zone that `www` in [`ALIAS_ZONE`] points to.
const TARGET_ZONE: &str = "\
    $TTL 30\n\
    @ SOA ns h 7 1 2 3 60\n\
    web A 192.0.2.1\n\
    web A 192.0.2.2\n";

/// Builds a snapshot of both zones, and checks that each survives being written and read again.
fn zones_with_aliases() -> Snapshot {
    let mut catalog = Catalog::new();
    for (origin, text) in [("example.", ALIAS_ZONE), ("other.test.", TARGET_ZONE)] {
        let zone = ZoneFile::read(text, &origin.parse().unwrap()).unwrap();
        assert_eq!(ZoneFile::read(&zone.write(), zone.apex()).unwrap(), zone);
        zone.add_to(&mut catalog).unwrap();
    }
    let serial = 7;
    catalog.snapshot(serial)
}

#[test]
fn an_alias_has_the_addresses_of_another_name() {
    let snapshot = zones_with_aliases();
    let nodata = "@ example 60 SOA ns.example. h.example. 7 1 2 3 60\n";
    for (name, rtype, expected) in [
        // The apex follows `www` to `web.other.test`, which has a TTL of 30 and no AAAA record.
        (
            "example",
            Rtype::A,
            "= example 30 A 192.0.2.1\n= example 30 A 192.0.2.2\n",
        ),
        ("example", Rtype::AAAA, nodata),
        (
            "x.w.example",
            Rtype::A,
            "= x.w.example 30 A 192.0.2.1\n= x.w.example 30 A 192.0.2.2\n",
        ),
        // A name's own records of the queried type take precedence over its ALIAS.
        ("own.example", Rtype::A, "= own.example 300 A 192.0.2.9\n"),
        ("own.example", Rtype::AAAA, nodata),
        // The target does not exist, or the aliases form a loop.
        ("none.example", Rtype::A, nodata),
        ("loop.example", Rtype::A, nodata),
    ] {
        let (reply, unresolved_target) = query_alias(&snapshot, name, rtype, None);
        let head = format!(
            "NOERROR aa rd\n? {name} {}\n",
            flashdns_core::text::format_type(rtype)
        );
        assert_eq!(reply, format!("{head}{expected}"), "{name}");
        assert_eq!(unresolved_target, None, "{name}");
    }
}

/// Asks a server that has `upstream_zone` for the addresses of `lb.test`.
fn resolve_external_target(upstream_zone: &Snapshot) -> UpstreamResponse {
    let message_id = [1, 2];
    let question = ForwardQuery::new("lb.test".parse().unwrap(), Rtype::A);
    let mut response = Vec::new();
    answer(
        upstream_zone,
        &question.to_message(message_id),
        Transport::Udp,
        &mut response,
    );
    UpstreamResponse::read(&question, message_id, &response).unwrap()
}

#[test]
fn an_external_alias_target_must_be_resolved_first() {
    let snapshot = zones_with_aliases();
    // The query fails until the target's addresses are supplied.
    let (reply, unresolved_target) = query_alias(&snapshot, "to.example", Rtype::A, None);
    assert!(reply.starts_with("SERVFAIL rd\n"), "{reply}");
    assert_eq!(unresolved_target.as_deref(), Some("lb.test."));

    let external_zone = zone(
        "test.",
        "$TTL 40\n@ SOA ns h 1 2 3 4 5\nlb CNAME pool\npool A 198.51.100.7\n",
    );
    let upstream_answer = resolve_external_target(&external_zone);
    let age_s = 10;
    let addresses = upstream_answer.addresses(Rtype::A, age_s);
    let (reply, _) = query_alias(&snapshot, "to.example", Rtype::A, Some(&addresses));
    // The upstream's TTL of 40, less the age of 10, is lower than the ALIAS's own TTL of 50.
    let expected = "NOERROR aa rd\n? to.example A\n= out.example 30 A 198.51.100.7\n= to.example 300 CNAME out.example.\n";
    assert_eq!(reply, expected);

    // The upstream's answer has no AAAA records, which gives NODATA.
    let addresses = upstream_answer.addresses(Rtype::AAAA, age_s);
    let (reply, _) = query_alias(&snapshot, "out.example", Rtype::AAAA, Some(&addresses));
    assert!(reply.starts_with("NOERROR aa rd"), "{reply}");
    assert!(reply.contains("SOA"), "{reply}");

    // If the upstream fails, so does the query.
    let (reply, _) = query_alias(
        &snapshot,
        "out.example",
        Rtype::A,
        Some(&UpstreamResponse::failure().addresses(Rtype::A, 0)),
    );
    assert!(reply.starts_with("SERVFAIL rd\n"), "{reply}");
}

/// A referral does not prove that the target has no addresses, so the result is not NODATA.
#[test]
fn a_referral_for_an_alias_target_gives_servfail() {
    let snapshot = zones_with_aliases();
    let delegating_zone = zone(
        "test.",
        "$TTL 40\n@ SOA ns h 1 2 3 4 5\nlb NS ns.lb\nns.lb A 198.51.100.8\n",
    );
    let upstream_answer = resolve_external_target(&delegating_zone);
    let addresses = upstream_answer.addresses(Rtype::A, 0);
    let (reply, _) = query_alias(&snapshot, "out.example", Rtype::A, Some(&addresses));
    assert!(reply.starts_with("SERVFAIL rd\n"), "{reply}");
}
