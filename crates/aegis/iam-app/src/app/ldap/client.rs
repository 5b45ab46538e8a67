//! The LDAP operations that Aegis uses (RFC 4511): bind and paged search.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hearth_mail::{install_tls_provider, parse_ca};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::wire::settings::DirectoryKind;
use ldap3::adapters::{Adapter, EntriesOnly, PagedResults};
use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, LdapError, Scope, SearchEntry, ldap_escape};

use super::entries::{LdapGroup, LdapUser, group_attributes, user_attributes, values};
use crate::store::user_records::{DirectoryRecord, LdapServerRecord};

/// For connecting, and for a bind.
const TIMEOUT: Duration = Duration::from_secs(10);
/// For a search with all its pages.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Not above OpenLDAP's default size limit.
const PAGE_SIZE: i32 = 500;
/// Most users, and most groups, of one directory.
const MAX_ENTRIES: usize = 10_000;
/// `LDAP_CAP_ACTIVE_DIRECTORY_OID`.
const ACTIVE_DIRECTORY: &str = "1.2.840.113556.1.4.800";
const SIZE_LIMIT_EXCEEDED: u32 = 4;
const NO_SUCH_OBJECT: u32 = 32;
const BUSY: u32 = 51;
const UNAVAILABLE: u32 = 52;

fn unusable(message: String) -> ApiError {
    let message: String = message.chars().filter(|c| !c.is_control()).take(500).collect();
    ApiError::new(ErrorKind::FailedPrecondition, message)
}

fn failed(doing: &str, error: &LdapError) -> ApiError {
    let failure = unusable(format!("cannot {doing}: {error}"));
    match error {
        LdapError::LdapResult { result } if result.rc == SIZE_LIMIT_EXCEEDED => {
            failure.hint("raise the server's size limit for the bind DN, or narrow the filter")
        }
        LdapError::LdapResult { result } if result.rc == NO_SUCH_OBJECT => {
            failure.hint("check the base DN, and that the bind DN may read it")
        }
        _ => failure,
    }
}

/// A connection that is bound as the search account. It is driven only during an operation, so it needs no task.
pub(super) struct Connection {
    ldap: Ldap,
    driver: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Connection {
    pub(super) async fn open(server: &LdapServerRecord) -> Result<Self, ApiError> {
        install_tls_provider();
        let mut settings = LdapConnSettings::new()
            .set_conn_timeout(TIMEOUT)
            .set_starttls(!server.allow_plaintext);
        if let Some(ca) = &server.ca {
            let config = rustls::ClientConfig::builder()
                .with_root_certificates(parse_ca(ca)?)
                .with_no_client_auth();
            settings = settings.set_config(Arc::new(config));
        }
        let (connection, ldap) = LdapConnAsync::with_settings(settings, &server.url)
            .await
            .map_err(|error| {
                failed(&format!("connect to {}", server.url), &error)
                    .hint("check the URL and the CA; ldap:// requires StartTLS unless plaintext is allowed")
            })?;
        let driver = Box::pin(async move {
            // The operation reports a broken connection.
            let _ = connection.drive().await;
            std::future::pending().await
        });
        let mut connection = Self { ldap, driver };
        if let Some((dn, password)) = &server.login
            && !connection.bind(dn, &password.0).await?
        {
            return Err(unusable(format!(
                "the directory refuses the bind DN `{dn}` or its password"
            )));
        }
        Ok(connection)
    }

    async fn run<T>(
        &mut self,
        doing: &str,
        timeout: Duration,
        operation: impl Future<Output = Result<T, LdapError>>,
    ) -> Result<T, ApiError> {
        tokio::select! {
            result = operation => result.map_err(|error| failed(doing, &error)),
            _ = tokio::time::timeout(timeout, &mut self.driver) => Err(unusable(format!("cannot {doing}: timed out"))),
        }
    }

    /// Whether the server accepts the password. The connection is then bound as `dn`.
    pub(super) async fn bind(&mut self, dn: &str, password: &str) -> Result<bool, ApiError> {
        // Many servers take this for an anonymous bind and report success (RFC 4513 section 5.1.2).
        if password.is_empty() {
            return Ok(false);
        }
        let mut ldap = self.ldap.clone();
        let bind = async move {
            match ldap.simple_bind(dn, password).await? {
                result if matches!(result.rc, BUSY | UNAVAILABLE) => Err(LdapError::LdapResult { result }),
                result => Ok(result.rc == 0),
            }
        };
        self.run("bind", TIMEOUT, bind).await
    }

    /// All matching entries or an error: a partial result would disable the users who are missing from it.
    async fn search(
        &mut self,
        base: &str,
        filter: &str,
        attributes: Vec<&str>,
    ) -> Result<Vec<SearchEntry>, ApiError> {
        let mut ldap = self.ldap.clone();
        let attributes: Vec<String> = attributes.into_iter().map(str::to_owned).collect();
        let search = async move {
            let adapters: Vec<Box<dyn Adapter<'static, String, Vec<String>>>> = vec![
                Box::new(EntriesOnly::new()),
                Box::new(PagedResults::new(PAGE_SIZE)),
            ];
            let mut stream = ldap
                .streaming_search_with(adapters, base, Scope::Subtree, filter, attributes)
                .await?;
            let mut entries = Vec::new();
            while let Some(entry) = stream.next().await? {
                if entries.len() == MAX_ENTRIES {
                    return Ok(None);
                }
                entries.push(SearchEntry::construct(entry));
            }
            stream.finish().await.success()?;
            Ok(Some(entries))
        };
        type Found = Result<Option<Vec<SearchEntry>>, LdapError>;
        let search: Pin<Box<dyn Future<Output = Found> + Send + '_>> = Box::pin(search);
        let entries = self
            .run(&format!("search `{base}`"), SEARCH_TIMEOUT, search)
            .await?;
        entries.ok_or_else(|| {
            unusable(format!("more than {MAX_ENTRIES} entries match `{filter}`"))
                .hint("narrow the filter or the base DN")
        })
    }

