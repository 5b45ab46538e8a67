//! Tests of how a placement driver gives up and regains leadership.
//!
//! The placement driver keeps its state in Chainfire, an etcd-compatible store. A *retire* request tells it
//! that a machine is being drained or, with `remove`, taken out of the cluster.

use chainfire_client::wire::etcdserverpb::alarm_request::AlarmAction;
use chainfire_client::wire::etcdserverpb::kv_client::KvClient;
use chainfire_client::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use chainfire_client::wire::etcdserverpb::{AlarmRequest, AlarmType, RangeRequest};
use flaredb_client::wire::own::{CreateRequest, RetireRequest};
use flaredb_client::wire::pdpb::{GetMembersRequest, pd_client::PdClient};
use hearth_service::client::{ChannelOptions, channel};

use crate::common::{Cluster, Options, until};

const FIRST_PD: &str = "flaredb-pd-node01";

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_hands_over_before_its_machine_is_removed() {
    let mut cluster = Cluster::prepare(&Options {
        stores: 1,
        ..Options::default()
    });

    // A placement driver's name says which node it runs on. Rename this one, so that it is on `node01`.
    cluster.pd.kill();
    let path = &cluster.pd.config;
    let mut config: flaredb_pd::Config = toml::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    config.flaredb_pd.name = FIRST_PD.to_owned();
    std::fs::write(path, toml::to_string(&config).unwrap()).unwrap();
    cluster.pd.start();
    cluster.stores[0].start();
    // Wait until the database is up.
    cluster.raw("operator/root", "DEFAULT").await;

    let pd = cluster.pd();
    let leader_after_retiring = async |node: &str, remove: bool| {
        let request = RetireRequest {
            node: node.to_owned(),
            remove,
            ..RetireRequest::default()
        };
        pd.retire(&request).await.unwrap();
        pd.status().await.unwrap().leader
    };
    let leader_after_removing = async |node: &str| leader_after_retiring(node, true).await;
    let leader_after_draining = async |node: &str| leader_after_retiring(node, false).await;
    assert_eq!(
        leader_after_removing("node01").await,
        FIRST_PD,
        "there is no successor"
    );

    let _second = cluster.second_pd();
    let identity = cluster.identity("operator/root");
    let mut first =
        PdClient::new(channel(&cluster.pd_address, Some(&identity), &ChannelOptions::default()).unwrap());
    until("both placement drivers are members", async || {
        let response = first.get_members(GetMembersRequest::default()).await.unwrap();
        response.into_inner().members.len() == 2
    })
    .await;
    assert_eq!(
        leader_after_removing("node03").await,
        FIRST_PD,
        "removing another node does not move leadership"
    );
    assert_eq!(
        leader_after_draining("node01").await,
        FIRST_PD,
        "draining does not move leadership"
    );

    // Removing the leader's node makes the second placement driver take over.
    let before = pd.timestamp().await.unwrap();
    assert_eq!(leader_after_removing("node01").await, "pd-2");
    assert!(pd.timestamp().await.unwrap() > before);
    let request = CreateRequest {
        name: "afterwards".to_owned(),
        ..CreateRequest::default()
    };
    pd.create_database(&request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_checks_access_to_the_safe_point_as_the_leader_does() {
    let mut cluster = Cluster::start(&Options::one_store());
    // Wait until the first placement driver leads.
    cluster.raw("operator/root", "DEFAULT").await;
    let (_second, follower_address) = cluster.second_pd();
    for address in [&cluster.v1_txn_address, &follower_address] {
        let read_as = async |identity: &str| {
            let identity = cluster.identity(identity);
            let mut etcd =
                KvClient::new(channel(address, Some(&identity), &ChannelOptions::default()).unwrap());
            let request = RangeRequest {
                key: "/tidb/store/gcworker/saved_safe_point".into(),
                ..RangeRequest::default()
            };
            etcd.range(request).await
        };
        until("the placement driver serves", async || {
            read_as("tenant/a").await.is_ok()
        })
        .await;
        let refusal = read_as("tenant/without-database").await.unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::PermissionDenied);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_is_elected_again_after_chainfire_was_full() {
    let mut cluster = Cluster::start(&Options {
        stores: 1,
        ..Options::default()
    });
    // Wait until the database is up.
    cluster.raw("operator/root", "DEFAULT").await;
    let identity = cluster.identity("operator/root");
    let mut chainfire = MaintenanceClient::new(
        channel(
            &cluster.chainfire_address,
            Some(&identity),
            &ChannelOptions::default(),
        )
        .unwrap(),
    );
    let no_space = |action: AlarmAction| AlarmRequest {
        action: action.into(),
        member_id: 1,
        alarm: AlarmType::Nospace.into(),
    };
    let request = CreateRequest {
        name: "shop".to_owned(),
        ..CreateRequest::default()
    };
    let pd = cluster.pd();
    let before = pd.timestamp().await.unwrap();

    // Chainfire refuses writes while its NOSPACE alarm is active. A failed write ends the leader's term.
    chainfire.alarm(no_space(AlarmAction::Activate)).await.unwrap();
    pd.create_database(&request).await.unwrap_err();
    chainfire.alarm(no_space(AlarmAction::Deactivate)).await.unwrap();

    // The placement driver is elected again, and serves requests.
    assert!(pd.timestamp().await.unwrap() > before);
    pd.create_database(&request).await.unwrap();
}
