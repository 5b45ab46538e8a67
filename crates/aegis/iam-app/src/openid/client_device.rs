//! The device flow (RFC 8628) for OAuth clients. It issues the same tokens as the authorization code flow.
//! Unlike the CLI's device flow, it never opens a session for the cluster's own API.

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::{Secret, SecretKind};
use iam_client::wire::{DeviceAuthorization, TokenResponse};
use uuid::Uuid;

use super::client_settings::AccessError;
use super::clients::Client;
use super::device::{Decision, DeviceError, NewDevice, check_session_age, unknown_code};
use super::grant_error::GrantError;
use crate::aegis::Aegis;
use crate::caller::{Caller, Origin};
use crate::errors::invalid;
use crate::sessions::browser::Browser;
use crate::store::openid_records::{CLIENT_DEVICES, ClientDeviceRecord};
use crate::store::records::{VERSION, user_code_key};
use crate::store::{Commit, StoreError, StoredEntry};

impl Aegis {
    /// Starts a device authorization request for a client.
    ///
    /// # Errors
    /// [`DeviceError::Disabled`] if the client may not use the device flow; 429 after too many requests from
    /// the same address.
    pub async fn client_device_begin(
        &self,
        client: &Client,
        scope: &str,
        max_age_s: Option<u64>,
        origin: Origin,
    ) -> Result<DeviceAuthorization, DeviceError> {
        if !client.options.device_flow {
            return Err(DeviceError::Disabled);
        }
        if !self.accepts_scopes(client, scope) {
            return Err(invalid(GrantError::Scope.to_string()).into());
        }
        let device = NewDevice::generate()?;
        let record = ClientDeviceRecord {
            v: VERSION,
            code: device.secret.hash(),
            user_code: device.user_code.clone(),
            client: client.record.id,
            client_name: client.record.name.clone(),
            scope: client.scopes(scope).to_string(),
            max_age_s,
            address: origin.address.to_string(),
            end_ms: device.end_ms,
            denied: false,
            grant: None,
        };
        let commit = Commit::default().put(format!("{CLIENT_DEVICES}{}", device.secret.handle()), &record);
        self.register_device(device, commit, origin).await
    }

    /// Reads a device request by the non-secret part of its device code. An expired request counts as
    /// missing.
    pub(crate) async fn client_device(
        &self,
        handle: &str,
    ) -> Result<Option<(StoredEntry, ClientDeviceRecord)>, StoreError> {
        let Some(stored) = self.store().get(&format!("{CLIENT_DEVICES}{handle}")).await? else {
            return Ok(None);
        };
        let record: ClientDeviceRecord = stored.read()?;
        if now_ms() >= record.end_ms {
            return Ok(None);
        }
        Ok(Some((stored, record)))
    }

    /// Handles one poll from a device, and issues tokens once the user has approved the request.
    pub async fn client_device_poll(
        &self,
        client: &Client,
        device_code: &str,
        caller: &Caller,
    ) -> Result<TokenResponse, DeviceError> {
        if !client.options.device_flow {
            return Err(DeviceError::Disabled);
        }
        let presented_code =
            Secret::parse(SecretKind::DeviceCode, device_code).map_err(|_| DeviceError::Expired)?;
        let (stored, record) = self
            .client_device(presented_code.handle())
            .await?
            .ok_or(DeviceError::Expired)?;
        if !record.code.matches(&presented_code.hash()) || record.client != client.record.id {
            return Err(DeviceError::Expired);
        }
        self.enforce_poll_interval(&presented_code)?;
        let delete_request = Commit::default()
            .guard(&stored.key, stored.mod_revision)
            .delete(&stored.key)
            .delete(user_code_key(&record.user_code));
        if record.denied {
            self.store().commit(delete_request).await?;
            return Err(DeviceError::Denied);
        }

        // The grant is set when the user approves. The request is deleted in the transaction that starts the
        // chain of refresh tokens, so a device code can be redeemed only once.
        let grant = record.grant.ok_or(DeviceError::Pending)?;
        let chain_handle = Uuid::now_v7().to_string();
        let no_nonce = None;
        match self
            .start_chain(client, &chain_handle, &grant, no_nonce, delete_request, caller)
            .await
        {
            Ok((tokens, commit)) => {
                self.commit(commit).await?;
                Ok(tokens)
            }
            Err(GrantError::Api(error)) => Err(error.into()),
            // The user has signed out or lost access since approving.
            Err(_) => Err(DeviceError::Denied),
        }
    }

    /// Records the user's decision in `record`.
    pub(crate) async fn decide_client_device(
        &self,
        record: &mut ClientDeviceRecord,
        browser: &Browser,
        decision: Decision,
    ) -> Result<(), ApiError> {
        if decision == Decision::Deny {
            record.denied = true;
            return Ok(());
        }

        // Compare the IDs, because a new client may have taken the name since the request began.
        let client = self.load_client(record.client_name.as_str()).await?;
        let client = client
            .filter(|client| client.record.id == record.client)
            .ok_or_else(unknown_code)?;
        check_session_age(browser, record.max_age_s)?;
        let access = client.check_access(&self.authorizer().snapshot(), browser.principal, &browser.proof);
        access.map_err(|error| match error {
            AccessError::NotInGroup => ApiError::new(ErrorKind::PermissionDenied, error.to_string()),
            AccessError::MfaRequired => ApiError::new(ErrorKind::Unauthenticated, error.to_string())
                .hint("sign in with your second factor, or first set one up on your account page"),
        })?;
        record.grant = Some(browser.grant(&client, record.scope.clone()));
        Ok(())
    }
}
