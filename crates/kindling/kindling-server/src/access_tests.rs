//! Access control tests against an in-process Chainfire: `tests/permissions.txt`, join tokens and reissued
//! certificates.

mod joins;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant, SystemTime};

use access_test::{Caller, Chainfire, PermissionTest, Transport};
use axum::Router;
use axum::extract::{ConnectInfo, Extension, State};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hearth_api::{Json, RequestStore};
use hearth_seal::Sealer;
use hearth_service::clock::now_s;
use hearth_service::error::ErrorKind;
use hearth_service::machines::{PeerNames, dns_name};
use hearth_service::pki::{Authority, LeafRequest, signing_request};
use iam_client::testing::{DOMAIN, ISSUER, TestWorld};
use iam_client::{Node, OpContext, Role};
use kindling_client::Token;
use serde_json::json;

use crate::app::{App, Inner};
use crate::bmc::Bmcs;
use crate::config::Kindling;
use crate::metal::RegistrationLimiter;
use crate::record::{MachineRecord, Stage, VERSION};
use crate::reissue::reissue_certificate;
use crate::roles::Roles;
use crate::store::{ABSENT_REVISION, REQUESTS_PREFIX, Store};

const IDENTITY: &str = "service/kindling";
/// The seal keys that Kindling hands to the Aegis and the FlashDNS of a new machine.
const AEGIS_KEY: [u8; 32] = [7; 32];
const DNS_KEY: [u8; 32] = [8; 32];

/// Builds a Kindling server's state without starting the server.
pub(crate) fn app(chainfire: &Chainfire, iam: &TestWorld) -> App {
    // Nothing listens on this port. Aegis, which signs certificates, is therefore unreachable at `sign_at`.
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, test_env::reserve_port().unwrap()));
    let config = Kindling {
        node: "node01".parse().unwrap(),
        listen: address,
        domain: DOMAIN.to_owned(),
        aegis_url: ISSUER.to_owned(),
        sign_at: format!("https://{address}"),
        seal_key_file: chainfire.directory().join("seal.key"),
        dns_seal_key_file: chainfire.directory().join("dns-seal.key"),
        node_dir: None,
        netboot: None,
    };
    std::fs::write(&config.seal_key_file, AEGIS_KEY).unwrap();
    std::fs::write(&config.dns_seal_key_file, DNS_KEY).unwrap();
    let client = chainfire.client(IDENTITY);
    let is_restore_drill = false;
    App::new(Inner {
        store: Store::new(&client),
        authorizer: iam.authorizer(),
        identity: chainfire.identity(IDENTITY),
        config,
        releases_dir: chainfire
            .directory()
            .join("kindling")
            .join(kindling_client::release::RELEASES_DIR),
        address,
        registration_limiter: RegistrationLimiter::default(),
        bmcs: Bmcs::new(
            &client,
            Sealer::new(AEGIS_KEY),
            &chainfire.tasks,
            is_restore_drill,
        ),
    })
}

