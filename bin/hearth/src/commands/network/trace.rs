//! Prints the result of `hearth network trace`.

use anyhow::Result;
use plasmavmc_client::trace::{Trace, TraceStep};

use crate::commands::env::Env;
use crate::output::{Format, Row, escape, print};

impl Row for TraceStep {
    const HEADER: &'static [&'static str] = &["stage", "verdict", "reason"];

    fn cells(&self) -> Vec<String> {
        vec![self.stage.clone(), self.verdict.clone(), self.detail.clone()]
    }
}

pub(super) fn show(env: &Env, traffic: &str, trace: &Trace) -> Result<()> {
    if env.out.format != Format::Table {
        return env.out.show(trace, &[]);
    }
    let [from, to] =
        [&trace.source, &trace.destination].map(|address| address.as_deref().unwrap_or("(no address)"));
    print(&escape(&format!(
        "{}: {traffic} from {from} to {to}",
        trace.verdict
    )))?;
    env.out.list(&trace.steps)
}
