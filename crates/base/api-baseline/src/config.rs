//! Describes configuration keys and their enum values. They are discovered by running the built programs on
//! variations of a sample file that sets every key.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use toml::{Table, Value};

use crate::Facts;

/// A name that no key, variant, process or context has. It is used to provoke errors.
const UNKNOWN_NAME: &str = "no-such-name";

/// The exit code with which clap rejects a command line.
const USAGE_EXIT_CODE: i32 = 2;

/// A role of `hearthd`, and the tables of its configuration file.
struct Role {
    name: &'static str,
    table: &'static str,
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

fn for_each_sample(
    release: &str,
    programs: &Path,
    mut visit: impl FnMut(&str, &Table, Parser) -> Result<()>,
) -> Result<()> {
    let samples: Table = crate::read(&crate::directory(release).join("config-samples.toml"))?.parse()?;
    for role in ROLES.iter().filter(|role| samples.contains_key(role.table)) {
        let mut sample = samples.clone();
        sample.retain(|table, _| role.has_table(table));
        let command = ["hearthd", role.name, "--check-config", "--config", "role.toml"];
        visit(role.name, &sample, &|text| {
            run(programs, &command, "role.toml", text)
        })?;
    }
    // Each of these commands reads the file and then fails on its argument, before it does anything.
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
        visit(name, sample, &|text| run(programs, command, file, text))?;
    }
    Ok(())
}

/// Parses the text of a configuration file. Returns the error message if the file is rejected, or `None` if
/// it is accepted.
pub type Parser<'a> = &'a dyn Fn(&str) -> Result<Option<String>>;

/// Writes `text` to `file` in a temporary directory and runs `command` there. Returns what a [`Parser`]
/// returns. The exit status cannot tell whether the file was accepted, because some commands fail either way.
fn run(programs: &Path, command: &[&str], file: &str, text: &str) -> Result<Option<String>> {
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
    ensure!(
        output.status.code().is_some_and(|code| code != USAGE_EXIT_CODE),
        "{command:?}: {message}"
    );
    Ok(message.contains("is not valid").then_some(message))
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

/// Discovers the keys of a configuration file by parsing modified copies of its sample.
struct Prober<'a> {
    name: &'a str,
    sample: &'a Table,
    parser: Parser<'a>,
}

impl Prober<'_> {
    fn describe_table(&self, path: &[&str], table: &Table, facts: &mut Facts) -> Result<()> {
        let item = format!("{} [{}]", self.name, path.join("."));
        // Serde lists all valid keys when it rejects an unknown one.
        let known_keys = expected_names(
            self.parse_error_with(path, UNKNOWN_NAME, Some(0.into()))?,
            "unknown field",
        );
        for key in &known_keys {
            // A key that is missing from the sample would go untested. Mark it as `unsampled`, which the
            // generator checks for.
            facts.add(
                &item,
                if table.contains_key(key) {
                    key.clone()
                } else {
                    format!("{key} unsampled")
                },
            );
        }
        for (key, value) in table {
            let error_without_key = self.parse_error_with(path, key, None)?;
            if error_without_key.is_none() {
                facts.add(&item, format!("{key} is optional"));
            }
            if value.is_str() {
                let error = self.parse_error_with(path, key, Some(UNKNOWN_NAME.into()))?;
                for variant in expected_names(error, "unknown variant") {
                    facts.add(&item, format!("{key} = {variant}"));
                }
            }
            // Descend into a table, or into the first element of an array of tables.
            if let Some(inner) = value.get(0).unwrap_or(value).as_table() {
                self.describe_table(&[path, &[key]].concat(), inner, facts)?;
            }
        }
        Ok(())
    }

    /// Parses the sample with `key` set to `value`, or removed if that is `None`, and returns the parser's error
    /// message. In an array of tables, `path` selects the first element.
    fn parse_error_with(&self, path: &[&str], key: &str, value: Option<Value>) -> Result<Option<String>> {
        let mut file = self.sample.clone();
        let mut table = &mut file;
        for step in path {
            let inner = match table.get_mut(*step) {
                Some(Value::Array(tables)) => tables.first_mut(),
                other => other,
            };
            table = inner.and_then(Value::as_table_mut).context("not a table")?;
        }
        match value {
            Some(value) => table.insert(key.to_owned(), value),
            None => table.remove(key),
        };
        (self.parser)(&toml::to_string(&file)?)
    }
}

/// Extracts the expected names from a serde error such as "unknown field `x`, expected one of `a`, `b`".
fn expected_names(message: Option<String>, problem: &str) -> Vec<String> {
    let message = message.unwrap_or_default();
    let list = message.split_once(&format!("{problem} `{UNKNOWN_NAME}`, expected"));
    let line = list.and_then(|(_, rest)| rest.lines().next()).unwrap_or_default();
    line.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}
