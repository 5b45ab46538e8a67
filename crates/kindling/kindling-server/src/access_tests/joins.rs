//! Joins and address changes that fail exactly one check. Aegis, which signs the certificates, does not run
//! in these tests. A request that passes all checks therefore fails with `Unavailable`.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant, SystemTime};

use access_test::Chainfire;
use axum::extract::{ConnectInfo, Extension, State};
use hearth_api::Json;
use hearth_service::clock::now_s;
use hearth_service::error::ErrorKind;
use hearth_service::machines::{PeerNames, dns_name};
use hearth_service::pki::{LeafRequest, signing_request};
use hearth_service::tls::PeerIdentity;
use iam_client::testing::{DOMAIN, TestWorld};
use iam_client::{Node, OpContext, Role};
use kindling_client::Token;
use serde_json::json;

use super::app;
use crate::app::App;
use crate::record::{MachineRecord, Stage, VERSION};
use crate::reissue::reissue_certificate;
use crate::roles::Roles;
use crate::store::ABSENT_REVISION;

/// An empty list of roles grants all of them, including the control plane.
const ALL_ROLES: &[String] = &[];

fn address(last_octet: u8) -> IpAddr {
    [127, 0, 0, last_octet].into()
}

/// Stores a node that has joined. Its machine name, which certificates carry, is `{node}-1`.
async fn add_member(app: &App, node: &str, roles: &[String], address: IpAddr) {
    let record = MachineRecord {
        v: VERSION,
        creator: None,
        machine: format!("{node}-1"),
        secret: None,
        roles: Roles::parse(roles).unwrap(),
        stage: Stage::Joined {
            keys: String::new(),
            address,
            certificates: Vec::new(),
        },
    };
    assert!(
        app.store
            .put(&node.parse().unwrap(), ABSENT_REVISION, &record)
            .await
            .unwrap()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_needs_its_own_free_address_and_its_creators_permission() {
    let chainfire = Chainfire::start().await;
    let iam = TestWorld::new().unwrap();
    let app = app(&chainfire, &iam);
    let taken = address(2);
    let free = address(3);
    let other_source = address(4);
    add_member(&app, "member", ALL_ROLES, taken).await;
    let ada = iam.user("ada").unwrap();
    let binding = iam.bind(ada, Role::Admin, Node::Root);
    let context = |actor| OpContext::new(actor, "test", Instant::now(), iam.authorizer());
    let ada_context = context(
        app.authorizer
            .authenticate(&iam.token(ada).unwrap(), SystemTime::now())
            .unwrap(),
    );

    // No token is created for the name of a node that has already joined.
    let create_token = async |node: &str| {
        let request = serde_json::from_value(json!({"node": node, "roles": ["compute"]})).unwrap();
        app.create_token(&ada_context, &request).await
    };
    assert_eq!(
        create_token("member").await.err().unwrap().kind,
        ErrorKind::AlreadyExists
    );
    let token: Token = create_token("new").await.unwrap().token.parse().unwrap();

    // A join needs one certificate signing request for each process that the node will run.
    let compute_role = Roles::parse(&["compute".to_owned()]).unwrap();
    let mut signing_requests = vec![];
    for process in compute_role.processes(&token.node) {
        let (_key, csr) = signing_request("node/new").unwrap();
        signing_requests.push(json!({"process": process.join_name(), "csr": csr}));
    }
    let join_error = async |claimed: IpAddr, source: IpAddr| {
        let request = json!({
            "node": token.node, "secret": token.secret, "address": claimed, "requests": signing_requests,
        });
        let result = app.join(&serde_json::from_value(request).unwrap(), source).await;
        result.err().unwrap().kind
    };

    // The claimed address must be the request's source, and must be free.
    assert_eq!(join_error(free, other_source).await, ErrorKind::InvalidArgument);
    assert_eq!(join_error(taken, taken).await, ErrorKind::AlreadyExists);

    // The token's creator must still have the permission.
    iam.unbind(binding);
    assert_eq!(join_error(free, free).await, ErrorKind::PermissionDenied);
    iam.bind(ada, Role::Admin, Node::Root);
    assert_eq!(join_error(free, free).await, ErrorKind::Unavailable);

    // The monitor may list machines, and PlasmaVMC may also remove them. A node may do neither.
    for (path, may_list, may_remove) in [
        ("service/monitor", true, false),
        ("service/plasmavmc", true, true),
        ("node/member", false, false),
    ] {
        let peer = PeerIdentity {
            trust_domain: DOMAIN.to_owned(),
            path: path.to_owned(),
        };
        let caller = context(app.authorizer.authenticate_peer(&peer).unwrap());
        assert_eq!(app.list_machines(&caller).await.is_ok(), may_list, "{path}");
        let refusal = app.remove(&caller, &"ghost".parse().unwrap()).await.unwrap_err();
        assert_eq!(refusal.kind == ErrorKind::NotFound, may_remove, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_compute_node_can_change_its_address_and_only_to_a_free_one() {
    let chainfire = Chainfire::start().await;
    let app = app(&chainfire, &TestWorld::new().unwrap());
    let control_address = address(2);
    add_member(&app, "control", ALL_ROLES, control_address).await;
    add_member(&app, "compute", &["compute".to_owned()], address(3)).await;

    // Asks from `new_address` to reissue the valid certificate of `node`. `client` is the machine name in the
    // client certificate of the TLS handshake.
    let move_error = async |node: &str, client: &str, new_address: IpAddr| {
        let leaf = LeafRequest {
            trust_domain: DOMAIN.to_owned(),
            path: format!("node/{node}"),
            dns: vec![dns_name(&format!("{node}-1"), DOMAIN)],
            ips: Vec::new(),
            lifetime: Duration::from_secs(3600),
        };
        let (_, csr) = signing_request(&leaf.path).unwrap();
        let certificate = chainfire
            .pki
            .authority
            .sign_csr(&csr, &leaf, SystemTime::now())
            .unwrap();
        let request = json!({"certificate": certificate, "valid_at": now_s(), "csr": csr});
        let request = Json(serde_json::from_value(request).unwrap());
        let names = PeerNames {
            dns: vec![dns_name(client, DOMAIN)],
            ips: Vec::new(),
        };
        let source = ConnectInfo(SocketAddr::new(new_address, 1));
        let response = reissue_certificate(State(app.clone()), source, Some(Extension(names)), request).await;
        response.err().unwrap().kind
    };
    let free_address = address(4);

    let control_plane_moves = move_error("control", "control-1", free_address).await;
    assert_eq!(control_plane_moves, ErrorKind::PermissionDenied);
    let another_machine_asks = move_error("compute", "control-1", free_address).await;
    assert_eq!(another_machine_asks, ErrorKind::PermissionDenied);
    let address_is_taken = move_error("compute", "compute-1", control_address).await;
    assert_eq!(address_is_taken, ErrorKind::AlreadyExists);
    let all_checks_pass = move_error("compute", "compute-1", free_address).await;
    assert_eq!(all_checks_pass, ErrorKind::Unavailable);
}
