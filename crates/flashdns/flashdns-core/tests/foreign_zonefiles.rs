//! Tests with zone files written by other programs. Files in `zonefiles/bind` must parse as they do in
//! `named-compilezone`. Files in `zonefiles/other` are rejected or misread by BIND, and must parse as their
//! authors intended.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    path::{Path, PathBuf},
    process::Command,
};

use crate::common::codes::PRIVATE_TYPE;
use expect_test::expect_file;
use flashdns_core::{
    DnsName, Rtype, text,
    zonefile::{Admission, ZoneContents, ZoneFile, decode, included_files},
};
use proptest::{collection::vec, prelude::*};

fn directory(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/zonefiles")
        .join(name)
}

fn zone_files(name: &str) -> BTreeSet<PathBuf> {
    let paths = directory(name)
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().unwrap() == "zone").collect()
}

fn apex() -> DnsName {
    "example.com".parse().unwrap()
}

/// Decodes and parses a zone file. `includes` has the text of each file that `$INCLUDE` may name.
fn parse(bytes: &[u8], includes: &BTreeMap<String, String>) -> Result<ZoneContents, String> {
    let text = decode(bytes).map_err(|error| error.to_string())?;
    ZoneContents::read(&text, &apex(), includes, &mut |_, _| Admission::Keep)
        .map_err(|error| error.to_string())
}

/// Parses the zone file at `path`, with the files that it includes from the same directory.
fn read_file(path: &Path) -> ZoneContents {
    let bytes = std::fs::read(path).unwrap();
    let mut includes = BTreeMap::new();
    for (_line, name) in included_files(&decode(&bytes).unwrap()) {
        let text = std::fs::read_to_string(path.with_file_name(&name)).unwrap();
        includes.insert(name, text);
    }
    parse(&bytes, &includes).unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

fn to_zone_text(contents: &ZoneContents) -> String {
    ZoneFile::new(apex(), contents.soa.clone().unwrap(), contents.names.clone()).write()
}

/// Writes every record in the generic form of RFC 3597, so that BIND rather than our own formatter interprets
/// the bytes.
fn to_generic_text(contents: &ZoneContents) -> String {
    let mut text = String::new();
    let soa = BTreeMap::from([(apex(), vec![contents.soa.clone().unwrap()])]);
    for (name, sets) in soa.iter().chain(&contents.names) {
        for set in sets {
            for rdata in set.rdatas() {
                // A private type has no text form of its own, which forces the generic one.
                let data = text::format_rdata(Rtype(PRIVATE_TYPE), rdata);
                writeln!(text, "{name} {} TYPE{} {data}", set.ttl_s(), set.rtype().0).unwrap();
            }
        }
    }
    text
}

/// Returns the records of `file` as `named-compilezone` prints them.
fn compile_with_bind(file: &Path) -> BTreeSet<String> {
    // Turn off the integrity checks (`-i`) and the host name checks (`-k`), and print to stdout.
    let output = Command::new("named-compilezone")
        .args(["-i", "none", "-k", "ignore", "-o", "-", "example.com"])
        .arg(file)
        .current_dir(file.parent().unwrap())
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.success(),
        "{file:?}: {text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let records = text.lines().filter(|line| !line.starts_with(';')).map(|line| {
        let mut words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        // The words are owner, TTL, class, type and data.
        words[0].make_ascii_lowercase();
        // Ignore the TTL of an RRSIG: it is the TTL of the covered RRset, and imports drop signatures anyway.
        if words[3] == "RRSIG" {
            words.remove(1);
        }
        words.join(" ")
    });
    records.collect()
}

#[test]
fn files_that_bind_loads_give_the_same_records() {
    if Command::new("named-compilezone").arg("-v").output().is_err() {
        return test_env::skip("named-compilezone is not installed (apt install bind9-utils)");
    }
    let scratch = tempfile::tempdir().unwrap();
    let our_file = scratch.path().join("zone");
    for file in zone_files("bind") {
        let contents = read_file(&file);
        let expected = compile_with_bind(&file);
        // A nearly empty result would make the comparison meaningless.
        assert!(expected.len() >= 3, "{file:?}");
        // BIND must find the same records in our output, in both forms, as in the original file.
        for text in [to_generic_text(&contents), to_zone_text(&contents)] {
            std::fs::write(&our_file, &text).unwrap();
            let actual = compile_with_bind(&our_file);
            let differences: Vec<_> = actual.symmetric_difference(&expected).collect();
            assert!(differences.is_empty(), "{file:?}: {differences:#?}");
        }
    }

    // `\#` starts the generic form, which our output uses only for a type without a text form.
    let all_types = to_zone_text(&read_file(&directory("bind").join("all-types.zone")));
    assert_eq!(
        all_types.matches("\\#").count(),
        2,
        "only NULL and UID have no text form:\n{all_types}"
    );
}

