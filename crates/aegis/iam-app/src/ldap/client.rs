//! The LDAP operations that Aegis uses (RFC 4511): bind and paged search.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hearth_mail::parse_ca;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::http_client::install_tls_provider;
use iam_client::wire::settings::DirectoryKind;
use ldap3::adapters::{Adapter, EntriesOnly, PagedResults};
use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, LdapError, Scope, SearchEntry, ldap_escape};

use super::entries::{
    LdapGroup, LdapUser, MEMBER_ATTRIBUTES, PrimaryGroup, group_attributes, member_range, normalize_dn,
    user_attributes, values,
};
use super::pin::PinnedCertVerifier;
use crate::policy::members::MAX_MEMBERS;
use crate::store::user_records::{DirectoryRecord, LdapServerRecord};

/// Timeout for connecting, binding and reading a single entry.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter connect timeout, used while a fallback server remains to be tried.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a search, including all its pages.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(300);
/// Does not exceed OpenLDAP's default size limit.
const PAGE_SIZE: i32 = 500;
/// Maximum number of users in one directory; the same limit applies to groups.
const MAX_ENTRIES: usize = 100_000;
/// `LDAP_CAP_ACTIVE_DIRECTORY_OID`.
const ACTIVE_DIRECTORY_OID: &str = "1.2.840.113556.1.4.800";
const MAX_ERROR_CHARS: usize = 500;
/// Reading a group's members stops once it has more than this number.
const MAX_MEMBER_DNS: usize = 10 * MAX_MEMBERS;

// Result codes (RFC 4511 appendix A).
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
const STRONGER_AUTH_REQUIRED: u32 = 8;
const CONFIDENTIALITY_REQUIRED: u32 = 13;
const NO_SUCH_OBJECT: u32 = 32;
const BUSY: u32 = 51;
const UNAVAILABLE: u32 = 52;

/// Builds an error from a message that may quote the server, so it is shortened and control characters are
/// removed.
fn directory_error(message: String) -> ApiError {
    let message: String = message
        .chars()
        .filter(|c| !c.is_control())
        .take(MAX_ERROR_CHARS)
        .collect();
    ApiError::new(ErrorKind::FailedPrecondition, message)
}

fn operation_error(action: &str, error: &LdapError) -> ApiError {
    let failure = directory_error(format!("cannot {action}: {error}"));
    match error {
        LdapError::LdapResult { result } if result.rc == SIZE_LIMIT_EXCEEDED => {
            failure.hint("raise the server's size limit for the bind DN, or narrow the filter")
        }
        LdapError::LdapResult { result } if result.rc == NO_SUCH_OBJECT => {
            failure.hint("check the base DN, and that the bind DN may read it")
        }
        LdapError::LdapResult { result }
            if matches!(result.rc, STRONGER_AUTH_REQUIRED | CONFIDENTIALITY_REQUIRED) =>
        {
            directory_error(format!("cannot {action}: the server requires encryption"))
                .hint("use ldaps://, or ldap:// without allowing plaintext")
        }
        _ => failure,
    }
}

enum SearchOutcome {
    Complete(Vec<SearchEntry>),
    /// More than [`MAX_ENTRIES`] entries match.
    TooManyEntries,
}

/// The result of a bind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BindResult {
    Accepted,
    Refused,
    /// The password is correct, but it has expired or was reset.
    MustChange,
}

