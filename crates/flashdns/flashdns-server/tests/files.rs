//! Tests of zone file import and export: files round-trip, other DNS software accepts the export, and bad
//! input changes nothing.

use std::{fmt::Write, process::Command};

use crate::common::{Response, RunningServer, TestCluster, dig_until, installed, skip};
use flashdns_core::zonefile::{self, ZoneFile};
use iam_client::{Node, Role, testing::TestWorld};
use serde_json::{Value, json};

/// The built-in zone of the project `p`. The server manages its SOA and NS records.
const PROJECT_ZONE: &str = "p.hearth.internal.";

/// A project's zone with every record type that has a presentation format. It has 12 names besides the apex.
const ALL_TYPES: &str = r#"$ORIGIN p.hearth.internal.
$TTL 300
@ SOA ns.hearth.internal. hostmaster.hearth.internal. 7 3600 600 604800 5
@ NS ns.hearth.internal.
www A 192.0.2.1
    A 192.0.2.2
    AAAA 2001:db8::1
    TXT "v=spf1 -all" "a \"quote\" and \009"
    MX 10 mail
    CAA 0 issue "ca.example; policy=ev"
    LOC 52 22 23.000 N 4 53 32.000 E -2.00m 1m 10000m 10m
    HTTPS 1 . alpn="h2,h3" port=8443 ipv4hint=192.0.2.1,192.0.2.2 ech="AEX+DQ=="
    SSHFP 4 2 123456789abcdef67890123456789abcdef67890123456789abcdef123456789
mail A 192.0.2.3
_443._tcp.www TLSA 3 1 1 d2abde240d7cd3ee6b4b28c54df034b97983a1d16e8a410e4561cb106618e971
_sip._tcp SRV 0 5 5060 www
_dns SVCB 1 www mandatory=alpn,port alpn=dot port=853 key65280="x y"
4.3.2.1 NAPTR 100 10 "u" "E2U+sip" "!^.*$!sip:info@example.com!" .
_ftp._tcp URI 10 1 "ftp://ftp.example/pub"
alias CNAME www
*.wild TXT any
sub NS ns1.sub
ns1.sub A 192.0.2.4
sub DS 60485 5 1 2bb183af5f22588179a53b0a98631fad1a292118
u TYPE65280 \# 3 010203
"#;

struct ZoneFileFixture {
    cluster: TestCluster,
    server: RunningServer,
    operator_token: String,
    root_token: String,
}

impl ZoneFileFixture {
    async fn new() -> Option<Self> {
        let cluster = TestCluster::new()?;
        cluster.wait_until_ready().await;
        let iam = TestWorld::new().unwrap();
        let project_node = Node::Project(iam.project("p").unwrap());
        let token = |name: &str, role, node| {
            let user = iam.user(name).unwrap();
            iam.bind(user, role, node);
            iam.token(user).unwrap()
        };
        let operator_token = token("operator", Role::Operator, project_node);
        let root_token = token("root", Role::Admin, Node::Root);
        let server = cluster
            .serve_with(cluster.data.path().to_owned(), Some(iam.authorizer()))
            .await;
        server.wait_until_serving().await;
        Some(Self {
            cluster,
            server,
            operator_token,
            root_token,
        })
    }

    async fn import(&self, zone: &str, file: impl Into<Vec<u8>>) -> Response {
        self.server
            .import(&self.cluster.pki, zone, Some(&self.root_token), file)
            .await
    }

    /// Imports `file`, asserts success, and returns the report.
    async fn import_ok(&self, zone: &str, file: &str) -> Value {
        let Response { status, body: text } = self.import(zone, file).await;
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).unwrap()
    }

    /// Imports into `example.com` through the JSON endpoint, which takes options and included files.
    async fn post_import(&self, token: &str, request: Value) -> Response<Value> {
        let path = "/v1/zones/example.com/import";
        let Response { status, body: text } = self
            .server
            .call(&self.cluster.pki, "POST", path, Some(token), Some(request))
            .await;
        Response {
            status,
            body: serde_json::from_str(&text).unwrap(),
        }
    }

    async fn export(&self, zone: &str) -> String {
        let path = format!("/v1/zones/{zone}/file");
        let Response { status, body: text } = self
            .server
            .call(&self.cluster.pki, "GET", &path, Some(&self.root_token), None)
            .await;
        assert_eq!(status, 200, "{text}");
        text
    }
}

