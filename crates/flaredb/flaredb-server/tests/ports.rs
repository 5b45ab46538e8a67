//! Tests of what the ports of the placement driver and the stores serve besides data: the health service and
//! 404 responses. Also checks that plaintext and tenant clients cannot call administrative RPCs.

use std::process::Command;

use flaredb_client::wire::own::databases_client::DatabasesClient;
use flaredb_client::wire::own::peer_client::PeerClient;
use flaredb_client::wire::own::placement_client::PlacementClient;
use flaredb_client::wire::own::recovery_client::RecoveryClient;
use flaredb_client::wire::own::{self, HoldRequest};
use flaredb_client::wire::pdpb::{AllocIdRequest, pd_client::PdClient};
use flaredb_core::keys::IAM;
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::tls::Identity;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::common::{Cluster, Options};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ports_serve_health_and_deny_unauthorized_administration() {
    let mut cluster = Cluster::start(&Options::one_store());
    // Opening a client waits until the cluster is up.
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    check_plaintext_cannot_administer(&cluster).await;
    check_gateway_cannot_grant_access(&cluster).await;

    let tenant = cluster.identity("database/project/shop/1");
    check_administration_is_denied(&cluster, Some(&tenant)).await;

    let servers = [
        (&mut cluster.stores[0], &cluster.store_addresses[0]),
        (&mut cluster.pd, &cluster.pd_address),
    ];
    for (server, address) in servers {
        // The health service responds with and without a certificate.
        let mut watches = Vec::new();
        for identity in [None, Some(&tenant)] {
            let mut health =
                HealthClient::new(channel(address, identity, &ChannelOptions::default()).unwrap());
            crate::common::until("the server reports SERVING", async || {
                let reply = health.check(HealthCheckRequest::default()).await;
                reply.is_ok_and(|reply| reply.get_ref().status() == ServingStatus::Serving)
            })
            .await;
            let mut watch = health
                .watch(HealthCheckRequest::default())
                .await
                .unwrap()
                .into_inner();
            assert_eq!(
                watch.message().await.unwrap().unwrap().status(),
                ServingStatus::Serving
            );
            watches.push(watch);
        }

        // An unknown path gets a 404 that names the request.
        let mut curl = Command::new("curl");
        curl.args([
            "-sSi",
            "--noproxy",
            "*",
            &format!("http://{address}/pd/api/v1/nothing"),
        ]);
        let response = String::from_utf8(curl.output().unwrap().stdout).unwrap();
        assert!(
            response.starts_with("HTTP/1.1 404") && response.contains("GET /pd/api/v1/nothing"),
            "{response}"
        );

        // A shutdown is announced to the watchers before their streams end.
        server.stop().await;
        for mut watch in watches {
            assert_eq!(
                watch.message().await.unwrap().unwrap().status(),
                ServingStatus::NotServing
            );
            assert_eq!(watch.message().await.unwrap(), None);
        }
    }
}

async fn check_administration_is_denied(cluster: &Cluster, identity: Option<&Identity>) {
    let connect = |address: &str| channel(address, identity, &ChannelOptions::default()).unwrap();
    let mut placement = PlacementClient::new(connect(&cluster.pd_address));
    let mut databases = DatabasesClient::new(connect(&cluster.pd_address));
    let mut recovery = RecoveryClient::new(connect(&cluster.pd_address));
    let mut peer = PeerClient::new(connect(&cluster.store_addresses[0]));
    let refusals = [
        placement.join(own::JoinRequest::default()).await.err(),
        placement.heartbeat(own::HeartbeatRequest::default()).await.err(),
        placement.settle(own::SettleRequest::default()).await.err(),
        placement.wait(own::WaitRequest::default()).await.err(),
        placement.status(own::StatusRequest::default()).await.err(),
        placement.cancel(own::CancelRequest::default()).await.err(),
        placement
            .change_store(own::ChangeStoreRequest::default())
            .await
            .err(),
        placement.retire(own::RetireRequest::default()).await.err(),
        recovery.reconcile(own::ReconcileRequest::default()).await.err(),
        recovery
            .list_orphans(own::ListOrphansRequest::default())
            .await
            .err(),
        recovery
            .adopt_orphan(own::AdoptOrphanRequest::default())
            .await
            .err(),
        recovery
            .delete_orphan(own::DeleteOrphanRequest::default())
            .await
            .err(),
        recovery
            .recover_regions(own::RecoverRegionsRequest::default())
            .await
            .err(),
        databases.create(own::CreateRequest::default()).await.err(),
        databases.list(own::ListRequest::default()).await.err(),
        databases.change(own::ChangeRequest::default()).await.err(),
        databases.delete(own::DeleteRequest::default()).await.err(),
        PdClient::new(connect(&cluster.pd_address))
            .alloc_id(AllocIdRequest::default())
            .await
            .err(),
        peer.look(own::LookRequest::default()).await.err(),
        peer.deliver(tokio_stream::empty()).await.err(),
    ];
    for (index, refusal) in refusals.into_iter().enumerate() {
        assert_eq!(
            refusal.map(|status| status.code()),
            Some(Code::PermissionDenied),
            "call {index}"
        );
    }
}

/// The gateway (FlareDB's REST API) manages databases, but must not be able to grant access to a certificate
/// of its choice. Both requests therefore fail, because they list `identities`.
async fn check_gateway_cannot_grant_access(cluster: &Cluster) {
    let gateway = cluster.identity(flaredb_client::gateway::IDENTITY);
    let connection = channel(&cluster.pd_address, Some(&gateway), &ChannelOptions::default()).unwrap();
    let mut databases = DatabasesClient::new(connection);
    let no_quota = 0;
    let create = crate::databases::create_request("shop", no_quota, no_quota);
    let change = own::ChangeRequest {
        identities: create.identities.clone(),
        ..own::ChangeRequest::default()
    };
    assert_eq!(
        databases.create(create).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert_eq!(
        databases.change(change).await.unwrap_err().code(),
        Code::PermissionDenied
    );
}

/// Plaintext connections have the same permissions for every local user, so testing one user covers all.
async fn check_plaintext_cannot_administer(cluster: &Cluster) {
    check_administration_is_denied(cluster, None).await;

    // A hold keeps a keyspace's old versions from garbage collection. Any client of the keyspace may ask for
    // a hold. To all other callers, the keyspace appears not to exist.
    let plain = |address: &str| channel(address, None, &ChannelOptions::default()).unwrap();
    let mut databases = DatabasesClient::new(plain(&cluster.pd_address));
    let hold = HoldRequest {
        keyspace: IAM.0,
        ts: 1,
        service: "backup".to_owned(),
        ttl_s: 60,
    };
    assert_eq!(databases.hold(hold).await.unwrap_err().code(), Code::NotFound);
}
