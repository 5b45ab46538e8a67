//! Arguments of `hearth context`.

use clap::Subcommand;
use hearth_types::Name;

#[derive(Subcommand)]
pub(crate) enum Context {
    /// List the contexts
    List,
    /// Show a context (default: the current one)
    Show { name: Option<String> },
    /// Select the context that commands use by default
    Use { name: String },
    /// Set the current context's default project
    SetProject {
        #[arg(value_name = "PROJECT")]
        name: Name,
    },
    /// Rename a context
    Rename { name: String, new_name: String },
    /// Sign out of a context and delete it
    Delete { name: String },
}
