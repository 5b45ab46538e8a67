//! The URLs that a command tries for each service: the context's own, and those of the control-plane nodes.
//!
//! A context is the saved address of a cluster. It points either at the cluster's API address, a proxy that
//! serves all services on one port, or at a separate port for each service. Discovery asks the API address
//! for the list of control-plane nodes, so that a command can fail over to another node.
//!
//! The node list is cached in a file of its own, because the first release rejects unknown keys in the
//! context file.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_node::roles::{self, Port};
use hearth_service::clock::now_s;
use hearth_service::pki::write_private;
use reqwest::Url;
use serde::{Deserialize, Serialize};

use super::Settings;
use super::discovery::{self, Discovery};
use crate::output::note;

/// Seconds until discovery is retried for a cluster whose API port has never responded. Such a cluster may
/// run an old release or be behind a firewall.
const DISCOVERY_RETRY_INTERVAL_S: u64 = 600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    Aegis,
    PlasmaVmc,
    FlashDns,
    FlareDb,
    Kindling,
    Monitor,
}

impl Service {
    /// Returns the service's base URL behind the API proxy at `api`.
    pub(crate) fn proxied_url(self, api: &str) -> String {
        match self {
            // FlashDNS needs a prefix, because its `/v1/keys` route collides with that of Aegis.
            Self::FlashDns => format!("{api}/services/flashdns"),
            // Addressing the monitor by name lets the proxy route to it even while Aegis is down.
            Self::Monitor => format!("{api}/services/monitor"),
            _ => api.to_owned(),
        }
    }

    /// Returns the service's URL on its default port, on the host of Aegis, the identity service.
    pub(crate) fn direct_url(self, aegis_url: &str) -> String {
        let port = match self {
            Self::Aegis => return aegis_url.to_owned(),
            Self::PlasmaVmc => roles::PLASMAVMC,
            Self::FlashDns => roles::FLASHDNS_API,
            Self::FlareDb => roles::FLAREDB_GATEWAY,
            Self::Kindling => roles::KINDLING,
            Self::Monitor => roles::MONITOR,
        };
        with_port(aegis_url, port)
    }
}

pub(super) fn host(url: &str) -> Option<String> {
    Some(Url::parse(url).ok()?.host_str()?.to_owned())
}

fn with_port(url: &str, port: Port) -> String {
    let port = port.standard;
    match host(url) {
        Some(host) => format!("https://{host}:{port}"),
        None => url.to_owned(),
    }
}

impl Settings {
    /// Returns whether the context points at an API proxy, rather than at a separate port for each service.
    /// Only behind the proxy can another service have the same URL as Aegis, the identity service.
    fn is_api_address(&self) -> bool {
        self.aegis == self.plasmavmc || self.flaredb.as_ref() == Some(&self.aegis)
    }

    /// Returns the service's URL at the context's own address, as opposed to that of a discovered node.
    fn own_url(&self, service: Service) -> String {
        let configured = match service {
            Service::PlasmaVmc => Some(self.plasmavmc.clone()),
            Service::FlashDns => self.flashdns.clone(),
            Service::FlareDb => self.flaredb.clone(),
            Service::Aegis | Service::Kindling | Service::Monitor => None,
        };
        match configured {
            Some(url) => url,
            None if self.is_api_address() => service.proxied_url(&self.aegis),
            None => service.direct_url(&self.aegis),
        }
    }

    /// Returns the URL to ask for the list of nodes: the API address on the context's host. Returns `None`
    /// for a node's local context, which must not fail over to another node.
    fn discovery_url(&self) -> Option<String> {
        if self.is_api_address() {
            return Some(self.aegis.clone());
        }
        let host = host(&self.aegis)?;
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_local = host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback());
        if is_local {
            return None;
        }
        Some(with_port(&self.aegis, roles::API))
    }
}

/// A context's `aegis` URL and `ca` path, which together identify its cluster.
type ClusterIdentity = (String, PathBuf);

fn cluster_identity(settings: &Settings) -> ClusterIdentity {
    (settings.aegis.clone(), settings.ca.clone())
}

/// The contents of the node cache file. The file is ignored if it is corrupt or belongs to another cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct KnownNodes {
    /// The cluster of the context that wrote this cache.
    context: ClusterIdentity,
    /// The API addresses of the control-plane nodes.
    nodes: Vec<String>,
    /// The CA of the nodes' certificates, if the context's CA file does not contain it.
    cluster_ca: Option<String>,
    /// Discovery is skipped until this Unix time.
    retry_at_s: u64,
}

impl KnownNodes {
    fn new(settings: &Settings) -> Self {
        Self {
            context: cluster_identity(settings),
            ..Self::default()
        }
    }

    fn read(settings: &Settings, file: &Path) -> Self {
        if let Ok(bytes) = fs::read(file)
            && let Ok(stored) = serde_json::from_slice::<Self>(&bytes)
            && stored.context == cluster_identity(settings)
        {
            return stored;
        }
        Self::new(settings)
    }