    /// The schema and the naming context, if there is only one, from the root DSE (RFC 4512 section 5.1).
    pub(super) async fn describe(&mut self) -> Result<(DirectoryKind, Option<String>), ApiError> {
        let mut ldap = self.ldap.clone();
        let attributes = ["supportedCapabilities", "defaultNamingContext", "namingContexts"]
            .map(str::to_owned)
            .to_vec();
        let search = async move { ldap.search("", Scope::Base, "(objectClass=*)", attributes).await };
        let found = self.run("read the root DSE", TIMEOUT, search).await?;
        let Some(root) = found.0.into_iter().next().map(SearchEntry::construct) else {
            return Ok((DirectoryKind::Ldap, None));
        };
        let is_active_directory = values(&root, "supportedCapabilities")
            .iter()
            .any(|oid| oid == ACTIVE_DIRECTORY);
        let context = match (
            values(&root, "defaultNamingContext"),
            values(&root, "namingContexts"),
        ) {
            ([context], _) | (_, [context]) => Some(context.clone()),
            _ => None,
        };
        Ok((
            if is_active_directory {
                DirectoryKind::ActiveDirectory
            } else {
                DirectoryKind::Ldap
            },
            context,
        ))
    }

    async fn users(
        &mut self,
        directory: &DirectoryRecord,
        condition: &str,
    ) -> Result<Vec<LdapUser>, ApiError> {
        let (filter, username) = (
            format!("(&{}{condition})", directory.user_filter),
            &directory.username_attribute,
        );
        let entries = self
            .search(&directory.base_dn, &filter, user_attributes(username))
            .await?;
        Ok(entries
            .iter()
            .map(|entry| LdapUser::new(entry, username))
            .collect())
    }

    async fn groups(
        &mut self,
        directory: &DirectoryRecord,
        condition: &str,
    ) -> Result<Vec<LdapGroup>, ApiError> {
        let filter = format!("(&{}{condition})", directory.group_filter);
        let entries = self
            .search(&directory.group_base_dn, &filter, group_attributes())
            .await?;
        Ok(entries.iter().map(LdapGroup::new).collect())
    }

    pub(super) async fn read_all(
        &mut self,
        directory: &DirectoryRecord,
    ) -> Result<(Vec<LdapUser>, Vec<LdapGroup>), ApiError> {
        let users = self.users(directory, "").await?;
        // More likely a lost permission than a company without people.
        if users.iter().all(|entry| entry.user.name.is_empty()) {
            let DirectoryRecord {
                base_dn,
                user_filter,
                username_attribute,
                ..
            } = directory;
            let message =
                format!("no entry under `{base_dn}` matches `{user_filter}` and has `{username_attribute}`");
            return Err(
                unusable(message).hint("check the base DN, the filter, and what the bind DN may read")
            );
        }
        Ok((users, self.groups(directory, "").await?))
    }

    /// The one user with this username, else the one with this email address or user principal name.
    pub(super) async fn find_user(
        &mut self,
        directory: &DirectoryRecord,
        typed: &str,
    ) -> Result<Option<LdapUser>, ApiError> {
        let is_active_directory = directory.kind == DirectoryKind::ActiveDirectory;
        // `DOMAIN\user`.
        let typed = typed
            .split_once('\\')
            .filter(|_| is_active_directory)
            .map_or(typed, |(_, name)| name);
        let name = ldap_escape(typed.trim()).into_owned();
        let mut found = self
            .users(directory, &format!("({}={name})", directory.username_attribute))
            .await?;
        if found.is_empty() && name.contains('@') {
            found = self
                .users(directory, &format!("(|(mail={name})(userPrincipalName={name}))"))
                .await?;
        }
        Ok(<[LdapUser; 1]>::try_from(found).ok().map(|[user]| user))
    }

    /// The groups that have the user as a direct member.
    pub(super) async fn groups_of(
        &mut self,
        directory: &DirectoryRecord,
        user: &LdapUser,
    ) -> Result<Vec<LdapGroup>, ApiError> {
        let dn = ldap_escape(&user.dn).into_owned();
        let by_uid = user
            .uid
            .as_ref()
            .map(|uid| format!("(memberUid={})", ldap_escape(uid)))
            .unwrap_or_default();
        self.groups(directory, &format!("(|(member={dn})(uniqueMember={dn}){by_uid})"))
            .await
    }
}
