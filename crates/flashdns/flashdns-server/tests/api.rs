//! Tests of the REST API: which requests are rejected, and what DNS serves after a change.
//!
//! The cluster's domain is `hearth.internal`. The projects `p` and `q` each have a built-in zone below it,
//! such as `p.hearth.internal`.

use std::{collections::BTreeMap, path::Path, time::Duration};

use crate::common::{Response, RunningServer, TestCluster, TestRng};
use iam_client::{Node, Role, testing::TestWorld};
use serde_json::{Value, json};

#[test]
fn committed_openapi_file_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../openapi/flashdns.json");
    let actual = flashdns_server::openapi_json().unwrap();
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &actual).unwrap();
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == actual,
        "openapi/flashdns.json is stale; run this test with UPDATE_EXPECT=1"
    );
    let lint_findings = hearth_api::lint(&serde_json::from_str(&actual).unwrap());
    assert_eq!(lint_findings, [""; 0]);
}

/// Bearer tokens, keyed by user name.
struct UserTokens(BTreeMap<&'static str, String>);

impl UserTokens {
    /// Creates the projects `p` and `q`, an operator and an admin of `p`, and an admin of the whole cluster.
    fn new(iam: &TestWorld) -> Self {
        let project_node = Node::Project(iam.project("p").unwrap());
        iam.project("q").unwrap();
        let users = [
            ("operator", Role::Operator, project_node),
            ("admin", Role::Admin, project_node),
            ("root-admin", Role::Admin, Node::Root),
        ];
        let tokens = users.map(|(name, role, node)| {
            let user = iam.user(name).unwrap();
            iam.bind(user, role, node);
            (name, iam.token(user).unwrap())
        });
        Self(tokens.into())
    }

    /// Returns the user's token in the optional form that `RunningServer::call` takes.
    fn token(&self, name: &str) -> Option<&str> {
        Some(&self.0[name])
    }
}

/// Returns `None` if the test must be skipped because `dig` is not installed.
async fn start_api_server() -> Option<(TestCluster, RunningServer, UserTokens)> {
    let cluster = TestCluster::new()?;
    cluster.wait_until_ready().await;
    let iam = TestWorld::new().unwrap();
    let user_tokens = UserTokens::new(&iam);
    let server = cluster
        .serve_with(cluster.data.path().to_owned(), Some(iam.authorizer()))
        .await;
    server.wait_until_serving().await;
    Some((cluster, server, user_tokens))
}

fn sample_name_in(zone: &str) -> String {
    let label = if zone == "hearth.internal." { "www" } else { "x" };
    format!("{label}.{zone}")
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_served_when_the_call_returns() {
    let Some((cluster, server, user_tokens)) = start_api_server().await else {
        return;
    };
    let operator = user_tokens.token("operator");
    let records_path = "/v1/zones/p.hearth.internal/records";
    let create = |record: Value| server.call(&cluster.pki, "POST", records_path, operator, Some(record));
    for (rtype, data) in [
        ("A", "192.0.2.1"),
        ("A", "192.0.2.2"),
        ("AAAA", "2001:db8::1"),
        ("MX", "10 mail.p.hearth.internal."),
        ("TXT", "\"v=spf1 -all\""),
        ("TYPE65280", "\\# 2 abcd"),
    ] {
        let record = json!({"name": "www.p.hearth.internal", "type": rtype, "ttl_s": 60, "data": data});
        let Response { status, body: text } = create(record).await;
        assert_eq!(status, 201, "{text}");
    }
    let answer = server.dig(&["www.p.hearth.internal", "A"]);
    let expected = [
        "www.p.hearth.internal. 60 IN A 192.0.2.1",
        "www.p.hearth.internal. 60 IN A 192.0.2.2",
    ];
    assert_eq!(answer.answer, expected);
    assert_eq!(
        server
            .dig(&["www.p.hearth.internal", "TYPE65280", "+short"])
            .text
            .trim(),
        "\\# 2 ABCD"
    );

    // A wildcard CNAME is followed: the answer has the CNAME and both addresses.
    let wildcard =
        json!({"name": "*.apps.p.hearth.internal", "type": "CNAME", "data": "www.p.hearth.internal"});
    assert_eq!(create(wildcard).await.status, 201);
    let answer = server.dig(&["a.b.apps.p.hearth.internal", "A"]);
    assert_eq!(answer.answer.len(), 3, "{}", answer.text);

    check_record_pages(&cluster, &server, operator, records_path).await;

    // `data` selects one record of a set for deletion. Deleting that record again finds nothing.
    let record_path = format!("{records_path}/www.p.hearth.internal/A?data=192.0.2.1");
    let delete = || server.call(&cluster.pki, "DELETE", &record_path, operator, None);
    assert_eq!(delete().await.status, 204);
    assert_eq!(delete().await.status, 404);
    assert_eq!(server.dig(&["www.p.hearth.internal", "A"]).answer.len(), 1);
    server.stop().await;
}

/// Expects two names in the zone: `*.apps` with one record, and `www` with six. `limit` counts names, so the
/// second page has all six records of `www`.
async fn check_record_pages(
    cluster: &TestCluster,
    server: &RunningServer,
    operator: Option<&str>,
    records_path: &str,
) {
    let text = server
        .call(
            &cluster.pki,
            "GET",
            &format!("{records_path}?limit=1"),
            operator,
            None,
        )
        .await
        .body;
    let page: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(page["records"].as_array().unwrap().len(), 1);
    assert_eq!(page["records"][0]["name"], "*.apps.p.hearth.internal.");
    let next = page["next_page"].as_str().unwrap();
    let path = format!("{records_path}?limit=1&page={next}");
    let text = server.call(&cluster.pki, "GET", &path, operator, None).await.body;
    let page: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(page["records"].as_array().unwrap().len(), 6);
    assert_eq!(page["next_page"], Value::Null);
}

#[derive(Debug, PartialEq, Eq)]
struct TaggedResponse {
    status: u16,
    /// Empty if the response has no ETag.
    etag: String,
    body: String,
}

const ZONE_PATH: &str = "/v1/zones/p.hearth.internal";

/// Calls the API with one user's token.
struct ApiClient<'a> {
    cluster: &'a TestCluster,
    server: &'a RunningServer,
    token: &'a str,
}

impl ApiClient<'_> {
    /// Sends `request` (`METHOD PATH`) with one extra header.
    async fn send_with_header(&self, request: &str, header: (&str, &str), body: &str) -> TaggedResponse {
        let Self {
            cluster,
            server,
            token,
        } = self;
        let (header_name, header_value) = header;
        let (method, path) = request.split_once(' ').unwrap();
        let url = format!("https://127.0.0.1:{}{path}", server.api.port());
        let request = cluster
            .pki
            .browser()
            .request(method.parse().unwrap(), url)
            .bearer_auth(token);
        let request = request
            .header("content-type", "application/json")
            .header(header_name, header_value);
        let reply = request.body(body.to_owned()).send().await.unwrap();
        let etag = reply
            .headers()
            .get("etag")
            .map(|etag| etag.to_str().unwrap().to_owned());
        TaggedResponse {
            status: reply.status().as_u16(),
            etag: etag.unwrap_or_default(),
            body: reply.text().await.unwrap(),
        }
    }

    async fn send(&self, request: &str, body: &str) -> TaggedResponse {
        // This header has no effect.
        self.send_with_header(request, ("accept", "*/*"), body).await
    }

    async fn send_if_match(&self, request: &str, etag: &str, body: &str) -> TaggedResponse {
        self.send_with_header(request, ("if-match", etag), body).await
    }

    async fn send_idempotent(&self, request: &str, key: &str, body: &str) -> TaggedResponse {
        self.send_with_header(request, ("idempotency-key", key), body)
            .await
    }

    async fn get_json(&self, path: &str) -> Value {
        let response = self.send(&format!("GET {path}"), "").await;
        serde_json::from_str(&response.body).unwrap()
    }
}

