//! Describes who performed an audited operation, and with which credential.

use std::collections::BTreeSet;

use iam_client::{Allowed, OpContext};

use crate::caller::Caller;
use crate::policy::paths::policy_ref_path;

/// The actor of an operation, as recorded in the audit log.
#[derive(Clone, Debug, Default)]
pub struct AuditActor {
    pub(crate) actor: String,
    pub name: String,
    pub(crate) request_id: String,
    /// How the actor authenticated; empty if the operation is the sign-in itself.
    pub(crate) credential: String,
    pub address: String,
    /// The policy entries that allowed the operation, as of `policy_revision`.
    pub(crate) allowed_by: Vec<String>,
    pub(crate) policy_revision: Option<i64>,
}

impl AuditActor {
    pub(crate) fn from_context(context: &OpContext) -> Self {
        let actor = context.actor();
        let passed_checks = context.passed_checks();
        let allowed_by: BTreeSet<_> = passed_checks
            .iter()
            .flat_map(Allowed::policies)
            .map(policy_ref_path)
            .collect();
        Self {
            actor: actor.subject().to_string(),
            name: actor.name().to_owned(),
            request_id: context.request_id().to_owned(),
            credential: match (actor.workload(), actor.api_key()) {
                (Some(_), _) => "certificate".to_owned(),
                (None, Some(key)) => format!("key/{key}"),
                (None, None) => "token".to_owned(),
            },
            address: actor
                .source()
                .map(|address| address.to_string())
                .unwrap_or_default(),
            allowed_by: allowed_by.into_iter().collect(),
            policy_revision: passed_checks.iter().map(Allowed::revision).max(),
        }
    }

    pub fn principal(subject: &iam_client::Subject, name: &str, caller: &Caller) -> Self {
        Self {
            actor: subject.to_string(),
            name: name.to_owned(),
            request_id: caller.request_id.0.clone(),
            address: caller.origin.address.to_string(),
            ..Self::default()
        }
    }

    /// A caller who is not signed in.
    pub(crate) fn anonymous(caller: &Caller) -> Self {
        Self {
            actor: "anonymous".to_owned(),
            name: "anonymous".to_owned(),
            request_id: caller.request_id.0.clone(),
            address: caller.origin.address.to_string(),
            ..Self::default()
        }
    }

    /// The actor for operations that Aegis starts itself.
    pub(crate) fn system() -> Self {
        Self {
            actor: "workload/service/aegis".to_owned(),
            name: "service/aegis".to_owned(),
            ..Self::default()
        }
    }
}
