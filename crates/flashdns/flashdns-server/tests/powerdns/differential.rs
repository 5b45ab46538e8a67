//! Sends the requests of `requests.txt` to Debian's pdns-server and to FlashDNS, and compares the responses.
//!
//! Each line of that file is `METHOD PATH [BODY]`, or `DIG NAME TYPE` to compare DNS answers. A line may have
//! a prefix: `~` compares only the status, and `!404/422 ` states a known difference, with the status of
//! PowerDNS first.

use std::{fs::File, net::SocketAddr, process::Command};

use serde_json::{Map, Value, json};

use super::{Daemon, PowerDnsFixture, SERVER_PATH, has_programs};
use crate::common::{Response, dig, free_port};

const SCHEMA: &str = "/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql";
const TEST_ZONE_PATH: &str = "zones/example.org.";
/// In a request, a path that starts with this letter refers to [`TEST_ZONE_PATH`].
const TEST_ZONE: &str = "Z";
/// The requests set only timestamps below this value. Larger ones come from a server's clock.
const REQUEST_TIMESTAMP_LIMIT: u64 = 100;

/// How the two responses to a request are compared.
enum Comparison<'a> {
    StatusAndBody,
    StatusOnly,
    /// The servers are known to differ. The statuses must be these, written as `POWERDNS/FLASHDNS`.
    KnownStatuses(&'a str),
}

/// One line of `requests.txt`.
enum Step<'a> {
    Dig {
        name: &'a str,
        rtype: &'a str,
    },
    Http {
        method: &'a str,
        path: &'a str,
        body: &'a str,
        comparison: Comparison<'a>,
    },
}

impl<'a> Step<'a> {
    fn parse(line: &'a str) -> Self {
        let (comparison, request) = if let Some(rest) = line.strip_prefix('!') {
            let (statuses, request) = rest.split_once(' ').unwrap();
            (Comparison::KnownStatuses(statuses), request)
        } else if let Some(request) = line.strip_prefix('~') {
            (Comparison::StatusOnly, request)
        } else {
            (Comparison::StatusAndBody, line)
        };
        let (method, arguments) = request.split_once(' ').unwrap();
        if method == "DIG" {
            let (name, rtype) = arguments.split_once(' ').unwrap();
            return Self::Dig { name, rtype };
        }
        let (path, body) = arguments.split_once(' ').unwrap_or((arguments, ""));
        Self::Http {
            method,
            path,
            body,
            comparison,
        }
    }
}

/// The API and DNS endpoints of one of the two servers being compared.
struct Peer {
    client: reqwest::Client,
    url: String,
    key: String,
    dns: SocketAddr,
}

impl Peer {
    /// Sends a request without a content type, as curl does, and returns the status and the normalized body.
    /// A relative `path` starts at [`SERVER_PATH`].
    async fn send(&self, method: &str, path: &str, body: &str) -> Response<Value> {
        let path = match path.strip_prefix(TEST_ZONE) {
            Some(rest) => format!("{SERVER_PATH}/{TEST_ZONE_PATH}{rest}"),
            None if path.starts_with('/') => path.to_owned(),
            None => format!("{SERVER_PATH}/{path}"),
        };
        let request = self
            .client
            .request(method.parse().unwrap(), format!("{}{path}", self.url));
        let response = request
            .header("X-API-Key", &self.key)
            .body(body.to_owned())
            .send()
            .await
            .unwrap();
        let status = response.status().as_u16();
        let text = response.text().await.unwrap();
        let mut value = serde_json::from_str(&text).unwrap_or_else(|_| zone_file_records(&text));
        normalize(&mut value);
        Response { status, body: value }
    }

    /// Returns the response code and the answer section of a DNS query, as one text.
    fn dns_answer(&self, name: &str, rtype: &str) -> String {
        let output = dig(self.dns, &[name, rtype, "+norecurse"]);
        format!("{:?}", (output.status, output.answer))
    }
}

/// Converts a body that is not JSON, which is a zone file, to a list of its records with single spaces.
fn zone_file_records(text: &str) -> Value {
    let records: Vec<String> = text
        .lines()
        .filter(|line| !line.starts_with('$'))
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    json!(records)
}

/// Removes the differences between the two servers that Hearth's user guide documents. Also sorts lists,
/// because PowerDNS does not preserve their order.
fn normalize(value: &mut Value) {
    match value {
        Value::Array(items) => {
            items.iter_mut().for_each(normalize);
            items.sort_by_key(Value::to_string);
        }
        Value::Object(fields) => {
            mask_server_dependent_fields(fields);
            drop_uncompared_fields(fields);
            fields.sort_keys();
            fields.values_mut().for_each(normalize);
        }
        Value::String(text) => mask_soa_serial(text),
        _ => {}
    }
}

/// Replaces each value that depends on the server or its clock with whether it is a number.
fn mask_server_dependent_fields(fields: &mut Map<String, Value>) {
    for field in [
        "serial",
        "edited_serial",
        "notified_serial",
        "version",
        "modified_at",
    ] {
        let Some(value) = fields.get_mut(field) else {
            continue;
        };
        let is_from_request = field == "modified_at" && value.as_u64().unwrap() < REQUEST_TIMESTAMP_LIMIT;
        if !is_from_request {
            *value = json!(value.is_number());
        }
    }
}

