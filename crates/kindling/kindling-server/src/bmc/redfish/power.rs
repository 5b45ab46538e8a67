//! Power state and the `ComputerSystem.Reset` action.

use std::time::Duration;

use kindling_client::bmc::{MachinePowerAction as Action, MachinePowerResult, MachinePowerState as State};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::connection::Connection;
use super::error::RedfishError;
use super::system::allowable_values;

/// The reset types to assume if a BMC lists none.
const COMMON_RESET_TYPES: [&str; 4] = ["On", "ForceOff", "GracefulShutdown", "ForceRestart"];
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a two-step power cycle reserves for powering the machine on again.
const POWER_ON_RESERVE: Duration = Duration::from_secs(10);
/// The only candidate for a machine that is already in the requested state: an empty sequence of resets.
const NO_RESET_NEEDED: &[&[&str]] = &[&[]];

pub(super) fn power_state(system: &Value) -> State {
    let state = system["PowerState"].as_str().unwrap_or_default();
    match state.to_ascii_lowercase().as_str() {
        "on" => State::On,
        "off" => State::Off,
        "poweringon" => State::PoweringOn,
        "poweringoff" => State::PoweringOff,
        _ => State::Unknown,
    }
}

/// Chooses the reset types to send for `action`. If there are two, the machine must be off before the second
/// is sent. The list is empty if the machine is already in the requested state, because BMCs refuse such a
/// reset.
fn plan_resets(action: Action, state: State, allowed: &[String]) -> Result<Vec<&'static str>, RedfishError> {
    // Each candidate is a sequence of reset types. The first that the BMC fully allows is chosen.
    // `PushPowerButton` toggles, so it is a candidate only where the state is certain.
    let candidates: &[&[&str]] = match (action, state) {
        (Action::On, State::On | State::PoweringOn)
        | (Action::Off, State::Off)
        | (Action::Shutdown, State::Off | State::PoweringOff) => NO_RESET_NEEDED,
        (Action::On, State::PoweringOff) => {
            return Err(RedfishError::Unable(
                "is still powering the machine off".into(),
                "retry when it is off, or use `hearth metal power cycle`",
            ));
        }
        (Action::On | Action::Cycle, State::Off) => &[&["On"], &["ForceOn"], &["PushPowerButton"]],
        (Action::On, State::Unknown) => &[&["On"], &["ForceOn"]],
        (Action::Off, State::On | State::PoweringOn | State::PoweringOff | State::Unknown) => {
            &[&["ForceOff"]]
        }
        (Action::Shutdown, State::On) => &[&["GracefulShutdown"], &["PushPowerButton"]],
        (Action::Shutdown, State::PoweringOn | State::Unknown) => &[&["GracefulShutdown"]],
        // Prefer a single request: if this server is on the machine being cycled, it cannot send a second
        // one.
        (Action::Cycle, _) => &[
            &["PowerCycle"],
            &["ForceRestart"],
            &["ForceOff", "On"],
            &["ForceOff", "ForceOn"],
            &["ForceOff", "PushPowerButton"],
        ],
    };
    let is_allowed = |reset: &&str| allowed.iter().any(|candidate| candidate == reset);
    let chosen = candidates.iter().find(|resets| resets.iter().all(is_allowed));
    chosen.map(|resets| resets.to_vec()).ok_or_else(|| {
        RedfishError::Unable(
            format!(
                "allows no reset type for this action, only {}",
                allowed.join(", ")
            ),
            "use another power action",
        )
    })
}

