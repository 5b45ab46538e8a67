//! The `[chainfire]` table of the configuration file, with its defaults and validation.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use hearth_service::config::{ServiceConfig, TlsConfig};
use raft_host::NodeId;
use serde::{Deserialize, Serialize};

use crate::auth::{self, TokenConfig, TokenConfigError};

/// The name of every standalone cluster, that is, one that runs outside Hearth.
///
/// A cluster's name may end in `#` and an *incarnation*: a suffix that tells apart clusters of the same name,
/// such as a restored cluster and its original. Standalone clusters differ only in that suffix.
pub const STANDALONE_CLUSTER: &str = "(standalone)";

/// Configuration of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and logging.
    pub service: ServiceConfig,
    /// The member's certificate, which must have the identity `service/chainfire`.
    pub tls: TlsConfig,
    /// Settings of the member and its cluster.
    pub chainfire: Chainfire,
}

/// Settings of the member and its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Chainfire {
    /// Name of this member in `members`.
    pub member: String,
    /// Name of the cluster. Member IDs are derived from it, so it must never change.
    pub cluster: String,
    /// Listen address for clients.
    pub listen_client: SocketAddr,
    /// Listen address for other members.
    pub listen_peer: SocketAddr,
    /// Also accept plain text on the client port, from loopback addresses only.
    #[serde(default)]
    pub plaintext_loopback: bool,
    /// Require a certificate from TLS clients. Clients without one must use a token, so they have no access until authentication
    /// is enabled.
    #[serde(default = "default_client_cert_required")]
    pub client_cert_required: bool,
    /// Token type for etcd users: `simple`, or `jwt,pub-key=FILE,priv-key=FILE,sign-method=METHOD,ttl=10m`. The same on all
    /// members.
    #[serde(default = "default_auth_token")]
    pub auth_token: String,
    /// Lifetime of a simple token after its last use, in seconds.
    #[serde(default = "default_auth_token_ttl_s")]
    pub auth_token_ttl_s: u64,
    /// bcrypt cost of password hashes, 4 to 31. Each step doubles the hashing time.
    #[serde(default = "default_bcrypt_cost")]
    pub bcrypt_cost: u32,
    /// Raft log entries retained for lagging members; a member further behind gets a snapshot. The log grows to twice this before
    /// it is truncated.
    #[serde(default = "default_keep_log_entries")]
    pub keep_log_entries: u64,
    /// Directory for scheduled backups. Default: no scheduled backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_dir: Option<PathBuf>,
    /// Seconds between scheduled backups.
    #[serde(default = "default_backup_every_s")]
    pub backup_every_s: u64,
    /// Number of scheduled backups to retain.
    #[serde(default = "default_backup_keep")]
    pub backup_keep: usize,
    /// Seconds between scrubs, which read the member's files back. One also follows each start. 0: no scrubs.
    #[serde(default = "default_scrub_interval_s")]
    pub scrub_interval_s: u64,
    /// Size of the buffer of recent changes that watchers share. Watchers further behind read from storage.
    #[serde(default = "default_watch_ring_bytes")]
    pub watch_ring_bytes: usize,
    /// Maximum number of watchers on this member.
    #[serde(default = "default_max_watchers")]
    pub max_watchers: usize,
    /// Interval of progress notifications to idle watchers that request them, plus up to a tenth.
    #[serde(default = "default_watch_progress_notify_interval_ms")]
    pub watch_progress_notify_interval_ms: u64,
    /// Storage quota: the keys and values of all uncompacted changes, plus a small overhead each. Above it, puts are refused
    /// until keys are deleted and history is compacted. The same on all members.
    #[serde(default = "default_quota_bytes")]
    pub quota_bytes: u64,
    /// Maximum number of operations, or comparisons, in one transaction.
    #[serde(default = "default_max_txn_ops")]
    pub max_txn_ops: usize,
    /// Size of the largest write request, up to 128 MiB. The same on all members.
    #[serde(default = "default_max_request_bytes")]
    pub max_request_bytes: usize,
    /// Maximum number of concurrent client connections, if the limit on open files allows that many. Further
    /// connections wait.
    #[serde(default = "default_max_connections")]
    pub max_connections: usize,
    /// Maximum number of concurrent calls and streams on one client connection. Further ones wait.
    #[serde(default = "default_max_concurrent_streams")]
    pub max_concurrent_streams: u32,
    /// Interval of the leader's heartbeats. The same on all members.
    #[serde(default = "default_heartbeat_interval_ms")]
    pub heartbeat_interval_ms: u64,
    /// Time without a heartbeat before an election, from five heartbeat intervals to 50 seconds. The same on all members.
    #[serde(default = "default_election_timeout_ms")]
    pub election_timeout_ms: u64,
    /// Whether `auto_compaction_retention` is a time or a number of revisions.
    #[serde(default)]
    pub auto_compaction_mode: CompactionMode,
    /// History that automatic compaction retains: a duration such as `30m` (a bare number is hours), or a number of revisions.
    /// `0` turns automatic compaction off.
    #[serde(default = "default_auto_compaction_retention")]
    pub auto_compaction_retention: String,
    /// Whether this member bootstraps a new cluster with `members` or joins an existing one. Used only when it has no data.
    #[serde(default)]
    pub initial_cluster_state: InitialState,
    /// SHA-256, in hexadecimal, of the token that a joining member must present. The token must be random and at least 16 bytes.
    /// Default: the certificate is enough.
    #[serde(default)]
    pub join_token_sha256: Option<String>,
    /// File with the join token. Needed only until this member has joined.
    #[serde(default)]
    pub join_token_file: Option<PathBuf>,
    /// With state `new`: all initial members, including this one, the same everywhere. With `existing`: this member and some
    /// running ones. Once the member has data, the cluster's own member list applies.
    pub members: Vec<Member>,
}

