//! Checks for resources whose project has been deleted.

use std::collections::BTreeMap;

use crate::checks::STRANDED_RESOURCES;
use crate::facts::ClusterFacts;
use crate::finding::Finding;

pub(super) fn check_stranded_resources(facts: &ClusterFacts, findings: &mut Vec<Finding>) {
    let reported = facts.reported().flat_map(|(_, node_facts)| &node_facts.stranded);
    let projects: BTreeMap<_, _> = reported.map(|project| (&project.id, project)).collect();
    findings.extend(projects.into_iter().map(|(id, project)| {
        STRANDED_RESOURCES.cluster_finding(
            format!(
                "the deleted project `{}` still owns {}",
                project.name, project.resources
            ),
            format!("restore it with `hearth project undelete {id}`, then keep or delete them"),
        )
    }));
}
