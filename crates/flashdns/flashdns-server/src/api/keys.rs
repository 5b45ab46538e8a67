//! Creates, lists and deletes TSIG keys. A secret is returned only once, in the response that creates the
//! key.
//!
//! A TSIG key has its owner's permissions, within its *scope*: the project, zones, names and types that it is
//! limited to. A `listed_only` key works only in the zones whose options list it.
//!
//! A key's *source* records the credential that created the key; revoking that credential revokes the key.
//! The `delegation` in a source holds what the key inherits from that credential.

use aws_lc_rs::rand;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use chainfire_client::{Compare, Op, Txn};
use flashdns_client::{
    keys::{CreateKey, KeyDetails, KeyUpdate},
    types::CreatedTsigKey,
};
use flashdns_core::{DnsName, Rtype, text, tsig::Algorithm};
use flashdns_nameserver::store::{
    key_scope::KeyScope,
    key_source::{self, KeySource},
    keys::{self, KnownKey},
};
use hearth_seal::Sealer;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{AuthnError, DNS_KEYS_AUDIENCE, OpContext, ResourceRef, access};

use super::{
    CREATE, DELETE, LIST,
    app::{App, invalid, store_error},
    key_labels,
};

/// Maximum number of keys per principal.
const MAX_KEYS_PER_OWNER: usize = 32;
/// A higher, separate limit for the `listed_only` keys of a cluster administrator. An administrator may
/// import another DNS server, which can have one key per zone.
const MAX_LISTED_ONLY_KEYS_PER_ADMIN: usize = 4096;
/// Minimum length of a supplied secret (RFC 8945, 6.1: at least 128 bits).
const MIN_SECRET_BYTES: usize = 16;
const MAX_SECRET_BYTES: usize = 128;

/// Maximum number of zones, of names and of types in a key's scope.
const MAX_SCOPE_ENTRIES: usize = 64;

/// A new key that is ready to be stored.
pub(super) struct SealedKey {
    pub(super) key: KnownKey,
    /// The condition that no key has its name.
    pub(super) is_absent: Compare,
    /// They belong in one transaction, so that the key always has its source and can be revoked.
    pub(super) writes: [Op; 3],
}

fn key_details(ctx: &OpContext, name: &DnsName, tsig_key: &KnownKey) -> KeyDetails {
    let mut details = KeyDetails::default();
    let scope = &tsig_key.scope;
    details.name = name.to_string();
    details.algorithm = tsig_key.algorithm.name().to_owned();
    details.owner.clone_from(&tsig_key.owner_name);
    // A key counts as revoked if it can no longer act for its owner.
    details.revoked = matches!(
        tsig_key.actor(ctx.authorizer()),
        Err(AuthnError::Revoked | AuthnError::Key)
    );
    details.transfer = tsig_key.may_transfer;
    // The scope stores the project's name too, which is shown if the project no longer exists.
    let project = scope.project.and_then(|id| ctx.authorizer().project_by_id(id));
    details.project = project
        .map(|project| project.name)
        .or_else(|| scope.project_name.clone());
    details.zones.clone_from(&scope.zones);
    details.names = scope.names.iter().map(ToString::to_string).collect();
    details.types = scope
        .types
        .iter()
        .map(|rtype| text::format_type(Rtype(*rtype)))
        .collect();
    details
}

/// Parses a name, or a pattern with one `*` label.
fn parse_pattern(text: &str) -> Result<DnsName, ApiError> {
    let pattern = flashdns_core::user_input::parse_name(text)
        .map_err(|error| invalid(format!("invalid name `{text}`: {error}")))?;
    let starred_labels: Vec<&[u8]> = pattern.labels().filter(|label| label.contains(&b'*')).collect();
    if !matches!(starred_labels[..], [] | [b"*"]) {
        return Err(invalid(format!("`{text}` may have one `*`, as a whole label")));
    }
    Ok(pattern)
}

pub(super) fn parse_algorithm(name: &str) -> Result<Algorithm, ApiError> {
    Algorithm::from_name(name).ok_or_else(|| {
        let supported = Algorithm::ALL.map(Algorithm::name).join(", ");
        invalid(format!("unsupported algorithm `{name}`; use one of {supported}"))
    })
}

pub(super) fn parse_key_name(name: &str) -> Result<DnsName, ApiError> {
    let parsed: DnsName = name
        .parse()
        .map_err(|error| invalid(format!("invalid key name `{name}`: {error}")))?;
    if parsed == DnsName::root() {
        return Err(invalid("a key needs a name, such as `office.example`"));
    }
    Ok(parsed)
}

