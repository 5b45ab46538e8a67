//! Finds the parts of a command line that may be incomplete, which clap cannot do.

use clap::{Arg, Command};

/// What the words after `hearth` say so far.
pub(crate) struct Line<'a> {
    /// The innermost command that the words name.
    pub(crate) command: &'a Command,
    /// The names that lead to `command`, with aliases resolved.
    pub(crate) path: Vec<&'a str>,
    /// The position among the words of each name in `path`.
    pub(crate) path_positions: Vec<usize>,
    /// The options of `command`, and the global ones of its ancestors.
    pub(crate) options: Vec<&'a Arg>,
    /// The options that were given with a value.
    pub(crate) values: Vec<(&'a Arg, &'a str)>,
    pub(crate) positionals: Vec<&'a str>,
    /// The option whose value is the next word.
    pub(crate) pending_option: Option<&'a Arg>,
    /// Whether `--` has ended the options.
    pub(crate) is_escaped: bool,
}

impl<'a> Line<'a> {
    pub(crate) fn read(root: &'a Command, words: &'a [String]) -> Self {
        let mut line = Self {
            command: root,
            path: vec![],
            path_positions: vec![],
            options: options_of(root).collect(),
            values: vec![],
            positionals: vec![],
            pending_option: None,
            is_escaped: false,
        };
        for (position, word) in words.iter().enumerate() {
            if word == "--" {
                line.is_escaped = true;
                break;
            }
            let is_option = word.starts_with('-') && word != "-";
            if let Some(option) = line.pending_option.take()
                && !is_option
            {
                line.values.push((option, word));
            } else if is_option {
                line.read_option(word);
            } else if let Some(child) = line.command.find_subcommand(word) {
                line.enter(child, position);
            } else {
                line.positionals.push(word);
            }
        }
        line
    }

    fn enter(&mut self, child: &'a Command, position: usize) {
        self.command = child;
        self.path.push(child.get_name());
        self.path_positions.push(position);
        // A command's own option replaces a global one of the same name.
        self.options.retain(|option| {
            option.is_global_set() && !options_of(child).any(|own| own.get_id() == option.get_id())
        });
        self.options.splice(..0, options_of(child));
    }

    /// Reads `--name`, `--name=VALUE`, `-n` or `-nVALUE`.
    fn read_option(&mut self, word: &'a str) {
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None if word.starts_with("--") => (word, None),
            None => match word.split_at_checked(2) {
                Some((name, value)) if !value.is_empty() => (name, Some(value)),
                _ => (word, None),
            },
        };
        let Some(option) = self.option(name) else { return };
        match value {
            Some(value) => self.values.push((option, value)),
            None if option.get_action().takes_values() && !option.is_require_equals_set() => {
                self.pending_option = Some(option);
            }
            None => {}
        }
    }

    /// Returns the option that `--name` or `-n` stands for.
    pub(crate) fn option(&self, name: &str) -> Option<&'a Arg> {
        self.options.iter().copied().find(|option| {
            let long = option.get_long().map(|long| format!("--{long}"));
            let short = option.get_short().map(|short| format!("-{short}"));
            long.as_deref() == Some(name) || short.as_deref() == Some(name)
        })
    }
}

fn options_of(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_positional())
}
