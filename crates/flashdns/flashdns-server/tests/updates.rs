//! Tests of dynamic updates with `nsupdate`: the permissions of the key's principal, prerequisites, error
//! codes and record comparison.
//!
//! The principal is the user who created the TSIG key. Each project has a subdomain of the cluster's domain,
//! such as `p.hearth.internal` for the project `p`.

use std::{
    io::Write,
    net::{TcpStream, UdpSocket},
    time::Duration,
};

use flashdns_core::{Rtype, Transport};

use crate::common::{Response, RunningServer, TestCluster, dig_until, installed, nsupdate, skip, wire};
use iam_client::{Node, Role, testing::TestWorld};
use serde_json::{Value, json};

/// The script line that sends an update to the zone of the project `p`.
const ZONE_LINE: &str = "zone p.hearth.internal";
/// The output of `nsupdate` when the server accepts an update.
const ACCEPTED: &str = "";

fn fqdn(name: &str) -> String {
    format!("{name}.p.hearth.internal.")
}

/// A server, with the tokens of the cluster's administrator (`root`), and of an operator and a viewer of `p`.
struct UpdateFixture {
    cluster: TestCluster,
    server: RunningServer,
    root_token: String,
    operator_token: String,
    viewer_token: String,
}

/// A key in the format of nsupdate's `-y` option: `ALGORITHM:NAME:SECRET`.
type KeyArgument = String;

impl UpdateFixture {
    async fn new() -> Option<Self> {
        if !installed("nsupdate") {
            skip("nsupdate is not installed (apt install bind9-dnsutils)");
            return None;
        }
        let cluster = TestCluster::new()?;
        cluster.wait_until_ready().await;
        let iam = TestWorld::new().unwrap();
        let project_node = Node::Project(iam.project("p").unwrap());
        let token = |name: &str, role, node| {
            let user = iam.user(name).unwrap();
            iam.bind(user, role, node);
            iam.dns_keys_token(user).unwrap()
        };
        let root_token = token("root", Role::Admin, Node::Root);
        let operator_token = token("operator", Role::Operator, project_node);
        let viewer_token = token("viewer", Role::Viewer, project_node);

        // The server needs a seal key to encrypt the secrets of TSIG keys.
        let mut config = cluster.config(cluster.data.path().to_owned());
        let seal_key_path = cluster.pki.dir.path().join("seal.key");
        std::fs::write(&seal_key_path, [7; 32]).unwrap();
        config.flashdns.seal_key_file = Some(seal_key_path);
        let server = cluster.serve_config(&config, Some(iam.authorizer())).await;
        server.wait_until_serving().await;
        Some(Self {
            cluster,
            server,
            root_token,
            operator_token,
            viewer_token,
        })
    }

    async fn create_key(&self, token: &str, name: &str) -> KeyArgument {
        let Response { status, body: text } = self
            .server
            .call(
                &self.cluster.pki,
                "POST",
                "/v1/keys",
                Some(token),
                Some(json!({"name": name})),
            )
            .await;
        assert_eq!(status, 201, "{text}");
        let created: Value = serde_json::from_str(&text).unwrap();
        format!("hmac-sha256:{name}:{}", created["secret"].as_str().unwrap())
    }

    /// Runs `nsupdate` with the script `lines`, and returns its output.
    fn update(&self, key: Option<&str>, transport: Transport, lines: &str) -> String {
        nsupdate(self.server.dns, key, transport, lines)
    }

    #[track_caller]
    fn assert_accepted(&self, key: &str, script: &str) {
        assert_eq!(
            self.update(Some(key), Transport::Udp, script),
            ACCEPTED,
            "{script}"
        );
    }

    #[track_caller]
    fn assert_rejected(&self, key: &str, script: &str, rcode: &str) {
        let output = self.update(Some(key), Transport::Udp, script);
        assert!(
            output.contains(rcode),
            "{script}\nexpected `{rcode}`, got `{output}`"
        );
    }

