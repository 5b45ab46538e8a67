//! Tests of zone file parsing, error positions, and round trips through the writer.

use crate::common::query_text;
use expect_test::{Expect, expect};
use flashdns_core::{Catalog, DnsName, Rtype, zonefile::ZoneFile};
use proptest::{collection::vec, prelude::*};

/// Parses a file of the zone `example.`, and asserts that the zone survives being written and parsed again.
fn read(text: &str) -> Result<ZoneFile, String> {
    let origin: DnsName = "example.".parse().unwrap();
    let zone = ZoneFile::read(text, &origin).map_err(|error| error.to_string())?;
    let reparsed = ZoneFile::read(&zone.write(), &origin).map_err(|error| error.to_string())?;
    assert_eq!(
        reparsed,
        zone,
        "the written zone does not round-trip:\n{}",
        zone.write()
    );
    Ok(zone)
}

/// Compares the zone as the writer prints it, or else the parse error, with `expected`.
fn check(text: &str, expected: Expect) {
    let actual = match read(text) {
        Ok(zone) => zone.write(),
        Err(error) => error + "\n",
    };
    expected.assert_eq(&actual);
}

const SOA: &str = "@ 60 SOA ns h 1 2 3 4 5\n";

/// Parses `text` after an SOA line, so `text` starts at line 2.
fn assert_error(text: &str, expected: &str) {
    let error = read(&format!("{SOA}{text}")).expect_err(text);
    assert_eq!(error, expected, "{text}");
}

