//! The URLs under which the cluster issues tokens, so that `public_url` can change one node at a time.
//!
//! ```text
//!  a server starts with a URL ──> published ──90 days after the last server used it, or deleted──> refused
//! ```
//!
//! Every verifier accepts all published issuers, and Aegis serves a request as the issuer that matches its
//! `Host` header. A client that knows only the old URL therefore sees no change.

use std::sync::Arc;

use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::SecretHash;
use iam_client::records::{ISSUERS, IssuerRecord, POLICY_KEY, PolicyRecord, VERSION};
use iam_client::wire::IssuerView;
use iam_client::{OpContext, ResourceRef, Snapshot};
use url::Url;

use super::node_url::node_url;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::{invalid, no_such};
use crate::mutate::{CATCH_UP_TIMEOUT, Plan, PolicyVersion, WithRevision};
use crate::policy::checks::refuse_ordinary_token;
use crate::store::Commit;

const DAY_S: u64 = 24 * 3600;
/// How long an issuer is accepted after its last renewal. This equals the maximum lifetime of an OAuth
/// client's refresh tokens.
const LIFETIME_S: u64 = 90 * DAY_S;
/// Maximum number of issuers that administrators can publish.
const MAX_ISSUERS: usize = 16;
const MAX_URL_BYTES: usize = 300;
/// Issuers and signing keys together decide which tokens are valid, so one permission covers both.
const MANAGE_ACTION: &str = "iam.signingkey.rotate";

fn issuer_key(url: &str) -> String {
    format!("{ISSUERS}{}", SecretHash::of(url).as_str())
}

fn record_valid_from(url: &str, now_s: u64) -> IssuerRecord {
    IssuerRecord {
        v: VERSION,
        url: url.to_owned(),
        expires_s: now_s + LIFETIME_S,
    }
}

/// Whether two URLs have the same scheme, host and port.
pub(crate) fn is_same_origin(left: &str, right: &str) -> bool {
    match (Url::parse(left), Url::parse(right)) {
        (Ok(left), Ok(right)) => left.origin() == right.origin(),
        _ => false,
    }
}

/// Validates an issuer URL. Issuers are compared as strings, so only a trailing slash is normalised.
fn validate_issuer_url(text: &str) -> Result<&str, ApiError> {
    let url = text.trim_end_matches('/');
    let is_host_and_port = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte))
    };
    let is_https_origin = url.strip_prefix("https://").is_some_and(is_host_and_port);
    if url.len() > MAX_URL_BYTES || !is_https_origin || Url::parse(url).is_err() {
        return Err(
            invalid("invalid issuer URL").hint("use https://HOST or https://HOST:PORT, without a path")
        );
    }
    Ok(url)
}

impl Aegis {
    /// Returns the issuer under which the current request is served.
    #[must_use]
    pub fn issuer(&self) -> &str {
        self.issuer.as_deref().unwrap_or(&self.settings().public_url)
    }

    /// Returns a copy of this `Aegis` for serving a request that was sent to `host` (`NAME[:PORT]`). If the
    /// host is that of a published issuer, the copy acts as that issuer. Otherwise it acts as `public_url`.
    #[must_use]
    pub(crate) fn for_host(&self, host: &str) -> Self {
        let requested = format!("https://{host}");
        let issuer = self
            .accepted_issuers()
            .into_iter()
            .find(|url| is_same_origin(url, &requested));
        // In a cluster without a public name, `node_url` directs the client to the node that it has reached.
        Self {
            inner: self.inner.clone(),
            address: self.address,
            node_url: node_url(&self.settings().public_url, self.address, host).map(Arc::from),
            issuer: issuer.map(Arc::from),
            realm: None,
        }
    }

    /// The DNS name in `public_url`; `None` for an IP address.
    pub(crate) fn public_name(&self) -> Option<String> {
        Url::parse(&self.settings().public_url)
            .ok()?
            .domain()
            .map(str::to_owned)
    }

