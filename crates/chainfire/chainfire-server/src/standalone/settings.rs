//! Turns the values of etcd's flags into a member's configuration, with etcd's defaults.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use chainfire_member::{
    config::{Chainfire, CompactionMode, Config, InitialState, Member, STANDALONE_CLUSTER},
    gateway::Policy,
    listen::Port,
    members,
    tuning::Tuning,
};
use hearth_service::{
    config::{ServiceConfig, TlsConfig},
    external_tls::TlsSettings,
};

use super::{
    StandaloneError,
    logging::Logging,
    options::Options,
    tls::Tls,
    urls::{self, Url},
};

/// The subdirectory of `--data-dir` that holds the member's files. This leaves etcd's files untouched for a
/// rollback, and lets a restore swap directories even if `--data-dir` is a mount point.
const SUBDIRECTORY: &str = "chainfire";
const SHUTDOWN_GRACE_S: u64 = 10;
/// Log filter for debug level. It leaves out third-party crates, which would log every HTTP/2 frame.
const DEBUG_FILTER: &str = "info,chainfire=debug,hearth_service=debug,raft_host=debug";
/// The quota that stands for "no quota".
const UNLIMITED_QUOTA_BYTES: u64 = i64::MAX.unsigned_abs();
/// The flags with which etcd discovers the members of a new cluster.
const DISCOVERY_FLAGS: [&str; 4] = [
    "discovery",
    "discovery-srv",
    "discovery-endpoints",
    "discovery-token",
];

/// Whether the flags that list or discover a cluster's first members are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BootstrapFlags {
    Read,
    Ignore,
}

/// The complete settings of a standalone member.
#[derive(Debug)]
pub(super) struct Settings {
    /// The member's configuration. Its `tls` section and listen addresses are unused, because the fields
    /// below replace them.
    pub(super) config: Config,
    pub(super) data_dir: PathBuf,
    /// The value of `--wal-dir`, where etcd or its restore tool may have put the WAL.
    pub(super) wal_dir: Option<PathBuf>,
    pub(super) cluster_token: String,
    pub(super) force_new_cluster: bool,
    pub(super) client_ports: Vec<Port>,
    pub(super) peer_ports: Vec<Port>,
    pub(super) metrics_ports: Vec<Port>,
    pub(super) tls: Tls<TlsSettings>,
    /// Whether a client certificate's common name is a user name.
    pub(super) common_name_users: bool,
    pub(super) logging: Logging,
    pub(super) tuning: Tuning,
    pub(super) gateway: Policy,
    pub(super) warnings: Vec<String>,
}

impl Settings {
    pub(super) fn new(options: &Options) -> Result<Settings, StandaloneError> {
        Settings::read(options, BootstrapFlags::Read)
    }

    /// Like [`Settings::new`], but lists only this member, whatever the flags say about the first members.
    pub(super) fn without_bootstrap_flags(options: &Options) -> Result<Settings, StandaloneError> {
        Settings::read(options, BootstrapFlags::Ignore)
    }

