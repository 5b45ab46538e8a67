//! Quota records, which Aegis (the identity service) stores in Chainfire (the cluster's key-value store), and
//! the effective limits that services enforce from them.

use std::collections::BTreeMap;

use chainfire_client::{Client, Op, Txn};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::Format;
use hearth_types::ProjectId;
use serde::{Deserialize, Serialize};

use super::{ResourceKind, closed_error, closed_key};

/// The cluster's default quota.
pub const DEFAULT_QUOTA_KEY: &str = "/aegis/v1/public/quotas/default";
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the quota", VERSION);

/// The key of a project's quota.
#[must_use]
pub fn quota_key(project: ProjectId) -> String {
    format!("/aegis/v1/public/quotas/{project}")
}

/// The default quota, or a project's overrides of it. The maps are keyed by the name of the resource kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaRecord {
    /// The format version.
    v: u32,
    /// The limits that an administrator has set; `None` is unlimited.
    pub limits: BTreeMap<String, Option<u64>>,
    /// Lower bounds on the default limits. A project gets a floor if it already used more than a default when
    /// that default took effect.
    pub floors: BTreeMap<String, u64>,
}

impl Default for QuotaRecord {
    fn default() -> Self {
        Self {
            v: VERSION,
            limits: BTreeMap::new(),
            floors: BTreeMap::new(),
        }
    }
}

impl QuotaRecord {
    /// Parses a stored value. A missing value is an empty record.
    ///
    /// # Errors
    /// If the value is corrupt or has a newer format.
    pub fn parse(value: Option<&[u8]>) -> Result<Self, ApiError> {
        let Some(value) = value else {
            return Ok(Self::default());
        };
        // Check the version in the field `v`. The error message needs no file name or key.
        let no_location = "";
        FORMAT
            .check_json(no_location, "v", value)
            .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.to_string()))?;
        serde_json::from_slice(value).map_err(|error| ApiError::internal("reading the quota", error))
    }
}

/// The limits that apply to one project.
#[derive(Clone, Debug, Default)]
pub struct Limits {
    defaults: QuotaRecord,
    overrides: QuotaRecord,
    /// Whether the project is deleted or being deleted, and so accepts no new resources.
    is_closed: bool,
}

impl Limits {
    /// Combines the records at [`DEFAULT_QUOTA_KEY`] and [`quota_key`].
    #[must_use]
    pub const fn new(defaults: QuotaRecord, overrides: QuotaRecord) -> Self {
        Self {
            defaults,
            overrides,
            is_closed: false,
        }
    }

    /// Reads a project's limits directly from Chainfire, so a change applies to the very next request.
    ///
    /// # Errors
    /// 503 if Chainfire is unavailable, and the errors of [`QuotaRecord::parse`].
    #[hearth_service::boxed]
    pub async fn read(chainfire: &Client, project: ProjectId) -> Result<Self, ApiError> {
        let reads = [
            DEFAULT_QUOTA_KEY.to_owned(),
            quota_key(project),
            closed_key(project),
        ]
        .map(Op::get);
        let response = chainfire.txn(Txn::new().then(reads)).await.map_err(|error| {
            ApiError::new(
                ErrorKind::Unavailable,
                "cannot read the project's quota from Chainfire",
            )
            .hint("try again; `hearth status` shows the cluster's health")
            .source(error)
        })?;
        let [defaults, overrides, closed_marker] = [0, 1, 2].map(|index| response.get(index));
        Ok(Self {
            defaults: QuotaRecord::parse(defaults.map(|kv| &kv.value[..]))?,
            overrides: QuotaRecord::parse(overrides.map(|kv| &kv.value[..]))?,
            is_closed: closed_marker.is_some(),
        })
    }

    /// Applies a limit that the calling service stores for this project in its own records. `None` means that
    /// the service stores no limit, and changes nothing.
    pub fn set_override(&mut self, kind: ResourceKind, limit: Option<u64>) {
        if limit.is_some() {
            self.overrides.limits.insert(kind.info().name.to_owned(), limit);
        }
    }

