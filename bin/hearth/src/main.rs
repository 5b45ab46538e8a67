//! The `hearth` command-line tool.
//!
//! It is a thin layer over the typed API clients. It also creates, starts and stops a cluster on this machine
//! (`hearth cluster init`, `up`, `down`, `status`, `doctor`).
//!
//! It does not know how any server works, and depends only on clients and pure input parsers.
//!
//! Entry points: `cli::Cli` (the command-line syntax) and `commands` (one module per resource).
//!
//! Invariants:
//! - data goes to standard output, and everything else to standard error;
//! - an error says what happened, why, and what to do, and its kind determines the exit code (`failure`).

#![cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, unused_imports, reason = "the node's commands are left out")
)]

use std::process::ExitCode;

/// Like `eprint!`, but does not abort when standard error is a closed pipe.
macro_rules! to_stderr {
    ($($argument:tt)*) => {
        drop(std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($argument)*)))
    };
}

mod cli;
mod cluster;
mod commands;
mod context;
mod failure;
mod host_features;
mod output;
mod processes;
mod signals;
mod terminal;
#[cfg(test)]
mod tolerance_tests;
mod vm_wait;

fn main() -> ExitCode {
    hearth_service::set_version(env!("HEARTH_VERSION"));
    hearth_service::rest::tolerance::observe(output::unknown::record);
    let arguments = Vec::from_iter(std::env::args_os());
    if let [_, request, words @ ..] = &arguments[..]
        && request == commands::completion::REQUEST
    {
        let words = Vec::from_iter(words.iter().map(|word| word.to_string_lossy().into_owned()));
        // A failure must not disturb the line that the user is typing.
        let _ = commands::completion::print_candidates(&words);
        return ExitCode::SUCCESS;
    }
    let cli::Invocation { cli, list } = match cli::parse(&arguments) {
        Ok(parsed) => parsed,
        Err(error) => return failure::report_usage(&error, cli::command),
    };
    let format = cli.global.output;
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            to_stderr!("error: cannot start: {error}\n");
            return ExitCode::FAILURE;
        }
    };
    let outcome = runtime.block_on(async {
        let out = output::Output::new(format, list.table, list.selection)?;
        let handles_signals = matches!(cli.command, cli::Command::Run(_));
        tokio::select! {
            outcome = commands::run(cli, out) => outcome,
            _ = tokio::signal::ctrl_c(), if !handles_signals => Err(failure::interrupted()),
        }
    });

    // A helper thread may still be blocked reading the terminal, so shut down without waiting for it.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failure::report(&error, format),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_compatible_with_the_baseline() {
        let current = api_baseline::command_line::describe(cli::command());
        api_baseline::assert_compatible(&api_baseline::breaks("hearth", &current).unwrap());
    }
}
