//! The options that `list` commands share.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args, Command};
use hearth_types::{LabelSelector, ListOptions};

use super::paths::edit;
use super::selector::{SELECTOR_HELP, combine};
use super::spellings::RENAMED;
use crate::output::TableOptions;

pub(super) const LIST_OPTIONS_HEADING: &str = "List options";

#[derive(Args, Clone, Copy)]
pub(crate) struct Projects {
    /// List across all projects that you may read
    #[arg(short = 'A', long)]
    pub(crate) all_projects: bool,
}

/// Adds the shared options to every command that is spelled `list`.
pub(super) fn with_list_options(root: Command) -> Command {
    let root = edit(root, "vm list", |command| command.arg(vm_state_option()));
    let mut root = add_to_declared_lists(root);
    for (declared, current) in RENAMED {
        if current.ends_with(" list") {
            root = edit(root, declared, add_options);
        }
    }
    root
}

fn add_to_declared_lists(command: Command) -> Command {
    if command.get_name() == "list" {
        return add_options(command);
    }
    command.mut_subcommands(add_to_declared_lists)
}

fn add_options(command: Command) -> Command {
    let option = |name: &'static str| Arg::new(name).long(name).help_heading(LIST_OPTIONS_HEADING);
    let conditions = |name| {
        option(name)
            .value_parser(clap::value_parser!(LabelSelector))
            .action(ArgAction::Append)
    };
    let selector = conditions("selector")
        .short('l')
        .alias("label")
        .value_name("SELECTOR")
        .help(SELECTOR_HELP);
    let filter = conditions("filter")
        .value_name("CONDITIONS")
        .help("Select by JSON field, written like --selector: state=running,node!=node01");
    let sort = option("sort")
        .value_name("FIELD[:desc]")
        .value_parser(parse_sort)
        .help("Sort by a JSON field, or by age or size. VMs and nodes also by use, highest first: cpu or memory");
    let columns = option("columns")
        .short('c')
        .value_name("NAMES")
        .value_delimiter(',')
        .action(ArgAction::Append)
        .help("Columns to print, by heading or JSON field, such as name,id,labels.env");
    let no_header = option("no-header")
        .alias("no-headers")
        .action(ArgAction::SetTrue)
        .help("Omit the headings");
    command.args([selector, filter, sort, columns, no_header])
}

/// Parses `FIELD`, `FIELD:asc` or `FIELD:desc` into the API's `sort`.
fn parse_sort(text: &str) -> Result<String, &'static str> {
    let (name, direction) = match text.split_once(':') {
        None => (text, None),
        Some((name, "asc")) => (name, Some(false)),
        Some((name, "desc")) => (name, Some(true)),
        Some(_) => return Err("the direction is `asc` or `desc`"),
    };
    let (field, is_descending) = match name {
        "" => return Err("the field is missing"),
        "cpu" => ("usage.cpus_used", direction.unwrap_or(true)),
        "memory" => ("usage.memory_used_bytes", direction.unwrap_or(true)),
        "size" => ("size_bytes", direction.unwrap_or(false)),
        // The lowest age is the latest time.
        "age" => ("created_at", !direction.unwrap_or(false)),
        _ => (name, direction.unwrap_or(false)),
    };
    let suffix = if is_descending { ":desc" } else { "" };
    Ok(format!("{field}{suffix}"))
}

/// The values of the shared options.
#[derive(Default)]
pub(crate) struct ListArguments {
    pub(crate) table: TableOptions,
    pub(crate) selection: ListOptions,
}

/// Returns the shared options of the `list` command in `matches`, or the defaults for any other command.
pub(super) fn arguments(matches: &ArgMatches) -> ListArguments {
    if let Some((_, subcommand)) = matches.subcommand() {
        return arguments(subcommand);
    }
    let has_option = |name: &str| matches.ids().any(|id| id == name);
    if !has_option("no-header") {
        return ListArguments::default();
    }
    let given_columns = matches.get_many::<String>("columns").into_iter().flatten();
    let columns: Vec<String> = given_columns.cloned().collect();
    let table = TableOptions {
        // Leaking the list, once per process, lets the options be `Copy`.
        columns: columns.leak(),
        no_header: matches.get_flag("no-header"),
    };

    let conditions = |name| matches.get_many::<LabelSelector>(name).into_iter().flatten();
    let mut fields = Vec::from_iter(conditions("filter"));
    if has_option("state") {
        fields.extend(conditions("state"));
    }
    let selection = ListOptions {
        label_selector: combine(conditions("selector")),
        field_selector: combine(fields),
        sort: matches.get_one::<String>("sort").cloned(),
    };
    ListArguments { table, selection }
}

/// The `--state` option of `hearth vm list`, which abbreviates a `--filter`.
fn vm_state_option() -> Arg {
    let states = [
        "running",
        "stopped",
        "paused",
        "failed",
        "scheduled",
        "preparing",
        "starting",
        "stopping",
        "deleting",
        "unknown",
    ];
    // The API reports a paused VM as running.
    let to_conditions = |state: String| match state.as_str() {
        "paused" => "paused=true".parse::<LabelSelector>(),
        "running" => "state=running,paused=false".parse(),
        _ => format!("state={state}").parse(),
    };
    Arg::new("state")
        .long("state")
        .value_name("STATE")
        .value_parser(PossibleValuesParser::new(states).try_map(to_conditions))
        .help("Only VMs in this state")
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    fn query(line: &str) -> Result<String, clap::Error> {
        let invocation = crate::cli::parse(&Vec::from_iter(line.split(' ').map(OsString::from)))?;
        let pairs = invocation.list.selection.query_pairs().into_iter();
        Ok(Vec::from_iter(pairs.map(|(name, value)| format!("{name}={value}"))).join("&"))
    }

    #[test]
    fn list_options_become_query_parameters() {
        for (line, expected) in [
            ("hearth vm list", ""),
            (
                "hearth vm ls -l Env==prod,!tmp --label tier",
                "label_selector=env=prod,!tmp,tier",
            ),
            (
                "hearth vm list --state paused --filter node=n1 --sort cpu",
                "field_selector=node=n1,paused=true&sort=usage.cpus_used:desc",
            ),
            ("hearth volume list --sort size:desc", "sort=size_bytes:desc"),
            ("hearth node pool list --sort name:asc", "sort=name"),
        ] {
            assert_eq!(query(line).unwrap(), expected, "{line}");
        }
        for arguments in [
            "--selector=",
            "-l env!=",
            "--sort=",
            "--sort name:up",
            "--state runing",
        ] {
            assert!(
                query(&format!("hearth vm list {arguments}")).is_err(),
                "{arguments}"
            );
        }
    }
}