fn address_record(name: &str, address: &str) -> String {
    json!({"name": name, "type": "A", "data": address}).to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_preconditions_and_pages_follow_the_shared_conventions() {
    let Some((cluster, server, user_tokens)) = start_api_server().await else {
        return;
    };
    let api = ApiClient {
        cluster: &cluster,
        server: &server,
        token: user_tokens.token("root-admin").unwrap(),
    };

    // A retry with the same idempotency key gets the first response; without the key it gets 409.
    let create = format!("POST {ZONE_PATH}/records");
    let www = address_record("www.p.hearth.internal", "192.0.2.1");
    let first = api.send_idempotent(&create, "one", &www).await;
    assert_eq!(first.status, 201, "{first:?}");
    assert_eq!(api.send_idempotent(&create, "one", &www).await, first);
    assert_eq!(api.send(&create, &www).await.status, 409);

    // `If-Match` prevents deleting a record set that has changed since it was read.
    let set = format!("{ZONE_PATH}/records/www.p.hearth.internal/A");
    let read = format!("GET {set}");
    let delete = format!("DELETE {set}");
    let stale_etag = api.send(&read, "").await.etag;
    let second_address = address_record("www.p.hearth.internal", "192.0.2.2");
    assert_eq!(api.send(&create, &second_address).await.status, 201);
    assert_eq!(api.send_if_match(&delete, &stale_etag, "").await.status, 412);
    assert_eq!(api.get_json(&set).await["records"].as_array().unwrap().len(), 2);

    check_zone_file_etag(&api).await;

    // Unlike a zone file, a JSON body of 100 kB is too large.
    let oversized_json = www.clone() + &" ".repeat(100_000);
    assert_eq!(api.send(&create, &oversized_json).await.status, 413);

    // With the current ETag, the deletion succeeds.
    let current_etag = api.send(&read, "").await.etag;
    assert_eq!(api.send_if_match(&delete, &current_etag, "").await.status, 204);

    // Paging needs two names in the zone. The zone file has added `new`; add `www` again.
    assert_eq!(api.send(&create, &www).await.status, 201);
    check_paging(&api).await;
    check_history_times_agree(&api).await;
    check_idempotency_records(&cluster).await;
    check_powerdns_routes(&api).await;
    server.stop().await;
}

/// A zone file's ETag changes with its own zone, but not with other zones.
async fn check_zone_file_etag(api: &ApiClient<'_>) {
    let TaggedResponse {
        etag, body: mut file, ..
    } = api.send(&format!("GET {ZONE_PATH}/file"), "").await;
    // The padding makes the file larger than the limit for JSON bodies.
    file += &"; padding\n".repeat(10_000);
    file += "new.p.hearth.internal. 60 IN A 192.0.2.3\n";

    let create_in_other_zone = "POST /v1/zones/hearth.internal/records";
    let record = address_record("www.hearth.internal", "192.0.2.9");
    assert_eq!(api.send(create_in_other_zone, &record).await.status, 201);

    // The ETag is still valid after the change of the other zone. The import itself then makes it stale.
    let import = format!("PUT {ZONE_PATH}/file");
    assert_eq!(api.send_if_match(&import, &etag, &file).await.status, 200);
    assert_eq!(api.send_if_match(&import, &etag, &file).await.status, 412);

    // An import also accepts an idempotency key.
    assert_eq!(api.send_idempotent(&import, "two", &file).await.status, 200);
}

/// Paging through a list one item at a time gives the same items as one request.
async fn check_paging(api: &ApiClient<'_>) {
    for (path, field) in [
        ("/v1/zones".to_owned(), "zones"),
        (format!("{ZONE_PATH}/records"), "records"),
        (format!("{ZONE_PATH}/history"), "changes"),
    ] {
        let mut items = Vec::new();
        let mut page_parameter = String::new();
        loop {
            let page = api.get_json(&format!("{path}?limit=1{page_parameter}")).await;
            assert_eq!(page[field].as_array().unwrap().len(), 1, "{page}");
            items.push(page[field][0].clone());
            let Some(token) = page["next_page_token"].as_str() else {
                break;
            };
            page_parameter = format!("&page_token={token}");
        }
        assert!(items.len() > 1, "{path}");
        assert_eq!(api.get_json(&path).await[field], json!(items));
    }
}

/// A history entry has its time both in Unix seconds and in RFC 3339 format.
async fn check_history_times_agree(api: &ApiClient<'_>) {
    let change = &api.get_json(&format!("{ZONE_PATH}/history")).await["changes"][0];
    let created_at = hearth_service::clock::rfc3339(Duration::from_secs(change["when_s"].as_u64().unwrap()));
    assert_eq!(change["created_at"], json!(created_at));
}

/// Idempotency records must be stored outside `/flashdns/v1/`, because FlashDNS treats every key under that
/// watched prefix as DNS data. Expects that the idempotency keys `one` and `two` have been used.
async fn check_idempotency_records(cluster: &TestCluster) {
    let stored = cluster.store.list("/flashdns/").await.unwrap().kvs;
    let keys = stored
        .iter()
        .map(|kv| kv.key_text())
        .filter(|key| key.contains("/requests/") && !key.contains("/audit/"));
    let keys: Vec<_> = keys.collect();
    assert_eq!(keys.len(), 2, "one record for each idempotency key");
    assert!(!keys.iter().any(|key| key.starts_with("/flashdns/v1/")));
}

/// Hearth's reverse proxy derives its routes from the served OpenAPI document, so the document must list all
/// 21 paths of the PowerDNS API. That API does not accept a bearer token, and says so in its own error
/// format.
async fn check_powerdns_routes(api: &ApiClient<'_>) {
    let document = api.server.get(&api.cluster.pki, "/openapi.json").await;
    let document: Value = serde_json::from_str(&document).unwrap();
    let paths = document["paths"].as_object().unwrap();
    let powerdns: Vec<_> = paths
        .iter()
        .filter(|(path, _)| path.starts_with("/api"))
        .collect();
    assert_eq!(powerdns.len(), 21);
    for (path, methods) in powerdns {
        for method in methods.as_object().unwrap().keys() {
            let path = path
                .replace("{server}", "localhost")
                .replace("{zone}", "hearth.internal");
            let TaggedResponse { status, body, .. } =
                api.send(&format!("{} {path}", method.to_uppercase()), "").await;
            assert!(
                status == 401 && body.starts_with(r#"{"error":"invalid API key"#),
                "{path}: {status} {body}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_rejected_with_a_reason() {
    let Some((cluster, server, user_tokens)) = start_api_server().await else {
        return;
    };
    let root = user_tokens.token("root-admin");
    let create_record = |zone: &'static str, record: Value| {
        let path = format!("/v1/zones/{zone}/records");
        let server = &server;
        let pki = &cluster.pki;
        async move { server.call(pki, "POST", &path, root, Some(record)).await }
    };
    let project_zone = "p.hearth.internal";
    let txt = |name: &str| json!({"name": name, "type": "TXT", "data": "x"});

    // The same record cannot be created twice.
    let create_txt_at_a = || create_record(project_zone, txt("a.p.hearth.internal"));
    assert_eq!(create_txt_at_a().await.status, 201);
    assert_eq!(create_txt_at_a().await.status, 409);

    // The cases with status 201 are unusual but valid. They expect no particular message.
    for (zone, record, status, expected_message) in [
        // Names.
        (
            project_zone,
            txt("a.q.hearth.internal"),
            400,
            "is not in the zone",
        ),
        (project_zone, txt("p.hearth.internal"), 201, ""),
        (project_zone, txt("a..p.hearth.internal"), 400, "empty label"),
        (project_zone, txt("www"), 400, "is not in the zone"),
        (
            project_zone,
            txt("\u{0}.p.hearth.internal"),
            400,
            "invalid record name",
        ),
        (project_zone, txt("\\000.p.hearth.internal"), 201, ""),
        // The domain includes the project's names, so it has the record that was created above.
        ("hearth.internal", txt("a.p.hearth.internal"), 409, "already has"),
        ("hearth.internal", txt("ns.hearth.internal"), 201, ""),
        // Types, data and TTLs.
        (
            "hearth.internal",
            json!({"name": "hearth.internal", "type": "CNAME", "data": "x."}),
            400,
            "apex of the zone",
        ),
        (
            project_zone,
            json!({"name": "b.p.hearth.internal", "type": "SOA", "data": "x."}),
            400,
            "belongs at the zone apex",
        ),
        (
            "hearth.internal",
            json!({"name": "hearth.internal", "type": "DNAME", "data": "x."}),
            400,
            "apex of the zone",
        ),
        (
            project_zone,
            json!({"name": "b.p.hearth.internal", "type": "DNAME", "data": "x..y"}),
            400,
            "empty label",
        ),
        (
            project_zone,
            json!({"name": "b.p.hearth.internal", "type": "ANY", "data": "\\# 1 00"}),
            400,
            "cannot be stored",
        ),
        (
            project_zone,
            json!({"name": "b.p.hearth.internal", "type": "BOGUS", "data": "x"}),
            400,
            "not a record type",
        ),
        (
            project_zone,
            json!({"name": "b.p.hearth.internal", "type": "A", "data": "1.2.3"}),
            400,
            "IPv4",
        ),
        (
            project_zone,
            json!({"name": "b.p.hearth.internal", "type": "A", "data": "1.2.3.4\n$INCLUDE /x"}),
            400,
            "A",
        ),
        (
            project_zone,
            json!({"name": "b.p.hearth.internal", "type": "TXT", "data": "( a"}),
            400,
            "must be quoted",
        ),
        (
            project_zone,
            json!({"name": "b.p.hearth.internal", "type": "A", "ttl_s": 2147483648_u32, "data": "1.2.3.4"}),
            400,
            "2147483647",
        ),
        // `a` already has the TXT record.
        (
            project_zone,
            json!({"name": "a.p.hearth.internal", "type": "CNAME", "data": "x."}),
            412,
            "cannot coexist",
        ),
        (
            project_zone,
            json!({"name": "*.p.hearth.internal", "type": "NS", "data": "x."}),
            400,
            "wildcard",
        ),
        // An unknown field.
        (
            project_zone,
            json!({"name": "b.p.hearth.internal", "type": "A", "colour": 1, "data": "1.2.3.4"}),
            400,
            "colour",
        ),
    ] {
        let request_body = record.to_string();
        let Response {
            status: actual_status,
            body: text,
        } = create_record(zone, record).await;
        assert_eq!(actual_status, status, "{request_body}: {text}");
        assert!(text.contains(expected_message), "{request_body}: {text}");
    }

    let large = json!({"name": "b.p.hearth.internal", "type": "TXT", "data": "x".repeat(100_000)});
    assert_eq!(create_record(project_zone, large).await.status, 413);
    check_invalid_paths_and_methods(&cluster, &server, root).await;
    server.stop().await;
}

async fn check_invalid_paths_and_methods(cluster: &TestCluster, server: &RunningServer, root: Option<&str>) {
    for path in [
        "/v1/zones/%2e%2e/records",
        "/v1/zones/a%2Fb/records",
        "/v1/zones/%00/records",
        "/v1/nothing",
    ] {
        let Response { status, body: text } = server.call(&cluster.pki, "GET", path, root, None).await;
        assert!(status == 404 || status == 400, "{path}: {status} {text}");
    }
    assert_eq!(
        server
            .call(&cluster.pki, "PUT", "/v1/zones", root, None)
            .await
            .status,
        405
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn chainfire_outage_fails_changes_but_not_reads_or_queries() {
    let Some((mut cluster, server, user_tokens)) = start_api_server().await else {
        return;
    };
    cluster.chainfire.kill_all();
    let record = json!({"name": "a.p.hearth.internal", "type": "A", "data": "192.0.2.1"});
    let path = "/v1/zones/p.hearth.internal/records";
    let Response { status, body: text } = server
        .call(
            &cluster.pki,
            "POST",
            path,
            user_tokens.token("admin"),
            Some(record),
        )
        .await;
    assert!(status == 503 || status == 504, "{status}: {text}");
    let status = server
        .call(&cluster.pki, "GET", path, user_tokens.token("admin"), None)
        .await
        .status;
    assert_eq!(status, 200);
    assert_eq!(server.dig(&["hearth.internal", "SOA"]).status, "NOERROR");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_recorded_in_history_and_can_be_undone() {
    let Some((cluster, server, user_tokens)) = start_api_server().await else {
        return;
    };
    let admin = user_tokens.token("admin");
    let zone_path = "/v1/zones/p.hearth.internal.";
    let www = "www.p.hearth.internal";
    let add_address = async |data: &str| {
        let record = json!({"name": www, "type": "A", "data": data});
        let path = format!("{zone_path}/records");
        assert_eq!(
            server
                .call(&cluster.pki, "POST", &path, admin, Some(record))
                .await
                .status,
            201
        );
    };
    let history = async |query: &str| {
        let path = format!("{zone_path}/history{query}");
        let Response { status, body: text } = server.call(&cluster.pki, "GET", &path, admin, None).await;
        assert_eq!(status, 200, "{text}");
        let list: Value = serde_json::from_str(&text).unwrap();
        list["changes"].as_array().unwrap().clone()
    };
    let undo = async |change: &Value| {
        let path = format!("{zone_path}/history/{}/undo", change["id"].as_str().unwrap());
        server.call(&cluster.pki, "POST", &path, admin, None).await
    };
    let addresses = || server.dig(&[www, "A", "+short"]).text;

    // Each addition is one change. The history lists the newest first.
    add_address("192.0.2.1").await;
    add_address("192.0.2.2").await;
    let changes = history("").await;
    assert_eq!(changes.len(), 2);
    let newest = &changes[0]["changed"][0];
    assert_eq!(newest["before"], json!(["300 A 192.0.2.1"]));
    assert_eq!(newest["after"], json!(["300 A 192.0.2.1", "300 A 192.0.2.2"]));
    assert_eq!(changes[0]["actor"], json!("admin"));
    assert_eq!(changes[0]["what"], json!("record added"));

    // The older change cannot be undone before the newer one, and the attempt changes nothing.
    let Response { status, body: error } = undo(&changes[1]).await;
    assert!(
        status == 412 && error.contains("changed again"),
        "{status} {error}"
    );
    assert_eq!(addresses().lines().count(), 2);
    assert_eq!(undo(&changes[0]).await.status, 200);
    assert_eq!(addresses(), "192.0.2.1\n");

    // An undo is itself a change, and can be undone.
    let undo_entry = history("").await.remove(0);
    assert_eq!(undo_entry["undoes"], changes[0]["id"]);
    assert_eq!(undo(&undo_entry).await.status, 200);
    assert_eq!(addresses().lines().count(), 2);

    // A zone file import is a single change. This one changes three names: it removes `www`, and adds `a` and
    // `b`.
    let file = "$TTL 60\n@ SOA x y 1 2 3 4 5\na A 192.0.2.3\nb A 192.0.2.4\n";
    assert_eq!(
        server
            .import(&cluster.pki, "p.hearth.internal.", admin, file)
            .await
            .status,
        200
    );
    assert_eq!(addresses(), "");
    let imported = history("?limit=1").await.remove(0);
    assert_eq!(imported["names"], json!(3));
    assert_eq!(imported["changed"].as_array().unwrap().len(), 3);
    assert_eq!(undo(&imported).await.status, 200);
    assert_eq!(addresses().lines().count(), 2);
    assert_eq!(server.dig(&["a.p.hearth.internal", "A"]).status, "NXDOMAIN");

    // `before` selects older changes, and invalid parameters are refused.
    let older = history(&format!("?before={}", imported["id"].as_str().unwrap())).await;
    assert_eq!(older.len(), 4, "expected two additions and two undos");
    for query in ["?limit=0", "?limit=101", "?before=x"] {
        let path = format!("{zone_path}/history{query}");
        assert_eq!(
            server.call(&cluster.pki, "GET", &path, admin, None).await.status,
            400,
            "{query}"
        );
    }

    // History is stored outside the prefix that FlashDNS watches, so writing it does not raise the serial.
    // The six entries are two additions, the import, and three undos.
    let history_entries = cluster.store.list("/flashdns/history/v1/").await.unwrap().kvs;
    assert_eq!(history_entries.len(), 6);
    server.stop().await;
}

/// Fragments that have a special meaning in a URL, or that a server might mishandle.
const URL_FRAGMENTS: [&str; 12] = [
    "%00",
    "%2e%2e",
    "%2F",
    "/",
    "%ff",
    "%5C046",
    "?limit=-1&after=",
    "*.",
    "%F0%9F%92%A9",
    ".",
    "%25",
    "&",
];

#[tokio::test(flavor = "multi_thread")]
async fn fuzzed_requests_cause_no_internal_error_or_crash() {
    let Some((cluster, server, user_tokens)) = start_api_server().await else {
        return;
    };
    let token = user_tokens.token("root-admin").unwrap();
    let browser = cluster.pki.browser();
    let bodies = valid_bodies();

    // Collect the method and path of each endpoint from the OpenAPI document.
    let document: Value = serde_json::from_str(&flashdns_server::openapi_json().unwrap()).unwrap();
    let mut endpoints = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        // Without a valid key, all PowerDNS endpoints fail in the same way, so one of its paths is enough.
        if path.starts_with("/v1/") || path.ends_with("/zones/{zone}") {
            endpoints.extend(methods.as_object().unwrap().keys().map(|method| (method, path)));
        }
    }

    let zones = [
        "p.hearth.internal.",
        "hearth.internal.",
        "77.10.in-addr.arpa.",
        "own.example.",
        "example.",
    ];
    // Send random requests for 3 seconds, or for 120 in a long test run.
    let mut rng = TestRng::new();
    let deadline = std::time::Instant::now() + Duration::from_secs(test_env::size(3, 120));
    let mut statuses = BTreeMap::<u16, usize>::new();
    while std::time::Instant::now() < deadline {
        let (method, path) = rng.pick(&endpoints);
        let method = method.to_uppercase();
        let zone = rng.pick(&zones);
        let mut path = path
            .replace("{server}", "localhost")
            .replace("{zone}", zone)
            .replace("{id}", "00000000000000000000")
            .replace("{name}", &sample_name_in(zone))
            .replace("{type}", "TXT");
        if rng.below(2) == 0 {
            // Keep the leading slash.
            let offset = 1 + rng.below(path.len() as u64) as usize;
            path.insert_str(offset, rng.pick(&URL_FRAGMENTS));
        }

        let mut body = bodies[rng.below(bodies.len() as u64) as usize]
            .clone()
            .into_bytes();
        corrupt(&mut body, &mut rng);

        let content_type = rng.pick(&["application/json", "text/dns", "", "application/json; charset=x"]);
        let request = browser
            .request(
                method.parse().unwrap(),
                format!("https://127.0.0.1:{}{path}", server.api.port()),
            )
            .bearer_auth(token)
            .header("X-API-Key", "k:AAAA")
            .header("content-type", content_type)
            .body(body.clone());
        let describe_request = || {
            format!(
                "{method} {path} {content_type}: {:?}",
                String::from_utf8_lossy(&body)
            )
        };
        match request.send().await {
            Ok(reply) => {
                let status = reply.status().as_u16();
                assert_ne!(status, 500, "{}", describe_request());
                *statuses.entry(status).or_default() += 1;
            }
            // The HTTP client itself rejected the URL.
            Err(error) => assert!(error.is_builder(), "{}: {error:?}", describe_request()),
        }
    }
    println!("requests by status: {statuses:?}");
    // Some successes and a variety of statuses show that the requests got past the first checks.
    assert!(
        statuses.keys().any(|status| *status < 300) && statuses.len() > 3,
        "{statuses:?}"
    );
    assert_eq!(server.dig(&["hearth.internal", "SOA"]).status, "NOERROR");
    server.stop().await;
}

/// Returns well-formed bodies for the fuzzer to corrupt: a record, a secondary zone, PowerDNS record sets, a
/// TSIG key, a key rollover, and a zone file.
fn valid_bodies() -> [String; 6] {
    let record = json!({"name": "x.p.hearth.internal.", "type": "TXT", "ttl_s": 60, "data": "\"x\" y"});

    // The primary is `::1` so that corrupting the body does not turn it into the address of a real host.
    let zone = json!({"name": "a.example", "primaries": ["::1"], "key": null});
    let sets = json!({"rrsets": [{"name": "y.p.hearth.internal.", "type": "A", "ttl": 5, "changetype": "REPLACE",
        "records": [{"content": "192.0.2.1", "disabled": false}]}]});
    [
        record.to_string(),
        zone.to_string(),
        sets.to_string(),
        json!({"name": "k.", "algorithm": "hmac-sha256", "transfer": true}).to_string(),
        json!({"role": "zsk"}).to_string(),
        "$TTL 60\n@ SOA x y 1 2 3 4 5\nwww A 192.0.2.1\n_w TXT \"x\" ( a\n b )\n".to_owned(),
    ]
}

/// Makes up to three changes, each of which flips a bit, truncates the body, or repeats its beginning.
fn corrupt(body: &mut Vec<u8>, rng: &mut TestRng) {
    for _ in 0..rng.below(4) {
        let offset = rng.below(body.len() as u64) as usize;
        match rng.below(3) {
            0 => body[offset] ^= 1 << rng.below(8),
            1 => body.truncate(offset + 1),
            _ => {
                let prefix = body[..offset].to_vec();
                body.splice(offset..offset, prefix);
            }
        }
    }
}
