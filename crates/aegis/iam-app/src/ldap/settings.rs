//! Validates an LDAP directory's settings, fills in their defaults, and tests them against the server.

use hearth_service::error::ApiError;
use hearth_types::Name;
use iam_client::wire::settings::{DirectoryKind, DirectorySettings};

use super::client::Connection;
use super::pin;
use crate::errors::invalid;
use crate::store::records::VERSION;
use crate::store::user_records::{DirectoryRecord, LdapServerRecord, ServicePassword};

const MAX_FALLBACK_URLS: usize = 4;
const MAX_PINS: usize = 10;
const SYNC_INTERVALS_S: std::ops::RangeInclusive<u64> = 60..=7 * 24 * 3600;
const DEFAULT_SYNC_INTERVAL_S: u64 = 900;

/// The defaults that find users and groups in one kind of directory.
struct Schema {
    user_filter: &'static str,
    username_attribute: &'static str,
    group_filter: &'static str,
}

const ACTIVE_DIRECTORY_SCHEMA: Schema = Schema {
    user_filter: "(&(objectCategory=person)(objectClass=user)(!(isCriticalSystemObject=TRUE)))",
    username_attribute: "sAMAccountName",
    group_filter: "(objectClass=group)",
};

const LDAP_SCHEMA: Schema = Schema {
    user_filter: "(|(objectClass=inetOrgPerson)(objectClass=posixAccount))",
    username_attribute: "uid",
    group_filter: "(|(objectClass=groupOfNames)(objectClass=groupOfUniqueNames)(objectClass=posixGroup))",
};

/// Validates a server URL, and returns it in normalized form.
fn parse_server_url(text: &str) -> Result<String, ApiError> {
    let invalid_url = || invalid("the URL must be ldaps://HOST[:PORT] or ldap://HOST[:PORT]");
    let url = url::Url::parse(text.trim()).map_err(|_| invalid_url())?;
    let is_ldap = matches!(url.scheme(), "ldap" | "ldaps");
    let has_host = url.host_str().is_some_and(|host| !host.is_empty());
    let has_extra_parts = !matches!(url.path(), "" | "/")
        || url.query().is_some()
        || !url.username().is_empty()
        || url.password().is_some();
    if !is_ldap || !has_host || has_extra_parts {
        return Err(invalid_url());
    }
    Ok(String::from(url))
}

fn server_record(settings: &DirectorySettings) -> Result<LdapServerRecord, ApiError> {
    let pins = &settings.pinned_certificates;
    if settings.fallback_urls.len() > MAX_FALLBACK_URLS || pins.len() > MAX_PINS {
        return Err(invalid(format!(
            "a directory has at most {MAX_FALLBACK_URLS} fallback URLs and {MAX_PINS} pinned certificates"
        )));
    }
    if !pins.is_empty() && (settings.ca.is_some() || settings.allow_plaintext) {
        return Err(invalid(
            "a pinned certificate cannot be combined with a CA or with plaintext",
        ));
    }
    Ok(LdapServerRecord {
        url: parse_server_url(&settings.url)?,
        fallback_urls: settings
            .fallback_urls
            .iter()
            .map(|text| parse_server_url(text))
            .collect::<Result<_, _>>()?,
        pinned_certificates: pins
            .iter()
            .map(|text| pin::parse_fingerprint(text))
            .collect::<Result<_, _>>()?,
        allow_plaintext: settings.allow_plaintext,
        ca: settings.ca.clone(),
        login: service_login(
            "bind_dn",
            settings.bind_dn.as_deref(),
            settings.bind_password.as_deref(),
        )?,
    })
}

/// Returns the account and password with which Aegis binds, or `None` for anonymous access. An empty value
/// counts as absent. `field` is the name of the account's setting, for the error message.
fn service_login(
    field: &str,
    account: Option<&str>,
    password: Option<&str>,
) -> Result<Option<(String, ServicePassword)>, ApiError> {
    match (
        account.filter(|text| !text.is_empty()),
        password.filter(|text| !text.is_empty()),
    ) {
        (None, None) => Ok(None),
        (Some(account), Some(password)) => {
            Ok(Some((account.to_owned(), ServicePassword(password.to_owned()))))
        }
        _ => Err(invalid(format!(
            "`{field}` and its password must be given together"
        ))),
    }
}

