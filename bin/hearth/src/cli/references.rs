//! Lets the arguments that name an existing resource take its ID as well.

use clap::builder::ValueParser;
use clap::{Arg, Command};
use hearth_types::Name;
use plasmavmc_client::images::{ImageName, ImageNameError};

/// The options that name an existing resource which has an ID.
const OPTIONS: [&str; 3] = ["project", "vm", "volume"];
/// Commands whose positional argument is stored as a name.
const NAMING_COMMANDS: [&str; 2] = ["create", "set-project"];

/// Widens the parsers of the command's own arguments.
pub(super) fn accept_ids(command: Command) -> Command {
    let names_something = NAMING_COMMANDS.contains(&command.get_name());
    command.mut_args(|arg| {
        let is_reference = match arg.get_long() {
            Some(name) => OPTIONS.contains(&name),
            None => !names_something,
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
