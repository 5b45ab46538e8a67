//! Registered baseboard management controllers (BMCs), and power and boot control through them.
//!
//! A BMC is keyed by its machine's MAC address. It is independent of the machine's provisioning record,
//! because it must power the machine on before the first network boot, and again after that record is deleted.
//!
//! A *system* is the Redfish resource for one computer. A BMC can manage several, so each record names one.

#[cfg(test)]
mod guard_tests;
pub(crate) mod http;
mod record;
mod redfish;
mod seal;

use chainfire_client::{Client, Table, Update};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::{Kind, Tasks};
use kindling_client::bmc::{Bmc, BmcCreate, BmcUpdate, Password};
use kindling_client::metal::Mac;
use tracing::Instrument;

use crate::app::invalid;
use record::{BmcRecord, FORMAT, VERSION};
use redfish::{Connection, RedfishError, Target, Trust};
use seal::PasswordSealer;

const PREFIX: &str = "/kindling/v1/bmcs/";
/// Small enough for the list to fit into one response. Concurrent registrations can exceed the limit by a
/// few.
const MAX_BMCS: usize = 2000;

/// The registry of BMCs.
pub(crate) struct Bmcs {
    table: Table<BmcRecord>,
    sealer: PasswordSealer,
    tasks: Tasks,
    /// True in a trial copy of the cluster that tests a backup. It must not control the real machines.
    is_restore_drill: bool,
}

fn not_found(machine: &Mac) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("machine `{machine}` has no BMC"))
        .hint("register one with `hearth metal bmc add`")
}

fn already_exists(machine: &Mac) -> ApiError {
    let message = format!("machine `{machine}` already has a BMC");
    ApiError::new(ErrorKind::AlreadyExists, message).hint("change it with `hearth metal bmc update`")
}

/// Returns the associated data that binds a sealed password to its machine and BMC address.
fn seal_context(machine: &Mac, address: &str) -> String {
    format!("{machine} {address}")
}

impl Bmcs {
    pub(crate) fn new(
        client: &Client,
        sealer: hearth_seal::Sealer,
        tasks: &Tasks,
        is_restore_drill: bool,
    ) -> Self {
        Self {
            is_restore_drill,
            table: Table::new(client, PREFIX).versioned(FORMAT, "v"),
            sealer: PasswordSealer::new(sealer),
            tasks: tasks.clone(),
        }
    }

    async fn load_record(&self, machine: &Mac) -> Result<BmcRecord, ApiError> {
        let stored = self.table.get(&machine.to_string()).await?;
        Ok(stored.ok_or_else(|| not_found(machine))?.value)
    }

    async fn get(&self, machine: Mac) -> Result<Bmc, ApiError> {
        Ok(self.load_record(&machine).await?.into_view(machine))
    }

    async fn list(&self) -> Result<Vec<Bmc>, ApiError> {
        let mut bmcs = vec![];
        for stored in self.table.list().await? {
            let machine = stored.name.parse();
            let machine = machine.map_err(|error| ApiError::internal("reading a BMC's key", error))?;
            bmcs.push(stored.value.into_view(machine));
        }
        Ok(bmcs)
    }

