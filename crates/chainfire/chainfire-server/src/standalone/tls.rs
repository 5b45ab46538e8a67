//! Builds the TLS settings for the client ports, the peer ports and outgoing peer connections from etcd's
//! flags.

use std::path::PathBuf;

use hearth_service::external_tls::{
    ExternalTls, ExternalTlsError, KeyPairFiles, TlsSettings, TlsVersion, supports_cipher_suite,
};

use super::{StandaloneError, options::Options};

/// One value for each kind of TLS connection, or `None` if that kind does not use TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tls<T> {
    pub(super) client_ports: Option<T>,
    pub(super) peer_ports: Option<T>,
    pub(super) to_peers: Option<T>,
}

/// The names of the TLS flags for one kind of port.
struct TlsFlagNames {
    cert: &'static str,
    key: &'static str,
    ca: &'static str,
    /// The flag that enables a self-signed certificate.
    auto: &'static str,
    /// The flag that requires client certificates.
    cert_auth: &'static str,
    crl: &'static str,
    allowed_hosts: &'static str,
    /// `None` for the client ports, where etcd has no such flag.
    allowed_common_names: Option<&'static str>,
}

const CLIENT_FLAGS: TlsFlagNames = TlsFlagNames {
    cert: "cert-file",
    key: "key-file",
    ca: "trusted-ca-file",
    auto: "auto-tls",
    cert_auth: "client-cert-auth",
    crl: "client-crl-file",
    allowed_hosts: "client-cert-allowed-hostname",
    allowed_common_names: None,
};

const PEER_FLAGS: TlsFlagNames = TlsFlagNames {
    cert: "peer-cert-file",
    key: "peer-key-file",
    ca: "peer-trusted-ca-file",
    auto: "peer-auto-tls",
    cert_auth: "peer-client-cert-auth",
    crl: "peer-crl-file",
    allowed_hosts: "peer-cert-allowed-hostname",
    allowed_common_names: Some("peer-cert-allowed-cn"),
};

impl Tls<TlsSettings> {
    pub(super) fn new(
        options: &Options,
        clients_use_tls: bool,
        peers_use_tls: bool,
        warnings: &mut Vec<String>,
    ) -> Result<Self, StandaloneError> {
        let common = protocol_settings(options, warnings)?;
        let client_ports = if clients_use_tls {
            Some(port_settings(options, &CLIENT_FLAGS, &common)?)
        } else {
            None
        };
        let peer_ports = if peers_use_tls {
            Some(port_settings(options, &PEER_FLAGS, &common)?)
        } else {
            None
        };

        // Outgoing connections present the peer client certificate if one is given, and otherwise the
        // certificate of the peer ports.
        let peer_client_key_pair = key_pair(options, "peer-client-cert-file", "peer-client-key-file")?;
        let peer_port_key_pair = key_pair(options, PEER_FLAGS.cert, PEER_FLAGS.key)?;
        let to_peers = TlsSettings {
            key_pair: peer_client_key_pair.or(peer_port_key_pair),
            ca: path(options, PEER_FLAGS.ca),
            crl: path(options, PEER_FLAGS.crl),
            ..common
        };
        // Without a CA, the peers' certificates cannot be verified. That is allowed only if the user asked
        // for self-signed certificates.
        let can_dial_with_tls = to_peers.ca.is_some() || options.is_on(PEER_FLAGS.auto)?;
        if peers_use_tls && !can_dial_with_tls {
            return Err(missing_flag_error(
                "an https:// peer URL",
                "--peer-trusted-ca-file or --peer-auto-tls",
            ));
        }
        Ok(Tls {
            client_ports,
            peer_ports,
            to_peers: can_dial_with_tls.then_some(to_peers),
        })
    }

    pub(super) fn load(&self) -> Result<Tls<ExternalTls>, ExternalTlsError> {
        let load = |settings: &Option<TlsSettings>| settings.clone().map(ExternalTls::load).transpose();
        Ok(Tls {
            client_ports: load(&self.client_ports)?,
            peer_ports: load(&self.peer_ports)?,
            to_peers: load(&self.to_peers)?,
        })
    }
}

fn missing_flag_error(feature: &str, missing: &str) -> StandaloneError {
    StandaloneError::Invalid(format!("{feature} needs {missing}"))
}