    fn write(&self, file: &Path) -> Result<()> {
        Ok(write_private(file, &serde_json::to_vec_pretty(self)?)?)
    }

    /// Runs discovery at the context's `own_api` and at the known nodes, and updates `self` from the result.
    /// Returns the node to try first if another node was chosen instead of `own_api`.
    async fn refresh(
        &mut self,
        settings: &Settings,
        own_api: &str,
        cache_file: &Path,
    ) -> Result<Option<String>> {
        let mut urls = vec![own_api];
        urls.extend(
            self.nodes
                .iter()
                .map(String::as_str)
                .filter(|node| *node != own_api),
        );
        let client = discovery::client(&self.trusted_cas(cache_file)?)?;
        let Some((index, discovery)) = discovery::first_ready(&client, &urls).await else {
            // Do not delay every command by probing an API port that may not exist.
            let has_never_responded = self.nodes.is_empty() && !settings.is_api_address();
            if has_never_responded {
                self.retry_at_s = now_s() + DISCOVERY_RETRY_INTERVAL_S;
            }
            return Ok(None);
        };
        let chosen_url = urls[index].to_owned();
        self.update_from(&discovery);
        if chosen_url == own_api {
            return Ok(None);
        }
        note(format!("{own_api} is unavailable; using {chosen_url}"));
        Ok(Some(chosen_url))
    }

    fn update_from(&mut self, discovery: &Discovery) {
        if let Some(nodes) = &discovery.nodes {
            // Clients take their URLs as one comma-separated string, so a URL must not contain a comma.
            let is_usable = |url: &&String| url.starts_with("https://") && !url.contains(',');
            self.nodes = nodes.iter().filter(is_usable).cloned().collect();
        }
        // The cached CA is replaced in order to follow a CA rotation. If none is cached, the context's own CA
        // file contains the cluster's CA and remains the only source of trust.
        if let Some(ca) = &mut self.cluster_ca {
            ca.clone_from(&discovery.ca);
        }
        self.retry_at_s = 0;
    }

    /// Returns the path of a file with all CAs to trust. If the cluster's CA is cached, that is a bundle of
    /// it and the context's CAs. The bundle is stored next to `cache_file`, and rewritten when it is out of
    /// date.
    fn trusted_cas(&self, cache_file: &Path) -> Result<PathBuf> {
        let (_, context_ca) = &self.context;
        let Some(cluster_ca) = &self.cluster_ca else {
            return Ok(context_ca.clone());
        };
        let bundle = format!("{}\n{cluster_ca}", read_ca(context_ca)?);
        let path = cache_file.with_added_extension("pem");
        let is_up_to_date = fs::read_to_string(&path).is_ok_and(|stored| stored == bundle);
        if !is_up_to_date {
            write_private(&path, bundle.as_bytes())?;
        }
        Ok(path)
    }
}