    fn read(options: &Options, bootstrap_flags: BootstrapFlags) -> Result<Settings, StandaloneError> {
        let mut warnings = options.warnings.clone();
        let name = options.text("name").unwrap_or("default");
        let data_dir = options
            .text("data-dir")
            .map_or_else(|| format!("{name}.etcd"), str::to_owned);
        let data_dir = PathBuf::from(data_dir);

        // Adds the sockets of a listen flag to `ports`, and returns the flag's URLs.
        let add_ports =
            |ports: &mut Vec<Port>, flag, default_urls: &[&str]| -> Result<Vec<Url>, StandaloneError> {
                let listen_urls = urls::from_flag(options, flag, default_urls)?;
                urls::add_ports(ports, options, flag, &listen_urls)?;
                Ok(listen_urls)
            };
        let mut client_ports = Vec::new();
        let mut peer_ports = Vec::new();
        let mut metrics_ports = Vec::new();
        let client_urls = add_ports(
            &mut client_ports,
            "listen-client-urls",
            &["http://localhost:2379"],
        )?;
        add_ports(&mut client_ports, "listen-client-http-urls", &[])?;
        add_ports(&mut metrics_ports, "listen-metrics-urls", &[])?;
        let peer_urls = add_ports(&mut peer_ports, "listen-peer-urls", &["http://localhost:2380"])?;
        let members = initial_members(
            options,
            bootstrap_flags,
            name,
            &client_urls,
            &peer_urls,
            &mut warnings,
        )?;

        warn_of_plain_text(options, "client-cert-auth", &client_ports, &mut warnings);
        warn_of_plain_text(options, "peer-client-cert-auth", &peer_ports, &mut warnings);
        let clients_use_tls = client_ports.iter().chain(&metrics_ports).any(|port| port.tls);
        let peers_use_tls = peer_ports.iter().any(|port| port.tls);
        let tls = Tls::new(options, clients_use_tls, peers_use_tls, &mut warnings)?;

        let service = ServiceConfig {
            name: name.to_owned(),
            data_dir: data_dir.join(SUBDIRECTORY),
            log_level: log_level(options)?.to_owned(),
            shutdown_grace_s: SHUTDOWN_GRACE_S,
            renew_certificate_at: None,
            address: None,
        };
        let chainfire = apply_member_flags(options, Chainfire::new(name, STANDALONE_CLUSTER, members))?;
        Ok(Settings {
            config: Config {
                service,
                tls: TlsConfig {
                    ca: PathBuf::new(),
                    cert: PathBuf::new(),
                    key: PathBuf::new(),
                },
                chainfire,
            },
            data_dir,
            wal_dir: options.text("wal-dir").map(PathBuf::from),
            cluster_token: options
                .text("initial-cluster-token")
                .unwrap_or("etcd-cluster")
                .to_owned(),
            force_new_cluster: options.is_on("force-new-cluster")?,
            client_ports,
            peer_ports,
            metrics_ports,
            tls,
            common_name_users: options.is_on("client-cert-auth")?,
            logging: Logging::new(options)?,
            tuning: tuning(options)?,
            gateway: gateway_policy(options)?,
            warnings,
        })
    }
}

/// Warns if `flag` requires certificates although one of `ports` accepts connections without TLS.
fn warn_of_plain_text(options: &Options, flag: &str, ports: &[Port], warnings: &mut Vec<String>) {
    if let Some(port) = ports.iter().find(|port| port.plaintext)
        && matches!(options.is_on(flag), Ok(true))
    {
        warnings.push(format!(
            "{} does not apply to plain text on {}",
            options.source(flag),
            port.address
        ));
    }
}

fn log_level(options: &Options) -> Result<&str, StandaloneError> {
    if options.is_on("debug")? {
        return Ok(DEBUG_FILTER);
    }
    match options.text("log-level") {
        None => Ok("info"),
        Some("debug") => Ok(DEBUG_FILTER),
        Some(level @ ("info" | "warn" | "error")) => Ok(level),
        Some("dpanic" | "panic" | "fatal") => Ok("error"),
        Some(_) => Err(options.invalid("log-level", "expected debug, info, warn, error, panic or fatal")),
    }
}

/// Reads a duration flag. Returns `None` if the flag is unset or 0, both of which select the default.
fn nonzero_duration(options: &Options, flag: &str) -> Result<Option<Duration>, StandaloneError> {
    let duration = options.duration(flag)?;
    Ok(duration.filter(|duration| !duration.is_zero()))
}

fn tuning(options: &Options) -> Result<Tuning, StandaloneError> {
    let default = Tuning::default();
    let slow_apply = nonzero_duration(options, "warning-apply-duration")?;
    let slow_request = nonzero_duration(options, "warning-unary-request-duration")?;
    Ok(Tuning {
        slow_apply: slow_apply.unwrap_or(default.slow_apply),
        slow_request: slow_request.unwrap_or(default.slow_request),
        max_learners: options.number("max-learners")?.unwrap_or(default.max_learners),
        strict_reconfig_check: options
            .boolean("strict-reconfig-check")?
            .unwrap_or(default.strict_reconfig_check),
    })
}

fn gateway_policy(options: &Options) -> Result<Policy, StandaloneError> {
    let or_any = |list: Vec<String>| {
        if list.is_empty() {
            vec![Policy::ANY.to_owned()]
        } else {
            list
        }
    };
    Ok(Policy {
        enabled: options.boolean("enable-grpc-gateway")?.unwrap_or(true),
        origins: or_any(options.list("cors")),
        plaintext_hosts: or_any(options.list("host-whitelist")),
    })
}

