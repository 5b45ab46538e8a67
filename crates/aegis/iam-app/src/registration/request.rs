//! The first step of a registration: stores it as pending, and sends its link.
//!
//! An address that has an account causes the same write and a message too, so neither the response nor its
//! timing reveals that the address is taken. Only the message says so.

use std::time::Instant;

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::{Secret, SecretKind};

use super::{check_as_username, is_email_taken};
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::crypto::{digest, random_bytes};
use crate::errors::invalid;
use crate::policy::provision::clean_email;
use crate::store::records::VERSION;
use crate::store::user_records::{PendingRegistrationRecord, REGISTRATIONS};
use crate::store::{ABSENT_REVISION, Commit, StoreError};

const LINK_LIFETIME_MS: u64 = 3_600_000;
/// Minimum interval between two messages to a mailbox.
const RESEND_AFTER_MS: u64 = 120_000;
/// After this many messages, a mailbox gets no more until its last link has expired.
const MAX_MESSAGES: u32 = 3;
/// Maximum number of pending registrations. Each further server can exceed it by one.
const MAX_PENDING: usize = 1000;
/// A longer path is not stored, and the new user continues to the account page.
const MAX_RETURN_PATH_BYTES: usize = 8192;

/// Returns the non-secret part of a link's token, which is also the end of its key in the store. Addresses
/// that differ only in case or in a `+tag` reach one mailbox, so they share a record and its limits.
fn mailbox_handle(email: &str) -> String {
    let email = email.to_lowercase();
    let (local_part, domain) = email.rsplit_once('@').unwrap_or((&email, ""));
    let mailbox = local_part.split('+').next().unwrap_or(local_part);
    format!("{:032x}", digest(&[mailbox, domain]))
}

fn cannot_send(error: &ApiError) -> ApiError {
    // The SMTP server's response is for administrators, not for anonymous visitors.
    tracing::warn!(error = error.message, "cannot send a registration link");
    ApiError::new(ErrorKind::Unavailable, "the message cannot be sent")
        .hint("check the address, or try again later")
}

impl Aegis {
    /// Sends a registration link to `email`, unless the mailbox has reached its limit. `return_to` is the path
    /// of the page at which the new user's sign-in continues.
    ///
    /// # Errors
    /// 400 for an invalid address, 404 if registration is off, 429 after too many requests, 503 if the message
    /// cannot be sent.
    pub async fn request_registration(
        &self,
        email: &str,
        return_to: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        self.require_registration()?;
        let email = clean_email(Some(email))?.ok_or_else(|| invalid("enter your email address"))?;
        check_as_username(&email)?;
        self.inner
            .anonymous_writes
            .registrations
            .admit(caller.origin.address, Instant::now())?;
        let mailer = self.mailer().await.map_err(|error| cannot_send(&error))?;

        let token = Secret::new(SecretKind::UserLink, &mailbox_handle(&email), &random_bytes()?);
        let Some(undo) = self.store_registration(&token, &email, return_to).await? else {
            return Ok(());
        };
        let body = self.registration_message(&token, &email);
        let Err(error) = mailer.send(&email, "Create your account", body).await else {
            return Ok(());
        };
        // Without this, the visitor's next attempt would count as a repetition and send nothing.
        match self.store().commit(undo).await {
            Ok(_) | Err(StoreError::Conflict) => Err(cannot_send(&error)),
            Err(other) => Err(other.into()),
        }
    }

    /// Stores a pending registration in place of the mailbox's previous one, and returns the commit that undoes
    /// this. Returns `None` if the mailbox may not get a message now.
    async fn store_registration(
        &self,
        token: &Secret,
        email: &str,
        return_to: &str,
    ) -> Result<Option<Commit>, ApiError> {
        let _guard = self.inner.anonymous_writes.registration_lock.lock().await;
        let pending = self.store().list(REGISTRATIONS).await?;
        if pending.len() >= MAX_PENDING {
            let error = ApiError::new(
                ErrorKind::ResourceExhausted,
                "too many registrations are in progress",
            );
            return Err(error.hint("try again in an hour"));
        }

        let key = format!("{REGISTRATIONS}{}", token.handle());
        let stored = pending.iter().find(|stored| stored.key == key);
        let previous: Option<PendingRegistrationRecord> = stored.map(|stored| stored.read()).transpose()?;
        let now = now_ms();
        let mut messages = 1;
        if let Some(previous) = &previous
            && now < previous.end_ms
        {
            if now < previous.sent_ms + RESEND_AFTER_MS || previous.messages >= MAX_MESSAGES {
                return Ok(None);
            }
            messages += previous.messages;
        }

        let return_to = if return_to.len() <= MAX_RETURN_PATH_BYTES {
            return_to
        } else {
            ""
        };
        let record = PendingRegistrationRecord {
            v: VERSION,
            token: token.hash(),
            email: email.to_owned(),
            return_to: return_to.to_owned(),
            messages,
            sent_ms: now,
            end_ms: now + LINK_LIFETIME_MS,
        };
        let read_revision = stored.map_or(ABSENT_REVISION, |stored| stored.mod_revision);
        let commit = Commit::default().guard(&key, read_revision).put(&key, &record);
        match self.store().commit(commit).await {
            Ok(revision) => {
                let undo = Commit::default().guard(&key, revision);
                Ok(Some(undo.replace(key, None, previous.as_ref())))
            }
            // Another server is sending a message to the same mailbox.
            Err(StoreError::Conflict) => Ok(None),
            Err(other) => Err(other.into()),
        }
    }

    fn registration_message(&self, token: &Secret, email: &str) -> String {
        // Use the configured URL, so that the request's Host header cannot choose where the token is sent.
        let origin = self.link_origin(&self.settings().public_url);
        let instructions = if is_email_taken(&self.authorizer().snapshot(), email) {
            format!(
                "An account with this address already exists. Sign in with the address, or ask for a new \
                 password:\n\n{origin}/account/forgot\n\nIf no further message arrives, ask an administrator."
            )
        } else {
            format!(
                "Open this link to choose a password:\n\n\
                 {origin}/account/create?token={}\n\nIt works once and expires within an hour.",
                token.reveal()
            )
        };
        format!(
            "Somebody asked to create an account with this address.\n\n{instructions}\n\n\
             If you did not expect this message, ignore it.\n"
        )
    }
}