/// How a member without data starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InitialState {
    /// The member is one of the initial members of a new cluster.
    #[default]
    New,
    /// The member was added to a running cluster, and gets its ID from that cluster.
    Existing,
}

/// The unit of the retention for automatic compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CompactionMode {
    /// Retain history for a period of time.
    #[default]
    Periodic,
    /// Retain a number of revisions.
    Revision,
}

/// The name and addresses of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Unique name, never reused.
    pub name: String,
    /// `host:port` for clients.
    pub client: String,
    /// `host:port` for the other members.
    pub peer: String,
}

fn default_keep_log_entries() -> u64 {
    5_000
}

fn default_backup_every_s() -> u64 {
    6 * 3600
}

fn default_backup_keep() -> usize {
    8
}

fn default_scrub_interval_s() -> u64 {
    86_400
}

fn default_watch_ring_bytes() -> usize {
    crate::state::machine::RING_BYTES
}

fn default_max_watchers() -> usize {
    1_000_000
}

fn default_max_txn_ops() -> usize {
    chainfire_core::check::MAX_TXN_OPS
}

fn default_max_request_bytes() -> usize {
    DEFAULT_REQUEST_BYTES
}

fn default_max_connections() -> usize {
    100_000
}

fn default_max_concurrent_streams() -> u32 {
    1_000_000
}

fn default_heartbeat_interval_ms() -> u64 {
    100
}

fn default_election_timeout_ms() -> u64 {
    1_000
}

fn default_auto_compaction_retention() -> String {
    "1h".to_owned()
}

/// etcd's default.
pub(crate) const DEFAULT_REQUEST_BYTES: usize = 1536 << 10;
/// Upper limit of `max_request_bytes`: half of the uncommitted data that Raft accepts.
pub(crate) const MAX_REQUEST_BYTES: usize = 128 << 20;
/// etcd's limit.
const MAX_ELECTION_TIMEOUT_MS: u64 = 50_000;
/// The election timeout must be at least this many heartbeat intervals.
const MIN_HEARTBEATS_PER_ELECTION: u64 = 5;

/// etcd's default.
fn default_watch_progress_notify_interval_ms() -> u64 {
    600_000
}

/// Minimum interval of progress notifications, the same as etcd's.
const MIN_PROGRESS_NOTIFY_MS: u64 = 100;

fn default_client_cert_required() -> bool {
    true
}

fn default_auth_token() -> String {
    "simple".to_owned()
}

fn default_auth_token_ttl_s() -> u64 {
    auth::DEFAULT_TTL_S
}

fn default_bcrypt_cost() -> u32 {
    auth::DEFAULT_COST
}

