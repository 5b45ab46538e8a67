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
            let script = concatenate_sh_blocks(section);
            if !script.is_empty() {
                let heading = section.lines().next().unwrap_or_default();
                sections.insert(heading.to_owned(), script);
            }
        }
        Ok(Self {
            sections,
            executed_headings: RefCell::default(),
        })
    }

    /// Returns a command that runs a section's script with `variables` in its environment. The section then
    /// counts as executed.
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
        let mut command = machine.shell(script);
        for (name, value) in variables {
            command = command.env(name, value);
        }
        Ok(command)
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

/// Returns the contents of all `sh` code blocks in a piece of Markdown.
fn concatenate_sh_blocks(markdown: &str) -> String {
    let mut script = String::new();
    for after_fence in markdown.split("```sh\n").skip(1) {
        if let Some((block, _)) = after_fence.split_once("```") {
            script.push_str(block);
        }
    }
    script
}