    /// Returns `public_url`, followed by the other published issuers.
    pub(crate) fn accepted_issuers(&self) -> Vec<String> {
        let own_url = self.settings().public_url.as_str();
        let snapshot = self.authorizer().snapshot();
        let mut urls = vec![own_url.to_owned()];
        for record in snapshot.issuers(now_s()) {
            if record.url != own_url {
                urls.push(record.url.clone());
            }
        }
        urls
    }

    /// Returns the issuer to verify `token` against: the token's own issuer if that is accepted, and
    /// otherwise `public_url`, against which the verification then fails.
    pub(crate) fn expected_issuer(&self, token: &str) -> String {
        let snapshot = self.authorizer().snapshot();
        let own_url = &self.settings().public_url;
        snapshot.expected_issuer(token, own_url, now_s()).to_owned()
    }

    /// Publishes or renews this server's issuer and removes expired ones. Every replica calls this before it
    /// serves, and then periodically.
    ///
    /// `legacy_issuer` is the issuer that the cluster used under an older release, which did not publish
    /// issuers. It is published too, but only at the first start after the upgrade.
    ///
    /// # Errors
    /// 409 if the policy changed concurrently.
    pub async fn publish_issuer(&self, legacy_issuer: Option<&str>, now_s: u64) -> Result<(), ApiError> {
        let own_record = record_valid_from(&self.settings().public_url, now_s);
        let own_key = issuer_key(&own_record.url);
        let policy_version = self.policy_version().await?;
        let stored_issuers = self.store().list(ISSUERS).await?;
        // The generation counts policy changes. A cluster that has had changes but has no published issuer
        // must have been running an older release.
        let is_first_start_after_upgrade = stored_issuers.is_empty() && policy_version.generation > 1;
        let legacy_issuer = match legacy_issuer {
            Some(url) if is_first_start_after_upgrade && url != own_record.url => Some(url),
            _ => None,
        };

        // Find this server's issuer among the stored ones, and delete the others that have expired.
        let mut commit = Commit::default();
        let mut own_stored_record = None;
        let mut has_other_issuers = false;
        for stored in stored_issuers {
            let record: IssuerRecord = stored.read()?;
            if stored.key == own_key {
                own_stored_record = Some(record);
            } else if record.expires_s <= now_s {
                commit = commit.delete(stored.key);
            } else {
                has_other_issuers = true;
            }
        }

        let is_additional_issuer =
            own_stored_record.is_none() && (has_other_issuers || legacy_issuer.is_some());
        if is_additional_issuer {
            return self
                .publish_additional_issuer(&own_record, legacy_issuer, now_s)
                .await;
        }

        let is_write_due = match own_stored_record {
            // Renew a stored issuer only if that extends it by a day or more.
            Some(stored) => stored.expires_s + DAY_S <= own_record.expires_s,
            // This is the cluster's first issuer.
            None => true,
        };
        if is_write_due {
            commit = commit.put(&own_key, &own_record);
        }
        if commit.puts.is_empty() && commit.deletes.is_empty() {
            return Ok(());
        }
        self.commit_without_audit(commit, policy_version).await
    }

    /// Commits writes that do not change which issuers are accepted now, and so need no audit record. Fails
    /// if the policy has changed since `policy_version`.
    async fn commit_without_audit(
        &self,
        commit: Commit,
        policy_version: PolicyVersion,
    ) -> Result<(), ApiError> {
        // The generation must stay the same. Each server saves the policy to a file whenever the audit log
        // grows (see `restore.rs`). A new generation without an audit record would make that file look older
        // than the next backup.
        let policy = PolicyRecord {
            v: VERSION,
            generation: policy_version.generation,
        };
        let commit = commit
            .guard(POLICY_KEY, policy_version.revision)
            .put(POLICY_KEY, &policy);
        let revision = self.store().commit(commit).await?;
        self.authorizer()
            .wait_for_revision(revision, CATCH_UP_TIMEOUT)
            .await?;
        Ok(())
    }

