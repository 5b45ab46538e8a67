//! Runs the commands of a page in `docs/runbooks` verbatim.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machine;
use hearth_tests::{Cmd, Output};

pub(super) struct Runbook {
    /// The concatenated `sh` blocks of each section, by heading.
    sections: BTreeMap<String, String>,
    executed_headings: RefCell<BTreeSet<String>>,
}

impl Runbook {
    pub(super) fn open(name: &str) -> Result<Self> {
        let text = std::fs::read_to_string(hearth_tests::root().join(format!("docs/runbooks/{name}.md")))?;
        let mut sections = BTreeMap::new();
        for section in text.split("\n## ") {
            let blocks = section.split("```sh\n").skip(1);
            let script: String = blocks
                .filter_map(|block| Some(block.split_once("```")?.0))
                .collect();
            if !script.is_empty() {
                sections.insert(section.lines().next().unwrap_or_default().to_owned(), script);
            }
        }
        Ok(Self {
            sections,
            executed_headings: RefCell::default(),
        })
    }

    pub(super) fn command(
        &self,
        heading: &str,
        machine: &Machine,
        variables: &[(&str, &str)],
    ) -> Result<Cmd> {
        let script = self
            .sections
            .get(heading)
            .with_context(|| format!("the runbook has no commands under `{heading}`"))?;
        self.executed_headings.borrow_mut().insert(heading.to_owned());
        Ok(variables
            .iter()
            .fold(machine.shell(script), |command, (name, value)| {
                command.env(name, value)
            }))
    }

    pub(super) fn run(&self, heading: &str, machine: &Machine, variables: &[(&str, &str)]) -> Result<Output> {
        self.command(heading, machine, variables)?
            .ok()
            .with_context(|| heading.to_owned())
    }

    /// Fails if the page has commands that were not run.
    pub(super) fn finish(self) -> Result<()> {
        let executed_headings = self.executed_headings.into_inner();
        let unused: Vec<_> = self
            .sections
            .keys()
            .filter(|heading| !executed_headings.contains(*heading))
            .collect();
        ensure!(unused.is_empty(), "no test runs the sections {unused:?}");
        Ok(())
    }
}