/// Creates a cluster administrator, and returns the context of a request from that user.
pub(crate) fn admin_context(app: &App, iam: &TestWorld) -> OpContext {
    let ada = iam.user("ada").unwrap();
    iam.bind(ada, Role::Admin, Node::Root);
    let actor = app
        .authorizer
        .authenticate(&iam.token(ada).unwrap(), SystemTime::now());
    OpContext::new(actor.unwrap(), "test", Instant::now(), iam.authorizer())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_needs_exactly_its_permissions() {
    let chainfire = Chainfire::start().await;
    let iam = TestWorld::new().unwrap();
    let authorizer = iam.authorizer();
    let requests = RequestStore::new(
        &chainfire.client(IDENTITY),
        REQUESTS_PREFIX,
        &chainfire.tasks,
        move |parts| authorizer.caller_scope(parts),
    );
    let router = crate::http::router(app(&chainfire, &iam), requests, Router::new());
    let mut test = PermissionTest::new("kindling", Transport::router(router), Caller::in_world(&iam));
    test.set_variable("aegis_key", STANDARD.encode(AEGIS_KEY));
    test.set_variable("dns_key", STANDARD.encode(DNS_KEY));
    test.run().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_token_is_invalid_after_expiry_or_without_its_creators_permission() {
    let chainfire = Chainfire::start().await;
    let iam = TestWorld::new().unwrap();
    let app = app(&chainfire, &iam);
    let creator = iam.user("ada").unwrap();
    let binding = iam.bind(creator, Role::Admin, Node::Root);
    let actor = app
        .authorizer
        .authenticate(&iam.token(creator).unwrap(), SystemTime::now());
    let context = OpContext::new(actor.unwrap(), "test", Instant::now(), iam.authorizer());
    let request = serde_json::from_value(json!({})).unwrap();
    let created = app.create_token(&context, &request).await.unwrap();
    let token: Token = created.token.parse().unwrap();

    // Presents the token with `secret`, without using it up. Returns `None` if the token is accepted.
    let error_kind = async |secret: &str| {
        let request = serde_json::from_value(json!({"node": token.node, "secret": secret})).unwrap();
        app.join_plan(&request).await.err().map(|error| error.kind)
    };
    assert_eq!(error_kind(&token.secret).await, None);
    assert_eq!(
        error_kind("another secret").await,
        Some(ErrorKind::PermissionDenied)
    );

    // The token works only while its creator may add nodes.
    iam.unbind(binding);
    assert_eq!(error_kind(&token.secret).await, Some(ErrorKind::PermissionDenied));
    iam.bind(creator, Role::Admin, Node::Root);
    assert_eq!(error_kind(&token.secret).await, None);

    // An expired token is refused.
    let stored = app.store.machine(&token.node).await.unwrap().unwrap();
    let expired = stored.value.with_stage(Stage::Invited { expires_s: 1 });
    let is_stored = app
        .store
        .put(&token.node, stored.revision, &expired)
        .await
        .unwrap();
    assert!(is_stored);
    assert_eq!(error_kind(&token.secret).await, Some(ErrorKind::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_is_reissued_only_to_its_machine() {
    const MACHINE: &str = "node02-1";
    const HOUR_S: u64 = 3600;
    const LEAF_AGE_S: u64 = 60;
    let recorded_address = SocketAddr::from(([127, 0, 0, 2], 1));
    let other_address = SocketAddr::from(([127, 0, 0, 3], 1));
    let chainfire = Chainfire::start().await;
    let app = app(&chainfire, &TestWorld::new().unwrap());

    // The compute node `node02` has joined from `recorded_address`. Its certificates name it `MACHINE`.
    let record = MachineRecord {
        v: VERSION,
        creator: None,
        machine: MACHINE.to_owned(),
        secret: None,
        roles: Roles::parse(&["compute".to_owned()]).unwrap(),
        stage: Stage::Joined {
            keys: String::new(),
            address: recorded_address.ip(),
            certificates: Vec::new(),
        },
    };
    let node = "node02".parse().unwrap();
    assert!(app.store.put(&node, ABSENT_REVISION, &record).await.unwrap());

    // All certificates below are for the key of `csr`, and were issued `LEAF_AGE_S` seconds ago.
    let (_, csr) = signing_request("node/node02").unwrap();
    let (_, other_csr) = signing_request("node/node02").unwrap();
    let sign = |authority: &Authority, path: &str, machine: &str, lifetime_s| {
        let request = LeafRequest {
            trust_domain: DOMAIN.to_owned(),
            path: path.to_owned(),
            dns: vec![dns_name(machine, DOMAIN)],
            ips: Vec::new(),
            lifetime: Duration::from_secs(lifetime_s),
        };
        let issued_at = SystemTime::now() - Duration::from_secs(LEAF_AGE_S);
        authority.sign_csr(&csr, &request, issued_at).unwrap()
    };
    let cluster_ca = &chainfire.pki.authority;
    let foreign_ca = Authority::create(DOMAIN, SystemTime::now()).unwrap();
    let valid = sign(cluster_ca, "node/node02", MACHINE, HOUR_S);
    let expired = sign(cluster_ca, "node/node02", MACHINE, LEAF_AGE_S / 2);

    // Each request fails a different check, whose message contains `reason`. From a new address, the
    // certificate must be unexpired, and must also be the TLS client certificate.
    for (certificate, csr, source, reason) in [
        (
            sign(&foreign_ca, "node/node02", MACHINE, HOUR_S),
            &csr,
            recorded_address,
            "not signed by",
        ),
        (valid.clone(), &other_csr, recorded_address, "another key"),
        (
            sign(cluster_ca, "node/node02", "node02-2", HOUR_S),
            &csr,
            recorded_address,
            "was removed",
        ),
        (
            sign(cluster_ca, "service/aegis", MACHINE, HOUR_S),
            &csr,
            recorded_address,
            "not this machine's",
        ),
        (expired, &csr, other_address, "the machine's address"),
        (valid, &csr, other_address, "client certificate"),
    ] {
        let request = json!({"certificate": certificate, "valid_at": now_s() - LEAF_AGE_S, "csr": csr});
        let request = Json(serde_json::from_value(request).unwrap());
        let anonymous_client = Some(Extension(PeerNames::default()));
        let response =
            reissue_certificate(State(app.clone()), ConnectInfo(source), anonymous_client, request).await;
        let error = response.err().unwrap();
        assert!(error.message.contains(reason), "{reason}: {error}");
    }
}
