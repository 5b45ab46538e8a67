//! Describes configuration keys and their enum values. They are discovered by running the built programs on
//! variations of a sample file that sets every key, and by reading serde's error messages.
//!
//! The samples of a release are all in its `config-samples.toml`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use toml::{Table, Value};

use crate::Facts;

/// A name that no key, variant, process or context has. It is used to provoke errors.
const UNKNOWN_NAME: &str = "no-such-name";

/// What both programs print when they reject a configuration file.
const REJECTION_TEXT: &str = "is not valid";

/// The exit code with which clap rejects a command line.
const USAGE_EXIT_CODE: i32 = 2;

/// A role of `hearthd`, and the tables of its configuration file.
struct Role {
    name: &'static str,
    /// The table with the role's own settings.
    table: &'static str,
    /// Whether the role's file also has the table `[chainfire_client]`.
    has_chainfire_client: bool,
}

impl Role {
    const fn new(name: &'static str, table: &'static str) -> Self {
        Self {
            name,
            table,
            has_chainfire_client: false,
        }
    }

    const fn with_chainfire_client(mut self) -> Self {
        self.has_chainfire_client = true;
        self
    }

    fn has_table(&self, table: &str) -> bool {
        match table {
            "service" | "tls" => true,
            "chainfire_client" => self.has_chainfire_client,
            _ => table == self.table,
        }
    }
}

const ROLES: [Role; 15] = [
    Role::new("chainfire", "chainfire"),
    Role::new("aegis", "aegis").with_chainfire_client(),
    Role::new("flashdns", "flashdns").with_chainfire_client(),
    Role::new("flaredb-pd", "flaredb_pd").with_chainfire_client(),
    Role::new("flaredb-server", "flaredb"),
    Role::new("flaredb-gateway", "flaredb_gateway").with_chainfire_client(),
    Role::new("metrics", "metrics"),
    Role::new("kindling", "kindling").with_chainfire_client(),
    Role::new("plasmavmc", "plasmavmc").with_chainfire_client(),
    Role::new("agent", "agent").with_chainfire_client(),
    Role::new("guard", "guard").with_chainfire_client(),
    Role::new("relay", "relay"),
    Role::new("api", "api").with_chainfire_client(),
    Role::new("monitor", "monitor").with_chainfire_client(),
    Role::new("node-monitor", "node_monitor"),
];

/// Describes the configuration that the `hearth` and `hearthd` binaries in `programs` accept, based on a
/// release's `config-samples.toml`.
///
/// # Errors
/// Fails if a program rejects a sample file, because a key was removed, changed its type, or is newly
/// required.
pub fn describe(release: &str, programs: &Path) -> Result<Facts> {
    let mut facts = Facts::default();
    for_each_sample(release, programs, |name, sample, parser| {
        describe_file(name, sample, parser, &mut facts)
    })?;
    Ok(facts)
}

/// Checks that the programs accept a release's sample files, without trying the many variations of
/// [`describe`].
///
/// # Errors
/// Fails if a program rejects a sample file.
pub fn check_samples(release: &str, programs: &Path) -> Result<()> {
    for_each_sample(release, programs, check_sample)
}

/// Calls `visit` for each kind of configuration file that `release` has a sample of. `visit` gets the name of
/// the kind, the sample, and a parser that runs the program which reads such a file.
fn for_each_sample(
    release: &str,
    programs: &Path,
    mut visit: impl FnMut(&str, &Table, Parser) -> Result<()>,
) -> Result<()> {
    let samples: Table = crate::read(&crate::directory(release).join("config-samples.toml"))?.parse()?;

    // The sample of a role consists of those top-level tables that the role reads.
    for role in ROLES.iter().filter(|role| samples.contains_key(role.table)) {
        let mut sample = samples.clone();
        sample.retain(|table, _| role.has_table(table));
        let command = ["hearthd", role.name, "--check-config", "--config", "role.toml"];
        visit(role.name, &sample, &|text| {
            run_on_file(programs, &command, "role.toml", text)
        })?;
    }

    // Each other file has one top-level table as its sample. The commands that read these files have no
    // check-only mode, so they get `UNKNOWN_NAME` as an argument: they read the file, and then fail before
    // they do anything.
    let node_command = [
        "hearthd",
        "agent",
        "--check-config",
        "--node",
        "conf/node.toml",
        "--process",
        UNKNOWN_NAME,
    ];
    // Columns: the sample's name, the file to write it to, and a command that reads that file.
    let files: [(&str, &str, &[&str]); 5] = [
        ("node", "conf/node.toml", &node_command),
        ("local_node", "conf/node.toml", &node_command),
        (
            "cluster",
            "conf/cluster.toml",
            &["hearth", "--data-dir", ".", "metal", "publish", UNKNOWN_NAME],
        ),
        (
            "processes",
            "conf/processes.toml",
            &["hearthd", "process", UNKNOWN_NAME, "--data-dir", "."],
        ),
        (
            "context",
            "context.toml",
            &["hearth", "--context", UNKNOWN_NAME, "whoami"],
        ),
    ];
    for (name, file, command) in files {
        let Some(sample) = samples.get(name).and_then(Value::as_table) else {
            continue;
        };
        visit(name, sample, &|text| run_on_file(programs, command, file, text))?;
    }
    Ok(())
}

