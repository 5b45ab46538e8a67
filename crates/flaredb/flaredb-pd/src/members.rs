//! The list of running placement drivers.
//!
//! Clients replace their configured addresses with this list, so it must name every placement driver that
//! they could fail over to, at the port for their API version.

use chainfire_client::{Client, Error, KeyValue, Lease};
use flaredb_core::keys::Mode;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::storage::LEADER_KEY;
use crate::version1::Api;

const MEMBERS_PREFIX: &str = "/flaredb/v1/members/";

/// A placement driver's name and addresses, stored as its election value and under [`MEMBERS_PREFIX`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) address: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) v1_txn_port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) v1_raw_port: Option<u16>,
}

impl Member {
    /// Returns the member ID, derived from the FNV-1a hash of the name.
    pub(crate) fn id(&self) -> u64 {
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        for byte in self.name.bytes() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }

        // The ID is non-zero and fits a signed integer.
        (hash >> 1) | 1
    }

    /// Returns the member's URL for clients of `api`, or `None` if it does not serve that API.
    pub(crate) fn url(&self, scheme: &str, api: Api) -> Option<String> {
        Some(format!("{scheme}://{}", self.endpoint(api)?))
    }

    /// Like [`Member::url`], but as `host:port`.
    pub(crate) fn endpoint(&self, api: Api) -> Option<String> {
        let port = match api {
            Api::V2 { .. } => return Some(self.address.clone()),
            Api::V1(Mode::Txn) => self.v1_txn_port?,
            Api::V1(Mode::Raw) => self.v1_raw_port?,
        };
        let (host, _) = self.address.rsplit_once(':')?;
        Some(format!("{host}:{port}"))
    }
}

/// Adds this placement driver to the member list until the lease expires.
pub(crate) async fn register(
    client: &Client,
    lease: &Lease,
    address: &str,
    value: &str,
) -> Result<(), Error> {
    let key = format!("{MEMBERS_PREFIX}{address}");
    client.put_with_lease(key, value, lease.id()).await.map(drop)
}

/// The running placement drivers and their leader.
pub(crate) struct Members {
    pub(crate) leader: Member,
    /// The leader is first.
    pub(crate) all: Vec<Member>,
}

impl Members {
    /// Reads the member list from Chainfire. Fails if there is no leader.
    pub(crate) async fn load(client: &Client, this_member: &Member) -> Result<Members, Status> {
        let unavailable = |error: Error| Status::unavailable(error.to_string());
        let parse = |kv: KeyValue| serde_json::from_slice::<Member>(&kv.value).ok();
        let leader_entry = client.get(LEADER_KEY).await.map_err(unavailable)?;
        let Some(leader) = leader_entry.and_then(parse) else {
            return Err(Status::unavailable(
                "no placement driver is the leader at the moment",
            ));
        };
        let entries = client.list(MEMBERS_PREFIX).await.map_err(unavailable)?.kvs;
        let registered = entries.into_iter().filter_map(parse);

        // List each name once, and include this member even if it has not registered yet.
        let mut all = vec![leader.clone()];
        for member in registered.chain([this_member.clone()]) {
            if all.iter().all(|listed| listed.name != member.name) {
                all.push(member);
            }
        }
        Ok(Members { leader, all })
    }

    /// Returns the members that serve `api`, with their URLs.
    pub(crate) fn serving(&self, scheme: &str, api: Api) -> Vec<(&Member, String)> {
        let mut serving = Vec::new();
        for member in &self.all {
            if let Some(url) = member.url(scheme, api) {
                serving.push((member, url));
            }
        }
        serving
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_of_an_older_release_serves_no_v1_port() {
        let mut member: Member = serde_json::from_str(r#"{"name":"pd","address":"[::1]:2389"}"#).unwrap();
        let v2 = member.url("http", Api::V2 { fallback: true });
        assert_eq!(v2.as_deref(), Some("http://[::1]:2389"));
        assert_eq!(member.url("http", Api::V1(Mode::Raw)), None);
        member.v1_raw_port = Some(2391);
        assert_eq!(
            member.url("https", Api::V1(Mode::Raw)).as_deref(),
            Some("https://[::1]:2391")
        );
    }
}
