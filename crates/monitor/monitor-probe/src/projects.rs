//! Asks Aegis for deleted projects that still own resources.

use hearth_node::Process;
use monitor_core::facts::StrandedProject;

use crate::Probe;
use crate::http::parse;

impl Probe {
    /// Empty while a service does not respond, which is a finding of its own.
    pub(crate) async fn stranded_projects(&self, ready: &[&Process]) -> Vec<StrandedProject> {
        let Some(aegis) = ready.iter().find(|process| process.role.name == "aegis") else {
            return Vec::new();
        };
        self.ask(aegis, "/internal/stranded")
            .await
            .and_then(|body| parse(&body))
            .unwrap_or_default()
    }
}
