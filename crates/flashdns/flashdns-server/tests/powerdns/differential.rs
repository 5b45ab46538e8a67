//! Sends the requests of `requests.txt` to Debian's pdns-server and to FlashDNS, and compares the responses.
//!
//! Each line of that file is `METHOD PATH [BODY]`, or `DIG NAME TYPE` to compare DNS answers. A line may have
//! a prefix: `~` compares only the status, and `!404/422 ` states a known difference, with the status of
//! PowerDNS first.

use std::{fs::File, net::SocketAddr, process::Command};

use serde_json::{Value, json};

use super::{Daemon, PowerDnsFixture, SERVER_PATH, has_programs};
use crate::common::{Response, dig, free_port};

const SCHEMA: &str = "/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql";
const ZONE_PATH: &str = "zones/example.org.";

/// The API and DNS endpoints of one of the two servers being compared.
struct Peer {
    client: reqwest::Client,
    url: String,
    key: String,
    dns: SocketAddr,
}

impl Peer {
    /// Sends a request without a content type, as curl does, and returns the status and the normalized body.
    /// A leading `Z` in `path` stands for the test zone. Other relative paths start at [`SERVER_PATH`].
    async fn send(&self, method: &str, path: &str, body: &str) -> Response<Value> {
        let path = match path.strip_prefix('Z') {
            Some(rest) => format!("{SERVER_PATH}/{ZONE_PATH}{rest}"),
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

    fn answer(&self, name: &str, rtype: &str) -> (String, Vec<String>) {
        let answer = dig(self.dns, &[name, rtype, "+norecurse"]);
        (answer.status, answer.answer)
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
                // The requests set only timestamps below 100, and these are compared. Other values depend on
                // the server or its clock, so compare only whether they are numbers.
                let is_from_request = field == "modified_at" && value.as_u64().unwrap() < 100;
                if !is_from_request {
                    *value = json!(value.is_number());
                }
            }
            match fields.get("type").and_then(Value::as_str) {
                Some("Zone") => fields.retain(|field, _| field != "type"),
                Some("Cryptokey") => fields.retain(|field, _| field != "id" && field != "privatekey"),
                _ => {}
            }

            // Compare only the DS records with digest type 2, SHA-256.
            if let Some(Value::Array(digests)) = fields.get_mut("ds") {
                digests.retain(|ds| ds.as_str().unwrap().split(' ').nth(2) == Some("2"));
            }
            fields.sort_keys();
            fields.values_mut().for_each(normalize);
        }
        Value::String(text) => {
            // Mask the serial in an SOA record, which ends with the mailbox, the serial and four timers.
            let mut words: Vec<&str> = text.split(' ').collect();
            if let [.., mailbox, serial, _, _, _, _] = &mut words[..]
                && mailbox.ends_with('.')
                && serial.parse::<u32>().is_ok()
            {
                *serial = "SERIAL";
                *text = words.join(" ");
            }
        }
        _ => {}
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

    // Fill in the file's two placeholders.
    let requests = include_str!("requests.txt").replace("LONG", &"A".repeat(400));
    let requests = requests.replace("NOTIFY_PORT", &free_port().to_string());
    let mut differences = Vec::new();
    for line in requests
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        // `known_difference` holds the two expected statuses, as `POWERDNS/FLASHDNS`.
        let (known_difference, request) = match line.strip_prefix('!').and_then(|rest| rest.split_once(' ')) {
            Some((statuses, request)) => (Some(statuses), request),
            None => (None, line.trim_start_matches('~')),
        };
        let mut words = request.splitn(3, ' ');
        let method = words.next().unwrap_or_default();
        let path = words.next().unwrap_or_default();
        let body = words.next().unwrap_or_default();
        let mut compare = |expected: String, actual: String| {
            if expected != actual {
                differences.push(format!(
                    "{line:.200}\n  PowerDNS: {expected}\n  FlashDNS: {actual}"
                ));
            }
        };

        if method == "DIG" {
            let name = path;
            let rtype = body;
            compare(
                format!("{:?}", powerdns.answer(name, rtype)),
                format!("{:?}", flashdns.answer(name, rtype)),
            );
            continue;
        }
        let expected = powerdns.send(method, path, body).await;
        let actual = flashdns.send(method, path, body).await;
        assert!(
            actual.status < 400 || actual.body["error"].is_string(),
            "{line}: {actual:?}"
        );
        let format_response = |Response { status, body }: &Response<Value>| format!("{status} {body}");
        // Error messages are worded differently, so their bodies are not compared.
        let ignores_body = actual.status >= 400 || line.starts_with('~');
        let status_match_suffices = ignores_body && expected.status == actual.status;
        if let Some(known_statuses) = known_difference {
            compare(
                known_statuses.to_owned(),
                format!("{}/{}", expected.status, actual.status),
            );
        } else if !status_match_suffices {
            compare(format_response(&expected), format_response(&actual));
        }

        // After a change, both servers must hold the same zone.
        if method != "GET" {
            let expected = powerdns.send("GET", "Z", "").await;
            let actual = flashdns.send("GET", "Z", "").await;
            let is_missing_on_both = expected.status == 404 && actual.status == 404;
            if !is_missing_on_both {
                compare(format_response(&expected), format_response(&actual));
            }
        }
    }
    fixture.server.stop().await;
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
