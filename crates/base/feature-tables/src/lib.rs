//! Tables of what each service has changed since the previous release, and of the feature level that each
//! change needs.
//!
//! A cluster has one feature level. A new cluster starts at [`FeatureLevel::NEWEST`]; an upgraded one keeps its level until
//! an administrator finalizes the upgrade. Until then, services store and send only what the previous release reads, so
//! the cluster can roll back. This crate does not know where the level is stored.
//!
//! Entry points: [`Feature::require`] gates a feature on the cluster's level, [`unknown_to`] checks whether a
//! rollback is possible, and [`upgrade_notes`] generates the documentation. All three read the [`tables`].
//!
//! Invariants: a cluster's level never decreases. Every stored field that the previous release lacks is
//! listed in a table, which a test in `api-baseline` checks.

use std::fmt::Write;

pub mod tables;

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

/// Returns the features of all services.
pub fn all() -> impl Iterator<Item = &'static Feature> {
    tables::SERVICES.iter().flat_map(|(_, features)| *features)
}

/// Returns the features that a cluster at level `cluster` may have used and that a build at level `build`
/// lacks. Any of them prevents a rollback to that build.
pub fn unknown_to(build: FeatureLevel, cluster: FeatureLevel) -> impl Iterator<Item = &'static Feature> {
    all().filter(move |feature| feature.require(cluster).is_ok() && feature.require(build).is_err())
}

/// Renders the tables as one Markdown table.
#[must_use]
pub fn upgrade_notes() -> String {
    let mut text = "| service | change | takes effect | note |\n|---|---|---|---|\n".to_owned();
    for (service, features) in tables::SERVICES {
        for feature in *features {
            let is_gated = feature.require(FeatureLevel::PREVIOUS).is_err();
            let takes_effect = if is_gated { "when finalized" } else { "at once" };
            let _ = writeln!(
                text,
                "| {service} | {} | {takes_effect} | {} |",
                feature.summary, feature.note
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_is_gated_by_its_level_and_then_prevents_a_rollback() {
        let feature = tables::aegis::FEATURE_LEVEL;
        let refusal = feature.require(FeatureLevel::PREVIOUS).unwrap_err().to_string();
        assert!(
            refusal.contains("needs feature level 2, but the cluster is at level 1"),
            "{refusal}"
        );
        assert_eq!(feature.require(FeatureLevel::NEWEST), Ok(()));

        let blocks_rollback =
            |build, cluster| unknown_to(build, cluster).any(|candidate| *candidate == feature);
        assert!(blocks_rollback(FeatureLevel::PREVIOUS, FeatureLevel::NEWEST));
        assert_eq!(
            unknown_to(FeatureLevel::PREVIOUS, FeatureLevel::PREVIOUS).count(),
            0
        );
        assert_eq!(unknown_to(FeatureLevel::NEWEST, FeatureLevel::NEWEST).count(), 0);
    }

    #[test]
    fn rows_have_unique_ids_and_reachable_levels() {
        for feature in all() {
            assert_eq!(
                all().filter(|other| other.id == feature.id).count(),
                1,
                "{}",
                feature.id
            );
            assert!(
                (FeatureLevel::PREVIOUS..=FeatureLevel::NEWEST).contains(&feature.level),
                "{}",
                feature.id
            );
        }
    }

    #[test]
    fn missing_label_means_the_previous_release() {
        assert_eq!(
            FeatureLevel::from_labels(["ca", "feature-level/x"]),
            FeatureLevel::PREVIOUS
        );
        assert_eq!(
            FeatureLevel::from_labels(["ca", &FeatureLevel(7).label()]),
            FeatureLevel(7)
        );
    }
}