/// Returns the URLs of an advertise flag. If it is unset, returns the listen URLs, with wildcard addresses
/// replaced by `localhost`.
fn advertised_urls(
    options: &Options,
    flag: &str,
    listening: &[Url],
    warnings: &mut Vec<String>,
) -> Result<Vec<Url>, StandaloneError> {
    let explicit = urls::from_flag(options, flag, &[])?;
    for url in &explicit {
        let on_same_port: Vec<&Url> = listening
            .iter()
            .filter(|listen| listen.port == url.port)
            .collect();
        let has_wrong_scheme =
            !on_same_port.is_empty() && on_same_port.iter().all(|listen| listen.tls != url.tls);
        if has_wrong_scheme {
            let source = options.source(flag);
            let url = &url.text;
            warnings.push(format!(
                "{source} has {url}, but that port listens with the other scheme"
            ));
        }
    }
    if !explicit.is_empty() {
        return Ok(explicit);
    }

    let replace_wildcard = |url: &Url| match url.port {
        Some(port) if url.is_wildcard() => {
            let scheme = if url.tls { "https" } else { "http" };
            Url::parse(&format!("{scheme}://localhost:{port}"))
        }
        _ => Ok(url.clone()),
    };
    let urls: Result<_, _> = listening.iter().map(replace_wildcard).collect();
    urls.map_err(StandaloneError::Invalid)
}

/// Returns the peer URLs of each member in `--initial-cluster`.
fn parse_initial_cluster(options: &Options) -> Result<BTreeMap<String, Vec<Url>>, StandaloneError> {
    if let Some(flag) = DISCOVERY_FLAGS.iter().find(|flag| options.text(flag).is_some()) {
        let source = options.source(flag);
        return Err(StandaloneError::Invalid(format!(
            "{source} is not supported: there is no discovery; list the members in --initial-cluster"
        )));
    }
    let mut peers: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for entry in options.list("initial-cluster") {
        let invalid = |reason| options.invalid("initial-cluster", reason);
        let (member, url) = entry
            .split_once('=')
            .ok_or_else(|| invalid(format!("`{entry}` is not NAME=URL")))?;
        let url = Url::parse(url.trim()).map_err(invalid)?;
        peers.entry(member.trim().to_owned()).or_default().push(url);
    }
    Ok(peers)
}

/// Returns the members in `--initial-cluster`, sorted by name. If the flag is unset or ignored, returns
/// only this member.
fn initial_members(
    options: &Options,
    bootstrap_flags: BootstrapFlags,
    name: &str,
    client_urls: &[Url],
    peer_urls: &[Url],
    warnings: &mut Vec<String>,
) -> Result<Vec<Member>, StandaloneError> {
    const CLIENT_FLAG: &str = "advertise-client-urls";
    const PEER_FLAG: &str = "initial-advertise-peer-urls";
    if options.text(CLIENT_FLAG).is_none() && client_urls.iter().any(Url::is_wildcard) {
        let reason = "listening on all addresses needs --advertise-client-urls";
        return Err(options.invalid("listen-client-urls", reason));
    }
    let own_client_address = urls::join(&advertised_urls(options, CLIENT_FLAG, client_urls, warnings)?);
    let own_peer_urls = advertised_urls(options, PEER_FLAG, peer_urls, warnings)?;

    let mut peer_urls_by_member = match bootstrap_flags {
        BootstrapFlags::Read => parse_initial_cluster(options)?,
        BootstrapFlags::Ignore => BTreeMap::new(),
    };
    if peer_urls_by_member.is_empty() {
        peer_urls_by_member.insert(name.to_owned(), own_peer_urls.clone());
    }
    let is_listed_with_other_urls = peer_urls_by_member
        .get(name)
        .is_some_and(|listed| urls::join(listed) != urls::join(&own_peer_urls));
    if is_listed_with_other_urls && options.text(PEER_FLAG).is_some() {
        let source = options.source(PEER_FLAG);
        warnings.push(format!(
            "{source} differs from this member's URLs in --initial-cluster, which apply"
        ));
    }

    let mut members: Vec<Member> = Vec::new();
    for (member, member_urls) in peer_urls_by_member {
        // `urls::join` sorts the URLs and removes duplicates. Splitting its result gives the cleaned list.
        let url_texts: Vec<String> = urls::join(&member_urls).split(',').map(str::to_owned).collect();
        let peer = members::urls::address(&url_texts).map_err(|_| {
            StandaloneError::Invalid(format!(
                "the peer URLs of `{member}` must be http:// or https:// with a host and a port"
            ))
        })?;
        if let Some(other) = members
            .iter()
            .find(|other| members::urls::overlap(&other.peer, &peer))
        {
            return Err(options.invalid(
                "initial-cluster",
                format!("`{}` and `{member}` share a URL", other.name),
            ));
        }
        // The flags give only this member's client URLs. The others announce theirs when they start.
        let client = if member == name {
            own_client_address.clone()
        } else {
            String::new()
        };
        members.push(Member {
            name: member,
            client,
            peer,
        });
    }
    if !members.iter().any(|member| member.name == name) {
        return Err(options.invalid(
            "initial-cluster",
            format!("it does not list this member, `{name}`; check --name"),
        ));
    }
    Ok(members)
}