/// Parses the text of a configuration file. Returns the error message if the file is rejected, or `None` if
/// it is accepted.
pub type Parser<'a> = &'a dyn Fn(&str) -> Result<Option<String>>;

/// Writes `text` to `file` in a temporary directory and runs `command` there. Returns the program's error
/// message if it rejects the file, or `None` if it accepts the file.
fn run_on_file(programs: &Path, command: &[&str], file: &str, text: &str) -> Result<Option<String>> {
    let directory = tempfile::tempdir()?;
    std::fs::create_dir(directory.path().join("conf"))?;
    std::fs::write(directory.path().join(file), text)?;
    let (program, args) = command.split_first().context("no program")?;
    let output = Command::new(std::path::absolute(programs.join(program))?)
        .args(args)
        .current_dir(directory.path())
        .env("HEARTH_CONFIG", directory.path().join("context.toml"))
        .output()
        .with_context(|| format!("cannot run {program} in {}", programs.display()))?;
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    // A program that was killed or rejected its command line says nothing about the file.
    ensure!(
        output.status.code().is_some_and(|code| code != USAGE_EXIT_CODE),
        "{command:?}: {message}"
    );
    // The exit status cannot tell whether the file was accepted, because some commands fail either way.
    let is_rejected = message.contains(REJECTION_TEXT);
    Ok(is_rejected.then_some(message))
}

/// Describes one kind of configuration file, given a sample that sets every key.
///
/// # Errors
/// Fails if the unmodified sample is rejected.
pub fn describe_file(name: &str, sample: &Table, parser: Parser, facts: &mut Facts) -> Result<()> {
    check_sample(name, sample, parser)?;
    Prober { name, sample, parser }.describe_table(&[], sample, facts)
}

fn check_sample(name: &str, sample: &Table, parser: Parser) -> Result<()> {
    match parser(&toml::to_string(sample)?)? {
        Some(message) => Err(anyhow!("a `{name}` file of the baseline is refused: {message}")),
        None => Ok(()),
    }
}

/// A change to one key of a sample.
enum Edit {
    Set(Value),
    Remove,
}

/// Discovers the keys of a configuration file by parsing modified copies of its sample.
struct Prober<'a> {
    name: &'a str,
    sample: &'a Table,
    parser: Parser<'a>,
}

impl Prober<'_> {
    /// Describes `table`, which is the part of the sample at `path`, and the tables nested in it.
    fn describe_table(&self, path: &[&str], table: &Table, facts: &mut Facts) -> Result<()> {
        let item = format!("{} [{}]", self.name, path.join("."));

        // Serde lists all valid keys when it rejects an unknown one.
        let unknown_key_error = self.error_after(path, UNKNOWN_NAME, Edit::Set(0.into()))?;
        for key in expected_names(unknown_key_error, "unknown field") {
            if table.contains_key(&key) {
                facts.add(&item, key);
            } else {
                // A key that is missing from the sample would go untested. The baseline generator looks
                // for this mark, and fails until the sample is completed.
                facts.add(&item, format!("{key} unsampled"));
            }
        }

        for (key, value) in table {
            let error_without_key = self.error_after(path, key, Edit::Remove)?;
            if error_without_key.is_none() {
                facts.add(&item, format!("{key} is optional"));
            }
            // A string may be an enum. In that case, serde lists all variants when it rejects an unknown one.
            if value.is_str() {
                let error = self.error_after(path, key, Edit::Set(UNKNOWN_NAME.into()))?;
                for variant in expected_names(error, "unknown variant") {
                    facts.add(&item, format!("{key} = {variant}"));
                }
            }
            // Descend into a table, or into the first element of an array of tables.
            let nested = value.get(0).unwrap_or(value);
            if let Some(nested_table) = nested.as_table() {
                let nested_path = [path, &[key]].concat();
                self.describe_table(&nested_path, nested_table, facts)?;
            }
        }
        Ok(())
    }

    /// Parses a copy of the sample in which `edit` was applied to `key` of the table at `path`. Returns the
    /// parser's error message, or `None` if it accepts the copy. In an array of tables, `path` selects the
    /// first element.
    fn error_after(&self, path: &[&str], key: &str, edit: Edit) -> Result<Option<String>> {
        let mut file = self.sample.clone();
        let mut table = &mut file;
        for step in path {
            let inner = match table.get_mut(*step) {
                Some(Value::Array(tables)) => tables.first_mut(),
                other => other,
            };
            table = inner.and_then(Value::as_table_mut).context("not a table")?;
        }
        match edit {
            Edit::Set(value) => table.insert(key.to_owned(), value),
            Edit::Remove => table.remove(key),
        };
        (self.parser)(&toml::to_string(&file)?)
    }
}

/// Extracts the expected names from a serde error such as "unknown field `x`, expected one of `a`, `b`".
/// Returns no names if there is no error, or if the error is not about `problem`.
fn expected_names(message: Option<String>, problem: &str) -> Vec<String> {
    let message = message.unwrap_or_default();
    let Some((_, rest)) = message.split_once(&format!("{problem} `{UNKNOWN_NAME}`, expected")) else {
        return vec![];
    };
    let list = rest.lines().next().unwrap_or_default();
    // Every second piece is between a pair of backticks.
    list.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}
