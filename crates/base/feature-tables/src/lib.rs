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

mod feature;
pub mod tables;

pub use feature::{Feature, FeatureLevel, NotFinalized};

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