impl App {
    /// Returns whether the caller may see and delete all keys, which requires the permission to delete the
    /// cluster's own records.
    fn may_manage_all_keys(ctx: &OpContext) -> bool {
        ctx.check("dns.record.delete", &ResourceRef::Root).is_ok()
    }

    /// Returns whether the caller owns the key, or the key is limited to a project in which the caller may
    /// perform `action`.
    fn may_manage_key(&self, ctx: &OpContext, action: &'static str, tsig_key: &KnownKey) -> bool {
        let project = tsig_key.scope.project;
        tsig_key.owner == *ctx.actor().subject()
            || (project.is_some() && ctx.check(action, &self.resource(project)).is_ok())
    }

    /// Builds the requested scope, and checks that the caller may create a key with it.
    pub(super) fn build_scope(&self, ctx: &OpContext, request: &CreateKey) -> Result<KeyScope, ApiError> {
        let list_lengths = [request.zones.len(), request.names.len(), request.types.len()];
        if list_lengths.iter().any(|&length| length > MAX_SCOPE_ENTRIES) {
            return Err(invalid(format!(
                "a key has at most {MAX_SCOPE_ENTRIES} zones, names or types"
            )));
        }

        // The project. Creating a key usually needs only the permission to list the project's zones. A key
        // that may transfer zones reveals all their records, so it needs more: `dns.key.create` in its
        // project or, without a project, the permission to list records at the root.
        let mut scope = KeyScope::default();
        if let Some(name) = &request.project {
            let action = if request.transfer {
                "dns.key.create"
            } else {
                "dns.zone.list"
            };
            let (project, _) = ctx.authorizer().check_project(ctx.actor(), action, name)?;
            scope.project = Some(project.id);
            scope.project_name = Some(project.name);
        } else if request.transfer {
            ctx.check("dns.record.list", &ResourceRef::Root)?;
        }
        let limits_names_or_types = !request.names.is_empty() || !request.types.is_empty();
        if request.transfer && limits_names_or_types {
            return Err(invalid(
                "a key that may transfer zones cannot be limited to names or types",
            ));
        }

        // The zones, names and types.
        for zone in &request.zones {
            let zone = self.open_zone(ctx, "dns.zone.list", zone)?;
            if !scope.allows_owner(self.owner(&zone)) {
                return Err(invalid(format!(
                    "the zone `{}` does not belong to the key's project",
                    zone.id()
                )));
            }
            scope.zones.push(zone.id());
        }
        scope.names = request
            .names
            .iter()
            .map(|text| parse_pattern(text))
            .collect::<Result<_, _>>()?;
        for rtype in &request.types {
            let Rtype(number) = text::parse_type(rtype).map_err(|error| invalid(error.to_string()))?;
            scope.types.push(number);
        }

        if request.listed_only {
            // The zones that list the key decide what it may do, so it must have no limits of its own.
            if request.transfer || !scope.is_unlimited() {
                return Err(invalid(
                    "`listed_only` cannot be combined with `transfer` or with other limits",
                ));
            }
            return Ok(KeyScope::only_zones_listing_key());
        }
        Ok(scope)
    }

    pub(super) fn list_keys(&self, ctx: &OpContext) -> Vec<KeyDetails> {
        let sees_all = Self::may_manage_all_keys(ctx);
        let keyring = self.keys.load();
        keyring
            .iter()
            .filter(|(_, tsig_key)| sees_all || self.may_manage_key(ctx, "dns.key.list", tsig_key))
            .map(|(name, tsig_key)| key_details(ctx, name, tsig_key))
            .collect()
    }

    pub(super) async fn create_key(
        &self,
        ctx: &OpContext,
        request: CreateKey,
    ) -> Result<CreatedTsigKey, ApiError> {
        let scope = self.build_scope(ctx, &request)?;
        let parent_key = None;
        self.create_scoped_key(ctx, request, scope, parent_key).await
    }

