//! Lets the arguments that name an existing resource take its ID as well.

use super::paths::edit;
use clap::builder::ValueParser;
use clap::{Arg, Command};
use hearth_types::Name;
use plasmavmc_client::images::{ImageName, ImageNameError};

/// The declared commands whose arguments of type [`Name`] may be IDs. Other commands parse some names by rules of their
/// own, or take references as plain text.
const COMMANDS: [&str; 7] = [
    "vm",
    "image",
    "project",
    "db",
    "iam serviceaccount",
    "iam organisation",
    "iam folder",
];
/// The options that name an existing resource which has an ID.
const OPTIONS: [&str; 6] = ["folder", "organisation", "parent", "project", "vm", "volume"];

pub(super) fn accept_ids(root: Command) -> Command {
    let mut root = widen_own_parsers(root);
    for path in COMMANDS {
        root = edit(root, path, widen_parsers);
    }
    root
}

fn widen_parsers(command: Command) -> Command {
    widen_own_parsers(command).mut_subcommands(widen_parsers)
}

fn widen_own_parsers(command: Command) -> Command {
    let creates = command.get_name() == "create";
    command.mut_args(|arg| {
        let is_reference = match arg.get_long() {
            Some(name) => OPTIONS.contains(&name),
            None => !creates,
        };
        if is_reference { with_id_parser(arg) } else { arg }
    })
}

fn with_id_parser(arg: Arg) -> Arg {
    let parsed_type = arg.get_value_parser().type_id();
    if parsed_type == ValueParser::new(Name::or_id).type_id() {
        arg.value_parser(Name::or_id)
    } else if parsed_type == ValueParser::new(image_name_or_id).type_id() {
        arg.value_parser(image_name_or_id)
    } else {
        arg
    }
}

fn image_name_or_id(text: &str) -> Result<ImageName, ImageNameError> {
    text.parse()
        .or_else(|error| Name::or_id(text).map(ImageName::from).map_err(|_| error))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    #[test]
    fn an_id_can_refer_to_a_resource_but_not_name_a_new_one() {
        for (line, is_valid) in [
            ("vm exec ID -- true", true),
            ("vm metrics ID --project ID", true),
            ("image show ID", true),
            ("project delete ID", true),
            ("iam client update My_App --require-mfa", true),
            ("iam service-account delete ID", true),
            ("project create ID", false),
            ("image create ID --from-vm web", false),
            ("project trash restore web --name ID", false),
            ("context set-project ID", false),
        ] {
            let line = format!("hearth {line}").replace("ID", "01900000-0000-7000-8000-000000000001");
            let arguments = Vec::from_iter(line.split(' ').map(OsString::from));
            assert_eq!(crate::cli::parse(&arguments).is_ok(), is_valid, "{line}");
        }
    }
}
