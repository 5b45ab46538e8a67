//! `hearth node config`: shows, changes and validates the node spec (conf/node.toml), from which the
//! configuration of each of the node's processes is derived.
//!
//! An *override* is a process's setting that is stored in the spec. An *edit* is a manual change to a
//! generated file in conf/, and takes precedence over the spec. `hearthd` is the binary that runs the
//! processes, and only it knows the types of their settings.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use hearth_node::{NodeError, Process, Setting, Source, SpecFile};
use hearth_service::pki::write_private;
use hearth_service::volatile::Volatility;
use hearth_types::ErrorKind;
use toml::Value;

use super::layout::Layout;
use super::{init, supervisor};
use crate::cli::config::Config;
use crate::failure::fail;
use crate::output::{Format, Output, Row, note, print};
use crate::processes::ProcessHandle;

impl Row for Setting {
    const HEADER: &'static [&'static str] = &["key", "source", "value"];

    fn cells(&self) -> Vec<String> {
        let source = match self.source {
            Source::Derived => "derived",
            Source::Override => "override",
            Source::FileEdit => "file edit",
        };
        let value = match &self.value {
            Some(value) => value.to_string(),
            None => "(removed)".to_owned(),
        };
        vec![self.key.clone(), source.to_owned(), value]
    }
}

#[derive(Clone, Copy)]
enum SettingChange<'a> {
    /// `text` is the new value as the user typed it.
    Set {
        key: &'a str,
        text: &'a str,
    },
    Unset {
        key: &'a str,
    },
}

impl SettingChange<'_> {
    const fn key(&self) -> &str {
        match *self {
            Self::Set { key, .. } | Self::Unset { key } => key,
        }
    }
}

pub(crate) async fn run(data: &Path, command: Config, out: Output) -> Result<()> {
    match command {
        Config::Show { process: None } => show_spec(&Layout::load(data)?, out),
        Config::Show { process: Some(name) } => show_settings(&Layout::load(data)?, &name, out),
        Config::Set { settings, restart } => {
            let mut changes = vec![];
            for (key, text) in parse_pairs(&settings)? {
                changes.push(SettingChange::Set { key, text });
            }
            save_changes(data, &changes, restart).await
        }
        Config::Unset { keys, restart } => {
            let changes: Vec<_> = keys.iter().map(|key| SettingChange::Unset { key }).collect();
            save_changes(data, &changes, restart).await
        }
        Config::Apply => {
            let layout = Layout::load(data)?;
            init::complete_setup(&layout)?;
            restart_outdated_processes(&layout).await
        }
        Config::Validate => {
            // Fail early if there is no node, or if its spec cannot be loaded.
            Layout::load(data)?;
            let process_count = run_hearthd_validate(&SpecFile::path(data), &[])?;
            note(format!(
                "the node spec and the configuration of all {process_count} processes are valid"
            ));
            Ok(())
        }
    }
}

fn show_spec(layout: &Layout, out: Output) -> Result<()> {
    if out.format != Format::Table {
        return out.show(&layout.spec, &[]);
    }
    print(toml::to_string(&layout.spec)?.trim_end())?;
    for process in layout.processes() {
        let settings = layout.settings(&process)?;
        let edits = settings
            .iter()
            .filter(|setting| setting.source == Source::FileEdit);
        for setting in edits {
            note(format!(
                "`{}` is edited in {}",
                setting.key,
                layout.conf(&process.name).display()
            ));
        }
    }
    Ok(())
}

/// Lists the effective settings of the processes that `name` selects: one process, a role, or `all`.
fn show_settings(layout: &Layout, name: &str, out: Output) -> Result<()> {
    let processes = layout.processes();
    let mut settings = vec![];
    for process in &processes {
        if name == "all" || name == process.name || name == process.role.name {
            settings.extend(layout.settings(process)?);
        }
    }
    if settings.is_empty() {
        let message = format!("this node has no process or role `{name}`");
        return Err(fail(
            ErrorKind::NotFound,
            message,
            format!("its processes are {}", join_names(&processes)),
        ));
    }
    out.list(&settings)
}