#[test]
fn files_that_bind_misreads_parse_as_intended() {
    let mut output = String::new();
    for file in zone_files("other") {
        let contents = read_file(&file);
        writeln!(output, "== {}", file.file_name().unwrap().display()).unwrap();
        output += &to_zone_text(&contents);
        for note in contents.notes {
            writeln!(output, "; {:?} {:?}: {}", note.kind, note.lines, note.reason).unwrap();
        }
    }
    expect_file![directory("other.expected")].assert_eq(&output);
}

#[test]
fn encodings_and_line_ends_do_not_matter() {
    let text = "@ 60 SOA ns h 1 2 3 4 5\n; Büro\nt TXT \"é\"\n  A 192.0.2.1\n";
    let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
    let variants: [Vec<u8>; 9] = [
        // A byte order mark at the start, and in the middle as in concatenated files.
        format!("\u{feff}{text}").into(),
        text.replace("\nt", "\n\u{feff}t").into(),
        // DOS line ends with an end-of-file marker, bare carriage returns, and no-break spaces.
        (text.replace('\n', "\r\n") + "\x1a").into(),
        text.replace('\n', "\r").into(),
        text.replace(' ', "\u{a0}").into(),
        utf16(text, u16::to_le_bytes),
        utf16(text, u16::to_be_bytes),
        utf16(&format!("\u{feff}{text}"), u16::to_le_bytes),
        utf16(&format!("\u{feff}{text}"), u16::to_be_bytes),
    ];
    let read = |bytes: &[u8]| parse(bytes, &BTreeMap::new()).unwrap();
    for variant in variants {
        assert_eq!(read(&variant), read(text.as_bytes()), "{variant:?}");
    }
    // A Latin-1 byte equals its `\DDD` escape, after zero, one or two backslashes.
    assert_eq!(
        read(b"t 1 TXT \xfc \\\xfc \\\\\xfc"),
        read(b"t 1 TXT \\252 \\252 \\\\\\252")
    );
}

#[test]
fn errors_name_the_file_and_the_cause() {
    let includes = BTreeMap::from([
        ("loop".to_owned(), "$INCLUDE loop\n".to_owned()),
        ("bad".to_owned(), "\na 1 A x\n".to_owned()),
    ]);
    let cases: [(&[u8], &str); 10] = [
        (b"$INCLUDE bad", "`bad`, line 2, column 7: unexpected `x`"),
        (b"$INCLUDE loop", "does `loop` include itself?"),
        (
            b"$GENERATE 0-2000000000 a$ 1 A 192.0.2.1",
            "at most 1000000 generated records",
        ),
        (
            b"\n$GENERATE 255-256 a$ 1 A 192.0.2.$",
            "line 2, column 1: in the generated record `a256 1 A 192.0.2.256`",
        ),
        (b"$GENERATE 1-2 a${0,999} 1 A 192.0.2.1", "width up to 255"),
        (
            b"example.org. 1 SOA a b 1 2 3 4 5",
            "the SOA is at `example.org.`",
        ),
        (
            b"example.com 1 SOA a. b. 1 2 3 4 5\nwww CNAME example.net",
            "`example.net` is ambiguous",
        ),
        (
            b"; <<>> DiG 9 <<>> axfr\n@ 1 SOA a b 1 2 3 4 5\n; Transfer failed.",
            "the zone is incomplete",
        ),
        // UTF-16 with an unpaired surrogate on its second line.
        (b"\xff\xfea\0\n\0\0\xd8", "line 2, column 1: invalid UTF-16"),
        ("t 1 TXT “a b”".as_bytes(), "typographic"),
    ];
    for (bytes, expected) in cases {
        let error = parse(bytes, &includes).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: test_env::size(5000, 20_000),
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn rdata_of_any_type_round_trips_through_a_file(
        // The ranges in which IANA has assigned record types, from type 7 on.
        rtype in prop_oneof![7..=68u16, 99..=109u16, 256..=264u16],
        // Mostly small bytes, which are likely to be valid lengths of labels and strings.
        rdata in vec(prop_oneof![4 => 0..4u8, 1 => any::<u8>()], 0..24),
    ) {
        // RDATA that is invalid for its type is skipped.
        if let Ok(set) = flashdns_core::RrSet::new(Rtype(rtype), 1, vec![rdata.clone().into()]) {
            let line = format!("t 1 TYPE{rtype} {}", text::format_rdata(Rtype(rtype), &rdata));
            let contents = parse(line.as_bytes(), &BTreeMap::new());
            let parsed_sets = contents.map(|contents| contents.names.into_values().next());
            prop_assert_eq!(parsed_sets, Ok(Some(vec![set])), "{}", line);
        }
    }
}