fn path(options: &Options, flag: &str) -> Option<PathBuf> {
    options.text(flag).map(PathBuf::from)
}

fn key_pair(options: &Options, cert: &str, key: &str) -> Result<Option<KeyPairFiles>, StandaloneError> {
    match (path(options, cert), path(options, key)) {
        (Some(cert), Some(key)) => Ok(Some(KeyPairFiles { cert, key })),
        (None, None) => Ok(None),
        (Some(_), None) => Err(missing_flag_error(&options.source(cert), &format!("--{key}"))),
        (None, Some(_)) => Err(missing_flag_error(&options.source(key), &format!("--{cert}"))),
    }
}

/// Builds the TLS settings for one kind of port. As in etcd, configuring a CA makes client certificates
/// mandatory.
fn port_settings(
    options: &Options,
    flags: &TlsFlagNames,
    common: &TlsSettings,
) -> Result<TlsSettings, StandaloneError> {
    let settings = TlsSettings {
        key_pair: key_pair(options, flags.cert, flags.key)?,
        ca: path(options, flags.ca),
        crl: path(options, flags.crl),
        allowed_hosts: options.list(flags.allowed_hosts),
        allowed_common_names: flags
            .allowed_common_names
            .map(|flag| options.list(flag))
            .unwrap_or_default(),
        ..common.clone()
    };
    if settings.key_pair.is_none() && !options.is_on(flags.auto)? {
        let TlsFlagNames { cert, key, auto, .. } = flags;
        return Err(missing_flag_error(
            "an https:// listen URL",
            &format!("--{cert} and --{key}, or --{auto}"),
        ));
    }
    if let Some(flag) = flag_requiring_ca(options, flags)?
        && settings.ca.is_none()
    {
        return Err(missing_flag_error(
            &options.source(flag),
            &format!("--{}", flags.ca),
        ));
    }
    Ok(settings)
}

/// Returns the first flag in use that checks client certificates. Such a check is meaningless without a CA.
fn flag_requiring_ca(
    options: &Options,
    flags: &TlsFlagNames,
) -> Result<Option<&'static str>, StandaloneError> {
    if options.is_on(flags.cert_auth)? {
        return Ok(Some(flags.cert_auth));
    }
    let mut restrictions = vec![flags.crl, flags.allowed_hosts];
    if let Some(flag) = flags.allowed_common_names {
        restrictions.push(flag);
    }
    Ok(restrictions.into_iter().find(|flag| options.text(flag).is_some()))
}

/// Returns the protocol versions and cipher suites, which apply to all connections.
fn protocol_settings(options: &Options, warnings: &mut Vec<String>) -> Result<TlsSettings, StandaloneError> {
    let version = |flag| match options.text(flag) {
        None => Ok(None),
        Some("TLS1.2") => Ok(Some(TlsVersion::V1_2)),
        Some("TLS1.3") => Ok(Some(TlsVersion::V1_3)),
        Some(_) => Err(options.invalid(flag, "expected TLS1.2 or TLS1.3")),
    };
    let excludes_1_2 = version("tls-min-version")? == Some(TlsVersion::V1_3);
    let excludes_1_3 = version("tls-max-version")? == Some(TlsVersion::V1_2);
    // `None` allows both versions.
    let only_version = match (excludes_1_2, excludes_1_3) {
        (false, false) => None,
        (true, false) => Some(TlsVersion::V1_3),
        (false, true) => Some(TlsVersion::V1_2),
        (true, true) => return Err(options.invalid("tls-max-version", "it is below --tls-min-version")),
    };

    // Unsupported cipher suites are only a warning, as long as a supported one remains.
    let listed = options.list("cipher-suites");
    let (cipher_suites, unsupported): (Vec<_>, Vec<_>) =
        listed.into_iter().partition(|name| supports_cipher_suite(name));
    if !unsupported.is_empty() {
        let reason = format!(
            "only ECDHE with AES-GCM or ChaCha20 is implemented, not {}",
            unsupported.join(", ")
        );
        if cipher_suites.is_empty() {
            return Err(options.invalid("cipher-suites", reason));
        }
        warnings.push(format!("{}: {reason}", options.source("cipher-suites")));
    }
    Ok(TlsSettings {
        cipher_suites,
        only_version,
        ..TlsSettings::default()
    })
}
