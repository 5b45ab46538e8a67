//! Workload identities: the path of the SPIFFE ID in the certificate of a service, node or operator.

use std::fmt;
use std::str::FromStr;

use hearth_types::Name;

/// The kind of workload that a certificate identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WorkloadKind {
    /// A Hearth service.
    Service,
    /// A node's agent.
    Node,
    /// A root shell on the host that holds the cluster's keys.
    Operator,
}

/// A workload's identity: `service/NAME`, `node/NAME` or `operator/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkloadPath {
    pub kind: WorkloadKind,
    pub name: Name,
}

/// The string is not a valid [`WorkloadPath`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the certificate's identity `{0}` is not service/NAME, node/NAME or operator/NAME")]
pub struct WorkloadPathError(String);

impl WorkloadKind {
    const ALL: [Self; 3] = [Self::Service, Self::Node, Self::Operator];

    /// Returns the first segment of the path.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Node => "node",
            Self::Operator => "operator",
        }
    }
}

impl fmt::Display for WorkloadPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind.as_str(), self.name)
    }
}

impl FromStr for WorkloadPath {
    type Err = WorkloadPathError;

    fn from_str(text: &str) -> Result<Self, WorkloadPathError> {
        let invalid_path = || WorkloadPathError(text.to_owned());
        let (kind, name) = text.split_once('/').ok_or_else(invalid_path)?;
        let kind = WorkloadKind::ALL
            .into_iter()
            .find(|known| known.as_str() == kind)
            .ok_or_else(invalid_path)?;
        Ok(Self {
            kind,
            name: name.parse().map_err(|_| invalid_path())?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_paths_and_rejects_others() {
        for good in ["service/aegis", "node/node01", "operator/root"] {
            assert_eq!(good.parse::<WorkloadPath>().unwrap().to_string(), good);
        }
        for bad in [
            "",
            "service",
            "service/",
            "Service/aegis",
            "service/a/b",
            "user/ada",
            "service/../x",
            "node/A",
        ] {
            assert!(bad.parse::<WorkloadPath>().is_err(), "`{bad}`");
        }
    }
}
