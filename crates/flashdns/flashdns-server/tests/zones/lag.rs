//! Real secondaries that reject a zone appear in the health report, until the zone is repaired.

use serde_json::{Value, json};
use test_env::wait;

use super::{
    ZoneFixture,
    dname::{change, warnings},
    secret_of,
};
use crate::{
    common::{TestCluster, WAIT_TIMEOUT, dig_until},
    secondaries::{PeerServer, PrimaryConfig, ServerKind, free_address},
};

const ZONE: &str = "keyed.test.";
/// How far the server's clock advances between two reports.
const CLOCK_STEP_S: i64 = 100;

/// Starts a server that accepts the monitor's certificate.
async fn start_fixture() -> Option<ZoneFixture> {
    let members = 1;
    let cluster = TestCluster::in_trust_domain(iam_client::testing::DOMAIN, members)?;
    Some(ZoneFixture::with_env(cluster).await)
}

/// Reads the health report, and moves the server's clock forward meanwhile.
struct Monitor<'a> {
    fixture: &'a ZoneFixture,
    client: reqwest::Client,
    clock_offset_s: i64,
}

impl<'a> Monitor<'a> {
    fn new(fixture: &'a ZoneFixture) -> Self {
        let identity = fixture.env.pki.identity("service/monitor");
        let client = hearth_service::http_client::direct_with_tls(&identity.client_config());
        Self {
            fixture,
            client: client.build().unwrap(),
            clock_offset_s: 0,
        }
    }

    /// Waits until the report has exactly these details, all for [`ZONE`].
    async fn wait_for(&mut self, details: &[String]) {
        let problem = |detail| json!({"zone": ZONE, "project": "p", "detail": detail});
        let expected: Value = details.iter().map(problem).collect();
        let url = format!(
            "https://127.0.0.1:{}/internal/health",
            self.fixture.server.api.port()
        );
        wait::until_async(&format!("the report has {expected}"), WAIT_TIMEOUT, async || {
            self.clock_offset_s += CLOCK_STEP_S;
            self.fixture.server.clock.set_offset(self.clock_offset_s);
            let report: Value = self.client.get(&url).send().await.unwrap().json().await.unwrap();
            wait::require(report["lagging_secondaries"] == expected, || report.to_string())
        })
        .await;
    }
}

/// Starts secondaries of [`ZONE`], and makes the zone notify them.
async fn start_secondaries<const N: usize>(fixture: &ZoneFixture, kinds: [ServerKind; N]) -> [PeerServer; N] {
    let key = fixture
        .create_key("root", json!({"name": "xfr", "transfer": true}))
        .await;
    let primary = PrimaryConfig {
        address: fixture.server.dns,
        key: "xfr",
        secret: secret_of(&key),
        zones: &[ZONE],
        catalog: None,
    };
    let secondaries =
        kinds.map(|kind| PeerServer::start(kind, free_address(), fixture.env.data.path(), &primary));
    let options = json!({"notify": secondaries.each_ref().map(|secondary| secondary.address).to_vec()});
    fixture
        .call("root", "PATCH /v1/zones/keyed.test", options, 200)
        .await;
    secondaries
}