    /// Replaces the built-in default with one from a service's configuration. A default that an administrator
    /// has set still takes precedence.
    pub fn set_fallback(&mut self, kind: ResourceKind, limit: u64) {
        self.defaults
            .limits
            .entry(kind.info().name.to_owned())
            .or_insert(Some(limit));
    }

    /// Whether an administrator has set this limit for the project itself.
    #[must_use]
    pub fn is_overridden(&self, kind: ResourceKind) -> bool {
        self.overrides.limits.contains_key(kind.info().name)
    }

    /// Returns the effective limit: the project's override, or else the default raised to the project's
    /// floor, in both cases capped by the kind's maximum. `None` is unlimited.
    #[must_use]
    pub fn get(&self, kind: ResourceKind) -> Option<u64> {
        let info = kind.info();
        let default = match self.defaults.limits.get(info.name) {
            Some(set_by_administrator) => *set_by_administrator,
            None => info.default,
        };
        let floor = self.overrides.floors.get(info.name).copied().unwrap_or(0);
        let limit = match self.overrides.limits.get(info.name) {
            Some(overridden) => *overridden,
            None => default.map(|default| default.max(floor)),
        };

        let Some(maximum) = info.maximum else {
            return limit;
        };
        // Even an unlimited quota ends at the maximum.
        Some(limit.unwrap_or(maximum).min(maximum))
    }

    /// Checks that the project accepted new resources when [`Self::read`] ran.
    ///
    /// # Errors
    /// [`closed_error`] if the project was closed.
    pub fn check_open(&self) -> Result<(), ApiError> {
        if self.is_closed {
            Err(closed_error())
        } else {
            Ok(())
        }
    }

    /// Checks that a project that already has `used` may add `requested`.
    ///
    /// # Errors
    /// 429 if that would exceed the quota.
    pub fn admit(&self, kind: ResourceKind, used: u64, requested: u64) -> Result<(), ApiError> {
        let Some(limit) = self.get(kind) else {
            return Ok(());
        };
        if requested == 0 || used.saturating_add(requested) <= limit {
            return Ok(());
        }

        let info = kind.info();
        let noun = info.noun;
        let unit = if kind.is_size() { "bytes of " } else { "" };
        let message = match requested {
            1 => format!("the project has {used} {unit}{noun}, and its quota is {limit}"),
            _ => format!(
                "the project has {used} {unit}{noun}, its quota is {limit}, and {requested} more were requested"
            ),
        };
        let hint = if info.maximum == Some(limit) {
            "delete unused ones; this quota cannot be raised"
        } else {
            "delete unused resources or ask for a higher quota; see `hearth quota show`"
        };
        Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint(hint))
    }

    /// Checks that the project is open and may add one more resource.
    ///
    /// # Errors
    /// Those of [`Self::check_open`] and [`Self::admit`].
    pub fn admit_one(&self, kind: ResourceKind, used: usize) -> Result<(), ApiError> {
        self.check_open()?;
        self.admit(kind, used as u64, 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_project_admits_nothing_even_within_its_quota() {
        let kind = ResourceKind::ServiceAccounts;
        let mut limits = Limits::default();
        limits.set_override(kind, Some(2));
        assert!(limits.admit_one(kind, 1).is_ok());
        assert!(limits.admit_one(kind, 2).is_err());
        assert!(limits.admit(kind, 1, u64::MAX).is_err());
        limits.is_closed = true;
        assert!(limits.admit_one(kind, 1).is_err());
    }

    #[test]
    fn an_unreadable_quota_is_an_error() {
        let parse = |text: &str| QuotaRecord::parse(Some(text.as_bytes()));
        assert!(parse(r#"{"v":1,"limits":{},"floors":{}}"#).is_ok());
        assert!(parse(r#"{"v":2,"limits":{},"floors":{}}"#).is_err());
        assert!(parse(r#"{"v":1,"limits":7,"floors":{}}"#).is_err());
    }
}
