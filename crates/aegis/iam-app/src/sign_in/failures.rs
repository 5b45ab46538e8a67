//! Records failed sign-ins in the audit log, with the account that they targeted.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use hearth_service::tasks::chain;
use hearth_types::PrincipalId;

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::store::Commit;

/// The limiter key for all addresses. They share one budget, so that anonymous clients cannot fill the audit
/// log.
const ALL_ADDRESSES: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

impl Aegis {
    /// Logs a failure, and adds it to the audit log if the rate limit allows.
    ///
    /// `user` is `None` if the name is unknown. Such a failure is recorded too, so that the response time
    /// does not reveal which names exist. The unknown name is not stored, because it is often a password
    /// typed into the wrong field.
    pub(crate) async fn record_failed_sign_in(
        &self,
        user: Option<PrincipalId>,
        reason: &str,
        caller: &Caller,
    ) {
        let name = user.map(|user| self.username(user));
        tracing::info!(address = %caller.origin.address, user = name, reason, "a sign-in failed");
        let budget = &self.inner.failure_audit_limiter;
        let now = Instant::now();
        if !budget.address_wait_time(ALL_ADDRESSES, now).is_zero() {
            return;
        }
        budget.record_request(ALL_ADDRESSES, now);
        let target = user.map_or_else(|| "user/unknown".to_owned(), |user| format!("user/{user}"));
        let detail = name.map_or_else(|| reason.to_owned(), |name| format!("{name}: {reason}"));
        let record = Commit::default().audit(
            &AuditActor::anonymous(caller),
            "user.sign-in-failed",
            &target,
            &detail,
        );
        if let Err(error) = self.commit(record).await {
            tracing::warn!(error = %chain(&error), "cannot record a failed sign-in");
        }
    }
}