/// The numbers in an import report. The first four count names, not records.
#[derive(Debug, Default, PartialEq, Eq)]
struct Counts {
    added: u64,
    changed: u64,
    removed: u64,
    unchanged: u64,
    /// The apex SOA and NS sets that were skipped because the server manages them.
    passed_over: u64,
    /// The number of Chainfire transactions that wrote the import.
    transactions: u64,
}

fn counts(report: &Value) -> Counts {
    let count = |field: &str| report[field].as_u64().unwrap();
    Counts {
        added: count("added"),
        changed: count("changed"),
        removed: count("removed"),
        unchanged: count("unchanged"),
        passed_over: count("passed_over"),
        transactions: count("transactions"),
    }
}

/// Masks the SOA serial, which depends on Chainfire's revision.
fn without_serial(file: &str) -> String {
    let lines = file.lines().map(|line| match line.split_once(" IN SOA ") {
        Some((head, data)) => {
            let words: Vec<&str> = data.split(' ').collect();
            let primary = words[0];
            let mailbox = words[1];
            let timers = words[3..].join(" ");
            format!("{head} IN SOA {primary} {mailbox} SERIAL {timers}")
        }
        None => line.to_owned(),
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Checks the file with the zone checkers of BIND, Knot and ldns, if they are installed.
fn check_with_external_tools(zone: &str, file: &str) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("zone");
    std::fs::write(&path, file).unwrap();
    let path = path.to_str().unwrap();
    let checks: [(&str, &str, Vec<&str>); 3] = [
        ("named-checkzone", "bind9-utils", vec!["-i", "local", zone, path]),
        ("kzonecheck", "knot-dnssecutils", vec!["-o", zone, path]),
        ("ldns-read-zone", "ldnsutils", vec!["-c", path]),
    ];
    for (program, package, arguments) in checks {
        if !installed(program) {
            // `./test` installs BIND, so a missing `named-checkzone` is reported as a skip. The other
            // checkers are optional.
            if program == "named-checkzone" {
                skip(&format!("{program} is not installed (apt install {package})"));
            }
            continue;
        }
        let output = Command::new(program).args(arguments).output().unwrap();
        assert!(
            output.status.success(),
            "{program}: {}{}\n{file}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_zone_matches_import_and_passes_external_checkers() {
    let Some(fixture) = ZoneFileFixture::new().await else {
        return;
    };
    fixture.cluster.publish("runs", &["10.77.0.5"]).await;
    let Response { status, body: text } = fixture
        .server
        .import(
            &fixture.cluster.pki,
            PROJECT_ZONE,
            Some(&fixture.operator_token),
            ALL_TYPES,
        )
        .await;
    assert_eq!(status, 200, "{text}");
    let report: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        counts(&report),
        Counts {
            added: 12,
            passed_over: 2,
            transactions: 1,
            ..Counts::default()
        }
    );
    let answer = fixture.server.dig(&["www.p.hearth.internal", "HTTPS", "+short"]);
    assert!(answer.text.contains("alpn=\"h2,h3\""), "{}", answer.text);

    // Importing the export changes nothing.
    let original = fixture.export(PROJECT_ZONE).await;
    check_with_external_tools(PROJECT_ZONE, &original);
    assert_eq!(
        counts(&fixture.import_ok(PROJECT_ZONE, &original).await),
        Counts {
            unchanged: 12,
            passed_over: 2,
            ..Counts::default()
        }
    );
    assert_eq!(fixture.export(PROJECT_ZONE).await, original);
    dig_until(
        fixture.server.dns,
        &["_dns.p.hearth.internal", "SVCB"],
        |answer| answer.answer.len() == 1,
    )
    .await;
    check_export_restores_the_zone(&fixture, &original).await;
    check_import_into_cluster_zones(&fixture).await;
    fixture.server.stop().await;
}

/// Emptying the zone and importing the export restores it, except for the serial.
async fn check_export_restores_the_zone(fixture: &ZoneFileFixture, original: &str) {
    let soa = "@ 60 SOA ns h 1 2 3 4 5\n";
    assert_eq!(
        counts(&fixture.import_ok(PROJECT_ZONE, soa).await),
        Counts {
            removed: 12,
            passed_over: 1,
            transactions: 1,
            ..Counts::default()
        }
    );
    assert!(!fixture.export(PROJECT_ZONE).await.contains("www"));
    fixture.import_ok(PROJECT_ZONE, original).await;
    assert_eq!(
        without_serial(&fixture.export(PROJECT_ZONE).await),
        without_serial(original)
    );

    // An edited export is also imported exactly.
    let changed = original
        .replace("192.0.2.3", "192.0.2.33")
        .replace("mail.", "post.");
    fixture.import_ok(PROJECT_ZONE, &changed).await;
    assert_eq!(
        without_serial(&fixture.export(PROJECT_ZONE).await),
        without_serial(&changed)
    );
}

/// In the cluster's own zones, an import can replace the SOA, the NS and the name server's address. Expects
/// that the project's zone has the records of [`ALL_TYPES`].
async fn check_import_into_cluster_zones(fixture: &ZoneFileFixture) {
    // This file adds `www`, and changes the apex and `ns`.
    let domain =
        "$TTL 60\n@ SOA x y 1 2 3 4 5\n@ NS elsewhere.test.\n@ TXT top\nns A 203.0.113.1\nwww A 192.0.2.9\n";
    assert_eq!(
        counts(&fixture.import_ok("hearth.internal.", domain).await),
        Counts {
            added: 1,
            changed: 2,
            transactions: 1,
            ..Counts::default()
        }
    );
    let exported = fixture.export("hearth.internal.").await;
    assert!(
        exported.contains("\nns.hearth.internal. 60 IN A 203.0.113.1\n"),
        "{exported}"
    );
    check_with_external_tools("hearth.internal.", &exported);

    // The project's zone lies within the domain, but the import has not touched it.
    assert_eq!(
        fixture.server.dig(&["www.p.hearth.internal", "A"]).answer.len(),
        2
    );

    let reverse = "$TTL 60\n@ SOA x y 1 2 3 4 5\n9.9 PTR www.hearth.internal.\n";
    fixture.import_ok("77.10.in-addr.arpa.", reverse).await;
    check_with_external_tools(
        "77.10.in-addr.arpa.",
        &fixture.export("77.10.in-addr.arpa.").await,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_changes_nothing_and_reports_its_position() {
    let Some(fixture) = ZoneFileFixture::new().await else {
        return;
    };
    fixture.import_ok(PROJECT_ZONE, ALL_TYPES).await;
    let before = fixture.export(PROJECT_ZONE).await;
    let soa = "@ 60 SOA ns h 1 2 3 4 5\n";
    for (zone, text, expected_message) in [
        (PROJECT_ZONE, format!("{soa}a 60 A 192.0.2"), "line 2, column 8: "),
        (
            PROJECT_ZONE,
            format!("{soa}a 60 TXT \"open"),
            "line 2, column 10: ",
        ),
        (
            PROJECT_ZONE,
            format!("{soa}$INCLUDE /etc/shadow"),
            "line 2, column 1: `$INCLUDE` is not supported",
        ),
        (
            PROJECT_ZONE,
            format!("{soa}$GENERATE 0-4294967295 a$ A 192.0.2.1"),
            "line 2, column 1: ",
        ),
        (
            PROJECT_ZONE,
            format!("{soa}\n*.a 60 NS x."),
            "line 3, column 8: a wildcard cannot be delegated",
        ),
        (
            PROJECT_ZONE,
            format!("{soa}a 60 CNAME b\na 60 TXT x"),
            "a CNAME cannot coexist with other records",
        ),
        (
            PROJECT_ZONE,
            format!("{soa}a 60 HTTPS 1 . port=99999"),
            "line 2, column 16: ",
        ),
        (
            PROJECT_ZONE,
            format!("{soa}a 60 LOC 91 N 0 E 0m"),
            "line 2, column 10: ",
        ),
        (PROJECT_ZONE, "a 60 A 192.0.2.1".to_owned(), "has no SOA record"),
        (
            "hearth.internal.",
            format!("{soa}@ 60 DNAME x."),
            "line 2, column 6: cannot add a DNAME at the apex of the zone",
        ),
    ] {
        let Response { status, body: reply } = fixture.import(zone, text.clone()).await;
        assert_eq!(status, 400, "{text}: {reply}");
        let reply: Value = serde_json::from_str(&reply).unwrap();
        let message = reply["error"]["message"].as_str().unwrap();
        assert!(message.contains(expected_message), "{text}: {message}");
    }

    // UTF-16 with an unpaired surrogate on its second line.
    let Response { status, body: text } = fixture.import(PROJECT_ZONE, *b"\xff\xfea\0\n\0\0\xd8").await;
    assert!(status == 400 && text.contains("line 2"), "{status} {text}");

    // More names than a built-in zone may have.
    let mut oversized = soa.to_owned();
    for name in 0..10_003 {
        writeln!(oversized, "n{name} 1 A 192.0.2.1").unwrap();
    }
    let Response { status, body: text } = fixture.import(PROJECT_ZONE, oversized).await;
    assert!(text.contains("10000 names"), "{status} {text}");
    assert_eq!(fixture.export(PROJECT_ZONE).await, before);
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_import_reports_its_transaction_count() {
    let Some(fixture) = ZoneFileFixture::new().await else {
        return;
    };
    let mut file = "$TTL 60\n@ SOA ns h 1 2 3 4 5\n".to_owned();
    for name in 0..1000 {
        writeln!(file, "n{name} A 192.0.2.{}", name % 250).unwrap();
    }

    // A dry run reports the counts, but leaves the zone empty.
    let path = format!("/v1/zones/{PROJECT_ZONE}/file?dry_run=true");
    let body = Some(("text/dns", file.clone().into_bytes()));
    let Response { status, body: text } = fixture
        .server
        .send(
            &fixture.cluster.pki,
            "PUT",
            &path,
            Some(&fixture.root_token),
            body,
        )
        .await;
    assert_eq!(status, 200, "{text}");
    let dry: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        counts(&dry),
        Counts {
            added: 1000,
            passed_over: 1,
            transactions: 1,
            ..Counts::default()
        }
    );
    assert_eq!(dry["dry_run"], Value::Bool(true));
    // The export of an empty zone has `$ORIGIN`, the SOA and the NS.
    let empty_zone_lines = 3;
    assert_eq!(
        fixture.export(PROJECT_ZONE).await.lines().count(),
        empty_zone_lines
    );

    // The real import reports the same counts. Repeating it writes nothing.
    assert_eq!(
        counts(&fixture.import_ok(PROJECT_ZONE, &file).await),
        Counts {
            added: 1000,
            passed_over: 1,
            transactions: 1,
            ..Counts::default()
        }
    );
    assert_eq!(
        fixture.export(PROJECT_ZONE).await.lines().count(),
        empty_zone_lines + 1000
    );
    assert_eq!(
        counts(&fixture.import_ok(PROJECT_ZONE, &file).await),
        Counts {
            unchanged: 1000,
            passed_over: 1,
            ..Counts::default()
        }
    );
    check_concurrent_imports(&fixture, &file).await;
    fixture.server.stop().await;
}

/// Two concurrent imports either run one after the other, or one fails with 409 and succeeds when it is
/// repeated. They are never mixed. `file` must have 1000 addresses in `192.0.2.0/24`.
async fn check_concurrent_imports(fixture: &ZoneFileFixture, file: &str) {
    let nets = ["198.51.100.", "203.0.113."];
    let files = nets.map(|net| file.replace("192.0.2.", net));
    let (first, second) = tokio::join!(
        fixture.import(PROJECT_ZONE, files[0].clone()),
        fixture.import(PROJECT_ZONE, files[1].clone())
    );
    for (Response { status, body: text }, file) in [&first, &second].into_iter().zip(&files) {
        assert!(*status == 200 || *status == 409, "{status} {text}");
        if *status == 409 {
            fixture.import_ok(PROJECT_ZONE, file).await;
        }
    }
    let after = fixture.export(PROJECT_ZONE).await;
    let is_unmixed = nets.iter().any(|net| after.matches(net).count() == 1000);
    assert!(is_unmixed, "{after}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_creates_the_zone_and_reports_what_it_did() {
    let Some(fixture) = ZoneFileFixture::new().await else {
        return;
    };
    // The file has an SOA and an NS, and includes `hosts`, which generates `h1.lab` and `h2.lab`. Three
    // records cannot be imported: `glue.test.` (line 5), the NSEC (line 6), and the WINS record (line 2 of
    // `hosts`).
    let file = "$TTL 60\n@ SOA ns h 2026122501 2 3 4 5\n@ NS ns\n$INCLUDE hosts lab\nglue.test. A 192.0.2.9\n@ NSEC ns A\n";
    let mut request = json!({"file": file, "includes": {"hosts": "$GENERATE 1-2 h$ A 192.0.2.$\n@ WINS x"}});

    // Without `create`, the zone must exist.
    assert_eq!(
        fixture
            .post_import(&fixture.root_token, request.clone())
            .await
            .status,
        404
    );

    // An operator may not create zones. An administrator's dry run shows the four new records, but creates no
    // zone.
    request["create"] = json!(true);
    request["dry_run"] = json!(true);
    assert_eq!(
        fixture
            .post_import(&fixture.operator_token, request.clone())
            .await
            .status,
        404
    );
    let planned = fixture
        .post_import(&fixture.root_token, request.clone())
        .await
        .body;
    assert_eq!(planned["diff"].as_array().unwrap().len(), 4, "{planned}");
    assert_eq!(fixture.server.dig(&["example.com", "SOA"]).status, "REFUSED");

    // The real import creates the zone, and reports the lines that it skipped.
    request["dry_run"] = json!(false);
    let report = fixture
        .post_import(&fixture.root_token, request.clone())
        .await
        .body;
    assert_eq!(
        counts(&report),
        Counts {
            added: 3,
            transactions: 1,
            ..Counts::default()
        }
    );
    assert_eq!(report["created"], json!(true));
    let skipped_notes = report["skipped"].as_array().unwrap();
    let skipped: Vec<Value> = skipped_notes
        .iter()
        .map(|note| json!([note["file"], note["lines"]]))
        .collect();
    // The NSEC record, the name outside the zone, and the WINS record. `null` is the main file.
    assert_eq!(json!(skipped), json!([[null, [6]], [null, [5]], ["hosts", [2]]]));
    assert_eq!(
        fixture.server.dig(&["h2.lab.example.com", "+short"]).text,
        "192.0.2.2\n"
    );
    assert!(
        fixture
            .server
            .dig(&["example.com", "SOA"])
            .text
            .contains(" 2026122501 ")
    );

    // Now that the zone exists, the operator may import into it.
    assert_eq!(
        counts(&fixture.post_import(&fixture.operator_token, request).await.body),
        Counts {
            unchanged: 3,
            ..Counts::default()
        }
    );
    check_incomplete_files(&fixture).await;
    check_samples_round_trip(&fixture).await;
    fixture.server.stop().await;
}

/// Without an SOA, a file may change and add records but not delete RRsets. Expects that `example.com` has
/// the addresses of `h1.lab` and `h2.lab`.
async fn check_incomplete_files(fixture: &ZoneFileFixture) {
    // This file would delete `h2.lab`.
    let fragment = "h1.lab 60 A 192.0.2.7\n";
    assert_eq!(
        fixture
            .post_import(&fixture.root_token, json!({"file": fragment}))
            .await
            .status,
        400
    );

    // With both names, it only changes one address.
    let all_rrsets = json!({"file": format!("{fragment}h2.lab A 192.0.2.2\n"), "dry_run": true});
    let diff = [
        "-h1.lab.example.com. 60 IN A 192.0.2.1",
        "+h1.lab.example.com. 60 IN A 192.0.2.7",
    ];
    assert_eq!(
        fixture.post_import(&fixture.root_token, all_rrsets).await.body["diff"],
        json!(diff)
    );

    // A file without any record of the zone is refused.
    for empty in ["", "; nothing\n", "www.example.org. 60 A 192.0.2.1\n"] {
        assert_eq!(
            fixture
                .post_import(&fixture.root_token, json!({"file": empty}))
                .await
                .status,
            400
        );
    }

    // A file with only an SOA is accepted, and the zone keeps its NS record.
    fixture
        .import_ok("example.com", "@ 60 SOA ns h 1 2 3 4 5\n")
        .await;
    assert_eq!(
        fixture.server.dig(&["example.com", "NS", "+short"]).text,
        "ns.example.com.\n"
    );
}

/// Imports each sample file, and checks that the export equals the parsed file. The tests of flashdns-core
/// compare the parser with named-compilezone.
async fn check_samples_round_trip(fixture: &ZoneFileFixture) {
    let apex = "example.com".parse().unwrap();
    let samples = concat!(env!("CARGO_MANIFEST_DIR"), "/../flashdns-core/tests/zonefiles");
    let dirs = ["bind", "other"].map(|kind| std::fs::read_dir(format!("{samples}/{kind}")).unwrap());
    for entry in dirs.into_iter().flatten() {
        let path = entry.unwrap().path();
        let bytes = std::fs::read(&path).unwrap();
        let text = zonefile::decode(&bytes).unwrap();
        if path.extension().unwrap() != "zone" || text.contains("$INCLUDE") {
            continue;
        }
        let Response { status, body: reply } = fixture.import("example.com", bytes).await;
        assert_eq!(status, 200, "{path:?}: {reply}");

        // The import drops the records that a DNSSEC signer generates.
        let parsed = ZoneFile::read(&text, &apex).unwrap();
        let mut names = parsed.names().clone();
        for (name, sets) in &mut names {
            sets.retain(|set| !zonefile::is_generated_by_signer(&apex, name, set.rtype()));
        }
        let expected = ZoneFile::new(apex.clone(), parsed.soa().clone(), names).write();
        assert_eq!(
            without_serial(&fixture.export("example.com").await),
            without_serial(&expected),
            "{path:?}"
        );
    }
}