impl Connection {
    pub(crate) async fn set_power(
        &self,
        system_path: &str,
        action: Action,
    ) -> Result<MachinePowerResult, RedfishError> {
        let system = self.get(system_path).await?.body;
        let reset_action = &system["Actions"]["#ComputerSystem.Reset"];
        let reset_link = reset_action["target"].as_str().ok_or_else(|| {
            RedfishError::Unable(
                "offers no power control for this system".into(),
                "check `--system` and the BMC user's role",
            )
        })?;
        let previous_state = power_state(&system);
        let allowed = self.allowed_reset_types(reset_action).await?;
        let resets = plan_resets(action, previous_state, &allowed)?;

        for (index, reset_type) in resets.iter().enumerate() {
            // A second reset is the power-on half of a power cycle.
            if index > 0 {
                self.wait_until_off(system_path).await?;
            }
            let body = json!({"ResetType": reset_type});
            self.send(Method::POST, reset_link, Some(&body), None).await?;
        }
        Ok(MachinePowerResult {
            previous_state,
            reset_types: resets.into_iter().map(str::to_owned).collect(),
        })
    }

    /// Returns the allowed reset types. A BMC lists them in the action itself, in a separate `ActionInfo`
    /// resource, or not at all.
    async fn allowed_reset_types(&self, reset_action: &Value) -> Result<Vec<String>, RedfishError> {
        let mut listed = allowable_values(&reset_action["ResetType@Redfish.AllowableValues"]);
        if listed.is_none()
            && let Some(link) = reset_action["@Redfish.ActionInfo"].as_str()
        {
            let info = self.get(link).await?.body;
            let mut parameters = info["Parameters"].as_array().into_iter().flatten();
            let parameter = parameters.find(|parameter| parameter["Name"] == "ResetType");
            listed = parameter.and_then(|parameter| allowable_values(&parameter["AllowableValues"]));
        }
        Ok(listed.unwrap_or_else(|| COMMON_RESET_TYPES.map(str::to_owned).into()))
    }

    async fn wait_until_off(&self, system_path: &str) -> Result<(), RedfishError> {
        loop {
            let state = power_state(&self.get(system_path).await?.body);
            if state == State::Off {
                return Ok(());
            }
            if Instant::now() + POWER_ON_RESERVE > self.deadline {
                return Err(RedfishError::Unable(
                    "did not power the machine off in time, so it was not powered on again".into(),
                    "run `hearth metal power on` once it is off",
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_follows_the_state_and_the_allowed_reset_types() {
        let all_types = "On ForceOn ForceOff GracefulShutdown ForceRestart PowerCycle PushPowerButton";
        let nothing_to_send = Some("");
        let refused = None;
        // `allowed` and `expected` are reset types, separated by spaces.
        for (action, state, allowed, expected) in [
            (Action::On, State::Off, all_types, Some("On")),
            (Action::On, State::Off, "ForceOn PushPowerButton", Some("ForceOn")),
            (Action::On, State::Off, "PushPowerButton", Some("PushPowerButton")),
            (Action::On, State::Unknown, "PushPowerButton", refused),
            (Action::On, State::PoweringOn, all_types, nothing_to_send),
            (Action::On, State::PoweringOff, all_types, refused),
            (Action::Off, State::Off, all_types, nothing_to_send),
            (Action::Off, State::PoweringOff, all_types, Some("ForceOff")),
            (
                Action::Off,
                State::On,
                "GracefulShutdown PushPowerButton",
                refused,
            ),
            (Action::Shutdown, State::On, all_types, Some("GracefulShutdown")),
            (
                Action::Shutdown,
                State::On,
                "ForceOff PushPowerButton",
                Some("PushPowerButton"),
            ),
            (Action::Shutdown, State::On, "ForceOff", refused),
            (Action::Cycle, State::Off, all_types, Some("On")),
            (Action::Cycle, State::On, all_types, Some("PowerCycle")),
            (
                Action::Cycle,
                State::On,
                "On ForceOff ForceRestart",
                Some("ForceRestart"),
            ),
            (Action::Cycle, State::On, "On ForceOff", Some("ForceOff On")),
            (Action::Cycle, State::On, "ForceOff", refused),
        ] {
            let types: Vec<String> = allowed.split(' ').map(str::to_owned).collect();
            let planned = plan_resets(action, state, &types)
                .ok()
                .map(|resets| resets.join(" "));
            assert_eq!(
                planned.as_deref(),
                expected,
                "{action:?} when {state} with {allowed}"
            );
        }
    }
}