#[test]
fn parses_a_file_with_varied_syntax() {
    check(
        "$TTL 1h\r\n\
         ; a comment\n\
         @ IN SOA Ns.Example. hostmaster ( 2026112400 ; serial\n\
         \t3h 15m\n\
         \t1w 5 )\n\
         \tNS ns\n\
         \n\
         ns IN 30 A 192.0.2.53\n\
         \x20  AAAA 2001:db8::53\n\
         $ORIGIN sub.example.\n\
         @ 7 IN MX 10 Mail\n\
         @ 9 IN MX 20 mail.Elsewhere.test.\n\
         *.w TXT \"a b\" c\\\"d \"\\009;(\" (\n\
          more )\n\
         a\\.b\\032c CNAME @\n\
         d DNAME example.\n\
         u TYPE65280 \\# 3 01 0203\n\
         u2 TYPE65280 \\# 0\n\
         k DNSKEY 257 3 13 AAEC AwQF\n\
         s SRV 0 5 443 s\n",
        expect![[r#"
            $ORIGIN example.
            example. 3600 IN SOA Ns.Example. hostmaster.example. 2026112400 10800 900 604800 5
            example. 3600 IN NS ns.example.
            *.w.sub.example. 3600 IN TXT "a b" "c\"d" "\009;(" "more"
            d.sub.example. 3600 IN DNAME example.
            k.sub.example. 3600 IN DNSKEY 257 3 13 AAECAwQF
            s.sub.example. 3600 IN SRV 0 5 443 s.sub.example.
            u.sub.example. 3600 IN TYPE65280 \# 3 010203
            ns.example. 30 IN A 192.0.2.53
            ns.example. 3600 IN AAAA 2001:db8::53
            u2.sub.example. 3600 IN TYPE65280 \# 0
            sub.example. 7 IN MX 10 Mail.sub.example.
            sub.example. 7 IN MX 20 mail.Elsewhere.test.
            a\046b\032c.sub.example. 3600 IN CNAME sub.example.
        "#]],
    );
}

/// Without `$TTL`, the default is the SOA's minimum field, here 5. All records of an RRset get one TTL.
#[test]
fn missing_ttls_get_defaults() {
    check(
        "@ SOA ns h 1 2 3 4 5\n\
         a A 192.0.2.1\n\
         b 70 A 192.0.2.1\n\
         c A 192.0.2.1\n\
         $TTL 9\n\
         d A 192.0.2.1\n\
         e 20 A 192.0.2.1\n\
         e 10 A 192.0.2.2\n",
        expect![[r#"
            $ORIGIN example.
            example. 5 IN SOA ns.example. h.example. 1 2 3 4 5
            a.example. 5 IN A 192.0.2.1
            b.example. 70 IN A 192.0.2.1
            c.example. 5 IN A 192.0.2.1
            d.example. 9 IN A 192.0.2.1
            e.example. 20 IN A 192.0.2.1
            e.example. 20 IN A 192.0.2.2
        "#]],
    );
}

#[test]
fn errors_report_position_and_reason() {
    for (text, expected) in [
        (
            "a 60 A 1.2.3",
            "line 2, column 8: unexpected `1.2.3`: write one IPv4 address such as 192.0.2.1",
        ),
        (
            "a 60 A",
            "line 2, column 7: write one IPv4 address such as 192.0.2.1",
        ),
        ("a 60", "line 2, column 5: a type and its data are missing"),
        (
            "é 60 TXT \"é\" \"\\300\"",
            "line 2, column 15: `\\` must be followed by a character or three digits up to 255",
        ),
        (
            "a 60 TXT (\n b\n c",
            "line 2, column 10: this `(` is never closed",
        ),
        ("a 60 TXT b )", "line 2, column 12: there is no `(` for this `)`"),
        (
            "\n\na 60 TXT \"b\nc\"",
            "line 4, column 10: this quote is not closed on its line",
        ),
        (
            "$INCLUDE /etc/shadow",
            "line 2, column 1: `$INCLUDE` is not supported for a file that was not uploaded; import with `hearth dns zone import`",
        ),
        (
            "$generate 0-4294967295 a$ A 192.0.2.1",
            "line 2, column 1: write the range as `START-STOP` or `START-STOP/STEP`, ascending and up to 2147483647",
        ),
        (
            "$X",
            "line 2, column 1: unknown directive; only `$ORIGIN`, `$TTL`, `$INCLUDE` and `$GENERATE` are supported",
        ),
        ("a CH TXT b", "line 2, column 3: only class IN is served"),
        (
            "a 60 NOPE b",
            "line 2, column 6: `NOPE` is not a record type; write one such as `A` or `TXT`, or `TYPE` and its number",
        ),
        (
            "a..b 60 A 192.0.2.1",
            "line 2, column 1: invalid name `a..b`: a domain name must not have an empty label",
        ),
        (
            "a 60 CNAME b\na 60 A 192.0.2.1",
            "line 3, column 6: a CNAME cannot coexist with other records at `a.example.` (RFC 1034, 3.6.2)",
        ),
        (
            "@ 60 CNAME b",
            "line 2, column 6: a CNAME cannot coexist with other records at `example.` (RFC 1034, 3.6.2)",
        ),
        (
            "a 60 CNAME b\na 60 CNAME c",
            "line 2, column 6: the CNAME records of `a.example.` cannot be used: \
             a name can have only one record of this type",
        ),
        (
            "a 60 DNAME b\na 60 NS c",
            "line 3, column 6: a DNAME cannot coexist with NS records at `a.example.` (RFC 6672, 2.3)",
        ),
        (
            "a 4294967296 A 192.0.2.1",
            "line 2, column 3: a time to live is seconds up to 2147483647",
        ),
        (
            "a 60 ANY b",
            "line 2, column 10: write `\\#`, the number of bytes, and two hexadecimal digits for each",
        ),
        (
            "a 60 A \\# 3 c00002",
            "line 2, column 8: the data is invalid for its record type",
        ),
        (
            "a\u{1} 60 A 192.0.2.1",
            "line 2, column 2: a control character is written as `\\` and three digits",
        ),
    ] {
        assert_error(text, expected);
    }
    assert_eq!(
        read("a 60 A 192.0.2.1\n").unwrap_err(),
        "line 1, column 1: `example.` has no SOA record"
    );
    assert_eq!(
        read(" A 192.0.2.1\n").unwrap_err(),
        "line 1, column 1: the first record must name its owner"
    );
}

#[test]
fn a_file_is_served() {
    let zone = read(&format!(
        "{SOA}@ 60 NS ns\nns 60 A 192.0.2.1\nold 60 DNAME new\nw.new 60 TXT \"t\"\n"
    ))
    .unwrap();
    let mut catalog = Catalog::new();
    zone.add_to(&mut catalog).unwrap();
    expect![[r#"
        NOERROR aa rd
        ? W.old.example TXT
        = W.new.example 60 TXT "t"
        = W.old.example 60 CNAME W.new.example.
        = old.example 60 DNAME new.example.
    "#]]
    .assert_eq(&query_text(&catalog.snapshot(1), "W.old.example", Rtype::TXT));
}

/// Generates a token of zone text, usually a valid one.
fn word() -> impl Strategy<Value = String> {
    let known_tokens = vec![
        "@",
        "a",
        "*.b",
        "IN",
        "60",
        "1h",
        "A",
        "NS",
        "CNAME",
        "DNAME",
        "MX",
        "TXT",
        "TYPE65280",
        "SRV",
        "CAA",
        "NAPTR",
        "DS",
        "DNSKEY",
        "192.0.2.1",
        "10",
        "\\#",
        "2",
        "0a0b",
        "\"q\"",
        "(",
        ")",
        ";",
        "\n",
        "\n",
        "\n",
        "$TTL",
        "$ORIGIN",
        "$INCLUDE",
        "$GENERATE 1-2",
        "a$",
        "\\",
        "\"",
        "\\065",
        "AAEC",
        "issue",
    ];
    // Nine of eleven tokens are known ones. The others are random Unicode or ASCII text.
    prop_oneof![
        9 => prop::sample::select(known_tokens).prop_map(str::to_owned),
        1 => "\\PC{0,6}",
        1 => "[ -~\\n\\t]{0,12}",
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_env::size(750, 3000)))]

    #[test]
    fn arbitrary_text_never_panics(words in vec(word(), 0..40)) {
        let _ = read(&format!("{SOA}{}", words.join(" ")));
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..200)) {
        let _ = read(&String::from_utf8_lossy(&bytes));
    }
}

/// Pathological files are rejected or parsed in time proportional to their length.
#[test]
fn hostile_files() {
    let long = "x".repeat(1 << 20);
    assert!(read(&format!("{SOA}a 60 TXT \"{long}\"\n")).is_err());
    assert!(read(&format!("{SOA}a 60 TXT {}\n", "\"y\" ".repeat(100_000))).is_err());
    assert!(read(&format!("{SOA}{} 60 A 192.0.2.1\n", "a.".repeat(500_000))).is_err());
    assert!(read(&format!("{SOA}{}\n", "(".repeat(1 << 20))).is_err());
    assert!(read(&"\\".repeat(1 << 20)).is_err());
    let many: String = (0..20_000).map(|n| format!("n{n} 60 A 192.0.2.1\n")).collect();
    assert_eq!(read(&format!("{SOA}{many}")).unwrap().names().len(), 20_000);
}

#[test]
fn service_parameters_and_locations() {
    check(
        "@ 60 SOA ns h 1 2 3 4 5\n\
         a HTTPS 0 other\n\
         b HTTPS 1 . port=443 alpn=h2,h3 no-default-alpn ipv6hint=2001:db8::1,::2 ( ; on two lines\n\
         mandatory=port,alpn )\n\
         c SVCB 16 x.example. alpn=\"f\\\\\\\\oo\\\\,bar,h2\" key667=\"hel\\210qoo\" dohpath=/q{?dns} key1000\n\
         d SVCB 1 . ech=\"AEX+DQ==\" ipv4hint=\"192.0.2.1\" ohttp\n\
         l LOC 42 21 54 N 71 06 18 W -24m 30m\n\
         m LOC 90 S 180 E 0 0m 90000000m 0.00m\n",
        expect![[r#"
            $ORIGIN example.
            example. 60 IN SOA ns.example. h.example. 1 2 3 4 5
            a.example. 60 IN HTTPS 0 other.example.
            b.example. 60 IN HTTPS 1 . mandatory=alpn,port alpn="h2,h3" no-default-alpn port=443 ipv6hint=2001:db8::1,::2
            c.example. 60 IN SVCB 16 x.example. alpn="f\\\\oo\\,bar,h2" dohpath="/q{?dns}" key667="hel\210qoo" key1000=""
            d.example. 60 IN SVCB 1 . ipv4hint=192.0.2.1 ech=AEX+DQ== key8
            l.example. 60 IN LOC 42 21 54.000 N 71 6 18.000 W -24.00m 30.00m 10000.00m 10.00m
            m.example. 60 IN LOC 90 0 0.000 S 180 0 0.000 E 0.00m 0.00m 90000000.00m 0.00m
        "#]],
    );
}

#[test]
fn invalid_service_parameters_and_locations_report_their_column() {
    for (data, column) in [
        ("a 1 SVCB 1 . alpn", 14),
        ("a 1 SVCB 1 . alpn=", 14),
        ("a 1 SVCB 1 . alpn=h2,,h3", 14),
        ("a 1 SVCB 1 . alpn=h2\\\\", 14),
        ("a 1 SVCB 1 . port=1 port=2", 21),
        ("a 1 SVCB 1 . port=65536", 14),
        ("a 1 SVCB 1 . port=+1", 14),
        ("a 1 SVCB 1 . key65535=x", 14),
        ("a 1 SVCB 1 . key01=x", 14),
        ("a 1 SVCB 1 . key3=x", 14),
        ("a 1 SVCB 1 . nokey=x", 14),
        ("a 1 SVCB 1 . mandatory=mandatory", 14),
        ("a 1 SVCB 1 . mandatory=port", 14),
        ("a 1 SVCB 1 . mandatory=port,port port=1", 14),
        ("a 1 SVCB 1 . no-default-alpn", 14),
        ("a 1 SVCB 1 . ipv4hint=192.0.2", 14),
        ("a 1 SVCB 1 . ech=A", 14),
        ("a 1 SVCB 1 . ohttp=x", 14),
        ("a 1 SVCB 1", 11),
        ("a 1 SVCB x .", 10),
        ("a 1 LOC 91 N 0 E 0", 9),
        ("a 1 LOC 90 1 N 0 E 0", 12),
        ("a 1 LOC 1 60 N 0 E 0", 11),
        ("a 1 LOC 1 2 60 N 0 E 0", 13),
        ("a 1 LOC 1 2 3.0001 N 0 E 0", 13),
        ("a 1 LOC 1 E 0 E 0", 11),
        ("a 1 LOC 1 N 0 E", 16),
        ("a 1 LOC 1 N 0 E -100001m", 17),
        ("a 1 LOC 1 N 0 E 0 1 1 1 1", 25),
        ("a 1 LOC 1 N 0 E 0 99999999m 1e3m", 29),
        ("a 1 TXT x=\"y\"", 9),
        ("a=\"b\" 1 TXT x", 1),
    ] {
        let error = read(&format!("{SOA}{data}")).expect_err(data);
        assert!(
            error.starts_with(&format!("line 2, column {column}: ")),
            "{data}: {error}"
        );
    }
}
