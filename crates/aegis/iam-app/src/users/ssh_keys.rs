//! Users' SSH public keys, which `hearth vm create` installs by default.
//!
//! A request is about the keys of the user `username`, or about the caller's own keys if that is `None`.

use chainfire_client::Retry;
use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::{ResourceRef, Subject};
use iam_client::OpContext;
use iam_client::wire::people::SshKey;
use ssh_key::public::KeyData;
use ssh_key::{Algorithm, HashAlg, PublicKey};

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::{invalid, no_such};
use crate::policy::checks::{refuse_acting_as, refuse_ordinary_token, require_own_user};
use crate::policy::paths::find_user;
use crate::policy::provision::clean_text;
use crate::store::records::VERSION;
use crate::store::user_records::{SshKeyRecord, SshKeysRecord, ssh_keys_key};
use crate::store::{ABSENT_REVISION, Commit, StoreError};

const MAX_KEYS: usize = 10;
const MAX_COMMIT_ATTEMPTS: u32 = 8;
const RSA_BITS: std::ops::RangeInclusive<u32> = 2048..=16384;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Parses and validates an OpenSSH public key. Errors never quote the text, because it may be a private key.
fn parse(text: &str) -> Result<SshKeyRecord, ApiError> {
    let text = text.trim_start_matches(BYTE_ORDER_MARK).trim();
    if text.contains("PRIVATE KEY") || text.starts_with("PuTTY-User-Key-File") {
        return Err(
            invalid("this is a private key, which must stay secret").hint("use the content of the .pub file")
        );
    }
    let unreadable = || {
        invalid("this is not one SSH public key")
            .hint("a key is one line, such as `ssh-ed25519 AAAA... comment`")
    };
    let words: Vec<&str> = text.split_whitespace().collect();
    let [kind, encoded, comment @ ..] = &words[..] else {
        return Err(unreadable());
    };
    let key = PublicKey::from_openssh(&format!("{kind} {encoded}")).map_err(|_| unreadable())?;
    // Refuse a second key. Every encoded key begins with `AAAA`.
    if text.contains(['\n', '\r']) || comment.iter().any(|word| word.starts_with("AAAA")) {
        return Err(unreadable());
    }
    let is_weak = matches!(key.key_data(), KeyData::Rsa(rsa) if !RSA_BITS.contains(&rsa.key_size()));
    if is_weak || matches!(key.algorithm(), Algorithm::Dsa | Algorithm::Other(_)) {
        return Err(
            invalid("the key must be Ed25519, ECDSA, or RSA with at least 2048 bits")
                .hint("create one with `ssh-keygen -t ed25519`"),
        );
    }
    clean_text("key's comment", Some(&comment.join(" ")))?;
    Ok(SshKeyRecord {
        line: words.join(" "),
        fingerprint: key.fingerprint(HashAlg::Sha256).to_string(),
        created_ms: now_ms(),
    })
}

/// Converts a fingerprint to an ID that is safe in a URL path. An ID is returned unchanged.
fn id_of(fingerprint: &str) -> String {
    fingerprint
        .trim_start_matches("SHA256:")
        .replace('+', "-")
        .replace('/', "_")
}

fn view(record: &SshKeyRecord) -> SshKey {
    let mut view = SshKey::default();
    view.id = id_of(&record.fingerprint);
    view.fingerprint = record.fingerprint.clone();
    // The line is `TYPE KEY COMMENT`.
    view.comment = record.line.splitn(3, ' ').nth(2).unwrap_or_default().to_owned();
    view.public_key = record.line.clone();
    view.created_ms = record.created_ms;
    view
}

impl Aegis {
    /// Resolves the user that a request is about: the caller by default, or the named user if the caller has
    /// the permission `action`.
    fn key_owner(
        &self,
        context: &OpContext,
        username: Option<&str>,
        action: &'static str,
    ) -> Result<PrincipalId, ApiError> {
        let Some(name) = username else {
            return require_own_user(context);
        };
        context.check(action, &ResourceRef::Root)?;
        let user_id = find_user(&self.authorizer().snapshot(), name).map(|(id, _)| id);
        user_id.ok_or_else(|| no_such("user", name))
    }

    /// Lists the SSH keys of the named user or of the caller. The list is empty for a caller that is not a
    /// user.
    pub async fn ssh_keys(
        &self,
        context: &OpContext,
        username: Option<&str>,
    ) -> Result<Vec<SshKey>, ApiError> {
        if username.is_some() {
            let owner = self.key_owner(context, username, "iam.user.get")?;
            return self.ssh_keys_of(owner).await;
        }
        match context.actor().subject() {
            Subject::User(caller) => self.ssh_keys_of(*caller).await,
            _ => Ok(Vec::new()),
        }
    }

