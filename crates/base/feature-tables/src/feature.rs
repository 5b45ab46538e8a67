//! Feature levels, and the row type of the tables.

/// Identifies the set of storage formats and internal protocols that a release supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The level of all releases before the previous one. A cluster cannot roll back to them.
    pub const UNSUPPORTED: Self = Self(0);
    /// The level of release 42771329, and of a cluster that has not stored a level.
    pub const PREVIOUS: Self = Self(1);
    /// The level of this build.
    pub const NEWEST: Self = Self(2);

    const LABEL_PREFIX: &str = "feature-level/";

    /// Returns the label that a build adds to an existing list of names to advertise its level. Earlier
    /// builds add none.
    #[must_use]
    pub fn label(self) -> String {
        format!("{}{}", Self::LABEL_PREFIX, self.0)
    }

    /// Returns the level advertised by a [`Self::label`] in `names`, or [`Self::PREVIOUS`] if there is none.
    pub fn from_labels<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut numbers = names
            .into_iter()
            .filter_map(|name| name.strip_prefix(Self::LABEL_PREFIX));
        numbers
            .find_map(|number| number.parse().ok())
            .map_or(Self::PREVIOUS, Self)
    }
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// A change since the previous release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feature {
    /// The identifier that the rollback check reports.
    pub id: &'static str,
    /// The lowest cluster level at which the feature is used. [`FeatureLevel::PREVIOUS`] means that the
    /// previous release tolerates it.
    pub level: FeatureLevel,
    /// A short description, as a noun phrase.
    pub summary: &'static str,
    /// What an administrator must know or do, in Markdown. Empty if there is nothing.
    pub note: &'static str,
    /// The data that the feature stores or sends between processes: `CRATE::Type` for a new type, and
    /// `CRATE::Type.field` for a new field or variant.
    pub stored: &'static [&'static str],
}

/// A feature was requested before the upgrade was finalized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{summary} needs feature level {required}, but the cluster is at level {current}; upgrade all machines, then run \
     `hearth cluster upgrade --finalize`"
)]
pub struct NotFinalized {
    summary: &'static str,
    required: FeatureLevel,
    current: FeatureLevel,
}

impl Feature {
    /// Checks that the cluster's level allows this feature. Call it before the feature's first write. The
    /// level never decreases, so a successful check stays valid.
    ///
    /// # Errors
    /// Fails if the cluster can still roll back to a build without this feature.
    pub fn require(&self, cluster: FeatureLevel) -> Result<(), NotFinalized> {
        if self.level <= cluster {
            return Ok(());
        }
        Err(NotFinalized {
            summary: self.summary,
            required: self.level,
            current: cluster,
        })
    }
}
