//! Classifies the error messages of QEMU and its tools.
//!
//! QEMU reports nearly every failure with the same error class or exit status, so only the text tells them
//! apart. This is the only module that knows that text.

/// Why QEMU's monitor (QMP) rejected a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QmpErrorKind {
    /// This version of QEMU lacks the command.
    UnknownCommand,
    /// The device or network backend does not exist.
    NotFound,
    /// An unplug was already requested, and the guest has not released the device yet.
    UnplugPending,
    /// The device cannot be added or removed while the guest runs.
    HotplugUnsupported,
    /// A block node cannot be closed, because it still has a user.
    NodeInUse,
    Other,
}

impl QmpErrorKind {
    /// Classifies the `desc` member of an error response.
    pub(crate) fn classify(description: &str) -> Self {
        let phrases = [
            ("has not been found", Self::UnknownCommand),
            ("not found", Self::NotFound),
            ("already in the process of unplug", Self::UnplugPending),
            ("does not support hotplugging", Self::HotplugUnsupported),
            ("is in use", Self::NodeInUse),
        ];
        for (phrase, kind) in phrases {
            if description.contains(phrase) {
                return kind;
            }
        }
        Self::Other
    }
}

pub(crate) fn is_image_locked(stderr: &str) -> bool {
    stderr.contains("Is another process using the image")
}

pub(crate) fn is_disk_full(stderr: &str) -> bool {
    stderr.contains("No space left on device")
}

/// Whether QEMU failed to start because KVM refuses the Hyper-V enlightenments.
pub(crate) fn is_hyper_v_unsupported(stderr: &str) -> bool {
    let message = stderr.to_lowercase();
    let markers = ["hyper-v", "hyperv", "msr", "not implemented"];
    markers.iter().any(|marker| message.contains(marker))
}
