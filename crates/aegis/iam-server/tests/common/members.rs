//! Aegis servers backed by a three-member Chainfire cluster.

use std::sync::Arc;
use std::time::Duration;

use chainfire_client::Client;
use hearth_service::tasks::Tasks;
use iam_client::{Authorizer, AuthorizerConfig, Snapshot};

use iam_server::app::{Aegis, Secrets};
use iam_server::store::{ChainfireStore, MemoryStore, Store};
use test_cluster::{Members, Pki};
use test_env::wait;

use super::{DOMAIN, Server, URL, secrets, settings};

/// Upper bound for every wait. It is generous because the host may be under load.
pub(crate) const CLUSTER_WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Three Chainfire members and their CA. The caller starts the members.
pub(crate) struct Cluster {
    pub(crate) members: Members,
    pki: Pki,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let pki = Pki::new(DOMAIN);
        Self {
            members: Members::new(&pki, 3),
            pki,
        }
    }

    pub(crate) fn client(&self) -> Client {
        self.pki.client(self.members.endpoints(), "service/aegis")
    }

    /// Starts a new Aegis server on this cluster.
    pub(crate) async fn server(&self, tasks: &Tasks) -> Server {
        let client = self.client();
        let config = AuthorizerConfig::new(URL, DOMAIN).for_aegis();
        let authorizer = Authorizer::start(client.clone(), config, tasks).await.unwrap();
        let secrets = Secrets {
            ca_cert: self.pki.authority.cert_pem().to_owned(),
            ca_key: Some(self.pki.authority.key_pem().to_owned()),
            ..secrets()
        };
        let aegis = wait::until_async("Aegis opens the store", CLUSTER_WAIT_TIMEOUT, async || {
            let store = Store::Chainfire(ChainfireStore::new(client.clone(), Arc::clone(&secrets.sealer)));
            let result = Aegis::open(store, authorizer.clone(), settings(), &secrets).await;
            result.map_err(|error| format!("{error:?}"))
        })
        .await;

        // `Server` requires an in-memory store, but this server does not use it.
        let unused = Authorizer::from_snapshot(
            AuthorizerConfig::new(URL, DOMAIN),
            Snapshot::empty(),
            Duration::ZERO,
        );
        Server {
            router: super::router(&aegis),
            aegis,
            store: MemoryStore::new(unused),
            ca_key: String::new(),
            ca_cert: String::new(),
        }
    }
}
