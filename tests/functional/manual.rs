//! Runs the commands of a runbook or tutorial verbatim.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machine;
use hearth_tests::{Cmd, Output, Platform};

/// A place where a reader of the manual types commands.
pub(super) trait Terminal {
    /// Returns a command that runs `script` in bash, with `hearth` on its `PATH`.
    fn shell(&self, script: &str) -> Cmd;
}

impl Terminal for Machine {
    fn shell(&self, script: &str) -> Cmd {
        Machine::shell(self, script)
    }
}

impl Terminal for Platform {
    fn shell(&self, script: &str) -> Cmd {
        Platform::shell(self, script)
    }
}

pub(super) struct ManualPage {
    /// The concatenated `sh` blocks of each section, by heading.
    sections: BTreeMap<String, String>,
    executed_headings: RefCell<BTreeSet<String>>,
}

impl ManualPage {
    /// Reads the page at `path`, which is relative to the repository.
    pub(super) fn open(path: &str) -> Result<Self> {
        let text = std::fs::read_to_string(hearth_tests::root().join(path))?;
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
        terminal: &impl Terminal,
        variables: &[(&str, &str)],
    ) -> Result<Cmd> {
        let script = self
            .sections
            .get(heading)
            .with_context(|| format!("the page has no commands under `{heading}`"))?;
        self.executed_headings.borrow_mut().insert(heading.to_owned());
        let mut command = terminal.shell(script);
        for (name, value) in variables {
            command = command.env(name, value);
        }
        Ok(command)
    }

    pub(super) fn run(
        &self,
        heading: &str,
        terminal: &impl Terminal,
        variables: &[(&str, &str)],
    ) -> Result<Output> {
        self.command(heading, terminal, variables)?
            .ok()
            .with_context(|| heading.to_owned())
    }

    /// Returns whether one of the page's commands starts with `start`.
    pub(super) fn has_command(&self, start: &str) -> bool {
        let mut commands = self.sections.values().flat_map(|script| script.lines());
        commands.any(|command| command.starts_with(start))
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
