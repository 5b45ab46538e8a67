//! Tests of the PowerDNS API: with direct requests, with octoDNS, lego and certbot, and in comparison with
//! PowerDNS itself.

mod acme;
mod differential;
mod limits;
mod order;

use std::{
    fmt::Write,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
};

use crate::common::{Response, RunningServer, TestCluster, WAIT_TIMEOUT, installed, skip};
use iam_client::{Node, Role, testing::TestWorld};
use plasmavmc_dns::names::PublishedName;
use serde_json::{Value, json};
use test_env::wait;

/// The built-in zone of the project `p`.
const ZONE: &str = "p.hearth.internal.";
const SERVER_PATH: &str = "/api/v1/servers/localhost";

fn has_programs(programs: &[&str]) -> bool {
    for program in programs {
        if !installed(program) {
            skip(&format!("{program} is not installed; see scripts/packages"));
            return false;
        }
    }
    true
}

/// A third-party server process that is killed on drop.
struct Daemon(Child);

impl Daemon {
    /// Spawns `command`, and waits until it listens on `port`.
    async fn start(command: &mut Command, port: u16) -> Self {
        let mut daemon = Self(
            command
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        );
        wait::until_async(&format!("{command:?} listens"), WAIT_TIMEOUT, async || {
            let connected = tokio::net::TcpStream::connect(("127.0.0.1", port)).await;
            assert!(
                connected.is_ok() || daemon.0.try_wait().unwrap().is_none(),
                "{command:?} has exited"
            );
            connected
        })
        .await;
        daemon
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A server with the project `p`, and an API key for each kind of user. The operator and the viewer have
/// their roles in `p`.
struct PowerDnsFixture {
    cluster: TestCluster,
    server: RunningServer,
    operator_key: String,
    viewer_key: String,
    project_admin_key: String,
    cluster_admin_key: String,
    /// A bearer token, for creating more keys.
    project_admin_token: String,
}

/// Creates a TSIG key, and returns it as `NAME:SECRET`. In that form it is also a key for the PowerDNS API.
async fn create_key(cluster: &TestCluster, server: &RunningServer, token: &str, request: Value) -> String {
    let name = request["name"].as_str().unwrap().to_owned();
    let Response { status, body: text } = server
        .call(&cluster.pki, "POST", "/v1/keys", Some(token), Some(request))
        .await;
    assert_eq!(status, 201, "{text}");
    let created: Value = serde_json::from_str(&text).unwrap();
    format!("{name}:{}", created["secret"].as_str().unwrap())
}

impl PowerDnsFixture {
    async fn new() -> Option<Self> {
        let cluster = TestCluster::new()?;
        cluster.wait_until_ready().await;
        let iam = TestWorld::new().unwrap();
        let project_node = Node::Project(iam.project("p").unwrap());
        let token = |name: &str, role, node| {
            let user = iam.user(name).unwrap();
            iam.bind(user, role, node);
            iam.dns_keys_token(user).unwrap()
        };
        let operator_token = token("operator", Role::Operator, project_node);
        let viewer_token = token("viewer", Role::Viewer, project_node);
        let project_admin_token = token("owner", Role::Admin, project_node);
        let cluster_admin_token = token("root", Role::Admin, Node::Root);
        let mut config = cluster.config(cluster.data.path().to_owned());
        let seal_key_path = cluster.pki.dir.path().join("seal.key");
        std::fs::write(&seal_key_path, [7; 32]).unwrap();
        config.flashdns.seal_key_file = Some(seal_key_path);
        let server = cluster.serve_config(&config, Some(iam.authorizer())).await;
        server.wait_until_serving().await;
        let key =
            async |token: &str, name: &str| create_key(&cluster, &server, token, json!({"name": name})).await;
        Some(Self {
            operator_key: key(&operator_token, "tools").await,
            viewer_key: key(&viewer_token, "looks").await,
            project_admin_key: key(&project_admin_token, "owner").await,
            cluster_admin_key: key(&cluster_admin_token, "admin").await,
            project_admin_token,
            cluster,
            server,
        })
    }

    /// Creates another API key for the project's administrator.
    async fn create_project_admin_key(&self, request: Value) -> String {
        create_key(&self.cluster, &self.server, &self.project_admin_token, request).await
    }

    async fn call(&self, key: &str, method: &str, path: &str, body: Option<Value>) -> Response<Value> {
        let ca = self.cluster.pki.dir.path().join("ca.crt");
        let tls = hearth_service::tls::anonymous_client_config(&ca).unwrap();
        let client = hearth_service::http_client::direct_with_tls(&tls)
            .build()
            .unwrap();
        let url = format!("https://127.0.0.1:{}{path}", self.server.api.port());
        let mut request = client
            .request(method.parse().unwrap(), url)
            .header("X-API-Key", key);
        if let Some(body) = body {
            request = request.json(&body);
        }
        let reply = request.send().await.unwrap();
        let status = reply.status().as_u16();
        let text = reply.text().await.unwrap();
        Response {
            status,
            body: serde_json::from_str(&text).unwrap_or(Value::String(text)),
        }
    }

    /// Patches [`ZONE`] as the operator.
    async fn patch(&self, rrsets: Value) -> Response<Value> {
        let path = format!("{SERVER_PATH}/zones/{ZONE}");
        self.call(
            &self.operator_key,
            "PATCH",
            &path,
            Some(json!({ "rrsets": rrsets })),
        )
        .await
    }

    fn dig_short(&self, name: &str, rtype: &str) -> String {
        let name = format!("{name}.{ZONE}");
        self.server.dig(&[&name, rtype, "+short"]).text
    }
}

/// Builds an RRset change that sets `contents`, or deletes the RRset if `contents` is empty.
fn rrset_change(name: &str, rtype: &str, contents: &[&str]) -> Value {
    let records: Vec<Value> = contents
        .iter()
        .map(|content| json!({"content": content, "disabled": false}))
        .collect();
    let kind = if contents.is_empty() { "DELETE" } else { "REPLACE" };
    json!({"name": format!("{name}.{ZONE}"), "type": rtype, "ttl": 60, "changetype": kind, "records": records})
}

#[tokio::test(flavor = "multi_thread")]
async fn patch_is_atomic() {
    let Some(fixture) = PowerDnsFixture::new().await else {
        return;
    };
    // The checks run in this order, because later ones use the records of earlier ones.
    check_api_key_is_required(&fixture).await;
    check_valid_patches(&fixture).await;
    check_invalid_patches(&fixture).await;
    check_absent_records_differ_from_empty(&fixture).await;
    check_replacement_by_cname(&fixture).await;
    let zone_path = format!("{SERVER_PATH}/zones/{ZONE}");
    check_rrsets_round_trip(&fixture, &zone_path).await;
    check_endpoint_statuses(&fixture, &zone_path).await;
    fixture.server.stop().await;
}

async fn check_api_key_is_required(fixture: &PowerDnsFixture) {
    let Response { status, body: server } = fixture
        .call(&fixture.operator_key, "GET", SERVER_PATH, None)
        .await;
    assert_eq!(status, 200);
    assert_eq!(server["daemon_type"], json!("authoritative"));

    // `tools` is the name of the operator's key. Its secret is missing, malformed or wrong here.
    for key in ["", "tools", "tools:x", "tools:AAAA", "other:AAAA"] {
        let Response { status, body: error } = fixture.call(key, "GET", SERVER_PATH, None).await;
        assert!(
            status == 401 && error["error"].is_string(),
            "{key}: {status} {error}"
        );
    }
}

/// A valid patch is served when the call returns.
async fn check_valid_patches(fixture: &PowerDnsFixture) {
    let rrsets = [
        rrset_change("www", "A", &["192.0.2.1", "192.0.2.2"]),
        rrset_change("www", "TXT", &["\"a b\""]),
        rrset_change("mail", "MX", &["10 www.p.hearth.internal."]),
    ];
    assert_eq!(fixture.patch(json!(rrsets)).await.status, 204);
    assert_eq!(fixture.dig_short("www", "A").lines().count(), 2);
    assert_eq!(fixture.dig_short("mail", "MX"), "10 www.p.hearth.internal.\n");

    // An ALIAS is answered with its target's addresses, until it is deleted.
    let alias = rrset_change("site", "ALIAS", &["www.p.hearth.internal."]);
    assert_eq!(fixture.patch(json!([alias])).await.status, 204);
    assert_eq!(fixture.dig_short("site", "A").lines().count(), 2);
    assert_eq!(
        fixture
            .patch(json!([rrset_change("site", "ALIAS", &[])]))
            .await
            .status,
        204
    );
    assert_eq!(fixture.dig_short("site", "A"), "");
}

/// One invalid RRset rejects the whole request.
async fn check_invalid_patches(fixture: &PowerDnsFixture) {
    for (invalid_rrset, expected_message) in [
        (rrset_change("x", "A", &["192.0.2"]), "192.0.2"),
        (rrset_change("x.other", "A", &["bad"]), "bad"),
        (rrset_change("www", "CNAME", &["x.example."]), "CNAME"),
        (rrset_change("x", "NOTYPE", &["1"]), "NOTYPE"),
        (
            json!({"name": "www.example.", "type": "A", "changetype": "DELETE"}),
            "not in the zone",
        ),
        (rrset_change("x", "CNAME", &["www"]), "parsed as 'www.'"),
        (
            rrset_change("x", "TXT", &["v=spf1 -all"]),
            "Not in expected format",
        ),
    ] {
        let Response { status, body: error } = fixture
            .patch(json!([rrset_change("good", "A", &["192.0.2.9"]), invalid_rrset]))
            .await;
        let text = error["error"].as_str().unwrap_or_default();
        assert!(
            status == 422 && text.contains(expected_message),
            "{expected_message}: {status} {error}"
        );
        assert_eq!(fixture.dig_short("good", "A"), "");
    }
}

/// One request can replace other types with a CNAME, even if the CNAME comes before the deletions.
async fn check_replacement_by_cname(fixture: &PowerDnsFixture) {
    let swap = [
        rrset_change("www", "CNAME", &["x.example."]),
        rrset_change("www", "A", &[]),
        rrset_change("www", "TXT", &[]),
    ];
    assert_eq!(fixture.patch(json!(swap)).await.status, 204);
    assert_eq!(fixture.dig_short("www", "CNAME"), "x.example.\n");
}

/// Expects the MX at `mail` and the CNAME at `www` from the earlier checks.
async fn check_rrsets_round_trip(fixture: &PowerDnsFixture, zone_path: &str) {
    let zone_body = fixture
        .call(&fixture.operator_key, "GET", zone_path, None)
        .await
        .body;
    let mut types: Vec<&str> = zone_body["rrsets"]
        .as_array()
        .unwrap()
        .iter()
        .map(|set| set["type"].as_str().unwrap())
        .collect();
    types.sort_unstable();
    assert_eq!(types, ["CNAME", "MX", "NS", "SOA"]);

    // Sending the RRsets back unchanged is a no-op, even for those that the server generates. The project's
    // zone shares the domain's serial, so the domain's SOA would show a change.
    let unchanged: Vec<Value> = zone_body["rrsets"]
        .as_array()
        .unwrap()
        .iter()
        .map(|set| {
            let mut set = set.clone();
            set["changetype"] = json!("REPLACE");
            set
        })
        .collect();
    let soa_before = fixture.server.dig(&["hearth.internal", "SOA", "+short"]).text;
    assert_eq!(fixture.patch(json!(unchanged)).await.status, 204);
    assert_eq!(
        fixture.server.dig(&["hearth.internal", "SOA", "+short"]).text,
        soa_before
    );

    // The server manages the NS records of a project's zone.
    let new_ns = json!([{"name": ZONE, "type": "NS", "ttl": 5, "changetype": "REPLACE",
        "records": [{"content": "ns.example.", "disabled": false}]}]);
    assert_eq!(fixture.patch(new_ns).await.status, 422);
}

/// A change without `records` never deletes an RRset; only an empty list or `DELETE` does.
async fn check_absent_records_differ_from_empty(fixture: &PowerDnsFixture) {
    let comments = json!([{"content": "ticket 7", "account": "ops"}]);
    let other_records = json!([{"content": "192.0.2.9"}]);
    let original_address = "192.0.2.7\n";
    let no_change = "No change for RRset kept.p.hearth.internal. IN A";

    // Restores the original address of `kept`, then sends a change with these fields.
    let reset_and_patch = async |changetype: &str, fields: &Value| {
        let reset = json!([rrset_change("kept", "A", &["192.0.2.7"])]);
        assert_eq!(fixture.patch(reset).await.status, 204);
        let mut rrset = fields.clone();
        rrset["name"] = json!(format!("kept.{ZONE}"));
        rrset["type"] = json!("A");
        rrset["changetype"] = json!(changetype);
        fixture.patch(json!([rrset])).await
    };

    // A change of only the comments keeps the records.
    for fields in [
        json!({"comments": comments}),
        json!({"comments": []}),
        json!({"comments": comments, "records": null, "ttl": 5}),
    ] {
        let Response { status, body } = reset_and_patch("REPLACE", &fields).await;
        assert_eq!(status, 204, "{fields}: {body}");
        assert_eq!(fixture.dig_short("kept", "A"), original_address, "{fields}");
    }

    // A change with neither comments nor valid records is refused.
    for (fields, expected_error) in [
        (json!({}), no_change),
        (json!({"ttl": 5}), no_change),
        // The misspelled field is ignored.
        (json!({"ttl": 5, "record": other_records}), no_change),
        (json!({"ttl": 5, "records": null, "comments": null}), no_change),
        (json!({"ttl": 5, "records": {}}), "records"),
        (
            json!({"ttl": 5, "records": [{"contents": "192.0.2.9"}]}),
            "content",
        ),
    ] {
        let Response { status, body } = reset_and_patch("REPLACE", &fields).await;
        assert_eq!(status, 422, "{fields}: {body}");
        let error = body["error"].as_str().unwrap_or_default();
        assert!(error.contains(expected_error), "{fields}: {body}");
        assert_eq!(fixture.dig_short("kept", "A"), original_address, "{fields}");
    }

    // An empty list of records deletes the RRset, as `DELETE` does.
    for (changetype, fields) in [
        ("REPLACE", json!({"ttl": 5, "records": []})),
        ("DELETE", json!({})),
        ("DELETE", json!({"records": null, "comments": null, "ttl": null})),
    ] {
        let Response { status, body } = reset_and_patch(changetype, &fields).await;
        assert_eq!(status, 204, "{fields}: {body}");
        assert_eq!(fixture.dig_short("kept", "A"), "", "{fields}");
    }
}

async fn check_endpoint_statuses(fixture: &PowerDnsFixture, zone_path: &str) {
    let operator = &fixture.operator_key;
    let viewer = &fixture.viewer_key;
    let zones_path = format!("{SERVER_PATH}/zones");
    let assert_status = async |key: &str, method: &str, path: &str, body: Option<Value>, expected: u16| {
        let response = fixture.call(key, method, path, body).await;
        assert_eq!(response.status, expected, "{method} {path}: {}", response.body);
    };
    assert_status(operator, "GET", &zones_path, None, 200).await;
    assert_status(operator, "GET", &format!("{SERVER_PATH}/config"), None, 200).await;
    assert_status(operator, "GET", "/api/v1/servers/other/zones", None, 404).await;
    assert_status(operator, "GET", &format!("{zones_path}/example."), None, 404).await;
    assert_status(
        operator,
        "GET",
        &format!("{zones_path}/hearth.internal."),
        None,
        403,
    )
    .await;

    let existing_zone = json!({"name": ZONE});
    assert_status(operator, "POST", &zones_path, Some(existing_zone), 409).await;
    let zone_without_kind = json!({"name": "example."});
    assert_status(operator, "POST", &zones_path, Some(zone_without_kind), 422).await;
    // A built-in zone cannot be deleted.
    assert_status(operator, "DELETE", zone_path, None, 422).await;

    assert_status(operator, "GET", &format!("{zone_path}/export"), None, 200).await;
    assert_status(operator, "PUT", &format!("{zone_path}/notify"), None, 200).await;
    assert_status(viewer, "PUT", &format!("{zone_path}/notify"), None, 403).await;
    assert_status(operator, "GET", &format!("{zone_path}/metadata"), None, 200).await;
    assert_status(operator, "GET", &format!("{zone_path}/cryptokeys"), None, 200).await;
    assert_status(viewer, "GET", zone_path, None, 200).await;

    // Even an empty patch needs the permission to write, and the `rrsets` field.
    assert_status(viewer, "PATCH", zone_path, Some(json!({"rrsets": []})), 403).await;
    assert_status(operator, "PATCH", zone_path, Some(json!({"rrsets": []})), 204).await;
    assert_status(operator, "PATCH", zone_path, Some(json!({})), 422).await;
}

/// Returns the directory of a Python environment with octoDNS and its PowerDNS provider, and creates it if
/// necessary. Reports a skip and returns `None` if that fails.
fn octodns_environment() -> Option<PathBuf> {
    if let Some(dir) = std::env::var_os("HEARTH_OCTODNS") {
        return Some(dir.into());
    }
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("octodns");
    let program = dir.join("bin/octodns-sync");
    if program.is_file() {
        return Some(dir);
    }
    let succeeds = |command: &mut Command| {
        command
            .output()
            .is_ok_and(|output: Output| output.status.success())
    };
    let is_installed = succeeds(Command::new("python3").args(["-m", "venv"]).arg(&dir))
        && succeeds(Command::new(dir.join("bin/pip")).args([
            "install",
            "--quiet",
            "--timeout",
            "20",
            "octodns==1.22.0",
            "octodns-powerdns==1.2.0",
        ]));
    if is_installed {
        return Some(dir);
    }
    skip("octodns and octodns-powerdns cannot be installed from PyPI (python3 -m venv, pip)");
    None
}

/// Runs octodns-sync for one zone, whose `records` are in octoDNS's YAML format. Returns the log.
fn run_octodns(fixture: &PowerDnsFixture, octodns: &Path, zone: &str, records: &str) -> String {
    // Any other zone has to be created first, which an operator may not do.
    let api_key = if zone == ZONE {
        &fixture.operator_key
    } else {
        &fixture.project_admin_key
    };
    let dir = tempfile::tempdir().unwrap();
    let config = json!({
        "providers": {
            "files": {"class": "octodns.provider.yaml.YamlProvider", "directory": dir.path(), "enforce_order": false},
            "hearth": {
                "class": "octodns_powerdns.PowerDnsProvider", "scheme": "https", "host": "localhost",
                "port": fixture.server.api.port(), "ssl_verify": fixture.cluster.pki.dir.path().join("ca.crt"),
                "api_key": api_key,
            },
        },
        "zones": {zone: {"sources": ["files"], "targets": ["hearth"]}},
    });
    let file = dir.path().join("config.json");
    std::fs::write(&file, config.to_string()).unwrap();
    std::fs::write(dir.path().join(format!("{zone}yaml")), records).unwrap();
    let output = Command::new(octodns.join("bin/octodns-sync"))
        .args(["--doit", "--force", "--config-file"])
        .arg(&file)
        // octoDNS's HTTP library would prefer these variables to `ssl_verify`.
        .env_remove("REQUESTS_CA_BUNDLE")
        .env_remove("CURL_CA_BUNDLE")
        .env("NO_PROXY", "*")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn octodns_creates_and_changes_a_zone_of_2000_names() {
    if test_env::requires_full("octoDNS with 2000 names") {
        return;
    }
    let Some(octodns) = octodns_environment() else {
        return;
    };
    let Some(fixture) = PowerDnsFixture::new().await else {
        return;
    };
    // The key is too long for one TXT string, so it must be split.
    let dkim_key = "A".repeat(400);
    // The first round creates 2000 addresses, an NS, an MX and a TXT set. The second changes all addresses
    // and the NS set.
    for (network, nameserver) in [("10.1", "ns2"), ("10.2", "ns3")] {
        let mut records = format!(
            "'':\n  - {{type: NS, values: [ns1.example.net., {nameserver}.example.net.]}}\n  \
             - {{type: MX, value: {{exchange: mail.example.org., preference: 10}}}}\n\
             s._domainkey:\n  type: TXT\n  value: v=DKIM1\\; k=rsa\\; p={dkim_key}\n"
        );
        for n in 0..2000 {
            writeln!(
                records,
                "h{n}.z{}: {{type: A, value: {network}.{}.{}}}",
                n % 7,
                n / 250,
                n % 250
            )
            .unwrap();
        }
        let answer = |name, rtype| fixture.server.dig(&[name, rtype, "+short"]).text;
        let first = run_octodns(&fixture, &octodns, "example.org.", &records);
        assert!(
            first.contains("Creates=2003") || first.contains("Updates=2001"),
            "{first}"
        );
        assert_eq!(answer("h1999.z4.example.org", "A"), format!("{network}.7.249\n"));
        assert!(answer("example.org", "NS").contains(nameserver));
        let dkim = answer("s._domainkey.example.org", "TXT");
        assert_eq!(
            dkim.replace("\" \"", ""),
            format!("\"v=DKIM1; k=rsa; p={dkim_key}\"\n")
        );

        // Another run with the same records changes nothing.
        let soa = answer("example.org", "SOA");
        let second = run_octodns(&fixture, &octodns, "example.org.", &records);
        assert!(second.contains("No changes were planned"), "{second}");
        assert_eq!(answer("example.org", "SOA"), soa);
    }

    // The cluster's domain lists only its SOA and NS. The name server's default addresses are hidden,
    // because no tool can delete them.
    let domain = fixture
        .call(
            &fixture.cluster_admin_key,
            "GET",
            &format!("{SERVER_PATH}/zones/hearth.internal."),
            None,
        )
        .await
        .body;
    assert_eq!(domain["rrsets"].as_array().unwrap().len(), 2, "{domain}");
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn octodns_syncs_a_zone_with_its_files() {
    let Some(octodns) = octodns_environment() else {
        return;
    };
    let Some(fixture) = PowerDnsFixture::new().await else {
        return;
    };
    publish_vm_name(&fixture).await;
    let sync = |records: &str| run_octodns(&fixture, &octodns, ZONE, records);

    // Records of several types, a TXT record that is too long for one string, and 150 addresses.
    let typed_records = "---\nwww:\n  - type: A\n    values: [192.0.2.1, 192.0.2.2]\n  - type: TXT\n    value: v=spf1 -all\n\
                   mail:\n  type: MX\n  value: {exchange: www.p.hearth.internal., preference: 10}\n\
                   alias:\n  type: CNAME\n  value: www.p.hearth.internal.\n\
                   _sip._tcp:\n  type: SRV\n  value: {port: 5060, priority: 1, target: www.p.hearth.internal., weight: 2}\n\
                   caa:\n  type: CAA\n  value: {flags: 0, tag: issue, value: ca.example}\n\
                   '*.wild':\n  type: AAAA\n  value: 2001:db8::1\n";
    let mut records = format!(
        "{typed_records}s._domainkey: {{type: TXT, value: p={}}}\n",
        "A".repeat(400)
    );
    for n in 0..150 {
        writeln!(records, "h{n}: {{type: A, value: 192.0.2.{n}}}").unwrap();
    }

    // The first run creates the records, and the second finds nothing to do.
    let first = sync(&records);
    assert!(first.contains("Create"), "{first}");
    assert_eq!(fixture.dig_short("www", "A").lines().count(), 2, "{first}");
    assert_eq!(fixture.dig_short("x.wild", "AAAA"), "2001:db8::1\n");
    let second = sync(&records);
    assert!(second.contains("No changes were planned"), "{second}");

    // Replace types at existing names, and delete the other names.
    let third =
        sync("---\nwww:\n  type: CNAME\n  value: mail.example.\nalias:\n  type: A\n  value: 192.0.2.9\n");
    assert!(third.contains("Delete") && third.contains("Create"), "{third}");
    assert_eq!(fixture.dig_short("www", "A"), "mail.example.\n");
    assert_eq!(fixture.dig_short("alias", "A"), "192.0.2.9\n");
    assert_eq!(fixture.dig_short("mail", "MX"), "");

    // The record of a running VM is hidden from octoDNS, so it is not deleted.
    assert_eq!(fixture.dig_short("vm", "A"), "10.77.0.9\n");
    fixture.server.stop().await;
}

async fn publish_vm_name(fixture: &PowerDnsFixture) {
    let vm = PublishedName {
        project: "p".parse().unwrap(),
        name: "vm".parse().unwrap(),
        vm: "0190d0c0-0000-7000-8000-000000000001".parse().unwrap(),
        addresses: vec!["10.77.0.9".parse().unwrap()],
        ttl_s: 30,
        network: 0,
    };
    fixture
        .cluster
        .store
        .put(vm.key(), vm.value().unwrap())
        .await
        .unwrap();
}
