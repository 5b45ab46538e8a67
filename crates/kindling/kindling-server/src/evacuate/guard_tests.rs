//! Tests that a node is not removed while it may hold the only copy of an image.

use std::path::Path;
use std::time::SystemTime;

use axum::routing::get;
use axum::{Json, Router};
use hearth_service::config::TlsConfig;
use hearth_service::pki::{Authority, LeafRequest};
use hearth_service::server::{Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::ClientAuth;
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use super::*;

/// Addresses of three nodes. The last one is being evacuated.
fn hosts() -> [IpAddr; 3] {
    [1, 2, 3].map(|number| IpAddr::from([127, 0, 77, number]))
}

fn identity(directory: &Path) -> Identity {
    let authority = Authority::create("hearth.internal", SystemTime::now()).unwrap();
    let request = LeafRequest {
        trust_domain: "hearth.internal".into(),
        path: "service/kindling".into(),
        dns: vec![],
        ips: hosts().to_vec(),
        lifetime: Duration::from_secs(3600),
    };
    let leaf = authority.issue(&request, SystemTime::now()).unwrap();
    let [ca, cert, key] = ["ca", "cert", "key"].map(|name| directory.join(name));
    std::fs::write(&ca, authority.cert_pem()).unwrap();
    std::fs::write(&cert, &leaf.cert_pem).unwrap();
    std::fs::write(&key, &leaf.key_pem).unwrap();
    Identity::load(&TlsConfig { ca, cert, key }).unwrap()
}

/// Starts a mock health endpoint on each host and returns an evacuation that queries them. `missing[i]` lists
/// the images that host `i` lacks; `null` makes its report unreadable.
async fn evacuation_with(missing: &Value, identity: &Identity, tasks: &Tasks) -> Evacuation {
    // The first host picks a free port, and the others use the same one.
    let mut port = 0;
    for (index, host) in hosts().into_iter().enumerate() {
        let report = json!({"missing_images": missing[index]});
        let health = get(move || async move { Json(report) });
        let router = Router::new().route("/internal/health", health);
        let listener = Listener::bind(SocketAddr::new(host, port)).await.unwrap();
        port = listener.local_addr().port();
        let options = ServeOptions::tls(identity.clone(), ClientAuth::Required);
        let serving = serve(listener, router, options, tasks.clone());
        tasks.spawn("health", Kind::Critical, async { Ok(serving.await?) });
    }
    let [first, second, address] = hosts();
    Evacuation {
        node: "node03".parse().unwrap(),
        address,
        others: vec![first, second],
        pd: Pd::with_deadline(&[SocketAddr::new(address, port).to_string()], None, PD_TIMEOUT).unwrap(),
        identity: identity.clone(),
        plasmavmc_port: port,
        kindling_port: port,
    }
}

#[tokio::test]
async fn every_image_of_a_running_node_must_exist_on_another_node() {
    let directory = tempfile::tempdir().unwrap();
    let identity = identity(directory.path());
    let tasks = Tasks::new();
    // Each case lists the images that are missing on the two remaining nodes and on the departing node, in
    // that order. `null` stands for an unreadable report.
    for (missing, expected_error) in [
        // Each image is on at least one of the two remaining nodes.
        (json!([[], ["a"], []]), None),
        (json!([["a"], ["b"], []]), None),
        (json!([[], null, null]), None),
        // No node has the image, so keeping the departing node would not save it.
        (json!([["a"], ["a"], ["a"]]), None),
        // The departing node has the only known copy of an image.
        (json!([["a"], ["a"], []]), Some(ErrorKind::Conflict)),
        (json!([["a"], null, []]), Some(ErrorKind::Conflict)),
        (json!([["a", "b"], ["a", "b"], ["a"]]), Some(ErrorKind::Conflict)),
        // The reports that would decide are unreadable.
        (json!([["a"], ["a"], null]), Some(ErrorKind::Unavailable)),
        (json!([null, null, []]), Some(ErrorKind::Unavailable)),
    ] {
        let evacuation = evacuation_with(&missing, &identity, &tasks).await;
        let error = evacuation.check_images().await.err();
        assert_eq!(error.map(|error| error.kind), expected_error, "{missing}");
    }

    // The check is skipped for a node that is down. A socket that is bound but not listening simulates that.
    let mut evacuation = evacuation_with(&json!([["a"], ["a"], []]), &identity, &tasks).await;
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(SocketAddr::new(evacuation.address, 0)).unwrap();
    evacuation.kindling_port = closed.local_addr().unwrap().port();
    evacuation.check_images().await.unwrap();
    tasks.stop("test over");
}