fn default_quota_bytes() -> u64 {
    8 << 30
}

/// An invalid Chainfire configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainfireConfigError {
    /// `member` is not in `members`.
    #[error("[chainfire] member `{0}` is not listed in [[chainfire.members]]; add it or correct the name")]
    MemberNotListed(String),
    /// The backup interval or the number of backups to retain is 0.
    #[error("[chainfire] backup_every_s and backup_keep must be at least 1 where backup_dir is given")]
    BackupSchedule,
    /// Two members share a name.
    #[error("[[chainfire.members]] lists `{0}` twice; names are unique")]
    DuplicateMember(String),
    /// A joining member lists no other member to contact.
    #[error(
        "[chainfire] initial_cluster_state is `existing`, but [[chainfire.members]] lists nobody else; list some \
         members that run"
    )]
    NoOtherMembers,
    /// `join_token_sha256` is not a SHA-256 digest.
    #[error("[chainfire] join_token_sha256 is not a SHA-256 digest in hex; make it with `sha256sum`")]
    JoinTokenDigest,
    /// The interval of progress notifications is too short.
    #[error(
        "[chainfire] watch_progress_notify_interval_ms is {0}; at least {MIN_PROGRESS_NOTIFY_MS} is needed"
    )]
    ProgressInterval(u64),
    /// The bcrypt cost is out of range.
    #[error("[chainfire] bcrypt_cost is {0}; it must be from 4 to 31")]
    BcryptCost(u32),
    /// A setting is out of range or malformed.
    #[error("[chainfire] {0} is invalid: {1}")]
    Setting(&'static str, String),
    /// `auth_token` is invalid.
    #[error(transparent)]
    Tokens(#[from] TokenConfigError),
}

impl Chainfire {
    /// Creates a configuration with default settings. Both listen addresses are loopback with port 0.
    pub fn new(member: &str, cluster: &str, members: Vec<Member>) -> Chainfire {
        let any_loopback_port = SocketAddr::from(([127, 0, 0, 1], 0));
        Chainfire {
            member: member.to_owned(),
            cluster: cluster.to_owned(),
            listen_client: any_loopback_port,
            listen_peer: any_loopback_port,
            plaintext_loopback: false,
            client_cert_required: default_client_cert_required(),
            auth_token: default_auth_token(),
            auth_token_ttl_s: default_auth_token_ttl_s(),
            bcrypt_cost: default_bcrypt_cost(),
            keep_log_entries: default_keep_log_entries(),
            backup_dir: None,
            backup_every_s: default_backup_every_s(),
            backup_keep: default_backup_keep(),
            scrub_interval_s: default_scrub_interval_s(),
            watch_ring_bytes: default_watch_ring_bytes(),
            max_watchers: default_max_watchers(),
            watch_progress_notify_interval_ms: default_watch_progress_notify_interval_ms(),
            quota_bytes: default_quota_bytes(),
            max_txn_ops: default_max_txn_ops(),
            max_request_bytes: default_max_request_bytes(),
            max_connections: default_max_connections(),
            max_concurrent_streams: default_max_concurrent_streams(),
            heartbeat_interval_ms: default_heartbeat_interval_ms(),
            election_timeout_ms: default_election_timeout_ms(),
            auto_compaction_mode: CompactionMode::default(),
            auto_compaction_retention: default_auto_compaction_retention(),
            initial_cluster_state: InitialState::default(),
            join_token_sha256: None,
            join_token_file: None,
            members,
        }
    }

    /// Validates the constraints that deserialization cannot enforce.
    pub fn check(&self) -> Result<(), ChainfireConfigError> {
        let mut names = BTreeSet::new();
        for member in &self.members {
            if !names.insert(&member.name) {
                return Err(ChainfireConfigError::DuplicateMember(member.name.clone()));
            }
        }
        if !names.contains(&self.member) {
            return Err(ChainfireConfigError::MemberNotListed(self.member.clone()));
        }
        let is_digest = |text: &String| text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit());
        if let Some(digest) = &self.join_token_sha256
            && !is_digest(digest)
        {
            return Err(ChainfireConfigError::JoinTokenDigest);
        }
        if self.backup_dir.is_some() && (self.backup_every_s == 0 || self.backup_keep == 0) {
            return Err(ChainfireConfigError::BackupSchedule);
        }
        let progress_ms = self.watch_progress_notify_interval_ms;
        if progress_ms < MIN_PROGRESS_NOTIFY_MS {
            return Err(ChainfireConfigError::ProgressInterval(progress_ms));
        }
        if !auth::VALID_COSTS.contains(&self.bcrypt_cost) {
            return Err(ChainfireConfigError::BcryptCost(self.bcrypt_cost));
        }
        TokenConfig::parse(&self.auth_token)?;
        if let Some((key, reason)) = self.invalid_setting() {
            return Err(ChainfireConfigError::Setting(key, reason));
        }
        Ok(())
    }

    /// Returns the name of the first invalid limit or timing setting, and the reason.
    pub fn invalid_setting(&self) -> Option<(&'static str, String)> {
        let heartbeat_ms = self.heartbeat_interval_ms;
        let ranges = [
            ("max_txn_ops", self.max_txn_ops as u64, 1..=u64::from(u32::MAX)),
            (
                "max_request_bytes",
                self.max_request_bytes as u64,
                1024..=MAX_REQUEST_BYTES as u64,
            ),
            (
                "max_connections",
                self.max_connections as u64,
                1..=u64::from(u32::MAX),
            ),
            (
                "max_concurrent_streams",
                self.max_concurrent_streams.into(),
                1..=u64::from(u32::MAX),
            ),
            (
                "heartbeat_interval_ms",
                heartbeat_ms,
                1..=MAX_ELECTION_TIMEOUT_MS / MIN_HEARTBEATS_PER_ELECTION,
            ),
            (
                "election_timeout_ms",
                self.election_timeout_ms,
                heartbeat_ms.saturating_mul(MIN_HEARTBEATS_PER_ELECTION)..=MAX_ELECTION_TIMEOUT_MS,
            ),
        ];
        for (key, value, range) in ranges {
            if !range.contains(&value) {
                let reason = format!(
                    "it is {value}, but must be from {} to {}",
                    range.start(),
                    range.end()
                );
                return Some((key, reason));
            }
        }
        if let Err(reason) = Retention::from_config(self) {
            return Some(("auto_compaction_retention", reason.to_owned()));
        }
        None
    }

    /// Checks that a member without data has a member to join. One with data may be the last of its cluster.
    pub(crate) fn check_can_join(&self) -> Result<(), ChainfireConfigError> {
        match self.other_members().next() {
            Some(_) => Ok(()),
            None => Err(ChainfireConfigError::NoOtherMembers),
        }
    }

    /// Iterates over the configured members, except this one.
    pub(crate) fn other_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.name != self.member)
    }

    /// Whether the member runs outside a Hearth cluster.
    pub fn is_standalone(&self) -> bool {
        // Ignore the incarnation suffix.
        self.cluster.split('#').next() == Some(STANDALONE_CLUSTER)
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_timeout_ms)
    }

    /// How long a request or stream waits for a leader. It is long enough for an election not to fail the
    /// request.
    pub fn leader_wait_timeout(&self) -> Duration {
        (3 * self.election_timeout()).max(Duration::from_secs(3))
    }

    /// The minimum lease TTL. As in etcd, it is one and a half election timeouts, so that a lease outlasts an
    /// election.
    pub(crate) fn min_lease_ttl_s(&self) -> i64 {
        let min_ttl_ms = (3 * self.election_timeout_ms).div_ceil(2);
        min_ttl_ms.div_ceil(1000).cast_signed()
    }

    /// The maximum gRPC message size: the largest request plus the overhead that etcd allows.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.max_request_bytes + (512 << 10)
    }

    /// The URLs to advertise for a member's client address ([`Member::client`]). Hearth's members serve plain
    /// text only on loopback.
    pub fn client_urls(&self, address: &str) -> Vec<String> {
        if self.is_standalone() {
            return crate::members::urls::display_urls(address);
        }
        let host = match address.rsplit_once(':') {
            Some((host, _port)) => host.trim_matches(['[', ']']),
            None => address,
        };
        let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let scheme = if self.plaintext_loopback && is_loopback {
            "http"
        } else {
            "https"
        };
        vec![format!("{scheme}://{address}")]
    }

    /// Returns the ID of the initial member with this name. It is derived from the names, so that all members
    /// agree on it without communicating. Members that are added later get random IDs.
    pub fn node_id(&self, name: &str) -> NodeId {
        fnv(&[self.cluster.as_bytes(), b"/", name.as_bytes()])
    }

    /// Returns the cluster ID that is sent to clients and peers.
    pub fn cluster_id(&self) -> u64 {
        fnv(&[self.cluster.as_bytes()])
    }
}

