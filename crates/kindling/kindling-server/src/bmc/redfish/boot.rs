//! Reads and sets a Redfish system's boot source override, which selects the device of the next boot.
//!
//! Most BMCs keep the override in the system resource. Some keep it in a separate settings resource.

use kindling_client::bmc::{BootOverride, MachineBootDevice, MachinePower};
use reqwest::header::ETAG;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::connection::{Connection, Reply};
use super::error::{RedfishError, printable};
use super::power::power_state;
use super::system::allowable_values;

const TARGET_PROPERTY: &str = "BootSourceOverrideTarget";
const ENABLED_PROPERTY: &str = "BootSourceOverrideEnabled";
const MAX_TARGET_CHARS: usize = 50;

/// The resource that holds a system's boot override, as it was last read.
struct BootResource {
    link: String,
    reply: Reply,
}

/// Reads the override from a resource. Returns `None` if no override is in effect.
fn boot_override(resource: &Value) -> Option<BootOverride> {
    let target = resource["Boot"][TARGET_PROPERTY]
        .as_str()
        .filter(|target| *target != "None")?;
    let enabled = resource["Boot"][ENABLED_PROPERTY]
        .as_str()
        .filter(|enabled| *enabled != "Disabled")?;
    Some(BootOverride {
        target: printable(target, MAX_TARGET_CHARS),
        continuous: enabled == "Continuous",
    })
}

/// Returns the `Boot` properties that boot `system` once from `target`. With `None`, they clear the override.
fn boot_properties(system: &Value, target: Option<&str>) -> Result<Value, RedfishError> {
    let allowed = allowable_values(&system["Boot"]["BootSourceOverrideTarget@Redfish.AllowableValues"]);
    // A BMC that lists no targets is assumed to allow all of them.
    let allows = |target: &str| match &allowed {
        Some(targets) => targets.iter().any(|candidate| candidate == target),
        None => true,
    };

    let Some(target) = target else {
        // Redfish calls the absence of a target "None", but not every BMC allows that value.
        if allows("None") {
            return Ok(json!({TARGET_PROPERTY: "None", ENABLED_PROPERTY: "Disabled"}));
        }
        return Ok(json!({ENABLED_PROPERTY: "Disabled"}));
    };
    if !allows(target) {
        let allowed = allowed.unwrap_or_default().join(", ");
        return Err(RedfishError::Unable(
            format!("does not allow the boot source {target}, only {allowed}"),
            "enable that device in the machine's firmware",
        ));
    }
    Ok(json!({TARGET_PROPERTY: target, ENABLED_PROPERTY: "Once"}))
}

fn etag(resource: &Reply) -> Option<&str> {
    let header = resource.headers.get(ETAG).and_then(|etag| etag.to_str().ok());
    let etag = header.or_else(|| resource.body["@odata.etag"].as_str());
    etag.filter(|etag| !etag.is_empty())
}

impl Connection {
    pub(crate) async fn status(&self, system_path: &str) -> Result<MachinePower, RedfishError> {
        let system = self.get(system_path).await?.body;
        let boot_override = match self.boot_settings(&system).await? {
            Some(settings) => boot_override(&settings.reply.body),
            None => boot_override(&system),
        };
        Ok(MachinePower {
            state: power_state(&system),
            boot_override,
        })
    }

    /// Returns the system's settings resource, or `None` if the override is in the system resource itself.
    async fn boot_settings(&self, system: &Value) -> Result<Option<BootResource>, RedfishError> {
        let Some(link) = system["@Redfish.Settings"]["SettingsObject"]["@odata.id"].as_str() else {
            return Ok(None);
        };
        let reply = match self.get(link).await {
            Ok(reply) => reply,
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => return Ok(None),
            Err(error) => return Err(error),
        };
        if reply.body["Boot"].get(TARGET_PROPERTY).is_none() {
            return Ok(None);
        }
        Ok(Some(BootResource {
            link: link.to_owned(),
            reply,
        }))
    }

    /// Sets or clears a one-time boot override. `BootSourceOverrideMode` is not changed, so the machine keeps
    /// its choice of UEFI or BIOS.
    pub(crate) async fn set_boot(
        &self,
        system_path: &str,
        device: MachineBootDevice,
    ) -> Result<MachinePower, RedfishError> {
        let desired = match device {
            MachineBootDevice::Pxe => Some("Pxe"),
            MachineBootDevice::Disk => Some("Hdd"),
            MachineBootDevice::None => None,
        };
        let system = self.get(system_path).await?;
        let boot = boot_properties(&system.body, desired)?;
        let settings = self.boot_settings(&system.body).await?;
        let resource = match settings {
            Some(settings) => settings,
            None => BootResource {
                link: system_path.to_owned(),
                reply: system,
            },
        };
        let reply = self
            .patch(&resource.link, &resource.reply, &json!({"Boot": boot}))
            .await?;

        // Read the result back, because a PATCH also succeeds if only some of its properties were applied.
        // After a 202 response, the change may still be pending, so a difference is not an error.
        let status = self.status(system_path).await?;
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