    /// Publishes this server's issuer, and `legacy_issuer` if given. An additional issuer changes which
    /// tokens are valid, so this is an audited policy change.
    async fn publish_additional_issuer(
        &self,
        own_record: &IssuerRecord,
        legacy_issuer: Option<&str>,
        now_s: u64,
    ) -> Result<(), ApiError> {
        let mut commit = Commit::default().put(issuer_key(&own_record.url), own_record);
        if let Some(url) = legacy_issuer {
            commit = commit.put(issuer_key(url), &record_valid_from(url, now_s));
        }
        let plan = |_: &Snapshot| {
            Ok(Plan {
                value: (),
                commit: commit.clone(),
                action: "issuer.publish",
                target: "root".to_owned(),
                detail: own_record.url.clone(),
            })
        };
        self.mutate_as(&AuditActor::system(), plan).await?;
        Ok(())
    }

    fn issuer_view(&self, record: &IssuerRecord) -> IssuerView {
        IssuerView {
            url: record.url.clone(),
            current: record.url == self.settings().public_url,
            expires_s: record.expires_s,
        }
    }

    /// Lists the published issuers.
    pub fn issuers(&self, context: &OpContext) -> Result<Vec<IssuerView>, ApiError> {
        context.check("iam.authority.get", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        let published = snapshot.issuers(now_s());
        Ok(published.map(|record| self.issuer_view(record)).collect())
    }

    /// Accepts an issuer for 90 days from now.
    ///
    /// # Errors
    /// 400 for an invalid URL; 401 for an ordinary access token, which may not create credentials; 409 for
    /// the issuer of an identity provider.
    pub async fn add_issuer(
        &self,
        context: &OpContext,
        url: &str,
    ) -> Result<WithRevision<IssuerView>, ApiError> {
        context.check(MANAGE_ACTION, &ResourceRef::Root)?;
        refuse_ordinary_token(context)?;
        let now_s = now_s();
        let record = record_valid_from(validate_issuer_url(url)?, now_s);
        let providers = self.provider_records().await?;
        if providers.iter().any(|provider| provider.issuer == record.url) {
            let message = format!("`{}` is the issuer of an identity provider", record.url);
            return Err(ApiError::new(ErrorKind::AlreadyExists, message));
        }

        self.mutate(context, |snapshot| {
            // Check again, on the snapshot that the change is committed against.
            context.check(MANAGE_ACTION, &ResourceRef::Root)?;
            let other_issuers = snapshot
                .issuers(now_s)
                .filter(|other| other.url != record.url)
                .count();
            if other_issuers >= MAX_ISSUERS {
                let message = format!("the limit of {MAX_ISSUERS} issuers is reached");
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete one first"));
            }
            Ok(Plan {
                value: self.issuer_view(&record),
                commit: Commit::default().put(issuer_key(&record.url), &record),
                action: "issuer.add",
                target: "root".to_owned(),
                detail: record.url.clone(),
            })
        })
        .await
    }

    /// Stops accepting an issuer. A server that still has it as its `public_url` publishes it again.
    ///
    /// # Errors
    /// 412 for this server's own issuer.
    pub async fn delete_issuer(&self, context: &OpContext, url: &str) -> Result<WithRevision<()>, ApiError> {
        let url = url.trim_end_matches('/');
        self.mutate(context, |snapshot| {
            context.check(MANAGE_ACTION, &ResourceRef::Root)?;
            if url == self.settings().public_url {
                let message = format!("`{url}` is the current issuer");
                return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                    .hint("change the cluster's public name on every node first"));
            }
            let published = snapshot.issuers(now_s()).find(|record| record.url == url);
            let record = published.ok_or_else(|| no_such("issuer", url))?;
            Ok(Plan {
                value: (),
                commit: Commit::default().replace(issuer_key(url), Some(record), None),
                action: "issuer.delete",
                target: "root".to_owned(),
                detail: url.to_owned(),
            })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_is_a_plain_https_origin() {
        assert_eq!(
            validate_issuer_url("https://aegis.test:8443/").ok(),
            Some("https://aegis.test:8443")
        );
        for url in [
            "http://aegis.test",
            "https://aegis.test/path",
            "https://ada@aegis.test",
            "https://aegis.test:port",
        ] {
            assert!(validate_issuer_url(url).is_err(), "{url}");
        }
    }
}