/// The minimum amount of history that stays readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retention {
    Time(Duration),
    Revisions(i64),
}

impl Retention {
    /// Parses the settings as etcd does. Returns `None` if automatic compaction is disabled.
    pub(crate) fn from_config(config: &Chainfire) -> Result<Option<Retention>, &'static str> {
        let text = config.auto_compaction_retention.trim();
        let bare_number = text.parse::<u32>().ok();
        if bare_number == Some(0) {
            return Ok(None);
        }
        match config.auto_compaction_mode {
            CompactionMode::Revision => {
                let count = bare_number.ok_or("in revision mode it must be a number of revisions")?;
                Ok(Some(Retention::Revisions(count.into())))
            }
            CompactionMode::Periodic => {
                let time = match bare_number {
                    Some(hours) => Duration::from_hours(hours.into()),
                    None => humantime::parse_duration(text)
                        .map_err(|_| "it must be a number of hours, or a duration such as 30m")?,
                };
                if time.is_zero() {
                    return Ok(None);
                }
                Ok(Some(Retention::Time(time)))
            }
        }
    }
}

/// 64-bit FNV-1a hash, never 0. IDs on disk are derived from it, so it must not change.
pub fn fnv(parts: &[&[u8]]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    let mut hash = OFFSET_BASIS;
    for byte in parts.iter().flat_map(|part| part.iter()) {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(PRIME);
    }
    hash.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the configuration of the member `one`, with `names` as its member list.
    fn config(names: &[&str]) -> Chainfire {
        let member = |name: &&str| Member {
            name: (*name).into(),
            client: String::new(),
            peer: String::new(),
        };
        Chainfire::new("one", "hearth", names.iter().map(member).collect())
    }

    #[test]
    fn plain_text_is_advertised_only_where_it_is_served() {
        let mut config = config(&["one"]);
        assert_eq!(config.client_urls("127.0.0.1:2379"), ["https://127.0.0.1:2379"]);
        config.plaintext_loopback = true;
        for url in [
            "http://127.0.0.1:1",
            "http://[::1]:1",
            "http://localhost:1",
            "https://10.77.0.1:1",
            "https://db:1",
        ] {
            let (_, address) = url.split_once("://").unwrap();
            assert_eq!(config.client_urls(address), [url]);
        }
    }

    #[test]
    fn the_member_list_is_checked() {
        assert_eq!(config(&["one", "two"]).check(), Ok(()));
        assert_eq!(
            config(&["two"]).check(),
            Err(ChainfireConfigError::MemberNotListed("one".into()))
        );
        assert_eq!(
            config(&["one", "two", "two"]).check(),
            Err(ChainfireConfigError::DuplicateMember("two".into()))
        );
        let too_frequent = Chainfire {
            watch_progress_notify_interval_ms: 99,
            ..config(&["one"])
        };
        assert_eq!(
            too_frequent.check(),
            Err(ChainfireConfigError::ProgressInterval(99))
        );
    }

    #[test]
    fn joining_needs_another_member_and_a_valid_token_digest() {
        let mut single_member = config(&["one"]);
        single_member.initial_cluster_state = InitialState::Existing;
        assert_eq!(single_member.check(), Ok(()));
        assert_eq!(
            single_member.check_can_join(),
            Err(ChainfireConfigError::NoOtherMembers)
        );
        let mut token = config(&["one"]);
        token.join_token_sha256 = Some("secret".into());
        assert_eq!(token.check(), Err(ChainfireConfigError::JoinTokenDigest));
        token.join_token_sha256 = Some("ab".repeat(32));
        assert_eq!(token.check(), Ok(()));
    }

    #[test]
    fn derived_ids_are_stable() {
        let config = config(&["one"]);
        assert_eq!(config.cluster_id(), 16_415_847_917_753_018_577);
        assert_ne!(config.node_id("one"), config.node_id("two"));
    }
}