fn join_names(processes: &[Process]) -> String {
    processes
        .iter()
        .map(|process| process.name.as_str())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Parses arguments of the forms `KEY VALUE` and `KEY=VALUE`.
fn parse_pairs(words: &[String]) -> Result<Vec<(&str, &str)>> {
    let mut words = words.iter();
    let mut pairs = vec![];
    while let Some(word) = words.next() {
        if let Some(pair) = word.split_once('=') {
            pairs.push(pair);
        } else if let Some(value) = words.next() {
            pairs.push((word.as_str(), value.as_str()));
        } else {
            let hint = "write KEY VALUE or KEY=VALUE; `hearth node config unset` removes a setting";
            return Err(fail(
                ErrorKind::InvalidArgument,
                format!("`{word}` has no value"),
                hint,
            ));
        }
    }
    Ok(pairs)
}

/// Returns the possible interpretations of a value, most specific first: TOML, plain text, and a
/// comma-separated list of either.
fn candidate_values(text: &str) -> Vec<Value> {
    let toml_or_text = |text: &str| text.parse::<Value>().unwrap_or_else(|_| Value::from(text));
    let list_items = text
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(toml_or_text);
    let mut candidates = vec![toml_or_text(text)];

    // A leading bracket or quote means that the user intended TOML, so no other interpretation is added. An
    // IPv6 socket address such as `[::1]:53` is the exception.
    let is_socket_address = text.parse::<std::net::SocketAddr>().is_ok();
    let is_meant_as_toml = text.starts_with(['[', '{', '"', '\'']) && !is_socket_address;
    if !is_meant_as_toml {
        candidates.extend([Value::from(text), Value::Array(list_items.collect())]);
    }
    candidates.dedup();
    candidates
}

/// Runs `hearthd validate`, and returns the number of processes. The command prints one line for each.
fn run_hearthd_validate(spec: &Path, options: &[&str]) -> Result<usize> {
    let program = supervisor::hearthd_path()?;
    let output = Command::new(&program)
        .args(["validate", "--node"])
        .arg(spec)
        .args(options)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run `{}`", program.display()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).lines().count());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(fail(
        ErrorKind::InvalidArgument,
        reason.trim().trim_start_matches("error: "),
        "docs/guides/configuration.md lists all keys",
    ))
}

/// Validates a changed spec as a whole, using a temporary file so that the saved spec stays untouched.
fn check_changed_spec(old: &Layout, file: &SpecFile) -> Result<Layout> {
    let new = Layout::new(&old.data, file.parse()?)?;
    new.spec.validate()?;
    // Some settings, such as the domain, are fixed when the node is created.
    new.check_unchanged()?;
    // PlasmaVMC, the VM service, has a state directory once it has run.
    if new.spec.networks != old.spec.networks && old.state_dir("plasmavmc").exists() {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "this node has already run with its current networks, and guests would lose their addresses",
            "delete all VMs, run `hearth down`, then edit `[networks]` in conf/node.toml on every node",
        ));
    }

    // A new public certificate and its key must be readable.
    let public = &new.spec.public;
    if *public != old.spec.public {
        for path in public.certificate.iter().chain(&public.key) {
            File::open(path).with_context(|| format!("cannot read `{}`", path.display()))?;
        }
    }

    if public.address != old.spec.public.address {
        super::public_address::check(&new.spec)?;
    }

    // `--spec-only` makes `hearthd` ignore edits.
    let temp_spec = old.data.join("conf/node.toml.candidate");
    write_private(&temp_spec, file.text().as_bytes())?;
    let outcome = run_hearthd_validate(&temp_spec, &["--spec-only"]);
    let _ = std::fs::remove_file(&temp_spec);
    outcome?;
    Ok(new)
}

/// Sets `key` to the first interpretation of `text` that `accept` allows. If none is allowed, returns the
/// error for the first.
fn set_first_accepted(
    file: &mut SpecFile,
    key: &str,
    text: &str,
    accept: impl Fn(&SpecFile) -> Result<()>,
) -> Result<()> {
    let mut first_error = None;
    for value in candidate_values(text) {
        let mut changed = file.clone();
        let outcome = match changed.set(key, &value) {
            Ok(()) => accept(&changed),
            Err(error) => Err(error.into()),
        };
        match outcome {
            Ok(()) => {
                *file = changed;
                return Ok(());
            }
            Err(error) => {
                first_error.get_or_insert(error);
            }
        }
    }
    Err(first_error.unwrap_or_else(|| anyhow::anyhow!("`{key}` has no value")))
}

