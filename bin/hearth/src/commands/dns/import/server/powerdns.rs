//! Reads the zones of a PowerDNS server through its HTTP API.
//!
//! Functions that take `notes` add messages for the user to it, mostly about what is not imported.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flashdns_client::dnssec::{Denial, DenialMode, ImportedKey};
use flashdns_client::import::{ImportZone, MAX_IMPORT_BYTES};
use flashdns_client::zones::ZoneUpdate;
use flashdns_core::{DnsName, tsig};
use hearth_service::rest::segment;
use hearth_types::ErrorKind;
use reqwest::redirect::Policy;
use reqwest::{StatusCode, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::source::{
    SourceContents, SourceZone, normalize_key_name, parse_network, referenced_key_names,
    report_nsec3_parameters, tsig_key,
};
use crate::commands::dns::import::axfr;
use crate::commands::input::{fetch, secret_file};
use crate::failure::fail;

const DNS_PORT: u16 = 53;
const MAX_RESPONSE_BYTES: usize = 4 * MAX_IMPORT_BYTES;
/// Metadata kinds for behaviour that FlashDNS provides automatically. They are not reported as omitted.
const AUTOMATIC_METADATA_KINDS: [&str; 8] = [
    "SOA-EDIT",
    "SOA-EDIT-API",
    "SOA-EDIT-DNSUPDATE",
    "API-RECTIFY",
    "NSEC3PARAM",
    "NSEC3NARROW",
    "PRESIGNED",
    "NOTIFY-DNSUPDATE",
];

/// The settings that change what PowerDNS serves or accepts and that are not imported, with their defaults. The
/// API lists all settings, so it does not show which ones pdns.conf has.
const UNIMPORTED_SETTINGS: [(&str, &str); 18] = [
    ("autosecondary", "no"),
    ("superslave", "no"),
    ("allow-notify-from", "0.0.0.0/0,::/0"),
    ("allow-unsigned-notify", "yes"),
    ("trusted-notification-proxy", ""),
    ("forward-notify", ""),
    ("secondary-do-renotify", "no"),
    ("slave-renotify", "no"),
    ("axfr-lower-serial", "no"),
    ("enable-lua-records", "no"),
    ("enable-gss-tsig", "no"),
    ("edns-subnet-processing", "no"),
    ("proxy-protocol-from", ""),
    ("lua-axfr-script", ""),
    ("lua-prequery-script", ""),
    (UPDATE_SCRIPT, ""),
    ("default-catalog-zone", ""),
    ("direct-dnskey", "no"),
];
/// The script that decides about dynamic updates in place of all other settings.
const UPDATE_SCRIPT: &str = "lua-dnsupdate-policy-script";
/// How a transfer shows PowerDNS's LUA records.
const LUA_TYPE: &str = "TYPE65402";

/// PowerDNS has answered a request with an error.
#[derive(Debug, thiserror::Error)]
#[error("PowerDNS answered the request for `{path}` with {status}")]
struct Refusal {
    path: String,
    status: StatusCode,
}

/// A zone's own settings, which PowerDNS calls metadata: the values of each kind, such as `ALSO-NOTIFY`.
type Metadata = BTreeMap<String, Vec<String>>;

#[derive(Deserialize)]
struct ZoneListEntry {
    id: String,
    name: String,
}

#[derive(Deserialize)]
struct Setting {
    name: String,
    value: String,
}

#[derive(Deserialize)]
struct ZoneResponse {
    kind: String,
    dnssec: bool,
    masters: Vec<String>,
    // Absent if the request leaves the records out.
    rrsets: Option<Vec<RrSet>>,
    serial: u32,
    // The serial that PowerDNS serves, after it has applied `SOA-EDIT` to the stored one.
    edited_serial: Option<u32>,
    catalog: Option<String>,
    account: Option<String>,
}

#[derive(Deserialize)]
struct RrSet {
    name: String,
    r#type: String,
    ttl: u32,
    records: Vec<Record>,
    #[serde(default)]
    comments: Vec<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct Record {
    content: String,
    disabled: bool,
}

#[derive(Deserialize)]
struct MetadataEntry {
    kind: String,
    metadata: Vec<String>,
}

#[derive(Deserialize)]
struct Cryptokey {
    id: u64,
    active: bool,
    published: Option<bool>,
    dnskey: String,
    privatekey: Option<String>,
}

#[derive(Deserialize)]
struct TsigKey {
    algorithm: String,
    key: String,
}

pub(super) struct PowerDns {
    /// PowerDNS's zone ID, by zone name.
    pub(super) zones: BTreeMap<DnsName, String>,
    /// The server-wide settings from pdns.conf.
    settings: Vec<Setting>,
    http: reqwest::Client,
    url: Url,
    api_key: String,
    /// Where PowerDNS serves zone transfers, if the user has said so.
    transfer_server: Option<String>,
}

/// Normalizes a server address to `IP:PORT`.
fn server_address(text: &str) -> Result<String> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(address.to_string());
    }
    let ip = text
        .parse()
        .with_context(|| format!("`{text}` is not the address of a server"))?;
    Ok(SocketAddr::new(ip, DNS_PORT).to_string())
}