fn drop_uncompared_fields(fields: &mut Map<String, Value>) {
    match fields.get("type").and_then(Value::as_str) {
        Some("Zone") => fields.retain(|field, _| field != "type"),
        Some("Cryptokey") => fields.retain(|field, _| field != "id" && field != "privatekey"),
        _ => {}
    }

    // Compare only the DS records whose third field, the digest type, is SHA-256.
    const SHA_256: &str = "2";
    if let Some(Value::Array(ds_records)) = fields.get_mut("ds") {
        ds_records.retain(|ds| ds.as_str().unwrap().split(' ').nth(2) == Some(SHA_256));
    }
}

/// Masks the serial if `text` is an SOA record.
fn mask_soa_serial(text: &mut String) {
    let mut words: Vec<&str> = text.split(' ').collect();
    if let [.., mailbox, serial, _refresh, _retry, _expire, _minimum] = &mut words[..]
        && mailbox.ends_with('.')
        && serial.parse::<u32>().is_ok()
    {
        *serial = "SERIAL";
        *text = words.join(" ");
    }
}

async fn start_powerdns(fixture: &PowerDnsFixture) -> (Daemon, Peer) {
    let directory = fixture.cluster.pki.dir.path();
    let database = directory.join("pdns.sqlite3");
    let created = Command::new("sqlite3")
        .arg(&database)
        .stdin(File::open(SCHEMA).unwrap())
        .status();
    assert!(created.unwrap().success());
    let dns_port = free_port();
    let api_port = free_port();

    // An empty `--security-poll-suffix` stops PowerDNS from polling powerdns.com.
    let options = format!(
        "--no-config --launch=gsqlite3 --gsqlite3-dnssec --gsqlite3-pragma-synchronous=0 --local-address=127.0.0.1 \
         --local-port={dns_port} --api --api-key=key --webserver-port={api_port} --security-poll-suffix= --disable-syslog \
         --cache-ttl=0 --query-cache-ttl=0 --negquery-cache-ttl=0 --dnssec-key-cache-ttl=0 --zone-metadata-cache-ttl=0"
    );
    let mut command = Command::new("/usr/sbin/pdns_server");
    command.args(options.split(' '));
    command.arg(format!("--gsqlite3-database={}", database.display()));
    command.arg(format!("--socket-dir={}", directory.display()));
    let peer = Peer {
        client: fixture.cluster.pki.browser(),
        url: format!("http://127.0.0.1:{api_port}"),
        key: "key".to_owned(),
        dns: ([127, 0, 0, 1], dns_port).into(),
    };
    (Daemon::start(&mut command, api_port).await, peer)
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_match_powerdns() {
    if !has_programs(&["pdns_server", "sqlite3"]) {
        return;
    }
    let Some(fixture) = PowerDnsFixture::new().await else {
        return;
    };
    let (_daemon, powerdns) = start_powerdns(&fixture).await;
    let flashdns = Peer {
        client: powerdns.client.clone(),
        url: format!("https://127.0.0.1:{}", fixture.server.api.port()),
        key: fixture.cluster_admin_key.clone(),
        dns: fixture.server.dns,
    };

    // Fill in the file's two placeholders: a text that is too long for one TXT string, and an unused port.
    let requests = include_str!("requests.txt").replace("LONG", &"A".repeat(400));
    let requests = requests.replace("NOTIFY_PORT", &free_port().to_string());
    let mut differences = Vec::new();
    for line in requests
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        differences.extend(run_line(&powerdns, &flashdns, line).await);
    }
    fixture.server.stop().await;
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Runs one line of `requests.txt` on both servers, and returns a description of each difference.
async fn run_line(powerdns: &Peer, flashdns: &Peer, line: &str) -> Vec<String> {
    let mut differences = Vec::new();
    let mut compare = |expected: String, actual: String| {
        if expected != actual {
            differences.push(format!(
                "{line:.200}\n  PowerDNS: {expected}\n  FlashDNS: {actual}"
            ));
        }
    };
    match Step::parse(line) {
        Step::Dig { name, rtype } => {
            compare(powerdns.dns_answer(name, rtype), flashdns.dns_answer(name, rtype));
        }
        Step::Http {
            method,
            path,
            body,
            comparison,
        } => {
            let expected = powerdns.send(method, path, body).await;
            let actual = flashdns.send(method, path, body).await;
            let is_error = actual.status >= 400;
            assert!(
                !is_error || actual.body["error"].is_string(),
                "{line}: {actual:?}"
            );

            // Error messages are worded differently, so their bodies are not compared.
            let ignores_body = is_error || matches!(comparison, Comparison::StatusOnly);
            if let Comparison::KnownStatuses(statuses) = comparison {
                compare(
                    statuses.to_owned(),
                    format!("{}/{}", expected.status, actual.status),
                );
            } else if expected.status != actual.status || !ignores_body {
                compare(status_and_body(&expected), status_and_body(&actual));
            }

            // After a change, both servers must hold the same zone.
            if method != "GET" {
                let expected = powerdns.send("GET", TEST_ZONE, "").await;
                let actual = flashdns.send("GET", TEST_ZONE, "").await;
                let is_missing_on_both = expected.status == 404 && actual.status == 404;
                if !is_missing_on_both {
                    compare(status_and_body(&expected), status_and_body(&actual));
                }
            }
        }
    }
    differences
}

fn status_and_body(response: &Response<Value>) -> String {
    format!("{} {}", response.status, response.body)
}