/// Applies `changes` to a copy of the spec and validates the result.
fn layout_with_changes(old: &Layout, changes: &[SettingChange<'_>]) -> Result<Layout> {
    let mut file = SpecFile::from_spec(&old.data, &old.spec)?;
    for change in changes {
        match *change {
            SettingChange::Set { key, text } => set_key(old, &mut file, key, text)?,
            SettingChange::Unset { key } => unset_key(old, &mut file, key)?,
        }
    }
    check_changed_spec(old, &file)
}

/// Sets `key` in `file`, choosing the interpretation of `text` that makes the spec valid.
fn set_key(old: &Layout, file: &mut SpecFile, key: &str, text: &str) -> Result<()> {
    // Only `hearthd` knows the type of an override, so let it validate each interpretation.
    let accept_valid = |changed: &SpecFile| check_changed_spec(old, changed).map(drop);
    if set_first_accepted(file, key, text, accept_valid).is_ok() {
        return Ok(());
    }
    // The value may be valid only together with a later change, so set it anyway. The caller validates the
    // spec once all changes are made.
    let accept_any = |_: &SpecFile| anyhow::Ok(());
    set_first_accepted(file, key, text, accept_any)
}

/// Removes `key` from `file`. Fails if the key is set neither there nor by an edit.
fn unset_key(old: &Layout, file: &mut SpecFile, key: &str) -> Result<()> {
    let was_in_spec = file.unset(key)?;
    if was_in_spec || old.has_edits(key)? {
        return Ok(());
    }
    let hint = "`hearth node config show` lists what is set";
    Err(fail(ErrorKind::NotFound, format!("`{key}` is not set"), hint))
}

/// Rejects a changed volume or backup directory if it is on volatile storage, where the data would be lost.
fn check_directories_are_permanent(old: &Layout, new: &Layout) -> Result<()> {
    for process in new.processes() {
        let key = match process.role.name {
            "agent" => "shared_dir",
            "chainfire" => "backup_dir",
            _ => continue,
        };
        let configured_directory = |layout: &Layout| {
            let config = layout.config_from_spec(&process);
            let value = config.get(process.role.table)?.get(key)?;
            value.as_str().map(str::to_owned)
        };
        if let Some(directory) = configured_directory(new)
            && configured_directory(old).as_ref() != Some(&directory)
            && let Some(reason) = Volatility::relative_to(Path::new(&directory), &new.data)
        {
            let message = format!("data in `{directory}` would be lost: it is {reason}");
            return Err(fail(
                ErrorKind::InvalidArgument,
                message,
                "use a permanent directory",
            ));
        }
    }
    Ok(())
}

/// Validates and saves `changes`. With `restart`, also restarts the processes that they affect.
async fn save_changes(data: &Path, changes: &[SettingChange<'_>], restart: bool) -> Result<()> {
    // Lock the data directory before loading the spec, or one of two concurrent changes would be lost. If
    // there is no node, both steps fail. The load has the better message, so its error is reported first.
    let lock_result = lock_directory(data);
    let old = Layout::load(data)?;
    let lock = lock_result.with_context(|| format!("cannot lock `{}`", data.display()))?;

    old.check_config_versions()?;
    let new = layout_with_changes(&old, changes)?;
    check_directories_are_permanent(&old, &new)?;

    match new.save_spec() {
        Err(NodeError::ManagedElsewhere(_)) if super::host_programs::is_nixos() => {
            return Err(managed_by_nixos_error(changes));
        }
        result => result?,
    }
    for key in changes.iter().map(SettingChange::key) {
        let was_edited = new.drop_edits(key)?;
        if was_edited {
            note(format!(
                "reverted an edit of `{key}` in conf/, which would have taken precedence"
            ));
        }
    }
    // Regenerate the files in conf/ from the new spec.
    init::complete_setup(&new)?;
    drop(lock);

    warn_about_hidden_changes(&old, &new);
    note("saved");
    if restart {
        return restart_outdated_processes(&new).await;
    }
    print_restart_advice(&old, &new);
    Ok(())
}

/// Names the NixOS options that make `changes`.
fn managed_by_nixos_error(changes: &[SettingChange<'_>]) -> anyhow::Error {
    let keys = changes
        .iter()
        .filter_map(|change| SpecFile::full_key(change.key()).ok());
    let options = Vec::from_iter(keys.map(|key| format!("`services.hearth.spec.{key}`")));
    fail(
        ErrorKind::FailedPrecondition,
        "NixOS manages this node's spec, so nothing was changed",
        format!(
            "change {} in this machine's configuration, and roll it out",
            options.join(" and ")
        ),
    )
}

/// Takes an exclusive lock on a directory, which lasts until the returned file is dropped.
fn lock_directory(path: &Path) -> std::io::Result<File> {
    let directory = File::open(path)?;
    directory.lock()?;
    Ok(directory)
}

/// Warns about new values that have no effect, because a manual edit of a generated file overrides them.
fn warn_about_hidden_changes(old: &Layout, new: &Layout) {
    for process in &new.processes() {
        let old_config = old.config_from_spec(process);
        let new_config = new.config_from_spec(process);
        let hidden_keys = new
            .hidden_changes(process, &old_config, &new_config)
            .unwrap_or_default();
        for key in hidden_keys {
            note(format!(
                "warning: an edit in conf/ hides the new value of `{key}`; `hearth node config unset {key}` reverts it"
            ));
        }
    }
}

fn print_restart_advice(old: &Layout, new: &Layout) {
    let outdated = outdated_processes(new);
    if !outdated.is_empty() {
        note(format!(
            "these processes must be restarted: {}; run `hearth node config apply`",
            join_names(&outdated)
        ));
    }
    if join_names(&old.processes()) != join_names(&new.processes()) {
        note(
            "the node's set of processes has changed; `hearth node config apply` or `hearth up` starts and stops them",
        );
    }
}

/// Returns the running processes whose configuration has changed since they started, in start order.
fn outdated_processes(layout: &Layout) -> Vec<Process> {
    let mut processes = layout.processes();
    processes.retain(|process| {
        let config_file_at_start = layout.running_config(&process.name);
        let text = std::fs::read_to_string(config_file_at_start).unwrap_or_default();
        let config_at_start = text.parse::<toml::Table>().ok();
        let is_running = ProcessHandle::from_file(&layout.pid_file(&process.name)).is_some();
        is_running && config_at_start != layout.config(process).ok()
    });
    processes.sort_by_key(|process| process.role.stage);
    processes
}

/// Validates the saved spec, and restarts the processes whose configuration has changed.
async fn restart_outdated_processes(layout: &Layout) -> Result<()> {
    run_hearthd_validate(&SpecFile::path(&layout.data), &[])?;
    let outdated = outdated_processes(layout);
    // A process is restarted either by its own systemd unit or by Hearth's supervisor.
    let can_restart = super::systemd::runs_per_process_units(layout)
        || ProcessHandle::from_file(&layout.pid_file("supervisor")).is_some();
    if !can_restart {
        if outdated.is_empty() {
            note("nothing to restart");
            return Ok(());
        }
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("no supervisor is running to restart {}", join_names(&outdated)),
            "run `hearth up`, then this command again",
        ));
    }
    super::services::restart(layout, &outdated).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_toml_then_as_text_then_as_a_list() {
        // The expected string lists the interpretations in order, in TOML syntax and separated by spaces.
        for (text, expected) in [
            ("8", r#"8 "8" [8]"#),
            ("tcg", r#""tcg" ["tcg"]"#),
            ("dns, database", r#""dns, database" ["dns", "database"]"#),
            ("[22, 80]", "[22, 80]"),
            ("[::1]:53", r#""[::1]:53" ["[::1]:53"]"#),
        ] {
            let values: Vec<_> = candidate_values(text).iter().map(Value::to_string).collect();
            assert_eq!(values.join(" "), expected);
        }
    }

    #[test]
    fn pairs_are_two_words_or_one_with_an_equals_sign() {
        let words = ["a.b", "info,raft=warn", "c.d=x=y"].map(str::to_owned);
        assert_eq!(
            parse_pairs(&words).unwrap(),
            [("a.b", "info,raft=warn"), ("c.d", "x=y")]
        );
        assert_eq!(
            parse_pairs(&words[..1]).unwrap_err().to_string(),
            "`a.b` has no value"
        );
    }
}