fn server_addresses(texts: &[String]) -> Result<Vec<String>> {
    texts.iter().map(|text| server_address(text)).collect()
}

fn normalize_key_names(names: &[String]) -> Result<Vec<String>> {
    names.iter().map(|name| normalize_key_name(name)).collect()
}

/// Removes one kind of metadata and returns its values. The kinds that remain in `metadata` at the end are
/// reported as not imported.
fn take_metadata(metadata: &mut Metadata, kind: &str) -> Vec<String> {
    metadata.remove(kind).unwrap_or_default()
}

impl PowerDns {
    pub(super) async fn open(url: &Url, key_file: &Path, transfer_server: Option<String>) -> Result<Self> {
        // Accept the URL with or without the API's path, and keep a proxy's prefix before it.
        let prefix = url
            .path()
            .split("/api/v1")
            .next()
            .unwrap_or_default()
            .trim_end_matches('/');
        let mut server = Self {
            zones: BTreeMap::new(),
            settings: Vec::new(),
            // Do not follow redirects, which could send the API key to another host.
            http: fetch::client_builder().redirect(Policy::none()).build()?,
            url: url
                .join(&format!("{prefix}/api/v1/servers/localhost/"))
                .context("--powerdns must begin with http:// or https://")?,
            api_key: secret_file::load_text("API key file", key_file)?,
            transfer_server,
        };
        for zone in server.get::<Vec<ZoneListEntry>>("zones?dnssec=false").await? {
            let name = zone
                .name
                .parse()
                .with_context(|| format!("invalid zone name `{}`", zone.name))?;
            server.zones.insert(name, zone.id);
        }
        server.settings = server.get("config").await?;
        Ok(server)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let unreachable_error = |error| {
            let message = format!("cannot reach PowerDNS: {:#}", anyhow::Error::from(error));
            fail(
                ErrorKind::Unavailable,
                message,
                "check `api`, `webserver-address` and `webserver-allow-from` in pdns.conf",
            )
        };
        let request = self
            .http
            .get(self.url.join(path)?)
            .header("X-API-Key", &self.api_key);
        let mut response = request.send().await.map_err(unreachable_error)?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::UNAUTHORIZED => {
                return Err(fail(
                    ErrorKind::Unauthenticated,
                    "PowerDNS refused the API key",
                    "use `api-key` from pdns.conf",
                ));
            }
            status => bail!(Refusal {
                path: path.to_owned(),
                status
            }),
        }

        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(unreachable_error)? {
            body.extend_from_slice(&chunk);
            ensure!(
                body.len() <= MAX_RESPONSE_BYTES,
                "`{path}` is larger than {} MiB",
                MAX_RESPONSE_BYTES >> 20
            );
        }
        serde_json::from_slice(&body)
            .with_context(|| format!("the response for `{path}` is not that of PowerDNS's API"))
    }

    /// Returns the values of a server setting, split at commas and whitespace.
    fn setting(&self, name: &str) -> Vec<String> {
        let values = self
            .settings
            .iter()
            .filter(|setting| setting.name == name)
            .flat_map(|setting| setting.value.split([',', ' ', '\t']));
        values
            .filter(|value| !value.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// Returns whether a boolean setting is enabled. A setting without a value counts as enabled.
    fn is_enabled(&self, name: &str) -> bool {
        self.settings
            .iter()
            .any(|setting| setting.name == name && !["no", "off"].contains(&setting.value.as_str()))
    }

    /// Lists the settings that are not imported and differ from their defaults.
    pub(super) fn unused_settings(&self) -> Vec<String> {
        let is_changed = |setting: &&Setting| {
            let value = if setting.value == "off" {
                "no"
            } else {
                &setting.value
            };
            let is_other_default =
                |(name, default): &(&str, &str)| *name == setting.name && *default != value;
            UNIMPORTED_SETTINGS.iter().any(is_other_default)
        };
        let mut names = Vec::from_iter(
            self.settings
                .iter()
                .filter(is_changed)
                .map(|setting| setting.name.clone()),
        );
        // An empty list is imported, as "no name servers", and so is the default.
        let notified = self.setting("only-notify");
        if !notified.is_empty() && notified != ["0.0.0.0/0", "::/0"] {
            names.push("only-notify".to_owned());
        }
        names
    }

    /// Returns a zone, without its records if the API cannot return them. It fails on records that PowerDNS
    /// serves all the same, such as a TXT record that the database has without quotes.
    async fn get_zone(&self, zone_path: &str) -> Result<ZoneResponse> {
        let is_caused_by_records = |refusal: &Refusal| {
            matches!(
                refusal.status,
                StatusCode::INTERNAL_SERVER_ERROR | StatusCode::UNPROCESSABLE_ENTITY
            )
        };
        match self.get(zone_path).await {
            Err(error) if error.downcast_ref().is_some_and(is_caused_by_records) => {
                let details = self.get(&format!("{zone_path}?rrsets=false")).await;
                details.context("`pdnsutil check-zone` shows what is wrong with the zone")
            }
            result => result,
        }
    }

    async fn get_tsig_key(&self, name: &str) -> Result<TsigKey> {
        self.get(&format!("tsigkeys/{}", segment(name))).await
    }

    /// Gets a zone's records by a transfer, which is signed if the zone has a key for that.
    async fn transfer_records(&self, name: &DnsName, metadata: &Metadata) -> Result<ImportZone> {
        let port = self
            .setting("local-port")
            .pop()
            .unwrap_or_else(|| DNS_PORT.to_string());
        let default_server = format!("{}:{port}", self.url.host_str().unwrap_or_default());
        let server = self.transfer_server.as_ref().unwrap_or(&default_server);
        let mut key = None;
        if let Some(key_name) = metadata.get("TSIG-ALLOW-AXFR").and_then(|names| names.first()) {
            let stored = self.get_tsig_key(&normalize_key_name(key_name)?).await?;
            let algorithm = tsig::Algorithm::from_name(&stored.algorithm)
                .with_context(|| format!("the algorithm of the key `{key_name}` is not supported"))?;
            let secret = STANDARD.decode(&stored.key).ok();
            let secret =
                secret.with_context(|| format!("the secret of the key `{key_name}` is not base64"))?;
            key = Some(tsig::Key::new(key_name.parse()?, algorithm, &secret));
        }
        let mut records = ImportZone::default();
        records.file = axfr::receive(name.clone(), server, key).await.map_err(|error| {
            fail(
                ErrorKind::FailedPrecondition,
                format!("PowerDNS's API cannot return its records, and a transfer from `{server}` failed: {error:#}"),
                "correct what `pdnsutil check-zone` reports, add this machine to `allow-axfr-ips`, or name the server with --axfr",
            )
        })?;
        let is_lua_record = |line: &str| line.split_whitespace().take(4).any(|word| word == LUA_TYPE);
        ensure!(
            !records.file.lines().any(is_lua_record),
            "it has LUA records, which FlashDNS does not run"
        );
        Ok(records)
    }

    /// Reads one zone. Returns `None` if the zone is skipped, and adds the reason to `notes`.
    pub(super) async fn read_zone(
        &self,
        name: &DnsName,
        notes: &mut Vec<String>,
    ) -> Result<Option<SourceZone>> {
        let zone_id = self.zones.get(name).context("the zone is not listed")?;
        let zone_path = format!("zones/{}", segment(zone_id));
        let details = self.get_zone(&zone_path).await?;
        let entries: Vec<MetadataEntry> = self.get(&format!("{zone_path}/metadata")).await?;
        let mut metadata: Metadata = entries
            .into_iter()
            .map(|entry| (entry.kind, entry.metadata))
            .collect();

        let kind = details.kind.to_lowercase();
        // The catalog zone (RFC 9432) of which this zone is a member. A catalog's own kind is `producer` on
        // the server that generates it, and `consumer` on a server that transfers it.
        let catalog = details.catalog.as_ref().filter(|name| !name.is_empty());
        let mut options = ZoneUpdate::default();
        let contents = match (kind.as_str(), catalog) {
            ("producer", _) => {
                notes.push(
                    "skipped: PowerDNS generates this catalog; create one with `hearth dns zone create --producer`"
                        .to_owned(),
                );
                return Ok(None);
            }
            ("slave" | "secondary", Some(catalog)) => {
                notes.push(format!("skipped: it comes with the catalog `{catalog}`"));
                return Ok(None);
            }
            ("slave" | "secondary" | "consumer", _) => {
                options.primaries = Some(server_addresses(&details.masters)?);
                let key_names = take_metadata(&mut metadata, "AXFR-MASTER-TSIG");
                options.key = normalize_key_names(&key_names)?.into_iter().next();
                SourceContents::Secondary {
                    is_catalog: kind == "consumer",
                }
            }
            ("native" | "master" | "primary", _) => {
                if let Some(catalog) = catalog {
                    notes.push(format!("not imported: its membership in the catalog `{catalog}`"));
                }
                self.read_primary(name, &zone_path, &details, &metadata, notes)
                    .await?
            }
            (other, _) => bail!("unknown zone kind `{other}`"),
        };

        if let Some(account) = details.account.as_ref().filter(|account| !account.is_empty()) {
            notes.push(format!("not imported: its account `{account}`"));
        }
        self.set_transfer_options(&mut options, &mut metadata, notes)?;
        self.set_notify_options(&mut options, &mut metadata)?;
        if matches!(contents, SourceContents::Primary { .. }) {
            self.set_update_options(&mut options, &mut metadata, notes)?;
        }
        report_remaining_metadata(metadata, notes);
        options.notify_nameservers = Some(self.notifies_nameservers(&kind));

        let mut tsig_keys = Vec::new();
        for key_name in referenced_key_names(&options) {
            let key = self.get_tsig_key(&key_name).await?;
            tsig_keys.push(tsig_key(&key_name, &key.algorithm, &key.key));
        }
        Ok(Some(SourceZone {
            contents,
            options,
            tsig_keys,
        }))
    }

    /// Reads the records of a primary zone, and its DNSSEC keys if it is signed.
    async fn read_primary(
        &self,
        name: &DnsName,
        zone_path: &str,
        details: &ZoneResponse,
        metadata: &Metadata,
        notes: &mut Vec<String>,
    ) -> Result<SourceContents> {
        let denial_mode = if metadata.contains_key("NSEC3PARAM") {
            DenialMode::Nsec3
        } else {
            DenialMode::Nsec
        };
        let mut denial = Denial::new(denial_mode);
        // In narrow mode, PowerDNS hides the zone's names by signing each denial.
        denial.chain = !metadata.contains_key("NSEC3NARROW");
        for parameters in metadata.get("NSEC3PARAM").into_iter().flatten() {
            report_nsec3_parameters(parameters, notes);
        }
        let records = match &details.rrsets {
            Some(rrsets) => zone_file(rrsets, notes)?,
            None => {
                let records = self.transfer_records(name, metadata).await?;
                notes.push("PowerDNS's API cannot return its records, so they were transferred; comments and disabled records are not imported".to_owned());
                records
            }
        };
        let signing = if details.dnssec {
            Some((self.signing_keys(zone_path, notes).await?, denial))
        } else {
            None
        };
        Ok(SourceContents::Primary {
            records,
            signing,
            served_serial: details.edited_serial.filter(|edited| *edited != details.serial),
        })
    }

    /// Returns whether PowerDNS sends NOTIFY to the name servers of a zone of this kind.
    fn notifies_nameservers(&self, kind: &str) -> bool {
        let server_is_primary = self.is_enabled("primary") || self.is_enabled("master");
        // With an empty `only-notify`, PowerDNS notifies none of a zone's name servers.
        let allows_some_targets = !self.setting("only-notify").is_empty();
        let zone_is_primary = matches!(kind, "master" | "primary");
        server_is_primary && allows_some_targets && zone_is_primary
    }

    /// Returns the zone's published keys. Only the active ones get their private key, so only they will sign.
    async fn signing_keys(&self, zone_path: &str, notes: &mut Vec<String>) -> Result<Vec<ImportedKey>> {
        let mut keys = Vec::new();
        let cryptokeys: Vec<Cryptokey> = self.get(&format!("{zone_path}/cryptokeys")).await?;
        for cryptokey in cryptokeys {
            let mut key = ImportedKey::default();
            if cryptokey.active {
                // The list omits private keys. PowerDNS returns them only for a single key.
                let full_key: Cryptokey = self
                    .get(&format!("{zone_path}/cryptokeys/{}", cryptokey.id))
                    .await?;
                key.private_key = full_key.privatekey;
            }
            key.dnskey = Some(cryptokey.dnskey);
            let is_published = cryptokey.published.unwrap_or(true);
            if is_published {
                keys.push(key);
            } else {
                notes.push(format!(
                    "not imported: the unpublished DNSSEC key {}",
                    cryptokey.id
                ));
            }
        }
        ensure!(
            keys.iter().any(|key| key.private_key.is_some()),
            "the zone is signed, but PowerDNS has no private key for it; use `hearth dns zone import --axfr` and `hearth dns dnssec enable --key-file`"
        );
        Ok(keys)
    }

    /// Sets who may transfer the zone. The zone's metadata adds to the server-wide setting.
    fn set_transfer_options(
        &self,
        options: &mut ZoneUpdate,
        metadata: &mut Metadata,
        notes: &mut Vec<String>,
    ) -> Result<()> {
        let mut clients = take_metadata(metadata, "ALLOW-AXFR-FROM");
        clients.extend(self.setting("allow-axfr-ips"));
        let mut transfer_keys = normalize_key_names(&take_metadata(metadata, "TSIG-ALLOW-AXFR"))?;

        // Drop PowerDNS's default entries, which refer to its own host.
        clients.retain(|client| !["127.0.0.0/8", "::1"].contains(&client.as_str()));
        if self.is_enabled("disable-axfr") {
            clients.clear();
            transfer_keys.clear();
        }

        // FlashDNS has no negated entries. Omitting only those would widen access, so the whole list is
        // omitted if it has any.
        let has_negation = clients.iter().any(|client| client.starts_with('!'));
        let mut networks = Vec::new();
        let mut omitted = Vec::new();
        for client in clients {
            match parse_network(&client) {
                Some(network) if !has_negation => networks.push(network.to_string()),
                _ => omitted.push(client),
            }
        }
        if !omitted.is_empty() {
            notes.push(format!("not imported: transfers to {}", omitted.join(", ")));
        }
        options.allow_transfer = Some(networks);
        options.transfer_keys = Some(transfer_keys);
        Ok(())
    }

    /// Sets who is notified of changes. PowerDNS signs a NOTIFY with the zone's first transfer key, so
    /// `options` must already have the transfer keys.
    fn set_notify_options(&self, options: &mut ZoneUpdate, metadata: &mut Metadata) -> Result<()> {
        let mut targets = take_metadata(metadata, "ALSO-NOTIFY");
        targets.extend(self.setting("also-notify"));
        options.notify = Some(server_addresses(&targets)?);
        if self.is_enabled("send-signed-notify") {
            let transfer_keys = options.transfer_keys.as_deref().unwrap_or_default();
            options.notify_key = transfer_keys.first().cloned();
        }
        Ok(())
    }

    /// Sets who may send dynamic updates: nobody, unless PowerDNS accepts them and requires a key.
    fn set_update_options(
        &self,
        options: &mut ZoneUpdate,
        metadata: &mut Metadata,
        notes: &mut Vec<String>,
    ) -> Result<()> {
        options.update_keys = Some(Vec::new());
        if !self.is_enabled("dnsupdate") {
            return Ok(());
        }
        if !self.setting(UPDATE_SCRIPT).is_empty() {
            notes.push("not imported: dynamic updates, because a Lua script authorizes them".to_owned());
            return Ok(());
        }
        let mut clients = take_metadata(metadata, "ALLOW-DNSUPDATE-FROM");
        clients.extend(self.setting("allow-dnsupdate-from"));
        let key_names = take_metadata(metadata, "TSIG-ALLOW-DNSUPDATE");
        if clients.is_empty() {
            return Ok(());
        }
        if key_names.is_empty() {
            notes.push("not imported: dynamic updates without a key".to_owned());
        } else {
            options.allow_update = Some(clients);
            options.update_keys = Some(normalize_key_names(&key_names)?);
        }
        Ok(())
    }
}

fn report_remaining_metadata(metadata: Metadata, notes: &mut Vec<String>) {
    let unhandled_kinds: Vec<String> = metadata
        .into_keys()
        .filter(|kind| !AUTOMATIC_METADATA_KINDS.contains(&kind.as_str()))
        .collect();
    if !unhandled_kinds.is_empty() {
        notes.push(format!("not imported: {}", unhandled_kinds.join(", ")));
    }
}

/// Parses and reformats a record, so that its name or data cannot be interpreted as zone file syntax.
fn zone_file_line(set: &RrSet, record: &Record) -> Result<String> {
    let rtype = flashdns_core::text::parse_type(&set.r#type)?;
    let rdata = flashdns_core::text::parse_rdata(rtype, &record.content)?;
    let data = flashdns_core::text::format_rdata(rtype, &rdata);
    let name: DnsName = set.name.parse()?;
    Ok(format!("{name} {} {} {data}", set.ttl, set.r#type))
}

/// Renders the enabled records of `rrsets` as a zone file.
fn zone_file(rrsets: &[RrSet], notes: &mut Vec<String>) -> Result<ImportZone> {
    let mut import = ImportZone::default();
    let mut disabled = 0;
    let mut comments = 0;
    let is_enabled_soa =
        |set: &RrSet| set.r#type == "SOA" && set.records.iter().any(|record| !record.disabled);
    ensure!(
        rrsets.iter().any(is_enabled_soa),
        "PowerDNS does not serve it, because its SOA is missing or disabled"
    );
    for set in rrsets {
        comments += set.comments.len();
        disabled += set.records.iter().filter(|record| record.disabled).count();
        for record in set.records.iter().filter(|record| !record.disabled) {
            let line = zone_file_line(set, record).with_context(|| {
                format!(
                    "cannot read `{}`; `hearth dns zone import --axfr` takes generated values",
                    set.name
                )
            })?;
            writeln!(import.file, "{line}")?;
        }
    }
    if disabled + comments > 0 {
        notes.push(format!(
            "not imported: {disabled} disabled records and {comments} comments"
        ));
    }
    Ok(import)
}
