//! The running placement drivers. Clients replace the addresses that they were given by this list, so it must name every one that
//! they could fail over to, at the port of their own API version.

use chainfire_client::{Client, Error, KeyValue, Lease};
use flaredb_core::keys::Mode;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::keep::LEADER;
use crate::version1::Api;

const MEMBERS: &str = "/flaredb/v1/members/";

/// A placement driver: the value of the election and of its key below [`MEMBERS`].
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
    /// A hash of its name.
    pub(crate) fn id(&self) -> u64 {
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        for byte in self.name.bytes() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        hash >> 1 | 1
    }

    /// Its URL for the clients of an API, if it serves them.
    pub(crate) fn url(&self, scheme: &str, api: Api) -> Option<String> {
        Some(format!("{scheme}://{}", self.endpoint(api)?))
    }

    /// The same as `host:port`.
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

/// Lists this placement driver for as long as the lease lives.
pub(crate) async fn register(
    client: &Client,
    lease: &Lease,
    address: &str,
    value: &str,
) -> Result<(), Error> {
    let key = format!("{MEMBERS}{address}");
    client.put_with_lease(key, value, lease.id()).await.map(drop)
}

/// Who runs, and who leads.
pub(crate) struct Members {
    pub(crate) leader: Member,
    /// The leader is first.
    pub(crate) all: Vec<Member>,
}

impl Members {
    /// Fails while nobody leads.
    pub(crate) async fn load(client: &Client, own: &Member) -> Result<Members, Status> {
        let unavailable = |error: Error| Status::unavailable(error.to_string());
        let parse = |kv: KeyValue| serde_json::from_slice::<Member>(&kv.value).ok();
        let leader = client.get(LEADER).await.map_err(unavailable)?.and_then(parse);
        let leader =
            leader.ok_or_else(|| Status::unavailable("no placement driver is the leader at the moment"))?;
        let registered = client.list(MEMBERS).await.map_err(unavailable)?.kvs;
        let mut all = vec![leader.clone()];
        for member in registered.into_iter().filter_map(parse).chain([own.clone()]) {
            if all.iter().all(|known| known.name != member.name) {
                all.push(member);
            }
        }
        Ok(Members { leader, all })
    }

    /// Those that serve the clients of an API, with their URLs.
    pub(crate) fn serving(&self, scheme: &str, api: Api) -> Vec<(&Member, String)> {
        let urls = self
            .all
            .iter()
            .map(|member| Some((member, member.url(scheme, api)?)));
        urls.flatten().collect()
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
