//! Reads and sets a system's boot source override.

use kindling_client::bmc::{BootOverride, MachineBootDevice, MachinePower};
use reqwest::header::ETAG;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::connection::{Connection, Reply};
use super::error::{RedfishError, printable};
use super::power::power_state;
use super::system::allowable;

const TARGET: &str = "BootSourceOverrideTarget";
const ENABLED: &str = "BootSourceOverrideEnabled";
const MAX_TARGET_CHARS: usize = 50;

fn boot_override(resource: &Value) -> Option<BootOverride> {
    let target = resource["Boot"][TARGET]
        .as_str()
        .filter(|target| *target != "None")?;
    let enabled = resource["Boot"][ENABLED]
        .as_str()
        .filter(|enabled| *enabled != "Disabled")?;
    Some(BootOverride {
        target: printable(target, MAX_TARGET_CHARS),
        continuous: enabled == "Continuous",
    })
}

fn etag(resource: &Reply) -> Option<&str> {
    let header = resource.headers.get(ETAG).and_then(|etag| etag.to_str().ok());
    let etag = header.or_else(|| resource.body["@odata.etag"].as_str());
    etag.filter(|etag| !etag.is_empty())
}

impl Connection {
    pub(crate) async fn status(&self, path: &str) -> Result<MachinePower, RedfishError> {
        let system = self.get(path).await?.body;
        let settings = self.boot_settings(&system).await?;
        let resource = settings.as_ref().map_or(&system, |(_, settings)| &settings.body);
        Ok(MachinePower {
            state: power_state(&system),
            boot_override: boot_override(resource),
        })
    }

    /// Returns the link and contents of the system's settings resource, if this BMC keeps the override there
    /// rather than in the system resource.
    async fn boot_settings(&self, system: &Value) -> Result<Option<(String, Reply)>, RedfishError> {
        let Some(link) = system["@Redfish.Settings"]["SettingsObject"]["@odata.id"].as_str() else {
            return Ok(None);
        };
        match self.get(link).await {
            Ok(settings) if settings.body["Boot"].get(TARGET).is_some() => {
                Ok(Some((link.to_owned(), settings)))
            }
            Err(error) if error.status() != Some(StatusCode::NOT_FOUND) => Err(error),
            _ => Ok(None),
        }
    }

    /// Sets or clears a one-time boot override. `BootSourceOverrideMode` is not changed, so the machine keeps
    /// its choice of UEFI or BIOS.
    pub(crate) async fn set_boot(
        &self,
        path: &str,
        device: MachineBootDevice,
    ) -> Result<MachinePower, RedfishError> {
        let desired = match device {
            MachineBootDevice::Pxe => Some("Pxe"),
            MachineBootDevice::Disk => Some("Hdd"),
            MachineBootDevice::None => None,
        };
        let system = self.get(path).await?;
        let allowed = allowable(&system.body["Boot"]["BootSourceOverrideTarget@Redfish.AllowableValues"]);
        let allows = |target: &str| {
            allowed
                .as_ref()
                .is_none_or(|targets| targets.iter().any(|candidate| candidate == target))
        };
        let boot = match desired {
            Some(target) if allows(target) => json!({TARGET: target, ENABLED: "Once"}),
            Some(target) => {
                let allowed = allowed.unwrap_or_default().join(", ");
                return Err(RedfishError::Unable(
                    format!("does not allow the boot source {target}, only {allowed}"),
                    "enable that device in the machine's firmware",
                ));
            }
            None if allows("None") => json!({TARGET: "None", ENABLED: "Disabled"}),
            None => json!({ENABLED: "Disabled"}),
        };
        let settings = self.boot_settings(&system.body).await?;
        let (link, resource) = settings.unwrap_or_else(|| (path.to_owned(), system));
        let reply = self.patch(&link, &resource, &json!({"Boot": boot})).await?;

        // Read the result back, because a PATCH also succeeds if only some of its properties were applied.
        // After a 202 response, the change may still be pending.
        let status = self.status(path).await?;
        let reported = status.boot_override.as_ref().map(|boot| boot.target.as_str());
        if reported != desired && reply.status != StatusCode::ACCEPTED {
            return Err(RedfishError::Unable(
                format!(
                    "accepted the request, but reports the boot override {}",
                    reported.unwrap_or("None")
                ),
                "retry when the machine is off or has finished its power-on self-test",
            ));
        }
        Ok(status)
    }

    /// Sends a conditional PATCH. If the precondition fails, retries with a fresh ETag in its strong form,
    /// and then with `*`.
    ///
    /// A system's ETag changes with its status, and some BMCs reject the weak ETags that they issue. The
    /// fallback is safe because the body does not depend on what was read.
    async fn patch(&self, link: &str, resource: &Reply, body: &Value) -> Result<Reply, RedfishError> {
        let needs_other_etag = |result: &Result<Reply, RedfishError>| {
            matches!(
                result.as_ref().err().and_then(RedfishError::status),
                Some(StatusCode::PRECONDITION_FAILED | StatusCode::PRECONDITION_REQUIRED)
            )
        };
        let mut result = self.send(Method::PATCH, link, Some(body), etag(resource)).await;
        if needs_other_etag(&result) {
            let fresh = self.get(link).await?;
            let strong = etag(&fresh).map(|etag| etag.trim_start_matches("W/"));
            result = self.send(Method::PATCH, link, Some(body), strong).await;
        }
        if needs_other_etag(&result) {
            result = self.send(Method::PATCH, link, Some(body), Some("*")).await;
        }
        result
    }
}