    /// Registers a BMC, if a login with the given settings succeeds.
    async fn create(&self, request: BmcCreate) -> Result<Bmc, ApiError> {
        let machine = request.machine;
        let target = Target {
            address: record::parse_address(&request.address)?,
            trust: record::parse_trust(request.ca_pem, request.fingerprint)?,
            username: record::check_username(request.username)?,
            password: record::check_password(request.password)?,
            auth: request.auth,
        };

        let registered = self.list().await?;
        if registered.iter().any(|bmc| bmc.machine == machine) {
            return Err(already_exists(&machine));
        }
        if registered.len() >= MAX_BMCS {
            let message = format!("the limit of {MAX_BMCS} BMCs is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                .hint("delete some with `hearth metal bmc delete`"));
        }

        let record = self
            .log_in_and_build_record(&machine, target, request.system)
            .await?;

        // Another request may have registered a BMC for this machine during the login. The closure returns
        // the change to the table and a result for the caller, which is `()` throughout this file.
        let create = |existing: Option<BmcRecord>| match existing {
            None => Ok((Update::Put(record.clone()), ())),
            Some(existing) if existing == record => Ok((Update::Keep, ())),
            Some(_) => Err(already_exists(&machine)),
        };
        self.table.update(&machine.to_string(), create).await?;
        Ok(record.into_view(machine))
    }

    /// Changes the settings that `update` gives, if a login with the resulting settings succeeds.
    async fn update(&self, machine: Mac, update: BmcUpdate) -> Result<Bmc, ApiError> {
        let old = self.load_record(&machine).await?;
        let address = record::parse_address(update.address.as_deref().unwrap_or(&old.address))?;
        let trust = record::parse_trust(update.ca_pem, update.fingerprint)?;
        let trust = trust.unwrap_or_else(|| old.trust.clone());
        let is_same_server = address == old.address && trust == old.trust;
        let password = match update.password {
            Some(password) => record::check_password(password)?,
            None if is_same_server => self.password(&machine, &old)?,
            // The stored password is never sent to a different server. A caller could otherwise steal it by
            // pointing the record at a server that they control.
            None => {
                return Err(invalid("a new address, CA or fingerprint requires the password")
                    .hint("give it again, with `--password-stdin`"));
            }
        };
        let target = Target {
            address,
            trust: Some(trust),
            username: record::check_username(update.username.unwrap_or_else(|| old.username.clone()))?,
            password,
            auth: update.auth.unwrap_or(old.auth),
        };
        let system = update.system.unwrap_or_else(|| old.system.clone());
        let record = self
            .log_in_and_build_record(&machine, target, Some(system))
            .await?;

        // The login took time. Refuse the write if another request has stored different settings since. A
        // stored record that equals the new one is no conflict.
        let replace = |existing: Option<BmcRecord>| match existing {
            None => Err(not_found(&machine)),
            Some(existing) if existing == old || existing == record => Ok((Update::Put(record.clone()), ())),
            Some(_) => {
                let message = format!("the BMC of machine `{machine}` was changed by another request");
                Err(ApiError::new(ErrorKind::Conflict, message).hint("check it, then retry"))
            }
        };
        self.table.update(&machine.to_string(), replace).await?;
        Ok(record.into_view(machine))
    }

    async fn delete(&self, machine: &Mac) -> Result<(), ApiError> {
        let delete = |existing: Option<BmcRecord>| match existing {
            Some(_) => Ok((Update::Delete, ())),
            None => Err(not_found(machine)),
        };
        self.table.update(&machine.to_string(), delete).await.map(drop)
    }

    /// Logs in, finds the requested system, and returns the record to store. If no system is requested, the
    /// BMC must manage exactly one.
    async fn log_in_and_build_record(
        &self,
        machine: &Mac,
        target: Target,
        requested_system: Option<String>,
    ) -> Result<BmcRecord, ApiError> {
        let requested_system = requested_system
            .map(|id| record::check_text("system", id))
            .transpose()?;
        let find = move |bmc: Connection| async move { bmc.find_system(requested_system.as_deref()).await };
        let system_info = self.run_on_bmc(target.clone(), find).await?;
        let Target {
            address,
            trust,
            username,
            password,
            auth,
        } = target;

        self.check_system_is_free(machine, &address, &system_info.path)
            .await?;

        // Without a CA certificate or a fingerprint the login above has already failed, with an error that
        // shows the fingerprint of the BMC's certificate.
        let trust: Trust = trust.ok_or_else(|| invalid("a CA certificate or a fingerprint is required"))?;
        let sealed_password = self
            .sealer
            .seal(&seal_context(machine, &address), &password.0)
            .ok_or_else(|| ApiError::new(ErrorKind::Internal, "cannot encrypt the password"))?;
        Ok(BmcRecord {
            v: VERSION,
            address,
            trust,
            username,
            sealed_password,
            auth,
            system: system_info.path,
            model: system_info.model,
            serial: system_info.serial,
        })
    }

    /// Rejects a system that is registered for another machine. This catches a copied command line, which
    /// would later power off the wrong machine.
    async fn check_system_is_free(
        &self,
        machine: &Mac,
        address: &str,
        system_path: &str,
    ) -> Result<(), ApiError> {
        let is_duplicate =
            |bmc: &Bmc| bmc.machine != *machine && bmc.address == address && bmc.system == system_path;
        let Some(other) = self.list().await?.into_iter().find(is_duplicate) else {
            return Ok(());
        };
        let message = format!(
            "system `{system_path}` of this BMC is already registered for machine `{}`",
            other.machine
        );
        Err(ApiError::new(ErrorKind::AlreadyExists, message)
            .hint("check the address and the system, or delete that machine's BMC first"))
    }

    /// Decrypts the record's password.
    fn password(&self, machine: &Mac, record: &BmcRecord) -> Result<Password, ApiError> {
        let context = seal_context(machine, &record.address);
        let password = self.sealer.open(&context, &record.sealed_password);
        password.map(Password).ok_or_else(|| {
            let message =
                format!("cannot decrypt the BMC password of machine `{machine}` with this node's seal key");
            ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("set it again with `hearth metal bmc update MACHINE --password-stdin`")
        })
    }

    /// Runs `operation` with a connection to the machine's BMC and the path of its system.
    async fn control<T, F>(
        &self,
        machine: &Mac,
        operation: impl FnOnce(Connection, String) -> F + Send + 'static,
    ) -> Result<T, ApiError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, RedfishError>> + Send + 'static,
    {
        let record = self.load_record(machine).await?;
        let target = Target {
            password: self.password(machine, &record)?,
            address: record.address,
            trust: Some(record.trust),
            username: record.username,
            auth: record.auth,
        };
        let system = record.system;
        self.run_on_bmc(target, move |bmc| operation(bmc, system)).await
    }

    /// Connects to `target` and runs `operation` in a separate task. A client that disconnects therefore
    /// cannot leave a session open or a power cycle half done.
    async fn run_on_bmc<T, F>(
        &self,
        target: Target,
        operation: impl FnOnce(Connection) -> F + Send + 'static,
    ) -> Result<T, ApiError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, RedfishError>> + Send + 'static,
    {
        if self.is_restore_drill {
            return Err(
                ApiError::new(ErrorKind::FailedPrecondition, "a restore drill contacts no BMC")
                    .hint("use the original cluster"),
            );
        }
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let work = async move {
            let result = Box::pin(redfish::with_connection(&target, operation)).await;
            // Sending fails only if the client has disconnected, and then nobody needs the result.
            let _ = sender.send(result.map_err(|error| error.into_api(&target)));
            Ok(())
        };
        self.tasks.spawn("bmc", Kind::Background, work.in_current_span());
        let result = receiver.await;
        result.map_err(|error| ApiError::internal("calling the BMC", error))?
    }
}