/// Splits a record with fallback URLs into one record per server.
pub(super) fn split_servers(server: &LdapServerRecord) -> Vec<LdapServerRecord> {
    let urls = std::iter::once(&server.url).chain(&server.fallback_urls);
    urls.map(|url| LdapServerRecord {
        url: url.clone(),
        fallback_urls: Vec::new(),
        ..server.clone()
    })
    .collect()
}

/// Connects to one server. If its certificate is not trusted, the error says how to pin it.
async fn try_server(server: &LdapServerRecord) -> Result<(), ApiError> {
    let Err(error) = Connection::open(server).await else {
        return Ok(());
    };
    if error.message.contains("invalid peer certificate")
        && let Some(fingerprint) = Connection::fingerprint(server).await
    {
        return Err(error.hint(format!(
            "give its CA, or check this SHA-256 fingerprint on the server and pin it: {fingerprint}"
        )));
    }
    Err(error)
}

/// Validates a search filter. Like `ldapsearch`, accepts one without its outer parentheses.
fn parse_search_filter(configured: Option<&str>, default: &str) -> Result<String, ApiError> {
    let text = configured.unwrap_or(default).trim();
    let text = if text.starts_with('(') {
        text.to_owned()
    } else {
        format!("({text})")
    };
    match ldap3::parse_filter(&text) {
        Ok(_) => Ok(text),
        Err(()) => Err(
            invalid(format!("`{}` is not an LDAP filter", text.escape_debug()))
                .hint(format!("the default is `{default}`")),
        ),
    }
}

/// Builds a directory record from `settings`, filling in defaults from the server's root DSE, and tests it by
/// reading the directory. `old` is the record that it replaces, if the directory exists.
pub(super) async fn build_directory_record(
    name: Name,
    settings: &DirectorySettings,
    old: Option<&DirectoryRecord>,
) -> Result<DirectoryRecord, ApiError> {
    let server = server_record(settings)?;
    let sync_interval_s = settings.sync_interval_s.unwrap_or(DEFAULT_SYNC_INTERVAL_S);
    if !SYNC_INTERVALS_S.contains(&sync_interval_s) {
        return Err(invalid(
            "the synchronization interval must be between 1 minute and 7 days",
        ));
    }

    // Probe the servers one by one. If there are fallback URLs, those that the old record already had are
    // skipped: one of them being down must not prevent a change of the bind password.
    let known_servers = match old {
        Some(old) if !server.fallback_urls.is_empty() => split_servers(&old.server),
        _ => Vec::new(),
    };
    for candidate in split_servers(&server) {
        let is_known = known_servers.iter().any(|known| known.url == candidate.url);
        if !is_known {
            try_server(&candidate).await?;
        }
    }

    // Fill in the defaults.
    let mut connection = Connection::open(&server).await?;
    let (detected_kind, naming_context) = connection.read_root_dse().await?;
    let kind = settings.kind.unwrap_or(detected_kind);
    let defaults = match kind {
        DirectoryKind::ActiveDirectory => ACTIVE_DIRECTORY_SCHEMA,
        _ => LDAP_SCHEMA,
    };
    let base_dn = settings.base_dn.clone().or(naming_context);
    let base_dn = base_dn.ok_or_else(|| {
        invalid("the server has no single naming context").hint("give the base DN, such as dc=example,dc=org")
    })?;
    let username_attribute = settings
        .username_attribute
        .as_deref()
        .unwrap_or(defaults.username_attribute)
        .to_owned();
    if username_attribute.is_empty()
        || !username_attribute
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '-')
    {
        return Err(invalid(
            "the username attribute must be an attribute's name, such as `uid`",
        ));
    }

    let record = DirectoryRecord {
        v: VERSION,
        name,
        server,
        kind,
        user_filter: parse_search_filter(settings.user_filter.as_deref(), defaults.user_filter)?,
        username_attribute,
        group_base_dn: settings.group_base_dn.clone().unwrap_or_else(|| base_dn.clone()),
        group_filter: parse_search_filter(settings.group_filter.as_deref(), defaults.group_filter)?,
        base_dn,
        sync_interval_s,
        // Unlike the other settings, this one keeps its old value if it is omitted.
        primary_groups: settings
            .primary_groups
            .unwrap_or_else(|| old.is_some_and(|old| old.primary_groups)),
    };
    // Do a full read now, so that settings that cannot be synchronized are never stored.
    connection.read_all(&record).await?;
    Ok(record)
}