/// A connection that is bound as the search account, the bind DN of the directory's settings.
pub(super) struct Connection {
    ldap: Ldap,
    /// Performs the I/O of `ldap`. It is polled only during an operation, so no background task is needed.
    driver: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Connection {
    /// Connects to the first server that works. A rejected password is not retried on the fallback servers,
    /// because that could lock the account.
    pub(super) async fn open(server: &LdapServerRecord) -> Result<Self, ApiError> {
        let mut url = &server.url;
        let mut fallback_urls = server.fallback_urls.iter();
        let (connection, bind) = loop {
            let next_url = fallback_urls.next();
            let timeout = if next_url.is_some() {
                FAILOVER_TIMEOUT
            } else {
                TIMEOUT
            };
            let error = match Self::open_at(server, url, timeout).await {
                Ok(opened) => break opened,
                Err(error) => error,
            };
            let Some(next_url) = next_url else {
                return Err(error);
            };
            tracing::warn!(url, error = error.message, "trying the directory's next server");
            url = next_url;
        };

        let dn = server.login.as_ref().map_or("", |(dn, _)| dn);
        let message = match bind {
            BindResult::Accepted => return Ok(connection),
            BindResult::Refused => format!("the directory refuses the bind DN `{dn}` or its password"),
            BindResult::MustChange => format!("the password of the bind DN `{dn}` must be changed"),
        };
        Err(directory_error(message))
    }

    /// Connects to the server at `url`, and tries to bind as the search account.
    async fn open_at(
        server: &LdapServerRecord,
        url: &str,
        timeout: Duration,
    ) -> Result<(Self, BindResult), ApiError> {
        install_tls_provider();
        let tls = if !server.pinned_certificates.is_empty() {
            Some(PinnedCertVerifier::new(&server.pinned_certificates).config())
        } else if let Some(ca) = &server.ca {
            let builder = parse_ca(ca)?
                .into_builder()
                .map_err(|error| ApiError::internal("setting up TLS", error))?;
            Some(builder.with_no_client_auth())
        } else {
            // `ldap3` then uses its default TLS configuration.
            None
        };
        let mut connection = Self::connect(server, url, tls, timeout).await?;
        let bind = match &server.login {
            Some((dn, password)) => connection.bind(dn, &password.0).await?,
            // Without a bind DN, the connection stays anonymous.
            None => BindResult::Accepted,
        };
        Ok((connection, bind))
    }

    /// Returns the fingerprint of the primary server's certificate. It connects with a verifier that accepts
    /// no certificate: the verifier records the fingerprint, and then fails the handshake.
    pub(super) async fn fingerprint(server: &LdapServerRecord) -> Option<String> {
        let verifier = PinnedCertVerifier::new(&[]);
        let tls = verifier.clone().config();
        let connected = Self::connect(server, &server.url, Some(tls), TIMEOUT)
            .await
            .is_ok();
        if connected {
            // Only a plaintext connection can succeed, and it has no certificate.
            return None;
        }
        verifier.server_fingerprint.get().cloned()
    }

    async fn connect(
        server: &LdapServerRecord,
        url: &str,
        tls: Option<rustls::ClientConfig>,
        timeout: Duration,
    ) -> Result<Self, ApiError> {
        let mut settings = LdapConnSettings::new()
            .set_conn_timeout(timeout)
            .set_starttls(!server.allow_plaintext);
        if let Some(tls) = tls {
            settings = settings.set_config(Arc::new(tls));
        }
        let (connection, ldap) = LdapConnAsync::with_settings(settings, url)
            .await
            .map_err(|error| {
                operation_error(&format!("connect to {url}"), &error)
                    .hint("check the URL and the CA; ldap:// requires StartTLS unless plaintext is allowed")
            })?;
        let driver = Box::pin(async move {
            // Ignore the error: the pending operation reports a broken connection.
            let _ = connection.drive().await;
            // Never complete, because `run` polls this future again for every operation.
            std::future::pending().await
        });
        Ok(Self { ldap, driver })
    }

    /// Runs `operation` while polling the driver. `action` names the operation in error messages.
    async fn run<T>(
        &mut self,
        action: &str,
        timeout: Duration,
        operation: impl Future<Output = Result<T, LdapError>>,
    ) -> Result<T, ApiError> {
        tokio::select! {
            result = operation => result.map_err(|error| operation_error(action, &error)),
            // The driver never completes, so this branch finishes only when the timeout expires.
            _ = tokio::time::timeout(timeout, &mut self.driver) => Err(directory_error(format!("cannot {action}: timed out"))),
        }
    }

    /// Checks a password. On success the connection is bound as `dn`.
    pub(super) async fn bind(&mut self, dn: &str, password: &str) -> Result<BindResult, ApiError> {
        // Many servers treat an empty password as an anonymous bind and report success (RFC 4513 section
        // 5.1.2).
        if password.is_empty() {
            return Ok(BindResult::Refused);
        }
        let mut ldap = self.ldap.clone();
        let bind = async move {
            let result = ldap.simple_bind(dn, password).await?;
            match result.rc {
                SUCCESS => Ok(BindResult::Accepted),
                BUSY | UNAVAILABLE | STRONGER_AUTH_REQUIRED | CONFIDENTIALITY_REQUIRED => {
                    Err(LdapError::LdapResult { result })
                }
                // Active Directory's `ERROR_PASSWORD_MUST_CHANGE` and `ERROR_PASSWORD_EXPIRED`.
                _ if result.text.contains("data 773,") || result.text.contains("data 532,") => {
                    Ok(BindResult::MustChange)
                }
                _ => Ok(BindResult::Refused),
            }
        };
        self.run("bind", TIMEOUT, bind).await
    }

    /// Returns all matching entries or an error, never a partial result, which would disable the users who
    /// are missing from it.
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
                    return Ok(SearchOutcome::TooManyEntries);
                }
                entries.push(SearchEntry::construct(entry));
            }
            stream.finish().await.success()?;
            Ok(SearchOutcome::Complete(entries))
        };
        type BoxedSearch<'a> = Pin<Box<dyn Future<Output = Result<SearchOutcome, LdapError>> + Send + 'a>>;
        let search: BoxedSearch<'_> = Box::pin(search);
        let outcome = self
            .run(&format!("search `{base}`"), SEARCH_TIMEOUT, search)
            .await?;
        match outcome {
            SearchOutcome::Complete(entries) => Ok(entries),
            SearchOutcome::TooManyEntries => {
                let message = format!("more than {MAX_ENTRIES} entries match `{filter}`");
                Err(directory_error(message).hint("narrow the filter or the base DN"))
            }
        }
    }

    /// Reads the root DSE (RFC 4512 section 5.1). Returns the kind of directory, and its naming context if
    /// that is unambiguous.
    pub(super) async fn read_root_dse(&mut self) -> Result<(DirectoryKind, Option<String>), ApiError> {
        let mut ldap = self.ldap.clone();
        let attributes = ["supportedCapabilities", "defaultNamingContext", "namingContexts"]
            .map(str::to_owned)
            .to_vec();
        let root_dn = "";
        let search = async move {
            ldap.search(root_dn, Scope::Base, "(objectClass=*)", attributes)
                .await
        };
        let response = self.run("read the root DSE", TIMEOUT, search).await?;
        let entries = response.0;
        let Some(root) = entries.into_iter().next().map(SearchEntry::construct) else {
            return Ok((DirectoryKind::Ldap, None));
        };
        let is_active_directory = values(&root, "supportedCapabilities")
            .iter()
            .any(|oid| oid == ACTIVE_DIRECTORY_OID);
        let context = if let [default_context] = values(&root, "defaultNamingContext") {
            Some(default_context.clone())
        } else if let [only_context] = values(&root, "namingContexts") {
            Some(only_context.clone())
        } else {
            None
        };
        let kind = if is_active_directory {
            DirectoryKind::ActiveDirectory
        } else {
            DirectoryKind::Ldap
        };
        Ok((kind, context))
    }

    /// Returns the users that also match the LDAP filter `condition`, or all users if it is empty.
    async fn users(
        &mut self,
        directory: &DirectoryRecord,
        condition: &str,
    ) -> Result<Vec<LdapUser>, ApiError> {
        let filter = format!("(&{}{condition})", directory.user_filter);
        let username_attribute = &directory.username_attribute;
        let entries = self
            .search(&directory.base_dn, &filter, user_attributes(username_attribute))
            .await?;
        let to_user = |entry: SearchEntry| {
            let mut user = LdapUser::new(&entry, username_attribute);
            // A user's primary group counts as a membership only if the directory's settings say so.
            if !directory.primary_groups {
                user.primary_group = None;
            }
            user
        };
        Ok(entries.into_iter().map(to_user).collect())
    }

    /// Returns all groups with their members.
    async fn groups(&mut self, directory: &DirectoryRecord) -> Result<Vec<LdapGroup>, ApiError> {
        let mut attributes = group_attributes();
        match directory.kind {
            // Windows always returns members in ranges; Samba does so only on request.
            DirectoryKind::ActiveDirectory => {
                attributes.extend(["member;range=0-999", "uniqueMember", "memberUid"])
            }
            _ => attributes.extend(MEMBER_ATTRIBUTES),
        }
        let mut groups = Vec::new();
        let entries = self
            .search(&directory.group_base_dn, &directory.group_filter, attributes)
            .await?;
        for entry in entries {
            let mut group = LdapGroup::new(&entry);
            self.read_ranges(&mut group, entry).await?;
            groups.push(group);
        }
        Ok(groups)
    }

    /// Adds the members that `entry` has in a range, and fetches the following ranges. Active Directory
    /// returns the members of a large group that way (MS-ADTS section 3.1.1.3.1.3.3).
    async fn read_ranges(&mut self, group: &mut LdapGroup, mut entry: SearchEntry) -> Result<(), ApiError> {
        let action = format!("read the members of `{}`", group.dn);
        while let Some((member_dns, next_start)) = member_range(&entry) {
            group
                .member_dns
                .extend(member_dns.iter().map(|dn| normalize_dn(dn)));
            let Some(next_start) = next_start else { break };
            if group.member_dns.len() > MAX_MEMBER_DNS {
                break;
            }
            let mut ldap = self.ldap.clone();
            let dn = group.dn.clone();
            let range = vec![format!("member;range={next_start}-*")];
            let search = async move {
                ldap.search(&dn, Scope::Base, "(objectClass=*)", range)
                    .await?
                    .success()
            };
            let (entries, _) = self.run(&action, TIMEOUT, search).await?;
            let Some(next_entry) = entries.into_iter().next() else {
                return Err(directory_error(format!("cannot {action}: it is gone")));
            };
            entry = SearchEntry::construct(next_entry);
        }
        Ok(())
    }

    pub(super) async fn read_all(
        &mut self,
        directory: &DirectoryRecord,
    ) -> Result<(Vec<LdapUser>, Vec<LdapGroup>), ApiError> {
        let no_condition = "";
        let users = self.users(directory, no_condition).await?;
        // An entry without the username attribute has an empty name. If no entry has a name, the cause is
        // more likely a lost read permission than a directory without users.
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
                directory_error(message).hint("check the base DN, the filter, and what the bind DN may read")
            );
        }
        Ok((users, self.groups(directory).await?))
    }

    /// Finds a user by username, or else by email address or user principal name. Returns `None` unless
    /// exactly one entry matches.
    pub(super) async fn find_user(
        &mut self,
        directory: &DirectoryRecord,
        login_name: &str,
    ) -> Result<Option<LdapUser>, ApiError> {
        let is_active_directory = directory.kind == DirectoryKind::ActiveDirectory;
        // Active Directory users may sign in as `DOMAIN\user`.
        let login_name = match login_name.split_once('\\') {
            Some((_domain, name)) if is_active_directory => name,
            _ => login_name,
        };
        let name = ldap_escape(login_name.trim()).into_owned();
        let mut users = self
            .users(directory, &format!("({}={name})", directory.username_attribute))
            .await?;
        if users.is_empty() && name.contains('@') {
            users = self
                .users(directory, &format!("(|(mail={name})(userPrincipalName={name}))"))
                .await?;
        }
        if users.len() != 1 {
            return Ok(None);
        }
        Ok(users.pop())
    }

    /// Returns the groups of which the user is a direct member.
    pub(super) async fn groups_of(
        &mut self,
        directory: &DirectoryRecord,
        user: &LdapUser,
    ) -> Result<Vec<LdapGroup>, ApiError> {
        // Besides by DN, a group can include the user by `uid` or by being the user's primary group.
        let uid_filter = user
            .uid
            .as_ref()
            .map(|uid| format!("(memberUid={})", ldap_escape(uid)))
            .unwrap_or_default();
        let primary_group_filter = user
            .primary_group
            .as_ref()
            .map(PrimaryGroup::filter)
            .unwrap_or_default();
        let extra_filters = format!("{uid_filter}{primary_group_filter}");
        self.groups_with(directory, &user.dn, &extra_filters).await
    }

    /// Returns the groups that list `dn` as a member, or that match one of `extra_filters`, which is a
    /// concatenation of LDAP filters. The members of the groups are not loaded.
    pub(super) async fn groups_with(
        &mut self,
        directory: &DirectoryRecord,
        dn: &str,
        extra_filters: &str,
    ) -> Result<Vec<LdapGroup>, ApiError> {
        let dn = ldap_escape(dn).into_owned();
        let filter = format!(
            "(&{}(|(member={dn})(uniqueMember={dn}){extra_filters}))",
            directory.group_filter
        );
        let entries = self
            .search(&directory.group_base_dn, &filter, group_attributes())
            .await?;
        Ok(entries.iter().map(LdapGroup::new).collect())
    }
}
