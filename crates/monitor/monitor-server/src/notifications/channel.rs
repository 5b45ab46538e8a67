//! Divides a target into channels, which the ledger tracks separately.
//!
//! A target starts with one channel, which has the target's ID. A mail recipient that is refused while others
//! are accepted gets a channel of its own and keeps it. Its retries then repeat nothing for the others.

use hearth_mail::Refusal;
use monitor_core::alerts::{Alert, Ledger};

use super::target::Target;

#[derive(Debug)]
pub(super) struct Channel {
    /// The key in the ledger.
    pub(super) id: String,
    /// The recipients. Empty unless the target's kind is `mail`.
    pub(super) to: Vec<String>,
}

/// The delivery status of all channels of a target.
#[derive(Debug, Default)]
pub(super) struct DeliveryStatus {
    pub(super) delivered_ms: Option<u64>,
    pub(super) errors: Vec<String>,
}

fn recipient_id(target: &Target, address: &str) -> String {
    format!("{}/{address}", target.id)
}

/// Whether the ledger's key `id` belongs to the target or to one of its present recipients.
pub(super) fn belongs_to(id: &str, target: &Target) -> bool {
    id == target.id
        || target
            .to
            .iter()
            .any(|address| id == recipient_id(target, address))
}

pub(super) fn list(ledger: &Ledger, target: &Target) -> Vec<Channel> {
    let mut channels = Vec::new();
    let mut shared = Vec::new();
    for address in target.recipients() {
        let id = recipient_id(target, &address);
        if ledger.has_attempted(&id) {
            channels.push(Channel {
                id,
                to: vec![address],
            });
        } else {
            shared.push(address);
        }
    }
    if !shared.is_empty() || channels.is_empty() {
        channels.push(Channel {
            id: target.id.clone(),
            to: shared,
        });
    }
    channels
}

pub(super) fn status(ledger: &Ledger, target: &Target) -> DeliveryStatus {
    let mut status = DeliveryStatus::default();
    for channel in list(ledger, target) {
        let delivery = ledger.delivery(&channel.id);
        status.delivered_ms = status.delivered_ms.max(delivery.delivered_ms);
        status.errors.extend(delivery.error);
    }
    status
}

impl Channel {
    /// Records that `alerts` have reached this channel's recipients, except for those in `refusals`.
    pub(super) fn record(
        &self,
        ledger: &mut Ledger,
        target: &Target,
        alerts: &[Alert],
        refusals: &[Refusal],
        now_ms: u64,
    ) {
        let is_ours = |refusal: &&Refusal| self.to.contains(&refusal.address);
        let refusals: Vec<Refusal> = refusals.iter().filter(is_ours).cloned().collect();
        let is_any_accepted = refusals.is_empty() || refusals.len() < self.to.len();
        if self.id == target.id && !is_any_accepted {
            // The server may refuse to relay for this node, so the next node must try soon.
            ledger.record(&self.id, alerts, Err(Refusal::describe_all(&refusals)), now_ms);
            return;
        }
        for refusal in &refusals {
            let id = recipient_id(target, &refusal.address);
            if !ledger.has_attempted(&id) {
                ledger.copy_receipts(&self.id, &id);
            }
            if refusal.is_permanent {
                ledger.record_permanent_failure(&id, alerts, refusal.to_string(), now_ms);
            } else {
                ledger.record(&id, alerts, Err(refusal.to_string()), now_ms);
            }
        }
        if is_any_accepted {
            ledger.record(&self.id, alerts, Ok(()), now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use monitor_client::notifications::NotificationKind;
    use serde_json::json;

    use super::*;

    const OPS: &str = "ops@example.org";
    const FULL: &str = "full@example.org";
    const LEFT: &str = "left@example.org";
    const MINUTE_MS: u64 = 60_000;

    fn refusal(address: &str, is_permanent: bool) -> Refusal {
        Refusal {
            address: address.to_owned(),
            is_permanent,
            reason: "no".to_owned(),
        }
    }

    /// Returns a ledger with one firing alert.
    fn firing(check: &str) -> Ledger {
        let alert = json!({"id": check, "status": "firing", "check": check, "severity": "warning",
            "node": "", "project": "", "cause": "a cause", "fix": "", "started_ms": 0});
        let entry = json!({"revision": 1, "alert": alert, "count": 1, "seen_ms": 0, "receipts": {}});
        serde_json::from_value(json!({"alerts": {check: entry}})).unwrap()
    }

    /// Sends what is due, and returns each recipient that was tried with each check.
    fn round(ledger: &mut Ledger, target: &Target, refusals: &[Refusal], now_ms: u64) -> Vec<String> {
        let mut tried = Vec::new();
        ledger.prune(now_ms, |id| belongs_to(id, target));
        for channel in list(ledger, target) {
            let alerts = ledger.due(&channel.id, 0, now_ms, |_| true);
            if alerts.is_empty() || !ledger.may_attempt(&channel.id, now_ms) {
                continue;
            }
            for alert in &alerts {
                tried.extend(
                    channel
                        .to
                        .iter()
                        .map(|address| format!("{address} {}", alert.check)),
                );
            }
            channel.record(ledger, target, &alerts, refusals, now_ms);
        }
        tried
    }

    #[test]
    fn a_refused_recipient_is_retried_alone() {
        let smtp = json!({"host": "mail.example", "from": "id@example.org"});
        let settings = serde_json::from_value(json!({"smtp": smtp, "to": [OPS, FULL, LEFT, OPS]})).unwrap();
        let mut target = Target::new(NotificationKind::Mail, &settings).unwrap();
        let mut ledger = firing("old");
        assert_eq!(round(&mut ledger, &target, &[], 0).len(), 3);

        ledger.merge(firing("new"));
        let refusals = [refusal(FULL, false), refusal(LEFT, true)];
        assert_eq!(round(&mut ledger, &target, &refusals, MINUTE_MS).len(), 3);
        assert_eq!(
            status(&ledger, &target).errors,
            refusals.map(|refusal| refusal.to_string())
        );

        // The temporary refusal has ended. The permanent one is not retried yet.
        let refusals = [refusal(LEFT, true)];
        assert_eq!(
            round(&mut ledger, &target, &refusals, 2 * MINUTE_MS),
            [format!("{FULL} new")]
        );
        assert_eq!(
            round(&mut ledger, &target, &refusals, 62 * MINUTE_MS),
            [format!("{LEFT} new")]
        );

        ledger.merge(firing("notification-failed"));
        assert_eq!(
            round(&mut ledger, &target, &refusals, 63 * MINUTE_MS),
            [FULL, OPS].map(|address| format!("{address} notification-failed"))
        );
        assert_eq!(status(&ledger, &target).errors.len(), 1);
        target.to.retain(|address| address != LEFT);
        assert!(status(&ledger, &target).errors.is_empty());
    }
}
