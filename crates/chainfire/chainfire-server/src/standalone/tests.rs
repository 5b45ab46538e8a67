//! Tests of parsing flags, environment variables and YAML into settings.

use chainfire_member::listen::{Address, Port};

use super::{options::Options, settings::Settings};
use crate::CompactionMode;

/// Parses a command line. Words that start with `ETCD_` are treated as environment variables.
fn read(line: &str) -> Result<Settings, String> {
    let mut arguments = Vec::new();
    let mut variables = Vec::new();
    for word in line.split_whitespace() {
        if word.starts_with("ETCD_") {
            let (name, value) = word.split_once('=').unwrap();
            variables.push((name.into(), value.into()));
        } else {
            arguments.push(word);
        }
    }
    let settings = Options::read(&arguments, &variables).and_then(|options| Settings::new(&options));
    settings.map_err(|error| error.to_string())
}

fn read_yaml(text: impl AsRef<[u8]>, extra_args: &str) -> Result<Settings, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    read(&format!("--config-file {} {extra_args}", file.path().display()))
}

fn plaintext_port(address: &str) -> Port {
    Port {
        address: Address::Tcp(address.parse().unwrap()),
        plaintext: true,
        tls: false,
    }
}

#[test]
fn the_defaults_match_etcd() {
    let settings = read("").unwrap();
    let config = &settings.config.chainfire;
    assert_eq!(settings.data_dir.to_str(), Some("default.etcd"));
    assert_eq!(settings.client_ports, [plaintext_port("127.0.0.1:2379")]);
    assert_eq!(config.members[0].client, "http://localhost:2379");
    assert_eq!(config.members[0].peer, "http://localhost:2380");
    assert_eq!(config.auto_compaction_retention, "0");
    assert!(settings.warnings.is_empty());
}

/// The settings of `flags_variables_and_yaml_give_the_same_settings`, in several styles of YAML syntax.
const YAML: &str = "\
# a comment
name: no
data-dir:
proxy: off
listen-client-urls: [ 'https://0.0.0.0:2379', 'http://:2379' ]
advertise-client-urls: https://db:2379
listen-peer-urls: 'https://[::1]:2380'
initial-cluster: >
  z=https://z:1,
  no=https://db:2380
client-transport-security:
  cert-file: c
  key-file: k
  trusted-ca-file: ca
  client-cert-auth: yes
peer-transport-security:
  auto-tls: true
  allowed-cn:
watch-progress-notify-interval: 5000000000
auto-compaction-mode: revision
auto-compaction-retention: 10
quota-backend-bytes: 8589934593
";

#[test]
fn flags_variables_and_yaml_give_the_same_settings() {
    // The member is named `no`, which YAML must not read as a boolean.
    let from_flags = read(
        "-name no --listen-client-urls=https://0.0.0.0:2379,http://:2379 --advertise-client-urls https://db:2379/ \
         --cert-file c --key-file k --trusted-ca-file ca --client-cert-auth --peer-auto-tls=1 \
         --listen-peer-urls https://[::1]:2380 --initial-cluster z=https://z:1,no=https://db:2380 \
         --experimental-watch-progress-notify-interval=5s --auto-compaction-mode revision --auto-compaction-retention 10 \
         --quota-backend-bytes 8589934593 --enable-v2=false",
    )
    .unwrap();
    let config = &from_flags.config.chainfire;
    // The two listen URLs become one port that accepts both plain text and TLS.
    let shared_port = Port {
        tls: true,
        ..plaintext_port("0.0.0.0:2379")
    };
    assert_eq!(from_flags.client_ports, [shared_port]);
    assert_eq!(config.watch_progress_notify_interval_ms, 5000);
    assert_eq!(config.quota_bytes, 8_589_934_593);
    assert_eq!(config.auto_compaction_mode, CompactionMode::Revision);
    assert_eq!(config.members[0].client, "https://db:2379");

    let from_variables = read(
        "ETCD_NAME=no ETCD_LISTEN_CLIENT_URLS=https://0.0.0.0:2379,http://:2379 ETCD_ADVERTISE_CLIENT_URLS=https://db:2379 \
         ETCD_CERT_FILE=c ETCD_KEY_FILE=k ETCD_TRUSTED_CA_FILE=ca ETCD_CLIENT_CERT_AUTH=True ETCD_PEER_AUTO_TLS=true \
         ETCD_LISTEN_PEER_URLS=https://[::1]:2380 ETCD_INITIAL_CLUSTER=no=https://db:2380,z=https://z:1 ETCD_DATA_DIR= \
         ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL=5000ms ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=10 \
         ETCD_QUOTA_BACKEND_BYTES=8589934593",
    );

    // The YAML file with a byte order mark and CRLF line ends.
    let windows = format!("\u{feff}---\n{YAML}").replace('\n', "\r\n");
    for other in [from_variables, read_yaml(YAML, ""), read_yaml(windows, "")] {
        let other = other.unwrap();
        assert_eq!(&other.config, &from_flags.config);
        assert_eq!(&other.tls, &from_flags.tls);
        assert_eq!(&other.client_ports, &from_flags.client_ports);
        assert_eq!(&other.peer_ports, &from_flags.peer_ports);
    }
}

