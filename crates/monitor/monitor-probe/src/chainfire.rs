//! Gathers facts about Chainfire's quorum and members.

use std::time::Duration;

use chainfire_client::{Client, ClientConfig};
use hearth_node::Layout;
use hearth_service::error::ErrorKind;
use hearth_service::tls::Identity;
use monitor_core::facts::{ChainfireFacts, MemberFacts};

/// Longer than an election, so that an election is not reported as a lost quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);

/// A member, and the address at which to request its status.
struct MemberEndpoint {
    facts: MemberFacts,
    address: Option<String>,
}

fn listed_member(member: chainfire_client::Member) -> MemberEndpoint {
    let address = member.client_address().map(str::to_owned);
    // A member that has never started has no name yet.
    let name = if member.name.is_empty() {
        format!("{:x}", member.id)
    } else {
        member.name
    };
    let facts = MemberFacts {
        name,
        learner: member.is_learner,
        ..MemberFacts::default()
    };
    MemberEndpoint { facts, address }
}

fn local_member(process: hearth_node::Process) -> MemberEndpoint {
    // A member's first port is the one for clients.
    let address = process.listen(0).map(|address| address.to_string());
    let facts = MemberFacts {
        name: process.name,
        ..MemberFacts::default()
    };
    MemberEndpoint { facts, address }
}

/// Queries the quorum and each member's status. Returns `None` if Chainfire cannot be queried with this
/// certificate.
pub(crate) async fn facts(layout: &Layout, identity: &Identity) -> Option<ChainfireFacts> {
    let connect =
        |endpoints: Vec<String>| Client::connect(&ClientConfig::new(endpoints), Some(identity.clone())).ok();
    let client = connect(layout.chainfire_endpoints())?.with_deadline(QUORUM_TIMEOUT);
    // Listing the members is a linearizable read, so success proves a quorum.
    let listing = Box::pin(client.member_list()).await;
    let quorum = listing.is_ok();
    let members: Vec<MemberEndpoint> = match listing {
        Ok(listing) => listing.into_iter().map(listed_member).collect(),
        // A member that runs an older release does not authorize the monitor.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return None,
        // Without a quorum, only this node's members are known.
        Err(_) => layout
            .processes_of("chainfire")
            .into_iter()
            .map(local_member)
            .collect(),
    };

    let addresses = members.iter().filter_map(|member| member.address.clone());
    let statuses = connect(addresses.collect())?.status().await;
    // Complete each member's facts with the status from its address.
    let members = members.into_iter().map(|MemberEndpoint { mut facts, address }| {
        let status = statuses
            .iter()
            .find(|(endpoint, _)| Some(endpoint) == address.as_ref());
        match status.map(|(_, status)| status) {
            Some(Ok(status)) => {
                facts.responding = true;
                facts.errors.clone_from(&status.errors);
                facts.used_bytes = status.db_size_in_use.unsigned_abs();
                facts.quota_bytes = status.db_size_quota.unsigned_abs();
            }
            // A refusal also shows that the member responds.
            Some(Err(error)) => facts.responding = error.kind() == ErrorKind::PermissionDenied,
            None => {}
        }
        facts
    });
    Some(ChainfireFacts {
        quorum,
        members: members.collect(),
    })
}
