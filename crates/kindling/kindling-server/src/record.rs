//! What is kept of a machine, and what becomes of it when somebody shows its token. Pure.
//!
//! ```text
//!   invited ──the right secret, in time──> admitted(keys, address) ──certificates made──> joined
//!      └── another token for the same node replaces it
//! ```

use std::net::IpAddr;

use iam_client::Creator;
use kindling_client::types::{Certificate, MachineState};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::roles::Roles;

/// The version that is written.
pub(crate) const VERSION: u32 = 1;

/// A machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineRecord {
    pub(crate) v: u32,
    /// As it stands in its certificates; new with each token, so that a name can be used again.
    pub(crate) machine: String,
    /// The [`token_digest`]; none of the first machine, which needed no token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<String>,
    pub(crate) stage: Stage,
    #[serde(default, skip_serializing_if = "Roles::is_all")]
    pub(crate) roles: Roles,
    /// Who created the token, until it is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) creator: Option<Box<Creator>>,
}

/// How far it is.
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

/// What a machine shows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shown<'a> {
    pub(crate) secret: &'a str,
    /// Digest of its public keys.
    pub(crate) keys: &'a str,
    pub(crate) address: IpAddr,
}

/// What to do next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Keep this record, if the one that was looked at is still there; then look again.
    Admit(MachineRecord),
    /// Have the certificates made.
    Sign,
    /// Give it these.
    Give(Vec<Certificate>),
}

/// Why a token is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("unknown join token: it may have been replaced by a newer one, or its node was removed")]
    Unknown,
    #[error("the join token has expired")]
    Expired,
    #[error("the join token was revoked: its creator's credentials or permissions have ended")]
    Revoked,
    #[error("the join token was used by another machine, or by this one with different keys")]
    Used,
    #[error("this machine joined with a different address")]
    Moved,
}

/// How a secret is kept.
pub(crate) fn digest(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

/// How a token's secret is stored. Release 0.1.0 ignores `roles` and would grant all of them, so a token with fewer gets a
/// digest that it does not recognize.
pub(crate) fn token_digest(secret: &str, roles: &Roles) -> String {
    if roles.is_all() {
        return digest(secret);
    }
    format!("{}:{}", roles.names().join(","), digest(secret))
}

impl MachineRecord {
    /// Checks a token's secret and, while it is unused, its expiry.
    pub(crate) fn authenticate(&self, secret: &str, now_s: u64) -> Result<(), Refusal> {
        // Digests are compared: how long that takes says nothing about the secret.
        if self.secret != Some(token_digest(secret, &self.roles)) {
            return Err(Refusal::Unknown);
        }
        match self.stage {
            Stage::Invited { expires_s } if now_s >= expires_s => Err(Refusal::Expired),
            _ => Ok(()),
        }
    }

    /// What becomes of it when this is shown at `now_s`.
    pub(crate) fn present(&self, shown: Shown<'_>, now_s: u64) -> Result<Step, Refusal> {
        self.authenticate(shown.secret, now_s)?;
        match &self.stage {
            Stage::Invited { .. } => Ok(Step::Admit(self.at(Stage::Admitted {
                keys: shown.keys.to_owned(),
                address: shown.address,
            }))),
            // Whoever has the keys may ask again, however late: it learns nothing new.
            Stage::Admitted { keys, .. } | Stage::Joined { keys, .. } if keys != shown.keys => {
                Err(Refusal::Used)
            }
            Stage::Admitted { address, .. } | Stage::Joined { address, .. } if *address != shown.address => {
                Err(Refusal::Moved)
            }
            Stage::Admitted { .. } => Ok(Step::Sign),
            Stage::Joined { certificates, .. } => Ok(Step::Give(certificates.clone())),
        }
    }

    /// The same machine, further on.
    pub(crate) fn at(&self, stage: Stage) -> Self {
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

    fn shown(secret: &'static str, keys: &'static str) -> Shown<'static> {
        Shown {
            secret,
            keys,
            address: ADDRESS,
        }
    }

    #[test]
    fn a_token_is_good_for_one_set_of_keys_and_in_time() {
        let invited = MachineRecord {
            v: VERSION,
            creator: None,
            roles: Roles::default(),
            machine: "node02-1".into(),
            secret: Some(digest("right")),
            stage: Stage::Invited { expires_s: 100 },
        };
        assert_eq!(invited.present(shown("wrong", "k"), 1), Err(Refusal::Unknown));
        assert_eq!(invited.present(shown("right", "k"), 100), Err(Refusal::Expired));
        let Ok(Step::Admit(admitted)) = invited.present(shown("right", "k"), 99) else {
            panic!("it is not let in");
        };
        assert_eq!(admitted.present(shown("right", "k"), 1000), Ok(Step::Sign));
        let certificates = vec![Certificate {
            process: "agent".into(),
            certificate: "pem".into(),
        }];
        let joined = admitted.at(Stage::Joined {
            keys: "k".into(),
            address: ADDRESS,
            certificates: certificates.clone(),
        });
        assert_eq!(
            joined.present(shown("right", "k"), 1000),
            Ok(Step::Give(certificates))
        );
        for record in [&admitted, &joined] {
            assert_eq!(record.present(shown("right", "other"), 1), Err(Refusal::Used));
            assert_eq!(record.present(shown("wrong", "k"), 1), Err(Refusal::Unknown));
            let moved = Shown {
                address: IpAddr::V4(Ipv4Addr::LOCALHOST),
                ..shown("right", "k")
            };
            assert_eq!(record.present(moved, 1), Err(Refusal::Moved));
        }
    }

    #[test]
    fn the_first_machine_has_no_token_that_fits() {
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
        assert_eq!(first.present(shown("", ""), 0), Err(Refusal::Unknown));
    }

    #[test]
    fn a_limited_token_is_void_once_its_roles_are_ignored() {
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
        assert_eq!(record.authenticate("wrong", 1), Err(Refusal::Unknown));
        record.roles = Roles::default();
        for secret in ["right", "compute:right"] {
            assert_eq!(record.authenticate(secret, 1), Err(Refusal::Unknown));
        }
    }

    #[test]
    fn records_stay_readable() {
        let text = r#"{"v":1,"machine":"node02-1","secret":"ab","stage":{"invited":{"expires_s":5}}}"#;
        let record: MachineRecord = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }
}