#[test]
fn ignored_settings_are_named_in_warnings() {
    let warnings = |settings: Result<Settings, String>| settings.unwrap().warnings.join("\n");
    for (line, expected) in [
        ("--snapshot-count=10000", "`--snapshot-count` has no effect"),
        (
            "--experimental-initial-corrupt-check",
            "`--experimental-initial-corrupt-check` has no effect",
        ),
        ("ETCD_WAL_DIR=/wal", "`ETCD_WAL_DIR` has no effect"),
        ("ETCD_PORT=tcp://10.0.0.1:2379", "`ETCD_PORT` is not a setting"),
        ("--name a ETCD_NAME=b", "`ETCD_NAME` is overridden by `--name`"),
        (
            "--client-cert-auth",
            "does not apply to plain text on 127.0.0.1:2379",
        ),
        (
            "--advertise-client-urls https://db:2379",
            "listens with the other scheme",
        ),
        (
            "--cipher-suites TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_RC4_128_SHA",
            "not TLS_RSA_WITH_RC4",
        ),
    ] {
        assert!(
            warnings(read(line)).contains(expected),
            "{line}: {}",
            warnings(read(line))
        );
    }
    assert!(warnings(read_yaml("name: a", "--name b")).contains("`--name` is ignored"));
}

#[test]
fn invalid_settings_are_named_in_errors() {
    for (line, expected) in [
        ("--nmae a", "unknown flag `--nmae`"),
        ("--name", "`--name` needs a value"),
        ("--enable-v2", "`--enable-v2` is not supported"),
        (
            "ETCD_DISCOVERY_SRV=example.org",
            "`ETCD_DISCOVERY_SRV` is not supported",
        ),
        (
            "ETCD_QUOTA_BACKEND_BYTES=8GB",
            "\"8GB\" for `ETCD_QUOTA_BACKEND_BYTES`",
        ),
        (
            "--heartbeat-interval 500",
            "`--election-timeout`: it is 1000, but must be from 2500",
        ),
        ("--max-request-bytes 999999999", "must be from 1024 to 134217728"),
        (
            "--auto-compaction-retention soon",
            "`--auto-compaction-retention`",
        ),
        ("--initial-cluster-state old", "expected new or existing"),
        ("--client-cert-auth=maybe", "expected true or false"),
        ("--listen-client-urls 127.0.0.1:2379", "is not of the form"),
        ("--listen-client-urls http://db:2379", "needs an IP address"),
        (
            "--listen-client-urls http://0.0.0.0:2379",
            "needs --advertise-client-urls",
        ),
        (
            "--listen-client-urls https://127.0.0.1:2379",
            "needs --cert-file and --key-file",
        ),
        (
            "--listen-client-urls https://127.0.0.1:1 --auto-tls --client-cert-auth",
            "needs --trusted-ca-file",
        ),
        (
            "--listen-peer-urls https://127.0.0.1:1 --peer-auto-tls --peer-cert-allowed-cn a",
            "needs --peer-trusted-ca-file",
        ),
        (
            "--initial-cluster a=http://a:1",
            "does not list this member, `default`",
        ),
        ("--initial-cluster default=http://a:1,b=http://a:1", "share a URL"),
        ("--tls-min-version TLS1.0", "expected TLS1.2 or TLS1.3"),
    ] {
        let error = read(line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn errors_say_what_is_wrong_with_a_yaml_file() {
    for (text, expected) in [
        (&b"nmae: a"[..], "unknown key `nmae`"),
        (
            b"client-transport-security:\n  cert: a",
            "unknown key `client-transport-security.cert`",
        ),
        (b"name: a\nname: b", "is not valid YAML"),
        (b"ETCD_NAME=a", "has no `key: value` settings"),
        (b"name: gr\xfcn", "is not UTF-8"),
    ] {
        let error = read_yaml(text, "").unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
