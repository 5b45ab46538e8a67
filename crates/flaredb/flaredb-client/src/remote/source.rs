//! Describes the source of an import: a remote cluster and a range of its keys.

use bytes::Bytes;
use flaredb_core::keys::Mode;

use super::tls::SourceTls;

/// The source's `storage.api-version`, and for version 1 its `storage.enable-ttl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApiVersion {
    /// Version 1, TiKV's default. TTLs are not read.
    V1,
    /// Version 1 with TTLs.
    V1Ttl,
    /// Version 2, with keyspaces.
    V2,
}

/// The cluster and the keys to import.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Source {
    /// `host:port` of the source's placement drivers.
    pub endpoints: Vec<String>,
    /// Whether to import raw or transactional keys.
    pub mode: Mode,
    pub api: ApiVersion,
    /// The source keyspace. Used only with API version 2.
    pub keyspace: String,
    /// Only keys with this prefix are imported, without stripping it. The target's other keys are left alone.
    pub prefix: Bytes,
    /// TLS settings. `None` connects in plain text.
    pub tls: Option<SourceTls>,
}

impl Source {
    /// Selects all keys of one mode in an API version 1 cluster, without TLS.
    pub fn new(endpoints: Vec<String>, mode: Mode) -> Source {
        Source {
            endpoints,
            mode,
            api: ApiVersion::V1,
            keyspace: "DEFAULT".to_owned(),
            prefix: Bytes::new(),
            tls: None,
        }
    }
}