    /// Adds an SSH key. It gives access to the user's future VMs, so it is treated as a credential.
    ///
    /// # Errors
    /// 400 for an invalid key; 401 for an ordinary access token; 403 if the user holds a permission that the
    /// caller lacks; 429 for more than ten keys.
    pub async fn add_ssh_key(
        &self,
        context: &OpContext,
        username: Option<&str>,
        text: &str,
    ) -> Result<SshKey, ApiError> {
        let owner = self.key_owner(context, username, "iam.user.update")?;
        // Both checks require a token that was issued for creating credentials. For a named user, the caller
        // must also hold all of that user's permissions.
        match username {
            Some(_) => refuse_acting_as(context, &self.authorizer().snapshot(), &Subject::User(owner))?,
            None => refuse_ordinary_token(context)?,
        }
        self.add_ssh_key_of(owner, text, &AuditActor::from_context(context))
            .await
    }

    /// Deletes an SSH key by ID or fingerprint. The key is not removed from existing VMs.
    pub async fn delete_ssh_key(
        &self,
        context: &OpContext,
        username: Option<&str>,
        id: &str,
    ) -> Result<(), ApiError> {
        let owner = self.key_owner(context, username, "iam.user.update")?;
        self.delete_ssh_key_of(owner, id, &AuditActor::from_context(context))
            .await
    }

    /// Returns the user's keys, and the store revision that guards a write of them.
    async fn ssh_keys_record(&self, user: PrincipalId) -> Result<(SshKeysRecord, i64), StoreError> {
        match self.store().get(&ssh_keys_key(user)).await? {
            Some(stored) => Ok((stored.read()?, stored.mod_revision)),
            None => Ok((SshKeysRecord::default(), ABSENT_REVISION)),
        }
    }

    pub(crate) async fn ssh_keys_of(&self, user: PrincipalId) -> Result<Vec<SshKey>, ApiError> {
        let (record, _) = self.ssh_keys_record(user).await?;
        Ok(record.keys.iter().map(view).collect())
    }

    /// Adds a key for the user. If the key already exists, its comment is replaced.
    pub(crate) async fn add_ssh_key_of(
        &self,
        user: PrincipalId,
        text: &str,
        actor: &AuditActor,
    ) -> Result<SshKey, ApiError> {
        self.limit_own_changes(user, actor)?;
        self.edit_ssh_keys(user, actor, "ssh-key.add", &|keys| {
            let new = parse(text)?;
            keys.retain(|key| key.fingerprint != new.fingerprint);
            if keys.len() >= MAX_KEYS {
                let message = format!("the limit of {MAX_KEYS} SSH keys is reached");
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete one first"));
            }
            let added = view(&new);
            keys.push(new);
            Ok(added)
        })
        .await
    }

    pub(crate) async fn delete_ssh_key_of(
        &self,
        user: PrincipalId,
        id: &str,
        actor: &AuditActor,
    ) -> Result<(), ApiError> {
        self.edit_ssh_keys(user, actor, "ssh-key.delete", &|keys| {
            let Some(index) = keys.iter().position(|key| id_of(&key.fingerprint) == id_of(id)) else {
                return Err(no_such("SSH key", id));
            };
            Ok(view(&keys.remove(index)))
        })
        .await?;
        Ok(())
    }

    /// Applies `edit` to the user's keys, and retries after a concurrent change. Returns the result of
    /// `edit`.
    async fn edit_ssh_keys(
        &self,
        user: PrincipalId,
        actor: &AuditActor,
        action: &str,
        edit: KeysEdit<'_>,
    ) -> Result<SshKey, ApiError> {
        let store_key = ssh_keys_key(user);
        let mut retry = Retry::with_limit(MAX_COMMIT_ATTEMPTS);
        while retry.attempt().await.is_ok() {
            let (mut record, revision) = self.ssh_keys_record(user).await?;
            let changed_key = edit(&mut record.keys)?;
            record.v = VERSION;
            let commit = Commit::default()
                .guard(&store_key, revision)
                .put(&store_key, &record)
                .audit(actor, action, &format!("user/{user}"), &changed_key.fingerprint);
            match self.commit(commit).await {
                Ok(_) => return Ok(changed_key),
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(StoreError::Conflict.into())
    }
}

/// Changes the list and returns the key that was added or removed.
type KeysEdit<'a> = &'a (dyn Fn(&mut Vec<SshKeyRecord>) -> Result<SshKey, ApiError> + Sync);
