//! Test fixture: an in-process Chainfire member, with a client that may write every key.

use chainfire_client::Client;
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;

const OPERATOR: &str = "operator/root";

pub(crate) struct Chainfire {
    pub(crate) address: String,
    pub(crate) client: Client,
    pub(crate) identity: Identity,
    pub(crate) tasks: Tasks,
    _member: test_cluster::Chainfire,
}

impl Chainfire {
    pub(crate) async fn start() -> Self {
        let member = test_cluster::Chainfire::start().await;
        Self {
            address: member.address.clone(),
            client: member.client(OPERATOR),
            identity: member.identity(OPERATOR),
            tasks: member.tasks.clone(),
            _member: member,
        }
    }
}
