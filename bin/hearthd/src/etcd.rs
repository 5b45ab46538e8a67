//! `hearthd etcd`: runs Chainfire as a drop-in replacement for etcd. It takes etcd's command line, so its
//! arguments bypass clap.

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Result, anyhow};

use crate::data_format::CHAINFIRE;

const NAME: &str = "etcd";

/// Returns etcd's arguments if the program was started as `hearthd etcd` or through a link named `etcd`.
pub(crate) fn arguments() -> Option<Vec<OsString>> {
    let mut arguments = std::env::args_os();
    let is_linked = Path::new(&arguments.next()?).file_name()? == NAME;
    if !is_linked && arguments.next()? != NAME {
        return None;
    }
    Some(arguments.collect())
}

/// Returns the subcommand's entry for `hearthd --help`.
pub(crate) fn command() -> clap::Command {
    clap::Command::new(NAME)
        .about("Run Chainfire in place of etcd, with etcd's flags (see `hearthd etcd --help`)")
}

pub(crate) fn run(arguments: Vec<OsString>) -> Result<()> {
    let arguments: Result<Vec<_>, _> = arguments.into_iter().map(OsString::into_string).collect();
    let arguments = arguments.map_err(|argument| anyhow!("the argument {argument:?} is not valid UTF-8"))?;
    let environment: Vec<_> = std::env::vars_os().collect();
    print!(
        "{}",
        chainfire_server::standalone::main(&arguments, &environment, CHAINFIRE)?
    );
    Ok(())
}
