//! Commands for a running Chainfire cluster: membership, leadership, alarms, compaction, defragmentation and
//! state hashes.

use anyhow::Result;
use chainfire_client::{Client, Error, Member, StateHash};
use hearth_types::ErrorKind;
use serde::Serialize;

use super::access::ClusterAccess;
use crate::failure::fail;
use crate::output::{Output, Row, note};

/// How often to try to get comparable hashes. A compaction that runs meanwhile makes them incomparable.
const MAX_HASH_ATTEMPTS: u32 = 5;
/// In etcd's API, revision 0 selects the newest revision.
const LATEST_REVISION: i64 = 0;

#[derive(Debug, Serialize)]
struct MemberRow {
    id: String,
    name: String,
    peer_urls: Vec<String>,
    client_urls: Vec<String>,
    learner: bool,
}

impl Row for MemberRow {
    const HEADER: &'static [&'static str] = &["id", "name", "peer urls", "client urls", "role"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.name.clone(),
            self.peer_urls.join(","),
            self.client_urls.join(","),
            if self.learner { "learner" } else { "voter" }.to_owned(),
        ]
    }
}

fn member_rows(members: Vec<Member>) -> Vec<MemberRow> {
    let row = |member: Member| MemberRow {
        id: format!("{:x}", member.id),
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        learner: member.is_learner,
    };
    members.into_iter().map(row).collect()
}

pub(super) async fn list(access: &ClusterAccess, out: Output) -> Result<()> {
    let members = with_hint(access.any_member()?.member_list().await)?;
    out.list(&member_rows(members))
}

/// Finds a member by its name or by its hexadecimal id.
pub(super) async fn find(client: &Client, name_or_id: &str) -> Result<Member> {
    let members = with_hint(client.member_list().await)?;
    let id = u64::from_str_radix(name_or_id, 16).ok();
    let matching = members
        .iter()
        .find(|member| member.name == name_or_id)
        .or_else(|| members.iter().find(|member| Some(member.id) == id));
    matching.cloned().ok_or_else(|| {
        fail(
            ErrorKind::NotFound,
            format!("there is no member `{name_or_id}`"),
            "`hearth chainfire member list` shows names and IDs",
        )
    })
}

/// Converts a client error into a CLI error, adding a hint where Chainfire's message does not say what to do.
fn with_hint<T>(result: chainfire_client::Result<T>) -> Result<T> {
    result.map_err(|error| {
        let kind = error.kind();
        let hint = match &error {
            Error::NoLeader | Error::Unavailable { .. } | Error::Timeout => {
                "a quorum is required; `hearth chainfire status` shows which members respond"
            }
            Error::UnknownOutcome { .. } => {
                "check with `hearth chainfire member list` whether the change was applied before retrying"
            }
            _ if error.lacks_started_members() => {
                "start the stopped members first: this change would cost the cluster its quorum"
            }
            _ if error.is_learner_behind() => "the learner has not caught up yet; retry shortly",
            _ => "",
        };
        fail(kind, error.to_string(), hint)
    })
}

pub(super) async fn add(access: &ClusterAccess, out: Output, peer_url: String, learner: bool) -> Result<()> {
    let (added, members) = with_hint(access.any_member()?.member_add(&[peer_url], learner).await)?;
    out.list(&member_rows(members))?;
    if let Some(added) = added {
        note(format!("added {:x}; start its process now", added.id));
        if learner {
            note("once it has caught up, promote it with `hearth chainfire member promote`");
        }
    }
    Ok(())
}

pub(super) async fn remove(access: &ClusterAccess, member: &str) -> Result<()> {
    let client = access.any_member()?;
    let target = find(&client, member).await?;
    with_hint(client.member_remove(target.id).await)?;
    note(format!(
        "removed {:x}; its data directory can be deleted",
        target.id
    ));
    Ok(())
}

pub(super) async fn promote(access: &ClusterAccess, member: &str) -> Result<()> {
    let client = access.any_member()?;
    let target = find(&client, member).await?;
    with_hint(client.member_promote(target.id).await)?;
    note(format!("promoted {:x} to a voting member", target.id));
    Ok(())
}

pub(super) async fn update(access: &ClusterAccess, member: &str, peer_url: String) -> Result<()> {
    let client = access.any_member()?;
    let target = find(&client, member).await?;
    let peer_urls = std::slice::from_ref(&peer_url);
    with_hint(client.member_update(target.id, peer_urls).await)?;
    note(format!("set the peer URL of {:x} to {peer_url}", target.id));
    Ok(())
}

/// Returns a client for the current leader.
async fn leader_client(access: &ClusterAccess) -> Result<Client> {
    for (endpoint, response) in access.all_members().await?.status().await {
        if response.is_ok_and(|status| status.leader == status.id) {
            return access.single_member(&endpoint);
        }
    }
    Err(fail(
        ErrorKind::Unavailable,
        "no member is the leader",
        "a quorum is required; `hearth chainfire status` shows which members respond",
    ))
}

pub(super) async fn move_leader(access: &ClusterAccess, member: &str) -> Result<()> {
    let target = find(&access.any_member()?, member).await?;
    with_hint(leader_client(access).await?.move_leader(target.id).await)?;
    note(format!("{} ({:x}) is now the leader", target.name, target.id));
    Ok(())
}

#[derive(Debug, Serialize)]
struct AlarmRow {
    member_id: String,
    alarm: String,
}

