//! API types for rotating all keys that a control-plane node holds. Among them are the seal keys, which
//! encrypt stored secrets.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The steps of a key rotation, in their order. `idle`: none is in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RotationPhase {
    /// No rotation is in progress.
    #[default]
    Idle,
    /// Every control-plane node stores the new seal key.
    DistributingSealKey,
    /// Every control-plane node starts to encrypt with the new seal key.
    ActivatingSealKey,
    /// Aegis re-encrypts its records with the new seal key, and replaces the token signing key.
    Resealing,
    /// A new CA is prepared and activated, and the old one retired.
    ReplacingCa,
}

/// The state of the rotation of the CA, the seal keys and the token signing key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RotationStatus {
    /// The current step.
    pub phase: RotationPhase,
    /// The machines or processes that the step waits for.
    pub waiting_for: Vec<String>,
    /// The removed control-plane machines whose copies of the keys are still valid.
    pub exposed_to: Vec<String>,
}

/// A request to start or resume a key rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RotationRequest {
    /// Lock out the processes that have not completed a step of the CA rotation within two minutes.
    pub force: bool,
}

/// A node's seal keys.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SealKeyring {
    /// The contents of the seal key file, in base64.
    pub keyring: String,
}

hide_secrets!(SealKeyring => "SealKeyring");