/// Applies the flags that map to Chainfire's own configuration keys.
fn apply_member_flags(options: &Options, mut config: Chainfire) -> Result<Chainfire, StandaloneError> {
    /// Overrides the default in `field` if the flag is set.
    fn set<T>(field: &mut T, value: Option<T>) {
        if let Some(value) = value {
            *field = value;
        }
    }

    set(
        &mut config.heartbeat_interval_ms,
        options.number("heartbeat-interval")?,
    );
    set(
        &mut config.election_timeout_ms,
        options.number("election-timeout")?,
    );
    set(
        &mut config.keep_log_entries,
        options.number("snapshot-catchup-entries")?,
    );
    set(&mut config.max_txn_ops, options.number("max-txn-ops")?);
    set(
        &mut config.max_request_bytes,
        options.number("max-request-bytes")?,
    );
    // For the stream limit, the token lifetime and the progress interval, 0 selects the default.
    let streams = options.number("max-concurrent-streams")?;
    set(
        &mut config.max_concurrent_streams,
        streams.filter(|streams| *streams > 0),
    );
    set(
        &mut config.auth_token,
        options.text("auth-token").map(str::to_owned),
    );
    set(
        &mut config.auth_token_ttl_s,
        options.number("auth-token-ttl")?.filter(|ttl| *ttl > 0),
    );
    set(&mut config.bcrypt_cost, options.number("bcrypt-cost")?);
    let progress = nonzero_duration(options, "watch-progress-notify-interval")?;
    let progress_ms = progress.map(|interval| u64::try_from(interval.as_millis()).unwrap_or(u64::MAX));
    set(&mut config.watch_progress_notify_interval_ms, progress_ms);
    match options.number::<i64>("quota-backend-bytes")? {
        // Keep the default quota.
        None | Some(0) => {}
        // The conversion fails for a negative value, which disables the quota.
        Some(bytes) => config.quota_bytes = u64::try_from(bytes).unwrap_or(UNLIMITED_QUOTA_BYTES),
    }
    config.auto_compaction_mode = match options.text("auto-compaction-mode") {
        None | Some("periodic") => CompactionMode::Periodic,
        Some("revision") => CompactionMode::Revision,
        Some(_) => return Err(options.invalid("auto-compaction-mode", "expected periodic or revision")),
    };
    // As in etcd, automatic compaction is off by default.
    config.auto_compaction_retention = options
        .text("auto-compaction-retention")
        .unwrap_or("0")
        .to_owned();
    config.initial_cluster_state = match options.text("initial-cluster-state") {
        None | Some("new") => InitialState::New,
        Some("existing") => InitialState::Existing,
        Some(_) => return Err(options.invalid("initial-cluster-state", "expected new or existing")),
    };

    match config.invalid_setting() {
        Some((key, reason)) => {
            // Name etcd's flag in the error: `election_timeout_ms` is `--election-timeout`.
            let flag = key.trim_end_matches("_ms").replace('_', "-");
            Err(options.invalid(&flag, reason))
        }
        None => Ok(config),
    }
}