impl Row for AlarmRow {
    const HEADER: &'static [&'static str] = &["member", "alarm"];

    fn cells(&self) -> Vec<String> {
        vec![self.member_id.clone(), self.alarm.clone()]
    }
}

pub(super) async fn alarms(access: &ClusterAccess, out: Output) -> Result<()> {
    let alarms = with_hint(access.any_member()?.alarms().await)?;
    let row = |alarm: chainfire_client::Alarm| AlarmRow {
        member_id: format!("{:x}", alarm.member_id),
        alarm: alarm.kind,
    };
    out.list(&alarms.into_iter().map(row).collect::<Vec<_>>())
}

pub(super) async fn disarm(access: &ClusterAccess) -> Result<()> {
    let client = access.any_member()?;
    let alarms = with_hint(client.alarms().await)?;
    for alarm in &alarms {
        with_hint(client.disarm(alarm).await)?;
    }
    let still_active = with_hint(client.alarms().await)?;
    if still_active.is_empty() {
        note(format!("disarmed {} alarms; none is active", alarms.len()));
        return Ok(());
    }
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("{} alarms are still active", still_active.len()),
        "their cause remains; for NOSPACE, delete keys and run `hearth chainfire compact`, or free disk space",
    ))
}

pub(super) async fn compact(access: &ClusterAccess, revision: Option<i64>) -> Result<()> {
    let client = access.any_member()?;
    let revision = match revision {
        Some(revision) => revision,
        // Compact up to the current revision. Every response includes it, so read an arbitrary key.
        None => with_hint(client.get_at("compact", LATEST_REVISION).await)?.revision,
    };
    with_hint(client.compact(revision).await)?;
    note(format!("compacted the history before revision {revision}"));
    Ok(())
}

pub(super) async fn defragment(access: &ClusterAccess) -> Result<()> {
    for endpoint in &access.member_endpoints().await? {
        let member = access.single_member_with_long_timeout(endpoint)?;
        with_hint(member.defragment().await)?;
        note(format!("defragmented {endpoint}"));
    }
    Ok(())
}

#[derive(Debug, Serialize)]
struct HashRow {
    member_id: String,
    endpoint: String,
    hash: String,
    revision: i64,
    compacted: i64,
}

impl Row for HashRow {
    const HEADER: &'static [&'static str] = &["member", "endpoint", "hash", "revision", "compacted"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.member_id.clone(),
            self.endpoint.clone(),
            self.hash.clone(),
            self.revision.to_string(),
            revision_or_none(self.compacted),
        ]
    }
}

/// Formats the revision up to which the history has been compacted, or "nothing".
pub(super) fn revision_or_none(compacted: i64) -> String {
    match compacted {
        ..=0 => "nothing".to_owned(),
        revision => revision.to_string(),
    }
}

/// Returns each member's endpoint and state hash, at the newest revision that all members have reached.
async fn fetch_hashes(access: &ClusterAccess) -> Result<Vec<(String, StateHash)>> {
    let endpoints = access.member_endpoints().await?;
    let mut common_revision = i64::MAX;
    for endpoint in &endpoints {
        let member = access.single_member_with_long_timeout(endpoint)?;
        let hash = with_hint(member.state_hash(LATEST_REVISION).await)?;
        common_revision = common_revision.min(hash.hash_revision);
    }
    let mut member_hashes = Vec::new();
    for endpoint in &endpoints {
        let member = access.single_member_with_long_timeout(endpoint)?;
        let hash = with_hint(member.state_hash(common_revision).await)?;
        member_hashes.push((endpoint.clone(), hash));
    }
    Ok(member_hashes)
}

/// Returns whether `field` has the same value in all members' hashes.
fn all_agree<T: PartialEq>(member_hashes: &[(String, StateHash)], field: impl Fn(&StateHash) -> T) -> bool {
    let Some((_, first)) = member_hashes.first() else {
        return true;
    };
    member_hashes.iter().all(|(_, hash)| field(hash) == field(first))
}

/// Prints each member's state hash, and fails if the hashes differ.
pub(super) async fn hash(access: &ClusterAccess, out: Output) -> Result<()> {
    // A hash covers the history since the last compaction, so all members must be compacted equally.
    let mut member_hashes = Vec::new();
    let mut comparable = false;
    for _ in 0..MAX_HASH_ATTEMPTS {
        member_hashes = fetch_hashes(access).await?;
        comparable = all_agree(&member_hashes, |hash| hash.compact_revision);
        if comparable {
            break;
        }
    }

    let row = |(endpoint, hash): &(String, StateHash)| HashRow {
        member_id: format!("{:x}", hash.member_id),
        endpoint: endpoint.clone(),
        hash: format!("{:08x}", hash.hash),
        revision: hash.hash_revision,
        compacted: hash.compact_revision,
    };
    out.list(&member_hashes.iter().map(row).collect::<Vec<_>>())?;
    if !comparable {
        return Err(fail(
            ErrorKind::Conflict,
            "the members were compacted at different revisions meanwhile, so their hashes cannot be compared",
            "run the command again",
        ));
    }

    if all_agree(&member_hashes, |hash| hash.hash) {
        note("all members have the same state");
        return Ok(());
    }
    Err(fail(
        ErrorKind::DataLoss,
        "the members' states differ",
        "back up all members, then replace the one that differs (see docs/guides/chainfire.md)",
    ))
}