    /// Checks that the caller has access to some DNS zone, and that its credential may create long-lived
    /// credentials. `parent_key` is the TSIG key that the caller authenticated with, if any.
    pub(super) fn check_creator(
        &self,
        ctx: &OpContext,
        parent_key: Option<&KnownKey>,
    ) -> Result<(), ApiError> {
        self.authorizer.check_freshness("dns.key.create")?;
        let projects = self.authorizer.projects_visible_to(ctx.actor());
        let mut resources = projects
            .iter()
            .map(|project| ResourceRef::Project(project.id))
            .chain([ResourceRef::Root]);
        let has_dns_access = resources.any(|resource| {
            [LIST, CREATE, DELETE]
                .into_iter()
                .any(|action| ctx.check(action, &resource).is_ok())
        });
        if !has_dns_access {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "permission denied: you have no access to any DNS zone",
            )
            .hint("an administrator can grant you a role in a project"));
        }

        // Only a long-lived credential, or a token issued for this purpose, may create a key. A TSIG key is
        // long-lived itself, so a caller that has authenticated with one is exempt.
        let needs_credentials_token = self.keys_need_credentials_token && parent_key.is_none();
        if needs_credentials_token && !ctx.actor().can_create_credentials() {
            let hint = format!(
                "upgrade `hearth`, or use an API key or a token for the audience `{DNS_KEYS_AUDIENCE}`; \
                 an administrator can also turn off `flashdns.keys_need_credentials_token`"
            );
            return Err(ApiError::new(
                ErrorKind::Unauthenticated,
                "an ordinary access token cannot create long-lived credentials",
            )
            .reason(hearth_types::ErrorReason::CredentialsTokenRequired)
            .hint(hint));
        }
        Ok(())
    }

    /// Gives a source to each key that an earlier release created without one. The source is the current
    /// state of the owner's credentials, so the next revocation of those credentials also revokes the key.
    pub(super) async fn record_missing_key_sources(&self) -> Result<(), ApiError> {
        for (name, tsig_key) in self.keys.load_full().iter() {
            let has_source = tsig_key.delegation.is_some();
            if has_source {
                continue;
            }
            let Ok(actor) = tsig_key.actor(&self.authorizer) else {
                // The key cannot act for its owner at present.
                continue;
            };
            let Some(stored) = self.store.get(keys::key(name)).await.map_err(store_error)? else {
                // The key was deleted after this server loaded it.
                continue;
            };
            let was_replaced = keys::id(&stored.value) != tsig_key.id;
            if was_replaced {
                continue;
            }
            let source = KeySource {
                key: tsig_key.id.clone(),
                delegation: self.authorizer.delegation_of(&actor),
                parent: None,
            };
            // Write the source only if the key is unchanged and no source has been recorded since the key was
            // written.
            let unchanged = [
                Compare::mod_revision(keys::key(name)).equal(stored.mod_revision),
                Compare::mod_revision(key_source::key(name)).less(stored.mod_revision),
            ];
            let txn = Txn::new().when(unchanged).then([put_source(name, &source)?]);
            self.store.txn(txn).await.map_err(store_error)?;
        }
        Ok(())
    }

    /// Creates a key with an already validated scope. `parent_key` is the key that the caller authenticated
    /// with, if any.
    pub(super) async fn create_scoped_key(
        &self,
        ctx: &OpContext,
        request: CreateKey,
        scope: KeyScope,
        parent_key: Option<&KnownKey>,
    ) -> Result<CreatedTsigKey, ApiError> {
        self.key_sealer()?;
        let name = parse_key_name(&request.name)?;

        // Describe the request for the audit log first, so that a refusal is recorded with these details.
        let detail = format!(
            "transfer: {}, limits: {}",
            request.transfer,
            serde_json::json!(scope)
        );
        access::describe(
            "dns.key.create",
            format!("tsig-key/{name}"),
            scope.project,
            detail,
        );
        self.check_creator(ctx, parent_key)?;
        let algorithm = parse_algorithm(&request.algorithm)?;

        let keyring = self.keys.load();
        // Creating a `listed_only` key again with the same secret and settings succeeds, and only adds its labels.
        if request.listed_only
            && let Some(existing) = keyring.get(&name)
            && let Some(secret) = &request.secret
        {
            let confirmed = self.confirm_existing_key(ctx, &name, existing, &scope, algorithm, secret)?;
            if !request.labels.is_empty() {
                let patch = hearth_api::labels::patch_setting(&request.labels);
                self.patch_key_labels(&name, &existing.id, &patch).await?;
            }
            return Ok(confirmed);
        }
        let unstored_count = 0;
        Self::check_key_count(ctx, &keyring, &scope, unstored_count)?;

        let secret = decode_or_generate_secret(algorithm, request.secret.as_deref())?;
        let sealed = self.seal_key(ctx, &request, &secret, scope, parent_key)?;
        let txn = Txn::new().when([sealed.is_absent]).then(sealed.writes);
        let response = self.store.txn(txn).await.map_err(store_error)?;
        if !response.succeeded {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the key `{name}` already exists"),
            ));
        }
        tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %name, transfer = request.transfer, "key created");
        self.wait_until_served(response.revision).await;
        Ok(CreatedTsigKey {
            name: name.to_string(),
            algorithm: sealed.key.algorithm.name().to_owned(),
            secret: STANDARD.encode(secret),
            transfer: request.transfer,
        })
    }

    fn key_sealer(&self) -> Result<&Sealer, ApiError> {
        self.sealer.as_deref().ok_or_else(|| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                "TSIG keys are unavailable: no seal key is configured",
            )
            .hint("set `seal_key_file` in the `[flashdns]` table of every FlashDNS server")
        })
    }

    /// Seals a new key of the caller, and prepares its writes.
    pub(super) fn seal_key(
        &self,
        ctx: &OpContext,
        request: &CreateKey,
        secret: &[u8],
        scope: KeyScope,
        parent_key: Option<&KnownKey>,
    ) -> Result<SealedKey, ApiError> {
        let sealer = self.key_sealer()?;
        let name = parse_key_name(&request.name)?;
        let algorithm = parse_algorithm(&request.algorithm)?;
        let owner = keys::KeyOwner {
            subject: ctx.actor().subject(),
            name: ctx.actor().name(),
        };
        let value = keys::value(sealer, &name, algorithm, secret, owner, request.transfer, scope)
            .ok_or_else(|| ApiError::internal("sealing the key", std::io::Error::other("no randomness")))?;
        let key = keys::parse(Some(sealer), &name, &value)
            .map_err(|error| ApiError::internal("sealing the key", error))?;
        let source = KeySource {
            key: key.id.clone(),
            delegation: self.authorizer.delegation_of(ctx.actor()),
            parent: parent_key.map(|key| key.id.clone()),
        };
        let store_key = keys::key(&name);
        Ok(SealedKey {
            is_absent: Compare::absent(&store_key),
            writes: [
                Op::put(&store_key, value),
                put_source(&name, &source)?,
                self.put_key_labels(&name, &key.id, &request.labels)?,
            ],
            key,
        })
    }

    /// Answers a request to create a `listed_only` key that exists already. The request succeeds only if the
    /// existing key is the one that it would create.
    pub(super) fn confirm_existing_key(
        &self,
        ctx: &OpContext,
        name: &DnsName,
        existing: &KnownKey,
        scope: &KeyScope,
        algorithm: Algorithm,
        secret: &str,
    ) -> Result<CreatedTsigKey, ApiError> {
        let is_same = existing.owner == *ctx.actor().subject()
            && *existing.scope == *scope
            && existing.algorithm == algorithm
            && existing.matches_secret(secret);
        let is_revoked = || existing.actor(&self.authorizer).is_err();
        if !is_same || is_revoked() {
            let message =
                format!("the key `{name}` exists with another owner, secret or limits, or is revoked");
            return Err(
                ApiError::new(ErrorKind::AlreadyExists, message).hint("delete it, or choose another name")
            );
        }
        Ok(CreatedTsigKey {
            name: name.to_string(),
            algorithm: algorithm.name().to_owned(),
            secret: secret.to_owned(),
            transfer: false,
        })
    }

    /// Checks that the caller may own one more key with this scope. A key counts against either
    /// [`MAX_LISTED_ONLY_KEYS_PER_ADMIN`] or [`MAX_KEYS_PER_OWNER`], never against both. `unstored_count`
    /// further keys count as well.
    pub(super) fn check_key_count(
        ctx: &OpContext,
        keyring: &keys::Keyring,
        scope: &KeyScope,
        unstored_count: usize,
    ) -> Result<(), ApiError> {
        let is_admin = Self::may_manage_all_keys(ctx);
        let own_keys = keyring.values().filter(|key| key.owner == *ctx.actor().subject());
        let is_listed_only = |scope: &KeyScope| *scope == KeyScope::only_zones_listing_key();
        let (count, limit) = if !is_admin {
            (own_keys.count(), MAX_KEYS_PER_OWNER)
        } else if is_listed_only(scope) {
            let listed_only_keys = own_keys.filter(|key| is_listed_only(&key.scope));
            (listed_only_keys.count(), MAX_LISTED_ONLY_KEYS_PER_ADMIN)
        } else {
            let other_keys = own_keys.filter(|key| !is_listed_only(&key.scope));
            (other_keys.count(), MAX_KEYS_PER_OWNER)
        };
        if count + unstored_count >= limit {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("you have reached the limit of {limit} TSIG keys"),
            )
            .hint("delete unused keys"));
        }
        Ok(())
    }

    /// Returns a key that the caller may see and delete.
    pub(super) fn find_managed_key(&self, ctx: &OpContext, name: &DnsName) -> Result<KnownKey, ApiError> {
        self.find_key(ctx, "dns.key.delete", name)
    }

    /// Returns a key on which the caller may perform `action`. Any other key is reported as not found.
    fn find_key(&self, ctx: &OpContext, action: &'static str, name: &DnsName) -> Result<KnownKey, ApiError> {
        let tsig_key = self.keys.load().get(name).cloned();
        tsig_key
            .filter(|tsig_key| self.may_manage_key(ctx, action, tsig_key) || Self::may_manage_all_keys(ctx))
            .ok_or_else(|| ApiError::new(ErrorKind::NotFound, format!("you have no key `{name}`")))
    }

    pub(super) fn get_key(&self, ctx: &OpContext, name: &str) -> Result<KeyDetails, ApiError> {
        let name = parse_key_name(name)?;
        let tsig_key = self.find_key(ctx, "dns.key.list", &name)?;
        Ok(key_details(ctx, &name, &tsig_key))
    }

    /// Checks a deletion by a restricted credential: a token or API key whose `cap` gives it only some of its
    /// owner's permissions. Owning the key is then not enough. The credential must have created the key, or
    /// have the permission to delete it.
    fn check_restricted_deletion(&self, ctx: &OpContext, tsig_key: &KnownKey) -> Result<(), ApiError> {
        let actor = ctx.actor();
        let is_restricted = actor.cap().is_some();
        // The key records the API key and the cap of the credential that created it.
        let created_the_key = tsig_key.delegation.as_ref().is_some_and(|creator| {
            creator.api_key == self.authorizer.delegation_of(actor).api_key && creator.cap == actor.cap()
        });
        let has_delete_permission = Self::may_manage_all_keys(ctx)
            || ctx
                .check("dns.key.delete", &self.resource(tsig_key.scope.project))
                .is_ok();
        if is_restricted && !created_the_key && !has_delete_permission {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "a restricted token or API key can change or delete only the TSIG keys that it has created",
            )
            .hint("sign in with `hearth login`"));
        }
        Ok(())
    }

    pub(super) async fn update_key(
        &self,
        ctx: &OpContext,
        name: &str,
        update: &KeyUpdate,
    ) -> Result<KeyDetails, ApiError> {
        let name = parse_key_name(name)?;
        let tsig_key = self.find_managed_key(ctx, &name)?;
        let detail = "labels".to_owned();
        access::describe(
            "dns.key.update",
            format!("tsig-key/{name}"),
            tsig_key.scope.project,
            detail,
        );
        self.check_restricted_deletion(ctx, &tsig_key)?;
        let mut details = key_details(ctx, &name, &tsig_key);
        details.labels = self.patch_key_labels(&name, &tsig_key.id, &update.labels).await?;
        Ok(details)
    }

    pub(super) async fn delete_key(&self, ctx: &OpContext, name: &str) -> Result<(), ApiError> {
        let name = parse_key_name(name)?;
        let tsig_key = self.find_managed_key(ctx, &name)?;
        access::describe(
            "dns.key.delete",
            format!("tsig-key/{name}"),
            tsig_key.scope.project,
            format!("owner: {}", tsig_key.owner_name),
        );

        self.check_restricted_deletion(ctx, &tsig_key)?;

        let records = [keys::key(&name), key_source::key(&name), key_labels::key(&name)];
        let txn = Txn::new().then(records.map(Op::delete));
        let response = self.store.txn(txn).await.map_err(store_error)?;
        tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %name, "key deleted");
        self.wait_until_served(response.revision).await;
        Ok(())
    }
}

fn put_source(name: &DnsName, source: &KeySource) -> Result<Op, ApiError> {
    let value = serde_json::to_vec(source).map_err(|error| ApiError::internal("storing the key", error))?;
    Ok(Op::put(key_source::key(name), value))
}

/// Decodes the supplied base64 secret, or generates a new one.
pub(super) fn decode_or_generate_secret(
    algorithm: Algorithm,
    supplied: Option<&str>,
) -> Result<Vec<u8>, ApiError> {
    let Some(supplied) = supplied else {
        let mut secret = vec![0; algorithm.length()];
        rand::fill(&mut secret)
            .map_err(|_| ApiError::internal("creating the key", std::io::Error::other("no randomness")))?;
        return Ok(secret);
    };
    let secret = STANDARD.decode(supplied);
    let secret = secret.map_err(|_| invalid("the secret is not valid base64"))?;
    if !(MIN_SECRET_BYTES..=MAX_SECRET_BYTES).contains(&secret.len()) {
        return Err(invalid(format!(
            "the secret must be {MIN_SECRET_BYTES} to {MAX_SECRET_BYTES} bytes long, but is {}",
            secret.len()
        )));
    }
    Ok(secret)
}