pub(crate) fn read_ca(path: &Path) -> Result<String> {
    let bytes = fs::read(path)
        .with_context(|| format!("cannot read the CA file `{}`; sign in again", path.display()))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Replaces the cache after `hearth login --url`. The discovery came over a verified connection, so the CA
/// that it reports is trusted.
pub(super) fn save_discovery(
    settings: &Settings,
    discovery: Option<&Discovery>,
    cache_file: &Path,
) -> Result<()> {
    let mut cache = KnownNodes::new(settings);
    if let Some(discovery) = discovery {
        let strip_whitespace = |pem: &str| pem.split_whitespace().collect::<String>();
        let trusted_cas = strip_whitespace(&read_ca(&settings.ca)?);
        let trusts_cluster_ca = trusted_cas.contains(&strip_whitespace(&discovery.ca));
        if !trusts_cluster_ca {
            cache.cluster_ca = Some(discovery.ca.clone());
        }
        cache.update_from(discovery);
    }
    cache.write(cache_file)
}

/// The nodes that one command sends its requests to.
#[derive(Debug)]
pub(super) struct Endpoints {
    /// The cluster that these endpoints were resolved for.
    cluster: ClusterIdentity,
    /// The node to try before the context's own address. It is set if that address is unavailable.
    preferred: Option<String>,
    /// The nodes to try after the context's own address.
    fallbacks: Vec<String>,
    pub(super) ca: PathBuf,
}

impl Endpoints {
    /// Finds a node that is ready, and updates `cache_file` from its response.
    pub(super) async fn resolve(settings: &Settings, cache_file: &Path) -> Result<Self> {
        let stored = KnownNodes::read(settings, cache_file);
        let mut known = stored.clone();
        let mut preferred = None;
        let own_api = settings.discovery_url();
        if let Some(own_api) = &own_api
            && now_s() >= stored.retry_at_s
        {
            preferred = known.refresh(settings, own_api, cache_file).await?;
        }
        if known != stored {
            // The configuration directory may be read-only; the command works without the cache.
            let _ = known.write(cache_file);
        }

        let ca = known.trusted_cas(cache_file)?;
        let mut fallbacks = known.nodes;
        fallbacks.retain(|node| Some(node) != preferred.as_ref() && Some(node) != own_api.as_ref());
        Ok(Self {
            cluster: known.context,
            preferred,
            fallbacks,
            ca,
        })
    }

    /// Returns whether these endpoints were resolved for the same cluster as `settings`.
    pub(super) fn is_for_cluster(&self, settings: &Settings) -> bool {
        self.cluster == cluster_identity(settings)
    }

    /// Returns the API addresses of the context and of all known nodes.
    pub(super) fn api_urls(&self, settings: &Settings) -> Vec<String> {
        let context_url = settings
            .discovery_url()
            .unwrap_or_else(|| with_port(&settings.aegis, roles::API));
        [context_url]
            .into_iter()
            .chain(self.preferred.clone())
            .chain(self.fallbacks.clone())
            .collect()
    }

    /// Returns the service's base URLs, comma-separated, in the order in which to try them.
    pub(super) fn urls(&self, settings: &Settings, service: Service) -> String {
        let url_on_node = |node: &String| service.proxied_url(node);
        let mut urls: Vec<String> = self.preferred.iter().map(url_on_node).collect();
        urls.push(settings.own_url(service));
        urls.extend(self.fallbacks.iter().map(url_on_node));
        urls.join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(aegis: &str, plasmavmc: &str, ca: &Path) -> Settings {
        Settings {
            aegis: aegis.to_owned(),
            plasmavmc: plasmavmc.to_owned(),
            flashdns: None,
            flaredb: None,
            ca: ca.to_owned(),
            project: "default".to_owned(),
            session: None,
        }
    }

    #[test]
    fn contexts_of_either_kind_have_a_url_for_each_service() {
        let ca = Path::new("ca.crt");
        let per_service_ports = settings("https://[fd00::1]:8443", "https://[fd00::1]:8444", ca);
        assert_eq!(
            per_service_ports.discovery_url().unwrap(),
            "https://[fd00::1]:8440"
        );
        let api_address = settings("https://cloud.example", "https://cloud.example", ca);
        assert_eq!(api_address.own_url(Service::Kindling), "https://cloud.example");
        // A node's local context has no API address to fail over from.
        assert_eq!(
            settings("https://127.0.0.1:8443", "https://127.0.0.1:8444", ca).discovery_url(),
            None
        );

        // The order is the preferred node, the context's own address, and then the other nodes.
        let endpoints = Endpoints {
            cluster: ClusterIdentity::default(),
            preferred: Some("https://b".to_owned()),
            fallbacks: vec!["https://c".to_owned()],
            ca: ca.to_owned(),
        };
        assert_eq!(
            endpoints.urls(&per_service_ports, Service::FlashDns),
            "https://b/services/flashdns,https://[fd00::1]:8081,https://c/services/flashdns"
        );
    }

    #[test]
    fn cluster_ca_is_cached_only_if_missing_and_cache_is_tied_to_its_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let ca = directory.path().join("ca.crt");
        let file = directory.path().join("nodes-x");
        let own_settings = settings("https://a", "https://a", &ca);
        let discovery = |ca: &str| Discovery {
            ready: true,
            nodes: Some(vec!["https://n".to_owned(), "http://plain".to_owned()]),
            ca: ca.to_owned(),
        };
        // The cluster's CA rotates from ONE to TWO. Each case is the context's CA file and the CAs that are
        // trusted after the rotation.
        let cases = [
            // A file that has ONE, apart from line endings, remains the only source of trust.
            ("ONE\r\n", "ONE\r\n"),
            // A public trust store lacks ONE, so the cluster's CA is cached and follows the rotation.
            ("PUBLIC", "PUBLIC\nTWO\n"),
        ];
        for (ca_contents, expected_bundle) in cases {
            fs::write(&ca, ca_contents).unwrap();
            save_discovery(&own_settings, Some(&discovery("ONE\n")), &file).unwrap();
            let mut cache = KnownNodes::read(&own_settings, &file);
            // The node without HTTPS is left out.
            assert_eq!(cache.nodes, ["https://n"]);
            cache.update_from(&discovery("TWO\n"));
            assert_eq!(
                read_ca(&cache.trusted_cas(&file).unwrap()).unwrap(),
                expected_bundle
            );
        }

        // The cache is ignored if it belongs to another cluster, or is corrupt.
        let other = settings("https://b", "https://b", &ca);
        assert_eq!(KnownNodes::read(&other, &file), KnownNodes::new(&other));
        fs::write(&file, "{").unwrap();
        assert_eq!(
            KnownNodes::read(&own_settings, &file),
            KnownNodes::new(&own_settings)
        );
    }
}