    fn answers(&self, args: &[&str]) -> Vec<String> {
        self.server.dig(args).answer
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nsupdate_is_limited_to_the_principals_permissions() {
    let Some(fixture) = UpdateFixture::new().await else {
        return;
    };
    let operator_key = fixture.create_key(&fixture.operator_token, "operator.").await;
    let root_key = fixture.create_key(&fixture.root_token, "root.").await;
    let viewer_key = fixture.create_key(&fixture.viewer_token, "viewer.").await;

    // The prerequisite checks need a name in another project: a running VM in the project `default`.
    fixture.cluster.publish("vm", &["10.77.0.9"]).await;
    dig_until(
        fixture.server.dns,
        &["vm.default.hearth.internal", "A"],
        |answer| answer.answer.len() == 1,
    )
    .await;

    // The operator gives `www` two addresses, one over UDP and one over TCP.
    let add = format!("{ZONE_LINE}\nupdate add {} 60 A 192.0.2.1", fqdn("www"));
    fixture.assert_accepted(&operator_key, &add);
    let add_second = format!("{ZONE_LINE}\nupdate add {} 60 A 192.0.2.2", fqdn("www"));
    assert_eq!(
        fixture.update(Some(&operator_key), Transport::Tcp, &add_second),
        ACCEPTED
    );
    // Without a `zone` line, nsupdate looks up the SOA, and sends the update to the cluster's domain.
    fixture.assert_accepted(
        &operator_key,
        &format!("update add {} 60 TXT \"a b\"", fqdn("txt")),
    );
    // A CNAME beside other records is ignored without an error (RFC 2136, 3.4.2.2).
    let conflicting_cname = format!("{ZONE_LINE}\nupdate add {} 60 CNAME x.", fqdn("www"));
    fixture.assert_accepted(&operator_key, &conflicting_cname);

    // An update needs a key whose owner may change the name.
    let unsigned_output = fixture.update(None, Transport::Udp, &add);
    assert!(unsigned_output.contains("REFUSED"), "{unsigned_output}");
    fixture.assert_rejected(&viewer_key, &add, "REFUSED");

    // These checks build on each other's records, so their order matters.
    check_names_outside_the_project(&fixture, &operator_key, &root_key);
    check_prerequisites(&fixture, &operator_key, &root_key);
    check_only_accepted_updates_are_served(&fixture);
    check_deletions(&fixture, &operator_key);
    check_large_updates(&fixture, &operator_key);
    check_deleted_key_is_refused(&fixture, &operator_key, &add).await;

    // Six signed updates got REFUSED: the viewer's, four in `check_names_outside_the_project`, and one in
    // `check_prerequisites`.
    let refused = fixture
        .server
        .metric(&fixture.cluster.pki, "flashdns_updates_total{rcode=\"REFUSED\"}")
        .await;
    assert!(refused >= 6, "{refused}");
    fixture.server.stop().await;
}

fn check_names_outside_the_project(fixture: &UpdateFixture, operator_key: &str, root_key: &str) {
    // The operator has a role only in `p`.
    let add_to_other_project = "update add x.q.hearth.internal. 60 A 192.0.2.1";
    let add_to_domain = "update add x.hearth.internal. 60 A 192.0.2.1";
    fixture.assert_rejected(operator_key, add_to_other_project, "REFUSED");
    fixture.assert_rejected(operator_key, add_to_domain, "REFUSED");
    fixture.assert_accepted(root_key, add_to_domain);
    fixture.assert_accepted(
        root_key,
        "update add 8.0.77.10.in-addr.arpa. 60 PTR x.hearth.internal.",
    );

    // Even the administrator cannot add a DNAME to the apex of the cluster's domain or to a wildcard.
    for name in ["hearth.internal.", "*.hearth.internal."] {
        fixture.assert_rejected(
            root_key,
            &format!("update add {name} 60 DNAME x.example."),
            "REFUSED",
        );
    }

    let add_to_unknown_zone = "zone example.\nupdate add a.example. 60 A 192.0.2.1";
    fixture.assert_rejected(root_key, add_to_unknown_zone, "NOTAUTH");
    fixture.assert_rejected(operator_key, &format!("{ZONE_LINE}\n{add_to_domain}"), "NOTZONE");
}

/// Expects that `www` has the addresses 192.0.2.1 and 192.0.2.2. Adds the name `new`.
fn check_prerequisites(fixture: &UpdateFixture, operator_key: &str, root_key: &str) {
    let www = fqdn("www");
    let add_third = format!("update add {www} 60 A 192.0.2.3");
    for (unmet_prerequisite, rcode) in [
        (format!("nxdomain {www}"), "YXDOMAIN"),
        (format!("yxdomain {}", fqdn("none")), "NXDOMAIN"),
        (format!("nxrrset {www} A"), "YXRRSET"),
        (format!("yxrrset {www} MX"), "NXRRSET"),
        // The whole RRset must match, and `www` has a second address.
        (format!("yxrrset {www} A 192.0.2.1"), "NXRRSET"),
    ] {
        let script = format!("{ZONE_LINE}\nprereq {unmet_prerequisite}\n{add_third}");
        fixture.assert_rejected(operator_key, &script, rcode);
    }

    let new = fqdn("new");
    let all_met = format!(
        "{ZONE_LINE}\n\
         prereq yxrrset {www} A 192.0.2.2\n\
         prereq yxrrset {www} A 192.0.2.1\n\
         prereq yxdomain {www}\n\
         prereq nxdomain {new}\n\
         prereq nxrrset {www} MX\n\
         prereq yxrrset {www} A\n\
         update add {new} 60 A 192.0.2.9"
    );
    fixture.assert_accepted(operator_key, &all_met);

    // A prerequisite cannot probe another project's names.
    let script = format!("prereq yxdomain vm.default.hearth.internal.\n{add_third}");
    fixture.assert_rejected(operator_key, &script, "REFUSED");

    // A running VM's name counts as in use, although it has no stored records.
    let script = "prereq nxdomain vm.default.hearth.internal.\nupdate add y.hearth.internal. 60 A 192.0.2.3";
    fixture.assert_rejected(root_key, script, "YXDOMAIN");
}

/// The earlier checks added `www`, `new` and the PTR record. The third address of `www` and the name `y` were
/// only in rejected updates.
fn check_only_accepted_updates_are_served(fixture: &UpdateFixture) {
    assert_eq!(
        fixture.answers(&["www.p.hearth.internal", "A"]),
        [
            "www.p.hearth.internal. 60 IN A 192.0.2.1",
            "www.p.hearth.internal. 60 IN A 192.0.2.2"
        ]
    );
    assert_eq!(fixture.answers(&["new.p.hearth.internal", "A"]).len(), 1);
    assert_eq!(fixture.answers(&["8.0.77.10.in-addr.arpa", "PTR"]).len(), 1);
    assert_eq!(fixture.answers(&["y.hearth.internal", "A"]).len(), 0);
}

/// Deletes one record, a record set, a whole name and a name that never existed. The last script replaces the
/// addresses of `www` in one message.
fn check_deletions(fixture: &UpdateFixture, operator_key: &str) {
    let www = fqdn("www");
    for script in [
        format!("{ZONE_LINE}\nupdate delete {www} A 192.0.2.1"),
        format!("{ZONE_LINE}\nupdate delete {} TXT", fqdn("txt")),
        format!("{ZONE_LINE}\nupdate delete {}", fqdn("new")),
        format!("{ZONE_LINE}\nupdate delete {} A", fqdn("never")),
        format!(
            "{ZONE_LINE}\nupdate delete {www} A\nupdate add {www} 7 A 192.0.2.77\nupdate add {www} 7 AAAA ::1"
        ),
    ] {
        fixture.assert_accepted(operator_key, &script);
    }
    assert_eq!(
        fixture.answers(&["www.p.hearth.internal", "A"]),
        ["www.p.hearth.internal. 7 IN A 192.0.2.77"]
    );
    for name in ["txt", "new"] {
        assert_eq!(
            fixture.server.dig(&[&fqdn(name), "TXT"]).status,
            "NXDOMAIN",
            "{name}"
        );
    }
}

/// One update may change more than a hundred names.
fn check_large_updates(fixture: &UpdateFixture, operator_key: &str) {
    let many_adds: String = (0..120)
        .map(|n| format!("\nupdate add n{n}.{} 60 A 192.0.2.1", fqdn("m")))
        .collect();
    assert_eq!(
        fixture.update(
            Some(operator_key),
            Transport::Tcp,
            &format!("{ZONE_LINE}{many_adds}")
        ),
        ACCEPTED
    );
    assert_eq!(fixture.answers(&["n119.m.p.hearth.internal", "A"]).len(), 1);
    let larger_script = format!(
        "{ZONE_LINE}{many_adds}\nupdate add last.{} 60 A 192.0.2.1",
        fqdn("m")
    );
    assert_eq!(
        fixture.update(Some(operator_key), Transport::Tcp, &larger_script),
        ACCEPTED
    );
}

/// A deleted key can no longer make changes.
async fn check_deleted_key_is_refused(fixture: &UpdateFixture, operator_key: &str, add: &str) {
    let deletion = fixture
        .server
        .call(
            &fixture.cluster.pki,
            "DELETE",
            "/v1/keys/operator.",
            Some(&fixture.operator_token),
            None,
        )
        .await;
    assert_eq!(deletion.status, 204);
    assert_ne!(fixture.update(Some(operator_key), Transport::Udp, add), ACCEPTED);
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_updates_change_nothing_and_do_not_crash_the_server() {
    let Some(fixture) = UpdateFixture::new().await else {
        return;
    };
    let key = fixture.create_key(&fixture.root_token, "root.").await;
    // Add one record, which must still be served at the end.
    assert_eq!(
        fixture.update(
            Some(&key),
            Transport::Udp,
            "update add a.hearth.internal. 60 A 192.0.2.1"
        ),
        ACCEPTED
    );

    // Every unsigned update is rejected, whatever its shape.
    let zone_section = wire::question("hearth.internal", Rtype::SOA);
    let header = |counts: [u16; 4]| {
        // Two bytes of ID and two of flags precede the counts.
        let mut message = vec![1, 2, wire::OPCODE_UPDATE << 3, 0];
        message.extend(counts.iter().flat_map(|count| count.to_be_bytes()));
        message
    };
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(fixture.server.dns).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut reply = [0; 512];

    // The header's counts of zones, prerequisites, updates and additional records. Each message is also sent
    // cut off at every length.
    for counts in [
        [1, 0, 0, 0],
        [1, 65_535, 0, 0],
        [1, 0, 65_535, 0],
        [0, 0, 0, 0],
        [65_535, 0, 0, 0],
        [1, 0, 0, 65_535],
    ] {
        let message = [header(counts), zone_section.clone()].concat();
        for end in wire::HEADER_BYTES..=message.len() {
            socket.send(&message[..end]).unwrap();
            let length = socket.recv(&mut reply).unwrap();
            assert!(
                length >= wire::HEADER_BYTES && wire::is_response_to(wire::OPCODE_UPDATE, &reply),
                "{counts:?}"
            );
            let rcode = wire::rcode(&reply);
            assert!(
                matches!(rcode, wire::FORMERR | wire::REFUSED | wire::NOTAUTH),
                "{counts:?} {rcode}"
            );
        }
    }

    // Over TCP, send an unsigned update of almost the maximum size, which announces 5000 prerequisites.
    let mut stream = TcpStream::connect(fixture.server.dns).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut large = [header([1, 5000, 0, 0]), zone_section.clone()].concat();
    while large.len() < 65_000 {
        // The prerequisite that the zone's name is in use: a pointer to that name, type ANY, class ANY, TTL 0
        // and no data.
        large.extend(b"\xc0\x0c\0\xff\0\xff\0\0\0\0\0\0");
    }
    stream
        .write_all(&u16::try_from(large.len()).unwrap().to_be_bytes())
        .unwrap();
    stream.write_all(&large).unwrap();
    let reply = wire::read_framed(&mut stream).unwrap();
    assert!(reply.len() >= wire::HEADER_BYTES);
    assert!(wire::is_response_to(wire::OPCODE_UPDATE, &reply));
    assert_eq!(wire::rcode(&reply), wire::REFUSED);
    assert_eq!(fixture.answers(&["a.hearth.internal", "A"]).len(), 1);
    fixture.server.stop().await;
}

/// A server that ignored case in all bytes of the record data would confuse some numbers. The test uses two
/// such pairs: the ports 8001 and 8033, and the preferences 70 and 102. On the wire, the numbers of each pair
/// differ only in the bit that separates upper-case from lower-case letters.
#[tokio::test(flavor = "multi_thread")]
async fn names_in_record_data_compare_without_case_and_numbers_exactly() {
    let Some(fixture) = UpdateFixture::new().await else {
        return;
    };
    let key = fixture.create_key(&fixture.operator_token, "operator.").await;
    let name = "app.p.hearth.internal.";
    // In the scripts below, `@` stands for `name`.
    let update = |lines: &str| {
        let script = format!("zone p.hearth.internal\n{}", lines.replace('@', name));
        fixture.update(Some(&key), Transport::Tcp, &script)
    };
    let records = |rtype: &str| {
        let text = fixture.server.dig(&[name, rtype, "+short", "+tcp"]).text;
        let mut lines: Vec<String> = text.lines().map(str::to_lowercase).collect();
        lines.sort();
        lines
    };

    // Deleting port 8001 leaves port 8033.
    let mut services: Vec<String> = (8000..8100)
        .map(|port| format!("0 0 {port} h.example."))
        .collect();
    let adds: Vec<String> = services
        .iter()
        .map(|data| format!("add @ 60 SRV {data}"))
        .collect();
    assert_eq!(update(&adds.join("\n")), ACCEPTED);
    assert_eq!(records("SRV"), services);
    assert_eq!(update("delete @ SRV 0 0 8001 H.Example."), ACCEPTED);
    services.retain(|data| data != "0 0 8001 h.example.");
    assert_eq!(records("SRV"), services);

    // The preference must match exactly. The letter case of the host does not matter.
    assert_eq!(update("add @ 60 MX 70 Mail.Example."), ACCEPTED);
    assert_eq!(
        update("prereq yxrrset @ MX 102 Mail.Example."),
        "update failed: NXRRSET"
    );
    assert_eq!(
        update("prereq yxrrset @ MX 70 mail.example.\nprereq yxrrset @ MX 70 MAIL.example."),
        ACCEPTED
    );
    assert_eq!(
        update("delete @ MX 102 Mail.Example.\nadd @ 60 MX 70 MAIL.EXAMPLE."),
        ACCEPTED
    );
    assert_eq!(records("MX"), ["70 mail.example."]);

    // TXT records that differ in case are two records. KX records whose hosts differ in case are one.
    assert_eq!(
        update("add @ 60 TXT a\nadd @ 60 TXT A\nadd @ 60 KX 1 A.example.\nadd @ 60 KX 1 a.example."),
        ACCEPTED
    );
    assert_eq!(records("TXT").len(), 2);
    assert_eq!(records("KX").len(), 1);
    check_rest_api_ignores_case(&fixture, name).await;
    assert_eq!(records("MX"), Vec::<String>::new());
    fixture.server.stop().await;
}

/// The REST API finds a record regardless of the letter case that an update used. Expects that `name` has the
/// record `MX 70 mail.example.` in mixed or upper case, and deletes it.
async fn check_rest_api_ignores_case(fixture: &UpdateFixture, name: &str) {
    let path = "/v1/zones/p.hearth.internal/records";
    let call = async |method: &str, path: &str, body: Option<Value>| {
        fixture
            .server
            .call(
                &fixture.cluster.pki,
                method,
                path,
                Some(&fixture.operator_token),
                body,
            )
            .await
            .status
    };
    let duplicate = json!({"name": name, "type": "MX", "data": "70 mail.example."});
    assert_eq!(call("POST", path, Some(duplicate)).await, 409);
    assert_eq!(
        call(
            "DELETE",
            &format!("{path}/{name}/MX?data=102%20mail.example."),
            None
        )
        .await,
        404
    );
    assert_eq!(
        call(
            "DELETE",
            &format!("{path}/{name}/MX?data=70%20mail.example."),
            None
        )
        .await,
        204
    );
}
