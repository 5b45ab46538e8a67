//! The flags of etcd 3.4 to 3.7, and the extent to which Chainfire supports each.

/// How Chainfire handles a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Support {
    Supported,
    /// Valid only for the `restore` command.
    Restore,
    /// Accepted but ignored. A warning gives this reason.
    NoEffect(&'static str),
    /// Ignoring the flag would change how clients or the cluster behave, so it is an error unless its value
    /// turns the feature off.
    Refused(&'static str),
}

use Support::{NoEffect, Refused, Restore, Supported};

/// Flag names, grouped by support. A name that ends in `?` is a boolean flag, which takes a value only after
/// `=`.
const FLAGS: &[(Support, &str)] = &[
    (
        Supported,
        "config-file name data-dir log-level debug? logger log-format log-output log-outputs \
         warning-apply-duration warning-unary-request-duration strict-reconfig-check? max-learners \
         listen-client-urls listen-client-http-urls listen-peer-urls listen-metrics-urls advertise-client-urls \
         initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token force-new-cluster? \
         heartbeat-interval election-timeout snapshot-catchup-entries quota-backend-bytes max-txn-ops max-request-bytes \
         max-concurrent-streams auto-compaction-mode auto-compaction-retention watch-progress-notify-interval \
         auth-token auth-token-ttl bcrypt-cost enable-grpc-gateway? cors host-whitelist \
         cert-file key-file trusted-ca-file client-cert-auth? client-crl-file client-cert-allowed-hostname auto-tls? \
         peer-cert-file peer-key-file peer-client-cert-file peer-client-key-file peer-trusted-ca-file \
         peer-client-cert-auth? peer-crl-file peer-cert-allowed-cn peer-cert-allowed-hostname peer-auto-tls? \
         cipher-suites tls-min-version tls-max-version",
    ),
    (Restore, "bump-revision mark-compacted? skip-hash-check?"),
    (
        NoEffect("Chainfire truncates its log and reclaims space by itself"),
        "snapshot-count max-snapshots max-wals backend-batch-interval backend-batch-limit backend-bbolt-freelist-type \
         bootstrap-defrag-threshold-megabytes compaction-batch-limit compaction-sleep-interval memory-mlock? \
         stop-grpc-service-on-defrag? txn-mode-write-with-shared-buffer?",
    ),
    (
        NoEffect("the log is kept in the data directory and always synced"),
        "wal-dir unsafe-no-fsync?",
    ),
    (
        NoEffect("members always compare state hashes and checkpoint leases, and there are no feature gates"),
        "feature-gates initial-corrupt-check? corrupt-check-time compact-hash-check-enabled? compact-hash-check-time \
         enable-lease-checkpoint? enable-lease-checkpoint-persist?",
    ),
    (
        NoEffect("the rules for elections are fixed, with pre-vote"),
        "pre-vote? initial-election-tick-advance? downgrade-check-time",
    ),
    (
        NoEffect("socket options, keepalives and peer timeouts are not configurable"),
        "grpc-keepalive-interval grpc-keepalive-min-time grpc-keepalive-timeout raft-read-timeout raft-write-timeout \
         socket-reuse-address? socket-reuse-port?",
    ),
    (
        NoEffect("there is one log level, and files are not rotated; use logrotate's copytruncate"),
        "log-package-levels enable-log-rotation? log-rotation-config-json",
    ),
    (NoEffect("the gRPC histograms are always exported"), "metrics"),
    (
        NoEffect("there is no profiling or tracing endpoint"),
        "enable-pprof? enable-distributed-tracing? distributed-tracing-address distributed-tracing-instance-id \
         distributed-tracing-sampling-rate distributed-tracing-service-name",
    ),
    (
        NoEffect("the JSON gateway needs no certificate of its own"),
        "client-cert-file client-key-file",
    ),
    (
        NoEffect("a self-signed certificate is made at every start"),
        "self-signed-cert-validity",
    ),
    (
        NoEffect("a peer's certificate is never compared with its source address"),
        "peer-skip-client-san-verification?",
    ),
    (
        NoEffect("there is no v2 API, proxy mode or discovery"),
        "v2-deprecation proxy-dial-timeout proxy-failure-wait proxy-read-timeout proxy-refresh-interval \
         proxy-write-timeout discovery-fallback discovery-proxy discovery-srv-name discovery-cacert discovery-cert \
         discovery-key discovery-user discovery-password discovery-dial-timeout discovery-request-timeout \
         discovery-keepalive-time discovery-keepalive-timeout discovery-insecure-transport? \
         discovery-insecure-skip-tls-verify?",
    ),
    (
        NoEffect("there is no discovery; a first start needs --initial-cluster instead"),
        "discovery discovery-srv discovery-endpoints discovery-token",
    ),
    (
        Refused("only the v3 API is served; move v2 clients to it and remove this setting"),
        "enable-v2? enable-v2v3 proxy",
    ),
];

#[derive(Clone, Copy, Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) is_boolean: bool,
    pub(super) support: Support,
}

fn all() -> impl Iterator<Item = Flag> {
    FLAGS.iter().flat_map(|(support, names)| {
        names.split_whitespace().map(|name| Flag {
            name: name.trim_end_matches('?'),
            is_boolean: name.ends_with('?'),
            support: *support,
        })
    })
}

/// Looks up a flag by name. The prefix `experimental-` is ignored, because etcd introduces flags with it and
/// drops it later.
pub(super) fn find(name: &str) -> Option<Flag> {
    let name = name.strip_prefix("experimental-").unwrap_or(name);
    // etcd's YAML key is spelled `catch-up`, while the flag is spelled `catchup`.
    let name = name.replace("catch-up", "catchup");
    all().find(|flag| flag.name == name)
}

const USAGE: &str = "\
Run Chainfire in place of etcd, outside a Hearth cluster

Usage:
  hearthd etcd [FLAGS]                   Run a member
  hearthd etcd check [FLAGS]             Validate the settings and certificates, and list flags without effect
  hearthd etcd restore SNAPSHOT [FLAGS]  Create the member's data from an etcd snapshot or a Chainfire backup
  hearthd etcd export BACKUP FILE        Convert a Chainfire backup into a snapshot that etcd restores

The flags are etcd's. They can also be given as ETCD_* variables, or in etcd's YAML with --config-file.
";

/// Returns the text for `--help`.
pub(super) fn help() -> String {
    const WIDTH: usize = 110;
    let mut text = USAGE.to_owned();
    for (support, _) in FLAGS {
        text += &match support {
            Supported => "\nSupported:\n".to_owned(),
            Restore => "\nFor `restore`, as in etcdutl:\n".to_owned(),
            NoEffect(reason) => format!("\nNo effect ({reason}):\n"),
            Refused(reason) => format!("\nRefused ({reason}):\n"),
        };
        let mut line = String::from(" ");
        for flag in all().filter(|flag| flag.support == *support) {
            if line.len() + flag.name.len() > WIDTH {
                text += &line;
                text.push('\n');
                line = String::from(" ");
            }
            line += &format!(" --{}", flag.name);
        }
        text += &(line + "\n");
    }
    text
}
