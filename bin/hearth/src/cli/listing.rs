//! The options that `list` commands share.

use clap::{Arg, ArgAction, ArgMatches, Args, Command};

use crate::output::TableOptions;

pub(super) const TABLE_OPTIONS_HEADING: &str = "Table options";

#[derive(Args, Clone, Copy)]
pub(crate) struct Projects {
    /// List across all projects that you may read
    #[arg(short = 'A', long)]
    pub(crate) all_projects: bool,
}

/// Adds `--columns` and `--no-header` to every `list` command.
pub(super) fn with_table_options(command: Command) -> Command {
    if command.get_name() != "list" {
        return command.mut_subcommands(with_table_options);
    }
    let option = |name: &'static str| Arg::new(name).long(name).help_heading(TABLE_OPTIONS_HEADING);
    let columns = option("columns")
.short('c')
.value_name("NAMES")
.value_delimiter(',')
.action(ArgAction::Append)
.help("Columns to print, by heading or JSON field, such as name,id,labels.env (in every `list` command)");
    let no_header = option("no-header")
        .alias("no-headers")
        .action(ArgAction::SetTrue)
        .help("Omit the headings (in every `list` command)");
    command.args([columns, no_header])
}

/// Returns the table options of the `list` command in `matches`, or the defaults for any other command.
pub(crate) fn table_options(matches: &ArgMatches) -> TableOptions {
    match matches.subcommand() {
        Some(("list", list)) => {
            let given_columns = list.get_many::<String>("columns").into_iter().flatten();
            let columns: Vec<String> = given_columns.cloned().collect();
            TableOptions {
                // Leaking the list, once per process, lets the options be `Copy`.
                columns: columns.leak(),
                no_header: list.get_flag("no-header"),
            }
        }
        Some((_, subcommand)) => table_options(subcommand),
        None => TableOptions::default(),
    }
}