#[tokio::test(flavor = "multi_thread")]
async fn bind_stays_behind_at_a_large_record_set() {
    let kinds = [ServerKind::Bind, ServerKind::Knot];
    if !kinds.iter().all(|kind| kind.is_installed()) {
        return;
    }
    let Some(fixture) = start_fixture().await else {
        return;
    };
    fixture.create_zone("p-admin", json!({"name": ZONE})).await;
    let [bind, knot] = start_secondaries(&fixture, kinds).await;
    let addresses: Vec<String> = (1..=100).map(|host| format!("192.0.2.{host}")).collect();
    let pool =
        json!({"changes": [{"action": "set", "name": "pool.keyed.test", "type": "A", "data": addresses}]});
    fixture
        .call("root", "POST /v1/zones/keyed.test/changes", pool, 200)
        .await;
    let accepted_serial = fixture.serial(ZONE).to_string();
    bind.wait_for_serial(ZONE, &accepted_serial);
    assert_eq!(warnings(&fixture, ZONE).await, "");

    change(&fixture, ZONE, &["add pool A 192.0.2.101"], 200).await;
    knot.wait_for_serial(ZONE, &fixture.serial(ZONE).to_string());
    let mut monitor = Monitor::new(&fixture);
    monitor
        .wait_for(&[format!("{} stays at serial {accepted_serial}", bind.address)])
        .await;
    let reported = warnings(&fixture, ZONE).await;
    assert!(
        reported.contains("`pool.keyed.test.` has 101 A records"),
        "{reported}"
    );

    change(&fixture, ZONE, &["delete pool A"], 200).await;
    assert_eq!(warnings(&fixture, ZONE).await, "");
    monitor.wait_for(&[]).await;
    bind.wait_for_serial(ZONE, &fixture.serial(ZONE).to_string());

    // A secondary that has stopped is reported until the zone no longer notifies it.
    let stopped = knot.address;
    drop(knot);
    change(&fixture, ZONE, &["add www A 192.0.2.1"], 200).await;
    bind.wait_for_serial(ZONE, &fixture.serial(ZONE).to_string());
    monitor.wait_for(&[format!("{stopped} does not respond")]).await;
    fixture
        .call("root", "PATCH /v1/zones/keyed.test", json!({"notify": []}), 200)
        .await;
    monitor.wait_for(&[]).await;
    fixture.server.stop().await;
}

/// Creates [`ZONE`] with a name below a DNAME, by promoting a copy from BIND, which accepts such names.
async fn promote_zone_with_hidden_name(fixture: &ZoneFixture) {
    let dir = ServerKind::Bind.create_dir(fixture.env.data.path());
    let file = "$TTL 300\n@ SOA ns1 admin 100 7200 900 2419200 300\n@ NS ns1\nns1 A 192.0.2.53\n\
                x.old A 192.0.2.81\nold DNAME example.net.\n";
    std::fs::write(dir.join("zone"), file).unwrap();
    let address = free_address();
    let port = address.port();
    let config = format!(
        "options {{ directory {dir:?}; listen-on port {port} {{ 127.0.0.1; }}; pid-file none; session-keyfile none; \
         recursion no; notify no; dnssec-validation no; allow-transfer {{ 127.0.0.1; }}; }};\n\
         controls {{ }};\nzone \"{ZONE}\" {{ type primary; file \"zone\"; }};\n"
    );
    let bind = PeerServer::start_with_config(ServerKind::Bind, address, &dir, config);
    bind.wait_for_serial(ZONE, "100");
    fixture
        .create_zone("root", json!({"name": ZONE, "primaries": [address]}))
        .await;
    dig_until(fixture.server.dns, &[ZONE, "SOA", "+norecurse"], |response| {
        response.status == "NOERROR"
    })
    .await;
    fixture
        .call(
            "root",
            "POST /v1/zones/keyed.test/promote",
            json!({"project": "p"}),
            200,
        )
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn knot_rejects_a_name_below_a_dname_until_it_is_deleted() {
    if !ServerKind::Bind.is_installed() || !ServerKind::Knot.is_installed() {
        return;
    }
    let Some(fixture) = start_fixture().await else {
        return;
    };
    promote_zone_with_hidden_name(&fixture).await;
    let [knot] = start_secondaries(&fixture, [ServerKind::Knot]).await;
    let mut monitor = Monitor::new(&fixture);
    monitor
        .wait_for(&[format!("{} has no usable copy", knot.address)])
        .await;
    let reported = warnings(&fixture, ZONE).await;
    assert!(
        reported.contains("the DNAME at `old.keyed.test.` hides names"),
        "{reported}"
    );

    // The zone stays editable, including the records that conflict.
    let edits = [
        "add www A 192.0.2.80",
        "set x.old A 192.0.2.82",
        "set old DNAME example.org.",
    ];
    change(&fixture, ZONE, &edits, 200).await;

    change(&fixture, ZONE, &["delete x.old A"], 200).await;
    assert_eq!(warnings(&fixture, ZONE).await, "");
    monitor.wait_for(&[]).await;
    knot.wait_for_serial(ZONE, &fixture.serial(ZONE).to_string());
    fixture.server.stop().await;
}
