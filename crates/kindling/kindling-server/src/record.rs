//! The stored record of a machine, and the state machine of joining. This module performs no I/O.
//!
//! ```text
//!   Invited ──valid, unexpired token──> Admitted(keys, address) ──certificates issued──> Joined
//! ```
//!
//! While a record is `Invited`, a new token for the same node replaces it.

use std::net::IpAddr;

use iam_client::Creator;
use kindling_client::types::{Certificate, MachineState};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::roles::Roles;

/// The format version of stored records.
pub(crate) const VERSION: u32 = 1;

/// A machine's record in Chainfire, keyed by its node name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineRecord {
    pub(crate) v: u32,
    /// The unique machine name in its certificates. Each token gets a new one, so a node name can be reused
    /// after the old machine was revoked.
    pub(crate) machine: String,
    /// The [`token_digest`] of the join token. `None` for the cluster's first machine, which needed no token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<String>,
    pub(crate) stage: Stage,
    #[serde(default, skip_serializing_if = "Roles::is_all")]
    pub(crate) roles: Roles,
    /// The token's creator. Cleared when the token is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) creator: Option<Box<Creator>>,
}

/// A machine's progress in joining. `keys` is the digest of the public keys that the token is bound to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    Invited {
        expires_s: u64,
    },
    Admitted {
        keys: String,
        address: IpAddr,
    },
    Joined {
        keys: String,
        address: IpAddr,
        certificates: Vec<Certificate>,
    },
}

/// The credentials and source address of a join request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JoinAttempt<'a> {
    pub(crate) secret: &'a str,
    /// Digest of the public keys in the signing requests.
    pub(crate) keys: &'a str,
    pub(crate) address: IpAddr,
}

/// The server's next step for a join request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum JoinStep {
    /// Store this record unless the current one has changed, then evaluate the request again.
    Admit(MachineRecord),
    /// Have Aegis sign the certificates.
    Sign,
    /// Return these certificates to the machine.
    Respond(Vec<Certificate>),
}

/// The reason why a join token is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenRejection {
    #[error("unknown join token: it may have been replaced by a newer one, or its node was removed")]
    Unknown,
    #[error("the join token has expired")]
    Expired,
    #[error("the join token was revoked: its creator's credentials or permissions have ended")]
    Revoked,
    #[error("the join token was used by another machine, or by this one with different keys")]
    Used,
    #[error("this machine joined with a different address")]
    AddressChanged,
}

