//! Runs `tests/permissions.txt` against the router, with a placement driver and a store in this process.

use std::sync::Arc;

use access_test::{Caller, Chainfire, PermissionTest, Transport};
use flaredb_client::gateway::IDENTITY;
use flaredb_client::{DEFAULT, Pd, Raw};
use iam_client::feature_level::{self, FeatureLevelRecord};
use iam_client::testing::TestWorld;

use crate::app::App;
use crate::catalog::Catalog;

/// Starts a placement driver and one store, and returns the placement driver's address.
async fn start_flaredb(chainfire: &Chainfire) -> String {
    let [pd_port, txn_port, raw_port, store_port] = [(); 4].map(|()| test_env::reserve_port().unwrap());
    let pd = format!("127.0.0.1:{pd_port}");
    let config = format!(
        "{}chainfire_client = {{ endpoints = ['{}'] }}\n\
         [flaredb_pd]\nname = 'pd'\nlisten = '{pd}'\nreplicas = 1\nv1_txn_port = {txn_port}\nv1_raw_port = {raw_port}",
        chainfire.config_header("flaredb-pd"),
        chainfire.address,
    );
    flaredb_pd::run(toml::from_str(&config).unwrap(), chainfire.tasks.clone())
        .await
        .unwrap();
    let config = format!(
        "{}[flaredb]\nstore = 'store'\nlisten = '127.0.0.1:{store_port}'\npd = ['{pd}']",
        chainfire.config_header("flaredb"),
    );
    std::fs::create_dir(chainfire.directory().join("flaredb")).unwrap();
    flaredb_server::run(toml::from_str(&config).unwrap(), chainfire.tasks.clone())
        .await
        .unwrap();
    pd
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_needs_exactly_its_permissions() {
    let chainfire = Chainfire::start().await;
    let addresses = [start_flaredb(&chainfire).await];
    let level = serde_json::to_vec(&FeatureLevelRecord::NEWEST).unwrap();
    chainfire
        .client("operator/root")
        .put(feature_level::KEY, level)
        .await
        .unwrap();
    let world = TestWorld::new().unwrap();
    let identity = chainfire.identity(IDENTITY);
    let pd = Pd::connect(&addresses, Some(identity.clone())).unwrap();
    let client = chainfire.client(IDENTITY);
    let app = App {
        authorizer: world.authorizer(),
        chainfire: client.clone(),
        admission: Arc::default(),
        catalog: Arc::new(Catalog::new(Raw::new(pd, Some(identity), DEFAULT))),
        public_pd: addresses.into(),
    };
    let project_routes = iam_client::projects::service::router(app.clone());
    let router = crate::http::router(app, &client, &chainfire.tasks, project_routes);
    PermissionTest::new("flaredb", Transport::router(router), Caller::in_world(&world))
        .run()
        .await;
}