/// Returns the hexadecimal SHA-256 of a secret. Only this digest is stored.
pub(crate) fn digest(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

/// Returns the stored form of a token's secret.
///
/// A server of release 0.1.0 ignores a record's `roles`, and would grant all of them. For a token with fewer
/// roles, the role names are therefore put before the digest, so that such a server rejects the token.
pub(crate) fn token_digest(secret: &str, roles: &Roles) -> String {
    if roles.is_all() {
        return digest(secret);
    }
    format!("{}:{}", roles.names().join(","), digest(secret))
}

impl MachineRecord {
    /// Checks a token's secret and, while it is unused, its expiry.
    pub(crate) fn authenticate(&self, secret: &str, now_s: u64) -> Result<(), TokenRejection> {
        // The comparison need not take constant time: it compares digests, so its timing reveals nothing
        // about the secret.
        if self.secret != Some(token_digest(secret, &self.roles)) {
            return Err(TokenRejection::Unknown);
        }
        match self.stage {
            Stage::Invited { expires_s } if now_s >= expires_s => Err(TokenRejection::Expired),
            _ => Ok(()),
        }
    }

    /// Decides the next step for a join request at time `now_s`.
    pub(crate) fn next_step(&self, attempt: JoinAttempt<'_>, now_s: u64) -> Result<JoinStep, TokenRejection> {
        self.authenticate(attempt.secret, now_s)?;
        match &self.stage {
            Stage::Invited { .. } => Ok(JoinStep::Admit(self.with_stage(Stage::Admitted {
                keys: attempt.keys.to_owned(),
                address: attempt.address,
            }))),
            // The token is now bound to one set of keys and one address. A request with both may be repeated
            // even after the token's expiry, because it gains nothing new.
            Stage::Admitted { keys, .. } | Stage::Joined { keys, .. } if keys != attempt.keys => {
                Err(TokenRejection::Used)
            }
            Stage::Admitted { address, .. } | Stage::Joined { address, .. }
                if *address != attempt.address =>
            {
                Err(TokenRejection::AddressChanged)
            }
            Stage::Admitted { .. } => Ok(JoinStep::Sign),
            Stage::Joined { certificates, .. } => Ok(JoinStep::Respond(certificates.clone())),
        }
    }

    /// Returns a copy of the record at `stage`. Clears the creator, which matters only for an unused token.
    pub(crate) fn with_stage(&self, stage: Stage) -> Self {
        Self {
            stage,
            creator: None,
            ..self.clone()
        }
    }

    pub(crate) const fn address(&self) -> Option<IpAddr> {
        match &self.stage {
            Stage::Invited { .. } => None,
            Stage::Admitted { address, .. } | Stage::Joined { address, .. } => Some(*address),
        }
    }

    pub(crate) const fn state(&self) -> MachineState {
        match &self.stage {
            Stage::Invited { .. } => MachineState::Invited,
            Stage::Admitted { .. } => MachineState::Admitted,
            Stage::Joined { .. } => MachineState::Joined,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));

    fn attempt(secret: &'static str, keys: &'static str) -> JoinAttempt<'static> {
        JoinAttempt {
            secret,
            keys,
            address: ADDRESS,
        }
    }

    #[test]
    fn a_token_admits_one_set_of_keys_before_it_expires() {
        let invited = MachineRecord {
            v: VERSION,
            creator: None,
            roles: Roles::default(),
            machine: "node02-1".into(),
            secret: Some(digest("right")),
            stage: Stage::Invited { expires_s: 100 },
        };

        // An unused token needs the right secret, and works until its expiry.
        assert_eq!(
            invited.next_step(attempt("wrong", "k"), 1),
            Err(TokenRejection::Unknown)
        );
        assert_eq!(
            invited.next_step(attempt("right", "k"), 100),
            Err(TokenRejection::Expired)
        );
        let Ok(JoinStep::Admit(admitted)) = invited.next_step(attempt("right", "k"), 99) else {
            panic!("the machine was not admitted");
        };

        // Once admitted, the same request succeeds even after the expiry.
        assert_eq!(
            admitted.next_step(attempt("right", "k"), 1000),
            Ok(JoinStep::Sign)
        );
        let certificates = vec![Certificate {
            process: "agent".into(),
            certificate: "pem".into(),
        }];
        let joined = admitted.with_stage(Stage::Joined {
            keys: "k".into(),
            address: ADDRESS,
            certificates: certificates.clone(),
        });
        assert_eq!(
            joined.next_step(attempt("right", "k"), 1000),
            Ok(JoinStep::Respond(certificates))
        );

        // A used token is refused with other keys, with another secret, or from another address.
        for record in [&admitted, &joined] {
            assert_eq!(
                record.next_step(attempt("right", "other"), 1),
                Err(TokenRejection::Used)
            );
            assert_eq!(
                record.next_step(attempt("wrong", "k"), 1),
                Err(TokenRejection::Unknown)
            );
            let from_other_address = JoinAttempt {
                address: IpAddr::V4(Ipv4Addr::LOCALHOST),
                ..attempt("right", "k")
            };
            assert_eq!(
                record.next_step(from_other_address, 1),
                Err(TokenRejection::AddressChanged)
            );
        }
    }

    #[test]
    fn no_token_matches_the_first_machine() {
        let first = MachineRecord {
            v: VERSION,
            creator: None,
            roles: Roles::default(),
            machine: "node01-1".into(),
            secret: None,
            stage: Stage::Joined {
                keys: String::new(),
                address: ADDRESS,
                certificates: vec![],
            },
        };
        assert_eq!(first.next_step(attempt("", ""), 0), Err(TokenRejection::Unknown));
    }

    #[test]
    fn a_limited_token_is_invalid_if_its_roles_are_ignored() {
        let roles = Roles::parse(&["compute".to_owned()]).unwrap();
        let mut record = MachineRecord {
            v: VERSION,
            creator: None,
            machine: "gpu-1".into(),
            secret: Some(token_digest("right", &roles)),
            stage: Stage::Invited { expires_s: 100 },
            roles,
        };
        assert_eq!(record.authenticate("right", 1), Ok(()));
        assert_eq!(record.authenticate("wrong", 1), Err(TokenRejection::Unknown));

        // A server that ignores the stored roles sees the default, which is all roles.
        record.roles = Roles::default();
        for secret in ["right", "compute:right"] {
            assert_eq!(record.authenticate(secret, 1), Err(TokenRejection::Unknown));
        }
    }

    #[test]
    fn records_stay_readable() {
        let text = r#"{"v":1,"machine":"node02-1","secret":"ab","stage":{"invited":{"expires_s":5}}}"#;
        let record: MachineRecord = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }
}
